//! Stories of transactions at brokers that share a store.

use std::time::Duration;

use kafka_protocol::error::ResponseError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, InvalidProducerEpoch, NotCoordinator,
    NotEnoughReplicas, ProducerFenced,
};
use straum::broker::WriteError;
use straum::groups::offsets::OffsetCommit;
use straum::metadata::registers::{CLUSTER_ID, set};
use straum_engine::{Append, Command, Outcome, ProducerEpoch, TransactionalProducer, WriteBatch};
use tokio::time::sleep;

use crate::common::{Client, commit, committed_offset, log_of};
use crate::compaction::{DAY_MS, pass_time};
use crate::shared::{Running, coordinator_first, story};
use crate::transactions::{Writer, abort_after, committed, is};

/// Two brokers with the topics `t` and `u`. The first one coordinates, and hears of the other one's changes only from the store.
async fn two_brokers() -> [Running; 2] {
    let [mut first, second] = coordinator_first(Running::start_all([None; 2], false).await).await;
    first.client.create("t", 1, &[]).await;
    first.client.create("u", 1, &[]).await;
    second.server.broker.barrier().await.unwrap();
    [first, second]
}

/// Whether a request is done. If the broker lagged, the client asks again.
fn is_done(code: i16) -> bool {
    let passing = [ConcurrentTransactions, NotEnoughReplicas, CoordinatorLoadInProgress];
    let must_ask_again = passing.into_iter().any(|error| is(code, error));
    assert!(must_ask_again || code == 0, "{code}");
    !must_ask_again
}

async fn send(writer: &mut Writer, client: &mut Client, topic: &str, value: &str) {
    while writer.version == 1 && !is_done(writer.join(client, topic).await) {}
    while !is_done(writer.send_alone(client, topic, value).await) {}
}

async fn finish(writer: &mut Writer, client: &mut Client) {
    while !is_done(writer.end(client, true).await) {}
}

/// The committed values of a topic, which must be the same at all brokers.
async fn committed_at_all<const N: usize>(brokers: [&mut Running; N], topic: &str) -> Vec<String> {
    let mut all = Vec::new();
    for broker in brokers {
        broker.server.broker.barrier().await.unwrap();
        all.push(committed(&mut broker.client, topic).await);
    }
    assert!(all.windows(2).all(|two| two[0] == two[1]), "{all:?}");
    all.remove(0)
}

/// Changes of topics and groups go into the journal beside them.
#[tokio::test(flavor = "multi_thread")]
async fn commands_that_go_together_have_their_own_outcomes_or_none_takes_effect() {
    story(async {
        let [mut broker] = Running::start_all([None], true).await;
        broker.append("t", "first").await;
        let handle = &broker.server.broker;
        let version =
            handle.read(|broker| broker.engine().register(CLUSTER_ID).unwrap().0).await.unwrap();
        let propose = |version| {
            drop(handle.propose(set("r", b"v").into()));
            let append = Command::Append(Append::record("log", b"m"));
            let mut batch: WriteBatch = [append, append].into_iter().collect();
            batch.require(CLUSTER_ID, version);
            handle.propose(batch)
        };
        let [late, known] = [propose(version + 1), propose(version)];
        assert_eq!(late.await, Err(WriteError::Conflict));
        assert_eq!(known.await.unwrap(), [Outcome::Appended(0), Outcome::Appended(1)]);
    })
    .await;
}

/// Sends a transaction to two topics again and again, each time as a new process. Returns what was committed.
async fn write(mut client: Client, name: &'static str, version: u8) -> Vec<String> {
    let mut done = Vec::new();
    for number in 0..20 {
        let mut writer = Writer { id: "a", version, producer: (-1, -1), sent: 0 };
        while !is_done(writer.initialize(&mut client).await) {}
        let value = format!("{name}{number}");
        if is_whole(&mut writer, &mut client, &value).await {
            done.push(value);
        }
    }
    done
}

