//! The nemesis, which injects scheduled faults into one broker and records them in the history.

use std::io;

use crate::kafka::fault::{BrokerFaultKind, BrokerFaultSchedule, BrokerFaultStep};
use crate::kafka::machine::BrokerMachine;
use crate::kafka::state::{PauseMode, SharedRunState};
use crate::time::Nanos;

pub(super) struct Nemesis<'a> {
    machine: &'a mut BrokerMachine,
    schedule: BrokerFaultSchedule,
    is_pause_scheduled: bool,
    is_paused: bool,
    active: Vec<ActiveFault>,
    /// The history indexes of healed faults. They are recorded as ended once the broker responds.
    recovering: Vec<usize>,
}

struct ActiveFault {
    kind: BrokerFaultKind,
    /// The index of the fault in the history.
    index: usize,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(machine: &'a mut BrokerMachine, schedule: BrokerFaultSchedule) -> Self {
        Self {
            machine,
            schedule,
            is_pause_scheduled: false,
            is_paused: false,
            active: Vec::new(),
            recovering: Vec::new(),
        }
    }

    /// Injects and heals the faults that are due.
    ///
    /// # Errors
    /// Fails if a system call fails or the broker has exited unexpectedly.
    pub(super) fn tick(&mut self, run: &SharedRunState, elapsed: Nanos) -> io::Result<()> {
        while let Some(step) = self.schedule.take_due(elapsed) {
            match step.kind() {
                BrokerFaultKind::Pause => self.is_pause_scheduled = !step.is_heal(),
                BrokerFaultKind::Quota => {} // The `quota` workload injects this fault.
                _ => self.apply(run, step)?,
            }
        }
        self.update_pause(run)?;

        // Probing a broker that is down or paused would block.
        let can_respond = !self
            .active
            .iter()
            .any(|fault| fault.kind.takes_broker_down() || fault.kind == BrokerFaultKind::Pause);
        if !self.recovering.is_empty() && can_respond && self.machine.is_ready() {
            self.recovering.drain(..).for_each(|fault| run.record_fault_end(fault));
        }
        match self.machine.poll_unexpected_exit()? {
            Some(status) => Err(io::Error::other(format!("broker exited unexpectedly: {status}"))),
            None => Ok(()),
        }
    }

    /// Pauses or resumes the broker, as the schedule and the run's pause mode require.
    fn update_pause(&mut self, run: &SharedRunState) -> io::Result<()> {
        let pause_mode = run.state().pause_mode;
        let is_paused = match pause_mode {
            PauseMode::Scheduled => self.is_pause_scheduled,
            PauseMode::Suspended => false,
            PauseMode::Only(address) => address == self.machine.client_address(),
        };
        if is_paused == self.is_paused {
            return Ok(());
        }
        self.is_paused = is_paused;
        let kind = BrokerFaultKind::Pause;
        let step =
            if is_paused { BrokerFaultStep::Inject(kind) } else { BrokerFaultStep::Heal(kind) };
        self.apply(run, step)
    }

    fn apply(&mut self, run: &SharedRunState, step: BrokerFaultStep) -> io::Result<()> {
        let from_ns = run.now(); // taken first, because stopping a broker can be slow
        let has_effect = self.machine.apply_fault_step(step)?;
        let kind = step.kind();
        if step.is_heal() {
            let healed = self.active.extract_if(.., |fault| fault.kind == kind);
            self.recovering.extend(healed.map(|fault| fault.index));
        } else if has_effect {
            let index =
                run.record_fault_start(from_ns, kind.display_name(), step.to_string(), None);
            self.active.push(ActiveFault { kind, index });
        }
        Ok(())
    }

    /// Heals all faults.
    ///
    /// # Errors
    /// See [`tick`](Self::tick).
    pub(super) fn heal(&mut self) -> io::Result<()> {
        self.machine.heal_all()
    }

    /// Waits for the healed broker to respond, then records its faults as ended.
    ///
    /// # Errors
    /// See [`tick`](Self::tick).
    pub(super) fn wait_for_recovery(mut self, run: &SharedRunState) -> io::Result<()> {
        self.machine.wait_until_ready(|| false)?;
        self.recovering.extend(self.active.drain(..).map(|fault| fault.index));
        self.recovering.drain(..).for_each(|fault| run.record_fault_end(fault));
        Ok(())
    }
}
