//! `Produce` requests that the broker reads in pieces, and batches at the limit of its budget.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use straum_broker::api::server::ServerState;
use straum_broker::limits::memory::PoolKind;
use straum_protocol::compression::Codec;
use tokio::time::sleep;
use uuid::Uuid;

use crate::common::{
    Client, ProducerFields, TxnProducer, batch, batch_of, compress, encode_frame, fetch_request,
    in_memory_server, iter_batches, produce_request, topic_name, transactional_batch,
};
use crate::memory_budget::{
    LARGE_BATCH_BYTES, held_bytes, pools_are_empty, small_server, wait_until,
};

/// The broker reads a larger request in pieces of this size.
const PIECE_BYTES: usize = 4_000_000;

/// With one large batch for each, a request has three pieces.
const PARTITIONS: i32 = 10;

/// Builds a request with the same batch for the first `count` partitions of topic `t`.
fn same_batch_for(count: i32, batch: &Bytes) -> ProduceRequest {
    produce_request("t", (0..count).map(|partition| (partition, batch.clone())).collect())
}

fn partitions(response: &ProduceResponse) -> impl Iterator<Item = &PartitionProduceResponse> {
    response.responses.iter().flat_map(|topic| &topic.partition_responses)
}

fn error_codes(response: &ProduceResponse) -> Vec<i16> {
    partitions(response).map(|partition| partition.error_code).collect()
}

fn base_offsets(response: &ProduceResponse) -> Vec<i64> {
    partitions(response).map(|partition| partition.base_offset).collect()
}

/// Returns the first megabyte of each of the first `count` partitions of a topic.
async fn read_logs(client: &mut Client, topic: &str, count: i32) -> Vec<Bytes> {
    let mut logs = Vec::new();
    for partition in 0..count {
        let mut fetched = client.call(&fetch_request(topic, &[partition], 0), 11).await;
        logs.push(fetched.responses[0].partitions[0].records.take().unwrap());
    }
    logs
}

/// Returns the number of batches in each of the first [`PARTITIONS`] partitions of topic `t`.
async fn count_batches(client: &mut Client) -> Vec<usize> {
    let logs = read_logs(client, "t", PARTITIONS).await;
    logs.iter().map(|log| iter_batches(log).count()).collect()
}

/// Sends a request, and returns its response and the most that a pool has held meanwhile, in bytes.
async fn produce_and_watch(
    server: &Arc<ServerState>,
    request: &ProduceRequest,
    kind: PoolKind,
) -> (ProduceResponse, usize) {
    let mut client = Client::new(server);
    let mut call = Box::pin(client.call(request, 9));
    let mut peak_bytes = 0;
    loop {
        tokio::select! {
            response = &mut call => return (response, peak_bytes),
            () = sleep(Duration::from_millis(1)) => {
                peak_bytes = peak_bytes.max(held_bytes(server, kind));
            }
        }
    }
}

/// Creates topics whose names start with `prefix`, and builds a transactional request of about
/// 10 MB for them, which has everything that the protocol allows.
async fn varied_request(
    client: &mut Client,
    producer: &TxnProducer,
    prefix: &str,
    version: i16,
) -> ProduceRequest {
    let tags = || [(7, Bytes::from(vec![7; 5_000])), (300, Bytes::new())].into();
    let partition = |index: i32| {
        let value = (index % 10).to_string().repeat(700_000);
        let batch = transactional_batch(producer.id_and_epoch.at_sequence(0), &[(1, None, &value)]);
        PartitionProduceData::default()
            .with_index(index)
            .with_records(Some(batch))
            .with_unknown_tagged_fields(tags())
    };
    let mut spanning: Vec<_> = (0..PARTITIONS).map(partition).collect();
    spanning[3].records = None;
    spanning[7].index = 99;
    let topics = [
        ("empty", Vec::new()),
        ("spanning", spanning),
        ("unknown", vec![partition(0)]),
        ("also-empty", Vec::new()),
        ("last", vec![partition(1), partition(0)]),
    ];

    let mut request = produce_request("", Vec::new())
        .with_transactional_id(Some(producer.transactional_id()))
        .with_topic_data(Vec::new())
        .with_unknown_tagged_fields(tags());
    for (suffix, partitions) in topics {
        let name = format!("{prefix}-{suffix}");
        let mut id = Uuid::from_u128(7);
        if suffix != "unknown" {
            client.create_topic(&name, PARTITIONS, &[]).await;
            id = client.metadata(&name, false).await.topics[0].topic_id;
            if producer.version == 1 {
                assert_eq!(
                    producer.add_partitions(client, &name, (0..PARTITIONS).collect()).await,
                    0
                );
            }
        }
        let topic = TopicProduceData::default()
            .with_partition_data(partitions)
            .with_unknown_tagged_fields(tags());
        request.topic_data.push(match version {
            13.. => topic.with_topic_id(id),
            _ => topic.with_name(topic_name(&name)),
        });
    }
    request
}

