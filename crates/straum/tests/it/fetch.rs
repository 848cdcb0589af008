//! Fetch sessions (KIP-227), `fetch.min.bytes`, and topics identified by id. The expected responses
//! are those of Apache Kafka 4.4.

use std::time::Duration;

use kafka_protocol::error::ResponseError::{self, *};
use kafka_protocol::messages::fetch_request::ForgottenTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{FetchRequest, FetchResponse, MetadataRequest};
use straum_broker::limits::memory::PoolKind;
use tokio::time::timeout;
use uuid::Uuid;

use crate::common::{
    Client, ConfigResource, NON_IDEMPOTENT, batch, fetch_request, fill_pool, in_memory_server,
    iter_batches, pool_waiters, produce_request, topic_name,
};
use crate::memory_budget::wait_until;
use crate::write_path::run_in_every_mode;

/// The last version with topic names.
const VERSION: i16 = 12;

async fn append(client: &mut Client, topic: &str, partition: i32, value: &str) {
    let batches = vec![(partition, batch(NON_IDEMPOTENT, &[(1, None, value)]))];
    let produced = client.produce_batches(topic, batches).await;
    assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);
}

fn incremental(id: i32, epoch: i32) -> FetchRequest {
    FetchRequest::default().with_max_bytes(1 << 20).with_session_id(id).with_session_epoch(epoch)
}

/// Returns each partition in a response, with whether it has records.
fn listed(response: &FetchResponse) -> Vec<(&str, i32, bool)> {
    assert_eq!(response.error_code, 0);
    let topics = response.responses.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| {
            let has_records = partition.records.as_ref().is_some_and(|records| !records.is_empty());
            (topic.topic.as_str(), partition.partition_index, has_records)
        })
    });
    topics.collect()
}

async fn open_session(client: &mut Client, partitions: &[i32]) -> i32 {
    let request = fetch_request("t", partitions, 0).with_session_epoch(0);
    let response = client.call(&request, VERSION).await;
    assert_eq!(listed(&response).len(), partitions.len());
    response.session_id
}

#[test]
fn incremental_fetch_lists_only_changed_partitions() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        client.create_topic("t", 4, &[]).await;
        let id = open_session(&mut client, &[0, 1, 2]).await;
        let response = client.call(&incremental(id, 1), VERSION).await;
        assert_eq!((listed(&response), response.session_id), (vec![], id));

        append(&mut client, "t", 1, "a").await;
        for epoch in [2, 3] {
            // The session outlives its connection, and records repeat until the offset advances.
            let response = brokers.client(0).call(&incremental(id, epoch), VERSION).await;
            assert_eq!(listed(&response), [("t", 1, true)]);
        }
        let advance = incremental(id, 4).with_topics(fetch_request("t", &[1], 1).topics);
        assert_eq!(listed(&client.call(&advance, VERSION).await), []);

        append(&mut client, "t", 0, "b").await;
        let forget = |partitions: &[i32]| {
            let topic = ForgottenTopic::default().with_topic(topic_name("t"));
            vec![topic.with_partitions(partitions.into())]
        };
        let change = incremental(id, 5)
            .with_topics(fetch_request("t", &[3, 9], 0).topics)
            .with_forgotten_topics_data(forget(&[0]));
        assert_eq!(
            listed(&client.call(&change, VERSION).await),
            [("t", 3, false), ("t", 9, false)]
        );
        let response = client.call(&incremental(id, 6), VERSION).await;
        assert_eq!(listed(&response), [("t", 9, false)], "an error is repeated");

        let leave = incremental(id, 7).with_forgotten_topics_data(forget(&[1, 2, 3, 9]));
        assert_eq!(client.call(&leave, VERSION).await.session_id, 0, "an empty session is closed");
    });
}

#[test]
fn waiting_incremental_fetch_is_woken_by_an_unlisted_partition() {
    run_in_every_mode(|brokers| async move {
        let mut consumer = brokers.client(0);
        let mut producer = brokers.client(1);
        consumer.create_topic("t", 2, &[]).await;
        let id = open_session(&mut consumer, &[0, 1]).await;
        let request = incremental(id, 1).with_min_bytes(1).with_max_wait_ms(60_000);
        let (response, ()) =
            tokio::join!(consumer.call(&request, VERSION), append(&mut producer, "t", 1, "a"));
        assert_eq!(listed(&response), [("t", 1, true)]);
    });
}

