//! Client quotas: their admin APIs, throttling in every storage mode, and the resulting rates on a
//! simulated clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::error::ResponseError::{
    ClusterAuthorizationFailed, InvalidRequest, NotEnoughReplicas, PolicyViolation,
    ThrottlingQuotaExceeded, UnknownTopicOrPartition, UnsupportedVersion,
};
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, DescribeClientQuotasRequest, ProduceRequest,
};
use kafka_protocol::protocol::Encodable;
use straum_broker::api::server::ServerState;
use straum_broker::metrics::Metrics;
use tokio::time::{Instant, sleep, timeout};

use crate::common::{
    Client, NON_IDEMPOTENT, OnDiskBroker, ProducerFields, QuotaEntity, TxnProducer,
    alter_quotas_request, batch, create_partitions_request, create_topic_request,
    delete_topic_request, encode_frame, fetch_request, in_memory_server, is_cold, iter_batches,
    produce_request, server_with_super_user, str_bytes, topic_name,
};
use crate::simulated::Simulation;
use crate::write_path::run_in_every_mode;

const PRODUCER: &str = "producer_byte_rate";
const CONSUMER: &str = "consumer_byte_rate";
const MUTATION: &str = "controller_mutation_rate";

const ALICE: QuotaEntity<'_> = &[("user", Some("alice"))];

/// Returns the `producer_byte_rate` of each entity that matches the filter, or the error code.
async fn describe(
    client: &mut Client,
    filter: &[(&str, i8, Option<&str>)],
    is_strict: bool,
) -> Result<String, i16> {
    let component = |(entity_type, match_type, name): &(&str, i8, Option<&str>)| {
        let component = ComponentData::default().with_entity_type(str_bytes(entity_type));
        component.with_match_type(*match_type).with_match(name.map(str_bytes))
    };
    let request = DescribeClientQuotasRequest::default().with_strict(is_strict);
    let request = request.with_components(filter.iter().map(component).collect());
    let response = client.call(&request, 1).await;
    let values =
        response.entries.ok_or(response.error_code)?.into_iter().flat_map(|entry| entry.values);
    let rates = values.filter(|value| &*value.key == PRODUCER).map(|value| value.value.to_string());
    Ok(Vec::from_iter(rates.collect::<BTreeSet<_>>()).join(" "))
}

pub(crate) fn produce(bytes: usize) -> ProduceRequest {
    produce_request("t", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(bytes))]))])
}

#[tokio::test]
async fn quotas_survive_a_restart_and_are_described_by_filter() {
    let mut broker = OnDiskBroker::new();
    let entities: [QuotaEntity<'_>; 5] = [
        ALICE,
        &[("user", None)],
        &[("client-id", Some("a/\"b")), ("user", Some("alice"))],
        &[("client-id", None)],
        &[("user", Some("bob"))],
    ];
    for (rate, entity) in (1..).zip(entities) {
        let rates = [(PRODUCER, Some(rate.into())), (MUTATION, Some(0.5))];
        assert_eq!(broker.client.alter_quotas(entity, &rates).await, 0);
    }
    assert_eq!(broker.client.alter_quotas(ALICE, &[(MUTATION, None)]).await, 0);
    let removal = [(PRODUCER, None), (MUTATION, None), ("request_percentage", None)];
    assert_eq!(broker.client.alter_quotas(entities[4], &removal).await, 0);
    let dry_run = alter_quotas_request(ALICE, &[(PRODUCER, Some(9.0))]).with_validate_only(true);
    assert_eq!(broker.client.call(&dry_run, 1).await.entries[0].error_code, 0);
    broker.restart().await;

    assert_eq!(broker.server().broker.image().client_quotas().entities().count(), 4);
    let alice = ("user", 0, Some("alice"));
    let any_user = ("user", 2, None);
    let cases: [(&[_], _, _); 13] = [
        (&[], false, Ok("1 2 3 4")),
        (&[], true, Ok("")),
        (&[alice], false, Ok("1 3")),
        (&[alice], true, Ok("1")),
        (&[any_user], true, Ok("1 2")),
        (&[("user", 1, None)], false, Ok("2")),
        (&[any_user, ("client-id", 0, Some("a/\"b"))], true, Ok("3")),
        (&[("ip", 2, None)], false, Ok("")),
        (&[("ip", 2, None), alice], false, Err(InvalidRequest)),
        (&[alice, any_user], false, Err(InvalidRequest)),
        (&[("user", 0, None)], false, Err(InvalidRequest)),
        (&[("user", 1, Some("alice"))], false, Err(InvalidRequest)),
        (&[("group", 2, None)], false, Err(UnsupportedVersion)),
    ];
    for (filter, is_strict, expected) in cases {
        let expected = expected.map(String::from).map_err(|error| error.code());
        assert_eq!(describe(&mut broker.client, filter, is_strict).await, expected, "{filter:?}");
    }
}

