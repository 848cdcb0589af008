//! A broker in this process, and a client that speaks to it over a pipe in memory, with `kafka-protocol`'s own encoders
//! and decoders.

#![allow(dead_code, clippy::unwrap_used, reason = "a test may fail, and needs not all")]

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
    CreateTopicsRequest, FetchRequest, GroupId, ListOffsetsRequest, MetadataRequest,
    OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, RequestHeader, ResponseHeader,
    TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum::api::server::Server;
use straum::api::session::Session;
use straum::broker::handle::{BrokerHandle, Ended};
use straum::broker::{Broker, BrokerOptions};
use straum::metadata::clients;
use straum::metadata::registers::{ACLS, set};
use straum::metrics::Metrics;
use straum::net::connection;
use straum::net::listener::{Listener, client};
use straum::protocol::batch::read_header;
use straum::protocol::compression::Codec;
use straum::protocol::records::{Records, decompress, put_record};
use straum_engine::{Engine, OpenError, system};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};

fn server_of(engine: Engine, options: BrokerOptions) -> (Arc<Server>, Ended) {
    let broker = Broker::standalone(engine, options, system::now()).unwrap();
    let metrics = Metrics::default();
    let (broker, ended) = BrokerHandle::start(broker, metrics.clone()).unwrap();
    (Arc::new(Server::new(broker, metrics, 100)), ended)
}

pub(crate) fn server() -> Arc<Server> {
    server_of(Engine::in_memory(), BrokerOptions::default()).0
}

/// A broker with one super user, as with `--super-user`, and `--acls` if `enforce_acls`.
pub(crate) fn server_with_super_user(principal: &str, enforce_acls: bool) -> Arc<Server> {
    let super_users = [principal.to_owned()].into();
    let options = BrokerOptions { super_users, enforce_acls, ..BrokerOptions::default() };
    server_of(Engine::in_memory(), options).0
}

/// Enforces ACLs cluster-wide from now on.
pub(crate) async fn enforce_acls(server: &Server) {
    server.broker.propose(set(ACLS, b"").into()).await.unwrap();
}

/// The name of the log of a topic's partition 0.
pub(crate) fn log_of(server: &Server, topic: &str) -> String {
    server.broker.image().topic(topic).unwrap().log(0).unwrap().to_owned()
}

/// The size of the journal's segments, in bytes. It is small, so that most records are in sorted segments.
const SMALL_SEGMENT_BYTES: u32 = 16 * 1024;

/// A broker with its files in a folder, and a client of it.
pub(crate) struct OnDisk {
    folder: TempDir,
    segment_bytes: u32,
    running: Option<(Arc<Server>, Ended)>,
    pub(crate) client: Client,
}

impl OnDisk {
    pub(crate) fn new() -> Self {
        Self::with_segments(SMALL_SEGMENT_BYTES)
    }

    /// A broker whose journal has segments of this size, in bytes. They must hold all that is written at once.
    pub(crate) fn with_segments(segment_bytes: u32) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let running = open(folder.path(), segment_bytes);
        let client = Client::new(&running.0);
        Self { folder, segment_bytes, running: Some(running), client }
    }

    /// Stops the broker, and starts another one on its files.
    pub(crate) async fn restart(&mut self) {
        let (server, ended) = self.running.take().unwrap();
        server.stop().await;
        drop(server);
        self.client.stream.shutdown().await.ok();
        ended.await.unwrap().unwrap();
        let running = open(self.folder.path(), self.segment_bytes);
        self.client = Client::new(&running.0);
        self.running = Some(running);
    }

    /// Changes the byte behind the first occurrence of some bytes in the files.
    pub(crate) fn damage(&self, wanted: &[u8]) {
        let files = std::fs::read_dir(self.folder.path()).unwrap();
        let mut files: Vec<_> = files.map(|entry| entry.unwrap().path()).collect();
        files.sort_unstable();
        let place = |path: &PathBuf| {
            let bytes = std::fs::read(path).unwrap();
            let at = bytes.windows(wanted.len()).position(|bytes| bytes == wanted)?;
            Some((path.clone(), bytes, at))
        };
        let (path, mut bytes, at) = files.iter().find_map(place).unwrap();
        bytes[at + wanted.len()] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }

    pub(crate) fn server(&self) -> &Arc<Server> {
        &self.running.as_ref().unwrap().0
    }
}

