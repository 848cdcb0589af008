//! A consumer group member. It joins, resumes from the committed offsets, polls and commits.
//! Occasionally it crashes, leaves, or pauses for longer than its session timeout. In a
//! transactional run it also copies each message to an output log, in the same transaction that
//! commits the message's offset.

use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::consumer::advance_positions;
use super::groups::ConsumerGroup;
use super::rebalance::{GroupProtocol, HEARTBEAT_INTERVAL, MembershipStatus};
use super::transaction::TransactionalProducer;
use crate::history::{Action, KeyId, Message, Offset, OperationError, Outcome};
use crate::kafka::client::{Client, PollResult, RESPONSE_TIMEOUT, outcome_for_code};
use crate::kafka::state::{
    MEMBER_FAULT_DURATION, OperationContext, SESSION_TIMEOUT, SharedRunState, back_off,
};
use crate::kafka::wire::errors::{ErrorClass, ErrorCode, classify_error};
use crate::kafka::wire::requests::{self, error_codes, first_error};

/// The mean number of non-empty polls per member fault. The fault is injected before the offset
/// commit.
const POLLS_PER_FAULT: u32 = 150;

/// The names of the member faults in the history.
const MEMBER_FAULTS: [&str; 3] = ["member crash", "member leave", "member pause"];

/// With a long session timeout, one pause in this many outlasts the session, on average.
const PAUSES_PER_SESSION_EXPIRY: u32 = 4;

pub(crate) struct GroupMember<'r> {
    run: &'r SharedRunState,
    rng: Rng,
    /// The client used for fetches, connected to any broker.
    client: Client<'r>,
    coordinator: Client<'r>,
    group: &'r ConsumerGroup,
    protocol: Box<dyn GroupProtocol>,
    caller: OperationContext,
    /// The producer that copies consumed messages, in a transactional run.
    producer: Option<TransactionalProducer<'r>>,
    positions: Vec<(KeyId, Offset)>,
}

impl<'r> GroupMember<'r> {
    pub(crate) fn new(
        run: &'r SharedRunState,
        group: &'r ConsumerGroup,
        producer: Option<TransactionalProducer<'r>>,
        seed: u64,
    ) -> Self {
        let caller = OperationContext {
            process: run.next_process_number(),
            group: Some(group.number),
            uses_member_epoch: group.uses_consumer_protocol,
            read_committed: producer.is_some(),
            ..OperationContext::default()
        };
        Self {
            run,
            rng: Rng::with_seed(seed),
            client: Client::new(run),
            coordinator: Client::for_group_coordinator(run, &group.name),
            group,
            protocol: group.new_protocol(run),
            caller,
            producer,
            positions: Vec::new(),
        }
    }

    /// Runs until the workload has ended and the group has consumed every message, or the run's
    /// deadline passes.
    pub(crate) fn run(mut self) {
        let mut status = MembershipStatus::MustRejoin;
        while !self.run.is_past_deadline() && !self.is_done() {
            if status == MembershipStatus::MustRejoin {
                self.join();
            }
            status = self.poll_and_commit();
        }
        let _ = self.coordinator.call(&self.protocol.leave_request(), RESPONSE_TIMEOUT);
    }

    fn is_done(&self) -> bool {
        self.run.is_workload_over() && self.run.is_group_caught_up(self.group.number)
    }

    /// Joins the group and records the assigned logs and positions.
    fn join(&mut self) {
        let run = self.run;
        let action = |keys, committed, positions| Action::Assign {
            keys,
            from_beginning: false,
            committed,
            positions,
        };
        let index = run.record_invocation(self.caller, action(Vec::new(), Vec::new(), Vec::new()));
        self.positions.clear();
        loop {
            match self.try_join() {
                Ok(committed) => {
                    let keys = committed.iter().map(|(key, _)| *key).collect();
                    let start = |(key, next): &(KeyId, Offset)| (*key, (*next).max(0));
                    self.positions = committed.iter().map(start).collect();
                    let committed = committed.into_iter().filter(|(_, next)| *next >= 0);
                    let committed = committed.map(|(key, next)| (key, next - 1)).collect();
                    let generation = self.operation_context().generation;
                    let positions = self.positions.clone();
                    return run.record_outcome(index, Outcome::Ok, |operation| {
                        operation.generation = generation;
                        operation.action = action(keys, committed, positions);
                    });
                }
                Err(error) if run.is_past_deadline() => {
                    return run.record_outcome(index, Outcome::Info(error), |_| ());
                }
                Err(error) => {
                    self.protocol.handle_error(ErrorCode::try_from(error.code).unwrap_or(0));
                    self.coordinator.invalidate_routing(&error);
                    back_off();
                }
            }
        }
    }