#[tokio::test]
async fn invalid_and_unauthorized_changes_have_no_effect() {
    let server = server_with_super_user("User:admin", true);
    let mut admin = Client::authenticated_as(&server, "User:admin");
    let valid = (PRODUCER, Some(1.0));
    let long_name = "x".repeat(1_001);
    let entities: [QuotaEntity<'_>; 6] = [
        &[],
        &[("user", Some(""))],
        &[("user", Some(&long_name))],
        &[("user", None), ("user", None)],
        &[("ip", None)],
        &[("group", None)],
    ];
    for entity in entities {
        assert_eq!(admin.alter_quotas(entity, &[valid]).await, InvalidRequest.code(), "{entity:?}");
    }
    let rates = [0.0, -1.0, 1.5, 1e19, f64::NAN].map(|rate| (CONSUMER, Some(rate)));
    let others = [(MUTATION, Some(f64::INFINITY)), ("request_percentage", Some(5.0)), valid];
    for rate in rates.into_iter().chain(others) {
        assert_eq!(
            admin.alter_quotas(ALICE, &[valid, rate]).await,
            InvalidRequest.code(),
            "{rate:?}"
        );
    }
    let mut other = Client::new(&server);
    let denied = ClusterAuthorizationFailed.code();
    assert_eq!(other.alter_quotas(ALICE, &[valid]).await, denied);
    assert_eq!(describe(&mut other, &[], false).await, Err(denied));
    assert!(server.broker.image().client_quotas().is_empty());
}

#[tokio::test]
#[ignore = "slow"]
async fn concurrent_changes_cannot_exceed_the_size_limit() {
    let server = in_memory_server();
    let fill = async |client: usize| {
        let entries = (0..500).flat_map(|index| {
            let name = format!("{:x<1000}", format!("{client}-{index}"));
            let entity = [("user", Some(&*name)), ("client-id", Some(&*name))];
            alter_quotas_request(&entity, &[(PRODUCER, Some(1.0))]).entries
        });
        let request = AlterClientQuotasRequest::default().with_entries(entries.collect());
        Client::new(&server).call(&request, 1).await.entries
    };
    let results = join_all((0..3).map(fill)).await.into_iter().flatten();
    let errors: BTreeSet<_> = results.map(|entry| entry.error_code).collect();
    assert_eq!(errors, [0, PolicyViolation.code()].into());
}

