//! `ListOffsets`: returns a partition's earliest or latest offset, or the offset for a timestamp.
//! Timestamp searches read files, so they run on a blocking thread.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_offsets_request::ListOffsetsPartition;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse, TopicName};
use straum_engine::{LogBounds, Offset, Payloads, ReadBudget, SearchTarget};

use super::{READ_COMMITTED, find_duplicates, saturating_i64};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::decompression::run_decompression;
use crate::api::slices::Owning;
use crate::broker::Broker;
use crate::broker::handle::run_blocking;
use crate::limits::memory::READ_THREAD_BYTES;
use crate::protocol::batch;
use crate::protocol::records::{Decompressor, RecordIter};

/// Kafka's sentinel values for the timestamp field.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
/// The earliest offset that is not in Kafka's tiered storage. Equivalent to `EARLIEST` here.
const EARLIEST_LOCAL: i64 = -4;

/// The read size, in bytes, for scanning forward when the matching records of the first batch were
/// deleted.
const SCAN_BYTES: u64 = 1024 * 1024;

/// The memory for a search and the batches that it reads, in bytes.
const SEARCH_BYTES: usize = 2 * READ_THREAD_BYTES;

/// A timestamp and an offset for the response. Both are -1 if no record matches.
type TimestampAndOffset = Result<(i64, i64), ResponseError>;

/// The result of scanning batches for a timestamp.
enum TimestampScanResult {
    /// The timestamp and offset of the matching record.
    Found((i64, i64)),
    /// No record before this offset matches.
    NotFoundBefore(Offset),
}

/// The result for a partition, or the search that will produce it.
enum OffsetOrSearch {
    Resolved(TimestampAndOffset),
    /// A search for the first record at or after a timestamp. Holds the log name, the timestamp,
    /// and the offset at which visible records end.
    ByTimestamp(Arc<str>, u64, Offset),
    /// A search for the first record with the maximum timestamp, with the same fields as
    /// `ByTimestamp`. The timestamp is only an upper bound, since its record may have been deleted.
    ByMaxTimestamp(Arc<str>, u64, Offset),
}

/// A partition whose log is searched.
struct SearchedPartition<'a> {
    topic: &'a str,
    index: i32,
    log: Arc<str>,
}

pub(crate) async fn handle(
    call: ApiCall,
    request: ListOffsetsRequest,
) -> Result<ListOffsetsResponse, CloseConnection> {
    let version = call.context.version;
    let partitions = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| (&topic.name, partition.partition_index))
    });
    let duplicates = find_duplicates(partitions).into_iter();
    let duplicates: HashSet<_> = duplicates.map(|(name, index)| (name.clone(), index)).collect();
    let is_read_committed = request.isolation_level == READ_COMMITTED;
    let plan = move |broker: &Broker,
                     context: &RequestContext,
                     topic: &TopicName,
                     partition: &ListOffsetsPartition| {
        let (authorizer, index) = (context.authorizer(broker.image()), partition.partition_index);
        let log = match authorizer.authorize_topic(topic) {
            Ok(()) if duplicates.contains(&(topic.clone(), index)) => {
                Err(ResponseError::InvalidRequest) // As in Kafka.
            }
            result => result.and_then(|()| authorizer.log_name(topic, index)),
        };
        let lookup = match log {
            Ok(_) if partition.current_leader_epoch > 0 => {
                OffsetOrSearch::Resolved(Err(ResponseError::UnknownLeaderEpoch))
            }
            Ok(log) => plan_lookup(broker, log, partition.timestamp, is_read_committed),
            Err(error) => OffsetOrSearch::Resolved(Err(error)),
        };
        Owning((index, lookup), 0)
    };
    call.read_barrier().await?;
    // Once this read resolves, the records it saw are durable, so local reads can find them.
    let queries = request.topics.into_iter().map(|topic| (topic.name, topic.partitions));
    let mut topics = Vec::new();
    for (name, partitions) in call.read_each_partition(queries, plan).await? {
        let mut responses = Vec::new();
        for Owning((index, lookup), _) in partitions {
            let partition = |log| SearchedPartition { topic: &name, index, log };
            let found = match lookup {
                OffsetOrSearch::Resolved(found) => found,
                OffsetOrSearch::ByTimestamp(log, time_ms, end) => filter_visible_offset(
                    end,
                    find_by_timestamp(&call, &partition(log), time_ms).await?,
                ),
                OffsetOrSearch::ByMaxTimestamp(log, time_ms, end) => filter_visible_offset(
                    end,
                    find_max_timestamp(&call, &partition(log), time_ms).await?,
                ),
            };
            responses.push(partition_response(index, found, version));
        }
        topics.push(ListOffsetsTopicResponse::default().with_name(name).with_partitions(responses));
    }
    Ok(ListOffsetsResponse::default().with_topics(topics))
}

