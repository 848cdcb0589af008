//! Transactions as clients see them, in protocol version 1 (one epoch for all transactions) and
//! version 2 (an epoch bump per transaction, KIP-890). Many of these scenarios were bugs in other
//! brokers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError::*;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::{
    DescribeProducersRequest, InitProducerIdRequest, ListTransactionsRequest, ProducerId,
    TransactionalId,
};
use straum_broker::api::server::ServerState;
use straum_broker::background::transactions::build_timeout_aborts;
use straum_broker::limits::memory::PoolKind;
use straum_engine::{Now, Outcome};
use straum_test_scale::scaled;

use crate::common::{
    CONTROL, Client, EncodedRecords, EndOffsets, NON_IDEMPOTENT, OnDiskBroker, ProducerFields,
    ProducerIdAndEpoch, READ_UNCOMMITTED, TRANSACTIONAL, TxnProducer, api_versions_request, batch,
    batch_from_body, encode_frame, encode_records, fetch_request, fill_pool, in_memory_server,
    is_error, iter_batches, list_offsets_request, offset_fetch_request, open_broker, pool_waiters,
    produce_request, str_bytes, topic_name,
};
use crate::compaction::{COMPACTED, advance_and_compact};
use crate::directories::SmallDisk;
use crate::memory_budget::wait_until;

#[tokio::test]
async fn read_committed_sees_records_only_after_commit() {
    for version in [1, 2] {
        let mut broker = OnDiskBroker::new();
        let client = &mut broker.client;
        client.create_topic("t", 1, &[]).await;
        client.create_topic("u", 1, &[]).await;
        let mut producer = TxnProducer::new(client, "a", version).await;
        producer.send(client, "t", "aborted").await;
        assert_eq!(client.end_offsets("t").await, EndOffsets { last_stable: 0, high_watermark: 1 });
        for time in [0, -3] {
            let request = list_offsets_request("t", &[0], time).with_isolation_level(1);
            let response = client.call(&request, 7).await;
            assert_eq!(
                response.topics[0].partitions[0].offset, -1,
                "the record is not committed yet"
            );
        }
        assert_eq!(producer.end_txn(client, false).await, 0);
        producer.send(client, "t", "1").await;
        if version == 1 {
            producer.next_sequence = 0; // Sequence numbers are per partition.
        }
        producer.next_sequence = 0;
        producer.send(client, "u", "2").await;
        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "of another producer")])).await;
        assert_eq!(client.read_committed("t").await, [""; 0]);
        assert_eq!(client.end_offsets("t").await, EndOffsets { last_stable: 2, high_watermark: 4 });
        broker.restart().await;
        let client = &mut broker.client;
        assert_eq!(
            client.end_offsets("t").await,
            EndOffsets { last_stable: 2, high_watermark: 4 },
            "the transaction is still open"
        );
        assert_eq!(producer.end_txn(client, true).await, 0);
        assert_eq!(client.read_committed("t").await, ["1", "of another producer"]);
        assert_eq!(client.read_committed("u").await, ["2"]);
        assert_eq!(
            client.end_offsets("t").await,
            EndOffsets { last_stable: 5, high_watermark: 5 },
            "the last offset is the commit marker"
        );
        broker.restart().await;
        assert_eq!(broker.client.read_committed("t").await, ["1", "of another producer"]);
        let uncommitted = broker.client.fetch_partition("t", READ_UNCOMMITTED, 0).await;
        assert_eq!(
            uncommitted.aborted_transactions.unwrap_or_default(),
            [],
            "some clients would filter these even with read_uncommitted"
        );
        assert_eq!(iter_batches(&uncommitted.records.unwrap()).count(), 5);
    }
}

#[tokio::test]
async fn only_transactional_producers_have_a_coordinator_epoch() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let idempotent = client.at_version(5).init_producer_id().await;
    let records = batch(ProducerFields::first_epoch(idempotent, 0), &[(1, None, "1")]);
    assert_eq!(client.produce("t", records).await.error_code, 0);
    let mut producer = TxnProducer::new(&mut client, "a", 2).await;
    producer.send(&mut client, "t", "2").await;
    assert_eq!(producer.end_txn(&mut client, true).await, 0);

    let topic = TopicRequest::default().with_name(topic_name("t")).with_partition_indexes(vec![0]);
    let response =
        client.call(&DescribeProducersRequest::default().with_topics(vec![topic]), 0).await;
    let producers = response.topics[0].partitions[0].active_producers.iter();
    let epochs: BTreeMap<_, _> =
        producers.map(|state| (*state.producer_id, state.coordinator_epoch)).collect();
    assert_eq!(epochs, [(idempotent, -1), (producer.id_and_epoch.id, 0)].into());
}

