//! Faults that users of other brokers have reported. Each story ends well with this broker, and not with the same broker
//! behind a proxy that plants the fault: so the fault would be noticed here, too.

use std::fmt::Debug;
use std::net::SocketAddr;

use crate::common::{Client, batch, batches, fetch, frame, list_offsets, produce};
use crate::faulty_broker::Bug;
use bytes::Bytes;
use kafka_protocol::messages::InitProducerIdRequest;
use straum_check::kafka::fault::{Kind, Step};
use straum_check::kafka::machine::Machine;
use tempfile::TempDir;
use tokio::net::TcpStream;

/// The program, which can be killed, and its address for clients.
struct Broker {
    machine: Machine,
    address: SocketAddr,
    _folder: TempDir,
}

impl Broker {
    fn start(bug: Option<Bug>) -> Self {
        let folder = TempDir::new().unwrap();
        let program = env!("CARGO_BIN_EXE_straum").into();
        // The records of these stories are from 1970.
        let arguments = ["--data-dir={dir}", "--listen=127.0.0.1:{port}", "--log-retention-ms=-1"];
        let arguments = arguments.map(str::to_owned);
        let machine = Machine::new(program, &arguments, folder.path(), &[Kind::Kill], 1);
        let mut machine = machine.unwrap();
        machine.wait_until_ready(|| false).unwrap();
        let (address, _) = machine.addresses();
        let address = bug.map_or(address, |bug| crate::faulty_broker::start(address, Some(bug)));
        Self { machine, address, _folder: folder }
    }

    /// Ends the program without warning, and starts it again.
    fn kill(&mut self) {
        assert!(self.machine.apply(Step::Begin(Kind::Kill)).unwrap());
        self.machine.apply(Step::End(Kind::Kill)).unwrap();
        self.machine.wait_until_ready(|| false).unwrap();
    }

    async fn client(&self) -> Client {
        Client::on(TcpStream::connect(self.address).await.unwrap())
    }
}

/// Plays a story with this broker, where it must have this end, and with each of these faults, where it must not.
async fn play<T: Debug + PartialEq>(
    story: impl AsyncFn(&mut Broker) -> T,
    faults: &[Bug],
    good_end: T,
) {
    assert_eq!(story(&mut Broker::start(None)).await, good_end);
    for fault in faults {
        let end = story(&mut Broker::start(Some(*fault))).await;
        assert_ne!(end, good_end, "{fault:?} is not noticed");
    }
}

async fn producer_id(client: &mut Client) -> i64 {
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    client.ask(&request, 4).await.producer_id.0
}

/// A batch of one record, with this sequence.
fn numbered(id: i64, sequence: i32) -> Bytes {
    batch((id, 0, sequence), &[(1, None, &format!("{id} {sequence}"))])
}

async fn send(client: &mut Client, id: i64, sequence: i32) -> (i16, i64) {
    let produced = client.produce("t", numbered(id, sequence)).await;
    (produced.error_code, produced.base_offset)
}

/// The first sequence of each batch in the log.
async fn sequences(client: &mut Client) -> Vec<i32> {
    let (_, _, records) = client.fetch("t", 0).await;
    let sequence = |batch: &[u8]| i32::from_be_bytes(batch[53..57].try_into().unwrap());
    batches(&records).map(sequence).collect()
}

/// redpanda#3039, redpanda#3077. Five batches are in flight, and the broker is killed when it has them all. The producer has
/// responses to none of them, then to the first, to the first two, and so on.
#[tokio::test]
async fn a_retry_after_a_kill_is_told_where_the_first_try_went_at_each_place_in_flight() {
    let story = async |broker: &mut Broker| {
        let mut client = broker.client().await;
        let mut told = vec![send(&mut client, 1_000, 0).await];
        for heard in 0..5 {
            let id = producer_id(&mut client).await;
            for sequence in 0..5 {
                let request = produce("t", vec![(0, numbered(id, sequence))]);
                client.send(&frame(&request, 9, 0)).await;
            }
            for _ in 0..heard {
                client.receive().await.unwrap();
            }
            let mut other = broker.client().await;
            while other.fetch("t", 0).await.1 < 5 * i64::from(heard) + 6 {}
            broker.kill();
            client = broker.client().await;
            for sequence in heard..5 {
                told.push(send(&mut client, id, sequence).await);
            }
        }
        (told, sequences(&mut client).await)
    };
    let told = [0, 1, 2, 3, 4, 5, 7, 8, 9, 10, 13, 14, 15, 19, 20, 25].map(|offset| (0, offset));
    let log = [0].into_iter().chain((0..25).map(|n| n % 5));
    let faults = [Bug::NewOffsetForDuplicate, Bug::AppendTwice];
    play(story, &faults, (told.to_vec(), log.collect())).await;
}

/// redpanda#5355, KAFKA-14034. A broker knows the last five batches of a producer.
#[tokio::test]
async fn a_copy_that_comes_after_five_more_batches_is_refused_as_out_of_order_and_not_appended() {
    const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
    let story = async |broker: &mut Broker| {
        let mut client = broker.client().await;
        let id = producer_id(&mut client).await;
        let mut told = Vec::new();
        for sequence in 0..25 {
            send(&mut client, id, sequence).await;
            if sequence >= 5 {
                told.push(send(&mut client, id, sequence - 5).await);
            }
        }
        broker.kill();
        client = broker.client().await;
        told.push(send(&mut client, id, 19).await);
        (told, sequences(&mut client).await)
    };
    let told = vec![(OUT_OF_ORDER_SEQUENCE_NUMBER, -1); 21];
    play(story, &[Bug::AppendTwice], (told, (0..25).collect())).await;
}

/// redpanda#17966.
#[tokio::test]
async fn a_consumer_at_the_end_of_a_log_waits_there_after_a_kill_and_gets_the_next_record() {
    let story = async |broker: &mut Broker| {
        let mut client = broker.client().await;
        send(&mut client, 1, 0).await;
        assert_eq!(client.fetch("t", 0).await.1, 1);
        broker.kill();
        let (mut client, mut producer) = (broker.client().await, broker.client().await);
        let mut told = Vec::new();
        for _ in 0..20 {
            told.push(client.fetch("t", 1).await);
        }
        let wait = fetch("t", &[0], 1).with_max_wait_ms(3_600_000).with_min_bytes(1);
        let (fetched, _) = tokio::join!(client.ask(&wait, 11), send(&mut producer, 1, 1));
        let records = fetched.responses[0].partitions[0].records.clone();
        (told, batches(&records.unwrap()).count())
    };
    play(story, &[Bug::OutOfRange], (vec![(0, 1, Bytes::new()); 20], 1)).await;
}

/// Jepsen's analysis of bufstream 0.1.0.
#[tokio::test]
async fn the_latest_offset_of_a_log_with_records_is_never_0_also_right_after_a_kill() {
    let latest = async |broker: &Broker| {
        let request = list_offsets("t", &[0, 1, 2], -1);
        let told = broker.client().await.ask(&request, 7).await.topics.remove(0).partitions;
        told.iter().map(|partition| partition.offset).collect::<Vec<_>>()
    };
    let story = async |broker: &mut Broker| {
        let mut client = broker.client().await;
        client.create("t", 3, &[]).await;
        let records = (0..3).map(|partition| (partition, numbered(1, 0))).collect();
        client.ask(&produce("t", records), 9).await;
        let before = latest(broker).await;
        broker.kill();
        (before, latest(broker).await)
    };
    play(story, &[Bug::LowerLatest], (vec![1; 3], vec![1; 3])).await;
}