/// A broker with its files in a folder. A program that another test starts at this moment may still hold the folder's lock.
pub(crate) fn open(folder: &std::path::Path, segment_bytes: u32) -> (Arc<Server>, Ended) {
    loop {
        let options = straum_engine::Options::default().create(true).segment_bytes(segment_bytes);
        match options.open(folder) {
            Err(OpenError::Io { error, .. }) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(Duration::from_millis(1));
            }
            opened => {
                let options = BrokerOptions { data_dir: folder.into(), ..BrokerOptions::default() };
                return server_of(opened.unwrap().0, options);
            }
        }
    }
}

/// A connection to a broker: a pipe in memory, or a socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Client {
    stream: Box<dyn Stream>,
    correlation_id: i32,
}

/// The frame of a request.
pub(crate) fn frame<Q: Request>(request: &Q, version: i16, correlation_id: i32) -> BytesMut {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_static_str("test")));
    let mut body = BytesMut::new();
    header.encode(&mut body, Q::header_version(version)).unwrap();
    request.encode(&mut body, version).unwrap();
    let mut frame = BytesMut::new();
    frame.put_i32(body.len().try_into().unwrap());
    frame.put_slice(&body);
    frame
}

impl Client {
    pub(crate) fn new(server: &Arc<Server>) -> Self {
        Self::with(server, Session::new)
    }

    /// A client of this user, who has logged in.
    pub(crate) fn of(server: &Arc<Server>, principal: &'static str) -> Self {
        let principal = StrBytes::from_static_str(principal);
        Self::with(server, |client| Session::new(clients::Client { principal, ..client }))
    }

    /// A client that must log in first.
    pub(crate) fn stranger(server: &Arc<Server>) -> Self {
        Self::with(server, Session::unauthenticated)
    }

    /// A client that must log in first, when there is a place for it.
    pub(crate) async fn stranger_with_place(server: &Arc<Server>) -> Self {
        let slot = server.auth.unauthenticated.acquire().await;
        Self::with(server, |client| Session {
            slot: Some(slot),
            ..Session::unauthenticated(client)
        })
    }

    fn with(server: &Arc<Server>, session: impl FnOnce(clients::Client) -> Session) -> Self {
        let (stream, theirs) = duplex(1 << 20);
        let server = Arc::clone(server);
        let address = "127.0.0.1:1".parse().unwrap();
        let advertised = Some(("broker.example".into(), 9092));
        let listener = Listener { advertised, ..Listener::default() };
        let session = session(client(&listener, address, address));
        tokio::spawn(async move {
            connection::serve(&server, tokio::io::split(theirs), session).await.ok();
        });
        Self::on(stream)
    }

