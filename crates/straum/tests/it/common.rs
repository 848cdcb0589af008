//! Shared test helpers: an in-process broker, and a client that talks to it over an in-memory pipe
//! using the codecs of `kafka-protocol`.

use std::io::ErrorKind;
use std::iter;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{
    ApiVersionsRequest, CreateTopicsRequest, FetchRequest, GroupId, ListOffsetsRequest,
    MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, RequestHeader,
    ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum_broker::api::server::ServerState;
use straum_broker::api::session::Session;
use straum_broker::broker::handle::{BrokerExitReceiver, BrokerHandle};
use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::limits::connections::Connection;
use straum_broker::metadata::acls::AclOptions;
use straum_broker::metadata::clients;
use straum_broker::metadata::registers::{ACLS_ENFORCED, set_register};
use straum_broker::metrics::Metrics;
use straum_broker::net::connection;
use straum_broker::net::listener::{ListenerConfig, anonymous_client};
use straum_engine::{Engine, OpenError, system};
use straum_protocol::batch::read_header;
use straum_protocol::compression::Codec;
use straum_protocol::records::{RecordIter, decompress, put_record};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};

pub(crate) fn start_server(
    engine: Engine,
    options: BrokerOptions,
) -> (Arc<ServerState>, BrokerExitReceiver) {
    let broker = Broker::standalone(engine, options, system::now()).unwrap();
    let metrics = Metrics::default();
    let (broker, exit) = BrokerHandle::start(broker, metrics.clone()).unwrap();
    (Arc::new(ServerState::new(broker, metrics, 100)), exit)
}

/// Starts a standalone in-memory broker.
pub(crate) fn in_memory_server() -> Arc<ServerState> {
    start_server(Engine::in_memory(), BrokerOptions::default()).0
}

pub(crate) fn super_user(principal: &str) -> AclOptions {
    AclOptions { super_users: [principal.to_owned()].into(), ..AclOptions::default() }
}

/// Starts a broker as if with `--super-user`, and with `--acls` if `enforce_acls` is set.
pub(crate) fn server_with_super_user(principal: &str, enforce_acls: bool) -> Arc<ServerState> {
    let options = BrokerOptions {
        acl_options: super_user(principal),
        enforce_acls,
        ..BrokerOptions::default()
    };
    start_server(Engine::in_memory(), options).0
}

/// Enforces ACLs cluster-wide from now on.
pub(crate) async fn enforce_acls(server: &ServerState) {
    server.broker.propose(set_register(ACLS_ENFORCED, b"").into()).await.unwrap();
}

/// Returns the log name of a topic's partition 0.
pub(crate) fn partition_log_name(server: &ServerState, topic: &str) -> String {
    server.broker.image().topic(topic).unwrap().log_name(0).unwrap().to_owned()
}

/// A journal segment size small enough that most records end up in sorted segments.
const SMALL_SEGMENT_BYTES: u32 = 16 * 1024;

/// Returns whether the first batch in partition 0 of a topic exists and is no longer in memory.
pub(crate) async fn is_cold(server: &ServerState, topic: &str) -> bool {
    let log = partition_log_name(server, topic);
    let read = server.broker.read(move |broker| {
        broker.engine().read(&log, 0, 1, &mut straum_engine::ReadBudget::new(1, 0))
    });
    read.await.unwrap().is_some_and(|read| !read.is_size_known())
}

/// A broker with a temporary data directory, and a client connected to it.
pub(crate) struct OnDiskBroker {
    dir: TempDir,
    segment_bytes: u32,
    running: Option<(Arc<ServerState>, BrokerExitReceiver)>,
    pub(crate) client: Client,
}

impl OnDiskBroker {
    pub(crate) fn new() -> Self {
        Self::with_segment_bytes(SMALL_SEGMENT_BYTES)
    }

