//! `Produce`: appends record batches as received, or recompressed with the topic's codec. Batches
//! are acknowledged only once they are durable, regardless of `acks`. With `acks=0` there is no
//! response, and a rejected batch closes the connection, as in Kafka.
//!
//! Authorization and validation run on the connection's task, against the metadata image. The
//! request is then passed to the broker's thread as one write batch, and a second one for its
//! diskless topics.

pub(crate) mod legacy;
pub(crate) mod sequences;

use std::borrow::Cow;
use std::io;
use std::mem;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::TopicProduceData;
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse, TopicName};
use sequences::{TrackedBatch, UnresolvedBatches};
use straum_engine::{Append, Outcome, WriteBatch, system};
use straum_protocol::batch::{self, BatchHeader, StaticApiError};
use straum_protocol::compression::Codec;
use straum_protocol::records::{
    Decompressor, RecordIter, RecordsSummary, is_concatenated, validate_records,
};
use uuid::Uuid;

use super::decompression::run_decompression;
use crate::api::call::{
    ApiCall, CloseConnection, PendingResponse, RequestContext, ResponseFramer, ResponseResult,
};
use crate::api::error_codes::ResponseBody;
use crate::api::server::ServerState;
use crate::api::throttle;
use crate::api::transactions::transactional::{IDENTIFIED_BY_EPOCH, may_be_abandoned};
use crate::api::wire::{saturating_i64, to_wire_string};
use crate::auth::authorizer::Authorizer;
use crate::background::transactions::{NO_TRANSACTION, NamedTransaction};
use crate::broker::jobs::RequestScope;
use crate::broker::{Broker, WriteError, WriteResult};
use crate::groups::copy_str;
use crate::metadata::configs::TopicConfigs;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;
use crate::metrics::{Metrics, TopicTraffic};

/// The first version that supports zstd.
const FIRST_VERSION_WITH_ZSTD: i16 = 7;

/// The ids of two codecs in a batch header.
const UNCOMPRESSED: i16 = 0;
const ZSTD: i16 = 4;

/// The timestamp of a record that has none.
const NO_TIMESTAMP: i64 = -1;

/// The first version that supports `TRANSACTION_ABORTABLE`.
const FIRST_VERSION_WITH_ABORTABLE: i16 = 11;

/// The first version that bumps the epoch per transaction, and needs no `AddPartitionsToTxn`
/// (KIP-890).
const FIRST_VERSION_WITH_EPOCH_BUMP: i16 = 12;

/// The first version with topic ids instead of names (KIP-516).
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

/// The maximum number of invalid records that a response lists.
const MAX_RECORD_ERRORS: usize = 1_000;

/// How many of the listed records have a reason. The limit is low, because no memory is reserved
/// for a response that is much larger than its request.
const MAX_RECORD_ERROR_REASONS: usize = 10;

/// Kafka's message. The details are in the record errors.
const INVALID_TIMESTAMP_MESSAGE: &str =
    "One or more records have been rejected due to invalid timestamp";

/// A request is divided into write batches of about this many partitions and bytes, so that no job
/// holds the broker's thread for long.
const MAX_PARTITIONS_PER_WRITE: usize = 1_000;
const MAX_BYTES_PER_WRITE: usize = 4 * 1024 * 1024;

const TOO_LARGE_TO_CONVERT: StaticApiError = (
    ResponseError::MessageTooLarge,
    "the records are too large to decompress or recompress: send smaller batches, or raise the \
     broker's --memory",
);

const NO_TRANSACTIONAL_ID: StaticApiError = (
    ResponseError::TransactionalIdAuthorizationFailed,
    "a transactional record batch requires a transactional id",
);

const FOREIGN_PRODUCER: StaticApiError = (
    ResponseError::InvalidProducerIdMapping,
    "the producer id is not assigned to this transactional id",
);

const PREDECESSOR_REJECTED: StaticApiError =
    (ResponseError::NotEnoughReplicas, "an earlier batch of this producer must be retried first");

const UNKNOWN_PARTITION: StaticApiError =
    (ResponseError::UnknownTopicOrPartition, "the partition does not exist");