#[tokio::test]
async fn long_transactional_id_is_not_written_for_many_or_repeated_partitions() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 200, &[]).await;
    let producer = TxnProducer::new(&mut client, "a".repeat(30_000).leak(), 1).await;
    for (partitions, expected) in [(vec![0; 200], 0), ((0..200).collect(), PolicyViolation.code())]
    {
        assert_eq!(producer.add_partitions(&mut client, "t", partitions).await, expected);
    }
}

#[tokio::test]
async fn duration_filter_also_lists_ended_transactions() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut client, "a", 2).await;
    producer.send(&mut client, "t", "1").await;
    assert_eq!(producer.end_txn(&mut client, true).await, 0);
    tokio::time::sleep(Duration::from_millis(20)).await;
    for (duration_ms, expected) in [(0, 1), (3_600_000, 0)] {
        let request = ListTransactionsRequest::default().with_duration_filter(duration_ms);
        assert_eq!(client.call(&request, 1).await.transaction_states.len(), expected);
    }
}

#[tokio::test]
async fn end_txn_retry_is_idempotent() {
    for (version, is_commit) in [(1, true), (1, false), (2, true), (2, false)] {
        let mut client = Client::new(&in_memory_server());
        client.create_topic("t", 1, &[]).await;
        let mut producer = TxnProducer::new(&mut client, "a", version).await;
        producer.send(&mut client, "t", "1").await;
        let request = producer.end_txn_request(is_commit);
        let api_version = if version == 1 { 4 } else { 5 };
        let first = client.call(&request, api_version).await;
        assert_eq!(first.error_code, 0);
        assert_eq!(client.call(&request, api_version).await, first);
        let opposite = request.with_committed(!is_commit);
        assert!(is_error(client.call(&opposite, api_version).await.error_code, InvalidTxnState));
    }
}

#[tokio::test]
async fn zombie_producer_is_fenced() {
    for version in [1, 2] {
        let mut client = Client::new(&in_memory_server());
        client.create_topic("t", 1, &[]).await;
        let mut old = TxnProducer::new(&mut client, "a", version).await;
        old.send(&mut client, "t", "old").await;
        let mut new = TxnProducer::new(&mut client, "a", version).await;
        assert_eq!(
            client.end_offsets("t").await,
            EndOffsets { last_stable: 2, high_watermark: 2 },
            "the open transaction was aborted"
        );
        new.send(&mut client, "t", "new").await;
        assert!(is_error(old.produce_record(&mut client, "t", "late").await, InvalidProducerEpoch));
        assert!(is_error(old.end_txn(&mut client, false).await, ProducerFenced));
        assert!(is_error(old.init_producer_id(&mut client).await, ProducerFenced));
        assert_eq!(new.end_txn(&mut client, true).await, 0);
        assert_eq!(client.read_committed("t").await, ["new"]);
    }
}

/// The client has timed out and continues on a new connection.
#[tokio::test]
async fn delayed_commit_on_old_connection_does_not_commit_next_transaction() {
    for earlier_request in ["none", "AddPartitionsToTxn", "EndTxn", "repeated EndTxn"] {
        let server = in_memory_server();
        let [mut first, mut old, mut new] = [(); 3].map(|()| Client::new(&server));
        first.create_topic("t", 1, &[]).await;
        let mut producer = TxnProducer::new(&mut first, "a", 1).await;
        producer.send(&mut first, "t", "1").await;
        if earlier_request == "repeated EndTxn" {
            assert_eq!(producer.end_txn(&mut first, true).await, 0);
        }
        match earlier_request {
            "none" => {}
            "AddPartitionsToTxn" => assert_eq!(producer.add_partition(&mut old, "t").await, 0),
            _ => assert_eq!(producer.end_txn(&mut old, true).await, 0),
        }
        assert_eq!(producer.end_txn(&mut new, true).await, 0);
        producer.send(&mut new, "t", "2").await;
        let late = old.call(&producer.end_txn_request(true), 4).await;
        assert!(is_error(late.error_code, ConcurrentTransactions), "after {earlier_request}");
        assert_eq!(producer.end_txn(&mut new, false).await, 0);
        assert_eq!(new.read_committed("t").await, ["1"]);
        producer.send(&mut new, "t", "3").await;
        assert_eq!(producer.end_txn(&mut new, true).await, 0, "the producer can continue");
    }
}

