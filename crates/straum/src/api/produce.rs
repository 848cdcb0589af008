//! `Produce`: record batches are appended as they arrived, or recompressed in their topic's codec.
//! They are acknowledged when they are durable, whatever `acks` says. With `acks=0` there is no
//! response; as in Kafka, the connection is closed if a batch is rejected.
//!
//! Authorization and validation run on the connection's task, against the metadata image. The
//! request then visits the broker's thread once, as one write batch.

pub(crate) mod old;
pub(super) mod sequences;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::TopicProduceData;
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse, TopicName};
use straum_engine::{Append, Outcome, WriteBatch, system};

use super::call::{
    Call, CloseConnection, PendingResponse, RequestContext, ResponseFrame, ResponseResult,
};
use super::transactional::IN_EPOCH;
use super::{signed, text};
use crate::auth::access::Access;
use crate::broker::handle::run_blocking;
use crate::broker::{Broker, WriteError};
use crate::groups::own;
use crate::metadata::configs::Configs;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;
use crate::protocol::batch::{self, Header, Refusal};
use crate::protocol::compression::Codec;
use crate::protocol::records::{Verified, decompress, verify};
use crate::transactions;
use sequences::{Sequenced, UnsettledBatches};

/// The first version that supports zstd.
const FIRST_WITH_ZSTD: i16 = 7;

const ZSTD: i16 = 4;

/// The first version that supports `TRANSACTION_ABORTABLE`.
const FIRST_WITH_ABORTABLE: i16 = 11;

/// The first version that bumps the epoch per transaction, and needs no `AddPartitionsToTxn`
/// (KIP-890).
const FIRST_WITHOUT_JOINING: i16 = 12;

/// The maximum number of keyless records that a response lists.
const MAX_RECORD_ERRORS: usize = 1_000;

/// The maximum total size of a request's recompressed batches, in bytes: the request size limit.
const MAX_REPACKED_BYTES: usize = 100 * 1024 * 1024;

const TOO_MUCH_REPACKED: Refusal = (
    ResponseError::MessageTooLarge,
    "the topic's compression.type makes more than 100 MiB of the request: send less at once",
);

const NO_TRANSACTIONAL_ID: Refusal = (
    ResponseError::TransactionalIdAuthorizationFailed,
    "a record batch of a transaction comes with the transactional id",
);

const PREDECESSOR_REJECTED: Refusal =
    (ResponseError::NotEnoughReplicas, "an earlier batch of this producer must be retried first");

const UNKNOWN: Refusal = (ResponseError::UnknownTopicOrPartition, "there is no such partition");

/// A batch that is intact and whose records match its header.
struct CheckedBatch {
    header: Header,
    bytes: Bytes,
    /// The size in bytes before or after recompression, whichever is larger.
    max_bytes: usize,
    /// Whether it was recompressed.
    is_repacked: bool,
    /// The earliest record timestamp, in milliseconds since 1970; `None` if no record has one.
    min_time_ms: Option<i64>,
    /// The indexes of its records without a key.
    keyless: Vec<Range<u32>>,
}

