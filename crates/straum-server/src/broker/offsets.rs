//! The committed offsets of consumer groups. With each, the engine keeps the epoch of the partition's leader, in 4
//! bytes, and the client's text.

use std::borrow::Cow;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum::{
    Command, CommittedOffset, LogBounds, Offset, OffsetCommitMode, TransactionalProducer,
};

use crate::broker::Broker;
use crate::metadata::registers::CommandSink;
use crate::metadata::topics::split_log;

/// The longest text with an offset, in bytes, as in Kafka's default (`offset.metadata.max.bytes`).
const MAX_METADATA_BYTES: usize = 4_096;

/// An offset to commit for a partition.
#[derive(Debug)]
pub struct OffsetCommit<'a> {
    log: Cow<'a, str>,
    offset: Offset,
    metadata: Vec<u8>,
}

impl<'a> OffsetCommit<'a> {
    /// An offset to commit, with the leader epoch and the text that the client sends with it. Some clients commit -1
    /// and -2 for the end and the beginning, and read them back.
    ///
    /// # Errors
    /// `OFFSET_METADATA_TOO_LARGE`.
    pub fn new(
        log: impl Into<Cow<'a, str>>,
        offset: i64,
        leader_epoch: i32,
        metadata: Option<&StrBytes>,
    ) -> Result<Self, ResponseError> {
        let metadata = metadata.map_or("", |metadata| &**metadata);
        if metadata.len() > MAX_METADATA_BYTES {
            return Err(ResponseError::OffsetMetadataTooLarge);
        }
        let metadata = [&leader_epoch.to_be_bytes(), metadata.as_bytes()].concat();
        Ok(Self { log: log.into(), offset: offset.cast_unsigned(), metadata })
    }

    /// The command that commits the offset for a group.
    pub fn command<'b>(&'b self, group: &'b str) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::Commit { group, log, offset: *offset, metadata, mode: OffsetCommitMode::Set }
    }

    /// The command that commits the offset for a group when the producer's transaction is committed.
    pub fn stage<'b>(&'b self, group: &'b str, by: TransactionalProducer<'b>) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::Stage { by, group, log, offset: *offset, metadata }
    }
}

/// The leader epoch and the client's text of a committed offset.
pub fn epoch_and_metadata(committed: &CommittedOffset<'_>) -> (i32, StrBytes) {
    let (epoch, metadata) = committed.metadata.split_first_chunk().unwrap_or((&[0xFF; 4], b""));
    let metadata = String::from_utf8_lossy(metadata).into_owned();
    (i32::from_be_bytes(*epoch), StrBytes::from_string(metadata))
}

/// The number of records that a group has before it in a log. An offset of -1 stands for the end of the log, and any other below 0
/// for its beginning, as [`OffsetCommit::new`] takes them.
pub fn lag(log: &LogBounds, committed: &CommittedOffset<'_>) -> u64 {
    let next = match committed.offset.cast_signed() {
        -1 => log.high_watermark,
        ..0 => log.start_offset,
        _ => committed.offset,
    };
    log.high_watermark.saturating_sub(next)
}

impl Broker {
    /// Whether a group exists: it has had members, or has committed offsets.
    pub fn has_group(&self, group: &GroupId) -> bool {
        self.groups.get(group).is_some() || self.journal.commits(group).next().is_some()
    }

    /// Removes committed offsets that are older than `after_ms`, of groups that have had no members for as long, and of topics that
    /// a group has left.
    pub fn expire_offsets(&mut self, after_ms: u64) {
        // Only its coordinator knows which members a group has.
        let groups = self.journal.groups().filter(|group| self.coordinates(group));
        let groups: Vec<_> = groups.map(str::to_owned).collect();
        for group in groups {
            self.expire_offsets_of(&GroupId(StrBytes::from_string(group)), after_ms);
        }
        let all: Vec<_> = self.groups.all().map(|(group, _)| group.clone()).collect();
        for group in all.iter().filter(|group| self.journal.commits(group).next().is_none()) {
            self.groups.forget(group);
        }
    }

    fn expire_offsets_of(&mut self, group: &GroupId, after_ms: u64) {
        if self.groups.get(group).is_some_and(|group| !group.is_settled()) {
            return; // Members may be on their way.
        }
        let Some(subscribed) = self.groups.subscribed_topics(group, &self.topics) else { return };
        let since_ms = self.groups.empty_since_ms(group).unwrap_or(0);
        let is_old = |committed: &CommittedOffset<'_>| {
            self.now.time_ms >= committed.time_ms.max(since_ms).saturating_add(after_ms)
        };
        let is_consumed =
            |log: &str| split_log(log).is_some_and(|(topic, _)| subscribed.contains(topic));
        let all = self.journal.commits(group);
        let is_staged = |log: &str| self.journal.is_staged(group, log);
        let old = all
            .filter(|(log, committed)| is_old(committed) && !is_consumed(log) && !is_staged(log));
        let old: Vec<_> = old.map(|(log, committed)| (log.to_owned(), committed.time_ms)).collect();
        // At another broker of the store, a transaction may commit a new offset at this moment.
        let may_be_new = self.journal.is_shared() && self.offers_transactions();
        let forget = old.iter().map(|(log, time_ms)| {
            if may_be_new {
                Command::Expire { group, log, time_ms: *time_ms }
            } else {
                Command::Uncommit { group, log }
            }
        });
        if let Err(refused) = self.journal.change(&forget.collect::<Vec<_>>()) {
            tracing::warn!("old offsets of the group {} stay: {refused}", &***group);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use bytes::Bytes;
    use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
    use kafka_protocol::messages::{
        ConsumerGroupHeartbeatRequest, JoinGroupRequest, SyncGroupRequest, TopicName,
    };
    use straum::{Engine, Now};

    use super::*;
    use crate::groups::ClientInfo;
    use crate::metadata::configs::{Configs, Given};

    const HOUR_MS: u64 = 3_600_000;

    fn at(hours: u64) -> Now {
        Now { time_ms: hours * HOUR_MS, elapsed_ms: hours * HOUR_MS }
    }

    /// A broker with topics of one partition, for which groups have committed offsets.
    fn broker_with(topics: &[&str], groups: &[&GroupId]) -> Broker {
        let defaults = Given::new();
        let mut broker = Broker::new(Engine::in_memory(), PathBuf::new(), defaults, at(0)).unwrap();
        for topic in topics {
            broker.create_topic(topic, 1, Configs::default()).unwrap();
            let log = format!("{topic}/0");
            for group in groups {
                let commit = OffsetCommit::new(&log, 5, -1, None).unwrap();
                broker.journal.apply(&commit.command(group)).unwrap();
            }
        }
        broker
    }

    fn ids<const N: usize>(names: [&'static str; N]) -> [GroupId; N] {
        names.map(StrBytes::from_static_str).map(GroupId)
    }

    /// A member joins with epoch 0, and leaves with -1.
    fn heartbeat(broker: &mut Broker, group: &GroupId, epoch: i32, topic: &'static str) {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group.clone())
            .with_member_id(StrBytes::from_static_str("m"))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![TopicName(StrBytes::from_static_str(topic))]));
        let Broker { groups, topics, now, .. } = broker;
        groups.consumer_heartbeat(&request, ClientInfo::default(), topics, *now).unwrap();
    }

