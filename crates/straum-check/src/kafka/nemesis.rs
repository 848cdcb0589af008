//! The faults of a machine in the course of a run.

use std::io;
use std::net::SocketAddr;

use super::fault::{Kind, Schedule, Step};
use super::machine::Machine;
use super::run::SharedRun;
use crate::time::Nanos;

/// Which brokers are paused. A coordinator failover overrides the schedules, because another broker must run to take over.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Pauses {
    #[default]
    Scheduled,
    Suspended,
    /// The broker with this address for clients.
    Only(SocketAddr),
}

pub(super) struct Nemesis<'a> {
    machine: &'a mut Machine,
    schedule: Schedule,
    is_pause_scheduled: bool,
    is_paused: bool,
    /// The active faults, with their indexes in the history.
    active: Vec<(Kind, usize)>,
    /// The faults that are over once the broker responds, by their indexes in the history.
    ending: Vec<usize>,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(machine: &'a mut Machine, schedule: Schedule) -> Self {
        Self {
            machine,
            schedule,
            is_pause_scheduled: false,
            is_paused: false,
            active: Vec::new(),
            ending: Vec::new(),
        }
    }

    /// Begins and ends the faults that are due.
    ///
    /// # Errors
    /// When the system fails, or the broker has ended by itself.
    pub(super) fn step(&mut self, run: &SharedRun, elapsed: Nanos) -> io::Result<()> {
        while let Some(step) = self.schedule.take_due(elapsed) {
            if step.kind() == Kind::Pause {
                self.is_pause_scheduled = !step.heals();
            } else {
                self.apply(run, step)?;
            }
        }
        let pauses = run.state().pauses;
        let is_paused = match pauses {
            Pauses::Scheduled => self.is_pause_scheduled,
            Pauses::Suspended => false,
            Pauses::Only(address) => address == self.machine.addresses().1,
        };
        if is_paused != self.is_paused {
            self.is_paused = is_paused;
            self.apply(
                run,
                if is_paused { Step::Begin(Kind::Pause) } else { Step::End(Kind::Pause) },
            )?;
        }
        // A broker that is down or halted would delay the response.
        let can_respond =
            !self.active.iter().any(|(kind, _)| kind.takes_down() || *kind == Kind::Pause);
        if !self.ending.is_empty() && can_respond && self.machine.is_ready() {
            self.ending.drain(..).for_each(|fault| run.end_fault(fault));
        }
        match self.machine.ended()? {
            Some(status) => Err(io::Error::other(format!("the broker ended by itself: {status}"))),
            None => Ok(()),
        }
    }

    fn apply(&mut self, run: &SharedRun, step: Step) -> io::Result<()> {
        let from_ns = run.now(); // stopping a broker may take long
        let has_effect = self.machine.apply(step)?;
        let kind = step.kind();
        if step.heals() {
            let over = self.active.extract_if(.., |(of, _)| *of == kind);
            self.ending.extend(over.map(|(_, fault)| fault));
        } else if has_effect {
            let fault = run.begin_fault(from_ns, (kind.noun(), step.to_string()), None);
            self.active.push((kind, fault));
        }
        Ok(())
    }

    /// Ends all faults.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub(super) fn heal(&mut self) -> io::Result<()> {
        self.machine.heal_all()
    }

    /// Waits until the healed broker responds, and records the end of its faults.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub(super) fn wait_for_recovery(mut self, run: &SharedRun) -> io::Result<()> {
        self.machine.wait_until_ready(|| false)?;
        self.ending.extend(self.active.drain(..).map(|(_, fault)| fault));
        self.ending.drain(..).for_each(|fault| run.end_fault(fault));
        Ok(())
    }
}
