//! Committed offsets. The engine stores opaque metadata with each: here, the 4-byte partition
//! leader epoch followed by the client's metadata string.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum_engine::{
    Command, CommittedOffset, Engine, Offset, OffsetCommitMode, TransactionalProducer,
};

use crate::groups::{AnyGroup, Groups};
use crate::metadata::image::MetadataImage;

/// The encoded leader epoch of an offset whose metadata is too short to have one.
const NO_LEADER_EPOCH: [u8; 4] = (-1_i32).to_be_bytes();

/// Checks the length of an offset's metadata. Like Kafka, this counts UTF-16 code units.
///
/// # Errors
/// Returns `OFFSET_METADATA_TOO_LARGE` if there are more than `max_len`.
pub(crate) fn check_metadata(
    metadata: Option<&StrBytes>,
    max_len: usize,
) -> Result<(), ResponseError> {
    let is_too_long =
        |text: &StrBytes| text.len() > max_len && text.encode_utf16().count() > max_len;
    if metadata.is_some_and(is_too_long) {
        Err(ResponseError::OffsetMetadataTooLarge)
    } else {
        Ok(())
    }
}

/// An offset to commit for a partition.
#[derive(Debug)]
pub struct OffsetCommit<'a> {
    log: &'a str,
    offset: Offset,
    metadata: Vec<u8>,
}

impl<'a> OffsetCommit<'a> {
    /// Creates an offset commit with a leader epoch and metadata. Negative offsets are preserved:
    /// some clients commit -1 and -2 for the end and the start of the log, and read them back.
    pub fn new(log: &'a str, offset: i64, leader_epoch: i32, metadata: Option<&StrBytes>) -> Self {
        let metadata = metadata.map_or("", |metadata| &**metadata);
        let metadata = [&leader_epoch.to_be_bytes(), metadata.as_bytes()].concat();
        Self { log, offset: offset.cast_unsigned(), metadata }
    }

    /// Returns the command that commits the offset for a group.
    pub fn commit_command<'b>(&'b self, group: &'b str) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::CommitOffset {
            group,
            log,
            offset: *offset,
            metadata,
            mode: OffsetCommitMode::Overwrite,
        }
    }

    /// Returns the command that stages the offset, to be committed with the producer's transaction.
    pub fn transactional_commit_command<'b>(
        &'b self,
        group: &'b str,
        issuer: TransactionalProducer<'b>,
    ) -> Command<'b> {
        let Self { log, offset, metadata } = self;
        Command::StageOffset { issuer, group, log, offset: *offset, metadata }
    }
}

/// Decodes the leader epoch and the metadata of a committed offset.
pub(crate) fn decode_epoch_and_metadata(committed: &CommittedOffset<'_>) -> (i32, StrBytes) {
    let (epoch, metadata) =
        committed.metadata.split_first_chunk().unwrap_or((&NO_LEADER_EPOCH, b""));
    let metadata = String::from_utf8_lossy(metadata).into_owned();
    (i32::from_be_bytes(*epoch), StrBytes::from_string(metadata))
}

/// Returns the commands that delete a group's expired offsets among those of `logs`. An offset
/// expires if the group has been empty for the retention period, or if it is that old and the group
/// no longer subscribes to its topic.
pub(crate) fn expiration_commands<'a>(
    group: &'a GroupId,
    logs: &'a [String],
    groups: &Groups,
    engine: &'a Engine,
    image: &MetadataImage,
    now_ms: u64,
) -> Vec<Command<'a>> {
    let is_empty_or_stable = groups.get(group).is_none_or(AnyGroup::is_empty_or_stable);
    let Some(subscribed) = groups.subscribed_topics(group, image).filter(|_| is_empty_or_stable)
    else {
        return Vec::new();
    };
    debug_assert!(subscribed.is_sorted());

    let empty_since_ms = groups.empty_since_ms(group).unwrap_or(0);
    let retention_ms = image.broker_configs().offsets_retention_ms();
    let offsets =
        logs.iter().filter_map(|log| Some((&**log, engine.committed_offset(group, log)?)));
    let expired = offsets.filter(|(log, committed)| {
        let expires_at_ms = committed.time_ms.max(empty_since_ms).saturating_add(retention_ms);
        let is_subscribed = || {
            let partition = image.partition_for_log(log);
            partition.is_some_and(|(topic, _)| subscribed.binary_search(&topic.id).is_ok())
        };
        now_ms >= expires_at_ms && !is_subscribed() && !engine.has_staged_offset(group, log)
    });
    // The timestamp protects an offset that a transaction commits before this command is applied.
    expired
        .map(|(log, committed)| Command::ExpireOffset { group, log, time_ms: committed.time_ms })
        .collect()
}
