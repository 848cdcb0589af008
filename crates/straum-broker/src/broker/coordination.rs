//! A request's access to the group coordinator. It can modify the groups of loaded shards and
//! propose writes that are fenced by the coordinator epoch. The rest of the broker is read-only.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use straum_engine::{Engine, Now, Outcome, WriteBatch};
use tokio::sync::oneshot;

use crate::broker::{Broker, ProposalRecipient, WriteError, WriteResult};
use crate::groups::coordinator::LoadedShard;
use crate::groups::{AnyGroup, Groups};
use crate::metadata::image::MetadataImage;
use crate::metadata::shards::Shard;

/// A write batch that is proposed when its job ends.
struct Proposal {
    batch: WriteBatch,
    result: oneshot::Sender<WriteResult>,
}

/// What a job in the group coordinator returns.
pub(super) struct CoordinatorResult<T> {
    pub(super) value: T,
    /// The membership writes that must be applied before `value` is exposed.
    pub(super) pending_writes: Vec<oneshot::Receiver<bool>>,
}

/// The context of one job in the group coordinator.
pub struct CoordinatorContext<'a> {
    broker: &'a mut Broker,
    /// The shards whose group membership the result may expose.
    accessed: BTreeSet<Shard>,
    proposals: Vec<Proposal>,
}

/// Access to one group whose shard is loaded.
pub struct GroupContext<'a> {
    /// All groups. Only the requested group may be modified.
    pub(crate) groups: &'a mut Groups,
    /// The broker's metadata.
    pub(crate) image: &'a MetadataImage,
    /// Committed offsets and transactions.
    pub(crate) engine: &'a Engine,
    /// The broker's time.
    pub(crate) now: Now,
    /// The group's shard and its coordinator epoch.
    pub(crate) shard: LoadedShard,
    proposals: &'a mut Vec<Proposal>,
}

impl CoordinatorContext<'_> {
    /// Runs `work` and proposes its writes.
    pub(super) fn run<T>(
        broker: &mut Broker,
        work: impl FnOnce(&mut CoordinatorContext<'_>) -> T,
    ) -> CoordinatorResult<T> {
        let mut context =
            CoordinatorContext { broker, accessed: BTreeSet::new(), proposals: Vec::new() };
        let value = work(&mut context);
        let CoordinatorContext { broker, accessed, proposals } = context;
        for Proposal { batch, result: sender } in proposals {
            let callback = Box::new(|result| _ = sender.send(result));
            broker.propose(&batch, ProposalRecipient::Task(callback));
        }

        // The writes are watched before they are proposed, since a proposal can fail at once.
        let writes = broker.coordinator.take_writes(broker.journal.engine());
        let pending =
            accessed.into_iter().filter_map(|shard| broker.coordinator.watch_pending_writes(shard));
        let pending_writes = pending.collect();
        for (shard, batch) in writes {
            broker.propose(&batch, ProposalRecipient::Coordinator(shard));
        }
        CoordinatorResult { value, pending_writes }
    }

    /// Returns the broker, for reading anything but group membership.
    pub fn broker(&self) -> &Broker {
        self.broker
    }

    /// Returns the broker, for reading the groups of all loaded shards.
    pub(crate) fn broker_with_groups(&mut self) -> &Broker {
        self.accessed.extend(Shard::all());
        self.broker
    }

    /// Returns the context for a group, whether or not the group exists.
    ///
    /// # Errors
    /// Returns `NOT_COORDINATOR` if the group's shard is not loaded.
    pub fn group(&mut self, id: &str) -> Result<GroupContext<'_>, ResponseError> {
        let shard = self.broker.coordinated_shard(id).ok_or(ResponseError::NotCoordinator)?;
        self.accessed.insert(Shard::for_id(id));
        let Broker { coordinator, image, journal, now, .. } = &mut *self.broker;
        let groups = coordinator.groups_mut();
        let engine = journal.engine();
        Ok(GroupContext { groups, image, engine, now: *now, shard, proposals: &mut self.proposals })
    }
}