    /// Makes one attempt to join. Returns the committed offset of each assigned log, or -1 if there
    /// is none.
    fn try_join(&mut self) -> Result<Vec<(KeyId, Offset)>, OperationError> {
        let owned = self.protocol.join(&mut self.coordinator)?;
        if owned.is_empty() {
            return Ok(Vec::new());
        }
        let require_stable = self.producer.is_some();
        let committed =
            self.protocol.fetch_committed_offsets(&mut self.coordinator, &owned, require_stable)?;
        let offsets = committed.into_iter();
        Ok(offsets
            .filter_map(|(partition, (_, next))| Some((self.run.topics.key_of(&partition)?, next)))
            .collect())
    }

    /// Continues with a new member ID, as a new process in the history.
    fn reset_identity(&mut self) {
        self.protocol.reset_member_id();
        self.caller.process = self.run.next_process_number();
    }

    /// Polls once, commits the offsets, and sends a heartbeat if one is due.
    fn poll_and_commit(&mut self) -> MembershipStatus {
        if self.positions.is_empty() {
            thread::sleep(HEARTBEAT_INTERVAL / 5);
        } else {
            let polled = self.client.poll(self.operation_context(), &self.positions);
            advance_positions(&mut self.positions, &polled);
            let last_offsets: Vec<_> = polled
                .records
                .iter()
                .filter_map(|(key, records)| Some((*key, records.last()?.0)))
                .collect();
            if !last_offsets.is_empty() {
                self.produce_copies(&polled);
                let should_inject_fault =
                    !self.run.is_workload_over() && self.rng.u32(..POLLS_PER_FAULT) == 0;
                if should_inject_fault && self.inject_fault() == MembershipStatus::MustRejoin {
                    if let Some(producer) = &mut self.producer {
                        producer.end_transaction(false);
                    }
                    return MembershipStatus::MustRejoin;
                }
                if self.commit(last_offsets) == MembershipStatus::MustRejoin {
                    return MembershipStatus::MustRejoin;
                }
            }
            if self.producer.is_some() {
                self.run.state().mark_consumed(&self.positions);
            }
        }
        self.protocol.heartbeat(&mut self.coordinator)
    }

    /// Begins a transaction and produces a copy of each polled message. Does nothing in a
    /// non-transactional run.
    fn produce_copies(&mut self, polled: &PollResult) {
        let Some(producer) = &mut self.producer else { return };
        if !producer.begin() {
            return;
        }
        for (key, records) in &polled.records {
            let value = |(_, message): &(Offset, Message)| match message {
                Message::Value(value) => Some(*value),
                Message::Foreign(_) => None,
            };
            let values: Vec<_> = records.iter().map(value).collect();
            producer.send(self.run.topics.output_key(*key), &values);
        }
    }

    fn operation_context(&self) -> OperationContext {
        OperationContext {
            generation: Some(self.protocol.group_metadata().generation),
            ..self.caller
        }
    }

    fn inject_fault(&mut self) -> MembershipStatus {
        let kind = self.rng.usize(..MEMBER_FAULTS.len());
        let description = (MEMBER_FAULTS[kind], format!("in group {}", self.group.number));
        let fault =
            self.run.record_fault_start(self.run.now(), description, Some(self.group.number));
        self.run.record_fault_end_in(fault, MEMBER_FAULT_DURATION);
        match kind {
            0 => {
                // Crash. The coordinator detects the missing heartbeats, unless the session timeout
                // is too long to wait for.
                self.run.record_local_operation(self.caller, Action::Crash);
                self.client = Client::new(self.run);
                self.coordinator = Client::for_group_coordinator(self.run, &self.group.name);
                if let Some(producer) = &mut self.producer {
                    producer.crash(None);
                }
                if self.has_long_session() {
                    thread::sleep(HEARTBEAT_INTERVAL);
                    self.leave_while_unresponsive();
                }
                self.reset_identity();
                MembershipStatus::MustRejoin
            }
            1 => {
                self.leave();
                MembershipStatus::MustRejoin
            }
            _ => {
                // Pause. The group rebalances without this member, which does not notice.
                if !self.has_long_session() {
                    thread::sleep(Duration::from_nanos(SESSION_TIMEOUT + SESSION_TIMEOUT / 3));
                } else if self.rng.u32(..PAUSES_PER_SESSION_EXPIRY) == 0 {
                    self.run.sleep_unless_workload_over(
                        self.protocol.session_timeout() + self.protocol.session_timeout() / 3,
                    );
                } else {
                    self.leave_while_unresponsive();
                    thread::sleep(3 * HEARTBEAT_INTERVAL);
                }
                MembershipStatus::Active
            }
        }
    }

