//! Reading records: single fetches, and a consumer that keeps a fetch in flight at each leader.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError::{
    NotLeaderOrFollower, UnknownTopicId, UnknownTopicOrPartition,
};
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use straum_engine::{AbortedTransaction, Payload};
use straum_protocol::aborted::AbortedBatchFilter;
use straum_protocol::batch::{
    BatchHeader, has_valid_checksum, is_control, is_empty, read_header, split_batches,
};
use straum_protocol::record_content::RecordContent;
use straum_protocol::records::{Decompressor, RecordIter};
use tokio::task::JoinSet;
use tokio::time::sleep;
use uuid::Uuid;

use super::connection::Endpoint;
use super::error::{ClientError, Result, Subject, check};
use super::groups::Offsets;
use super::offsets::IsolationLevel;
use super::topics::Topic;
use super::{Client, MAX_BACKOFF, Results, Routed, TopicPartition, by_topic};

/// The size limit of a fetch response's records, in bytes. The first batch may exceed it.
const MAX_FETCH_BYTES: i32 = 4 * 1024 * 1024;

/// The time that a consumer's fetch waits for records, as in Kafka (`fetch.max.wait.ms`).
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The time for which a single fetch waits for a quota before it fails.
const MAX_THROTTLE: Duration = Duration::from_secs(2);

/// The pause before a consumer's next fetch, after a fetch has failed.
const FETCH_BACKOFF: Duration = Duration::from_millis(100);

/// Topic ids by name. Newer brokers are asked by id, and never mistake a recreated topic for the
/// deleted one (KIP-516).
type TopicIds = BTreeMap<String, Uuid>;

/// The record batches that one fetch returned for a partition.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset that was asked for. The first batch may start before it.
    pub fetch_offset: i64,
    /// The batches. The last one may be truncated.
    pub batches: Bytes,
    /// The aborted transactions among the batches, whose records are skipped.
    pub aborted: Vec<AbortedTransaction>,
}

/// A consumed record.
#[derive(Clone, Debug)]
pub struct Record<'a> {
    /// The offset.
    pub offset: i64,
    /// The timestamp in Unix milliseconds, or -1.
    pub timestamp_ms: i64,
    /// The id of the idempotent producer that wrote the record.
    pub producer_id: Option<u64>,
    /// The encoded size of the content, in bytes.
    pub size_bytes: usize,
    /// The key, value and headers.
    pub content: RecordContent<'a>,
}

/// A batch that is corrupt, or too large to decompress.
#[derive(Clone, Debug)]
pub struct UnreadableBatch {
    /// The offsets of the batch.
    pub offsets: Range<i64>,
    /// What is wrong with the batch.
    pub error: ClientError,
}

impl Fetched {
    fn new(partition: TopicPartition, fetch_offset: i64, data: PartitionData) -> Result<Self> {
        check(data.error_code, None, || Subject::partition(&partition))?;
        let aborted =
            data.aborted_transactions.iter().flatten().map(|aborted| AbortedTransaction {
                producer: aborted.producer_id.cast_unsigned(),
                first_offset: aborted.first_offset.cast_unsigned(),
            });
        let aborted = aborted.collect();
        let batches = data.records.unwrap_or_default();
        Ok(Self { partition, fetch_offset, batches, aborted })
    }

    /// Returns the offset after the last complete batch, or the fetch offset if there is none.
    pub(crate) fn next_offset(&self) -> i64 {
        let ends = split_batches(&self.batches).map(|(offsets, _)| offsets.end.cast_signed());
        ends.fold(self.fetch_offset, i64::max)
    }