/// A batch whose checksum is valid and whose records match its header.
struct ValidatedBatch {
    header: BatchHeader,
    bytes: Bytes,
    /// The size in bytes before or after recompression, whichever is larger.
    max_bytes: usize,
    /// Whether the batch was recompressed.
    is_recompressed: bool,
    /// The earliest record timestamp, in Unix milliseconds; `None` if no record has one.
    min_time_ms: Option<i64>,
    /// The index ranges of the records without a key.
    keyless: Vec<Range<u32>>,
    /// The indexes of the first records whose timestamps are out of range.
    mistimed: Vec<u32>,
}

/// A partition's error code and message. The message may be empty.
#[derive(Clone)]
struct PartitionError {
    error: ResponseError,
    reason: Cow<'static, str>,
}

impl From<StaticApiError> for PartitionError {
    fn from((error, reason): StaticApiError) -> Self {
        Self { error, reason: reason.into() }
    }
}

impl From<ResponseError> for PartitionError {
    fn from(error: ResponseError) -> Self {
        Self { error, reason: error.to_string().into() }
    }
}

impl From<&WriteError> for PartitionError {
    fn from(error: &WriteError) -> Self {
        match error {
            // Retriable, because idle producers are evicted.
            WriteError::StateFull => {
                Self { error: ResponseError::KafkaStorageError, reason: error.to_string().into() }
            }
            // The message could reveal file names.
            _ => Self { error: error.error_code(), reason: "".into() },
        }
    }
}

/// A topic as the request identifies it, by name or by id, and the appends to its partitions.
struct TopicAppends {
    name: TopicName,
    id: Uuid,
    partitions: Vec<PartitionAppend>,
}

/// A batch to append to a partition.
struct PartitionAppend {
    partition: i32,
    tracked: Option<TrackedBatch>,
    /// The indexes of the records that caused the batch to be rejected.
    invalid_records: Vec<u32>,
    admitted: Result<AdmittedBatch, PartitionError>,
}

/// A batch that has passed authorization and validation.
struct AdmittedBatch {
    header: BatchHeader,
    /// The encoded batch. Empty once it has been moved into the write batch.
    bytes: Bytes,
    size_bytes: usize,
    /// The name of the partition's log. It is a copy, because a request may wait long, and must not
    /// keep an old version of the topic in memory.
    log: Box<str>,
    traffic: Arc<TopicTraffic>,
    topic_id: Uuid,
    is_diskless: bool,
    /// Whether the topic uses `LogAppendTime`.
    has_append_time: bool,
    /// The log append time, in Unix milliseconds.
    append_time_ms: Option<u64>,
    log_start_offset: u64,
}

