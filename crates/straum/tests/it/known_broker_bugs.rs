//! Bugs reported against other brokers. Each scenario must pass against Straum and fail when a
//! proxy injects the bug, which proves that the scenario detects it.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::broker_process::{BrokerProcess, READY, free_port, serve_command};
use crate::common::{
    Client, Fetched, ProducerFields, batch, encode_frame, fetch_request, iter_batches,
    list_offsets_request, produce_request,
};
use crate::faulty_broker::Bug;

/// A broker process, behind a proxy if a bug is injected.
struct BrokerUnderTest {
    process: BrokerProcess,
    /// The address to which clients connect.
    address: SocketAddr,
    dir: TempDir,
}

fn start_process(dir: &Path, port: u16) -> BrokerProcess {
    let mut command = serve_command();
    command.arg("--data-dir").arg(dir).arg(format!("--listen=127.0.0.1:{port}"));
    command.arg("--log-retention-ms=-1"); // These scenarios use timestamps from 1970.
    let mut process = BrokerProcess::spawn(&mut command, port);
    process.wait_for_log(READY);
    process
}

impl BrokerUnderTest {
    fn start(bug: Option<Bug>) -> Self {
        let dir = TempDir::new().unwrap();
        let process = start_process(dir.path(), free_port());
        let address = SocketAddr::from(([127, 0, 0, 1], process.port));
        let address =
            bug.map_or(address, |bug| crate::faulty_broker::start_proxy(address, Some(bug)));
        Self { process, address, dir }
    }

    fn kill_and_restart(&mut self) {
        self.process.kill();
        self.process = start_process(self.dir.path(), self.process.port);
    }

    async fn connect(&self) -> Client {
        Client::from_stream(TcpStream::connect(self.address).await.unwrap())
    }
}

/// Runs a scenario, which must return `expected` against a correct broker and something else with
/// each of `bugs` injected.
async fn check_scenario<T: Debug + PartialEq>(
    scenario: impl AsyncFn(&mut BrokerUnderTest) -> T,
    bugs: &[Bug],
    expected: T,
) {
    assert_eq!(scenario(&mut BrokerUnderTest::start(None)).await, expected);
    for bug in bugs {
        let outcome = scenario(&mut BrokerUnderTest::start(Some(*bug))).await;
        assert_ne!(outcome, expected, "{bug:?} was not detected");
    }
}

/// Builds a single-record batch with the given producer id and sequence number.
fn sequenced_batch(id: i64, sequence: i32) -> Bytes {
    batch(ProducerFields::first_epoch(id, sequence), &[(1, None, &format!("{id} {sequence}"))])
}

async fn produce_sequence(client: &mut Client, id: i64, sequence: i32) -> (i16, i64) {
    let produced = client.produce("t", sequenced_batch(id, sequence)).await;
    (produced.error_code, produced.base_offset)
}

/// Returns the base sequence of each batch in the log.
async fn base_sequences(client: &mut Client) -> Vec<i32> {
    let records = client.fetch("t", 0).await.records;
    let sequence = |batch: &[u8]| i32::from_be_bytes(batch[53..57].try_into().unwrap());
    iter_batches(&records).map(sequence).collect()
}

/// Covers redpanda#3039 and redpanda#3077. The broker is killed after it has appended five
/// in-flight batches. The producer has received no responses in the first round, one in the second,
/// and so on.
#[tokio::test]
#[ignore = "slow"]
async fn retry_after_kill_returns_original_offset_for_each_in_flight_batch() {
    let scenario = async |broker: &mut BrokerUnderTest| {
        let mut client = broker.connect().await;
        let mut results = vec![produce_sequence(&mut client, 1_000, 0).await];
        for acked in 0..5 {
            let id = client.init_producer_id().await;
            for sequence in 0..5 {
                let request = produce_request("t", vec![(0, sequenced_batch(id, sequence))]);
                client.send(&encode_frame(&request, 9, 0)).await;
            }
            for _ in 0..acked {
                client.receive().await.unwrap();
            }
            let mut other = broker.connect().await;
            while other.fetch("t", 0).await.high_watermark < 5 * i64::from(acked) + 6 {}
            broker.kill_and_restart();
            client = broker.connect().await;
            for sequence in acked..5 {
                results.push(produce_sequence(&mut client, id, sequence).await);
            }
        }
        (results, base_sequences(&mut client).await)
    };
    let results = [0, 1, 2, 3, 4, 5, 7, 8, 9, 10, 13, 14, 15, 19, 20, 25].map(|offset| (0, offset));
    let log = [0].into_iter().chain((0..25).map(|n| n % 5));
    let bugs = [Bug::NewOffsetForDuplicate, Bug::AppendTwice];
    check_scenario(scenario, &bugs, (results.to_vec(), log.collect())).await;
}

