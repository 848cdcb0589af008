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
use crate::kafka::client::{Client, PollResult, RESPONSE_TIMEOUT, outcome_for_code, to_error_code};
use crate::kafka::state::{
    MEMBER_FAULT_DURATION, OperationContext, SESSION_TIMEOUT, SharedRunState, back_off,
};
use crate::kafka::wire::errors::{ErrorClass, classify_error};
use crate::kafka::wire::requests::{PartitionResults, classic_groups, error_codes, first_error};

/// The mean number of non-empty polls per member fault. The fault is injected before the offset
/// commit.
const POLLS_PER_FAULT: u32 = 150;

/// How long a member without partitions sleeps instead of polling.
const IDLE_DELAY: Duration = Duration::from_millis(200);

/// How many heartbeat intervals a pause lasts if the member is removed without a session expiry.
const HEARTBEATS_PER_SHORT_PAUSE: u32 = 3;

/// With a long session timeout, one pause in this many outlasts the session, on average.
const PAUSES_PER_SESSION_EXPIRY: u32 = 4;

#[derive(Clone, Copy)]
enum MemberFault {
    Crash,
    Leave,
    Pause,
}

impl MemberFault {
    const ALL: [Self; 3] = [Self::Crash, Self::Leave, Self::Pause];

    /// Returns the name used in the history.
    fn name(self) -> &'static str {
        match self {
            Self::Crash => "member crash",
            Self::Leave => "member leave",
            Self::Pause => "member pause",
        }
    }
}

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
            group: Some(group.number),
            uses_member_epoch: group.uses_consumer_protocol,
            read_committed: producer.is_some(),
            ..run.new_caller()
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
                Ok(next_offsets) => {
                    let keys = next_offsets.iter().map(|(key, _)| *key).collect();
                    let start = |(key, next): &(KeyId, Offset)| (*key, (*next).max(0));
                    self.positions = next_offsets.iter().map(start).collect();
                    let committed = last_consumed_offsets(next_offsets);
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
                    self.protocol.handle_error(to_error_code(&error));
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
        Ok(offsets_by_key(self.run, committed))
    }

    /// Continues with a new member ID, as a new process in the history.
    fn reset_identity(&mut self) {
        self.protocol.reset_member_id();
        self.caller.process = self.run.next_process_number();
    }

    /// Polls once, commits the offsets, and sends a heartbeat if one is due.
    fn poll_and_commit(&mut self) -> MembershipStatus {
        if self.positions.is_empty() {
            thread::sleep(IDLE_DELAY);
        } else {
            let polled = self.client.poll(self.operation_context(), &self.positions);
            advance_positions(&mut self.positions, &polled);
            if self.process_and_commit(&polled) == MembershipStatus::MustRejoin {
                return MembershipStatus::MustRejoin;
            }
            if self.producer.is_some() {
                self.run.state().mark_consumed(&self.positions);
            }
        }
        self.protocol.heartbeat(&mut self.coordinator)
    }

    /// Processes the polled records, if any, and commits their offsets. A member fault may come in
    /// between.
    fn process_and_commit(&mut self, polled: &PollResult) -> MembershipStatus {
        let last_offsets = polled.records.iter().filter_map(|(key, records)| {
            let (offset, _) = records.last()?;
            Some((*key, *offset))
        });
        let last_offsets: Vec<_> = last_offsets.collect();
        if last_offsets.is_empty() {
            return MembershipStatus::Active;
        }
        self.produce_copies(polled);

        let should_inject_fault =
            !self.run.is_workload_over() && self.rng.u32(..POLLS_PER_FAULT) == 0;
        if should_inject_fault && self.inject_fault() == MembershipStatus::MustRejoin {
            if let Some(producer) = &mut self.producer {
                producer.end_transaction(false);
            }
            return MembershipStatus::MustRejoin;
        }
        self.commit(last_offsets)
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
        let fault = MemberFault::ALL[self.rng.usize(..MemberFault::ALL.len())];
        let group = self.group.number;
        let detail = format!("in group {group}");
        let index = self.run.record_fault_start(self.run.now(), fault.name(), detail, Some(group));
        self.run.record_fault_end_in(index, MEMBER_FAULT_DURATION);
        match fault {
            MemberFault::Crash => self.crash(),
            MemberFault::Leave => self.leave(),
            MemberFault::Pause => {
                self.pause();
                // The group has rebalanced without this member, which has not noticed.
                return MembershipStatus::Active;
            }
        }
        MembershipStatus::MustRejoin
    }

    /// Continues as a new member. The coordinator detects the old member's missing heartbeats,
    /// unless the session timeout is too long to wait for.
    fn crash(&mut self) {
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
    }

    /// Sleeps until the member has been removed from the group.
    fn pause(&mut self) {
        let beyond = |session_timeout: Duration| session_timeout + session_timeout / 3;
        if !self.has_long_session() {
            thread::sleep(beyond(SESSION_TIMEOUT));
        } else if self.rng.u32(..PAUSES_PER_SESSION_EXPIRY) == 0 {
            self.run.sleep_unless_workload_over(beyond(self.protocol.session_timeout()));
        } else {
            self.leave_while_unresponsive();
            thread::sleep(HEARTBEATS_PER_SHORT_PAUSE * HEARTBEAT_INTERVAL);
        }
    }

    /// Leaves the group, so that none of the member's in-flight requests can take effect.
    fn leave(&mut self) {
        let _ =
            self.coordinator.call_with_retry(&self.protocol.leave_request(), |code| vec![*code]);
        self.reset_identity();
    }

    fn has_long_session(&self) -> bool {
        self.protocol.session_timeout() > SESSION_TIMEOUT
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

        let commit = self.protocol.commit_request(&self.run.topics.next_offsets(&offsets));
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

/// Returns the offsets of an `OffsetFetch` response by log. Skips partitions outside the run.
fn offsets_by_key(
    run: &SharedRunState,
    response: PartitionResults<Offset>,
) -> Vec<(KeyId, Offset)> {
    let offsets = response
        .into_iter()
        .filter_map(|(partition, result)| Some((run.topics.key_of(&partition)?, result.value)));
    offsets.collect()
}

/// Converts Kafka's committed offsets, which are the next to consume, to the history's, which are
/// the last consumed. Skips logs without a committed offset.
fn last_consumed_offsets(next_offsets: Vec<(KeyId, Offset)>) -> Vec<(KeyId, Offset)> {
    let committed = next_offsets.into_iter().filter(|(_, next)| *next >= 0);
    committed.map(|(key, next)| (key, next - 1)).collect()
}

/// Fetches and records the committed offsets of all groups at the end of a run.
pub(crate) fn record_final_offsets(run: &SharedRunState, groups: &[ConsumerGroup]) {
    let caller = OperationContext { is_final: true, ..run.new_caller() };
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
        let request = classic_groups::offset_fetch(name, &run.topics.partitions(&keys));
        match Client::for_group_coordinator(run, name).call_with_retry(&request, error_codes) {
            Err(error) => return run.record_outcome(index, Outcome::Info(error), |_| ()),
            Ok(response) => {
                committed_offsets.extend(last_consumed_offsets(offsets_by_key(run, response)));
            }
        }
    }
    run.record_outcome(index, Outcome::Ok, |operation| {
        operation.action = assign(committed_offsets);
    });
}
