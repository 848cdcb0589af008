//! `ListOffsets`: a partition's earliest or latest offset, or the offset for a timestamp. Timestamp
//! searches read files, so they run on a blocking thread.

use std::collections::HashMap;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse, TopicName};
use straum_engine::{Budget, LogBounds, Offset, Read, SearchTarget};

use super::{READ_COMMITTED, signed};
use crate::api::call::{Call, CloseConnection, RequestContext};
use crate::api::server::Server;
use crate::broker::Broker;
use crate::broker::handle::{BrokerError, run_blocking};
use crate::protocol::batch;
use crate::protocol::records::{Records, decompress};

/// Kafka's sentinel values for the timestamp field.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
/// The earliest record outside of Kafka's tiered storage, which does not exist here.
const EARLIEST_LOCAL: i64 = -4;

/// The read size, in bytes, for scanning on when the batch that was found has no match left.
const SCAN_BYTES: u64 = 1024 * 1024;

/// A timestamp and an offset for the response; -1 for both if there is no such record.
type Found = Result<(i64, i64), ResponseError>;

/// The result of scanning some batches.
enum Look {
    /// The timestamp and the offset of the record.
    Found((i64, i64)),
    /// There is none before this offset.
    NoneBefore(Offset),
}

/// The result for a partition, or the record to search for in its log.
enum Answer {
    Found(Found),
    /// The first record at or after this timestamp, if it is before this offset.
    Time(Arc<str>, u64, Offset),
    /// The first record with the maximum timestamp, if it is before this offset. The record with
    /// this timestamp may have been deleted; then the maximum is lower.
    MaxTime(Arc<str>, u64, Offset),
}

/// A partition whose log is searched.
struct Partition<'a> {
    topic: &'a str,
    index: i32,
    log: Arc<str>,
}

pub(crate) async fn handle(
    call: Call,
    request: ListOffsetsRequest,
) -> Result<ListOffsetsResponse, CloseConnection> {
    let Call { server, context, .. } = call;
    let version = context.version;
    // Once this resolves, the records that it saw are durable, so local reads can find them.
    let answers = server.broker.read(move |broker| answers(broker, request, &context)).await?;
    let mut topics = Vec::new();
    for (name, partitions) in answers {
        let mut responses = Vec::new();
        for (index, answer) in partitions {
            let partition = |log| Partition { topic: &name, index, log };
            let found = match answer {
                Answer::Found(found) => found,
                Answer::Time(log, time_ms, end) => {
                    before(end, find(&server, &partition(log), time_ms).await?)
                }
                Answer::MaxTime(log, time_ms, end) => {
                    before(end, find_latest(&server, &partition(log), time_ms).await?)
                }
            };
            responses.push(response(index, found, version));
        }
        topics.push(ListOffsetsTopicResponse::default().with_name(name).with_partitions(responses));
    }
    Ok(ListOffsetsResponse::default().with_topics(topics))
}

/// Omits a record at or after the end of what the client may read, as Kafka does.
fn before(end: Offset, found: Found) -> Found {
    found.map(|found| if found.1 < signed(end) { found } else { (-1, -1) })
}

fn answers(
    broker: &Broker,
    request: ListOffsetsRequest,
    context: &RequestContext,
) -> Vec<(TopicName, Vec<(i32, Answer)>)> {
    let mut seen = HashMap::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            *seen.entry((topic.name.clone(), partition.partition_index)).or_insert(0) += 1;
        }
    }
    let access = context.access(broker.image());
    let is_committed = request.isolation_level == READ_COMMITTED;
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|asked| {
            let index = asked.partition_index;
            let is_repeated = seen.get(&(topic.name.clone(), index)) != Some(&1);
            let log = match access.topic_name(&topic.name) {
                Ok(()) if is_repeated => Err(ResponseError::InvalidRequest), // As in Kafka.
                allowed => allowed.and_then(|()| access.log(&topic.name, index)),
            };
            let answer = match log {
                Ok(_) if asked.current_leader_epoch > 0 => {
                    Answer::Found(Err(ResponseError::UnknownLeaderEpoch))
                }
                Ok(log) => answer(broker, log, asked.timestamp, is_committed),
                Err(error) => Answer::Found(Err(error)),
            };
            (index, answer)
        });
        let partitions = partitions.collect();
        (topic.name, partitions)
    });
    topics.collect()
}

fn answer(broker: &Broker, log: &str, wanted: i64, is_committed: bool) -> Answer {
    let Some(LogBounds { start_offset, high_watermark, last_stable, max_time_ms, .. }) =
        broker.engine().bounds(log)
    else {
        // Nothing was ever appended.
        let is_end = [LATEST, EARLIEST, EARLIEST_LOCAL].contains(&wanted);
        return Answer::Found(Ok((-1, if is_end { 0 } else { -1 })));
    };
    // The log may grow before the record is found.
    let (end, before) =
        if is_committed { (last_stable, last_stable) } else { (high_watermark, Offset::MAX) };
    match wanted {
        LATEST => Answer::Found(Ok((-1, signed(end)))),
        EARLIEST | EARLIEST_LOCAL => Answer::Found(Ok((-1, signed(start_offset)))),
        MAX_TIMESTAMP => Answer::MaxTime(log.into(), max_time_ms, before),
        _ => u64::try_from(wanted)
            .map_or(Answer::Found(Err(ResponseError::InvalidRequest)), |time_ms| {
                Answer::Time(log.into(), time_ms, before)
            }),
    }
}