/// Sends each partition of a request by itself, and returns their responses.
async fn produce_one_by_one(
    client: &mut Client,
    request: &ProduceRequest,
    version: i16,
) -> Vec<PartitionProduceResponse> {
    let mut responses = Vec::new();
    for topic in &request.topic_data {
        for partition in &topic.partition_data {
            let topic = topic.clone().with_partition_data(vec![partition.clone()]);
            let response =
                client.call(&request.clone().with_topic_data(vec![topic]), version).await;
            responses.extend(partitions(&response).cloned());
        }
    }
    responses
}

#[tokio::test]
#[ignore = "slow"]
async fn request_in_pieces_has_the_same_effect_as_small_requests() {
    for version in [3, 8, 9, 12, 13] {
        println!("version {version}");
        let server = small_server();
        let mut client = Client::new(&server);
        let producer = TxnProducer::new(&mut client, "txn", if version < 12 { 1 } else { 2 }).await;
        let small = varied_request(&mut client, &producer, "small", version).await;
        let large = varied_request(&mut client, &producer, "large", version).await;
        let expected = produce_one_by_one(&mut client, &small, version).await;
        assert_eq!(expected.iter().filter(|partition| partition.error_code == 0).count(), 10);

        let response = client.call(&large, version).await;

        assert_eq!(partitions(&response).cloned().collect::<Vec<_>>(), expected);
        // As in Kafka, the response lists each topic once, unless the topic has no partitions.
        let requested = large.topic_data.iter().filter(|topic| !topic.partition_data.is_empty());
        let requested = requested.map(|topic| (&topic.name, topic.topic_id));
        assert!(response.responses.iter().map(|topic| (&topic.name, topic.topic_id)).eq(requested));
        for suffix in ["empty", "spanning", "last"] {
            let expected = read_logs(&mut client, &format!("small-{suffix}"), PARTITIONS).await;
            let logs = read_logs(&mut client, &format!("large-{suffix}"), PARTITIONS).await;
            assert!(logs == expected, "the logs of {suffix} differ");
        }
        client.close().await;
        wait_until(|| pools_are_empty(&server)).await;
    }
}

#[tokio::test]
async fn request_in_pieces_may_have_tagged_header_fields_and_trailing_bytes() {
    /// The length, API key, version, correlation id and client id come first.
    const HEADER_TAGS_AT: usize = 18;
    let mut client = Client::new(&small_server());
    client.create_topic("t", 5, &[]).await;
    let frame = encode_frame(&same_batch_for(5, &batch_of(LARGE_BATCH_BYTES)), 9, 1);
    let one_tag = [1, 5, 2, 0xFF, 0xFF];
    let body =
        [&frame[4..HEADER_TAGS_AT], &one_tag, &frame[HEADER_TAGS_AT + 1..], b"rest"].concat();

    client.send(&u32::try_from(body.len()).unwrap().to_be_bytes()).await;
    client.send(&body).await;

    assert_eq!(base_offsets(&client.receive_response::<ProduceRequest>(9).await), [0; 5]);
    assert!(client.is_served().await);
}