pub(crate) async fn handle(call: &ApiCall) -> Result<PendingResponse, CloseConnection> {
    let request: ProduceRequest = call.decode()?;
    let connection = Arc::clone(&call.context.connection_state);
    if connection.producer_history.batches.is_full(call.scope.waiting_since) {
        return Err(CloseConnection("too many rejected batches are waiting to be retried".into()));
    }
    let acks = request.acks;
    let version = call.context.version;
    let transactional_id = request.transactional_id.as_deref().map(copy_str);

    // If the image needs a read barrier, later requests on the connection wait behind the barrier.
    let image =
        call.image_where(|authorizer| knows_partitions(authorizer, &request, version)).await?;
    let throttle_time_ms = throttle::charge_produce(call, &image);
    let authorizer = call.context.authorizer(&image);
    let converted_bytes = request
        .topic_data
        .iter()
        .filter_map(|topic| {
            largest_converted_batch(find_topic(&authorizer, topic, version).ok()?, topic)
        })
        .max();
    let mut topics = match converted_bytes {
        None => admit_batches(&image, &call.context, &request, &Decompressor::new(0)),
        Some(bytes) => {
            Box::pin(admit_converted_batches(call, Arc::clone(&image), request, bytes)).await?
        }
    };
    redirect_idempotent_batches(call, &authorizer, &mut topics);

    let user = call.context.client.user_hash();
    let propose = |mut topics: Vec<TopicAppends>, is_diskless, backlog: Option<_>| {
        let transactional_id = transactional_id.clone().map(|id| (id, call.context.clone()));
        call.server.broker.propose_with(move |broker| {
            let transaction = transactional_id.map(|(id, context)| {
                let number = match version {
                    FIRST_VERSION_WITH_EPOCH_BUMP.. => Some(IDENTIFIED_BY_EPOCH),
                    _ => may_be_abandoned(&context, broker, &id).then_some(NO_TRANSACTION),
                };
                NamedTransaction::new(broker.engine(), &id, number)
            });
            let mut batch = WriteBatch::default();
            batch.set_diskless(is_diskless);
            for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                partition.add_to_write_batch(&mut batch, broker, transaction);
            }
            drop(backlog);
            (batch, topics)
        })
    };

    // Diskless topics get a write of their own, so that the consumers of the other topics do not
    // wait for the upload to object storage.
    let diskless: Vec<_> = topics.extract_if(.., |topic| is_diskless(&topic.partitions)).collect();
    // The usual request has one write, which is kept apart so that it needs no allocation.
    let mut first_write = None;
    let mut further_writes = Vec::new();
    if call.is_large() {
        // The jobs of a large request may wait long for their turn. They do not count toward the
        // user's backlog, where they would hold up the user's other requests.
        for (topics, is_diskless) in [(topics, false), (diskless, true)] {
            let writes = split_into_writes(topics).into_iter();
            further_writes.extend(writes.map(|topics| propose(topics, is_diskless, None)));
        }
    } else {
        let backlog = call.server.limits.backlogs.get(user).track_request(call.body.len());
        first_write = Some(propose(topics, false, Some(backlog)));
        if !diskless.is_empty() {
            further_writes = vec![propose(diskless, true, None)];
        }
    }

    let framer = call.response_framer();
    let server = Arc::clone(&call.server);
    Ok(Box::pin(async move {
        let mut responses = Vec::new();
        for proposed in first_write.into_iter().chain(further_writes) {
            let (topics, written) = proposed.await?;
            responses.extend(topic_responses(
                topics,
                &written,
                version,
                &connection.producer_history.batches,
                &server.metrics,
            ));
        }
        join_split_topics(&mut responses);
        let response = ProduceResponse::default().with_responses(responses);
        respond(&server, framer, &response.with_throttle_time_ms(throttle_time_ms), acks)
    }))
}

/// Joins the adjacent responses for a topic that was divided among write batches.
fn join_split_topics(responses: &mut Vec<TopicProduceResponse>) {
    responses.dedup_by(|part, topic| {
        let is_same_topic = part.name == topic.name && part.topic_id == topic.topic_id;
        if is_same_topic {
            topic.partition_responses.append(&mut part.partition_responses);
        }
        is_same_topic
    });
}

/// Admits batches of up to `largest_bytes` that must be decompressed or recompressed.
async fn admit_converted_batches(
    call: &ApiCall,
    image: Arc<MetadataImage>,
    request: ProduceRequest,
    largest_bytes: usize,
) -> Result<Vec<TopicAppends>, CloseConnection> {
    let memory = &call.scope.memory;
    let context = call.context.clone();
    let admit = move |decompressor: &_| admit_batches(&image, &context, &request, decompressor);
    let topics = run_decompression(memory, largest_bytes, admit).await?;
    let admitted =
        topics.iter().flat_map(|topic| &topic.partitions).map(PartitionAppend::size_bytes);
    let added_bytes = admitted.sum::<usize>().saturating_sub(call.body.len());
    memory.resize(memory.bytes() + 2 * added_bytes);
    Ok(topics)
}