/// librdkafka sends an abort without waiting for the response to `AddPartitionsToTxn`.
#[tokio::test]
async fn delayed_requests_do_not_vouch_for_the_abort_behind_them() {
    for (has_initialized, late_requests) in [(true, 1), (true, 2), (false, 1)] {
        let server = in_memory_server();
        let mut old = Client::new(&server);
        let mut new = Client::new(&server);
        new.create_topic("t", 1, &[]).await;
        let first = if has_initialized { &mut old } else { &mut new };
        let mut producer = TxnProducer::new(first, "a", 1).await;
        producer.send(&mut new, "t", "1").await;
        assert_eq!(producer.end_txn(&mut new, false).await, 0);
        producer.send(&mut new, "t", "2").await;
        for _ in 0..late_requests {
            producer.add_partition(&mut old, "t").await;
        }
        let late = old.call(&producer.end_txn_request(false), 4).await;
        assert!(is_error(late.error_code, ConcurrentTransactions));
        assert_eq!(producer.end_txn(&mut new, true).await, 0);
        assert_eq!(new.read_committed("t").await, ["2"]);
    }
}

#[tokio::test]
async fn producer_that_reconnects_only_between_transactions_never_retries_end_txn() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    for _ in 0..2 {
        let mut producer = TxnProducer::new(&mut client, "a", 1).await;
        for is_commit in [true, false, true] {
            producer.send(&mut client, "t", "1").await;
            assert_eq!(client.call(&producer.end_txn_request(is_commit), 4).await.error_code, 0);
            if !is_commit {
                client = Client::new(&server);
            }
        }
        producer.send(&mut client, "t", "left open").await;
    }
}

#[tokio::test]
async fn first_transaction_of_an_epoch_can_be_ended_on_any_connection() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    for _ in 0..2 {
        let mut producer = TxnProducer::new(&mut client, "a", 1).await;
        producer.send(&mut client, "t", "1").await;
        let ended = Client::new(&server).call(&producer.end_txn_request(true), 4).await;
        assert_eq!(ended.error_code, 0);
    }
}

#[tokio::test]
async fn reused_sequence_number_of_an_aborted_record_is_not_acknowledged() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut client, "a", 1).await;
    for _ in 0..2 {
        producer.send(&mut client, "t", "retried").await;
        producer.next_sequence = 0;
    }
    assert_eq!(producer.end_txn(&mut client, false).await, 0);
    assert_eq!(producer.add_partition(&mut client, "t").await, 0);
    assert!(is_error(producer.produce_record(&mut client, "t", "new").await, InvalidTxnState));
}

#[tokio::test]
async fn record_of_a_client_that_has_hung_up_joins_no_transaction() {
    let server = in_memory_server();
    let mut old = Client::new(&server);
    let mut new = Client::new(&server);
    new.create_topic("t", 1, &[]).await;
    let producer = TxnProducer::new(&mut new, "a", 1).await;
    assert_eq!(producer.add_partition(&mut new, "t").await, 0);
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let paused = server.broker.read(move |_| resumed.recv().is_ok());
    old.send(&encode_frame(&producer.produce_request("t", "late"), 10, 1)).await;
    old.close().await;
    resume.send(()).unwrap();
    assert!(paused.await.unwrap());
    assert_eq!(new.end_offsets("t").await, EndOffsets { last_stable: 0, high_watermark: 0 });
}

