//! The queue workload: share groups (KIP-932) from their creation to the final drain. Group *n*
//! consumes topic *n*, and has its own dead-letter topic.

mod consumer;
mod dead_letters;

use std::io;
use std::time::Duration;

use super::client::{Client, RESPONSE_TIMEOUT, to_operation_error};
use super::errors::{ErrorClass, classify_error, error_name};
use super::requests::consumer_groups::{MemberIdentity, TopicId};
use super::requests::{share, topics};
use super::run::{OperationContext, SharedRunState, back_off};
use super::{CREATE_TOPICS_TIMEOUT, RECOVERY_TIMEOUT, create_topics_with_configs};
use crate::history::share::{DELIVERY_LIMIT, ShareAction};
use crate::history::{Action, KeyId};
use crate::time::Nanos;

pub(super) use consumer::ShareConsumer;

/// The `share.record.lock.duration.ms` of every group: the shortest that brokers allow.
const LOCK_DURATION: Duration = Duration::from_secs(1);

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The member epoch sent to join a group.
const JOIN_EPOCH: i32 = 0;

pub(super) struct ShareGroup {
    number: u32,
    name: String,
    topic: String,
    topic_id: TopicId,
    dead_letter_topic: String,
    /// The member IDs. A consumer keeps its ID when it moves to another broker.
    pub(super) members: Vec<String>,
}

/// Creates and configures the share groups of a run, each with `members` members.
pub(super) fn create_groups(run: &SharedRunState, members: usize) -> io::Result<Vec<ShareGroup>> {
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    if !Client::new(run).supports_apis(&share::REQUIRED_APIS) {
        return Err(io::Error::other("the broker does not support share groups as of Kafka 4.2"));
    }
    let groups = (0..run.topics.groups).map(|number| ShareGroup::create(run, number, members));
    let groups = groups.collect();
    run.set_deadline_in(Nanos::MAX);
    groups
}

/// Drains every group and reads its dead letters. Returns `false` if a broker stops responding.
pub(super) fn drain_groups(run: &SharedRunState, groups: &[ShareGroup]) -> bool {
    groups.iter().all(|group| {
        let caller = OperationContext { is_final: true, ..group.new_caller(run) };
        group.drain(run, caller) && dead_letters::read_all(run, group, caller)
    })
}

impl ShareGroup {
    fn create(run: &SharedRunState, number: u32, members: usize) -> io::Result<Self> {
        let name = format!("{}-g{number}", run.topics.prefix);
        let mut group = Self {
            number,
            topic: run.topics.names[number as usize].clone(),
            topic_id: TopicId::default(),
            dead_letter_topic: format!("dlq.{name}"),
            members: (0..members).map(|member| format!("member-{member}")).collect(),
            name,
        };
        let configs = [("errors.deadletterqueue.group.enable", "true")];
        create_topics_with_configs(run, &[group.dead_letter_topic.clone()], &configs)?;
        run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
        group.configure(run)?;
        group.topic_id = group.wait_for_assignment(run)?;
        Ok(group)
    }

    fn configure(&self, run: &SharedRunState) -> io::Result<()> {
        let isolation =
            if run.topics.is_transactional { "read_committed" } else { "read_uncommitted" };
        let configs = [
            ("share.auto.offset.reset", "earliest"),
            ("share.isolation.level", isolation),
            ("share.record.lock.duration.ms", &LOCK_DURATION.as_millis().to_string()),
            ("share.delivery.count.limit", &DELIVERY_LIMIT.to_string()),
            ("errors.deadletterqueue.topic.name", &self.dead_letter_topic),
            ("errors.deadletterqueue.copy.record.enable", "true"),
        ];
        for (name, value) in configs {
            let request = topics::set_group_config(&self.name, name, value);
            let reason = match Client::new(run).call_with_retry(&request, |code| vec![*code]) {
                Ok(0) => continue,
                Ok(code) => error_name(code),
                Err(error) => error.text,
            };
            return Err(io::Error::other(format!("cannot set {name}={value}: {reason}")));
        }
        Ok(())
    }