/// Hides a match at or after `end`, which the client may not read yet, as Kafka does.
fn filter_visible_offset(end: Offset, found: TimestampAndOffset) -> TimestampAndOffset {
    found.map(|found| if found.1 < saturating_i64(end) { found } else { (-1, -1) })
}

fn plan_lookup(
    broker: &Broker,
    log: &str,
    timestamp: i64,
    is_read_committed: bool,
) -> OffsetOrSearch {
    let Some(LogBounds { start_offset, high_watermark, last_stable_offset, max_time_ms, .. }) =
        broker.engine().bounds(log)
    else {
        // Nothing was ever appended.
        let is_log_boundary = [LATEST, EARLIEST, EARLIEST_LOCAL].contains(&timestamp);
        return OffsetOrSearch::Resolved(Ok((-1, if is_log_boundary { 0 } else { -1 })));
    };
    // The log may grow before the record is found.
    let (end, visible_end) = if is_read_committed {
        (last_stable_offset, last_stable_offset)
    } else {
        (high_watermark, Offset::MAX)
    };
    match timestamp {
        LATEST => OffsetOrSearch::Resolved(Ok((-1, saturating_i64(end)))),
        EARLIEST | EARLIEST_LOCAL => {
            OffsetOrSearch::Resolved(Ok((-1, saturating_i64(start_offset))))
        }
        MAX_TIMESTAMP => OffsetOrSearch::ByMaxTimestamp(log.into(), max_time_ms, visible_end),
        _ => u64::try_from(timestamp)
            .map_or(OffsetOrSearch::Resolved(Err(ResponseError::InvalidRequest)), |time_ms| {
                OffsetOrSearch::ByTimestamp(log.into(), time_ms, visible_end)
            }),
    }
}

/// Finds the first record at or after a timestamp: first its batch, then the record in it.
async fn find_by_timestamp(
    call: &ApiCall,
    partition: &SearchedPartition<'_>,
    time_ms: u64,
) -> Result<TimestampAndOffset, CloseConnection> {
    let (server, memory) = (&call.server, call.scope.memory.account().empty_reservation());
    let log = Arc::clone(&partition.log);
    let search = server
        .broker
        .read_local(move |broker| broker.engine().search(&log, SearchTarget::Time(time_ms)));
    let Some(search) = search.await? else { return Ok(Ok((-1, -1))) };
    memory.grow(SEARCH_BYTES).await?;
    let offset = match run_blocking(|| search.execute()).await? {
        Ok(Some(found)) => found.offset,
        Ok(None) => return Ok(Ok((-1, -1))),
        Err(error) => {
            server.broker.health().report_corruption(&error);
            let SearchedPartition { topic, index, .. } = partition;
            tracing::warn!(topic, partition = index, %error, "timestamp lookup failed");
            return Ok(Err(ResponseError::KafkaStorageError));
        }
    };
    let (mut next, mut max_bytes) = (offset, 0);
    loop {
        let log = Arc::clone(&partition.log);
        let read = server.broker.read_local(move |broker| {
            let start = broker.engine().bounds(&log)?.start_offset;
            let budget = &mut ReadBudget::new(max_bytes, 0);
            Some((broker.engine().read(&log, next, max_bytes, budget)?, start))
        });
        let Some((read, start)) = read.await? else { return Ok(Ok((-1, -1))) };
        let Ok(payloads) = run_blocking(|| read.fetch()).await? else {
            return Ok(Err(ResponseError::KafkaStorageError));
        };
        let bytes: usize = payloads.iter().map(|payload| payload.bytes.len()).sum();
        let is_compressed = |bytes| batch::read_header(bytes).is_some_and(|it| it.compression != 0);
        let is_plain = !payloads.iter().any(|payload| is_compressed(payload.bytes));
        memory.resize(bytes);
        let scan = move |decompressor: &Decompressor| {
            scan_for_timestamp(&payloads, decompressor, time_ms, start)
        };
        let scanned = if is_plain {
            run_blocking(move || scan(&Decompressor::new(0))).await?
        } else {
            run_decompression(&call.scope.memory, 0, scan).await?
        };
        memory.resize(0);
        match scanned {
            TimestampScanResult::Found(found) => return Ok(Ok(found)),
            // This batch's matching records were deleted.
            TimestampScanResult::NotFoundBefore(end) if end > next => {
                memory.grow(SEARCH_BYTES).await?;
                (next, max_bytes) = (end, SCAN_BYTES);
            }
            TimestampScanResult::NotFoundBefore(_) => return Ok(Ok((-1, -1))),
        }
    }
}