    /// Starts a broker with this journal segment size. A segment must fit the largest single write.
    pub(crate) fn with_segment_bytes(segment_bytes: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let running = open_broker(dir.path(), segment_bytes);
        let client = Client::new(&running.0);
        Self { dir, segment_bytes, running: Some(running), client }
    }

    /// Stops the broker and starts a new one on the same data directory.
    pub(crate) async fn restart(&mut self) {
        let (server, exit) = self.running.take().unwrap();
        server.shut_down().await;
        drop(server);
        self.client.stream.shutdown().await.ok();
        exit.await.unwrap().unwrap();
        let running = open_broker(self.dir.path(), self.segment_bytes);
        self.client = Client::new(&running.0);
        self.running = Some(running);
    }

    /// Flips a bit in the byte that follows the first occurrence of `marker` in the data files.
    pub(crate) fn corrupt_byte_after(&self, marker: &[u8]) {
        let files = std::fs::read_dir(self.dir.path()).unwrap();
        let mut files: Vec<_> = files.map(|entry| entry.unwrap().path()).collect();
        files.sort_unstable();
        let find_marker = |path: &PathBuf| {
            let bytes = std::fs::read(path).unwrap();
            let position = bytes.windows(marker.len()).position(|bytes| bytes == marker)?;
            Some((path.clone(), bytes, position))
        };
        let (path, mut bytes, position) = files.iter().find_map(find_marker).unwrap();
        bytes[position + marker.len()] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }

    pub(crate) fn server(&self) -> &Arc<ServerState> {
        &self.running.as_ref().unwrap().0
    }
}

/// Opens a broker on a data directory. Retries while the directory is locked, because a process
/// that another test is spawning can briefly inherit the lock.
pub(crate) fn open_broker(
    dir: &std::path::Path,
    segment_bytes: u32,
) -> (Arc<ServerState>, BrokerExitReceiver) {
    loop {
        let options = straum_engine::Options::default().create(true).segment_bytes(segment_bytes);
        match options.open(dir) {
            Err(OpenError::Io { error, .. }) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(Duration::from_millis(1));
            }
            opened => {
                let options = BrokerOptions { data_dir: dir.into(), ..BrokerOptions::default() };
                return start_server(opened.unwrap().0, options);
            }
        }
    }
}

/// A connection to a broker: an in-memory pipe or a socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Client {
    stream: Box<dyn Stream>,
    correlation_id: i32,
    pub(crate) id: &'static str,
}

/// Encodes a request as a length-prefixed frame.
pub(crate) fn encode_frame<Q: Request>(request: &Q, version: i16, correlation_id: i32) -> BytesMut {
    encode_frame_as("test", request, version, correlation_id)
}

fn encode_frame_as<Q: Request>(
    client_id: &'static str,
    request: &Q,
    version: i16,
    correlation_id: i32,
) -> BytesMut {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_static_str(client_id)));
    let mut body = BytesMut::new();
    header.encode(&mut body, Q::header_version(version)).unwrap();
    request.encode(&mut body, version).unwrap();
    let mut frame = BytesMut::new();
    frame.put_i32(body.len().try_into().unwrap());
    frame.put_slice(&body);
    frame
}

impl Client {
    pub(crate) fn new(server: &Arc<ServerState>) -> Self {
        Self::with_session(server, Session::new)
    }

    /// Connects a client that is already authenticated as `principal`.
    pub(crate) fn authenticated_as(server: &Arc<ServerState>, principal: &'static str) -> Self {
        let principal = StrBytes::from_static_str(principal);
        Self::with_session(server, |client| Session::new(clients::Client { principal, ..client }))
    }

    /// Connects an authenticated client from another host than all others.
    pub(crate) fn on_other_host(server: &Arc<ServerState>, principal: &'static str) -> Self {
        let principal = str_bytes(principal);
        let host = str_bytes("/127.0.0.9");
        Self::with_session(server, |client| {
            Session::new(clients::Client { principal, host, ..client })
        })
    }

