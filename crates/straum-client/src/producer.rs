//! An idempotent producer for one topic (KIP-98). A retry cannot duplicate or reorder records.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest};
use straum_engine::{ProducerSequence, system};
use straum_protocol::batch::{BatchHeader, EMPTY_HEADER, encode_producer_batch};
use straum_protocol::convert::lossless_cast;
use straum_protocol::partitioner::partition_for_key;
use straum_protocol::record_content::{RecordHeader, encode_content};
use straum_protocol::records::put_record;

use super::connection::Endpoint;
use super::error::{ClientError, Result, Subject, check};
use super::groups::Offsets;
use super::topics::Topic;
use super::{Client, Results, TopicPartition, by_topic};

/// The initial size limit of a batch's records, in bytes. It is halved if a topic rejects a batch.
const MAX_BATCH_BYTES: usize = 512 * 1024;

/// The `acks` setting that waits for all in-sync replicas.
const ACKS_ALL: i16 = -1;

/// Sequence numbers wrap at 2³¹.
const SEQUENCE_MASK: u32 = i32::MAX.unsigned_abs();

/// A record to produce.
#[derive(Clone, Copy, Debug, Default)]
pub struct NewRecord<'a> {
    /// The key, or `None` for no key.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers.
    pub headers: &'a [RecordHeader<'a>],
}

/// The records of a partition that have not been acknowledged.
#[derive(Debug, Default)]
struct Queue {
    /// The encoded key, value and headers of each record.
    records: VecDeque<Vec<u8>>,
    first_sequence: u32,
}

/// The first records of a queue, encoded as a batch.
struct Batch {
    /// The number of records.
    count: u32,
    bytes: Bytes,
}

/// The partition for records without a key. It changes after each [`MAX_BATCH_BYTES`] (KIP-794), so
/// a few records stay in order.
#[derive(Debug)]
struct StickyPartition {
    /// The index in [`Producer::partitions`].
    index: usize,
    /// The size of the records that have gone to this partition, in bytes.
    used_bytes: usize,
}

impl StickyPartition {
    /// Returns the index of the partition for a record of this size.
    fn choose(&mut self, record_bytes: usize, partition_count: usize) -> usize {
        if self.used_bytes >= MAX_BATCH_BYTES {
            self.index = (self.index + 1) % partition_count.max(1);
            self.used_bytes = 0;
        }
        self.used_bytes += record_bytes;
        self.index
    }
}