/// Divides appends into write batches, keeping their order.
fn split_into_writes(topics: Vec<TopicAppends>) -> Vec<Vec<TopicAppends>> {
    let mut writes = Vec::new();
    let mut write = Vec::new();
    let mut count = 0;
    let mut bytes = 0;
    for TopicAppends { name, id, partitions } in topics {
        let mut part = Vec::new();
        for append in partitions {
            if count >= MAX_PARTITIONS_PER_WRITE || bytes >= MAX_BYTES_PER_WRITE {
                write.push(TopicAppends {
                    name: name.clone(),
                    id,
                    partitions: mem::take(&mut part),
                });
                writes.push(mem::take(&mut write));
                count = 0;
                bytes = 0;
            }
            count += 1;
            bytes += append.size_bytes();
            part.push(append);
        }
        write.push(TopicAppends { name, id, partitions: part });
    }
    writes.extend((!write.is_empty()).then_some(write));
    writes
}

fn is_diskless(partitions: &[PartitionAppend]) -> bool {
    partitions
        .iter()
        .any(|partition| partition.admitted.as_ref().is_ok_and(|batch| batch.is_diskless))
}

/// Rejects the idempotent batches that should go to a new broker. Other batches are not redirected:
/// without sequence numbers, the retry of a batch could be overtaken by the producer's next batch.
fn redirect_idempotent_batches(
    call: &ApiCall,
    authorizer: &Authorizer<'_>,
    topics: &mut [TopicAppends],
) {
    let key = |append: &PartitionAppend| {
        let admitted = append.admitted.as_ref().ok()?;
        append.tracked.is_some().then_some((admitted.topic_id, append.partition))
    };
    let keys = topics.iter().flat_map(|topic| &topic.partitions).filter_map(key);
    let keys =
        keys.filter_map(|(id, partition)| Some((authorizer.topic_by_id(id).ok()?, partition)));
    let redirector = &call.context.connection_state.redirector;
    let Some(moved) = redirector.take_moved(call.server.broker.leaders(), keys) else { return };
    for append in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if key(append).is_some_and(|key| moved.contains(&key)) {
            append.admitted = Err(ResponseError::NotLeaderOrFollower.into());
        }
    }
}

/// Builds the responses for the topics of one write batch.
fn topic_responses(
    topics: Vec<TopicAppends>,
    written: &WriteResult,
    version: i16,
    unresolved: &UnresolvedBatches,
    metrics: &Metrics,
) -> Vec<TopicProduceResponse> {
    if let Err(WriteError::Rejected(error)) = written {
        tracing::warn!(%error, "produce request rejected");
    }
    let mut outcomes = written.as_deref().map(<[_]>::iter);
    let mut reasons_left = MAX_RECORD_ERROR_REASONS;
    let mut partition_response = |partition: PartitionAppend| {
        let offset = partition.admitted.as_ref().map_err(Clone::clone).and_then(|admitted| {
            let outcome = outcomes.as_mut().map_err(|error| PartitionError::from(*error))?.next();
            let offset = outcome_to_base_offset(outcome.copied(), version)?;
            if matches!(outcome, Some(Outcome::Appended(_))) {
                metrics.record_append(admitted.header.count);
                admitted.traffic.produced.add(admitted.size_bytes, admitted.header.count.into());
            }
            Ok(offset)
        });
        partition.into_response(offset, unresolved, &mut reasons_left)
    };
    let topics = topics.into_iter().map(|TopicAppends { name, id, partitions }| {
        let partitions = partitions.into_iter().map(&mut partition_response).collect();
        TopicProduceResponse::default()
            .with_name(name)
            .with_topic_id(id)
            .with_partition_responses(partitions)
    });
    topics.collect()
}

/// Looks up a requested topic by name or by id, depending on the request version.
fn find_topic<'a>(
    authorizer: &Authorizer<'a>,
    data: &TopicProduceData,
    version: i16,
) -> Result<&'a Topic, ResponseError> {
    if version < FIRST_VERSION_WITH_TOPIC_IDS {
        return authorizer.topic(&data.name);
    }
    authorizer.topic_by_id(data.topic_id)
}

/// Returns whether all partitions of a request exist and are authorized.
fn knows_partitions(authorizer: &Authorizer<'_>, request: &ProduceRequest, version: i16) -> bool {
    request.topic_data.iter().all(|data| {
        find_topic(authorizer, data, version).is_ok_and(|topic| {
            data.partition_data.iter().all(|partition| topic.log_name(partition.index).is_some())
        })
    })
}

