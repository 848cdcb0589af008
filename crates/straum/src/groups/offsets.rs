//! Committed offsets. The engine stores each with opaque metadata: here the partition leader epoch
//! in 4 bytes, followed by the client's metadata string.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{
    Command, CommittedOffset, Engine, LogBounds, Offset, OffsetCommitMode, TransactionalProducer,
};

use crate::groups::{AnyGroup, Groups};
use crate::metadata::image::MetadataImage;

/// The maximum metadata length, in bytes: Kafka's default `offset.metadata.max.bytes`.
const MAX_METADATA_BYTES: usize = 4_096;

/// An offset to commit for a partition.
#[derive(Debug)]
pub struct OffsetCommit<'a> {
    log: &'a str,
    offset: Offset,
    metadata: Vec<u8>,
}

impl<'a> OffsetCommit<'a> {
    /// An offset to commit, with its leader epoch and metadata. Some clients commit -1 and -2 for
    /// the end and the start of the log, and read them back.
    ///
    /// # Errors
    /// `OFFSET_METADATA_TOO_LARGE`.
    pub fn new(
        log: &'a str,
        offset: i64,
        leader_epoch: i32,
        metadata: Option<&StrBytes>,
    ) -> Result<Self, ResponseError> {
        let metadata = metadata.map_or("", |metadata| &**metadata);
        if metadata.len() > MAX_METADATA_BYTES {
            return Err(ResponseError::OffsetMetadataTooLarge);
        }
        let metadata = [&leader_epoch.to_be_bytes(), metadata.as_bytes()].concat();
        Ok(Self { log, offset: offset.cast_unsigned(), metadata })
    }

    /// The command that commits the offset for a group.
    pub fn command<'b>(&'b self, group: &'b str) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::Commit { group, log, offset: *offset, metadata, mode: OffsetCommitMode::Set }
    }

    /// The command that commits the offset for a group when the producer's transaction is
    /// committed.
    pub fn stage<'b>(&'b self, group: &'b str, by: TransactionalProducer<'b>) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::Stage { by, group, log, offset: *offset, metadata }
    }
}

/// The leader epoch and the metadata of a committed offset.
pub fn epoch_and_metadata(committed: &CommittedOffset<'_>) -> (i32, StrBytes) {
    let (epoch, metadata) = committed.metadata.split_first_chunk().unwrap_or((&[0xFF; 4], b""));
    let metadata = String::from_utf8_lossy(metadata).into_owned();
    (i32::from_be_bytes(*epoch), StrBytes::from_string(metadata))
}

/// A group's lag in a log, in records. Offset -1 means the end of the log, and any other negative
/// one its start; see [`OffsetCommit::new`].
pub fn lag(log: &LogBounds, committed: &CommittedOffset<'_>) -> u64 {
    let next = match committed.offset.cast_signed() {
        -1 => log.high_watermark,
        ..0 => log.start_offset,
        _ => committed.offset,
    };
    log.high_watermark.saturating_sub(next)
}

/// The commands that delete a group's expired offsets (`offsets.retention.minutes`, KIP-211): those
/// of a group that has been empty for that long, and old ones of topics that it no longer consumes.
pub fn expired<'a>(
    group: &'a GroupId,
    groups: &Groups,
    engine: &'a Engine,
    image: &MetadataImage,
    now_ms: u64,
) -> Vec<Command<'a>> {
    let is_settled = groups.get(group).is_none_or(AnyGroup::is_settled);
    let Some(subscribed) = groups.subscribed_topics(group, image).filter(|_| is_settled) else {
        return Vec::new();
    };
    let empty_since_ms = groups.empty_since_ms(group).unwrap_or(0);
    let retention_ms = image.broker_configs().offsets_retention_ms();
    let expired = engine.commits(group).filter(|(log, committed)| {
        now_ms >= committed.time_ms.max(empty_since_ms).saturating_add(retention_ms)
            && !image.partition_of(log).is_some_and(|(topic, _)| subscribed.contains(&*topic.name))
            && !engine.is_staged(group, log)
    });
    // The time protects an offset that a transaction commits before this command is applied.
    expired.map(|(log, it)| Command::Expire { group, log, time_ms: it.time_ms }).collect()
}

#[cfg(test)]
mod tests {
    use straum_engine::Now;

    use super::*;

    #[test]
    fn lag_counts_from_the_log_start_offset_for_the_earliest_sentinel() {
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
}