    pub(crate) fn on(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), correlation_id: 0 }
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// A client that must log in within so many milliseconds.
    pub(crate) fn hasty_stranger(server: &Arc<Server>, limit_ms: u64) -> Self {
        Self::with(server, |client| {
            let mut session = Session::unauthenticated(client);
            let login = session.login.as_mut().unwrap();
            login.deadline = tokio::time::Instant::now() + Duration::from_millis(limit_ms);
            session
        })
    }

    /// Sends bytes again and again, and reads nothing, until the connection ends.
    pub(crate) async fn flood(&mut self, bytes: &[u8]) {
        while self.stream.write_all(bytes).await.is_ok() {}
    }

    /// Sends bytes, of which the broker may read only a part.
    pub(crate) async fn send_some(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.ok();
    }

    /// The next response without its length; `None` if the connection was closed.
    pub(crate) async fn receive(&mut self) -> Option<Bytes> {
        let length = self.stream.read_i32().await.ok()?;
        let mut answer = vec![0; length.try_into().unwrap()];
        self.stream.read_exact(&mut answer).await.ok()?;
        Some(answer.into())
    }

    /// Receives so many bytes; false if the connection was closed before.
    pub(crate) async fn receive_some(&mut self, bytes: usize) -> bool {
        self.stream.read_exact(&mut vec![0; bytes]).await.is_ok()
    }

    pub(crate) async fn ask<Q: Request>(&mut self, request: &Q, version: i16) -> Q::Response {
        self.try_ask(request, version).await.unwrap()
    }

    /// The response; `None` if the connection was closed.
    pub(crate) async fn try_ask<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
    ) -> Option<Q::Response> {
        self.correlation_id += 1;
        self.send_some(&frame(request, version, self.correlation_id)).await;
        let mut answer = self.receive().await?;
        let header =
            ResponseHeader::decode(&mut answer, Q::Response::header_version(version)).unwrap();
        assert_eq!(header.correlation_id, self.correlation_id);
        let response = Q::Response::decode(&mut answer, version).unwrap();
        assert!(answer.is_empty(), "{} bytes too many", answer.len());
        Some(response)
    }

    pub(crate) async fn create(&mut self, topic: &str, partitions: i32, configs: &[(&str, &str)]) {
        let config = |(name, value): &(&str, &str)| {
            CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
        };
        let topic = CreatableTopic::default()
            .with_name(name(topic))
            .with_num_partitions(partitions)
            .with_replication_factor(3)
            .with_configs(configs.iter().map(config).collect());
        let created = self.ask(&CreateTopicsRequest::default().with_topics(vec![topic]), 7).await;
        assert_eq!(created.topics[0].error_code, 0, "{created:?}");
    }

    /// Appends a batch to partition 0. A topic that is not there is created as clients do it: they ask for its metadata.
    pub(crate) async fn produce(&mut self, topic: &str, batch: Bytes) -> PartitionProduceResponse {
        let produced = self.produce_to_known(topic, batch.clone()).await;
        if produced.error_code != ResponseError::UnknownTopicOrPartition.code() {
            return produced;
        }
        let wanted = MetadataRequestTopic::default().with_name(Some(name(topic)));
        self.ask(&MetadataRequest::default().with_topics(Some(vec![wanted])), 9).await;
        self.produce_to_known(topic, batch).await
    }

    /// Appends a batch to partition 0 of a topic that must be there.
    pub(crate) async fn produce_to_known(
        &mut self,
        topic: &str,
        batch: Bytes,
    ) -> PartitionProduceResponse {
        let mut produced = self.ask(&produce(topic, vec![(0, batch)]), 9).await;
        produced.responses.remove(0).partition_responses.remove(0)
    }

    /// The error, the high watermark and the records of partition 0 from an offset on.
    pub(crate) async fn fetch(&mut self, topic: &str, offset: i64) -> (i16, i64, Bytes) {
        let mut fetched = self.ask(&fetch(topic, &[0], offset), 11).await;
        let partition = fetched.responses.remove(0).partitions.remove(0);
        (partition.error_code, partition.high_watermark, partition.records.unwrap_or_default())
    }
}