#[tokio::test]
#[ignore = "slow"]
async fn request_of_100_mib_takes_little_of_the_smallest_budget() {
    const COUNT: i32 = 116;
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", COUNT, &[]).await;
    let batch = batch_of(LARGE_BATCH_BYTES);

    let (response, peak_bytes) =
        produce_and_watch(&server, &same_batch_for(COUNT, &batch), PoolKind::Writes).await;

    assert_eq!(base_offsets(&response), [0; 116]);
    assert!((PIECE_BYTES..3 * PIECE_BYTES).contains(&peak_bytes), "{peak_bytes}");
    assert!(read_logs(&mut client, "t", COUNT).await.iter().all(|log| log.len() == batch.len()));
    wait_until(|| pools_are_empty(&server)).await;
}

/// Together, their results exceed the client's portion of the pool that holds them.
#[tokio::test]
#[ignore = "slow"]
async fn requests_in_pieces_wait_for_each_other_instead_of_being_closed() {
    const COUNT: usize = 10_000;
    let server = small_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let produce = |_| async {
        let batches = vec![(0, batch_of(450)); COUNT];
        error_codes(&Client::new(&server).produce_batches("t", batches).await)
    };

    let results = join_all((0..6).map(produce)).await;

    assert!(results.iter().all(|codes| *codes == vec![0; COUNT]));
    wait_until(|| pools_are_empty(&server)).await;
}

#[tokio::test]
async fn request_in_pieces_has_the_same_limit_on_elements() {
    let server = small_server();
    Client::new(&server).create_topic("t", PARTITIONS, &[]).await;
    let mut request = same_batch_for(PARTITIONS, &batch_of(LARGE_BATCH_BYTES));
    request.topic_data.resize(100_001, TopicProduceData::default());

    assert!(Client::new(&server).try_call(&request, 9).await.is_none());
}

/// A piece also has a limit on the number of its partitions.
#[tokio::test]
#[ignore = "slow"]
async fn many_small_batches_keep_their_order_across_pieces() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;

    let response = client.produce_batches("t", vec![(0, batch_of(100)); 30_000]).await;

    assert_eq!(response.responses.len(), 1);
    assert!(base_offsets(&response).into_iter().eq(0..30_000));
}

/// Creates topic `t` with the largest `max.message.bytes` of the budget, and returns that size.
async fn create_topic_for_largest_batch(server: &Arc<ServerState>) -> usize {
    let max_bytes = server.broker.memory().max_batch_bytes();
    let configs = [("max.message.bytes", &*max_bytes.to_string())];
    Client::new(server).create_topic("t", 1, &configs).await;
    max_bytes
}