fn has_transactional_batch(request: &ProduceRequest) -> bool {
    let partitions = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
    let mut headers = partitions.filter_map(|data| batch::read_header(data.records.as_deref()?));
    headers.any(|header| header.is_transactional)
}

fn respond(
    server: &ServerState,
    framer: ResponseFramer,
    response: &ProduceResponse,
    acks: i16,
) -> ResponseResult {
    if acks != 0 {
        return framer.encode(response);
    }
    let errors = response.errors();
    let Some(error) = errors.as_slice().first() else { return Ok(None) };
    if let Some(request) = RequestScope::current() {
        server.report_errors(&request, &errors);
    }
    Err(CloseConnection(format!("produce request with acks=0 failed: {error:?}")))
}

/// Returns the size of a topic's largest batch that must be decompressed or recompressed, in bytes.
fn largest_converted_batch(topic: &Topic, data: &TopicProduceData) -> Option<usize> {
    let is_converted = |header: BatchHeader| {
        header.compression != UNCOMPRESSED
            || topic.configs.codec().is_some_and(|codec| codec.id() != UNCOMPRESSED)
    };
    let batches = data.partition_data.iter().filter_map(|data| data.records.as_deref());
    batches
        .filter(|batch| batch::read_header(batch).is_some_and(is_converted))
        .map(<[_]>::len)
        .max()
}

/// Authorizes and validates all batches, and recompresses those whose topic uses another codec.
fn admit_batches(
    image: &MetadataImage,
    context: &RequestContext,
    request: &ProduceRequest,
    decompressor: &Decompressor,
) -> Vec<TopicAppends> {
    let authorizer = context.authorizer(image);
    let transactional_id = request.transactional_id.as_ref();
    // As in Kafka, the id of a request without transactional batches is ignored.
    let transaction_authorized = transactional_id
        .filter(|_| has_transactional_batch(request))
        .map_or(Ok(()), |id| authorizer.authorize_transactional_id(id));
    let now_ms = system::now().time_ms;
    let mut recompressed_bytes = 0;
    let mut record_errors_left = MAX_RECORD_ERRORS;
    let mut admit = |topic: &Topic, partition, records: &Bytes, invalid_records: &mut Vec<_>| {
        let log = topic.log_name(partition).ok_or(UNKNOWN_PARTITION)?;
        if !(-1..=1).contains(&request.acks) {
            return Err((ResponseError::InvalidRequiredAcks, "acks must be 0, 1 or -1").into());
        }
        let batch = validate_batch(records, &topic.configs, context.version, now_ms, decompressor)?;
        if batch.header.is_transactional && transactional_id.is_none() {
            return Err(NO_TRANSACTIONAL_ID.into());
        }
        if batch.is_recompressed {
            recompressed_bytes += batch.bytes.len();
            decompressor.check_size(recompressed_bytes).map_err(|_| TOO_LARGE_TO_CONVERT)?;
        }

        let validated = validate_against_configs(topic, &batch).map_err(PartitionError::from);
        let validated =
            validated.and_then(|()| validate_timestamps(&topic.configs, &batch, now_ms));
        match validated {
            Err(PartitionError { error: ResponseError::InvalidRecord, .. }) => {
                invalid_records
                    .extend(batch.keyless.into_iter().flatten().take(record_errors_left));
            }
            Err(PartitionError { error: ResponseError::InvalidTimestamp, .. }) => {
                invalid_records.extend(batch.mistimed.into_iter().take(record_errors_left));
            }
            _ => {}
        }
        record_errors_left -= invalid_records.len();
        validated.map(|()| AdmittedBatch {
            header: batch.header,
            size_bytes: batch.bytes.len(),
            bytes: batch.bytes,
            traffic: Arc::clone(&topic.traffic),
            log: log.into(),
            topic_id: topic.id,
            is_diskless: topic.configs.is_diskless(),
            has_append_time: topic.configs.uses_log_append_time(),
            append_time_ms: None,
            log_start_offset: 0,
        })
    };

    let no_records = Bytes::new();
    let topics = request.topic_data.iter().map(|data| {
        let TopicProduceData { name, topic_id, partition_data, .. } = data;
        // Produce never auto-creates topics. Otherwise a producer could recreate a deleted
        // topic.
        let topic =
            transaction_authorized.and_then(|()| find_topic(&authorizer, data, context.version));
        let partitions = partition_data.iter().map(|data| {
            let partition = data.index;
            let records = data.records.as_ref().unwrap_or(&no_records);
            let mut invalid_records = Vec::new();
            let topic = topic.map_err(PartitionError::from);
            let admitted =
                topic.and_then(|topic| admit(topic, partition, records, &mut invalid_records));
            let producer = match &admitted {
                Ok(admitted) => admitted.header.producer,
                Err(PartitionError { error, .. }) if error.is_retriable() => {
                    batch::read_header(records).and_then(|header| header.producer)
                }
                Err(_) => None,
            };
            let tracked = producer.map(|producer| {
                let batches = &context.connection_state.producer_history.batches;
                let topic = (name.as_str(), *topic_id);
                batches.track(producer, topic, partition, context.scope.waiting_since)
            });
            PartitionAppend { partition, tracked, invalid_records, admitted }
        });
        let partitions = partitions.collect();
        // The name is copied, because a slice would keep the whole request in memory.
        TopicAppends { name: TopicName(copy_str(name)), id: *topic_id, partitions }
    });
    let topics = topics.collect();
    // The connection's reader charges the history too, but the reader may have stopped while this
    // function ran on another thread.
    context.connection_state.producer_history.charge(context.scope.memory.account());
    topics
}