    /// Connects a client as the console does.
    pub(crate) fn of_console(server: &Arc<ServerState>) -> Self {
        let listener = clients::CONSOLE_LISTENER;
        Self::with_session(server, |client| Session::new(clients::Client { listener, ..client }))
    }

    /// Connects a client as the console does for a user who has signed in.
    pub(crate) fn of_console_user(server: &Arc<ServerState>, user: &str) -> Self {
        let principal = str_bytes(&format!("User:{user}"));
        let console_user_id = server.broker.image().users().user_id(user);
        Self::with_session(server, |client| Session {
            console_user_id,
            ..Session::new(clients::Client { principal, ..client })
        })
    }

    /// Connects a client that must authenticate first.
    pub(crate) fn unauthenticated(server: &Arc<ServerState>) -> Self {
        Self::with_session(server, Session::unauthenticated)
    }

    /// Waits for a free slot for unauthenticated connections, then connects a client that must
    /// authenticate first.
    pub(crate) async fn unauthenticated_with_slot(server: &Arc<ServerState>) -> Self {
        let (connection, _) = Connection::new([127, 0, 0, 1].into());
        let slot = server.auth.unauthenticated.acquire(&connection).await;
        Self::with_session(server, |client| Session {
            slot: Some(slot),
            ..Session::unauthenticated(client)
        })
    }

    fn with_session(
        server: &Arc<ServerState>,
        session: impl FnOnce(clients::Client) -> Session,
    ) -> Self {
        let (stream, server_end) = duplex(1 << 20);
        let server = Arc::clone(server);
        let address = "127.0.0.1:1".parse().unwrap();
        let advertised = Some(("broker.example".into(), 9092));
        let listener = ListenerConfig { advertised, ..ListenerConfig::default() };
        let session = session(anonymous_client(&listener, address, address));
        tokio::spawn(async move {
            connection::serve(&server, tokio::io::split(server_end), session).await.ok();
        });
        Self::from_stream(stream)
    }