    /// A classic member joins, with a subscription of version 0, and assigns nothing.
    fn join(broker: &mut Broker, group: &GroupId, subscription: &'static [u8]) {
        let protocol = JoinGroupRequestProtocol::default();
        let request = JoinGroupRequest::default()
            .with_group_id(group.clone())
            .with_session_timeout_ms(10_000)
            .with_protocol_type(StrBytes::from_static_str("consumer"))
            .with_protocols(vec![protocol.with_metadata(Bytes::from_static(subscription))]);
        let Broker { groups, topics, now, .. } = broker;
        let joined = groups.join(&request, 0, ClientInfo::default(), topics, *now);
        groups.tick(topics, Now { elapsed_ms: now.elapsed_ms + 1_000, ..*now });
        let joined = joined.unwrap().try_recv().unwrap();
        let request = SyncGroupRequest::default()
            .with_group_id(group.clone())
            .with_member_id(joined.member_id)
            .with_generation_id(joined.generation_id);
        groups.sync(&request, topics, *now).unwrap();
    }

    #[test]
    fn whoever_is_at_the_beginning_has_all_records_before_it() {
        let mut engine = Engine::in_memory();
        for _ in 0..100 {
            engine.append("t/0", b"m").unwrap();
        }
        engine.apply(&Command::Cut { log: "t/0", before: 10 }).unwrap();
        engine.sync(Now::default()).unwrap();
        for (offset, left) in [(-2, 90), (-1, 0), (10, 90), (50, 50), (100, 0), (200, 0)] {
            engine
                .apply(&OffsetCommit::new("t/0", offset, -1, None).unwrap().command("g"))
                .unwrap();
            let log = engine.bounds("t/0").unwrap();
            assert_eq!(lag(&log, &engine.committed("g", "t/0").unwrap()), left, "at {offset}");
        }
    }

    #[test]
    fn offsets_expire_when_nobody_was_in_their_group_for_long_enough() {
        let [watched, simple] = ids(["watched", "simple"]);
        let mut broker = broker_with(&["t"], &[&watched, &simple]);
        let has = |broker: &Broker, group: &GroupId| broker.journal.commits(group).count() == 1;
        heartbeat(&mut broker, &watched, 0, "t");
        broker.now = at(9);
        broker.expire_offsets(10 * HOUR_MS);
        assert!(has(&broker, &watched) && has(&broker, &simple));
        broker.now = at(10);
        broker.expire_offsets(10 * HOUR_MS);
        assert!(has(&broker, &watched) && !has(&broker, &simple));

        broker.now = at(20);
        heartbeat(&mut broker, &watched, -1, "t");
        broker.now = at(29);
        broker.expire_offsets(10 * HOUR_MS);
        assert!(has(&broker, &watched));
        broker.now = at(30);
        broker.expire_offsets(10 * HOUR_MS);
        assert!(!broker.has_group(&watched), "the group is forgotten, too");
    }

    #[test]
    fn offsets_of_a_topic_that_a_group_has_left_expire_while_the_group_goes_on() {
        let [new, classic, connect] = ids(["new", "classic", "connect"]);
        let mut broker = broker_with(&["left", "now"], &[&new, &classic, &connect]);
        heartbeat(&mut broker, &new, 0, "now");
        join(&mut broker, &classic, b"\0\0\0\0\0\x01\0\x03now\xff\xff\xff\xff");
        join(&mut broker, &connect, b"no subscription");
        let logs = |broker: &Broker, group: &GroupId| {
            broker.journal.commits(group).map(|(log, _)| log.to_owned()).collect::<Vec<_>>()
        };
        broker.now = at(9);
        broker.expire_offsets(10 * HOUR_MS);
        assert!([&new, &classic].iter().all(|group| logs(&broker, group).len() == 2));
        broker.now = at(10);
        broker.expire_offsets(10 * HOUR_MS);
        assert_eq!(logs(&broker, &new), ["now/0"]);
        assert_eq!(logs(&broker, &classic), ["now/0"]);
        assert_eq!(logs(&broker, &connect), ["left/0", "now/0"], "who knows what it consumes");
    }
}