/// Validates a batch, fixes its max timestamp, and recompresses it if `codec` differs from its own
/// or if only Java could read it.
fn validate_batch(
    received: &Bytes,
    configs: &TopicConfigs,
    version: i16,
    now_ms: u64,
    decompressor: &Decompressor,
) -> Result<ValidatedBatch, StaticApiError> {
    let mut header = batch::validate(received)?;
    if header.compression == ZSTD && version < FIRST_VERSION_WITH_ZSTD {
        let reason = "zstd compression requires Produce version 7 or later";
        return Err((ResponseError::UnsupportedCompressionType, reason));
    }
    let invalid_records = (
        ResponseError::InvalidRecord,
        "the records are malformed or do not match the batch header",
    );
    let records =
        decompressor.decompress(&header, received).map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => TOO_LARGE_TO_CONVERT,
            _ => invalid_records,
        })?;
    let RecordsSummary { keyless, min_time_ms, max_time_ms } =
        validate_records(&header, &records).ok_or(invalid_records)?;

    let max_record_bytes = configs.max_decompressed_message_bytes();
    let each_record = RecordIter::new(header, &records);
    if header.compression != UNCOMPRESSED
        && records.len() > max_record_bytes
        && each_record.clone().any(|record| record.content.len() > max_record_bytes)
    {
        let reason = "a record is larger than the topic's max.decompressed.message.bytes";
        return Err((ResponseError::InvalidRecord, reason));
    }

    let allowed = allowed_timestamps(configs, now_ms);
    let is_mistimed = |time_ms| time_ms != NO_TIMESTAMP && !allowed.contains(&time_ms);
    let mut mistimed = Vec::new();
    if min_time_ms.is_some_and(is_mistimed) || is_mistimed(max_time_ms) {
        let indexes = each_record.filter(|record| is_mistimed(record.time_ms));
        mistimed.extend(indexes.map(|record| record.offset_delta).take(MAX_RECORD_ERRORS));
    }

    let mut bytes = received.clone();
    if header.max_time_ms != max_time_ms {
        // Some producers, such as sarama before 2025, omit the max timestamp. Timestamp lookups and
        // retention need it.
        header.max_time_ms = max_time_ms;
        bytes = batch::with_max_timestamp(&bytes, max_time_ms).into();
    }

    let codec = configs.codec().filter(|codec| codec.id() != header.compression).or_else(|| {
        Codec::from_id(header.compression)
            .filter(|_| is_concatenated(&header, received, records.len()))
    });
    let recompressed = codec
        .map(|codec| {
            decompressor.check_size(records.len())?;
            codec.recompress_unless(&bytes, &records, || decompressor.is_canceled())
        })
        .transpose();
    let recompressed = recompressed.map_err(|_| TOO_LARGE_TO_CONVERT)?.map(Bytes::from);
    drop(records);

    let is_recompressed = recompressed.is_some();
    let bytes = recompressed.unwrap_or(bytes);
    let max_bytes = bytes.len().max(received.len());
    Ok(ValidatedBatch { header, bytes, max_bytes, is_recompressed, min_time_ms, keyless, mistimed })
}