#[tokio::test]
async fn session_is_checked_only_by_incremental_requests() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    for (id, epoch) in [(0, -1), (-1, -1), (7, -1), (7, 0)] {
        let request = fetch_request("t", &[0], 0).with_session_id(id).with_session_epoch(epoch);
        let response = client.call(&request, 7).await;
        assert_eq!((listed(&response).len(), response.session_id != 0), (1, epoch == 0));
    }
    let id = open_session(&mut client, &[0]).await;
    let error = async |client: &mut Client, epoch, version| {
        let response = client.call(&incremental(id, epoch), version).await;
        ResponseError::try_from_code(response.error_code)
    };
    let mut other_user = Client::authenticated_as(&server, "User:eve");
    assert_eq!(error(&mut other_user, -1, VERSION).await, None);
    assert_eq!(error(&mut other_user, 1, VERSION).await, Some(FetchSessionIdNotFound));
    assert_eq!(error(&mut client, 2, VERSION).await, Some(InvalidFetchSessionEpoch));
    assert_eq!(error(&mut client, 1, 13).await, Some(FetchSessionTopicIdError));
    assert_eq!(error(&mut client, 1, VERSION).await, None);
    assert_eq!(error(&mut client, -1, VERSION).await, None);
    assert_eq!(error(&mut client, 2, VERSION).await, Some(FetchSessionIdNotFound));
}

#[tokio::test]
async fn response_limit_does_not_starve_a_partition_of_a_session() {
    let mut client = Client::new(&in_memory_server());
    let mut request = incremental(0, 0).with_max_bytes(1);
    for topic in ["t", "u"] {
        client.create_topic(topic, 2, &[]).await;
        append(&mut client, topic, 0, "a").await;
        append(&mut client, topic, 1, "a").await;
        request.topics.extend(fetch_request(topic, &[0, 1], 0).topics);
    }
    let mut served = Vec::new();
    for epoch in 1..=4 {
        let response = client.call(&request, VERSION).await;
        let with_records = listed(&response).into_iter().filter(|(.., has_records)| *has_records);
        served.extend(with_records.map(|(topic, partition, _)| format!("{topic}{partition}")));
        request = incremental(response.session_id, epoch).with_max_bytes(1);
    }
    assert_eq!(served, ["t0", "u0", "t1", "u1"]);
}

#[tokio::test]
async fn least_recently_used_sessions_are_evicted_to_bound_memory() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let abandoned = open_session(&mut client, &[0]).await;
    let active = open_session(&mut client, &[0]).await;
    let long_names = (0..100).map(|topic| fetch_request(&format!("{topic:10000}"), &[0], 0).topics);
    let large = incremental(0, 0).with_topics(long_names.flatten().collect());
    for epoch in 1..=30 {
        assert_ne!(client.call(&large, VERSION).await.session_id, 0);
        assert_eq!(client.call(&incremental(active, epoch), VERSION).await.error_code, 0);
    }
    let response = client.call(&incremental(abandoned, 1), VERSION).await;
    assert_eq!(response.error_code, FetchSessionIdNotFound.code());
}

/// Otherwise every waiting request could hold a session that nothing accounts for.
#[tokio::test]
async fn session_stays_in_the_cache_while_its_request_waits_for_memory() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let id = open_session(&mut client, &(0..10_000).collect::<Vec<_>>()).await;
    let hog = fill_pool(&server, PoolKind::Elements);
    let request = incremental(id, 1);
    let close_meanwhile = async {
        wait_until(|| pool_waiters(&server, PoolKind::Elements) > 0).await;
        Client::new(&server).call(&incremental(id, -1), VERSION).await;
        drop(hog);
    };
    let (response, ()) = tokio::join!(client.call(&request, VERSION), close_meanwhile);
    assert_eq!(response.error_code, FetchSessionIdNotFound.code());
}