/// The records wait for memory, and the offset behind one of them. A quota has the same effect.
#[tokio::test]
async fn requests_that_have_waited_since_an_earlier_transaction_do_not_join_the_next() {
    let server = in_memory_server();
    let mut old = Client::new(&server);
    let mut new = Client::new(&server);
    new.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut new, "a", 1).await;
    assert_eq!(producer.add_partition(&mut new, "t").await, 0);
    let hog = fill_pool(&server, PoolKind::Writes);
    let record = format!("late:{}", "x".repeat(500_000));
    old.send(&encode_frame(&producer.produce_request("t", &record), 10, 1)).await;
    // Its backlog counts from here.
    wait_until(|| pool_waiters(&server, PoolKind::Writes) > 0).await;
    let mut coordinator = Client::new(&server);
    let other = produce_request("other", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, &record)]))]);
    coordinator.send(&encode_frame(&other, 10, 1)).await;
    coordinator.send(&encode_frame(&producer.offset_commit_request(100), 4, 2)).await;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    assert_eq!(producer.end_txn(&mut new, false).await, 0);
    assert_eq!(producer.add_partition(&mut new, "t").await, 0);
    assert_eq!(producer.stage_offset(&mut new, 10, -1).await, 0);

    drop(hog);
    assert!(coordinator.receive().await.is_some() && coordinator.receive().await.is_some());
    assert!(old.receive().await.is_some());
    let closed = tokio::time::timeout(Duration::from_mins(1), old.receive()).await;
    assert_eq!(closed, Ok(None), "the retry must not queue behind late requests");

    producer.send(&mut new, "t", "live").await;
    assert_eq!(producer.end_txn(&mut new, true).await, 0);
    assert_eq!(new.read_committed("t").await, ["live"]);
    assert_eq!(new.committed_offset("g").await.offset, 10);
}

#[tokio::test]
async fn produce_after_end_txn_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut old = TxnProducer::new(&mut client, "a", 1).await;
    old.send(&mut client, "t", "1").await;
    assert_eq!(old.end_txn(&mut client, true).await, 0);
    assert!(is_error(old.produce_record(&mut client, "t", "late").await, InvalidTxnState));
    let mut new = TxnProducer::new(&mut client, "b", 2).await;
    new.send(&mut client, "t", "2").await;
    let previous = new.id_and_epoch;
    assert_eq!(new.end_txn(&mut client, true).await, 0);
    let next = std::mem::replace(&mut new.id_and_epoch, previous);
    assert!(is_error(new.produce_record(&mut client, "t", "late").await, InvalidProducerEpoch));
    assert_ne!(next, previous);
    assert_eq!(client.end_offsets("t").await, EndOffsets { last_stable: 4, high_watermark: 4 });
}

/// Only the transactional id is authorized, and anyone who reads a record learns its producer id.
#[tokio::test]
async fn producer_id_is_rejected_under_another_transactional_id() {
    for version in [1, 2] {
        let server = in_memory_server();
        let client = &mut Client::new(&server);
        client.create_topic("t", 1, &[]).await;
        TxnProducer::new(client, "mallory", version).await;
        let mut alice = TxnProducer::new(client, "alice", version).await;
        alice.send(client, "t", "1").await;
        for id in ["mallory", "unknown"] {
            let mut thief = TxnProducer { id, ..alice };
            let codes = [
                thief.produce_record(client, "t", "forged").await,
                thief.add_partition(client, "t").await,
                thief.stage_offset(client, 1, -1).await,
            ];
            assert_eq!(codes, [InvalidProducerIdMapping.code(); 3], "{id}, version {version}");
        }
        let mut thief = TxnProducer { id: "mallory", ..alice };
        assert!(is_error(thief.end_txn(client, false).await, InvalidProducerIdMapping));
        assert!(is_error(thief.init_producer_id(client).await, ProducerFenced));
        let ProducerIdAndEpoch { id, epoch } = alice.id_and_epoch;
        let idempotent = batch(
            ProducerFields { id, epoch: epoch + 1, base_sequence: 0 },
            &[(1, None, "forged")],
        );
        assert_ne!(client.produce("t", idempotent).await.error_code, 0);

        alice.send(client, "t", "2").await;
        assert_eq!(alice.end_txn(client, true).await, 0);
        assert_eq!(client.read_committed("t").await, ["1", "2"]);
    }
}

