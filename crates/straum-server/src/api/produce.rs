//! `Produce`: record batches are appended as they came, or in the codec that their topic names. They are acknowledged when they
//! are durable, whatever `acks` says. With `acks=0` there is no response; as in Kafka, the connection is closed if a batch is
//! refused.

pub(crate) mod old;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse, TopicName};
use straum::{Append, Engine, Outcome};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout;

use super::transactional::IN_EPOCH;
use super::{signed, text};
use crate::broker::thread::{BrokerStopped, run_blocking};
use crate::broker::{Broker, error_code};
use crate::groups::{Pending, at_once, own};
use crate::metadata::configs::Configs;
use crate::metadata::topics::Topic;
use crate::protocol::batch::{self, Header, Refusal};
use crate::protocol::compression::Codec;
use crate::protocol::records::{Verified, decompress, verify};
use crate::server::call::{
    Call, CloseConnection, PendingResponse, RequestContext, ResponseFrame, ResponseResult,
};

/// The first version whose clients know zstd.
const FIRST_WITH_ZSTD: i16 = 7;

const ZSTD: i16 = 4;

/// The first version whose clients know `TRANSACTION_ABORTABLE`.
const FIRST_WITH_ABORTABLE: i16 = 11;

/// The first version with a new epoch for each transaction, which needs no `AddPartitionsToTxn` before it (KIP-890).
const FIRST_WITHOUT_JOINING: i16 = 12;

/// The longest wait for a partition that another broker may just have created. Kafka's clients wait as long
/// (`request.timeout.ms`).
const NEW_TOPIC_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest number of records without a key that a response lists.
const MAX_RECORD_ERRORS: usize = 1_000;

/// The largest size of all batches of a request that are compressed anew, in bytes: as large as a request.
const MAX_REPACKED_BYTES: usize = 100 * 1024 * 1024;

const TOO_MUCH_REPACKED: Refusal = (
    ResponseError::MessageTooLarge,
    "the topic's compression.type makes more than 100 MiB of the request: send less at once",
);

const NO_TRANSACTIONAL_ID: Refusal = (
    ResponseError::TransactionalIdAuthorizationFailed,
    "a record batch of a transaction comes with the transactional id",
);

const NO_TRANSACTIONS: Refusal =
    (ResponseError::KafkaStorageError, "not all brokers of the store know transactions yet");

const UNKNOWN: Refusal = (ResponseError::UnknownTopicOrPartition, "there is no such partition");

/// A batch that is whole and holds the records that its header announces.
struct CheckedBatch {
    header: Header,
    bytes: Bytes,
    /// The size in bytes, as it came or as it is now, whichever is larger.
    max_bytes: usize,
    /// Whether it came in another codec.
    is_repacked: bool,
    /// The earliest time of a record, in milliseconds since 1970; `None` if none has a time.
    min_time_ms: Option<i64>,
    /// The indexes of its records without a key.
    keyless: Vec<Range<u32>>,
}

/// The error for a partition, and a sentence about it, which is empty if there is nothing to add.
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

/// The batches for a topic, each with the number of its partition.
type TopicBatches = (TopicName, Vec<(i32, Result<CheckedBatch, Refusal>)>);

/// A batch on its way into a partition.
struct PendingAppend {
    partition: i32,
    /// The number of records.
    count: u32,
    keyless: Vec<Range<u32>>,
    appended: Pending<Result<Appended, PartitionError>>,
}

/// The place of an appended batch, as the response has it.
struct Appended {
    offset: i64,
    /// The time at which it was appended; -1 if its records have their own times.
    log_append_time_ms: i64,
    log_start_offset: i64,
}