/// The rates are so low that the time the test takes is irrelevant.
#[test]
fn requests_over_quota_are_throttled_in_every_mode() {
    run_in_every_mode(|brokers| async move {
        let rates = [(PRODUCER, Some(10.0)), (CONSUMER, Some(10.0)), (MUTATION, Some(0.001))];
        let mut admin = brokers.client(0);
        admin.create_topic("t", 1, &[]).await;
        assert_eq!(admin.alter_quotas(ALICE, &rates).await, 0);
        assert_eq!(describe(&mut brokers.client(1), &[], false).await.unwrap(), "10");
        let alice = || Client::authenticated_as(brokers.server(1), "User:alice");

        for offset in 0..2 {
            let produced = alice().call(&produce(5_000), 9).await;
            assert_eq!(produced.responses[0].partition_responses[0].base_offset, offset);
            assert!(produced.throttle_time_ms > 100_000);
        }
        assert_eq!(brokers.client(1).call(&produce(5_000), 9).await.throttle_time_ms, 0);

        let records = alice().fetch("t", 0).await.records;
        assert_eq!(iter_batches(&records).count(), 1, "capped, but a batch is always returned");
        for version in [4, 12] {
            let fetched = alice().call(&fetch_request("t", &[0], 1), version).await;
            assert!(fetched.throttle_time_ms > 100_000 && fetched.responses.is_empty());
        }

        let dry_run = alice().call(&create_topic_request("a", 2).with_validate_only(true), 7).await;
        assert_eq!(dry_run.topics[0].error_code, 0);
        let created = alice().call(&create_topic_request("a", 2), 7).await;
        assert_eq!((created.topics[0].error_code, created.throttle_time_ms), (0, 0));
        for (is_strict, error) in [(1, ThrottlingQuotaExceeded.code()), (0, 0)] {
            let created = alice().call(&create_topic_request("b", 1), 5 + is_strict).await;
            let grown = alice().call(&create_partitions_request("a", 3), 2 + is_strict).await;
            let deleted = alice().call(&delete_topic_request("a"), 4 + is_strict).await;
            for (actual, throttle_time_ms) in [
                (created.topics[0].error_code, created.throttle_time_ms),
                (grown.results[0].error_code, grown.throttle_time_ms),
                (deleted.responses[0].error_code, deleted.throttle_time_ms),
            ] {
                assert_eq!((actual, throttle_time_ms > 100_000), (error, true));
            }
        }
        let auto_created = alice().at_version(9).metadata("c", true).await;
        assert_eq!(auto_created.topics[0].error_code, UnknownTopicOrPartition.code());

        let metrics = brokers.server(1).metrics.to_open_metrics();
        for (quota, count) in [(PRODUCER, 2), (CONSUMER, 2), (MUTATION, 7)] {
            let labels = format!(r#"quota="{quota}",user="alice",client_id="""#);
            assert!(metrics.contains(&format!("throttled_requests_total{{{labels}}} {count}\n")));
        }
        assert_eq!(brokers.client(1).alter_quotas(ALICE, &[(PRODUCER, None)]).await, 0);
        assert_eq!(alice().call(&produce(5_000), 9).await.throttle_time_ms, 0);
    });
}

/// A throttled consumer's turn comes after the estimated response of the one before it.
#[tokio::test]
async fn fetch_of_cold_partitions_is_estimated_at_its_size_limit_at_most() {
    let mut broker = OnDiskBroker::with_segment_bytes(1 << 20);
    let small = batch(NON_IDEMPOTENT, &[(1, None, "x")]);
    let partitions: Vec<_> = (0..50).collect();
    broker.client.create_topic("cold", 50, &[]).await;
    broker.client.create_topic("t", 1, &[]).await;
    let batches = partitions.iter().map(|partition| (*partition, small.clone()));
    broker.client.produce_batches("cold", batches.collect()).await;
    while !is_cold(broker.server(), "cold").await {
        broker.client.call(&produce(600_000), 9).await;
    }
    assert_eq!(broker.client.alter_quotas(ALICE, &[(CONSUMER, Some(4_000.0))]).await, 0);
    let alice = || Client::authenticated_as(broker.server(), "User:alice");
    alice().fetch("t", 0).await;
    let request = fetch_request("cold", &partitions, 0);
    let first_ms = alice().call(&request, 12).await.throttle_time_ms;
    let second_ms = alice().call(&request, 12).await.throttle_time_ms;
    assert!(first_ms > 0 && second_ms <= first_ms + 1_001, "{first_ms} {second_ms}");
}

/// The quota of the rate tests, in bytes per second.
const RATE: u32 = 10_000;

/// The duration of the rate tests.
const RUN_TIME: Duration = Duration::from_mins(1);

/// Runs a scenario against a simulated broker on which the anonymous user has one quota.
fn run_with_quota<F: Future<Output = ()> + Send + 'static>(
    key: &'static str,
    scenario: impl FnOnce(Arc<ServerState>) -> F + Send + 'static,
) {
    let mut simulation = Simulation::start_balanced(1);
    let server = simulation.server(1);
    simulation.wait_for(async move {
        let mut admin = Client::new(&server);
        admin.create_topic("t", 1, &[]).await;
        assert_eq!(admin.alter_quotas(&[("user", None)], &[(key, Some(RATE.into()))]).await, 0);
        scenario(server).await;
    });
}

