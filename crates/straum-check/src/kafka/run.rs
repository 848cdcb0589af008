//! The phases of a run: setup, the workload with its faults, recovery, and the final reads.

mod nemesis;
pub(super) mod settings;
mod setup;
mod threads;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use self::nemesis::Nemesis;
use self::settings::{BrokersUnderTest, KafkaRunSettings};
use crate::history::NodeCrash;
use crate::kafka::fault::{BrokerFaultKind, BrokerFaultSchedule};
use crate::kafka::state::leaders::LeaderCache;
use crate::kafka::state::{RECOVERY_TIMEOUT, SharedRunState};
use crate::kafka::workloads::{consumer, groups, member, quota, share};
use crate::network::MessageCounts;
use crate::run::{RunObserver, RunProgress, RunRecording};
use crate::time::Nanos;

/// How often the main thread steps the nemeses and reports progress.
const TICK_INTERVAL: Duration = Duration::from_millis(20);

/// How many of the latest faults a progress report searches for active faults.
const RECENT_FAULTS: usize = 100;

/// Runs the workload against `brokers`. Broker errors are recorded in the history, not returned.
///
/// # Errors
/// Fails if the topics or the share groups cannot be created, or a fault is unsupported.
pub fn run(
    settings: &KafkaRunSettings,
    brokers: &mut BrokersUnderTest,
    observer: &mut dyn RunObserver,
) -> io::Result<RunRecording> {
    let seed = settings.seed;
    let addresses = brokers.addresses();
    let can_fail_over = addresses.len() > 1 && brokers.has_fault(BrokerFaultKind::Pause);
    let has_quotas = brokers.has_fault(BrokerFaultKind::Quota);

    let mut run = SharedRunState::new(addresses, setup::plan_topics(settings));
    setup::create_topics(&mut run)?;
    run.leaders = setup::requires_leader_routing(&run).then(LeaderCache::default);
    let run = run;
    let mut groups = Vec::new();
    let mut share_groups = Vec::new();
    if settings.share {
        let members = groups::members_per_group(settings.clients, settings.groups);
        share_groups = share::create_groups(&run, members)?;
    } else {
        groups = groups::plan_groups(&run);
    }
    setup::wait_for_coordinators(&run, &groups);
    if has_quotas {
        quota::require_support(&run)?;
    }

    let nemeses = create_nemeses(brokers, settings);
    let mut reporter = ProgressReporter {
        run: &run,
        started_at_ns: run.active_time(),
        time_limit_ns: settings.time_limit_ns,
        observer,
    };
    let done = AtomicBool::new(false);
    let mut elapsed_ns = 0;
    let crash = thread::scope(|scope| {
        scope.spawn(|| run.monitor_self_pauses(&done));
        let mut clients = if settings.share {
            threads::start_queue_clients(scope, settings, &run, &share_groups)
        } else {
            threads::start_clients(scope, settings, &run, &groups, can_fail_over)
        };
        if has_quotas {
            clients.push(scope.spawn(|| quota::run_rounds(&run, settings.fault_interval_ns, seed)));
        }
        let crash = inject_faults(nemeses, &run, &mut reporter).err();

        elapsed_ns = run.active_time();
        run.end_workload();
        run.set_deadline_in(if crash.is_none() { RECOVERY_TIMEOUT } else { 0 });
        wait_for_clients(&clients, &run, &mut reporter);
        done.store(true, Ordering::Relaxed);
        crash
    });

    let mut finished = reporter.report("final polls") && crash.is_none();
    if finished {
        finished = consumer::run_final_polls(&run);
        run.set_deadline_in(RECOVERY_TIMEOUT);
        if settings.share {
            finished = finished && share::drain_groups(&run, &share_groups);
        } else {
            member::record_final_offsets(&run, &groups);
        }
    }

    let mut history = std::mem::take(&mut run.state().history);
    history.finished = finished;
    history.crash = crash.map(|error| NodeCrash { node: 0, text: error.to_string() });
    Ok(RunRecording { history, counts: MessageCounts::default(), trace: Vec::new(), elapsed_ns })
}

/// Creates a nemesis for each managed broker, each with a schedule of its own.
fn create_nemeses<'a>(
    brokers: &'a mut BrokersUnderTest,
    settings: &KafkaRunSettings,
) -> Vec<Nemesis<'a>> {
    let BrokersUnderTest::Managed(machines, faults) = brokers else { return Vec::new() };
    let schedule = |seed| BrokerFaultSchedule::new(faults, settings.fault_interval_ns, seed);
    let machines = (settings.seed..).zip(machines);
    machines.map(|(seed, machine)| Nemesis::new(machine, schedule(seed))).collect()
}

/// Injects faults until the workload ends, then heals them and waits for the brokers to recover.
fn inject_faults(
    mut nemeses: Vec<Nemesis<'_>>,
    run: &SharedRunState,
    reporter: &mut ProgressReporter<'_>,
) -> io::Result<()> {
    loop {
        let elapsed = run.active_time().saturating_sub(reporter.started_at_ns);
        if elapsed >= reporter.time_limit_ns || !reporter.report("workload") {
            // Heal all brokers before waiting: a broker may be unable to start while another is
            // paused.
            nemeses.iter_mut().try_for_each(Nemesis::heal)?;
            return nemeses.into_iter().try_for_each(|nemesis| nemesis.wait_for_recovery(run));
        }
        for nemesis in &mut nemeses {
            nemesis.tick(run, elapsed)?;
        }
        thread::sleep(TICK_INTERVAL);
    }
}

/// Waits until the clients have completed their requests, or have given up at the run's deadline.
fn wait_for_clients(
    clients: &[ScopedJoinHandle<'_, ()>],
    run: &SharedRunState,
    reporter: &mut ProgressReporter<'_>,
) {
    while clients.iter().any(|client| !client.is_finished()) {
        if !reporter.report("recovery") {
            run.set_deadline_in(0);
        }
        thread::sleep(TICK_INTERVAL);
    }
}

/// A reporter of run progress to the observer.
struct ProgressReporter<'a> {
    run: &'a SharedRunState,
    started_at_ns: Nanos,
    time_limit_ns: Nanos,
    observer: &'a mut dyn RunObserver,
}

impl ProgressReporter<'_> {
    /// Reports progress. Returns `false` if the observer asks to stop the run.
    fn report(&mut self, phase: &'static str) -> bool {
        let now = self.run.now();
        let active_time = self.run.active_time();
        let state = self.run.state();
        let recent = state.history.faults.iter().rev().take(RECENT_FAULTS);
        let active = recent.filter(|fault| fault.until_ns.is_none_or(|until| until > now));
        let snapshot = RunProgress {
            elapsed_ns: active_time.saturating_sub(self.started_at_ns),
            time_limit_ns: self.time_limit_ns,
            phase,
            outcomes: state.outcomes,
            faults: active.map(|fault| format!("{} {}", fault.kind, fault.detail)).collect(),
        };
        drop(state);
        self.observer.on_progress(&snapshot);
        !self.observer.should_stop()
    }
}