/// A partition's error code and message, which may be empty.
#[derive(Clone)]
struct PartitionError(ResponseError, Cow<'static, str>);

impl From<Refusal> for PartitionError {
    fn from((error, reason): Refusal) -> Self {
        Self(error, reason.into())
    }
}

impl From<ResponseError> for PartitionError {
    fn from(error: ResponseError) -> Self {
        Self(error, error.to_string().into())
    }
}

impl From<&WriteError> for PartitionError {
    fn from(error: &WriteError) -> Self {
        Self(error.error_code(), "".into()) // The reason may name files and buckets.
    }
}

/// The partitions of one topic of the request.
type TopicAppends = (TopicName, Vec<PartitionAppend>);

/// A batch to append to a partition.
struct PartitionAppend {
    partition: i32,
    sequenced: Option<Sequenced>,
    /// The indexes of the records without a key.
    keyless: Vec<Range<u32>>,
    admitted: Result<Admitted, PartitionError>,
}

/// A batch that has passed authorization and validation.
struct Admitted {
    header: Header,
    /// Empty once the write batch has taken it.
    bytes: Bytes,
    /// The logs of its topic.
    logs: Arc<[Box<str>]>,
    /// Whether the topic uses `LogAppendTime`.
    has_append_time: bool,
    /// Its log append time, in milliseconds since 1970.
    append_time_ms: Option<u64>,
    log_start_offset: u64,
}

pub(crate) async fn begin(call: &Call) -> Result<PendingResponse, CloseConnection> {
    let request: ProduceRequest = call.decode()?;
    let producers = Arc::clone(&call.context.producers);
    if producers.batches.is_full() {
        return Err(CloseConnection("too many rejected batches await their retry".into()));
    }
    let (acks, version) = (request.acks, call.context.version);
    let transactional_id = request.transactional_id.as_deref().map(own);
    // The connection's later requests wait behind this one while it waits for a barrier.
    let image = call.image_with(request.topic_data.iter().flat_map(partitions)).await?;
    let access = call.context.access(&image);
    let copies = request.topic_data.iter().map(|topic| copies(&access, topic)).max().unwrap_or(0);
    let (mut topics, permits) = if copies == 0 {
        (admit_all(&image, &call.context, request), None)
    } else {
        let permits = Arc::clone(&call.server.limits.scan_permits).acquire_many_owned(copies).await;
        let context = call.context.clone();
        (run_blocking(move || admit_all(&image, &context, request)).await?, permits.ok())
    };
    let in_backlog = call.server.limits.backlog.add(call.body.len());
    let proposed = call.server.broker.propose_with(move |broker| {
        let transaction = transactional_id.map(|id| match version {
            FIRST_WITHOUT_JOINING.. => IN_EPOCH,
            _ => transactions::current_number(broker.engine(), &id),
        });
        let mut batch = WriteBatch::default();
        for partition in topics.iter_mut().flat_map(|(_, partitions)| partitions) {
            partition.add_to(&mut batch, broker, transaction);
        }
        drop((permits, in_backlog));
        (batch, topics)
    });
    let (frame, metrics) = (call.frame(), call.server.metrics.clone());
    Ok(Box::pin(async move {
        let (topics, written) = proposed.await?;
        let mut outcomes = written.as_deref().map(<[_]>::iter);
        let mut response = |partition: PartitionAppend| {
            let offset = partition.admitted.as_ref().map_err(Clone::clone).and_then(|admitted| {
                let outcome =
                    outcomes.as_mut().map_err(|error| PartitionError::from(*error))?.next();
                let offset = base_offset(outcome.copied(), version)?;
                metrics.appended(admitted.header.count);
                Ok(offset)
            });
            partition.response(offset, &producers.batches)
        };
        let topics = topics.into_iter().map(|(name, partitions)| {
            let partitions = partitions.into_iter().map(&mut response).collect();
            TopicProduceResponse::default().with_name(name).with_partition_responses(partitions)
        });
        let response = ProduceResponse::default().with_responses(topics.collect());
        if let Err(WriteError::Rejected(error)) = &written {
            tracing::warn!(%error, "produce request rejected");
        }
        respond(frame, &response, acks)
    }))
}

fn partitions(topic: &TopicProduceData) -> impl Iterator<Item = (&str, i32)> {
    topic.partition_data.iter().map(|data| (&**topic.name, data.index))
}

fn respond(frame: ResponseFrame, response: &ProduceResponse, acks: i16) -> ResponseResult {
    if acks != 0 {
        return frame.of(response);
    }
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    match partitions.find(|partition| partition.error_code != 0) {
        Some(refused) => {
            let error = ResponseError::try_from_code(refused.error_code);
            Err(CloseConnection(format!("records with acks=0 were refused: {error:?}")))
        }
        None => Ok(None),
    }
}

/// The maximum number of buffers needed to validate a batch of this topic: one to decompress, one
/// to recompress. Records for an unauthorized topic are not inspected.
fn copies(access: &Access<'_>, data: &TopicProduceData) -> u32 {
    let Ok(topic) = access.topic(&data.name) else { return 0 };
    let headers = data.partition_data.iter().filter_map(|data| {
        data.records.as_deref().and_then(batch::read_header) // Without a header it is rejected.
    });
    let copies = headers.map(|header| {
        let is_repacked = topic.configs.codec().is_some_and(|it| it.number() != header.compression);
        u32::from(header.compression != 0) + u32::from(is_repacked)
    });
    copies.max().unwrap_or(0)
}

/// Authorizes and validates all batches, and recompresses them if their topic has another codec.
fn admit_all(
    image: &MetadataImage,
    context: &RequestContext,
    request: ProduceRequest,
) -> Vec<TopicAppends> {
    let access = context.access(image);
    let transactional_id = request.transactional_id.as_ref();
    let may_transact = transactional_id.map_or(Ok(()), |id| access.transactional_id(id));
    let now_ms = system::now().time_ms;
    let mut left_bytes = MAX_REPACKED_BYTES;
    let mut admit = |topic: &Topic, partition, records: &Bytes, keyless: &mut Vec<_>| {
        topic.log(partition).ok_or(UNKNOWN)?;
        if !(-1..=1).contains(&request.acks) {
            return Err((ResponseError::InvalidRequiredAcks, "acks must be 0, 1 or -1").into());
        }
        let batch = check(records, topic.configs.codec(), context.version)?;
        if batch.header.is_transactional && transactional_id.is_none() {
            return Err(NO_TRANSACTIONAL_ID.into());
        }
        if batch.is_repacked {
            left_bytes = left_bytes.checked_sub(batch.bytes.len()).ok_or(TOO_MUCH_REPACKED)?;
        }
        let allowed = check_configs(topic, &batch).map_err(PartitionError::from);
        let allowed = allowed.and_then(|()| check_times(&topic.configs, &batch, now_ms));
        *keyless = batch.keyless;
        allowed.map(|()| Admitted {
            header: batch.header,
            bytes: batch.bytes,
            logs: Arc::clone(&topic.logs),
            has_append_time: topic.configs.has_append_time(),
            append_time_ms: None,
            log_start_offset: 0,
        })
    };
    let topics =
        request.topic_data.into_iter().map(|TopicProduceData { name, partition_data, .. }| {
            // Only `Metadata` creates topics. Otherwise a producer would bring back a deleted one.
            let topic = may_transact.and_then(|()| access.topic(&name));
            let partitions = partition_data.into_iter().map(|data| {
                let (partition, records) = (data.index, data.records.unwrap_or_default());
                let mut keyless = Vec::new();
                let topic = topic.map_err(PartitionError::from);
                let admitted =
                    topic.and_then(|topic| admit(topic, partition, &records, &mut keyless));
                let producer = match &admitted {
                    Ok(admitted) => admitted.header.producer,
                    Err(error) if error.0.is_retriable() => {
                        batch::read_header(&records).and_then(|header| header.producer)
                    }
                    Err(_) => None,
                };
                let sequenced =
                    producer.map(|it| context.producers.batches.arrived(it, &name, partition));
                PartitionAppend { partition, sequenced, keyless, admitted }
            });
            let partitions = partitions.collect();
            (TopicName(own(&name)), partitions) // A slice would keep the whole request in memory.
        });
    topics.collect()
}

fn check(came: &Bytes, codec: Option<Codec>, version: i16) -> Result<CheckedBatch, Refusal> {
    let mut header = batch::check(came)?;
    if header.compression == ZSTD && version < FIRST_WITH_ZSTD {
        let reason = "zstd needs version 7 of the request";
        return Err((ResponseError::UnsupportedCompressionType, reason));
    }
    let wrong = (
        ResponseError::InvalidRecord,
        "the record batch does not hold the records that its header says",
    );
    let records = decompress(&header, came).map_err(|_| wrong)?;
    let Verified { keyless, min_time_ms, max_time_ms } = verify(&header, &records).ok_or(wrong)?;
    let mut bytes = came.clone();
    if header.max_time_ms != max_time_ms {
        // Some producers omit it, such as sarama before 2025. Timestamp lookups and retention need
        // it.
        header.max_time_ms = max_time_ms;
        bytes = batch::with_max_time(&bytes, max_time_ms).into();
    }
    let codec = codec.filter(|codec| codec.number() != header.compression);
    let repacked = codec.map(|codec| codec.repack(&bytes, &records)).transpose();
    let repacked = repacked.map_err(|_| TOO_MUCH_REPACKED)?.map(Bytes::from);
    drop(records);
    let is_repacked = repacked.is_some();
    let bytes = repacked.unwrap_or(bytes);
    let max_bytes = bytes.len().max(came.len());
    Ok(CheckedBatch { header, bytes, max_bytes, is_repacked, min_time_ms, keyless })
}

impl PartitionAppend {
    /// Adds the append to the write batch, unless the batch was not admitted.
    fn add_to(&mut self, batch: &mut WriteBatch, broker: &Broker, transaction: Option<u64>) {
        let Ok(admitted) = &mut self.admitted else { return };
        let (header, mut bytes) = (&admitted.header, std::mem::take(&mut admitted.bytes));
        let log = &admitted.logs[self.partition.unsigned_abs() as usize];
        admitted.log_start_offset = broker.engine().bounds(log).map_or(0, |it| it.start_offset);
        if admitted.has_append_time {
            // Stamped here, so that one broker's timestamps are in offset order.
            admitted.append_time_ms = Some(broker.clock_ms());
            bytes = batch::with_append_time(&bytes, broker.clock_ms()).into();
        }
        let append = Append {
            log,
            record: &[],
            count: header.count,
            time_ms: admitted.append_time_ms.or(header.max_time_ms.try_into().ok()),
            producer: header.producer,
            follows: self.sequenced.is_some_and(|sequenced| sequenced.follows),
            transaction: transaction.filter(|_| header.is_transactional),
        };
        batch.push_append(&append, bytes);
    }

    fn response(
        self,
        mut offset: Result<u64, PartitionError>,
        unsettled: &UnsettledBatches,
    ) -> PartitionProduceResponse {
        if let Some(batch) = self.sequenced {
            match &offset {
                Err(PartitionError(ResponseError::OutOfOrderSequenceNumber, _))
                    if unsettled.has_predecessor(batch) =>
                {
                    offset = Err(PREDECESSOR_REJECTED.into());
                }
                Err(PartitionError(error, _)) if error.is_retriable() => {}
                _ => unsettled.settled(batch, offset.is_ok()),
            }
        }
        let response = PartitionProduceResponse::default().with_index(self.partition);
        match offset.and_then(|offset| Ok((offset, self.admitted?))) {
            Ok((offset, admitted)) => response
                .with_base_offset(signed(offset))
                .with_log_append_time_ms(admitted.append_time_ms.map_or(-1, signed))
                .with_log_start_offset(signed(admitted.log_start_offset)),
            Err(PartitionError(error, reason)) => response
                .with_error_code(error.code())
                .with_base_offset(-1)
                .with_record_errors(match error {
                    ResponseError::InvalidRecord => record_errors(self.keyless),
                    _ => Vec::new(),
                })
                .with_error_message((!reason.is_empty()).then(|| text(&reason))),
        }
    }
}

/// The keyless records for which a batch was rejected, so that clients can resend the others.
fn record_errors(keyless: Vec<Range<u32>>) -> Vec<BatchIndexAndErrorMessage> {
    let indexes = keyless.into_iter().flatten().take(MAX_RECORD_ERRORS);
    let error = |index: u32| {
        BatchIndexAndErrorMessage::default()
            .with_batch_index(index.cast_signed())
            .with_batch_index_error_message(Some(text("it has no key")))
    };
    indexes.map(error).collect()
}

/// The offset of an appended batch, or the error for its outcome.
fn base_offset(outcome: Option<Outcome>, version: i16) -> Result<u64, Refusal> {
    Err(match outcome {
        Some(Outcome::Appended(offset) | Outcome::Duplicate(offset)) => return Ok(offset),
        Some(Outcome::UnknownPartition) => UNKNOWN,
        Some(Outcome::OutOfOrder) => {
            (ResponseError::OutOfOrderSequenceNumber, "there is a gap before the batch")
        }
        Some(Outcome::Fenced) => {
            (ResponseError::InvalidProducerEpoch, "the producer has a later epoch")
        }
        Some(Outcome::UnknownProducer) => {
            (ResponseError::InvalidProducerIdMapping, "no transactional id has this producer")
        }
        Some(Outcome::NotInTransaction) => {
            let error = match version {
                FIRST_WITH_ABORTABLE.. => ResponseError::TransactionAbortable,
                _ => ResponseError::InvalidTxnState,
            };
            (error, "the partition is in no open transaction of the producer")
        }
        // By the time of the retry, this broker knows the transaction.
        Some(Outcome::Outdated(_)) => {
            (ResponseError::NotEnoughReplicas, "the broker lagged behind")
        }
        Some(_) => (ResponseError::KafkaStorageError, "the partition has no more offsets"),
        None => unreachable!("every command has an outcome"),
    })
}

/// Checks a batch against the topic's configs.
fn check_configs(topic: &Topic, batch: &CheckedBatch) -> Result<(), Refusal> {
    if batch.max_bytes > topic.configs.max_message_bytes() {
        let reason = "the record batch is larger than the topic's max.message.bytes";
        return Err((ResponseError::MessageTooLarge, reason));
    }
    if topic.configs.is_compacted() && !batch.keyless.is_empty() {
        let reason = "a topic with cleanup.policy=compact takes records with keys only";
        return Err((ResponseError::InvalidRecord, reason));
    }
    Ok(())
}

/// Checks that record timestamps are close enough to the broker's clock, except with
/// `LogAppendTime`.
fn check_times(configs: &Configs, batch: &CheckedBatch, now_ms: u64) -> Result<(), PartitionError> {
    if configs.has_append_time() {
        return Ok(());
    }
    let now_ms = signed(now_ms);
    let latest_ms = now_ms.saturating_add(signed(configs.max_ahead_ms()));
    let earliest_ms = now_ms.saturating_sub(signed(configs.max_behind_ms()));
    let (time_ms, config) = match batch.min_time_ms {
        _ if batch.header.max_time_ms > latest_ms => {
            (batch.header.max_time_ms, "message.timestamp.after.max.ms")
        }
        Some(time_ms) if time_ms < earliest_ms => (time_ms, "message.timestamp.before.max.ms"),
        _ => return Ok(()),
    };
    let reason = format!(
        "a record's time is {time_ms}, and the broker's is {now_ms}, in milliseconds since 1970: that is further apart than \
         the topic's {config} allows. Set the clock that is wrong, or that configuration"
    );
    Err(PartitionError(ResponseError::InvalidTimestamp, reason.into()))
}