    /// Calls `visit` for each record from the fetch offset on, except those of aborted
    /// transactions. Returns the offset of the record at which it breaks, or else the offset
    /// at which the next fetch starts.
    ///
    /// # Errors
    /// Fails at a batch that is corrupt, or decompresses to more than `max_batch_bytes`.
    pub fn visit_records(
        &self,
        max_batch_bytes: usize,
        visit: impl FnMut(Record<'_>) -> ControlFlow<()>,
    ) -> Result<i64> {
        let decompress =
            |header, batch| Decompressor::new(max_batch_bytes).decompress(&header, batch);
        let visited = self.visit_records_with(decompress, visit);
        visited.map_err(|batch| batch.error)
    }

    /// Like [`visit_records`](Self::visit_records), but the caller decompresses each batch.
    ///
    /// # Errors
    /// Fails if a batch is corrupt, or too large to decompress.
    pub fn visit_records_with<'a>(
        &'a self,
        decompress: impl Fn(BatchHeader, &'a [u8]) -> io::Result<Cow<'a, [u8]>>,
        mut visit: impl FnMut(Record<'_>) -> ControlFlow<()>,
    ) -> std::result::Result<i64, UnreadableBatch> {
        let mut aborted = AbortedBatchFilter::new(self.aborted.clone());
        for (offsets, bytes) in split_batches(&self.batches) {
            let unreadable = |reason: &str| {
                let subject = Subject::partition(&self.partition);
                let offset = offsets.start;
                let line = format!("{subject}: the batch at offset {offset} {reason}");
                UnreadableBatch {
                    offsets: offset.cast_signed()..offsets.end.cast_signed(),
                    error: ClientError::Invalid(line),
                }
            };
            if !has_valid_checksum(bytes) {
                return Err(unreadable("is corrupt, or in a message format before Kafka 0.11"));
            }
            let count = u32::try_from(offsets.end - offsets.start).unwrap_or(u32::MAX);
            let payload = Payload { offset: offsets.start, count, time_ms: 0, bytes };
            if aborted.is_aborted(&payload) || is_control(bytes) || is_empty(bytes) {
                continue;
            }

            let header = read_header(bytes).ok_or_else(|| unreadable("has an invalid header"))?;
            let body = decompress(header, bytes)
                .map_err(|error| unreadable(&format!("cannot be decompressed: {error}")))?;
            let producer_id = header.producer.map(|producer| producer.id);
            let mut records = RecordIter::new(header, &body);
            for _ in 0..header.count {
                let record = records.next().ok_or_else(|| unreadable("has a malformed record"))?;
                let offset = offsets.start.cast_signed().saturating_add(record.offset_delta.into());
                let timestamp_ms = record.time_ms;
                let size_bytes = record.content.len();
                if let Some(content) = RecordContent::parse(record.content)
                    && offset >= self.fetch_offset
                    && visit(Record { offset, timestamp_ms, producer_id, size_bytes, content })
                        .is_break()
                {
                    return Ok(offset);
                }
            }
        }
        Ok(self.next_offset())
    }
}

impl Client {
    /// Fetches once from each partition at its offset, without waiting for new records. A leader
    /// returns about 4 MiB in all, so a partition that has records may still get none. Fails if
    /// a quota would delay it by more than two seconds.
    pub async fn fetch(
        &self,
        offsets: &Offsets,
        isolation: IsolationLevel,
    ) -> Results<TopicPartition, Fetched> {
        let partitions: Vec<_> = offsets.keys().cloned().collect();
        self.route(partitions, |leader, partitions| async move {
            let ids = self.cached_topic_ids(&partitions);
            let with_offset = |partition: &TopicPartition| (partition.clone(), offsets[partition]);
            let offsets: Vec<_> = partitions.iter().map(with_offset).collect();
            self.fetch_from(&leader, &offsets, &ids, isolation, Duration::ZERO, MAX_THROTTLE).await
        })
        .await
    }

    /// Returns the ids of the partitions' topics. A topic that is not cached gets the nil id.
    fn cached_topic_ids(&self, partitions: &[TopicPartition]) -> TopicIds {
        let state = self.state();
        let ids = partitions.iter().map(|TopicPartition { topic, .. }| {
            let id = state.topics.get(topic).map(|routes| routes.id);
            (topic.clone(), id.unwrap_or_default())
        });
        ids.collect()
    }

    /// Fetches once from a leader. If a quota rejects the fetch, it is repeated, until the waits
    /// would add up to more than `max_throttle`.
    async fn fetch_from(
        &self,
        leader: &Endpoint,
        offsets: &[(TopicPartition, i64)],
        ids: &TopicIds,
        isolation: IsolationLevel,
        max_wait: Duration,
        mut max_throttle: Duration,
    ) -> Result<Results<TopicPartition, Fetched>> {
        let entries = offsets.iter().map(|(partition, offset)| {
            let entry = FetchPartition::default().with_partition(partition.partition);
            (partition, entry.with_fetch_offset(*offset).with_partition_max_bytes(MAX_FETCH_BYTES))
        });
        let topics = by_topic(entries).map(|(name, entries)| {
            let id = ids.get(&**name).copied().unwrap_or_default();
            FetchTopic::default().with_topic(name).with_topic_id(id).with_partitions(entries)
        });
        let request = FetchRequest::default()
            .with_max_wait_ms(i32::try_from(max_wait.as_millis()).unwrap_or(i32::MAX))
            .with_min_bytes(1)
            .with_max_bytes(MAX_FETCH_BYTES)
            .with_isolation_level(isolation as i8)
            .with_topics(topics.collect());

        let mut response = self.send_to(leader, &request).await?;
        while response.throttle_time_ms > 0 && response.responses.is_empty() {
            let throttle = Duration::from_millis(response.throttle_time_ms.unsigned_abs().into());
            max_throttle = max_throttle.checked_sub(throttle).ok_or_else(|| {
                let seconds = throttle.as_secs() + 1;
                let reason = format!("the consumer_byte_rate quota is used up for {seconds} s");
                ClientError::Invalid(reason)
            })?;
            sleep(throttle).await;
            response = self.send_to(leader, &request).await?;
        }
        check(response.error_code, None, || Subject::new("fetch"))?;

        let offsets: Offsets = offsets.iter().cloned().collect();
        let mut results = Results::new();
        for topic in response.responses {
            // Newer versions of the response have the topic's id instead of its name.
            let by_id = ids.iter().find(|(_, id)| topic.topic.is_empty() && **id == topic.topic_id);
            let name = by_id.map_or(&**topic.topic, |(name, _)| name);
            for data in topic.partitions {
                let partition = TopicPartition::new(name, data.partition_index);
                if let Some(offset) = offsets.get(&partition) {
                    results.insert(partition.clone(), Fetched::new(partition, *offset, data));
                }
            }
        }
        Ok(results)
    }
}

/// A completed fetch.
#[derive(Debug)]
struct Completion {
    leader: Endpoint,
    /// The partitions that were asked for.
    partitions: Vec<TopicPartition>,
    response: Result<Results<TopicPartition, Fetched>>,
}

/// A consumer of explicitly assigned partitions of one topic.
#[derive(Debug)]
pub struct Consumer {
    client: Client,
    topic: Topic,
    isolation: IsolationLevel,
    /// The offset to fetch next in each partition.
    positions: Offsets,
    fetches: JoinSet<Completion>,
    /// The partitions of the fetch in flight at each leader.
    in_flight: BTreeMap<Endpoint, Vec<TopicPartition>>,
    /// Whether the last fetch failed, so that the next one backs off.
    has_failed: bool,
}

impl Consumer {
    /// Creates a consumer that reads each partition from its offset on.
    pub fn new(
        client: &Client,
        topic: &Topic,
        positions: Offsets,
        isolation: IsolationLevel,
    ) -> Self {
        Self {
            client: client.clone(),
            topic: topic.clone(),
            isolation,
            positions,
            fetches: JoinSet::new(),
            in_flight: BTreeMap::new(),
            has_failed: false,
        }
    }

    /// Waits for the next fetch response, which may be empty. The following fetch runs while the
    /// caller processes this one. Never returns if there are no partitions. This is cancel safe.
    ///
    /// # Errors
    /// Fails if a partition cannot be read. After a [transient](Client::is_transient) error, the
    /// consumer can be polled again. After `OFFSET_OUT_OF_RANGE`, it must be replaced.
    pub async fn poll(&mut self) -> Result<Vec<Fetched>> {
        let unlocated = self.locate().await;
        if let Some(routes) = self.client.state().topics.get(&self.topic.name) {
            self.topic.check_id(routes.id)?;
        }
        self.start_fetches();
        let Completion { leader, partitions, response } =
            match (self.fetches.join_next().await, &unlocated) {
                (Some(Ok(completion)), _) => completion,
                (Some(Err(error)), _) => return Err(ClientError::Invalid(error.to_string())),
                (None, Some(error)) => {
                    sleep(MAX_BACKOFF).await;
                    return Err(error.clone());
                }
                (None, None) => return std::future::pending().await,
            };
        self.in_flight.remove(&leader);

        // Of several errors, the first that a retry would not cure is reported.
        let mut fetched = Vec::new();
        let mut error = response.as_ref().err().cloned();
        for result in response.into_iter().flat_map(Results::into_values) {
            match result {
                Ok(data) if data.batches.is_empty() => {}
                Ok(data) => fetched.push(data),
                Err(next_error) if error.as_ref().is_none_or(ClientError::may_be_misrouted) => {
                    error = Some(next_error);
                }
                Err(_) => {}
            }
        }
        self.has_failed = error.is_some();
        if let Some(error) = error {
            for partition in &partitions {
                partition.forget(&mut self.client.state());
            }
            // A leader change needs no report, and metadata tells whether a topic was deleted.
            let is_routine = matches!(
                error.code(),
                Some(NotLeaderOrFollower | UnknownTopicId | UnknownTopicOrPartition)
            );
            if !is_routine && (fetched.is_empty() || !error.is_retriable()) {
                return Err(error);
            }
        }
        if let Some(error) = unlocated.filter(|_| fetched.is_empty()) {
            return Err(error);
        }

        for data in &fetched {
            self.positions.insert(data.partition.clone(), data.next_offset());
        }
        self.start_fetches();
        Ok(fetched)
    }

    /// Looks up the leaders that are not cached. Returns the error of a partition that has none.
    async fn locate(&self) -> Option<ClientError> {
        let partitions = self.positions.keys().cloned().collect();
        TopicPartition::locate(&self.client, partitions).await.into_values().find_map(Result::err)
    }

    /// Starts a fetch at each cached leader that has none in flight.
    fn start_fetches(&mut self) {
        let busy: BTreeSet<_> = self.in_flight.values().flatten().collect();
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for (partition, offset) in
            self.positions.iter().filter(|(partition, _)| !busy.contains(partition))
        {
            let leader = self.client.state().leader(partition);
            if let Some(leader) = leader.filter(|leader| !self.in_flight.contains_key(leader)) {
                by_leader.entry(leader).or_default().push((partition.clone(), *offset));
            }
        }
        for (leader, mut offsets) in by_leader {
            // The first partitions can fill the response, so take turns.
            let first = fastrand::usize(..offsets.len());
            offsets.rotate_left(first);
            let partitions: Vec<_> =
                offsets.iter().map(|(partition, _)| partition.clone()).collect();
            self.in_flight.insert(leader.clone(), partitions.clone());
            let client = self.client.clone();
            let isolation = self.isolation;
            let has_failed = self.has_failed;
            let ids = TopicIds::from([(self.topic.name.clone(), self.topic.id)]);
            self.fetches.spawn(async move {
                if has_failed {
                    sleep(FETCH_BACKOFF).await;
                }
                let max_wait = MAX_WAIT.min(client.inner.request_timeout / 2);
                let response = client
                    .fetch_from(&leader, &offsets, &ids, isolation, max_wait, Duration::MAX)
                    .await;
                Completion { leader, partitions, response }
            });
        }
    }
}