/// Checks that only the second of three batches has failed, because of the broker's budget.
#[track_caller]
fn assert_only_second_is_too_large(response: &ProduceResponse) {
    assert_eq!(error_codes(response), [0, ResponseError::MessageTooLarge.code(), 0]);
    let message = partitions(response).nth(1).unwrap().error_message.as_ref().unwrap();
    assert!(message.contains("--memory"), "{message:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn largest_batch_is_accepted_and_a_larger_one_fails_alone() {
    let server = small_server();
    let max_bytes = create_topic_for_largest_batch(&server).await;
    let overhead_bytes = batch_of(max_bytes).len() - max_bytes;
    let largest = batch_of(max_bytes - overhead_bytes);
    let too_large = batch_of(max_bytes - overhead_bytes + 1);
    let mut client = Client::new(&server);

    let batches = vec![(0, largest), (0, too_large), (0, batch_of(1))];
    let response = client.produce_batches("t", batches).await;

    assert_only_second_is_too_large(&response);
    assert_eq!(base_offsets(&response), [0, -1, 1]);
    assert_eq!(client.fetch("t", 0).await.records.len(), max_bytes);
    wait_until(|| pools_are_empty(&server)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn batch_that_decompresses_to_more_than_the_largest_batch_fails_alone() {
    let server = small_server();
    let max_bytes = create_topic_for_largest_batch(&server).await;
    let batches = [max_bytes - 100, max_bytes, 1].map(batch_of);
    let mut client = Client::new(&server);
    for codec in [Codec::Snappy, Codec::Zstd] {
        let compressed = batches.iter().map(|batch| (0, compress(codec, batch)));
        assert_only_second_is_too_large(&client.produce_batches("t", compressed.collect()).await);
    }
    assert_eq!(client.fetch("t", 0).await.high_watermark, 4);
    wait_until(|| pools_are_empty(&server)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn batches_that_grow_far_beyond_a_piece_are_all_accepted() {
    const COUNT: usize = 60;
    let plain = batch_of(LARGE_BATCH_BYTES);
    let compressed = compress(Codec::Zstd, &plain);
    // With the plain batches, the request has two pieces.
    for plain_count in [0, 5] {
        let server = small_server();
        let mut client = Client::new(&server);
        client.create_topic("t", 1, &[("compression.type", "uncompressed")]).await;
        let mut batches = vec![(0, compressed.clone()); COUNT];
        batches.splice(COUNT / 2..COUNT / 2 + plain_count, vec![(0, plain.clone()); plain_count]);
        let request = produce_request("t", batches);

        let (response, peak_bytes) =
            produce_and_watch(&server, &request, PoolKind::Responses).await;

        assert_eq!(response.responses.len(), 1);
        assert!(base_offsets(&response).into_iter().eq(0..60), "{:?}", error_codes(&response));
        assert!(peak_bytes < 6 * PIECE_BYTES, "{peak_bytes}");
        assert_eq!(client.fetch("t", 59).await.records.len(), plain.len());
        wait_until(|| pools_are_empty(&server)).await;
    }
}

#[tokio::test]
async fn request_without_acks_gets_no_response_and_an_error_in_any_piece_closes_its_connection() {
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", PARTITIONS, &[]).await;
    let mut request = same_batch_for(PARTITIONS, &batch_of(500_000)).with_acks(0);

    client.send(&encode_frame(&request, 9, -1)).await;
    assert_eq!(count_batches(&mut client).await, [1; 10]);

    request.topic_data[0].partition_data[0].records = None;
    assert!(client.try_call(&request, 9).await.is_none());
    assert_eq!(count_batches(&mut Client::new(&server)).await, [1, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
    wait_until(|| pools_are_empty(&server)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn retry_of_a_request_that_failed_midway_neither_duplicates_nor_reorders() {
    for is_malformed in [false, true] {
        let server = small_server();
        let mut client = Client::new(&server);
        client.create_topic("t", PARTITIONS, &[]).await;
        let id = client.init_producer_id().await;
        let batches = [(0, 1), (1, LARGE_BATCH_BYTES), (2, 1)].map(|(sequence, bytes)| {
            batch(ProducerFields::first_epoch(id, sequence), &[(1, None, &"x".repeat(bytes))])
        });
        let [first, large, next] =
            batches.each_ref().map(|batch| same_batch_for(PARTITIONS, batch));
        assert_eq!(base_offsets(&client.call(&first, 8).await), [0; 10]);

        let mut frame = encode_frame(&large, 8, 1);
        let last_batch_at = frame.len() - batches[1].len();
        if is_malformed {
            frame[last_batch_at - 4..last_batch_at].copy_from_slice(&i32::MAX.to_be_bytes());
            frame.extend_from_slice(&encode_frame(&next, 8, 2));
            client.send_ignoring_errors(&frame).await;
            assert_eq!(client.receive().await, None);
        } else {
            client.send(&frame[..last_batch_at]).await;
            client.close().await;
        }
        wait_until(|| pools_are_empty(&server)).await;

        let mut client = Client::new(&server);
        let counts = count_batches(&mut client).await;
        assert_eq!(BTreeSet::from_iter(&counts), [&1, &2].into(), "{counts:?}");
        assert!(counts.iter().rev().is_sorted(), "the first pieces were appended: {counts:?}");
        let overtaking =
            client.produce_batches("t", vec![(PARTITIONS - 1, batches[2].clone())]).await;
        assert_eq!(error_codes(&overtaking), [ResponseError::OutOfOrderSequenceNumber.code()]);

        assert_eq!(base_offsets(&client.call(&large, 8).await), [1; 10]);
        assert_eq!(base_offsets(&client.call(&next, 8).await), [2; 10]);
        assert_eq!(count_batches(&mut client).await, [3; 10]);
    }
}