    pub(crate) fn from_stream(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), correlation_id: 0, id: "test" }
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Connects a client that must authenticate within `timeout_ms`.
    pub(crate) fn unauthenticated_with_timeout(server: &Arc<ServerState>, timeout_ms: u64) -> Self {
        Self::with_session(server, |client| {
            let mut session = Session::unauthenticated(client);
            let authentication = session.sasl.as_mut().unwrap();
            authentication.deadline =
                tokio::time::Instant::now() + Duration::from_millis(timeout_ms);
            session
        })
    }

    /// Sends `bytes` repeatedly, without reading, until the connection closes.
    pub(crate) async fn flood(&mut self, bytes: &[u8]) {
        while self.stream.write_all(bytes).await.is_ok() {}
    }

    /// Sends bytes, ignoring the error if the broker closes the connection first.
    pub(crate) async fn send_ignoring_errors(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.ok();
    }

    /// Returns the next response without its length prefix, or `None` if the connection was closed.
    pub(crate) async fn receive(&mut self) -> Option<Bytes> {
        let length = self.stream.read_i32().await.ok()?;
        let mut response = vec![0; length.try_into().unwrap()];
        self.stream.read_exact(&mut response).await.ok()?;
        Some(response.into())
    }

    /// Closes the connection, and waits until the broker has closed it too.
    pub(crate) async fn close(mut self) {
        self.stream.shutdown().await.unwrap();
        assert_eq!(self.receive().await, None);
    }

    /// Reads and discards `bytes` bytes. Returns `false` if the connection closes first.
    pub(crate) async fn discard_bytes(&mut self, bytes: usize) -> bool {
        self.stream.read_exact(&mut vec![0; bytes]).await.is_ok()
    }

    pub(crate) async fn call<Q: Request>(&mut self, request: &Q, version: i16) -> Q::Response {
        self.try_call(request, version).await.unwrap()
    }

    /// Sends a request and returns its response, or `None` if the connection was closed.
    pub(crate) async fn try_call<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
    ) -> Option<Q::Response> {
        self.correlation_id += 1;
        let frame = encode_frame_as(self.id, request, version, self.correlation_id);
        self.send_ignoring_errors(&frame).await;
        let mut body = self.receive().await?;
        let header =
            ResponseHeader::decode(&mut body, Q::Response::header_version(version)).unwrap();
        assert_eq!(header.correlation_id, self.correlation_id);
        let response = Q::Response::decode(&mut body, version).unwrap();
        assert!(body.is_empty(), "{} trailing bytes", body.len());
        Some(response)
    }

    pub(crate) async fn create_topic(
        &mut self,
        topic: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) {
        let config = |(name, value): &(&str, &str)| {
            CreatableTopicConfig::default()
                .with_name(str_bytes(name))
                .with_value(Some(str_bytes(value)))
        };
        let topic = CreatableTopic::default()
            .with_name(topic_name(topic))
            .with_num_partitions(partitions)
            .with_replication_factor(3)
            .with_configs(configs.iter().map(config).collect());
        let created = self.call(&CreateTopicsRequest::default().with_topics(vec![topic]), 7).await;
        assert_eq!(created.topics[0].error_code, 0, "{created:?}");
    }

    /// Produces a batch to partition 0. Like a real client, auto-creates a missing topic with a
    /// `Metadata` request.
    pub(crate) async fn produce(&mut self, topic: &str, batch: Bytes) -> PartitionProduceResponse {
        let produced = self.produce_to_existing(topic, batch.clone()).await;
        if produced.error_code != ResponseError::UnknownTopicOrPartition.code() {
            return produced;
        }
        let topic_request = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        self.call(&MetadataRequest::default().with_topics(Some(vec![topic_request])), 9).await;
        self.produce_to_existing(topic, batch).await
    }

    /// Produces a batch to partition 0 of an existing topic.
    pub(crate) async fn produce_to_existing(
        &mut self,
        topic: &str,
        batch: Bytes,
    ) -> PartitionProduceResponse {
        let mut produced = self.call(&produce_request(topic, vec![(0, batch)]), 9).await;
        produced.responses.remove(0).partition_responses.remove(0)
    }

    /// Fetches partition 0 from `offset`. Returns the error code, the high watermark and the
    /// records.
    pub(crate) async fn fetch(&mut self, topic: &str, offset: i64) -> (i16, i64, Bytes) {
        let mut fetched = self.call(&fetch_request(topic, &[0], offset), 11).await;
        let partition = fetched.responses.remove(0).partitions.remove(0);
        (partition.error_code, partition.high_watermark, partition.records.unwrap_or_default())
    }
}