    /// Joins with the first member, and returns the topic ID in its assignment.
    fn wait_for_assignment(&self, run: &SharedRunState) -> io::Result<TopicId> {
        let mut coordinator = Client::for_group_coordinator(run, &self.name);
        let mut epoch = JOIN_EPOCH;
        while !run.is_past_deadline() {
            if let Some(topic) = self.heartbeat(&mut coordinator, &self.members[0], &mut epoch) {
                return Ok(topic);
            }
            back_off();
        }
        Err(io::Error::other(format!("share group {} assigned no partitions", self.name)))
    }

    /// Sends the heartbeats of all members until the workload ends. It has its own thread, so that
    /// consumers keep fetching while the coordinator is unavailable.
    pub(super) fn run_heartbeats(&self, run: &SharedRunState) {
        let mut coordinator = Client::for_group_coordinator(run, &self.name);
        let mut epochs = vec![JOIN_EPOCH; self.members.len()];
        for index in (0..epochs.len()).cycle().take_while(|_| !run.is_workload_over()) {
            if index == 0 {
                run.sleep_unless_workload_over(HEARTBEAT_INTERVAL);
            }
            self.heartbeat(&mut coordinator, &self.members[index], &mut epochs[index]);
        }
    }

    /// Sends a heartbeat and updates `epoch`. Returns the topic ID if the response assigns it.
    fn heartbeat(&self, client: &mut Client<'_>, member: &str, epoch: &mut i32) -> Option<TopicId> {
        let identity = MemberIdentity { group: &self.name, member, epoch: *epoch };
        let request = share::heartbeat(identity, &self.topic);
        let response = client.call(&request, RESPONSE_TIMEOUT).ok()?;
        match classify_error(response.code) {
            ErrorClass::Success => *epoch = response.epoch,
            ErrorClass::Rejected => *epoch = JOIN_EPOCH,
            _ => client.invalidate_routing(&to_operation_error(response.code)),
        }
        response.assignment?.first().map(|(topic, _)| *topic)
    }

    /// Accepts every record until the lag is 0 or stops falling, and records the last lag. Returns
    /// `false` if the coordinator does not report it.
    fn drain(&self, run: &SharedRunState, caller: OperationContext) -> bool {
        let mut consumer = ShareConsumer::new(run, self, &self.members[0], 0).for_drain(caller);
        let mut coordinator = Client::for_group_coordinator(run, &self.name);
        let request = share::describe_lag(&self.name, &self.topic, run.topics.partitions);
        let mut lowest_lag = u64::MAX;
        run.set_deadline_in(RECOVERY_TIMEOUT);
        loop {
            consumer.accept_available();
            let Ok((_, lags)) = coordinator.call_with_retry(&request, |(codes, _)| codes.clone())
            else {
                return false;
            };
            let lags = self.lag_by_key(run, &lags);
            // Apache Kafka reports no lag for a partition that has never had a record.
            let pending = lags.iter().filter(|(key, _)| run.known_end_offset(*key) > 0);
            let lag = pending.map(|(_, lag)| lag.unsigned_abs()).fold(0, u64::saturating_add);
            if lag < lowest_lag {
                lowest_lag = lag;
                run.set_deadline_in(RECOVERY_TIMEOUT);
            }
            if lag == 0 || run.is_past_deadline() {
                run.record_local_operation(caller, Action::Share(ShareAction::Lag(lags)));
                return true;
            }
        }
    }

    fn lag_by_key(&self, run: &SharedRunState, lags: &[(i32, i64)]) -> Vec<(KeyId, i64)> {
        let lag_of = |partition| lags.iter().find(|(index, _)| *index == partition);
        let keys = (0..).zip(run.topics.group_keys(self.number));
        keys.map(|(partition, key)| (key, lag_of(partition).map_or(-1, |(_, lag)| *lag))).collect()
    }

    fn new_caller(&self, run: &SharedRunState) -> OperationContext {
        OperationContext {
            process: run.next_process_number(),
            group: Some(self.number),
            ..OperationContext::default()
        }
    }
}