pub(crate) async fn begin(call: &Call) -> Result<PendingResponse, CloseConnection> {
    let mut request: ProduceRequest = call.decode()?;
    let acks = request.acks;
    if call.server.is_shared {
        request = wait_for_topics(call, request).await?;
    }
    let (context, transactional_id) = (call.context.clone(), request.transactional_id.clone());
    let (topics, permits) = check_all(call, request).await?;
    let in_backlog = call.server.backlog.add(call.body.len());
    let append = move |broker: &mut Broker| {
        let transaction = transactional_id.map(|id| {
            context.access(&broker.topics).transactional_id(&id)?;
            Ok(match context.version {
                FIRST_WITHOUT_JOINING.. => IN_EPOCH,
                _ => broker.transaction_number(&id),
            })
        });
        let transaction = transaction.transpose();
        let append = |topic| append_to_topic(broker, &context, topic, transaction);
        let appended = topics.into_iter().map(append).collect::<Vec<_>>();
        drop((permits, in_backlog)); // The journal has its own copies.
        appended
    };
    let pending = if call.server.is_shared {
        call.server.broker.read(append) // The journal says when each batch is durable.
    } else {
        call.server.broker.change(append)
    };
    let (frame, metrics) = (call.frame(), call.server.metrics.clone());
    Ok(Box::pin(async move {
        let mut topics = Vec::new();
        for (name, partitions) in pending.await? {
            let mut responses = Vec::with_capacity(partitions.len());
            for mut partition in partitions {
                let appended = (&mut partition.appended).await?;
                if appended.is_ok() {
                    metrics.appended(partition.count);
                }
                responses.push(partition.response(&appended));
            }
            let topic = TopicProduceResponse::default().with_name(name);
            topics.push(topic.with_partition_responses(responses));
        }
        respond(frame, &ProduceResponse::default().with_responses(topics), acks)
    }))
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

/// Waits until this broker knows all partitions, which another one may just have created. Pending requests of the connection wait,
/// too: if this one were refused and the next one not, an idempotent producer could not send this one again.
async fn wait_for_topics(
    call: &Call,
    request: ProduceRequest,
) -> Result<ProduceRequest, CloseConnection> {
    let context = call.context.clone();
    let look = move |broker: &mut Broker| {
        let access = context.access(&broker.topics);
        let is_known = |data: &TopicProduceData| match access.topic(&data.name) {
            Ok(topic) => data.partition_data.iter().all(|data| topic.is_in_journal(data.index)),
            Err(error) => error != ResponseError::UnknownTopicOrPartition,
        };
        (request.topic_data.iter().all(is_known), request)
    };
    let (are_known, request) = call.server.broker.read(look).await?;
    if !are_known {
        let silent =
            |_| CloseConnection("it is not known whether there is such a partition".into());
        timeout(NEW_TOPIC_TIMEOUT, call.server.catch_up()).await.map_err(silent)??;
    }
    Ok(request)
}

/// Checks all batches before the broker's thread gets them, and compresses them anew if their topic names another codec. If there
/// is something to compress or to decompress, this takes long and runs on another thread. The permits are for the memory of the
/// batches.
async fn check_all(
    call: &Call,
    request: ProduceRequest,
) -> Result<(Vec<TopicBatches>, Option<OwnedSemaphorePermit>), CloseConnection> {
    let has_acks = (-1..=1).contains(&request.acks);
    let refused = (!has_acks).then_some((ResponseError::InvalidRequiredAcks, "acks is 0, 1 or -1"));
    let version = call.context.version;
    let is_transactional = request.transactional_id.is_some();
    let codecs = &call.server.broker.codecs;
    let topics = request.topic_data.into_iter().map(|topic| (codecs.get(&topic.name), topic));
    let mut topics: Vec<_> = topics.collect();
    // The memory for the records of a batch, and for a copy in another codec.
    let copies = topics.iter().map(|(codec, topic)| copies(*codec, topic)).max().unwrap_or(0);
    if copies > 0 && call.server.broker.acls_are_on.load(Ordering::Relaxed) {
        topics = without_denied(call, topics).await?;
    }
    let mut left_bytes = MAX_REPACKED_BYTES;
    let check_topic = move |(codec, topic): (Option<Codec>, TopicProduceData)| {
        let mut check_one = |batch| {
            let batch = check(&batch, codec, version)?;
            if batch.header.is_transactional && !is_transactional {
                return Err(NO_TRANSACTIONAL_ID);
            }
            if batch.is_repacked {
                left_bytes = left_bytes.checked_sub(batch.bytes.len()).ok_or(TOO_MUCH_REPACKED)?;
            }
            Ok(batch)
        };
        let check = |data: PartitionProduceData| {
            let batch = data.records.unwrap_or_default();
            (data.index, refused.map_or_else(|| check_one(batch), Err))
        };
        let name = TopicName(own(&topic.name)); // Else all of the request stays until it is answered.
        (name, topic.partition_data.into_iter().map(check).collect())
    };
    let check = move || topics.into_iter().map(check_topic).collect();
    if copies == 0 {
        return Ok((check(), None));
    }
    let permits = Arc::clone(&call.server.scan_permits).acquire_many_owned(copies).await.ok();
    Ok((run_blocking(check).await?, permits))
}

/// Drops the records for topics that the client may not write to. Else the broker would decompress and compress them for it, and the time
/// would tell which codec a topic has.
async fn without_denied(
    call: &Call,
    mut topics: Vec<(Option<Codec>, TopicProduceData)>,
) -> Result<Vec<(Option<Codec>, TopicProduceData)>, BrokerStopped> {
    let context = call.context.clone();
    let drop_denied = move |broker: &mut Broker| {
        let access = context.access(&broker.topics);
        for (_, topic) in &mut topics {
            if access.topic_name(&topic.name).is_err() {
                topic.partition_data.iter_mut().for_each(|data| data.records = None);
            }
        }
        topics
    };
    Ok(call.server.broker.read(drop_denied).await?)
}

/// The number of copies that a batch for this topic needs at most: its records, and these in another codec.
fn copies(codec: Option<Codec>, topic: &TopicProduceData) -> u32 {
    let headers = topic.partition_data.iter().filter_map(|data| {
        data.records.as_deref().and_then(batch::read_header) // Without a header it is refused.
    });
    let copies = headers.map(|header| {
        let is_repacked = codec.is_some_and(|codec| codec.number() != header.compression);
        u32::from(header.compression != 0) + u32::from(is_repacked)
    });
    copies.max().unwrap_or(0)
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
        // Some producers leave it out, such as sarama before 2025. Offsets are found by it, and retention goes by it.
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

fn append_to_topic(
    broker: &mut Broker,
    context: &RequestContext,
    (name, batches): TopicBatches,
    transaction: Result<Option<u64>, ResponseError>,
) -> (TopicName, Vec<PendingAppend>) {
    let append = |(partition, batch): (i32, Result<CheckedBatch, Refusal>)| {
        let appended = append(broker, context, (&name, partition), batch.as_ref(), transaction);
        let appended = appended.unwrap_or_else(|refusal| at_once(Err(refusal)));
        let (count, keyless) =
            batch.map_or_else(|_| (0, Vec::new()), |it| (it.header.count, it.keyless));
        PendingAppend { partition, count, keyless, appended }
    };
    let partitions = batches.into_iter().map(append).collect();
    (name, partitions)
}

impl PendingAppend {
    fn response(self, appended: &Result<Appended, PartitionError>) -> PartitionProduceResponse {
        let response = PartitionProduceResponse::default().with_index(self.partition);
        match appended {
            &Ok(Appended { offset, log_append_time_ms, log_start_offset }) => response
                .with_base_offset(offset)
                .with_log_append_time_ms(log_append_time_ms)
                .with_log_start_offset(log_start_offset),
            Err(PartitionError(error, reason)) => response
                .with_error_code(error.code())
                .with_base_offset(-1)
                .with_record_errors(match error {
                    ResponseError::InvalidRecord => record_errors(self.keyless),
                    _ => Vec::new(),
                })
                .with_error_message((!reason.is_empty()).then(|| text(reason))),
        }
    }
}

/// The records without a key, for which a whole batch was refused. Clients then know which others they can send again.
fn record_errors(keyless: Vec<Range<u32>>) -> Vec<BatchIndexAndErrorMessage> {
    let indexes = keyless.into_iter().flatten().take(MAX_RECORD_ERRORS);
    let error = |index: u32| {
        BatchIndexAndErrorMessage::default()
            .with_batch_index(index.cast_signed())
            .with_batch_index_error_message(Some(text("it has no key")))
    };
    indexes.map(error).collect()
}

fn append(
    broker: &mut Broker,
    context: &RequestContext,
    (topic, partition): (&str, i32),
    batch: Result<&CheckedBatch, &Refusal>,
    transaction: Result<Option<u64>, ResponseError>,
) -> Result<Pending<Result<Appended, PartitionError>>, PartitionError> {
    let transaction = transaction?;
    if transaction.is_some() && !broker.offers_transactions() {
        return Err(NO_TRANSACTIONS.into());
    }
    let Broker { topics, journal, clock_ms, .. } = broker;
    // Only `Metadata` creates topics: else a producer would bring back one that was deleted.
    let topic = context.access(topics).topic(topic)?;
    let log = topic.log(partition).ok_or(UNKNOWN)?;
    let batch = batch.map_err(|refusal| *refusal)?;
    check_configs(topic, batch)?;
    check_times(&topic.configs, batch, *clock_ms)?;
    if journal.is_shared() && !topic.is_in_journal(partition) {
        // The client asks again, when all brokers know the topic.
        return Err((ResponseError::UnknownTopicOrPartition, "the topic is being created").into());
    }
    let append_time_ms = topic.configs.has_append_time().then_some(*clock_ms);
    let record = match append_time_ms {
        Some(time_ms) => Cow::Owned(batch::with_append_time(&batch.bytes, time_ms)),
        None => Cow::Borrowed(&batch.bytes[..]),
    };
    let append = Append {
        log,
        record: &record,
        count: batch.header.count,
        time_ms: append_time_ms.or(batch.header.max_time_ms.try_into().ok()), // Without one: now.
        producer: batch.header.producer,
        transaction: transaction.filter(|_| batch.header.is_transactional),
    };
    let (result, appended) = oneshot::channel();
    let (key, version) = (log.to_owned(), context.version);
    let submitted = journal.append(append, move |engine, outcome| {
        let appended = appended_at(engine, &key, append_time_ms, outcome, version);
        result.send(appended.map_err(PartitionError::from)).ok(); // The client may be gone.
    });
    submitted.map_err(|refused| {
        tracing::warn!("records for {log} are refused: {refused}");
        (error_code(&refused), "")
    })?;
    Ok(appended)
}

fn appended_at(
    engine: &Engine,
    log: &str,
    append_time_ms: Option<u64>,
    outcome: Outcome,
    version: i16,
) -> Result<Appended, Refusal> {
    let offset = match outcome {
        Outcome::Appended(offset) | Outcome::Duplicate(offset) => offset,
        Outcome::OutOfOrder => {
            let reason = "there is a gap before the batch";
            return Err((ResponseError::OutOfOrderSequenceNumber, reason));
        }
        Outcome::Fenced => {
            return Err((ResponseError::InvalidProducerEpoch, "the producer has a later epoch"));
        }
        Outcome::UnknownProducer => {
            let reason = "no transactional id has this producer";
            return Err((ResponseError::InvalidProducerIdMapping, reason));
        }
        Outcome::NotInTransaction => {
            let error = match version {
                FIRST_WITH_ABORTABLE.. => ResponseError::TransactionAbortable,
                _ => ResponseError::InvalidTxnState,
            };
            return Err((error, "the partition is in no open transaction of the producer"));
        }
        Outcome::Outdated(_) => {
            // The client asks again. By then this broker knows the transaction.
            return Err((ResponseError::NotEnoughReplicas, "the broker lagged behind"));
        }
        _ => {
            return Err((ResponseError::KafkaStorageError, "the partition has no more offsets"));
        }
    };
    Ok(Appended {
        offset: signed(offset),
        log_append_time_ms: append_time_ms.map_or(-1, signed),
        log_start_offset: signed(engine.bounds(log).map_or(0, |bounds| bounds.start_offset)),
    })
}

/// Checks that the configurations of a topic allow a batch.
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

/// Checks that the times of records are near enough to the broker's, unless the broker's take their place.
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