/// Finds the first record at or after a timestamp: first its batch, then the record in it.
async fn find(
    server: &Server,
    partition: &Partition<'_>,
    time_ms: u64,
) -> Result<Found, BrokerError> {
    let _permit = server.limits.scan_permits.acquire().await;
    let log = Arc::clone(&partition.log);
    let search = server
        .broker
        .read_local(move |broker| broker.engine().search(&log, SearchTarget::Time(time_ms)));
    let Some(search) = search.await? else { return Ok(Ok((-1, -1))) };
    let offset = match run_blocking(|| search.find()).await? {
        Ok(Some(found)) => found.offset,
        Ok(None) => return Ok(Ok((-1, -1))),
        Err(error) => {
            let Partition { topic, index, .. } = partition;
            tracing::warn!(topic, partition = index, %error, "timestamp lookup failed");
            return Ok(Err(ResponseError::KafkaStorageError));
        }
    };
    let (mut next, mut most_bytes) = (offset, 0);
    loop {
        let log = Arc::clone(&partition.log);
        let read = server.broker.read_local(move |broker| {
            let start = broker.engine().bounds(&log)?.start_offset;
            let budget = &mut Budget::new(most_bytes, 0);
            Some((broker.engine().read(&log, next, most_bytes, budget)?, start))
        });
        let Some((read, start)) = read.await? else { return Ok(Ok((-1, -1))) };
        match run_blocking(move || record_of(read, time_ms, start)).await? {
            Ok(Look::Found(found)) => return Ok(Ok(found)),
            // This batch's matching records were deleted.
            Ok(Look::NoneBefore(end)) if end > next => (next, most_bytes) = (end, SCAN_BYTES),
            Ok(Look::NoneBefore(_)) => return Ok(Ok((-1, -1))),
            Err(error) => return Ok(Err(error)),
        }
    }
}

/// Finds the first record with the maximum timestamp. If the one at `time_ms` was deleted, searches
/// for the highest remaining timestamp.
async fn find_latest(
    server: &Server,
    partition: &Partition<'_>,
    time_ms: u64,
) -> Result<Found, BrokerError> {
    let (mut latest, mut from_ms, mut to_ms) = ((-1, -1), 0, time_ms);
    let mut wanted_ms = time_ms;
    while from_ms <= to_ms {
        match find(server, partition, wanted_ms).await? {
            Ok((found_ms, offset)) if offset >= 0 => {
                latest = (found_ms, offset);
                from_ms = u64::try_from(found_ms).unwrap_or(0).max(wanted_ms) + 1;
            }
            Ok(_) if wanted_ms == 0 => break,
            Ok(_) => to_ms = wanted_ms - 1,
            Err(error) => return Ok(Err(error)),
        }
        wanted_ms = from_ms + to_ms.saturating_sub(from_ms) / 2;
    }
    Ok(Ok(latest))
}

/// The first remaining record at or after this timestamp, or else the end of the read. If a batch
/// cannot be decompressed, its first record, so that the client misses none.
fn record_of(read: Read, time_ms: u64, start: Offset) -> Result<Look, ResponseError> {
    let records = read.fetch().map_err(|_| ResponseError::KafkaStorageError)?;
    for stored in records.iter().filter(|stored| !batch::is_control(stored.bytes)) {
        let base = signed(batch::base_offset(&stored));
        let first = (signed(stored.time_ms), base.max(signed(start)));
        let Some(header) = batch::read_header(stored.bytes) else { return Ok(Look::Found(first)) };
        let Ok(body) = decompress(&header, stored.bytes) else { return Ok(Look::Found(first)) };
        let all = Records::new(header, &body);
        let mut all = all.map(|record| (record.time_ms, base + i64::from(record.delta)));
        let is_left =
            |(its_ms, offset): &(i64, i64)| *its_ms >= signed(time_ms) && *offset >= signed(start);
        if let Some(found) = all.find(is_left) {
            return Ok(Look::Found(found));
        }
    }
    Ok(Look::NoneBefore(records.next_offset().unwrap_or(0)))
}

fn response(partition: i32, found: Found, version: i16) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default().with_partition_index(partition);
    match found {
        Ok((time_ms, offset)) => {
            let epoch = if version >= 4 && offset >= 0 { 0 } else { -1 };
            response.with_timestamp(time_ms).with_offset(offset).with_leader_epoch(epoch)
        }
        Err(error) => response.with_error_code(error.code()).with_timestamp(-1).with_offset(-1),
    }
}