    /// Leaves the group, so that none of the member's in-flight requests can take effect.
    fn leave(&mut self) {
        let _ =
            self.coordinator.call_with_retry(&self.protocol.leave_request(), |code| vec![*code]);
        self.reset_identity();
    }

    fn has_long_session(&self) -> bool {
        self.protocol.session_timeout() > Duration::from_nanos(SESSION_TIMEOUT)
    }

    /// Leaves on behalf of an unresponsive member, so that the group need not wait for a long
    /// session timeout.
    fn leave_while_unresponsive(&self) {
        let mut coordinator = Client::for_group_coordinator(self.run, &self.group.name);
        let _ = coordinator.call_with_retry(&self.protocol.leave_request(), |code| vec![*code]);
    }

    fn commit(&mut self, offsets: Vec<(KeyId, Offset)>) -> MembershipStatus {
        let caller = self.operation_context();
        if let Some(producer) = &mut self.producer {
            producer.send_offsets(caller, self.protocol.group_metadata(), offsets);
            // If the transaction does not commit, rejoin and resume from the committed offsets.
            return if producer.end_transaction(true) {
                MembershipStatus::Active
            } else {
                MembershipStatus::MustRejoin
            };
        }
        let topics = &self.run.topics;
        let next = offsets.iter().map(|(key, offset)| (topics.partition(*key), offset + 1));
        let next: Vec<_> = next.collect();
        let commit = self.protocol.commit_request(&next);
        let index = self.run.record_invocation(caller, Action::Commit { offsets });
        match self.coordinator.call(&commit, RESPONSE_TIMEOUT) {
            Ok(response) => {
                let code = first_error(&response);
                self.run.record_outcome(index, outcome_for_code(code), |_| ());
                if classify_error(code) != ErrorClass::Rejected {
                    return MembershipStatus::Active;
                }
                self.protocol.handle_error(code);
                MembershipStatus::MustRejoin
            }
            Err(error) => {
                self.run.record_outcome(index, Outcome::Info(error.into()), |_| ());
                // The offset commit may still be in flight, and must not overwrite a later one.
                self.leave();
                MembershipStatus::MustRejoin
            }
        }
    }
}

/// Fetches and records the committed offsets of all groups at the end of a run.
pub(crate) fn record_final_offsets(run: &SharedRunState, groups: &[ConsumerGroup]) {
    let caller = OperationContext {
        process: run.next_process_number(),
        is_final: true,
        ..OperationContext::default()
    };
    let groups = groups.iter().map(|group| (run.topics.group_keys(group.number), &group.name));
    let groups: Vec<_> = groups.collect();
    let all_keys: Vec<KeyId> = groups.iter().flat_map(|(keys, _)| keys.clone()).collect();
    let assign = |committed| Action::Assign {
        keys: all_keys.clone(),
        from_beginning: false,
        committed,
        positions: Vec::new(),
    };
    let index = run.record_invocation(caller, assign(Vec::new()));
    let mut committed_offsets = Vec::new();
    for (keys, name) in groups {
        let request = requests::offset_fetch(name, &run.topics.partitions(&keys));
        match Client::for_group_coordinator(run, name).call_with_retry(&request, error_codes) {
            Err(error) => return run.record_outcome(index, Outcome::Info(error), |_| ()),
            Ok(response) => {
                let committed = response.into_iter().filter(|(_, (_, next))| *next >= 0);
                committed_offsets.extend(committed.filter_map(|(partition, (_, next))| {
                    Some((run.topics.key_of(&partition)?, next - 1))
                }));
            }
        }
    }
    run.record_outcome(index, Outcome::Ok, |operation| {
        operation.action = assign(committed_offsets);
    });
}
