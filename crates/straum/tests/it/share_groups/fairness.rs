//! No partition, consumer or administrator is crowded out by another.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::error::ResponseError::{
    FencedMemberEpoch, KafkaStorageError, ShareSessionLimitReached,
};
use kafka_protocol::messages::ShareFetchRequest;
use kafka_protocol::messages::share_fetch_request::{FetchPartition, FetchTopic};
use straum_broker::api::server::ServerState;
use straum_broker::broker::BrokerOptions;
use straum_engine::{Command, Engine};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::queue::{ACCEPT, Consumer, Queue, RELEASE, acquired};
use crate::common::{
    ADMIN, ALICE, Client, NON_IDEMPOTENT, batch, in_memory_server, partition_log_name,
    produce_request, start_server, str_bytes,
};
use crate::write_path::run_in_every_mode;

#[test]
fn partitions_take_turns_when_fetches_alternate_with_acknowledgements() {
    run_in_every_mode(|brokers| async move {
        let mut queue = Queue::create(brokers.servers(), 0).await;
        queue.admin.create_partitions("t", 2).await;
        for _ in 0..6 {
            let records = batch(NON_IDEMPOTENT, &[(1, None, "value")]);
            let request = produce_request("t", vec![(0, records.clone()), (1, records)]);
            queue.admin.call(&request, 9).await;
        }
        let mut a = queue.consumer(0, "a").await;
        let mut counts = [0, 0];
        for _ in 0..6 {
            a.partition = 0;
            let mut request = a.fetch_request(&[]).with_max_records(1).with_max_wait_ms(30_000);
            request.topics[0].partitions.push(FetchPartition::default().with_partition_index(1));
            let mut partitions = a.client.call(&request, 1).await.responses.remove(0).partitions;
            partitions.retain(|partition| !partition.acquired_records.is_empty());
            let offset = partitions[0].acquired_records[0].first_offset;
            a.partition = partitions[0].partition_index;
            assert_eq!(a.acknowledge(&[(offset, offset, ACCEPT)]).await, 0);
            counts[usize::from(a.partition == 1)] += 1;
        }
        assert!(counts.iter().all(|count| *count >= 2), "{counts:?}");
    });
}

#[tokio::test]
async fn partitions_take_turns_when_every_other_fetch_is_throttled() {
    let mut queue = Queue::create(&[in_memory_server()], 0).await;
    queue.admin.create_partitions("t", 2).await;
    for _ in 0..7 {
        let records = batch(NON_IDEMPOTENT, &[(1, None, "value")]);
        let request = produce_request("t", vec![(0, records.clone()), (1, records)]);
        queue.admin.call(&request, 9).await;
    }
    queue
        .admin
        .alter_quotas(&[("client-id", Some("limited"))], &[("consumer_byte_rate", Some(1.0))])
        .await;
    let mut a = queue.consumer(0, "a").await;
    let mut counts = [0, 0];
    for number in 0..12 {
        let mut request = a.fetch_request(&[]).with_max_records(1).with_max_wait_ms(30_000);
        request.topics[0].partitions.push(FetchPartition::default().with_partition_index(1));
        let mut limited = Client::authenticated_as(&a.server, ADMIN);
        limited.id = "limited";
        let client = if number % 2 == 0 { &mut a.client } else { &mut limited };
        let response = client.call(&request, 1).await;
        assert_eq!(response.throttle_time_ms > 0, number % 2 == 1 && number > 1);
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            counts[usize::from(partition.partition_index == 1)] += partition.acquired_records.len();
        }
    }
    assert_eq!(counts, [4, 3]);
}

#[tokio::test]
async fn partitions_take_turns_when_each_session_fetches_once() {
    let mut queue = Queue::create(&[in_memory_server()], 0).await;
    queue.admin.create_partitions("t", 2).await;
    let records = batch(NON_IDEMPOTENT, &[(1, None, "value")]);
    queue.admin.produce_batches("t", vec![(0, records.clone()), (1, records)]).await;
    let mut served = Vec::new();
    for member in ["a", "b"] {
        let mut worker = queue.consumer(0, member).await;
        let mut request = worker.fetch_request(&[]).with_max_records(1);
        request.topics[0].partitions.push(FetchPartition::default().with_partition_index(1));
        let mut partitions = worker.client.call(&request, 1).await.responses.remove(0).partitions;
        partitions.retain(|partition| !partition.acquired_records.is_empty());
        worker.partition = partitions[0].partition_index;
        assert_eq!(worker.acknowledge(&[(0, 0, RELEASE)]).await, 0);
        served.push(worker.partition);
    }
    assert_ne!(served[0], served[1]);
}

#[tokio::test]
async fn one_connection_cannot_take_all_sessions() {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    let mut greedy = queue.consumer(0, "a").await;
    let mut codes = Vec::new();
    for member in 0..20 {
        let request = greedy.fetch_request(&[]).with_share_session_epoch(0).with_max_bytes(0);
        let request = request.with_member_id(Some(str_bytes(&member.to_string())));
        codes.push(greedy.client.call(&request, 1).await.error_code);
    }
    codes.dedup();
    assert_eq!(codes, [0, ShareSessionLimitReached.code()]);
    // A fetch for no bytes has acquired nothing.
    assert_eq!(queue.consumer(0, "b").await.poll().await, [(0, 0, 1)]);
}

