//! What real workers rely on: one broker each, locks that outlast an idle connection, and a wakeup
//! for every job. The clocks are simulated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::error::ResponseError::NotLeaderOrFollower;
use straum_broker::api::server::ServerState;
use straum_broker::broker::Broker;
use tokio::time::sleep;

use super::queue::{ACCEPT, Consumer, FetchMode, LOCK_DURATION, Queue, acquired, partition};
use crate::common::{ADMIN, Client, api_versions_request, encode_frame, metadata_request};
use crate::simulated::Simulation;

/// So many partitions that each broker leads some.
const PARTITIONS: i32 = 64;

/// Returns the leaders of the partitions of `t` and then of `later`, to which members subscribe.
async fn leaders(server: &Arc<ServerState>, user: &'static str) -> Vec<i32> {
    let mut client = Client::authenticated_as(server, user);
    let mut leaders = Vec::new();
    for topic in ["t", "later"] {
        let response = client.call(&metadata_request(topic, false), 12).await;
        leaders.extend(response.topics[0].partitions.iter().map(|entry| entry.leader_id.0));
    }
    leaders
}

/// Sends `ApiVersions` in a version that the broker does not support.
async fn greet_as_franz_go(client: &mut Client) {
    let mut frame = encode_frame(&api_versions_request("kgo", "1"), 4, 0).to_vec();
    frame[6..8].copy_from_slice(&5_i16.to_be_bytes());
    client.send(&frame).await;
    client.receive().await.unwrap();
}

#[test]
fn member_is_sent_to_one_broker_and_other_clients_keep_their_leaders() {
    let mut simulation = Simulation::start_balanced(3);
    let servers = [1, 2, 3].map(|port| simulation.server(port));
    let ids = [1, 2, 3].map(|port| simulation.read_broker_state(port, Broker::node_id));
    simulation.wait_for(async move {
        let mut queue = Queue::open(&servers);
        for topic in ["t", "later"] {
            queue.admin.create_topic(topic, PARTITIONS, &[]).await;
        }
        let ordinary = leaders(&servers[0], ADMIN).await;
        assert_eq!(BTreeSet::from_iter(&ordinary).len(), 3);

        queue.create_group("g").await;
        let home = leaders(&servers[0], ADMIN).await[0];
        for server in &servers {
            assert_eq!(leaders(server, ADMIN).await, vec![home; ordinary.len()]);
            assert_eq!(leaders(server, "User:producer").await, ordinary);
        }

        // A producer with the member's name moves only if that cannot reorder its records.
        for (library, moves) in [("apache-kafka-java", true), ("confluent-kafka-python", false)] {
            let mut producer = Client::authenticated_as(&servers[0], ADMIN);
            producer.call(&api_versions_request(library, "1"), 3).await;
            let response = producer.call(&metadata_request("t", true), 12).await;
            let mut partitions = response.topics[0].partitions.iter();
            assert_eq!(partitions.all(|entry| entry.leader_id == home), moves);
        }

        // Only a member that still follows the ordinary leaders is refused.
        let (index, &old_leader) = (0..).zip(&ordinary).find(|(_, id)| **id != home).unwrap();
        for (broker, id) in ids.into_iter().enumerate() {
            let mut a = queue.consumer(broker, "a").await;
            a.partition = index;
            let expected = if id == old_leader { NotLeaderOrFollower.code() } else { 0 };
            greet_as_franz_go(&mut a.client).await;
            assert_eq!(partition(&a.fetch().await).error_code, expected);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(a.try_poll().await, [], "a member that stays is served");
        }

        queue.heartbeat("g", "a", -1).await;
        assert_eq!(leaders(&servers[1], ADMIN).await, ordinary);
    });
}

/// Lets member `a` hold a record until its idle connection is replaced by a new one.
async fn hold_record_and_reconnect(server: Arc<ServerState>) -> (Queue, Consumer) {
    let mut queue = Queue::create(&[server], 1).await;
    queue.set(LOCK_DURATION, "3600000").await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 0, 1)]);
    sleep(Duration::from_secs(25)).await;
    a.client = Client::authenticated_as(&a.server, ADMIN);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(queue.consumer(0, "b").await.try_poll().await, []);
    (queue, a)
}

#[test]
fn session_passes_from_an_idle_connection_to_the_next_one() {
    let mut simulation = Simulation::start_balanced(1);
    let server = simulation.server(1);
    simulation.wait_for(async move {
        let (mut queue, mut a) = hold_record_and_reconnect(server).await;
        assert_eq!(a.acknowledge(&[(0, 0, ACCEPT)]).await, 0);

        queue.produce(1).await;
        assert_eq!(a.poll().await, [(1, 1, 1)]);
        drop(a);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(queue.consumer(0, "b").await.try_poll().await, [(1, 1, 2)]);
    });
}

#[test]
fn session_without_a_connection_ends_with_its_membership() {
    let mut simulation = Simulation::start_balanced(1);
    let server = simulation.server(1);
    simulation.wait_for(async move {
        let (mut queue, _) = hold_record_and_reconnect(server).await;
        assert_eq!(queue.consumer(0, "b").await.poll().await, [(0, 0, 2)]);
    });
}

#[test]
fn session_without_a_connection_ends_with_its_broker() {
    let mut simulation = Simulation::start_balanced(1);
    let _holder = simulation.wait_for(hold_record_and_reconnect(simulation.server(1)));
    simulation.stop(1);
    let port = simulation.start_broker();
    let servers = [simulation.server(port)];
    simulation.wait_for(async move {
        assert_eq!(Queue::open(&servers).consumer(0, "b").await.try_poll().await, [(0, 0, 2)]);
    });
}

#[test]
fn stopping_broker_takes_acknowledgements_and_sends_the_worker_away() {
    let mut simulation = Simulation::start_balanced(2);
    let servers = [1, 2].map(|port| simulation.server(port));
    simulation.wait_for(async move {
        let mut queue = Queue::create(&servers, 1).await;
        let mut worker = queue.consumer(1, "a").await;
        assert_eq!(worker.poll().await, [(0, 0, 1)]);
        queue.produce(1).await;
        let stopping = Arc::clone(&worker.server);
        tokio::spawn(async move { stopping.shut_down().await });
        sleep(Duration::from_secs(3)).await;

        let response = worker.long_poll(&[(0, 0, ACCEPT)]).await;
        assert_eq!(partition(&response).acknowledge_error_code, 0);
        assert_eq!(partition(&response).error_code, NotLeaderOrFollower.code());
        assert_eq!(queue.consumer(0, "a").await.poll().await, [(1, 1, 1)]);
    });
}

#[test]
fn one_batch_of_jobs_reaches_all_idle_workers() {
    let mut simulation = Simulation::start_balanced(2);
    let servers = [1, 2].map(|port| simulation.server(port));
    simulation.wait_for(async move {
        let members = ["a", "b", "c", "d", "e", "f"];
        let mut queue = Queue::create(&servers, 0).await;
        let mut polls = Vec::new();
        for (broker, member) in members.into_iter().enumerate() {
            let mut worker = queue.consumer(broker, member).await;
            let request = worker.fetch_request(&[]).with_max_records(1).with_max_wait_ms(20_000);
            polls.push(tokio::spawn(async move {
                (worker.fetch_v2(&request, FetchMode::RecordLimit).await, worker)
            }));
        }
        sleep(Duration::from_secs(5)).await;
        queue.produce(members.len()).await;
        for result in join_all(polls).await {
            let (response, _) = result.unwrap();
            assert_eq!(acquired(&response).len(), 1);
        }
    });
}