#[tokio::test]
async fn timeouts_are_checked_in_slices() {
    let server = in_memory_server();
    let client = &mut Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    for number in 0..250 {
        let id = number.to_string().leak();
        TxnProducer::new(client, id, 2).await.send(client, "t", "v").await;
    }
    let slices = server.broker.read(|broker| {
        let later = Now { time_ms: broker.now().time_ms + 600_000, ..broker.now() };
        let since = Now { time_ms: 0, ..later };
        let mut next = Some(String::new());
        let mut slices = Vec::new();
        while let Some(first) = next {
            let aborts;
            (aborts, next) = build_timeout_aborts(broker.engine(), later, &first, |_| Some(since));
            slices.push(aborts.len());
        }
        slices
    });
    let slices = slices.await.unwrap();
    assert_eq!((slices.len(), slices.iter().sum()), (2, 250));
}

/// Immediately proposes to abort the open transaction if it will have timed out `elapsed_ms` after
/// its start.
pub(crate) fn abort_timed_out_after(
    server: &ServerState,
    elapsed_ms: u64,
) -> impl Future<Output = Vec<Outcome>> + use<> {
    let proposed = server.broker.propose_with(move |broker| {
        let now = broker.now();
        let (_, open) = broker.engine().open_transactions_from("").next().unwrap();
        let time_ms = open.started_at_ms.unwrap() + elapsed_ms;
        let since = Now { time_ms: 0, ..now };
        let later = Now { time_ms, ..now };
        (build_timeout_aborts(broker.engine(), later, "", |_| Some(since)).0, ())
    });
    async { proposed.await.unwrap().1.unwrap() }
}

#[tokio::test]
async fn timed_out_transaction_is_aborted_and_epoch_is_bumped() {
    for version in [1, 2] {
        let server = in_memory_server();
        let mut client = Client::new(&server);
        client.create_topic("t", 1, &[]).await;
        let mut producer = TxnProducer::new(&mut client, "a", version).await;
        producer.send(&mut client, "t", "1").await;
        assert_eq!(producer.stage_offset(&mut client, 5, -1).await, 0);
        let stable_offset = offset_fetch_request().with_require_stable(true);
        let error_code = client.call(&stable_offset, 7).await.topics[0].partitions[0].error_code;
        assert!(is_error(error_code, UnstableOffsetCommit));
        abort_timed_out_after(&server, 59_999).await;
        assert_eq!(client.end_offsets("t").await, EndOffsets { last_stable: 0, high_watermark: 1 });
        abort_timed_out_after(&server, 60_000).await;
        assert_eq!(client.end_offsets("t").await, EndOffsets { last_stable: 2, high_watermark: 2 });
        let error_code = client.call(&stable_offset, 7).await.topics[0].partitions[0].error_code;
        assert_eq!(error_code, 0, "the group is unblocked even if the producer never returns");
        assert!(is_error(
            producer.produce_record(&mut client, "t", "2").await,
            InvalidProducerEpoch
        ));
        if version == 2 {
            assert_eq!(producer.end_txn(&mut client, false).await, 0, "the producer recovers");
        } else {
            assert!(is_error(producer.end_txn(&mut client, false).await, ProducerFenced));
            assert_eq!(producer.init_producer_id(&mut client).await, 0, "the producer recovers");
        }
        producer.send(&mut client, "t", "3").await;
        assert_eq!(producer.end_txn(&mut client, true).await, 0);
        assert_eq!(client.read_committed("t").await, ["3"]);
    }
}

#[tokio::test]
async fn offsets_commit_atomically_with_transaction() {
    for version in [1, 2] {
        let mut client = Client::new(&in_memory_server());
        client.create_topic("t", 1, &[]).await;
        client.at_version(9).commit_offset("g", 3).await;
        let mut producer = TxnProducer::new(&mut client, "a", version).await;
        let offset = async |client: &mut Client, is_stable| {
            let request = offset_fetch_request().with_require_stable(is_stable);
            let response = client.call(&request, 7).await;
            let partition = &response.topics[0].partitions[0];
            (partition.error_code, partition.committed_offset)
        };
        assert_eq!(producer.stage_offset(&mut client, 5, -1).await, 0);
        assert_eq!(offset(&mut client, true).await, (UnstableOffsetCommit.code(), -1));
        assert_eq!(offset(&mut client, false).await, (0, 3));
        assert_eq!(producer.end_txn(&mut client, false).await, 0);
        assert_eq!(offset(&mut client, true).await, (0, 3));
        assert_eq!(producer.stage_offset(&mut client, 7, -1).await, 0);
        assert_eq!(producer.end_txn(&mut client, true).await, 0);
        assert_eq!(offset(&mut client, true).await, (0, 7));
        assert!(
            is_error(producer.stage_offset(&mut client, 8, 4).await, UnknownMemberId),
            "the group has no members"
        );
    }
}

