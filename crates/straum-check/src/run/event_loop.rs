//! The event loop of a run. It delivers messages and injects faults into the nodes, network and
//! services.

use std::io;

use fastrand::Rng;

use crate::cluster::{Cluster, NodeEvent};
use crate::fault::{FaultSchedule, NemesisAction};
use crate::history::{History, ProtocolRule};
use crate::network::{Address, Envelope, Network, ProtocolError, write_line};
use crate::run::nemesis::Nemesis;
use crate::run::nodes::{INIT_CLIENT, NodeTracker};
use crate::run::phases::Phase;
use crate::run::scheduler::Scheduler;
use crate::run::workers::{CompletedRequest, RequestCompletion};
use crate::run::{RunObserver, RunProgress, RunRecording, Settings};
use crate::service::Services;
use crate::time::{MILLISECOND, Nanos};

/// Interval between progress reports to the observer.
const PROGRESS_INTERVAL: Nanos = 100 * MILLISECOND;

/// An upper estimate of what a line has besides its body.
const ENVELOPE_BYTES: usize = 100;

pub(super) struct EventLoop<'a, C> {
    cluster: &'a mut C,
    observer: &'a mut dyn RunObserver,
    network: Network,
    services: Services,
    nodes: NodeTracker,
    nemesis: Nemesis,
    scheduler: Scheduler<'a>,
    /// The start and end time of the workload.
    workload_started_at: Nanos,
    workload_ended_at: Option<Nanos>,
    next_line_id: u64,
    next_progress: Nanos,
}

impl<'a, C: Cluster> EventLoop<'a, C> {
    pub(super) fn new(
        settings: &'a Settings,
        cluster: &'a mut C,
        observer: &'a mut dyn RunObserver,
    ) -> Self {
        let Settings { node_count, fault_interval_ns, .. } = *settings;
        let mut seeds = Rng::with_seed(settings.seed);
        Self {
            cluster,
            observer,
            network: Network::new(settings.network, seeds.u64(..)),
            services: Services::new(seeds.u64(..)),
            nodes: NodeTracker::new(node_count),
            nemesis: Nemesis {
                schedule: FaultSchedule::new(
                    &settings.faults,
                    fault_interval_ns,
                    node_count,
                    seeds.u64(..),
                ),
                faults: Vec::new(),
            },
            scheduler: Scheduler::new(settings, &mut seeds),
            workload_started_at: 0,
            workload_ended_at: None,
            next_line_id: 0,
            next_progress: 0,
        }
    }

    pub(super) fn run(mut self) -> io::Result<RunRecording> {
        let mut events = Vec::new();
        self.start_nodes(0);
        while self.scheduler.phase != Phase::Done
            && self.nodes.crash.is_none()
            && !self.observer.should_stop()
        {
            let now = self.cluster.now();
            self.run_due_tasks(now);
            self.deliver_arrived(now);

            self.cluster.wait(self.next_deadline(now), &mut events)?;
            let now = self.cluster.now();
            for event in events.drain(..) {
                match event {
                    NodeEvent::Line { node, line } => self.handle_node_output(now, node, &line),
                    NodeEvent::Exited { node, status } => {
                        self.nodes.record_crash(node, format!("exited unexpectedly ({status})"));
                    }
                }
            }
            self.deliver_arrived(now);
            self.report_progress(now);
        }
        Ok(self.into_recording())
    }

    /// Handles all timeouts, faults, phase changes and operations that are due.
    fn run_due_tasks(&mut self, now: Nanos) {
        self.scheduler.expire_requests(now);
        while self.scheduler.phase.is_workload()
            && let Some(action) = self.nemesis.schedule.take_due(now - self.workload_started_at)
        {
            self.apply_nemesis_action(now, action);
        }
        self.nodes.check_init_timeouts(now);

        match self.scheduler.phase {
            Phase::Starting if self.nodes.all_up() => self.workload_started_at = now,
            Phase::Workload { until } if now >= until => {
                self.workload_ended_at = Some(now);
                for action in [
                    NemesisAction::Heal,
                    NemesisAction::Resume,
                    NemesisAction::Restart,
                    NemesisAction::RestoreServices,
                ] {
                    self.apply_nemesis_action(now, action);
                }
            }
            _ => {}
        }

        if let Some(request) = self.scheduler.advance_phase(now, &self.nodes) {
            self.send(now, request);
        }
        while let Some(request) = self.scheduler.wake_due_worker(now, &self.nodes) {
            self.send(now, request);
        }
        while let Some(request) = self.scheduler.start_operation(now, &self.nodes) {
            self.send(now, request);
        }
    }

    /// Returns the next time at which the loop must wake up even if no event arrives.
    fn next_deadline(&self, now: Nanos) -> Nanos {
        let due = [
            self.network.next_arrival(),
            self.next_fault_time(),
            self.nodes.init_deadline(),
            self.scheduler.next_deadline(now, &self.nodes),
        ];
        due.into_iter().flatten().fold(self.next_progress, Nanos::min)
    }

    fn next_fault_time(&self) -> Option<Nanos> {
        let due = self.nemesis.schedule.next_due().filter(|_| self.scheduler.phase.is_workload());
        due.map(|due| self.workload_started_at + due)
    }

