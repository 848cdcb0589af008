//! The retry backoff, which Kafka lacks. The clocks are simulated.

use std::sync::Arc;
use std::time::Duration;

use straum_broker::broker::BrokerOptions;
use straum_engine::Engine;
use straum_protocol::status::{DELAYED_RECORDS_TAG, DelayedRecords};
use tokio::time::{Instant, sleep};

use super::queue::{ACCEPT, LOCK_DURATION, Queue, RELEASE};
use crate::common::{OnDiskBroker, describe_share_offsets_request, start_server};
use crate::simulated::Simulation;

const BACKOFF: &str = "share.retry.backoff.ms";
const MAX_BACKOFF: &str = "share.retry.backoff.max.ms";

/// What the sweep and the writes may add to a delay.
const SLACK: Duration = Duration::from_secs(4);

#[track_caller]
fn assert_elapsed(since: Instant, seconds: u64) {
    let delay = Duration::from_secs(seconds);
    assert!((delay..delay + SLACK).contains(&since.elapsed()), "{:?}", since.elapsed());
}

async fn describe_delayed(queue: &mut Queue) -> Option<DelayedRecords> {
    let response = queue.admin.call(&describe_share_offsets_request("g", None), 1).await;
    let fields = &response.groups[0].topics[0].partitions[0].unknown_tagged_fields;
    fields.get(&DELAYED_RECORDS_TAG).map(|json| serde_json::from_slice(json).unwrap())
}

#[test]
fn delay_doubles_up_to_its_maximum_and_follows_an_expired_lock_too() {
    let mut simulation = Simulation::start_balanced(1);
    let servers = [simulation.server(1)];
    simulation.wait_for(async move {
        let mut queue = Queue::create(&servers, 1).await;
        queue.set(BACKOFF, "5000").await;
        queue.set(MAX_BACKOFF, "15000").await;
        queue.set(LOCK_DURATION, "3000").await;
        queue.start_maintenance();
        let mut a = queue.consumer(0, "a").await;
        assert_eq!(a.poll().await, [(0, 0, 1)]);
        for (delivery, seconds) in [(2, 5), (3, 10), (4, 15)] {
            let released_at = Instant::now();
            assert_eq!(a.acknowledge(&[(0, 0, RELEASE)]).await, 0);
            assert_eq!(a.poll().await, [(0, 0, delivery)]);
            assert_elapsed(released_at, seconds);
        }
        let acquired_at = Instant::now();
        assert_eq!(a.poll().await, [(0, 0, 5)]);
        assert_elapsed(acquired_at, 3 + 15);
    });
}

#[test]
fn delay_neither_ends_nor_starts_again_when_its_broker_is_lost() {
    Simulation::run_on_each_journal(1, |simulation| {
        let servers = [simulation.server(1)];
        let released_at = simulation.wait_for(async move {
            let mut queue = Queue::create(&servers, 1).await;
            queue.set(BACKOFF, "50000").await;
            let mut a = queue.consumer(0, "a").await;
            a.poll().await;
            let released_at = Instant::now();
            assert_eq!(a.acknowledge(&[(0, 0, RELEASE)]).await, 0);
            sleep(2 * SLACK).await;
            released_at
        });
        simulation.kill(1);
        let port = simulation.start_broker();
        let servers = [simulation.server(port)];
        simulation.wait_for(async move {
            let mut queue = Queue::open(&servers);
            queue.start_maintenance();
            assert_eq!(queue.consumer(0, "a").await.poll().await, [(0, 0, 2)]);
            assert_elapsed(released_at, 50);
        });
    });
}

#[tokio::test]
async fn delayed_records_block_nothing_survive_a_restart_and_follow_the_config() {
    let mut broker = OnDiskBroker::new();
    let mut queue = Queue::create(&[Arc::clone(broker.server())], 150).await;
    queue.set(BACKOFF, "3600000").await;
    queue.set("share.partition.max.record.locks", "100").await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 99, 1)]);
    assert_eq!(a.acknowledge(&[(0, 99, RELEASE)]).await, 0);
    assert_eq!(a.try_poll().await, [(100, 149, 1)]);
    assert_eq!(a.acknowledge(&[(100, 149, ACCEPT)]).await, 0);
    let delayed = describe_delayed(&mut queue).await.unwrap();
    assert_eq!(delayed.count, 100);
    drop((a, queue));

    broker.restart().await;
    let mut queue = Queue::open(&[Arc::clone(broker.server())]);
    queue.start_maintenance();
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.try_poll().await, []);
    assert_eq!(describe_delayed(&mut queue).await, Some(delayed));
    queue.set(BACKOFF, "0").await;
    assert_eq!(a.poll().await, [(0, 99, 2)]);
    assert_eq!(describe_delayed(&mut queue).await, None);
}

#[tokio::test]
async fn retries_are_delivered_although_other_groups_have_taken_the_budget() {
    let mut options = BrokerOptions::default();
    options.memory.state_bytes = 1 << 20;
    let (server, _exit) = start_server(Engine::in_memory(), options);
    let mut queue = Queue::create(&[server], 2_000).await;
    queue.set(BACKOFF, "600000").await;
    let mut a = queue.consumer(0, "a").await;
    let [(0, last, 1)] = a.poll().await[..] else { panic!("expected one range") };
    assert_eq!(a.acknowledge(&[(0, last, RELEASE)]).await, 0);

    let mut hoarders = Vec::new();
    for number in 0..8 {
        let mut hoarder = queue.consumer(0, "a").await;
        hoarder.group = format!("g{number}");
        queue.create_group(&hoarder.group).await;
        while !hoarder.try_poll().await.is_empty() {}
        hoarders.push(hoarder);
    }
    queue.set(BACKOFF, "1").await;
    queue.start_maintenance();
    assert_eq!(a.poll().await, [(0, last, 2)]);
}