impl PartitionAppend {
    fn size_bytes(&self) -> usize {
        self.admitted.as_ref().map_or(0, |admitted| admitted.size_bytes)
    }

    /// Adds the append to the write batch, unless the batch was not admitted.
    fn add_to_write_batch(
        &mut self,
        batch: &mut WriteBatch,
        broker: &Broker,
        named: Option<NamedTransaction>,
    ) {
        let Ok(admitted) = &mut self.admitted else { return };
        let mut transaction = None;
        if let Some(named) = named.filter(|_| admitted.header.is_transactional) {
            let producer = admitted.header.producer;
            transaction =
                producer.and_then(|producer| named.number_for(broker.engine(), producer.id));
            if transaction.is_none() {
                self.admitted = Err(FOREIGN_PRODUCER.into());
                return;
            }
        }

        let header = &admitted.header;
        let mut bytes = mem::take(&mut admitted.bytes);
        let log = &*admitted.log;
        admitted.log_start_offset =
            broker.engine().bounds(log).map_or(0, |bounds| bounds.start_offset);
        if admitted.has_append_time {
            // Set the timestamp on the broker's thread, so that one broker's timestamps are in
            // offset order.
            admitted.append_time_ms = Some(broker.wall_clock_ms());
            bytes = batch::with_append_time(&bytes, broker.wall_clock_ms()).into();
        }
        let append = Append {
            log,
            payload: &[],
            count: header.count,
            time_ms: admitted.append_time_ms.or(header.max_time_ms.try_into().ok()),
            producer: header.producer,
            has_predecessor: self.tracked.is_some_and(|tracked| tracked.follows_unresolved),
            transaction,
        };
        batch.push_append(&append, bytes);
    }

    fn into_response(
        self,
        mut offset: Result<u64, PartitionError>,
        unresolved: &UnresolvedBatches,
        reasons_left: &mut usize,
    ) -> PartitionProduceResponse {
        if let Some(batch) = self.tracked {
            match &offset {
                Err(PartitionError { error: ResponseError::OutOfOrderSequenceNumber, .. })
                    if unresolved.has_unresolved_predecessor(batch) =>
                {
                    offset = Err(PREDECESSOR_REJECTED.into());
                }
                Err(PartitionError { error, .. }) if error.is_retriable() => {
                    unresolved.mark_rejected(batch);
                }
                _ => unresolved.mark_resolved(batch, offset.is_ok()),
            }
        }

        let response = PartitionProduceResponse::default().with_index(self.partition);
        match offset.and_then(|offset| Ok((offset, self.admitted?))) {
            Ok((offset, admitted)) => response
                .with_base_offset(saturating_i64(offset))
                .with_log_append_time_ms(admitted.append_time_ms.map_or(-1, saturating_i64))
                .with_log_start_offset(saturating_i64(admitted.log_start_offset)),
            Err(PartitionError { error, reason }) => {
                let message = match error {
                    ResponseError::InvalidTimestamp => INVALID_TIMESTAMP_MESSAGE,
                    _ => &reason,
                };
                response
                    .with_error_code(error.code())
                    .with_base_offset(-1)
                    .with_record_errors(record_errors(self.invalid_records, &reason, reasons_left))
                    .with_error_message((!message.is_empty()).then(|| to_wire_string(message)))
            }
        }
    }
}