/// A producer that buffers records until it is flushed.
#[derive(Debug)]
pub struct Producer {
    client: Client,
    /// The partitions that records may go to.
    partitions: Vec<TopicPartition>,
    id: u64,
    epoch: u16,
    queues: BTreeMap<TopicPartition, Queue>,
    sticky: StickyPartition,
    max_batch_bytes: usize,
    acknowledged: u64,
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Producer {
    /// Creates a producer for one partition of a topic. For `None`, it chooses partitions by key,
    /// as Kafka's Java producer does.
    pub async fn new(client: &Client, topic: &Topic, partition: Option<i32>) -> Result<Self> {
        let partitions = topic.select_partitions(partition)?;
        let request = &InitProducerIdRequest::default().with_transactional_id(None);
        let init = client.retry(|| async move {
            let response = client.send_once(request).await?;
            // The broker checks for the `Write` permission on any topic.
            if response.error_code == ResponseError::ClusterAuthorizationFailed.code() {
                return Err(
                    Subject::topic(&topic.name).error(ResponseError::TopicAuthorizationFailed)
                );
            }
            check(response.error_code, None, || Subject::new("producer id"))?;
            Ok(response)
        });
        let response = init.await?;
        Ok(Self {
            client: client.clone(),
            id: response.producer_id.cast_unsigned(),
            epoch: response.producer_epoch.cast_unsigned(),
            sticky: StickyPartition {
                index: fastrand::usize(..partitions.len().max(1)),
                used_bytes: 0,
            },
            partitions,
            queues: BTreeMap::new(),
            max_batch_bytes: MAX_BATCH_BYTES,
            acknowledged: 0,
        })
    }

    /// Returns the number of records that the broker has acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Buffers a record.
    pub fn push(&mut self, NewRecord { key, value, headers }: NewRecord<'_>) {
        let content = encode_content(key, value, headers);
        let index = if let Some(key) = key {
            partition_for_key(key, lossless_cast(self.partitions.len())) as usize
        } else {
            self.sticky.choose(content.len(), self.partitions.len())
        };
        self.enqueue(index, content);
    }

    /// Buffers a record for a given partition. Returns `false` if the producer has no such partition.
    pub fn push_to(
        &mut self,
        partition: i32,
        NewRecord { key, value, headers }: NewRecord<'_>,
    ) -> bool {
        let index = self.partitions.iter().position(|candidate| candidate.partition == partition);
        index.map(|index| self.enqueue(index, encode_content(key, value, headers))).is_some()
    }

    fn enqueue(&mut self, index: usize, content: Vec<u8>) {
        let partition = &self.partitions[index];
        match self.queues.get_mut(partition) {
            Some(queue) => queue.records.push_back(content),
            None => self.queues.entry(partition.clone()).or_default().records.push_back(content),
        }
    }

    /// Sends the buffered records and waits until they are durable. Returns the offset of the last
    /// record in each partition. The producer must not be used after an error.
    pub async fn flush(&mut self) -> Result<Offsets> {
        let mut last_offsets = Offsets::new();
        loop {
            let mut batches = BTreeMap::new();
            for (partition, queue) in
                self.queues.iter().filter(|(_, queue)| !queue.records.is_empty())
            {
                batches.insert(partition.clone(), self.encode_batch(queue)?);
            }
            if batches.is_empty() {
                return Ok(last_offsets);
            }

            let partitions: Vec<_> = batches.keys().cloned().collect();
            let send =
                |leader, partitions| send_batches(&self.client, leader, partitions, &batches);
            let results = self.client.route(partitions, send).await;
            debug_assert!(
                results.keys().eq(batches.keys()),
                "`route` returns a result for each key"
            );

            let mut first_error = None;
            for ((partition, result), batch) in results.into_iter().zip(batches.values()) {
                let count = batch.count;
                match result {
                    Ok(base_offset) => {
                        let queue = self.queues.entry(partition.clone()).or_default();
                        queue.records.drain(..count as usize);
                        queue.first_sequence = (queue.first_sequence + count) & SEQUENCE_MASK;
                        self.acknowledged += u64::from(count);
                        let last_offset = base_offset.saturating_add(i64::from(count) - 1);
                        last_offsets.insert(partition, last_offset);
                    }
                    Err(error)
                        if count > 1 && error.code() == Some(ResponseError::MessageTooLarge) =>
                    {
                        self.max_batch_bytes = self.max_batch_bytes.min(batch.bytes.len()) / 2;
                    }
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            first_error.map_or(Ok(()), Err)?;
        }
    }

    /// Encodes the first records of a queue, at least one.
    fn encode_batch(&self, queue: &Queue) -> Result<Batch> {
        let mut count = 0;
        let mut records = Vec::new();
        for content in &queue.records {
            if count > 0 && records.len() + content.len() > self.max_batch_bytes {
                break;
            }
            put_record(0, count, content, &mut records);
            count += 1;
        }

        let now_ms = system::now().time_ms.cast_signed();
        let header =
            BatchHeader { count, base_time_ms: now_ms, max_time_ms: now_ms, ..EMPTY_HEADER };
        let producer = ProducerSequence {
            id: self.id,
            epoch: self.epoch,
            first_sequence: queue.first_sequence,
        };
        let batch = encode_producer_batch(&header, producer, &records)
            .map_err(|_| ClientError::Invalid("a record exceeds 2 GiB".into()))?;
        Ok(Batch { count, bytes: batch.into() })
    }
}

/// Sends the batches of some partitions to their leader, and returns their base offsets.
async fn send_batches(
    client: &Client,
    leader: Endpoint,
    partitions: Vec<TopicPartition>,
    batches: &BTreeMap<TopicPartition, Batch>,
) -> Result<Results<TopicPartition, i64>> {
    let entries = partitions.iter().map(|partition| {
        let batch = batches.get(partition).map(|batch| batch.bytes.clone());
        (
            partition,
            PartitionProduceData::default().with_index(partition.partition).with_records(batch),
        )
    });
    let topics = by_topic(entries).map(|(name, entries)| {
        TopicProduceData::default().with_name(name).with_partition_data(entries)
    });
    let request = ProduceRequest::default()
        .with_acks(ACKS_ALL)
        .with_timeout_ms(client.broker_timeout_ms())
        .with_topic_data(topics.collect());

    let response = client.send_to(&leader, &request).await?;
    if response.throttle_time_ms > 0 {
        client.throttle(Duration::from_millis(response.throttle_time_ms.unsigned_abs().into()));
    }

    let mut results = Results::new();
    for topic in response.responses {
        for result in topic.partition_responses {
            let first_record = result.record_errors.first();
            let message = first_record.and_then(|error| error.batch_index_error_message.as_ref());
            let message = message.or(result.error_message.as_ref());
            let checked = check(result.error_code, message, || Subject::topic(&topic.name));
            let partition = TopicPartition::new(&topic.name, result.index);
            results.insert(partition, checked.map(|()| result.base_offset));
        }
    }
    Ok(results)
}
