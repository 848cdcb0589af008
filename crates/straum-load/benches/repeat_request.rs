//! Sends the same request repeatedly to an in-process broker: `repeat_request REQUEST COUNT DIR`.
//! The `instructions` benchmark builds this program, and uses it to count instructions per request.
//!
//! The counts include this program's own work for each request, so a change to [`Client::exchange`]
//! or to a request's bytes shows up as a difference from the baseline.

#![allow(clippy::unwrap_used, clippy::panic, reason = "only a benchmark runs this program")]

use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    CreateTopicsRequest, FetchRequest, ProduceRequest, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum_broker::api::server::ServerState;
use straum_broker::api::session::Session;
use straum_broker::broker::handle::{BrokerExitReceiver, BrokerHandle};
use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::metrics::Metrics;
use straum_broker::net::connection;
use straum_broker::net::listener::{ListenerConfig, anonymous_client};
use straum_engine::{Options, system};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

const SEGMENT_BYTES: u32 = 64 * 1024 * 1024;

/// Small enough that segments roll quickly, so that old records are read from sorted segments.
const SMALL_SEGMENT_BYTES: u32 = 256 * 1024;

const PIPE_BYTES: usize = 1 << 20;
const MAX_FETCH_BYTES: i32 = 1 << 20;

const CREATE_TOPICS_VERSION: i16 = 7;
const PRODUCE_VERSION: i16 = 9;
const FETCH_VERSION: i16 = 11;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [request, count, dir] = &arguments[..] else {
        panic!("usage: repeat_request REQUEST COUNT DIR")
    };
    let fetches_old_records = request == "fetch old records";
    let segment_bytes = if fetches_old_records { SMALL_SEGMENT_BYTES } else { SEGMENT_BYTES };
    let (server, _broker_exit) = open_broker(Path::new(dir), segment_bytes);
    let mut client = Client::connect(server);
    client.create_topic().await;

    let large = batch(16, 1_000); // A typical batch size for Kafka producers.
    client.produce(0, &large).await;
    if fetches_old_records {
        // Small batches are copied into a sorted segment; large ones remain in their WAL segment.
        let small = batch(1, 300);
        for _ in 0..700 {
            client.produce(1, &small).await;
        }
        for _ in 0..40 {
            client.produce(0, &large).await;
        }
    }

    let frame = match request.as_str() {
        "produce" => encode_frame(&produce_request(0, &large), PRODUCE_VERSION),
        "fetch" => encode_frame(&fetch_request(&[0]), FETCH_VERSION),
        "fetch old records" => encode_frame(&fetch_request(&[0, 1]), FETCH_VERSION),
        _ => panic!("unknown request {request}"),
    };
    for _ in 0..count.parse().unwrap() {
        client.exchange(&frame).await;
    }
}

fn open_broker(dir: &Path, segment_bytes: u32) -> (Arc<ServerState>, BrokerExitReceiver) {
    let (engine, _) =
        Options::default().create(true).segment_bytes(segment_bytes).open(dir).unwrap();
    let options = BrokerOptions { data_dir: dir.into(), ..BrokerOptions::default() };
    let broker = Broker::standalone(engine, options, system::now()).unwrap();
    let metrics = Metrics::default();
    let (broker, exit) = BrokerHandle::start(broker, metrics.clone()).unwrap();
    let server = ServerState::new(broker, metrics, 100);
    (Arc::new(server), exit)
}

/// The client's end of an in-memory pipe to the broker.
struct Client {
    stream: DuplexStream,
}

impl Client {
    fn connect(server: Arc<ServerState>) -> Self {
        let (stream, server_end) = duplex(PIPE_BYTES);
        let address = "127.0.0.1:1".parse().unwrap();
        let advertised = Some(("broker.example".into(), 9092));
        let listener = ListenerConfig { advertised, ..ListenerConfig::default() };
        let session = Session::new(anonymous_client(&listener, address, address));
        tokio::spawn(async move {
            connection::serve(&server, tokio::io::split(server_end), session).await.ok();
        });
        Self { stream }
    }

    /// Sends a frame, and returns the response without its length prefix.
    async fn exchange(&mut self, frame: &[u8]) -> Bytes {
        self.stream.write_all(frame).await.unwrap();
        let length = self.stream.read_i32().await.unwrap();
        let mut response = vec![0; length.try_into().unwrap()];
        self.stream.read_exact(&mut response).await.unwrap();
        response.into()
    }