#[tokio::test]
async fn end_txn_wakes_delayed_read_committed_fetch() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut client, "a", 2).await;
    producer.send(&mut client, "t", &"x".repeat(10_000)).await;
    let mut consumer = Client::new(&server);
    let waiting = tokio::spawn(async move {
        let request = fetch_request("t", &[0], 0).with_isolation_level(1);
        let request = request.with_min_bytes(10_000).with_max_wait_ms(60_000);
        consumer.call(&request, 11).await.responses[0].partitions[0].last_stable_offset
    });
    while server.broker.read(|broker| broker.delayed_fetches().is_empty()).await.unwrap() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(producer.end_txn(&mut client, true).await, 0);
    assert_eq!(waiting.await.unwrap(), 2);
}

#[tokio::test]
async fn invalid_transactional_requests_return_kafka_error_codes() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let initialize = InitProducerIdRequest::default().with_transaction_timeout_ms(60_000);
    let with_id = initialize.clone().with_transactional_id(Some(TransactionalId(str_bytes("a"))));
    let empty = initialize.with_transactional_id(Some(TransactionalId(str_bytes(""))));
    for (request, error) in [
        (empty, InvalidRequest),
        (with_id.clone().with_producer_id(ProducerId(5)), InvalidRequest),
        (with_id.clone().with_transaction_timeout_ms(0), InvalidTransactionTimeout),
        (with_id.with_transaction_timeout_ms(900_001), InvalidTransactionTimeout),
    ] {
        assert!(is_error(client.call(&request, 5).await.error_code, error), "{request:?}");
    }
    let id_and_epoch = ProducerIdAndEpoch { id: 7, epoch: 0 };
    let mut unknown = TxnProducer { id: "a", version: 1, id_and_epoch, next_sequence: 0 };
    assert!(is_error(unknown.add_partition(&mut client, "t").await, InvalidProducerIdMapping));
    assert!(is_error(unknown.end_txn(&mut client, true).await, InvalidProducerIdMapping));
    assert!(is_error(
        unknown.produce_record(&mut client, "t", "1").await,
        InvalidProducerIdMapping
    ));
    let mut producer = TxnProducer::new(&mut client, "a", 1).await;
    assert!(is_error(
        producer.add_partition(&mut client, "unknown").await,
        UnknownTopicOrPartition
    ));
    assert!(is_error(producer.end_txn(&mut client, true).await, InvalidTxnState));
    assert!(is_error(producer.produce_record(&mut client, "t", "1").await, InvalidTxnState));
    let EncodedRecords { times, body } = encode_records(&[(1, None, "1")]);
    let fields = ProducerFields::first_epoch(producer.id_and_epoch.id, 0);
    let plain = batch_from_body(fields, 1, times, 0, &body);
    assert!(is_error(client.produce("t", plain).await.error_code, InvalidTxnState));
    let batch = batch_from_body(fields, 1, times, TRANSACTIONAL, &body);
    let error_code = client.produce("t", batch).await.error_code;
    assert!(is_error(error_code, TransactionalIdAuthorizationFailed));
    let control: Bytes = batch_from_body(fields, 1, times, TRANSACTIONAL | CONTROL, &body);
    assert!(is_error(client.produce("t", control).await.error_code, InvalidRecord));
}

