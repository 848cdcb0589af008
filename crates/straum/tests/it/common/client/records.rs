//! Produces, fetches, looks up and deletes records.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{DeleteRecordsRequest, ProduceResponse};

use crate::common::{
    CONTROL, Client, DecodedRecord, TRANSACTIONAL, compressed_batch, decode_fetched, fetch_request,
    is_error, iter_batches, list_offsets_request, offset_after, produce_request, topic_name,
};

/// The `ListOffsets` timestamp that asks for the high watermark or the last stable offset.
pub(crate) const LATEST_TIMESTAMP: i64 = -1;
/// The `ListOffsets` timestamp that asks for the log start offset.
const EARLIEST_TIMESTAMP: i64 = -2;
/// The `ListOffsets` timestamp that asks for the record with the highest timestamp.
pub(crate) const MAX_TIMESTAMP: i64 = -3;

/// The isolation level that returns all records.
pub(crate) const READ_UNCOMMITTED: i8 = 0;
/// The isolation level that stops at the first open transaction.
const READ_COMMITTED: i8 = 1;

/// The result of a `Fetch` of one partition.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Fetched {
    pub(crate) error_code: i16,
    pub(crate) high_watermark: i64,
    /// Encoded record batches.
    pub(crate) records: Bytes,
}

/// The record that `ListOffsets` has found.
#[derive(Debug, PartialEq)]
pub(crate) struct ListedOffset {
    pub(crate) timestamp: i64,
    pub(crate) offset: i64,
}

impl ListedOffset {
    /// No record matches.
    pub(crate) const NONE: Self = Self { timestamp: -1, offset: -1 };
}

/// Where a partition ends for each isolation level.
#[derive(Debug, PartialEq)]
pub(crate) struct EndOffsets {
    pub(crate) last_stable: i64,
    pub(crate) high_watermark: i64,
}

/// What compaction tests compare of a record.
#[derive(Debug, PartialEq)]
pub(crate) struct KeyedRecord {
    pub(crate) offset: u64,
    /// Empty if the record has no key.
    pub(crate) key: String,
    pub(crate) value: Option<String>,
}

pub(crate) fn keyed_record(offset: u64, key: &str, value: Option<&str>) -> KeyedRecord {
    KeyedRecord { offset, key: key.into(), value: value.map(str::to_owned) }
}

impl Client {
    /// Produces a batch. Like a real client, auto-creates a missing topic with a `Metadata`
    /// request.
    pub(crate) async fn produce(&mut self, topic: &str, batch: Bytes) -> PartitionProduceResponse {
        let produced = self.produce_to_existing(topic, batch.clone()).await;
        if !is_error(produced.error_code, ResponseError::UnknownTopicOrPartition) {
            return produced;
        }
        self.at_version(9).metadata(topic, true).await;
        self.produce_to_existing(topic, batch).await
    }

    /// Produces a batch without auto-creating the topic.
    pub(crate) async fn produce_to_existing(
        &mut self,
        topic: &str,
        batch: Bytes,
    ) -> PartitionProduceResponse {
        let mut produced = self.produce_batches(topic, vec![(0, batch)]).await;
        produced.responses.remove(0).partition_responses.remove(0)
    }

    /// Produces `(partition, batch)` pairs in one request, without auto-creating the topic.
    pub(crate) async fn produce_batches(
        &mut self,
        topic: &str,
        batches: Vec<(i32, Bytes)>,
    ) -> ProduceResponse {
        self.request(&produce_request(topic, batches), 9).await
    }

    /// Produces one batch of `(key, value)` records, and returns its base offset.
    pub(crate) async fn produce_keyed(
        &mut self,
        topic: &str,
        records: &[(&str, Option<&str>)],
    ) -> i64 {
        let records: Vec<_> = records.iter().map(|(key, value)| (5, Some(*key), *value)).collect();
        let produced = self.produce(topic, compressed_batch(0, &records)).await;
        assert_eq!(produced.error_code, 0);
        produced.base_offset
    }

    /// Sends one `Fetch` from `offset`, without waiting for records.
    pub(crate) async fn fetch(&mut self, topic: &str, offset: i64) -> Fetched {
        let partition = self.fetch_partition(topic, READ_UNCOMMITTED, offset).await;
        Fetched {
            error_code: partition.error_code,
            high_watermark: partition.high_watermark,
            records: partition.records.unwrap_or_default(),
        }
    }

    /// Like [`Self::fetch`], but with an isolation level, and returns all fields of the response.
    pub(crate) async fn fetch_partition(
        &mut self,
        topic: &str,
        isolation_level: i8,
        offset: i64,
    ) -> PartitionData {
        let request = fetch_request(topic, &[0], offset).with_isolation_level(isolation_level);
        self.request(&request, 11).await.responses.remove(0).partitions.remove(0)
    }

