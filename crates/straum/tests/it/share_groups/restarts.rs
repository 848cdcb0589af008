//! Share groups when a broker crashes or shuts down.

use std::sync::Arc;
use std::time::Duration;

use straum_broker::api::server::ServerState;
use tokio::time::sleep;

use super::queue::{
    ACCEPT, Consumer, DEAD_LETTER_TOPIC, LOCK_DURATION, Queue, REJECT, RELEASE, header,
};
use crate::common::{OnDiskBroker, encode_frame, open_broker};
use crate::simulated::Simulation;

/// Acquires five records, then accepts, releases and rejects one each of the middle three. Returns
/// the consumer that holds the other two.
async fn hold_first_and_last_record(server: Arc<ServerState>) -> Consumer {
    let mut queue = Queue::create(&[server], 5).await;
    queue.set(LOCK_DURATION, "3000").await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 4, 1)]);
    assert_eq!(a.acknowledge(&[(1, 3, &[1, 2, 3])]).await, 0);
    a
}

/// Kafka repeats the delivery count of the records that were held.
async fn assert_held_records_return_when_their_locks_expire(server: Arc<ServerState>) {
    let mut queue = Queue::open(&[server]);
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(2, 2, 2)]);
    assert_eq!(a.acknowledge(&[(2, 2, ACCEPT)]).await, 0);
    queue.start_maintenance();
    let waiting = tokio::spawn(async move { a.poll().await });
    while !waiting.is_finished() {
        queue.pass_second().await;
    }
    assert_eq!(waiting.await.unwrap(), [(0, 0, 2), (4, 4, 2)]);
}

async fn assert_held_records_are_available(server: Arc<ServerState>) {
    let mut a = Queue::open(&[server]).consumer(0, "a").await;
    assert_eq!(a.try_poll().await, [(0, 0, 2), (2, 2, 2), (4, 4, 2)]);
}

#[tokio::test]
async fn acknowledgements_and_delivery_counts_survive_a_crash_on_disk() {
    let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let _holder = hold_first_and_last_record(open_broker(dir.path(), 1 << 20).0).await;
    for file in std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    assert_held_records_return_when_their_locks_expire(open_broker(copy.path(), 1 << 20).0).await;
}

#[test]
fn acknowledgements_and_delivery_counts_survive_a_crash_in_a_cluster() {
    Simulation::run_on_each_journal(1, |simulation| {
        let _holder = simulation.wait_for(hold_first_and_last_record(simulation.server(1)));
        simulation.kill(1);
        let port = simulation.start_broker();
        let server = simulation.server(port);
        simulation.wait_for(assert_held_records_return_when_their_locks_expire(server));
    });
}

#[tokio::test]
async fn graceful_shutdown_releases_held_records_on_disk() {
    let mut broker = OnDiskBroker::new();
    let _connection = hold_first_and_last_record(Arc::clone(broker.server())).await.client;
    broker.restart().await;
    assert_held_records_are_available(Arc::clone(broker.server())).await;
}

#[test]
fn graceful_shutdown_releases_held_records_in_a_cluster() {
    Simulation::run_on_each_journal(1, |simulation| {
        let server = simulation.server(1);
        let _holder = simulation.wait_for(async move {
            let mut a = hold_first_and_last_record(server).await;
            // A request in progress keeps the session open until the broker has left the cluster.
            let request = a.fetch_request(&[(0, 0, RELEASE)]).with_max_records(0);
            a.client.send(&encode_frame(&request, 1, 0)).await;
            a
        });
        simulation.stop(1);
        let port = simulation.start_broker();
        simulation.wait_for(assert_held_records_are_available(simulation.server(port)));
    });
}

#[test]
fn locks_expire_and_dead_letters_are_written_once_after_the_coordinator_is_lost() {
    Simulation::run_on_each_journal(2, |simulation| {
        let servers = [1, 2].map(|port| simulation.server(port));
        let (coordinator, mut a) = simulation.wait_for(async move {
            let mut queue = Queue::create(&servers, 3).await;
            queue.create_dead_letter_topic().await;
            queue.set(DEAD_LETTER_TOPIC, "dlq.t").await;
            queue.set(LOCK_DURATION, "5000").await;
            queue.start_maintenance();
            let coordinator = queue.heartbeat("g", "a", 0).await;
            let mut a = queue.consumer(coordinator + 1, "a").await;
            assert_eq!(a.poll().await, [(0, 2, 1)]);
            assert_eq!(a.acknowledge(&[(0, 0, REJECT)]).await, 0);
            queue.wait_for_lag(2).await;
            (coordinator, a)
        });
        simulation.kill([1, 2][coordinator]);
        simulation.wait_for(async move {
            assert_eq!(a.acknowledge(&[(1, 1, REJECT)]).await, 0);
            assert_eq!(a.poll().await, [(2, 2, 2)]);
            assert_eq!(a.acknowledge(&[(2, 2, REJECT)]).await, 0);
            sleep(Duration::from_secs(3)).await;
            let letters = Queue::open(&[a.server]).dead_letters().await;
            let offsets = letters.iter().map(|letter| header(letter, "offset"));
            assert_eq!(offsets.collect::<Vec<_>>(), ["0", "1", "2"]);
        });
    });
}
