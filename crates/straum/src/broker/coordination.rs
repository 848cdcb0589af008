//! A request's access to the group coordinator: it can change the groups of loaded shards, and propose
//! writes that are fenced by the coordinator epoch. Nothing else of the broker is mutable from here.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{Engine, Now, Outcome, WriteBatch};
use tokio::sync::oneshot;

use crate::broker::{Broker, Proposer, WriteError, WriteResult};
use crate::groups::coordinator::LoadedShard;
use crate::groups::{Groups, offsets};
use crate::metadata::image::MetadataImage;
use crate::metadata::shards::Shard;

/// One visit to the group coordinator.
pub struct Coordination<'a> {
    broker: &'a mut Broker,
    /// The shards whose membership the result may reveal.
    accessed: BTreeSet<Shard>,
    proposals: Vec<(WriteBatch, oneshot::Sender<WriteResult>)>,
}

/// Access to one group whose shard is loaded.
pub struct CoordinatedGroup<'a> {
    /// All groups. Only the one that was asked for may be changed.
    pub groups: &'a mut Groups,
    /// The broker's metadata.
    pub image: &'a MetadataImage,
    /// Committed offsets and transactions.
    pub engine: &'a Engine,
    /// The broker's time.
    pub now: Now,
    /// The load of the group's shard.
    pub shard: LoadedShard,
    proposals: &'a mut Vec<(WriteBatch, oneshot::Sender<WriteResult>)>,
}

impl Coordination<'_> {
    /// Runs `work` and proposes its writes. Returns its result, and the membership writes that must
    /// be applied before the result may be revealed.
    pub(super) fn run<T>(
        broker: &mut Broker,
        work: impl FnOnce(&mut Coordination<'_>) -> T,
    ) -> (T, Vec<oneshot::Receiver<bool>>) {
        let mut visit = Coordination { broker, accessed: BTreeSet::new(), proposals: Vec::new() };
        let value = work(&mut visit);
        let Coordination { broker, accessed, proposals } = visit;
        for (batch, sender) in proposals {
            broker.propose(&batch, Proposer::Task(Box::new(|result| _ = sender.send(result))));
        }
        let writes = broker.coordinator.take_writes(broker.journal.engine());
        let pending = accessed.into_iter().filter_map(|it| broker.coordinator.pending_writes(it));
        let pending = pending.collect();
        for (shard, batch) in writes {
            broker.propose(&batch, Proposer::Coordinator(shard));
        }
        (value, pending)
    }

    /// The broker, for reading anything but group membership.
    pub fn broker(&self) -> &Broker {
        self.broker
    }

    /// The broker, for reading the groups of all loaded shards.
    pub fn broker_with_groups(&mut self) -> &Broker {
        self.accessed.extend(Shard::all());
        self.broker
    }

    /// A group, whether or not it exists.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`.
    pub fn group(&mut self, id: &str) -> Result<CoordinatedGroup<'_>, ResponseError> {
        let shard = self.broker.coordinated(id).ok_or(ResponseError::NotCoordinator)?;
        self.accessed.insert(Shard::of(id));
        let Broker { coordinator, image, journal, now, .. } = &mut *self.broker;
        let (groups, engine) = (coordinator.groups_mut(), journal.engine());
        Ok(CoordinatedGroup {
            groups,
            image,
            engine,
            now: *now,
            shard,
            proposals: &mut self.proposals,
        })
    }
}

/// Deletes expired offsets, and empty groups that have no offsets left. A failure needs no
/// handling: the next call finds the same offsets.
pub fn expire_offsets(coordination: &mut Coordination<'_>) {
    let with_offsets = coordination.broker.engine().groups();
    let with_offsets = with_offsets.map(|id| GroupId(StrBytes::from_string(id.into())));
    let in_memory = coordination.broker.coordinator.groups().all().map(|(id, _)| id.clone());
    for id in with_offsets.chain(in_memory).collect::<BTreeSet<_>>() {
        let Ok(mut group) = coordination.group(&id) else { continue };
        let CoordinatedGroup { engine, image, now, .. } = group;
        let expired = offsets::expired(&id, group.groups, engine, image, now.time_ms);
        if expired.len() == engine.commits(&id).count() {
            group.groups.forget(&id);
        }
        if !expired.is_empty() {
            drop(group.propose(expired.into_iter().collect()));
        }
    }
}