/// Whole batches never add up to a limit exactly, so such a request used to wait for its timeout.
#[test]
fn lagging_consumer_does_not_wait_for_min_bytes() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        client.create_topic("t", 1, &[]).await;
        for _ in 0..10 {
            append(&mut client, "t", 0, &"x".repeat(1_000)).await;
        }
        for (min_bytes, max_bytes, partition_max_bytes) in
            [(4_000, 50_000, 4_000), (4_000, 4_000, 50_000), (50_000, 50_000, 4_000)]
        {
            let mut request = fetch_request("t", &[0], 0).with_max_wait_ms(60_000);
            request.min_bytes = min_bytes;
            request.max_bytes = max_bytes;
            request.topics[0].partitions[0].partition_max_bytes = partition_max_bytes;
            let response = timeout(Duration::from_secs(50), client.call(&request, VERSION)).await;
            assert_eq!(listed(&response.unwrap()), [("t", 0, true)]);
        }
        let caught_up = fetch_request("t", &[0], 9).with_max_wait_ms(60_000).with_min_bytes(4_000);
        assert!(
            timeout(Duration::from_millis(50), client.call(&caught_up, VERSION)).await.is_err()
        );
    });
}

#[test]
fn repeated_partition_is_read_once() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        client.create_topic("t", 2, &[]).await;
        append(&mut client, "t", 0, "a").await;
        for (session_epoch, topics) in [(-1, 1), (-1, 2), (0, 2)] {
            let mut request = fetch_request("t", &[0, 0, 1], 0).with_session_epoch(session_epoch);
            request.topics = vec![request.topics[0].clone(); topics];
            let response = client.call(&request, VERSION).await;
            assert_eq!(listed(&response), [("t", 0, true), ("t", 1, false)]);
        }
    });
}

#[test]
fn topics_are_found_by_id() {
    run_in_every_mode(|brokers| async move {
        let id = brokers.create_topic(0, "t", 1).await;
        let mut client = brokers.client(1);
        let unknown = Uuid::from_u128(7);
        let mut request = produce_request("", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "a")]))]);
        request.topic_data.push(request.topic_data[0].clone().with_topic_id(unknown));
        request.topic_data[0].topic_id = id;
        let produced = client.call(&request, 13).await.responses;
        let produced =
            produced.iter().map(|topic| (topic.topic_id, topic.partition_responses[0].error_code));
        assert_eq!(produced.collect::<Vec<_>>(), [(id, 0), (unknown, UnknownTopicId.code())]);

        let mut request = fetch_request("", &[0], 0);
        request.topics[0].topic_id = id;
        request.topics[0].partitions[0].replica_directory_id = unknown;
        assert_eq!(listed(&client.call(&request, 18).await), [("", 0, true)]);

        // Java sends an empty name with the id, and librdkafka none.
        for name in [None, Some(topic_name("")), Some(topic_name("other"))] {
            let topic =
                |id| MetadataRequestTopic::default().with_name(name.clone()).with_topic_id(id);
            let request =
                MetadataRequest::default().with_topics(Some(vec![topic(id), topic(unknown)]));
            let topics = client.call(&request, 13).await.topics;
            let topics: Vec<_> = topics
                .into_iter()
                .map(|topic| (topic.name, topic.topic_id, topic.error_code))
                .collect();
            assert_eq!(
                topics,
                [(Some(topic_name("t")), id, 0), (None, unknown, UnknownTopicId.code())]
            );
        }
    });
}

#[tokio::test]
async fn broker_limits_the_size_of_a_response() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    for _ in 0..3 {
        append(&mut client, "t", 0, &"x".repeat(1_000)).await;
    }
    client.set_config(ConfigResource::Cluster, "fetch.max.bytes", "2500").await;
    assert_eq!(iter_batches(&client.fetch("t", 0).await.records).count(), 2);
}

#[tokio::test]
async fn fetch_version_9_is_served_from_a_zstd_topic_as_in_kafka_4_4() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("compression.type", "zstd")]).await;
    let response = client.call(&fetch_request("t", &[0], 0), 9).await;
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
}