    fn apply_nemesis_action(&mut self, now: Nanos, action: NemesisAction) {
        let action = self.nodes.filter_fault_targets(action);
        self.nemesis.record_action(now, &action);
        match action {
            NemesisAction::Partition(groups) => self.network.partition(&groups),
            NemesisAction::Heal => self.network.heal(),
            NemesisAction::Kill(nodes) => {
                for node in nodes {
                    self.cluster.kill(node);
                    self.nodes.mark_killed(node);
                    self.scheduler.on_node_killed(now, node);
                }
            }
            NemesisAction::Restart => self.start_nodes(now),
            NemesisAction::Pause(nodes) => {
                for node in nodes {
                    self.cluster.pause(node);
                    self.nodes.mark_paused(node);
                }
            }
            NemesisAction::Resume => {
                self.nodes.resume_all(now).into_iter().for_each(|node| self.cluster.resume(node));
            }
            NemesisAction::BreakServices(fault) => self.services.inject_fault(fault),
            NemesisAction::RestoreServices => {
                for request in self.services.heal_fault() {
                    self.deliver(now, request);
                }
            }
        }
    }

    /// Starts the nodes that are down.
    fn start_nodes(&mut self, now: Nanos) {
        for node in self.nodes.down_nodes() {
            match self.cluster.start(node) {
                Ok(()) => {
                    let init = self.nodes.mark_starting(now, node);
                    self.send(now, init);
                }
                Err(error) => self.nodes.record_crash(node, format!("failed to start: {error}")),
            }
        }
    }

    fn send(&mut self, now: Nanos, envelope: Envelope) {
        self.observer.on_send(&envelope);
        self.network.send(now, envelope);
    }

    /// Delivers all messages that have arrived.
    fn deliver_arrived(&mut self, now: Nanos) {
        while let Some(envelope) = self.network.receive(now) {
            self.observer.on_receive(&envelope);
            self.deliver(now, envelope);
        }
    }

    fn deliver(&mut self, now: Nanos, envelope: Envelope) {
        match envelope.dest {
            Address::Node(node)
                if self.nodes.is_for_current_incarnation(node as usize, &envelope) =>
            {
                let mut line = Vec::with_capacity(envelope.body.len() + ENVELOPE_BYTES);
                write_line(self.next_line_id, &envelope, &mut line);
                self.next_line_id += 1;
                self.cluster.deliver(node as usize, &line);
            }
            Address::Node(_) => {}
            Address::Client(INIT_CLIENT) => {
                self.nodes.handle_init_reply(envelope.src, &envelope.body);
            }
            Address::Client(client) => self.handle_reply(now, client, &envelope),
            Address::Service(service) => {
                if let Some(reply) = self.services.handle_message(service, envelope) {
                    self.send(now, reply);
                }
            }
        }
    }

    fn handle_reply(&mut self, now: Nanos, client: u32, envelope: &Envelope) {
        let Address::Node(node) = envelope.src else { return };
        let mut record_violation = |rule, text| {
            self.nodes.record_protocol_violation(
                now,
                node as usize,
                ProtocolError { rule, text },
                envelope.body.as_bytes(),
            );
        };
        match self.scheduler.workers.handle_reply(now, client, &envelope.body) {
            Ok(None) => {}
            Ok(Some(CompletedRequest { worker, completion })) => {
                if let RequestCompletion::Malformed(text) = &completion {
                    record_violation(ProtocolRule::MalformedReply, text.clone());
                }
                if let Some(request) = self.scheduler.on_completion(now, worker, completion) {
                    self.send(now, request);
                }
            }
            Err(text) => record_violation(ProtocolRule::UnexpectedReply, text),
        }
    }

    /// Handles a line from a node's stdout.
    fn handle_node_output(&mut self, now: Nanos, node: usize, line: &[u8]) {
        let parsed = self.nodes.parse_line(node, line);
        let accepted = parsed.and_then(|envelope| {
            Ok(self.destination_accepts(now, node, envelope.dest)?.then_some(envelope))
        });
        match accepted {
            Ok(Some(envelope)) => self.send(now, envelope),
            Ok(None) => {}
            Err(violation) => self.nodes.record_protocol_violation(now, node, violation, line),
        }
    }

    /// Returns whether the destination still accepts messages.
    fn destination_accepts(
        &self,
        now: Nanos,
        node: usize,
        dest: Address,
    ) -> Result<bool, ProtocolError> {
        match dest {
            Address::Node(number) if number as usize >= self.nodes.count() => {
                let text = format!("unknown node {dest}");
                Err(ProtocolError { rule: ProtocolRule::UnknownDestination, text })
            }
            Address::Client(client) => {
                self.scheduler.workers.client_accepts(now, client, self.nodes.resumed_at(node))
            }
            Address::Node(_) | Address::Service(_) => Ok(true),
        }
    }

    fn report_progress(&mut self, now: Nanos) {
        if now >= self.next_progress {
            self.next_progress = now + PROGRESS_INTERVAL;
            self.observer.on_progress(&RunProgress {
                elapsed_ns: now.saturating_sub(self.workload_started_at),
                time_limit_ns: self.scheduler.settings.time_limit_ns,
                phase: self.scheduler.phase.name(),
                outcomes: self.scheduler.workers.outcomes,
                faults: self.nemesis.active_faults(),
            });
        }
    }

    fn into_recording(mut self) -> RunRecording {
        let now = self.cluster.now();
        self.scheduler.workers.abandon_all(now);
        RunRecording {
            history: History {
                keys: self.scheduler.key_names(),
                started_ms: None, // the clock may be simulated
                operations: self.scheduler.workers.operations,
                faults: self.nemesis.faults,
                violations: self.nodes.violations,
                finished: self.scheduler.phase.final_reads_completed(),
                crash: self.nodes.crash,
            },
            counts: self.network.counts().clone(),
            trace: self.network.traced_messages().to_vec(),
            elapsed_ns: self.workload_ended_at.unwrap_or(now),
        }
    }
}