/// Finds the first record with the maximum timestamp. If the record at `time_ms` was deleted,
/// binary-searches for the highest remaining timestamp.
async fn find_max_timestamp(
    call: &ApiCall,
    partition: &SearchedPartition<'_>,
    time_ms: u64,
) -> Result<TimestampAndOffset, CloseConnection> {
    let (mut latest, mut from_ms, mut to_ms) = ((-1, -1), 0, time_ms);
    let mut probe_ms = time_ms;
    while from_ms <= to_ms {
        match find_by_timestamp(call, partition, probe_ms).await? {
            Ok((found_ms, offset)) if offset >= 0 => {
                latest = (found_ms, offset);
                from_ms = u64::try_from(found_ms).unwrap_or(0).max(probe_ms) + 1;
            }
            Ok(_) if probe_ms == 0 => break,
            Ok(_) => to_ms = probe_ms - 1,
            Err(error) => return Ok(Err(error)),
        }
        probe_ms = from_ms + to_ms.saturating_sub(from_ms) / 2;
    }
    Ok(Ok(latest))
}

/// Scans batches for the first record with a timestamp of at least `time_ms` and an offset of at
/// least `start`. If a batch cannot be decompressed, returns its first record so that the client
/// skips nothing.
fn scan_for_timestamp(
    payloads: &Payloads,
    decompressor: &Decompressor,
    time_ms: u64,
    start: Offset,
) -> TimestampScanResult {
    for stored in payloads.iter().filter(|stored| !batch::is_control(stored.bytes)) {
        let base = saturating_i64(batch::base_offset(&stored));
        let first = (saturating_i64(stored.time_ms), base.max(saturating_i64(start)));
        let Some(header) = batch::read_header(stored.bytes) else {
            return TimestampScanResult::Found(first);
        };
        let Ok(body) = decompressor.decompress(&header, stored.bytes) else {
            return TimestampScanResult::Found(first);
        };
        let batch_records = RecordIter::new(header, &body);
        let mut candidates =
            batch_records.map(|record| (record.time_ms, base + i64::from(record.offset_delta)));
        let is_match = |(record_ms, offset): &(i64, i64)| {
            *record_ms >= saturating_i64(time_ms) && *offset >= saturating_i64(start)
        };
        if let Some(found) = candidates.find(is_match) {
            return TimestampScanResult::Found(found);
        }
    }
    TimestampScanResult::NotFoundBefore(payloads.next_offset().unwrap_or(0))
}

fn partition_response(
    partition: i32,
    found: TimestampAndOffset,
    version: i16,
) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default().with_partition_index(partition);
    match found {
        Ok((time_ms, offset)) => {
            let epoch = if version >= 4 && offset >= 0 { 0 } else { -1 };
            response.with_timestamp(time_ms).with_offset(offset).with_leader_epoch(epoch)
        }
        Err(error) => response.with_error_code(error.code()).with_timestamp(-1).with_offset(-1),
    }
}
