//! No partition, consumer or administrator is crowded out by another.

use kafka_protocol::error::ResponseError::ShareSessionLimitReached;
use kafka_protocol::messages::share_fetch_request::FetchPartition;

use super::offsets::delete_request;
use super::queue::{ACCEPT, Queue, acquired};
use crate::common::{NON_IDEMPOTENT, batch, in_memory_server, produce_request, str_bytes};
use crate::simulated::requests::create_partitions;
use crate::write_path::run_in_every_mode;

#[test]
fn partitions_take_turns_when_fetches_alternate_with_acknowledgements() {
    run_in_every_mode(|brokers| async move {
        let mut queue = Queue::create(brokers.servers(), 0).await;
        queue.admin.call(&create_partitions("t", 2), 3).await;
        for _ in 0..6 {
            let records = batch(NON_IDEMPOTENT, &[(1, None, "value")]);
            let request = produce_request("t", vec![(0, records.clone()), (1, records)]);
            queue.admin.call(&request, 9).await;
        }
        let (mut a, mut counts) = (queue.consumer(0, "a").await, [0, 0]);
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
async fn one_connection_cannot_take_all_sessions() {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    let (mut greedy, mut codes) = (queue.consumer(0, "a").await, Vec::new());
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
async fn pending_poll_does_not_undo_the_deletion_of_offsets() {
    let mut queue = Queue::create(&[in_memory_server()], 1).await;
    let mut a = queue.consumer(0, "a").await;
    assert_eq!(a.poll().await, [(0, 0, 1)]);
    queue.heartbeat("g", "a", -1).await;
    let request = a.fetch_request(&[(0, 0, ACCEPT)]).with_max_wait_ms(30_000);
    let poll = tokio::spawn(async move { a.client.call(&request, 1).await });
    queue.wait_for_lag(0).await;
    // A poll that has yet to wait may start anew, like one that arrives after the deletion.
    let broker = &queue.servers[0].broker;
    while broker.read(|broker| broker.delayed_fetches().is_empty()).await.unwrap() {}
    assert_eq!(queue.admin.call(&delete_request("g"), 0).await.error_code, 0);
    assert_eq!(acquired(&poll.await.unwrap()), []);
    assert_eq!(queue.progress().await, None);
}
