//! One share group: its configs, its dead-letter topic and the heartbeats of its members.

use std::io;
use std::time::Duration;

use crate::history::Action;
use crate::history::share::{DELIVERY_LIMIT, RetryBackoff, ShareAction};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, to_operation_error};
use crate::kafka::state::{OperationContext, SharedRunState, back_off};
use crate::kafka::wire::errors::{
    ErrorClass, ErrorCode, INVALID_CONFIG, classify_error, error_name,
};
use crate::kafka::wire::requests::consumer_groups::{JOIN_EPOCH, MemberIdentity, TopicId};
use crate::kafka::wire::requests::{share, topics};
use crate::kafka::workloads::topic_creation::{CREATE_TOPICS_TIMEOUT, create_topics_with_configs};
use crate::time::MILLISECOND;

/// The `share.record.lock.duration.ms` of every group: the shortest that brokers allow.
pub(super) const LOCK_DURATION: Duration = Duration::from_secs(1);

/// The retry backoff of every second group. The others race for their released records.
const BACKOFF: RetryBackoff =
    RetryBackoff { initial_ns: 400 * MILLISECOND, max_ns: 1_200 * MILLISECOND };

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct ShareGroup {
    pub(super) number: u32,
    pub(super) name: String,
    pub(super) topic: String,
    pub(super) topic_id: TopicId,
    pub(super) dead_letter_topic: String,
    /// The member IDs. A consumer keeps its ID when it moves to another broker.
    pub(crate) members: Vec<String>,
}

impl ShareGroup {
    pub(super) fn create(run: &SharedRunState, number: u32, members: usize) -> io::Result<Self> {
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
        if number % 2 == 1 {
            group.configure_backoff(run)?;
        }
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
            self.set_config(run, name, value, None)?;
        }
        Ok(())
    }

    /// Sets and records the backoff, unless the broker has none, as Apache Kafka.
    fn configure_backoff(&self, run: &SharedRunState) -> io::Result<()> {
        let configs = [
            ("share.retry.backoff.max.ms", BACKOFF.max_ns),
            ("share.retry.backoff.ms", BACKOFF.initial_ns),
        ];
        for (name, delay_ns) in configs {
            let value = (delay_ns / MILLISECOND).to_string();
            if !self.set_config(run, name, &value, Some(INVALID_CONFIG))? {
                return Ok(());
            }
        }
        let caller = self.new_caller(run);
        for key in run.topics.group_keys(self.number) {
            let action = ShareAction::Backoff { key, backoff: BACKOFF };
            run.record_local_operation(caller, Action::Share(action));
        }
        Ok(())
    }

    /// Sets a config. Returns `false` if the broker responds with the `tolerated` error.
    fn set_config(
        &self,
        run: &SharedRunState,
        name: &str,
        value: &str,
        tolerated: Option<ErrorCode>,
    ) -> io::Result<bool> {
        let request = topics::set_group_config(&self.name, name, value);
        let reason = match Client::new(run).call_with_retry(&request, |code| vec![*code]) {
            Ok(0) => return Ok(true),
            Ok(code) if Some(code) == tolerated => return Ok(false),
            Ok(code) => error_name(code),
            Err(error) => error.text,
        };
        Err(io::Error::other(format!("cannot set {name}={value}: {reason}")))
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

    /// Sends the heartbeats of all members until the workload ends. This loop has its own thread,
    /// so that consumers keep fetching while the coordinator is unavailable.
    pub(crate) fn run_heartbeats(&self, run: &SharedRunState) {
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
        response.assignment?.first().map(|topic| topic.id)
    }

    pub(super) fn new_caller(&self, run: &SharedRunState) -> OperationContext {
        OperationContext { group: Some(self.number), ..run.new_caller() }
    }
}
