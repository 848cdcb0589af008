//! Membership of a consumer group, in the protocol of KIP-848. The broker assigns the partitions,
//! so a member only sends heartbeats.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use tokio::time::Instant;
use uuid::Uuid;

use super::error::{Result, Subject, check};
use super::groups::Offsets;
use super::topics::Topic;
use super::{Client, TopicPartition, group_id, topic_name, wire_string};

/// The member epochs with which a member joins and leaves.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// The time that the member may take to give up partitions, as in Kafka (`max.poll.interval.ms`).
const REBALANCE_TIMEOUT_MS: i32 = 300_000;

/// The heartbeat interval of a member without partitions, which is waiting for its assignment.
const UNASSIGNED_INTERVAL: Duration = Duration::from_millis(200);

/// A member that subscribes to one topic.
#[derive(Debug)]
pub struct Membership {
    client: Client,
    group: String,
    topic_name: String,
    topic_id: Uuid,
    member_id: String,
    epoch: i32,
    assigned: BTreeSet<i32>,
    next_heartbeat_at: Instant,
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Membership {
    /// Creates a member, which joins with its first heartbeat.
    pub fn new(client: &Client, group: &str, topic: &Topic) -> Self {
        Self {
            client: client.clone(),
            group: group.to_owned(),
            topic_name: topic.name.clone(),
            topic_id: topic.id,
            member_id: URL_SAFE_NO_PAD.encode(Uuid::new_v4()),
            epoch: JOIN_EPOCH,
            assigned: BTreeSet::new(),
            next_heartbeat_at: Instant::now(),
        }
    }

    /// Returns the group id.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Returns the partitions that the member owns.
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.assigned.iter().map(|index| TopicPartition::new(&self.topic_name, *index)).collect()
    }

    /// Returns when the next heartbeat is due.
    pub fn next_heartbeat_at(&self) -> Instant {
        self.next_heartbeat_at
    }

    /// Sends a heartbeat, and updates the assignment. The next heartbeat confirms that partitions
    /// were given up, so the caller must commit its offsets first. A member that has been fenced
    /// loses its partitions and joins again.
    pub async fn heartbeat(&mut self) -> Result<()> {
        let response = match self.send_heartbeat(self.epoch).await {
            Err(error) if error.code().is_some_and(is_fenced) => {
                self.epoch = JOIN_EPOCH;
                self.assigned = BTreeSet::new();
                return Ok(());
            }
            response => response?,
        };
        self.epoch = response.member_epoch;
        let mut interval =
            Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            let assigned = topics
                .filter(|topic| topic.topic_id == self.topic_id)
                .flat_map(|topic| topic.partitions);
            let assigned = assigned.collect();
            if self.assigned != assigned {
                self.assigned = assigned;
                interval = Duration::ZERO; // The next heartbeat confirms the new assignment.
            }
        }
        if self.assigned.is_empty() {
            interval = interval.min(UNASSIGNED_INTERVAL);
        }
        self.next_heartbeat_at = Instant::now() + interval;
        Ok(())
    }

    /// Commits offsets. Returns `false` if the member's epoch is out of date, in which case it
    /// should commit again after a heartbeat.
    pub async fn commit(&self, offsets: &Offsets) -> Result<bool> {
        match self.client.commit_offsets(&self.group, &self.member_id, self.epoch, offsets).await {
            Err(error) if error.code().is_some_and(is_fenced) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Leaves the group, so that the other members need not wait for the session timeout.
    pub async fn leave(self) -> Result<()> {
        match self.send_heartbeat(LEAVE_EPOCH).await {
            Err(error) if !error.code().is_some_and(is_fenced) && !error.is_not_found() => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    async fn send_heartbeat(&self, epoch: i32) -> Result<ConsumerGroupHeartbeatResponse> {
        let owned = TopicPartitions::default()
            .with_topic_id(self.topic_id)
            .with_partitions(self.assigned.iter().copied().collect());
        let owned = if self.assigned.is_empty() { Vec::new() } else { vec![owned] };
        let request = &ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(wire_string(&self.member_id))
            .with_member_epoch(epoch)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_subscribed_topic_names(Some(vec![topic_name(&self.topic_name)]))
            .with_topic_partitions(Some(owned));
        let send = |coordinator| async move {
            let response = self.client.send_to(&coordinator, request).await?;
            let subject = || Subject::group(&self.group);
            check(response.error_code, response.error_message.as_ref(), subject)?;
            Ok(response)
        };
        self.client.at_coordinator(&self.group, send).await
    }
}

fn is_fenced(code: ResponseError) -> bool {
    use ResponseError::{FencedMemberEpoch, StaleMemberEpoch, UnknownMemberId};
    matches!(code, FencedMemberEpoch | StaleMemberEpoch | UnknownMemberId)
}