    async fn call<Q: Request>(&mut self, request: &Q, version: i16) -> Q::Response {
        let mut response = self.exchange(&encode_frame(request, version)).await;
        ResponseHeader::decode(&mut response, Q::Response::header_version(version)).unwrap();
        Q::Response::decode(&mut response, version).unwrap()
    }

    async fn create_topic(&mut self) {
        let topic = CreatableTopic::default()
            .with_name(topic_name())
            .with_num_partitions(2)
            .with_replication_factor(3);
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        assert_eq!(self.call(&request, CREATE_TOPICS_VERSION).await.topics[0].error_code, 0);
    }

    async fn produce(&mut self, partition: i32, batch: &Bytes) {
        let response = self.call(&produce_request(partition, batch), PRODUCE_VERSION).await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
}

fn topic_name() -> TopicName {
    TopicName(StrBytes::from_static_str("t"))
}

fn produce_request(partition: i32, batch: &Bytes) -> ProduceRequest {
    let data =
        PartitionProduceData::default().with_index(partition).with_records(Some(batch.clone()));
    let topic = TopicProduceData::default().with_name(topic_name()).with_partition_data(vec![data]);
    ProduceRequest::default().with_acks(-1).with_timeout_ms(1_000).with_topic_data(vec![topic])
}

/// Builds a request that reads these partitions from offset 0.
fn fetch_request(partitions: &[i32]) -> FetchRequest {
    let partition = |index: &i32| {
        FetchPartition::default().with_partition(*index).with_partition_max_bytes(MAX_FETCH_BYTES)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic = FetchTopic::default().with_topic(topic_name()).with_partitions(partitions);
    FetchRequest::default().with_max_bytes(MAX_FETCH_BYTES).with_topics(vec![topic])
}

/// Encodes a request with its header and its length prefix.
fn encode_frame<Q: Request>(request: &Q, version: i16) -> Vec<u8> {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(1)
        .with_client_id(Some(StrBytes::from_static_str("test")));
    let mut body = Vec::new();
    header.encode(&mut body, Q::header_version(version)).unwrap();
    request.encode(&mut body, version).unwrap();

    let mut frame = Vec::new();
    frame.put_i32(body.len().try_into().unwrap());
    frame.extend(body);
    frame
}

/// Encodes an uncompressed, non-idempotent batch of records that have no keys.
fn batch(record_count: i32, value_bytes: usize) -> Bytes {
    /// The partition leader epoch, the magic byte and the checksum.
    const BYTES_BETWEEN_LENGTH_AND_ATTRIBUTES: i32 = 9;

    let mut checksummed = Vec::new();
    checksummed.put_i16(0); // Attributes.
    checksummed.put_i32(record_count - 1); // Last offset delta.
    checksummed.put_i64(1); // Base timestamp.
    checksummed.put_i64(1); // Maximum timestamp.
    checksummed.put_i64(-1); // Producer ID.
    checksummed.put_i16(-1); // Producer epoch.
    checksummed.put_i32(-1); // Base sequence.
    checksummed.put_i32(record_count);
    for offset_delta in 0..record_count {
        let mut record = vec![0, 0]; // Attributes and timestamp delta.
        put_varint(offset_delta, &mut record);
        put_varint(-1, &mut record); // No key.
        put_varint(value_bytes.try_into().unwrap(), &mut record);
        record.put_bytes(b'x', value_bytes);
        record.push(0); // No headers.
        put_varint(record.len().try_into().unwrap(), &mut checksummed);
        checksummed.extend(record);
    }

    let mut batch = Vec::new();
    batch.put_i64(0); // Base offset.
    batch.put_i32(BYTES_BETWEEN_LENGTH_AND_ATTRIBUTES + i32::try_from(checksummed.len()).unwrap());
    batch.put_i32(-1); // Partition leader epoch.
    batch.put_u8(2); // Magic.
    batch.put_u32(crc32c::crc32c(&checksummed));
    batch.extend(checksummed);
    batch.into()
}

/// Appends a zigzag-encoded integer, seven bits to a byte.
fn put_varint(value: i32, out: &mut Vec<u8>) {
    let mut rest = ((value << 1) ^ (value >> 31)).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}