/// Returns the latest committed value of each key.
async fn latest_committed_values(client: &mut Client) -> BTreeMap<String, String> {
    let values = client.read_committed("t").await.into_iter();
    values.map(|value| (value.split(':').next().unwrap().to_owned(), value)).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn compaction_retains_latest_committed_values_and_never_exposes_aborted_ones() {
    for seed in 0..u64::from(scaled(3)) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut broker = OnDiskBroker::with_segment_bytes(4 * 1024);
        broker.client.create_topic("t", 1, &COMPACTED).await;
        let mut producers = Vec::new();
        for (id, version) in [("a", 2), ("b", 2), ("c", 1)] {
            producers.push(TxnProducer::new(&mut broker.client, id, version).await);
        }
        let mut aborted = Vec::new();
        let mut written = vec![Vec::new(); 3];
        for number in 0..100 {
            let index = rng.usize(..3);
            let producer = &mut producers[index];
            let written = &mut written[index];
            match rng.u8(..10) {
                0..6 => {
                    let value = format!("{}:{number}", rng.u8(..4));
                    producer.send(&mut broker.client, "t", &value).await;
                    written.push(value);
                }
                6..9 if !written.is_empty() => {
                    let is_commit = rng.bool();
                    assert_eq!(producer.end_txn(&mut broker.client, is_commit).await, 0);
                    let ended = std::mem::take(written);
                    aborted.extend(ended.into_iter().filter(|_| !is_commit));
                }
                _ => {
                    let before = latest_committed_values(&mut broker.client).await;
                    advance_and_compact(&broker, 10).await;
                    assert_eq!(
                        latest_committed_values(&mut broker.client).await,
                        before,
                        "seed {seed}"
                    );
                }
            }
            let values = broker.client.read_committed("t").await;
            assert!(!values.iter().any(|value| aborted.contains(value)), "seed {seed}: {values:?}");
        }
    }
}

#[tokio::test]
async fn member_that_left_can_commit_transaction_but_not_stage_offsets() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;

    let epoch = client.try_consumer_heartbeat("g", "m", 0).await.member_epoch;
    let mut producer = TxnProducer::new(&mut client, "a", 2).await;
    assert_eq!(producer.stage_offset_as(&mut client, 5, "m", epoch).await, 0);
    assert_eq!(client.try_consumer_heartbeat("g", "m", -1).await.error_code, 0);
    assert!(is_error(producer.stage_offset_as(&mut client, 6, "m", epoch).await, UnknownMemberId));
    assert_eq!(producer.end_txn(&mut client, true).await, 0);
    let response = client.call(&offset_fetch_request().with_require_stable(true), 7).await;
    assert_eq!(response.topics[0].partitions[0].committed_offset, 5);
}

#[tokio::test]
async fn transaction_version_feature_is_advertised_compatibly() {
    let mut client = Client::new(&in_memory_server());
    let request = api_versions_request("test", "1");
    for version in [3, 4] {
        let response = client.call(&request, version).await;
        let finalized = response.finalized_features.last().unwrap();
        assert_eq!((&*finalized.name, finalized.max_version_level), ("transaction.version", 2));
        assert!(
            response.finalized_features_epoch >= 0,
            "otherwise the Java client ignores the features"
        );
        let supported = &response.supported_features;
        assert!(
            supported.iter().all(|feature| feature.min_version > 0),
            "Java 3.3 to 3.7 would not connect (KAFKA-17492)"
        );
    }
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn end_txn_on_full_disk_is_retriable() {
    let disk = SmallDisk::mount(150);
    let (server, exit) = open_broker(disk.path(), 32 * 1024 * 1024);
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut client, "a", 2).await;
    producer.send(&mut client, "t", "1").await;
    // A transaction can still end on a disk that only the broker has filled.
    let mut foreign = std::fs::File::create(disk.path().join("foreign")).unwrap();
    std::io::copy(&mut std::io::repeat(0), &mut foreign).unwrap_err();
    drop(foreign);
    for size in [1_000_000, 30_000, 1_000, 1] {
        let filler = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(size))]);
        while client.produce("full", filler.clone()).await.error_code == 0 {}
    }
    assert!(is_error(producer.end_txn(&mut client, true).await, CoordinatorNotAvailable));
    assert_eq!(client.read_committed("t").await, [""; 0]);
    disk.grow(400);
    assert_eq!(producer.end_txn(&mut client, true).await, 0);
    assert_eq!(client.read_committed("t").await, ["1"]);
    drop(client);
    server.shut_down().await;
    drop(server);
    exit.await.unwrap().unwrap(); // Closes all files before the unmount.
}