/// Lists the records that caused a batch to be rejected, so that clients can resend the others.
/// `reasons_left` counts down from [`MAX_RECORD_ERROR_REASONS`].
fn record_errors(
    indexes: Vec<u32>,
    reason: &str,
    reasons_left: &mut usize,
) -> Vec<BatchIndexAndErrorMessage> {
    let count = indexes.len().min(*reasons_left);
    *reasons_left -= count;
    let mut reasons = std::iter::repeat_n(reason, count);
    let error = |index: u32| {
        BatchIndexAndErrorMessage::default()
            .with_batch_index(index.cast_signed())
            .with_batch_index_error_message(reasons.next().map(to_wire_string))
    };
    indexes.into_iter().map(error).collect()
}

/// Returns the base offset of an appended batch, or the error that its outcome maps to.
fn outcome_to_base_offset(outcome: Option<Outcome>, version: i16) -> Result<u64, StaticApiError> {
    Err(match outcome {
        Some(Outcome::Appended(offset) | Outcome::Duplicate(offset)) => return Ok(offset),
        Some(Outcome::UnknownPartition) => UNKNOWN_PARTITION,
        Some(Outcome::OutOfOrder) => {
            (ResponseError::OutOfOrderSequenceNumber, "out of order sequence number")
        }
        Some(Outcome::Fenced) => (
            ResponseError::InvalidProducerEpoch,
            "the producer epoch is older than the current epoch",
        ),
        Some(Outcome::UnknownProducer) => FOREIGN_PRODUCER,
        Some(Outcome::NotInTransaction) => {
            let error = match version {
                FIRST_VERSION_WITH_ABORTABLE.. => ResponseError::TransactionAbortable,
                _ => ResponseError::InvalidTxnState,
            };
            (
                error,
                "the partition was not added to an open transaction, or the sequence number is \
                 from an earlier one",
            )
        }
        // This broker will have caught up with the transaction by the time the client retries.
        Some(Outcome::StaleTransaction(_)) => (
            ResponseError::NotEnoughReplicas,
            "the broker's transaction state was stale: retry the request",
        ),
        Some(_) => (ResponseError::KafkaStorageError, "the partition has run out of offsets"),
        None => unreachable!("every command has an outcome"),
    })
}

/// Checks a batch against the topic's configs.
fn validate_against_configs(topic: &Topic, batch: &ValidatedBatch) -> Result<(), StaticApiError> {
    if batch.max_bytes > topic.configs.max_message_bytes() {
        let reason = "the record batch is larger than the topic's max.message.bytes";
        return Err((ResponseError::MessageTooLarge, reason));
    }
    if topic.configs.is_compacted() && !batch.keyless.is_empty() {
        let reason = "a compacted topic cannot accept a record without a key";
        return Err((ResponseError::InvalidRecord, reason));
    }
    Ok(())
}

/// Returns the record timestamps that a topic accepts, in Unix milliseconds.
fn allowed_timestamps(configs: &TopicConfigs, now_ms: u64) -> RangeInclusive<i64> {
    if configs.uses_log_append_time() {
        return i64::MIN..=i64::MAX;
    }
    let now_ms = saturating_i64(now_ms);
    let earliest_ms = now_ms.saturating_sub(saturating_i64(configs.timestamp_before_max_ms()));
    earliest_ms..=now_ms.saturating_add(saturating_i64(configs.timestamp_after_max_ms()))
}

/// Checks that record timestamps are close enough to the broker's clock.
fn validate_timestamps(
    configs: &TopicConfigs,
    batch: &ValidatedBatch,
    now_ms: u64,
) -> Result<(), PartitionError> {
    let (earliest_ms, latest_ms) = allowed_timestamps(configs, now_ms).into_inner();
    let (time_ms, config) = match batch.min_time_ms {
        _ if batch.header.max_time_ms > latest_ms => {
            (batch.header.max_time_ms, "message.timestamp.after.max.ms")
        }
        Some(time_ms) if time_ms < earliest_ms => (time_ms, "message.timestamp.before.max.ms"),
        _ => return Ok(()),
    };
    let reason = format!(
        "the batch's timestamp {time_ms} differs from the broker's time {now_ms} by more than \
         the topic's {config} allows: check both clocks, or raise the limit"
    );
    Err(PartitionError { error: ResponseError::InvalidTimestamp, reason: reason.into() })
}