/// Commits a value in two topics. False if another process has taken the transactional id.
async fn is_whole(writer: &mut Writer, client: &mut Client, value: &str) -> bool {
    let fenced = [InvalidProducerEpoch, ProducerFenced];
    let is_fenced = |code| fenced.into_iter().any(|error| is(code, error));
    for topic in ["t", "u"] {
        let mut joined = writer.version == 2;
        writer.sent = 0; // Each partition has a sequence of its own.
        loop {
            let code = if joined {
                writer.send_alone(client, topic, value).await
            } else {
                writer.join(client, topic).await
            };
            if is_fenced(code) {
                return false;
            }
            if is_done(code) && std::mem::replace(&mut joined, true) {
                break;
            }
        }
    }
    loop {
        let code = writer.end(client, true).await;
        if is_fenced(code) || is_done(code) {
            return code == 0;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_processes_with_one_transactional_id_at_two_brokers_one_at_a_time_writes() {
    story(async {
        for version in [1, 2] {
            let [mut a, mut b] = two_brokers().await;
            let writes = [(&a, "a"), (&b, "b")].map(|(broker, name)| {
                tokio::spawn(write(Client::new(&broker.server), name, version))
            });
            let mut done = Vec::new();
            for written in writes {
                done.extend(written.await.unwrap());
            }
            assert!(!done.is_empty(), "nobody fences the last one");
            done.sort_unstable();
            for topic in ["t", "u"] {
                let mut found = committed_at_all([&mut a, &mut b], topic).await;
                found.sort_unstable();
                assert_eq!(found, done);
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_was_halted_with_a_timeout_aborts_nothing_that_is_newer() {
    story(async {
        for version in [1, 2] {
            let [mut halted, mut other] = two_brokers().await;
            let mut writer = Writer::new(&mut other.client, "a", version).await;
            send(&mut writer, &mut other.client, "t", "1").await;
            halted.server.broker.barrier().await.unwrap();
            halted.cut(true);
            let abort = abort_after(&halted.server, 60_000);
            halted.server.broker.read_local(|_| ()).await.unwrap(); // It has been proposed.
            finish(&mut writer, &mut other.client).await;
            send(&mut writer, &mut other.client, "t", "2").await;
            halted.cut(false);
            assert_eq!(abort.await.len(), 1);
            other.server.broker.barrier().await.unwrap();
            finish(&mut writer, &mut other.client).await;
            assert_eq!(committed_at_all([&mut halted, &mut other], "t").await, ["1", "2"]);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_was_halted_with_a_new_producer_fences_nobody_who_has_begun_since() {
    story(async {
        let [mut halted, mut other] = two_brokers().await;
        let mut writer = Writer::new(&mut other.client, "a", 2).await;
        halted.server.broker.barrier().await.unwrap();
        halted.cut(true);
        let mut client = Client::new(&halted.server);
        let late = tokio::spawn(async move {
            let mut late = Writer { id: "a", version: 2, producer: (-1, -1), sent: 0 };
            late.initialize(&mut client).await
        });
        sleep(Duration::from_millis(50)).await; // If it takes longer, this tests less.
        assert_eq!(writer.initialize(&mut other.client).await, 0);
        send(&mut writer, &mut other.client, "t", "1").await;
        halted.cut(false);
        assert!(is(late.await.unwrap(), ConcurrentTransactions));
        finish(&mut writer, &mut other.client).await;
        assert_eq!(committed_at_all([&mut halted, &mut other], "t").await, ["1"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_that_moves_between_brokers_asks_again_and_succeeds() {
    story(async {
        for version in [1, 2] {
            let [mut a, mut b] = two_brokers().await;
            let mut writer = Writer::new(&mut a.client, "a", version).await;
            let mut expected = Vec::new();
            for round in 0..6 {
                let value = round.to_string();
                send(&mut writer, &mut a.client, "t", &value).await;
                if round % 3 == 0 {
                    finish(&mut writer, &mut a.client).await;
                } else {
                    finish(&mut writer, &mut b.client).await;
                }
                expected.push(value);
                std::mem::swap(&mut a, &mut b);
            }
            assert_eq!(committed_at_all([&mut a, &mut b], "t").await, expected);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_lags_by_a_transaction_takes_records_and_offsets_for_the_next_one() {
    story(async {
        let [mut lagging, mut other] = two_brokers().await;
        let mut writer = Writer::new(&mut other.client, "a", 1).await;
        send(&mut writer, &mut other.client, "t", "1").await;
        assert!(is(writer.stage(&mut other.client, 1, -1).await, NotCoordinator));
        while !is_done(writer.stage(&mut lagging.client, 1, -1).await) {}
        lagging.cut(true);
        finish(&mut writer, &mut other.client).await;
        while !is_done(writer.join(&mut other.client, "t").await) {}
        assert!(is(writer.stage(&mut other.client, 2, -1).await, NotCoordinator));
        lagging.cut(false);
        while !is_done(writer.send_alone(&mut lagging.client, "t", "2").await) {}
        while !is_done(writer.stage(&mut lagging.client, 2, -1).await) {}
        finish(&mut writer, &mut other.client).await;
        assert_eq!(committed_at_all([&mut lagging, &mut other], "t").await, ["1", "2"]);
        let found = lagging.client.ask(&committed_offset().with_require_stable(true), 7).await;
        assert_eq!(found.topics[0].partitions[0].committed_offset, 2);
    })
    .await;
}

/// The coordinator does not know yet that the offset is staged.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_offset_that_expires_takes_none_with_it_that_was_just_staged() {
    story(async {
        let [mut coordinator, other] = two_brokers().await;
        coordinator.client.ask(&commit("g", 3), 9).await;
        // Offsets are retained for seven days. Either broker may create, and so date, an entry.
        pass_time(&other.server, 8 * DAY_MS).await;
        pass_time(&coordinator.server, 8 * DAY_MS).await;
        let mut writer = Writer::new(&mut coordinator.client, "a", 2).await;
        let (id, epoch) = writer.producer;
        let log = log_of(&coordinator.server, "t");
        let staged = coordinator.server.broker.coordinate(move |coordination| {
            let producer = ProducerEpoch { id: id.cast_unsigned(), epoch: epoch.cast_unsigned() };
            let by = TransactionalProducer { transactional_id: "a", producer, transaction: 0 };
            let offset = OffsetCommit::new(&log, 7, -1, None).unwrap();
            let staged = coordination.group("g").unwrap().propose(offset.stage("g", by).into());
            straum::broker::coordination::expire_offsets(coordination);
            staged
        });
        assert_eq!(staged.await.unwrap().await, Ok(vec![Outcome::Done]));
        finish(&mut writer, &mut coordinator.client).await;
        let found = coordinator.client.ask(&committed_offset(), 7).await;
        assert_eq!(found.topics[0].partitions[0].committed_offset, 7);
    })
    .await;
}