#[tokio::test]
async fn principals_share_neither_a_member_nor_its_session() {
    assert_shares_neither_member_nor_session(|server| Client::authenticated_as(server, ALICE))
        .await;
}

/// ACLs can give the same principal different permissions on different hosts.
#[tokio::test]
async fn hosts_share_neither_a_member_nor_its_session() {
    assert_shares_neither_member_nor_session(|server| Client::on_other_host(server, ADMIN)).await;
}

async fn assert_shares_neither_member_nor_session(connect: fn(&Arc<ServerState>) -> Client) {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 0, 1)]);
    let mut other = connect(&queue.servers[0]);

    let opening = a.fetch_request(&[]).with_max_wait_ms(0).with_share_session_epoch(0);
    let opened = other.call(&opening, 1).await;
    let left = other.share_heartbeat("g", "a", -1).await;
    let epoch = other.share_heartbeat("g", "a", 0).await.member_epoch;
    let continued = queue.admin.share_heartbeat("g", "a", epoch).await;

    // Had the session been replaced, its record would have been released.
    assert_eq!(acquired(&opened), []);
    assert_eq!([left.error_code, continued.error_code], [FencedMemberEpoch.code(); 2]);
}

#[tokio::test]
async fn pending_poll_does_not_undo_the_deletion_of_offsets() {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 0, 1)]);
    queue.heartbeat("g", "a", -1).await;
    let request = a.fetch_request(&[(0, 0, ACCEPT)]).with_max_wait_ms(30_000);
    let poll = tokio::spawn(async move { a.client.call(&request, 1).await });
    queue.wait_for_lag(0).await;
    // A poll that has yet to wait may start over, like one that arrives after the deletion.
    let broker = &queue.servers[0].broker;
    while broker.read(|broker| broker.delayed_fetches().is_empty()).await.unwrap() {}
    assert_eq!(queue.admin.delete_share_offsets("g").await.error_code, 0);
    assert_eq!(acquired(&poll.await.unwrap()), []);
    assert_eq!(queue.progress().await, None);
}

/// Returns a fetch of one record from partitions 0 and 1 of a topic, and of the consumer's own.
fn fetch_with_topic(consumer: &mut Consumer, topic: Uuid) -> ShareFetchRequest {
    let mut request = consumer.fetch_request(&[]).with_max_records(1);
    let partitions = [0, 1].map(|index| FetchPartition::default().with_partition_index(index));
    request
        .topics
        .push(FetchTopic::default().with_topic_id(topic).with_partitions(partitions.into()));
    request
}

#[tokio::test]
async fn first_fetch_starts_every_topic_although_one_has_a_backlog() {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    queue.admin.create_topic("u", 2, &[]).await;
    for partition in 0..2 {
        let records = batch(NON_IDEMPOTENT, &[(1, None, "value")]);
        queue.admin.produce_batches("u", vec![(partition, records)]).await;
    }
    let mut a = queue.consumer(0, "a").await;
    let broker = queue.servers[0].broker.clone();
    // Either topic may come first, so each is the one with a start offset in one group.
    for (group, started) in [("g", "t"), ("h", "u")] {
        queue.create_group(group).await;
        let id = |name| broker.image().topic(name).unwrap().id;
        a.group = group.into();
        a.epoch = 0;
        a.topic_id = id(started);
        let request = a.fetch_request(&[]).with_max_records(1);
        let response = a.client.call(&request, 1).await;
        assert_eq!(acquired(&response), [(0, 0, 1)]);
        assert_eq!(a.acknowledge(&[(0, 0, RELEASE)]).await, 0);
        a.epoch = 0;
        a.topic_id = id("t");
        let request = fetch_with_topic(&mut a, id("u"));
        a.client.call(&request, 1).await;
        let count = broker.read(move |broker| broker.engine().share_partitions(group).count());
        assert_eq!(count.await.unwrap(), 3);
    }
}

#[tokio::test]
async fn partition_that_cannot_be_started_fails_alone() {
    let mut options = BrokerOptions::default();
    options.memory.state_bytes = 1 << 20;
    let mut queue = Queue::create(&[start_server(Engine::in_memory(), options).0], 0).await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.try_poll().await, []);
    queue.produce(1).await;
    assert_eq!(queue.admin.create_partitions("t", 1_500).await, 0);
    let topic = a.topic_id;
    let request = fetch_with_topic(&mut a, topic);
    let partitions = a.client.call(&request, 1).await.responses.remove(0).partitions;
    let results =
        partitions.iter().map(|partition| (partition.error_code, partition.acquired_records.len()));
    assert_eq!(results.collect::<Vec<_>>(), [(0, 1), (KafkaStorageError.code(), 0)]);
}

#[tokio::test]
async fn released_records_stop_taking_memory_when_they_are_deleted() {
    let mut queue = Queue::create(&[in_memory_server()], 3).await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 2, 1)]);
    assert_eq!(a.acknowledge(&[(0, 0, RELEASE), (1, 1, ACCEPT), (2, 2, RELEASE)]).await, 0);
    let broker = &queue.servers[0].broker;
    let log = &partition_log_name(&queue.servers[0], "t");
    broker.propose(Command::Truncate { log, before: 2 }.into()).await.unwrap();
    queue.start_maintenance();
    let in_flight = || broker.read(|broker| broker.engine().state_size().in_flight_records);
    let freed = async {
        while in_flight().await.unwrap() != 1 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_mins(1), freed).await.unwrap();
}