/// Asserts the sustained rate of a client that has also spent its burst of ten seconds.
#[track_caller]
fn assert_near_quota(bytes: usize) {
    let sustained_bytes = bytes as u64 - 10 * u64::from(RATE);
    let percent = 100 * sustained_bytes / (u64::from(RATE) * RUN_TIME.as_secs());
    assert!((95..=110).contains(&percent), "{percent} % of the quota");
}

#[test]
fn producer_that_sends_bursts_below_its_quota_is_not_throttled() {
    run_with_quota(PRODUCER, |server| async move {
        let mut client = Client::new(&server);
        let eight_seconds = produce(8 * RATE as usize);
        for _ in 0..2 {
            assert_eq!(client.call(&eight_seconds, 9).await.throttle_time_ms, 0);
            sleep(Duration::from_secs(12)).await;
        }
        assert!(client.call(&produce(11 * RATE as usize), 9).await.throttle_time_ms > 0);
    });
}

#[test]
fn fetch_may_take_what_is_left_of_the_burst() {
    run_with_quota(CONSUMER, |server| async move {
        let mut client = Client::new(&server);
        for _ in 0..12 {
            client.call(&produce(RATE as usize - 200), 9).await;
        }
        // The first fetch leaves two seconds of the burst, which the second fetch takes.
        for (offset, expected_batches) in [(4, 8), (0, 2), (0, 1)] {
            let records = client.fetch("t", offset).await.records;
            assert_eq!(iter_batches(&records).count(), expected_batches);
        }
    });
}

#[test]
#[ignore = "slow"]
fn producers_that_pipeline_and_ignore_the_throttle_time_get_their_quota() {
    for (acks, connections) in [(0, 1), (-1, 8)] {
        run_with_quota(PRODUCER, move |server| async move {
            let frames = encode_frame(&produce(2_000).with_acks(acks), 9, 0).repeat(500);
            let mut clients: Vec<_> = (0..connections).map(|_| Client::new(&server)).collect();
            join_all(clients.iter_mut().map(|client| client.send(&frames))).await;
            sleep(RUN_TIME).await;
            let end_offset = Client::new(&server).fetch("t", 0).await.high_watermark;
            assert_near_quota(usize::try_from(end_offset).unwrap() * frames.len() / 500);
        });
    }
}

#[test]
#[ignore = "slow"]
fn consumers_share_their_quota_fairly_and_are_muted_if_they_ignore_the_throttle_time() {
    run_with_quota(CONSUMER, |server| async move {
        let mut producer = Client::new(&server);
        for _ in 0..20 {
            producer.call(&produce(1_000), 9).await;
        }
        let consume = async |latency_ms| {
            let mut client = Client::new(&server);
            let mut bytes = 0;
            let request =
                fetch_request("t", &[0], 0).with_min_bytes(20_000).with_max_wait_ms(9_000);
            let consuming = async {
                let mut muted_until = Instant::now();
                loop {
                    let sent_at = Instant::now().max(muted_until);
                    let fetched = client.call(&request, 12).await;
                    assert!(Instant::now() >= muted_until);
                    let throttle_ms = u64::try_from(fetched.throttle_time_ms).unwrap();
                    muted_until = sent_at + Duration::from_millis(throttle_ms.saturating_sub(1));
                    if throttle_ms == 0 {
                        bytes += fetched.compute_size(12).unwrap();
                    }
                    sleep(Duration::from_millis(latency_ms)).await;
                }
            };
            timeout(RUN_TIME, consuming).await.ok();
            bytes
        };
        let shares = join_all([0, 50, 100, 200].map(consume)).await;
        assert_near_quota(shares.iter().sum());
        assert!(shares.iter().all(|share| 6 * share > shares.iter().sum()), "{shares:?}");
    });
}