/// Covers redpanda#5355 and KAFKA-14034. A broker remembers only the last five batches of each
/// producer.
#[tokio::test]
#[ignore = "slow"]
async fn duplicate_older_than_five_batches_is_rejected_as_out_of_order() {
    const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
    let scenario = async |broker: &mut BrokerUnderTest| {
        let mut client = broker.connect().await;
        let id = client.init_producer_id().await;
        let mut results = Vec::new();
        for sequence in 0..25 {
            produce_sequence(&mut client, id, sequence).await;
            if sequence >= 5 {
                results.push(produce_sequence(&mut client, id, sequence - 5).await);
            }
        }
        broker.kill_and_restart();
        client = broker.connect().await;
        results.push(produce_sequence(&mut client, id, 19).await);
        (results, base_sequences(&mut client).await)
    };
    let results = vec![(OUT_OF_ORDER_SEQUENCE_NUMBER, -1); 21];
    check_scenario(scenario, &[Bug::AppendTwice], (results, (0..25).collect())).await;
}

/// Covers redpanda#17966.
#[tokio::test]
async fn fetch_at_log_end_after_kill_waits_for_next_record() {
    let scenario = async |broker: &mut BrokerUnderTest| {
        let mut client = broker.connect().await;
        produce_sequence(&mut client, 1, 0).await;
        assert_eq!(client.fetch("t", 0).await.high_watermark, 1);
        broker.kill_and_restart();
        let mut client = broker.connect().await;
        let mut producer = broker.connect().await;
        let mut results = Vec::new();
        for _ in 0..20 {
            results.push(client.fetch("t", 1).await);
        }
        let long_poll = fetch_request("t", &[0], 1).with_max_wait_ms(3_600_000).with_min_bytes(1);
        let (fetched, _) =
            tokio::join!(client.call(&long_poll, 11), produce_sequence(&mut producer, 1, 1));
        let records = fetched.responses[0].partitions[0].records.clone();
        (results, iter_batches(&records.unwrap()).count())
    };
    check_scenario(
        scenario,
        &[Bug::OutOfRange],
        (vec![Fetched { error_code: 0, high_watermark: 1, records: Bytes::new() }; 20], 1),
    )
    .await;
}

/// Covers a bug from Jepsen's analysis of Bufstream 0.1.0.
#[tokio::test]
async fn latest_offset_is_correct_immediately_after_kill() {
    let latest = async |broker: &BrokerUnderTest| {
        let request = list_offsets_request("t", &[0, 1, 2], -1);
        let partitions = broker.connect().await.call(&request, 7).await.topics.remove(0).partitions;
        partitions.iter().map(|partition| partition.offset).collect::<Vec<_>>()
    };
    let scenario = async |broker: &mut BrokerUnderTest| {
        let mut client = broker.connect().await;
        client.create_topic("t", 3, &[]).await;
        let records = (0..3).map(|partition| (partition, sequenced_batch(1, 0))).collect();
        client.produce_batches("t", records).await;
        let before = latest(broker).await;
        broker.kill_and_restart();
        (before, latest(broker).await)
    };
    check_scenario(scenario, &[Bug::ZeroLatestOffset], (vec![1; 3], vec![1; 3])).await;
}