impl CoordinatedGroup<'_> {
    /// Whether the group exists: it has or had members, or it has committed offsets.
    pub fn exists(&self, id: &GroupId) -> bool {
        self.groups.get(id).is_some() || self.engine.commits(id).next().is_some()
    }

    /// Proposes a batch that applies only within this coordinator epoch.
    ///
    /// The future fails with `NOT_COORDINATOR` if the epoch has ended, and otherwise with
    /// `COORDINATOR_NOT_AVAILABLE`, after which the batch may or may not apply. Clients retry both.
    pub fn propose(
        &mut self,
        mut batch: WriteBatch,
    ) -> impl Future<Output = Result<Vec<Outcome>, ResponseError>> + use<> {
        self.shard.fence(&mut batch);
        let (sender, result) = oneshot::channel();
        self.proposals.push((batch, sender));
        result.map(|result| match result {
            Ok(Ok(outcomes)) => Ok(outcomes),
            Ok(Err(WriteError::Conflict)) => Err(ResponseError::NotCoordinator),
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

    use super::*;
    use crate::groups::ClientInfo;
    use crate::groups::offsets::OffsetCommit;

    /// A broker whose groups have committed offsets for all its topics. They expire after 7 days.
    fn broker_with(topics: &[&str], groups: &[&GroupId]) -> Broker {
        let mut broker = Broker::in_memory(Now::default());
        for topic in topics {
            let log = broker.create_topic(topic);
            let commit = OffsetCommit::new(&log, 5, -1, None).unwrap();
            broker.write(&groups.iter().map(|group| commit.command(group)).collect());
        }
        broker
    }

    /// Expires offsets on that day. No session times out.
    fn expire_on(broker: &mut Broker, day: u64) {
        broker.now.time_ms = day * 24 * 3_600_000;
        broker.coordinate(expire_offsets);
    }

    /// The topics for which a group has offsets.
    fn topics(broker: &Broker, group: &GroupId) -> Vec<String> {
        let name = |(log, _)| broker.image.partition_of(log).unwrap().0.name.to_string();
        let names: BTreeSet<_> = broker.engine().commits(group).map(name).collect();
        names.into_iter().collect()
    }

    fn ids<const N: usize>(names: [&'static str; N]) -> [GroupId; N] {
        names.map(StrBytes::from_static_str).map(GroupId)
    }

    /// A member joins with epoch 0, and leaves with -1.
    fn heartbeat(broker: &mut Broker, id: &GroupId, epoch: i32, topic: &'static str) {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(id.clone())
            .with_member_id(StrBytes::from_static_str("m"))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![TopicName(StrBytes::from_static_str(topic))]));
        broker.coordinate(|coordination| {
            let CoordinatedGroup { groups, image, now, .. } = coordination.group(id).unwrap();
            groups.consumer_heartbeat(&request, ClientInfo::default(), image, now).unwrap();
        });
    }

    /// A classic member joins, with a subscription of version 0, and assigns nothing.
    fn join(broker: &mut Broker, id: &GroupId, subscription: &'static [u8]) {
        let protocol = JoinGroupRequestProtocol::default();
        let request = JoinGroupRequest::default()
            .with_group_id(id.clone())
            .with_session_timeout_ms(10_000)
            .with_protocol_type(StrBytes::from_static_str("consumer"))
            .with_protocols(vec![protocol.with_metadata(Bytes::from_static(subscription))]);
        broker.coordinate(|coordination| {
            let CoordinatedGroup { groups, image, now, .. } = coordination.group(id).unwrap();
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
    fn offsets_expire_when_their_group_has_been_empty_for_long_enough() {
        let [consuming, simple] = ids(["consuming", "simple"]);
        let mut broker = broker_with(&["t"], &[&consuming, &simple]);
        let counts = |broker: &Broker| [&consuming, &simple].map(|id| topics(broker, id).len());
        heartbeat(&mut broker, &consuming, 0, "t");
        for (day, expected) in [(6, [1, 1]), (7, [1, 0]), (20, [1, 0])] {
            expire_on(&mut broker, day);
            assert_eq!(counts(&broker), expected, "day {day}");
        }
        heartbeat(&mut broker, &consuming, -1, "t");
        for (day, expected) in [(26, [1, 0]), (27, [0, 0])] {
            expire_on(&mut broker, day);
            assert_eq!(counts(&broker), expected, "day {day}");
        }
        assert!(broker.coordinator.groups().get(&consuming).is_none(), "the group is deleted too");
    }

    #[test]
    fn offsets_of_an_unsubscribed_topic_expire_while_the_group_is_active() {
        let [new, classic, connect] = ids(["new", "classic", "connect"]);
        let mut broker = broker_with(&["left", "now"], &[&new, &classic, &connect]);
        heartbeat(&mut broker, &new, 0, "now");
        join(&mut broker, &classic, b"\0\0\0\0\0\x01\0\x03now\xff\xff\xff\xff");
        join(&mut broker, &connect, b"no subscription");
        expire_on(&mut broker, 6);
        assert!([&new, &classic].iter().all(|group| topics(&broker, group).len() == 2));
        expire_on(&mut broker, 7);
        assert_eq!(topics(&broker, &new), ["now"]);
        assert_eq!(topics(&broker, &classic), ["now"]);
        assert_eq!(topics(&broker, &connect), ["left", "now"], "its subscription is unknown");
    }
}
