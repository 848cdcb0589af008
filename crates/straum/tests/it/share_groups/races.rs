//! Share groups in a simulated cluster whose brokers are slow, or disagree.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kafka_protocol::error::ResponseError::InvalidRecordState;
use tokio::time::sleep;

use super::queue::{ACCEPT, DEAD_LETTER_TOPIC, LOCK_DURATION, Queue, REJECT, RELEASE};
use crate::common::{ConfigResource, encode_frame, pooled_bytes};
use crate::faulty_store::FaultyStore;
use crate::simulated::Simulation;

/// A broker whose writes can be held back.
struct SlowBroker(Arc<FaultyStore>);

impl SlowBroker {
    fn stall(&self) {
        self.0.is_read_only.store(true, Ordering::Relaxed);
    }

    fn resume(&self) {
        self.0.is_read_only.store(false, Ordering::Relaxed);
    }
}

/// The group's coordinator, and the other broker that can be slow.
const COORDINATOR: usize = 2;
const OTHER: usize = 1;

/// Runs a scenario on three brokers, with two records in the queue and locks of three seconds.
fn run_with_slow_broker<F: Future<Output = ()> + Send + 'static>(
    slow: usize,
    scenario: fn(Queue, SlowBroker) -> F,
) {
    Simulation::run_on_each_journal(3, |simulation| {
        let servers = [1, 2, 3].map(|port| simulation.server(port));
        let mut stores = [1, 2, 3].map(|port| simulation.store(port));
        simulation.wait_for(async move {
            let mut queue = Queue::create(&servers, 2).await;
            let coordinator = queue.heartbeat("g", "a", 0).await;
            queue.servers.swap(coordinator, COORDINATOR);
            stores.swap(coordinator, COORDINATOR);
            let mut queue = Queue::open(&queue.servers);
            queue.set(LOCK_DURATION, "3000").await;
            queue.start_maintenance();
            scenario(queue, SlowBroker(Arc::clone(&stores[slow]))).await;
        });
    });
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// When the leader hint moves, Java's consumer discards the acknowledgements for the old broker.
#[test]
fn sessions_of_one_member_at_two_brokers_have_separate_locks() {
    run_with_slow_broker(OTHER, |mut queue, _| async move {
        queue.set(LOCK_DURATION, "30000").await;
        let mut old = queue.consumer(0, "a").await;
        let mut new = queue.consumer(OTHER, "a").await;
        assert_eq!(old.poll().await, [(0, 1, 1)]);
        queue.produce(1).await;
        assert_eq!(new.poll().await, [(2, 2, 1)]);
        old.epoch = -1;
        assert_eq!(old.acknowledge(&[(0, 0, ACCEPT)]).await, 0);
        assert_eq!(new.poll().await, [(1, 1, 2)]);
        assert_eq!(new.acknowledge(&[(1, 2, ACCEPT)]).await, 0);
    });
}

#[test]
#[ignore = "slow"]
fn start_offsets_stay_charged_until_they_are_written_even_if_the_consumer_disconnects() {
    run_with_slow_broker(OTHER, |mut queue, slow| async move {
        let mut a = queue.consumer(OTHER, "a").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        queue.admin.create_partitions("t", 2_000).await;
        a.partition = 1;
        wait(1).await;
        let used_bytes = || pooled_bytes(&queue.servers[OTHER]);
        let charged_bytes = used_bytes() + 200_000;
        slow.stall();
        let request = encode_frame(&a.fetch_request(&[]), 1, 1);
        a.client.send(&request).await;
        wait(1).await;
        drop(a);
        wait(3).await;
        assert!(used_bytes() > charged_bytes);
        slow.resume();
        wait(10).await;
        assert!(used_bytes() < charged_bytes);
    });
}

#[test]
fn late_acquisition_makes_no_second_holder() {
    run_with_slow_broker(OTHER, |mut queue, slow| async move {
        queue.set(LOCK_DURATION, "30000").await;
        let mut a = queue.consumer(OTHER, "a").await;
        let mut b = queue.consumer(0, "b").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        slow.stall();
        queue.produce(1).await;
        let (late, ()) = tokio::join!(a.poll(), async {
            wait(2).await;
            assert_eq!(b.poll().await, [(2, 2, 1)]);
            slow.resume();
            queue.produce(1).await;
        });
        assert_eq!(late, [(3, 3, 1)]);
    });
}

#[test]
fn late_expiry_spares_a_renewed_lock() {
    run_with_slow_broker(COORDINATOR, |mut queue, slow| async move {
        let mut a = queue.consumer(0, "a").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        wait(2).await;
        slow.stall();
        wait(2).await;
        assert_eq!(a.renew(1).await, 0);
        slow.resume();
        assert_eq!(a.poll().await, [(0, 0, 2)]);
        assert_eq!(a.acknowledge(&[(0, 1, ACCEPT)]).await, 0);
    });
}

#[test]
fn late_release_spares_the_lock_that_the_member_has_since_taken_elsewhere() {
    run_with_slow_broker(OTHER, |mut queue, slow| async move {
        let mut old = queue.consumer(OTHER, "a").await;
        let mut new = queue.consumer(0, "a").await;
        assert_eq!(old.poll().await, [(0, 1, 1)]);
        wait(2).await;
        slow.stall();
        let (late, ()) = tokio::join!(old.acknowledge(&[(0, 1, RELEASE)]), async {
            assert_eq!(new.poll().await, [(0, 1, 2)]);
            slow.resume();
        });
        assert_eq!(late, InvalidRecordState.code());
        assert_eq!(new.acknowledge(&[(0, 1, ACCEPT)]).await, 0);
    });
}

#[test]
fn late_rejection_obeys_a_dead_letter_queue_that_was_set_meanwhile() {
    run_with_slow_broker(OTHER, |mut queue, slow| async move {
        queue.set(LOCK_DURATION, "30000").await;
        queue.create_dead_letter_topic().await;
        let mut a = queue.consumer(OTHER, "a").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        slow.stall();
        let (late, ()) = tokio::join!(a.acknowledge(&[(0, 1, REJECT)]), async {
            wait(1).await;
            queue.admin.set_config(ConfigResource::Group("g"), DEAD_LETTER_TOPIC, "dlq.t").await;
            slow.resume();
        });
        assert_eq!((late, queue.dead_letters().await.len()), (0, 2));
    });
}

#[test]
#[ignore = "slow"]
fn former_coordinator_writes_no_second_dead_letter() {
    run_with_slow_broker(COORDINATOR, |mut queue, slow| async move {
        queue.create_dead_letter_topic().await;
        queue.set(DEAD_LETTER_TOPIC, "dlq.t").await;
        let mut a = queue.consumer(0, "a").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        slow.stall();
        assert_eq!(a.acknowledge(&[(0, 1, REJECT)]).await, 0);
        assert_eq!(queue.dead_letters().await.len(), 2);
        slow.resume();
        wait(10).await;
        assert_eq!(queue.dead_letters().await.len(), 2);
    });
}

/// Kafka drops the records.
#[test]
#[ignore = "slow"]
fn rejected_records_wait_while_the_dead_letter_topic_is_unusable() {
    const ENABLE: &str = "errors.deadletterqueue.group.enable";
    run_with_slow_broker(OTHER, |mut queue, _| async move {
        queue.admin.create_topic("unprefixed", 1, &[(ENABLE, "true")]).await;
        queue.admin.create_topic("dlq.t", 1, &[]).await;
        let compacted = [(ENABLE, "true"), ("cleanup.policy", "compact")];
        queue.admin.create_topic("dlq.compacted", 1, &compacted).await;
        queue.set(DEAD_LETTER_TOPIC, "dlq.missing").await;
        let mut a = queue.consumer(0, "a").await;
        assert_eq!(a.poll().await, [(0, 1, 1)]);
        assert_eq!(a.acknowledge(&[(0, 1, REJECT)]).await, 0);
        for topic in ["dlq.missing", "unprefixed", "dlq.compacted", "dlq.t"] {
            queue.set(DEAD_LETTER_TOPIC, topic).await;
            wait(2).await;
            assert_eq!((a.try_poll().await, queue.progress().await), (vec![], Some((0, 2))));
        }
        queue.admin.set_config(ConfigResource::Topic("dlq.t"), ENABLE, "true").await;
        assert_eq!(queue.dead_letters().await.len(), 2);

        // Removing the dead-letter topic from the group's config drops the waiting records.
        queue.set(DEAD_LETTER_TOPIC, "dlq.missing").await;
        queue.produce(1).await;
        assert_eq!(a.poll().await, [(2, 2, 1)]);
        assert_eq!(a.acknowledge(&[(2, 2, REJECT)]).await, 0);
        queue.set(DEAD_LETTER_TOPIC, "").await;
        assert_eq!(queue.dead_letters().await.len(), 2);
    });
}