    /// Reads from `offset` to the end. Like a consumer, it resumes after the last offset of each
    /// batch.
    pub(crate) async fn read_from(&mut self, topic: &str, offset: u64) -> Vec<DecodedRecord> {
        let mut consumed = Vec::new();
        let mut next = offset;
        loop {
            let fetched = self.fetch(topic, next.cast_signed()).await;
            assert_eq!(fetched.error_code, 0);
            if next == fetched.high_watermark.cast_unsigned() {
                return consumed;
            }
            let records = decode_fetched(&fetched.records).into_iter();
            consumed.extend(records.filter(|record| record.offset >= next));
            next = offset_after(iter_batches(&fetched.records).last().unwrap()).cast_unsigned();
        }
    }

    /// Reads from offset 0 to the end.
    pub(crate) async fn read_all(&mut self, topic: &str) -> Vec<KeyedRecord> {
        let keyed = |DecodedRecord { offset, key, value, .. }| KeyedRecord {
            offset,
            key: key.unwrap_or_default(),
            value,
        };
        self.read_from(topic, 0).await.into_iter().map(keyed).collect()
    }

    /// Returns the values that a `read_committed` consumer sees, filtering aborted transactions as
    /// the Java consumer does.
    pub(crate) async fn read_committed(&mut self, topic: &str) -> Vec<String> {
        let mut values = Vec::new();
        let mut next = 0;
        loop {
            let partition = self.fetch_partition(topic, READ_COMMITTED, next).await;
            if next == partition.last_stable_offset {
                return values;
            }
            let mut aborted = partition.aborted_transactions.unwrap_or_default();
            let mut aborted_producers = Vec::new();
            for batch in iter_batches(&partition.records.unwrap_or_default()) {
                let offset = i64::from_be_bytes(batch[..8].try_into().unwrap());
                let attributes = i16::from_be_bytes(batch[21..23].try_into().unwrap());
                let producer = i64::from_be_bytes(batch[43..51].try_into().unwrap());

                let started =
                    aborted.extract_if(.., |transaction| transaction.first_offset <= offset);
                aborted_producers.extend(started.map(|transaction| *transaction.producer_id));
                if attributes & CONTROL != 0 {
                    aborted_producers.retain(|id| *id != producer);
                } else if !aborted_producers.contains(&producer) || attributes & TRANSACTIONAL == 0
                {
                    let records = decode_fetched(batch).into_iter();
                    values.extend(records.map(|record| record.value.unwrap()));
                }
                next = offset_after(batch);
            }
        }
    }

    /// Sends `ListOffsets` for the first record at or after a timestamp, or for a sentinel such as
    /// [`MAX_TIMESTAMP`].
    pub(crate) async fn list_offset(&mut self, topic: &str, timestamp: i64) -> ListedOffset {
        let response = self.request(&list_offsets_request(topic, &[0], timestamp), 7).await;
        let found = &response.topics[0].partitions[0];
        assert_eq!(found.error_code, 0);
        ListedOffset { timestamp: found.timestamp, offset: found.offset }
    }

    /// Returns the log start offset.
    pub(crate) async fn earliest_offset(&mut self, topic: &str) -> i64 {
        self.list_offset(topic, EARLIEST_TIMESTAMP).await.offset
    }

    /// Sends `ListOffsets` for the latest offset in both isolation levels.
    pub(crate) async fn end_offsets(&mut self, topic: &str) -> EndOffsets {
        EndOffsets {
            last_stable: self.latest_offset(topic, READ_COMMITTED).await,
            high_watermark: self.latest_offset(topic, READ_UNCOMMITTED).await,
        }
    }

    async fn latest_offset(&mut self, topic: &str, isolation_level: i8) -> i64 {
        let request = list_offsets_request(topic, &[0], LATEST_TIMESTAMP);
        let response = self.request(&request.with_isolation_level(isolation_level), 7).await;
        response.topics[0].partitions[0].offset
    }

    /// Deletes the records before an offset, or all records for -1. Returns the new log start
    /// offset, or the error code.
    pub(crate) async fn delete_records(&mut self, topic: &str, before: i64) -> Result<i64, i16> {
        let partition = DeleteRecordsPartition::default().with_offset(before);
        let topic = DeleteRecordsTopic::default().with_name(topic_name(topic));
        let topic = topic.with_partitions(vec![partition]);
        let request = DeleteRecordsRequest::default().with_topics(vec![topic]);
        let deleted = self.request(&request, 2).await.topics.remove(0).partitions.remove(0);
        if deleted.error_code == 0 {
            return Ok(deleted.low_watermark);
        }
        assert_eq!(deleted.low_watermark, -1);
        Err(deleted.error_code)
    }
}