impl GroupContext<'_> {
    /// Returns whether the group exists: it has or had members, or it has committed offsets.
    pub(crate) fn exists(&self, id: &GroupId) -> bool {
        self.groups.get(id).is_some() || self.engine.committed_offsets(id).next().is_some()
    }

    /// Returns whether the group exists and is a share group.
    pub(crate) fn is_share_group(&self, id: &GroupId) -> bool {
        self.groups.get(id).is_some_and(AnyGroup::is_share)
    }

    /// Proposes a write batch that is fenced by the current coordinator epoch.
    ///
    /// The future fails with `NOT_COORDINATOR` if the epoch has ended, and with
    /// `INVALID_COMMIT_OFFSET_SIZE` if the state or the transaction is full. Any other failure
    /// is `COORDINATOR_NOT_AVAILABLE`, and the write may or may not be applied.
    pub fn propose(
        &mut self,
        mut batch: WriteBatch,
    ) -> impl Future<Output = Result<Vec<Outcome>, ResponseError>> + use<> {
        self.shard.fence(&mut batch);
        let (sender, result) = oneshot::channel();
        self.proposals.push(Proposal { batch, result: sender });
        result.map(|result| match result {
            Ok(Ok(outcomes)) => Ok(outcomes),
            Ok(Err(WriteError::Conflict)) => Err(ResponseError::NotCoordinator),
            Ok(Err(WriteError::StateFull | WriteError::TransactionTooLarge)) => {
                Err(ResponseError::InvalidCommitOffsetSize)
            }
            _ => Err(ResponseError::CoordinatorNotAvailable),
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
    use kafka_protocol::messages::{
        ConsumerGroupHeartbeatRequest, JoinGroupRequest, SyncGroupRequest, TopicName,
    };
    use kafka_protocol::protocol::StrBytes;
    use straum_engine::{Command, ShareAction, ShareCommand};

    use super::*;
    use crate::groups::ClientInfo;
    use crate::groups::offsets::OffsetCommit;

    /// Creates a broker whose groups have committed offsets for all topics. The offsets expire
    /// after 7 days.
    fn broker_with_committed_offsets(topics: &[&str], groups: &[&GroupId]) -> Broker {
        let mut broker = Broker::in_memory(Now::default());
        for topic in topics {
            let log = broker.create_topic(topic);
            let commit = OffsetCommit::new(&log, 5, -1, None);
            broker.write(&groups.iter().map(|group| commit.commit_command(group)).collect());
        }
        broker
    }

    /// Expires offsets as of `day`, without timing out any session.
    fn expire_offsets_on_day(broker: &mut Broker, day: u64) {
        broker.now.time_ms = day * 24 * 3_600_000;
        broker.expire_offsets();
    }

    /// Returns the topics for which a group has committed offsets.
    fn committed_topics(broker: &Broker, group: &GroupId) -> Vec<String> {
        let name = |(log, _)| {
            let (topic, _) = broker.image.partition_for_log(log).unwrap();
            topic.name.to_string()
        };
        let names: BTreeSet<_> = broker.engine().committed_offsets(group).map(name).collect();
        names.into_iter().collect()
    }

    fn group_ids<const N: usize>(names: [&'static str; N]) -> [GroupId; N] {
        names.map(StrBytes::from_static_str).map(GroupId)
    }

    /// Sends a heartbeat. Epoch 0 joins the group, and -1 leaves it.
    fn heartbeat(broker: &mut Broker, id: &GroupId, epoch: i32, topic: &'static str) {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(id.clone())
            .with_member_id(StrBytes::from_static_str("m"))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![TopicName(StrBytes::from_static_str(topic))]));
        broker.run_in_coordinator(|context| {
            let GroupContext { groups, image, now, .. } = context.group(id).unwrap();
            groups.consumer_heartbeat(&request, ClientInfo::default(), image, now).unwrap();
        });
    }

    /// Joins a classic member with a version 0 subscription, and syncs an empty assignment.
    fn join(
        broker: &mut Broker,
        id: &GroupId,
        protocol_type: &'static str,
        metadata: &'static [u8],
    ) {
        let protocol = JoinGroupRequestProtocol::default();
        let request = JoinGroupRequest::default()
            .with_group_id(id.clone())
            .with_session_timeout_ms(10_000)
            .with_protocol_type(StrBytes::from_static_str(protocol_type))
            .with_protocols(vec![protocol.with_metadata(Bytes::from_static(metadata))]);
        broker.run_in_coordinator(|context| {
            let GroupContext { groups, image, now, .. } = context.group(id).unwrap();
            let joined = groups.join(&request, 0, ClientInfo::default(), image, now);
            groups.tick(image, Now { elapsed_ms: now.elapsed_ms + 1_000, ..now });
            let joined = joined.unwrap().try_recv().unwrap();
            let request = SyncGroupRequest::default()
                .with_group_id(id.clone())
                .with_member_id(joined.member_id)
                .with_generation_id(joined.generation_id);
            groups.sync(&request, image, now).unwrap();
        });
    }

    #[test]
    fn offsets_expire_after_group_is_empty_for_retention_period() {
        let [consuming, simple] = group_ids(["consuming", "simple"]);
        let mut broker = broker_with_committed_offsets(&["t"], &[&consuming, &simple]);
        let counts =
            |broker: &Broker| [&consuming, &simple].map(|id| committed_topics(broker, id).len());
        heartbeat(&mut broker, &consuming, 0, "t");
        for (day, expected) in [(6, [1, 1]), (7, [1, 0]), (20, [1, 0])] {
            expire_offsets_on_day(&mut broker, day);
            assert_eq!(counts(&broker), expected, "day {day}");
        }
        heartbeat(&mut broker, &consuming, -1, "t");
        for (day, expected) in [(26, [1, 0]), (27, [0, 0])] {
            expire_offsets_on_day(&mut broker, day);
            assert_eq!(counts(&broker), expected, "day {day}");
        }
        assert!(broker.coordinator.groups().get(&consuming).is_none(), "the group is deleted too");
    }

    #[test]
    fn empty_share_group_expires_only_without_share_partitions() {
        let ids @ [started, unused] = &group_ids(["started", "unused"]);
        let mut broker = Broker::in_memory(Now::default());
        let log = &broker.create_topic("t");
        for id in ids {
            broker.run_in_coordinator(|context| {
                let GroupContext { groups, now, .. } = context.group(id).unwrap();
                groups.create_share_group(id, &ClientInfo::default(), now).unwrap();
            });
        }
        let action = ShareAction::Seek { offset: 0, if_absent: false };
        broker.write(&Command::Share(ShareCommand { group: started, log, action }).into());
        for (day, expected) in [(6, [true, true]), (7, [true, false])] {
            expire_offsets_on_day(&mut broker, day);
            let exists = |id| broker.coordinator.groups().get(id).is_some();
            assert_eq!([started, unused].map(exists), expected, "day {day}");
        }
    }

    #[test]
    fn sweep_of_many_offsets_takes_several_jobs_and_misses_none() {
        let ids: Vec<_> =
            (0..1_200).map(|n| GroupId(StrBytes::from_string(n.to_string()))).collect();
        let mut broker = broker_with_committed_offsets(&["a", "b"], &Vec::from_iter(&ids));
        broker.now.time_ms = 7 * 24 * 3_600_000;
        assert!(broker.expire_offsets() > 3);
        assert_eq!(broker.engine().groups().count(), 0);
    }

    #[test]
    fn offsets_of_unsubscribed_topic_expire_in_active_group() {
        let ids @ [consumer, classic, unparsed, connect] =
            &group_ids(["new", "classic", "unparsed", "connect"]);
        let mut broker = broker_with_committed_offsets(&["left", "now"], &Vec::from_iter(ids));
        let subscription = b"\0\0\0\0\0\x01\0\x03now\xff\xff\xff\xff";
        heartbeat(&mut broker, consumer, 0, "now");
        join(&mut broker, classic, "consumer", subscription);
        join(&mut broker, unparsed, "consumer", b"no subscription");
        join(&mut broker, connect, "connect", subscription);
        expire_offsets_on_day(&mut broker, 6);
        assert!(ids.iter().all(|group| committed_topics(&broker, group).len() == 2));
        expire_offsets_on_day(&mut broker, 7);
        assert_eq!(committed_topics(&broker, consumer), ["now"]);
        assert_eq!(committed_topics(&broker, classic), ["now"]);
        for unknown in [unparsed, connect] {
            assert_eq!(committed_topics(&broker, unknown), ["left", "now"], "{unknown:?}");
        }
    }
}