#[test]
fn throttle_metrics_are_bounded_and_well_formed() {
    let metrics = Metrics::default();
    for index in 0..2_500 {
        let client_id = format!("{index}\"\\\n{}", "x".repeat(1_000));
        metrics.record_throttle(PRODUCER, "", &client_id, Duration::ZERO);
    }
    let text = metrics.to_open_metrics();
    assert!(text.len() < 500_000 && text.contains("client_id=\"2499___xxx"));
}

#[test]
fn muted_requests_other_than_produce_are_dropped_if_their_client_has_left() {
    let mut simulation = Simulation::start_balanced(1);
    let mut admin = simulation.client(1);
    let mut muted = simulation.client(1);
    simulation.wait_for(async move {
        admin.create_topic("t", 1, &[]).await;
        assert_eq!(admin.alter_quotas(&[("client-id", None)], &[(MUTATION, Some(5.0))]).await, 0);
        assert!(muted.call(&create_topic_request("large", 200), 4).await.throttle_time_ms > 0);
        let mut large = delete_topic_request("t");
        large.topic_names.extend((0..50).map(|number| topic_name(&format!("{number:0200}"))));
        muted.send(&encode_frame(&large, 4, 1)).await;
        let produce = produce_request("t", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "v")]))]);
        muted.send(&encode_frame(&produce.with_acks(0), 9, 2)).await;
        muted.send(&encode_frame(&delete_topic_request("t"), 4, 3)).await;
    });
    simulation.advance(Duration::from_mins(1));
    let mut client = simulation.client(1);
    let next = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
    assert_eq!(simulation.wait_for(async move { client.produce("t", next).await.base_offset }), 1);
}

#[test]
fn briefly_muted_record_does_not_join_the_next_transaction() {
    let mut simulation = Simulation::start_balanced(1);
    let mut client = simulation.client(1);
    let mut muted = simulation.client(1);
    simulation.wait_for(async move {
        client.create_topic("t", 1, &[]).await;
        assert_eq!(client.alter_quotas(&[("client-id", None)], &[(MUTATION, Some(10.0))]).await, 0);
        let mut producer = TxnProducer::new(&mut client, "a", 1).await;
        assert_eq!(producer.add_partition(&mut client, "t").await, 0);
        let throttle_ms = muted.call(&create_topic_request("large", 119), 4).await.throttle_time_ms;
        assert!((500..1_000).contains(&throttle_ms), "{throttle_ms}");
        muted.send(&encode_frame(&producer.produce_request("t", "aborted"), 10, 1)).await;
        assert_eq!(producer.end_txn(&mut client, false).await, 0);
        assert_eq!(producer.add_partition(&mut client, "t").await, 0);
        muted.receive().await.unwrap();

        producer.send(&mut muted, "t", "committed").await;
        assert_eq!(producer.end_txn(&mut client, true).await, 0);
        assert_eq!(client.read_committed("t").await, ["committed"]);
    });
}

#[test]
fn batch_that_is_muted_for_long_does_not_overtake_its_rejected_predecessor() {
    let mut simulation = Simulation::start_balanced(1);
    let mut admin = simulation.client(1);
    let mut muted = simulation.client(1);
    simulation.wait_for(async move {
        assert_eq!(admin.alter_quotas(&[("client-id", None)], &[(PRODUCER, Some(1.0))]).await, 0);
        let records = |sequence| {
            batch(ProducerFields::first_epoch(42, sequence), &[(1, None, &"v".repeat(100))])
        };
        let rejected = muted.produce_batches("t", vec![(0, records(0))]).await;
        assert!(rejected.throttle_time_ms > 150_000, "{rejected:?}");
        admin.create_topic("t", 1, &[]).await;

        let second = muted.produce_batches("t", vec![(0, records(1))]).await;

        assert_eq!(second.responses[0].partition_responses[0].error_code, NotEnoughReplicas.code());
    });
}