/// Decodes a hex string.
pub(crate) fn decode_hex(digits: &str) -> Vec<u8> {
    let byte = |index| u8::from_str_radix(&digits[index..index + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

pub(crate) fn str_bytes(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn topic_name(name: &str) -> TopicName {
    TopicName(str_bytes(name))
}

pub(crate) fn group_id(name: &str) -> GroupId {
    GroupId(str_bytes(name))
}

/// Returns a request for version 3 or later.
pub(crate) fn api_versions_request(name: &str, version: &str) -> ApiVersionsRequest {
    let request = ApiVersionsRequest::default().with_client_software_name(str_bytes(name));
    request.with_client_software_version(str_bytes(version))
}

pub(crate) fn produce_request(topic: &str, batches: Vec<(i32, Bytes)>) -> ProduceRequest {
    let data = |(index, batch)| {
        PartitionProduceData::default().with_index(index).with_records(Some(batch))
    };
    let data = batches.into_iter().map(data).collect();
    let topic = TopicProduceData::default().with_name(topic_name(topic)).with_partition_data(data);
    ProduceRequest::default().with_acks(-1).with_timeout_ms(1_000).with_topic_data(vec![topic])
}

pub(crate) fn fetch_request(topic: &str, partitions: &[i32], offset: i64) -> FetchRequest {
    let partition = |index: &i32| {
        let partition = FetchPartition::default().with_partition(*index).with_fetch_offset(offset);
        partition.with_partition_max_bytes(1 << 20)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic = FetchTopic::default().with_topic(topic_name(topic)).with_partitions(partitions);
    FetchRequest::default().with_max_bytes(1 << 20).with_min_bytes(0).with_topics(vec![topic])
}

/// Builds a `ListOffsets` request for a timestamp or a sentinel (-1 for latest, -2 for earliest).
pub(crate) fn list_offsets_request(
    topic: &str,
    partitions: &[i32],
    timestamp: i64,
) -> ListOffsetsRequest {
    let partition = |index: &i32| {
        ListOffsetsPartition::default().with_partition_index(*index).with_timestamp(timestamp)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic =
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions);
    ListOffsetsRequest::default().with_topics(vec![topic])
}

/// Builds an offset commit for partition 0 of topic `t`, from outside the group.
pub(crate) fn offset_commit_request(group: &str, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = OffsetCommitRequestTopic::default().with_name(topic_name("t"));
    let topic = topic.with_partitions(vec![partition]);
    OffsetCommitRequest::default().with_group_id(group_id(group)).with_topics(vec![topic])
}

/// Builds a request for the offset that group `g` has committed for partition 0 of topic `t`.
pub(crate) fn offset_fetch_request() -> OffsetFetchRequest {
    let topic = OffsetFetchRequestTopic::default().with_name(topic_name("t"));
    let topic = topic.with_partition_indexes(vec![0]);
    OffsetFetchRequest::default().with_group_id(group_id("g")).with_topics(Some(vec![topic]))
}

/// Splits fetched records into record batches.
pub(crate) fn iter_batches(mut records: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let length = i32::from_be_bytes(records.get(8..12)?.try_into().unwrap());
        let (batch, rest) = records.split_at(12 + usize::try_from(length).unwrap());
        records = rest;
        Some(batch)
    })
}

/// A batch's producer ID, producer epoch and base sequence.
pub(crate) type ProducerFields = (i64, i16, i32);

/// The producer fields of a non-idempotent producer.
pub(crate) const NON_IDEMPOTENT: ProducerFields = (-1, -1, -1);

/// Encodes `(timestamp_ms, key, value)` records as a batch. Follows Kafka's documentation rather
/// than reusing the broker's encoder.
pub(crate) fn batch(producer: ProducerFields, records: &[(i64, Option<&str>, &str)]) -> Bytes {
    let (times, body) = encode_records(records);
    batch_from_body(producer, records.len(), times, 0, &body)
}

/// Encodes `(timestamp_ms, key, value)` records, which may be tombstones, as a batch compressed
/// with `codec`.
pub(crate) fn compressed_batch(codec: i16, records: &[(i64, Option<&str>, Option<&str>)]) -> Bytes {
    let mut body = Vec::new();
    for (delta, (time, key, value)) in (0..).zip(records) {
        let mut content = Vec::new();
        for part in [key, value] {
            put_varint(part.map_or(-1, |part| part.len().try_into().unwrap()), &mut content);
            content.extend_from_slice(part.unwrap_or_default().as_bytes());
        }
        content.push(0); // No headers.
        put_record(time - records[0].0, delta, &content, &mut body);
    }
    let times = (records[0].0, records.iter().map(|record| record.0).max().unwrap());
    let batch = batch_from_body(NON_IDEMPOTENT, records.len(), times, 0, &body);
    Codec::from_id(codec).unwrap().recompress(&batch, &body).unwrap().into()
}

/// Decoded records, as `(offset, (timestamp_ms, key, value))`.
pub(crate) type DecodedRecords = Vec<(u64, (i64, Option<String>, Option<String>))>;

/// Decodes fetched batches, asserting that offsets strictly increase.
pub(crate) fn decode_fetched(fetched: &[u8]) -> DecodedRecords {
    let mut decoded = DecodedRecords::new();
    for batch in iter_batches(fetched) {
        let Some(header) = read_header(batch) else { continue }; // An empty batch.
        let base = u64::from_be_bytes(batch[..8].try_into().unwrap());
        let body = decompress(&header, batch).unwrap();
        let records: Vec<_> = RecordIter::new(header, &body).collect();
        assert_eq!(records.len(), header.count as usize);
        for record in records {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let mut value = record.content;
            let key = take_nullable_bytes(&mut value).map(text);
            let value = take_nullable_bytes(&mut value).map(text);
            assert_eq!((key.is_some(), value.is_some()), (record.key.is_some(), record.has_value));
            let offset = base + u64::from(record.offset_delta);
            assert!(decoded.last().is_none_or(|(last, _)| *last < offset), "{offset} {decoded:?}");
            decoded.push((offset, (record.time_ms, key, value)));
        }
    }
    decoded
}

/// Consumes a varint length, which must be below 8,192, and that many bytes. Returns `None` for
/// length -1.
fn take_nullable_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (prefix_bytes, length) = match **rest {
        [first, ..] if first < 0x80 => (1, usize::from(first)),
        [first, second, ..] => (2, usize::from(first & 0x7F) | usize::from(second) << 7),
        _ => panic!("missing length prefix"),
    };
    let (taken, remainder) =
        rest[prefix_bytes..].split_at(if length == 1 { 0 } else { length / 2 });
    *rest = remainder;
    (length != 1).then_some(taken)
}

/// Encodes records without compression. Returns the base and maximum timestamps, and the bytes.
pub(crate) fn encode_records(records: &[(i64, Option<&str>, &str)]) -> ((i64, i64), Vec<u8>) {
    let base_time = records.first().map_or(-1, |record| record.0);
    let mut body = Vec::new();
    for (delta, (time, key, value)) in records.iter().enumerate() {
        let mut record = vec![0];
        put_varint(time - base_time, &mut record);
        put_varint(delta.try_into().unwrap(), &mut record);
        put_varint(key.map_or(-1, |key| key.len().try_into().unwrap()), &mut record);
        record.extend_from_slice(key.unwrap_or_default().as_bytes());
        put_varint(value.len().try_into().unwrap(), &mut record);
        record.extend_from_slice(value.as_bytes());
        record.push(0); // No headers.
        put_varint(record.len().try_into().unwrap(), &mut body);
        body.extend(record);
    }
    let max_time = records.iter().map(|record| record.0).max().unwrap_or(-1);
    ((base_time, max_time), body)
}

/// Wraps encoded records, compressed or not, in a batch header.
pub(crate) fn batch_from_body(
    (id, epoch, first_sequence): ProducerFields,
    count: usize,
    (base_time, max_time): (i64, i64),
    attributes: i16,
    body: &[u8],
) -> Bytes {
    let mut checksummed = BytesMut::new();
    checksummed.put_i16(attributes);
    checksummed.put_i32(i32::try_from(count).unwrap() - 1);
    checksummed.put_i64(base_time);
    checksummed.put_i64(max_time);
    checksummed.put_i64(id);
    checksummed.put_i16(epoch);
    checksummed.put_i32(first_sequence);
    checksummed.put_i32(count.try_into().unwrap());
    checksummed.put_slice(body);
    let mut batch = BytesMut::new();
    batch.put_i64(0);
    batch.put_i32(i32::try_from(checksummed.len()).unwrap() + 9);
    batch.put_i32(-1); // Partition leader epoch.
    batch.put_u8(2);
    batch.put_u32(crc32c::crc32c(&checksummed));
    batch.put_slice(&checksummed);
    batch.freeze()
}

fn put_varint(value: i64, out: &mut Vec<u8>) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}