/// The bytes of hexadecimal digits.
pub(crate) fn unhex(digits: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn name(name: &str) -> TopicName {
    TopicName(text(name))
}

pub(crate) fn group(name: &str) -> GroupId {
    GroupId(text(name))
}

pub(crate) fn produce(topic: &str, batches: Vec<(i32, Bytes)>) -> ProduceRequest {
    let data = |(index, batch)| {
        PartitionProduceData::default().with_index(index).with_records(Some(batch))
    };
    let data = batches.into_iter().map(data).collect();
    let topic = TopicProduceData::default().with_name(name(topic)).with_partition_data(data);
    ProduceRequest::default().with_acks(-1).with_timeout_ms(1_000).with_topic_data(vec![topic])
}

pub(crate) fn fetch(topic: &str, partitions: &[i32], offset: i64) -> FetchRequest {
    let partition = |index: &i32| {
        let partition = FetchPartition::default().with_partition(*index).with_fetch_offset(offset);
        partition.with_partition_max_bytes(1 << 20)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic = FetchTopic::default().with_topic(name(topic)).with_partitions(partitions);
    FetchRequest::default().with_max_bytes(1 << 20).with_min_bytes(0).with_topics(vec![topic])
}

/// Asks for the offset of a time, or of a place that stands for one.
pub(crate) fn list_offsets(topic: &str, partitions: &[i32], time: i64) -> ListOffsetsRequest {
    let partition = |index: &i32| {
        ListOffsetsPartition::default().with_partition_index(*index).with_timestamp(time)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic = ListOffsetsTopic::default().with_name(name(topic)).with_partitions(partitions);
    ListOffsetsRequest::default().with_topics(vec![topic])
}

/// Commits an offset of partition 0 of the topic `t`, from outside the group.
pub(crate) fn commit(group_id: &str, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = OffsetCommitRequestTopic::default().with_name(name("t"));
    let topic = topic.with_partitions(vec![partition]);
    OffsetCommitRequest::default().with_group_id(group(group_id)).with_topics(vec![topic])
}

/// The offset that the group `g` has committed for partition 0 of the topic `t`; -1 if there is none.
pub(crate) fn committed_offset() -> OffsetFetchRequest {
    let topic = OffsetFetchRequestTopic::default().with_name(name("t"));
    let topic = topic.with_partition_indexes(vec![0]);
    OffsetFetchRequest::default().with_group_id(group("g")).with_topics(Some(vec![topic]))
}

/// The record batches in a response.
pub(crate) fn batches(mut records: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let length = i32::from_be_bytes(records.get(8..12)?.try_into().unwrap());
        let (batch, rest) = records.split_at(12 + usize::try_from(length).unwrap());
        records = rest;
        Some(batch)
    })
}

/// The producer of a batch: id, epoch and first sequence.
pub(crate) type Sender = (i64, i16, i32);

/// A producer that is not idempotent.
pub(crate) const ANYONE: Sender = (-1, -1, -1);

/// A batch of records, each a time in milliseconds, a key and a value, built by hand from Kafka's documentation.
pub(crate) fn batch(sender: Sender, records: &[(i64, Option<&str>, &str)]) -> Bytes {
    let (times, body) = unpacked(records);
    packed(sender, records.len(), times, 0, &body)
}

/// A batch of records that may have no value, each a time in milliseconds, a key and a value. It has the codec of this number.
pub(crate) fn compressed(codec: i16, records: &[(i64, Option<&str>, Option<&str>)]) -> Bytes {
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
    let batch = packed(ANYONE, records.len(), times, 0, &body);
    Codec::of_number(codec).unwrap().repack(&batch, &body).unwrap().into()
}

/// The records of a fetch, each with its offset: time, key and value.
pub(crate) type Found = Vec<(u64, (i64, Option<String>, Option<String>))>;

/// The records in batches that a consumer gets. Their offsets must rise.
pub(crate) fn records_of(fetched: &[u8]) -> Found {
    let mut all = Found::new();
    for batch in batches(fetched) {
        let Some(header) = read_header(batch) else { continue }; // It has no records.
        let base = u64::from_be_bytes(batch[..8].try_into().unwrap());
        let body = decompress(&header, batch).unwrap();
        let records: Vec<_> = Records::new(header, &body).collect();
        assert_eq!(records.len(), header.count as usize);
        for record in records {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let mut value = record.content;
            let key = take(&mut value).map(text);
            let value = take(&mut value).map(text);
            assert_eq!((key.is_some(), value.is_some()), (record.key.is_some(), record.has_value));
            let offset = base + u64::from(record.delta);
            assert!(all.last().is_none_or(|(last, _)| *last < offset), "{offset} {all:?}");
            all.push((offset, (record.time_ms, key, value)));
        }
    }
    all
}

/// Takes bytes behind their length, which is below 8,192; `None` if it is -1.
fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (bytes, length) = match **rest {
        [first, ..] if first < 0x80 => (1, usize::from(first)),
        [first, second, ..] => (2, usize::from(first & 0x7F) | usize::from(second) << 7),
        _ => panic!("there is no length"),
    };
    let (taken, behind) = rest[bytes..].split_at(if length == 1 { 0 } else { length / 2 });
    *rest = behind;
    (length != 1).then_some(taken)
}

/// The first and the latest time of records, and their bytes in a batch without compression.
pub(crate) fn unpacked(records: &[(i64, Option<&str>, &str)]) -> ((i64, i64), Vec<u8>) {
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

/// A batch with these bytes for its records, compressed or not.
pub(crate) fn packed(
    (id, epoch, first_sequence): Sender,
    count: usize,
    (base_time, max_time): (i64, i64),
    attributes: i16,
    body: &[u8],
) -> Bytes {
    let mut checked = BytesMut::new();
    checked.put_i16(attributes);
    checked.put_i32(i32::try_from(count).unwrap() - 1);
    checked.put_i64(base_time);
    checked.put_i64(max_time);
    checked.put_i64(id);
    checked.put_i16(epoch);
    checked.put_i32(first_sequence);
    checked.put_i32(count.try_into().unwrap());
    checked.put_slice(body);
    let mut batch = BytesMut::new();
    batch.put_i64(0);
    batch.put_i32(i32::try_from(checked.len()).unwrap() + 9);
    batch.put_i32(-1); // The leader's epoch.
    batch.put_u8(2);
    batch.put_u32(crc32c::crc32c(&checked));
    batch.put_slice(&checked);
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
