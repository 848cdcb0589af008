//! A broker with the smallest memory budget, and clients that try to take all of it.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    AlterConfigsRequest, ApiVersionsRequest, CreatePartitionsRequest, DescribeConfigsRequest,
    FetchRequest, JoinGroupRequest, OffsetFetchRequest, SyncGroupRequest,
};
use straum_broker::api::server::ServerState;
use straum_broker::api::session::Session;
use straum_broker::broker::BrokerOptions;
use straum_broker::limits::allotments::{MIN_MEMORY_BYTES, MemoryAllotments};
use straum_broker::limits::memory::{CONNECTION_BYTES, READ_THREAD_BYTES};
use straum_broker::metadata::image::MetadataImage;
use straum_broker::metadata::registers::set_register;
use straum_broker::net::connection;
use straum_broker::net::listener::{ListenerConfig, anonymous_client};
use straum_engine::{Engine, WriteBatch};
use straum_protocol::compression::Codec;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::time::{sleep, timeout};

use crate::clustered::ClusteredBroker;
use crate::common::{
    Client, ConfigResource, NON_IDEMPOTENT, OnDiskBroker, ProducerFields, alter_config_request,
    batch, create_partitions_request, delete_topic_request, encode_frame, fetch_request, group_id,
    is_cold, join_group_request, list_offsets_request, metadata_request, offset_commit_request,
    produce_request, start_server, str_bytes, topic_name,
};
use crate::simulated::Simulation;

/// The timeout for what must not be blocked. The requests that could block it wait longer.
const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn small_server() -> Arc<ServerState> {
    let memory = MemoryAllotments::new(MIN_MEMORY_BYTES);
    start_server(Engine::in_memory(), BrokerOptions { memory, ..BrokerOptions::default() }).0
}

fn batch_of(bytes: usize) -> Bytes {
    batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(bytes))])
}

pub(crate) async fn wait_until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.unwrap();
}

/// Sends bytes on a new connection, which then neither sends nor reads.
fn send_and_stall(server: &Arc<ServerState>, user: &'static str, bytes: Bytes) {
    let mut client = Client::authenticated_as(server, user);
    tokio::spawn(async move {
        client.send_ignoring_errors(&bytes).await;
        std::future::pending::<()>().await;
    });
}

#[tokio::test]
#[ignore = "slow"]
async fn stalled_clients_stay_within_budget_and_make_room_for_others() {
    let long_poll = FetchRequest::default().with_max_wait_ms(60_000).with_min_bytes(1);
    let long_poll = encode_frame(&long_poll.with_max_bytes(9), 11, 1);
    let produce = encode_frame(&produce_request("t", vec![(0, batch_of(900_000))]), 9, 1);
    let mut fetch = fetch_request("t", &[0], 0).with_max_bytes(i32::MAX);
    fetch.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    let stalls = [
        ("half a request", produce[..500_000].to_vec()),
        ("a request behind a long poll", [&long_poll[..], &produce[..]].concat()),
        ("unread responses", encode_frame(&fetch, 11, 1).repeat(5)),
    ];
    for (name, bytes) in stalls {
        let server = small_server();
        let bytes = Bytes::from(bytes);
        let memory = &server.limits.memory;
        let mut light = Client::new(&server);
        for _ in 0..4 {
            light.produce("t", batch_of(900_000)).await;
        }
        (0..40).for_each(|_| send_and_stall(&server, "User:heavy", bytes.clone()));
        wait_until(|| memory.usage().used_bytes > memory.capacity_bytes() / 3).await;
        assert!(memory.usage().used_bytes <= memory.capacity_bytes(), "{name}");
        let large = produce_request("t", vec![(0, batch_of(900_000)); 5]);
        let produced = timeout(TIMEOUT, light.call(&large, 9)).await.expect(name);
        assert_eq!(produced.responses[0].partition_responses[4].error_code, 0, "{name}");
    }
}

#[tokio::test]
async fn fetches_shrink_while_memory_is_scarce() {
    let server = small_server();
    let mut client = Client::new(&server);
    for _ in 0..100 {
        client.produce("t", batch_of(10_000)).await;
    }
    let plenty_bytes = client.fetch("t", 0).await.records.len();
    let hog = server.limits.memory.open_account("hog".into(), 1).empty_reservation();
    hog.resize(server.limits.memory.capacity_bytes() - 500_000);
    let scarce_bytes = client.fetch("t", 0).await.records.len();
    assert!(
        (10_000..plenty_bytes / 10).contains(&scarce_bytes),
        "{scarce_bytes} of {plenty_bytes}"
    );
}

#[tokio::test]
async fn member_that_waits_for_rebalance_holds_no_request_memory() {
    let server = small_server();
    let join = |metadata_bytes| {
        let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
        JoinGroupRequest::default()
            .with_group_id(group_id("g"))
            .with_session_timeout_ms(60_000)
            .with_rebalance_timeout_ms(60_000)
            .with_protocol_type(str_bytes("consumer"))
            .with_protocols(vec![protocol.with_metadata(vec![0; metadata_bytes].into())])
    };
    let mut busy = Client::new(&server);
    assert_eq!(busy.call(&join(0), 2).await.error_code, 0);
    send_and_stall(&server, "User:member", encode_frame(&join(500_000), 2, 1).freeze());
    let members = |broker: &straum_broker::broker::Broker| {
        broker.coordinator().groups().get(&group_id("g")).map(|group| group.member_count())
    };
    while server.broker.read(members).await.unwrap() != Some(2) {}
    wait_until(|| server.limits.memory.usage().used_bytes < 50_000).await;
}

#[tokio::test]
async fn repeated_sync_is_not_answered_without_memory_for_the_assignment() {
    let server = small_server();
    let memory = &server.limits.memory;
    let mut client = Client::new(&server);
    let joined = client.call(&join_group_request("g").with_rebalance_timeout_ms(60_000), 2).await;
    let sync = SyncGroupRequest::default()
        .with_group_id(join_group_request("g").group_id)
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone());
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id)
        .with_assignment(vec![0; 500_000].into());
    assert_eq!(
        client.call(&sync.clone().with_assignments(vec![assignment]), 2).await.error_code,
        0
    );
    let hog = memory.open_account("hog".into(), 1).empty_reservation();

    hog.resize(memory.capacity_bytes() - 400_000);
    let refused = timeout(TIMEOUT, client.call(&sync, 2)).await.unwrap();
    hog.resize(0);

    assert_eq!(refused.error_code, ResponseError::CoordinatorNotAvailable.code());
    assert_eq!(client.call(&sync, 2).await.assignment.len(), 500_000);
}

/// Creates topic `t`, and holds old versions of it until no more requests may wait.
async fn pin_old_topics(server: &Arc<ServerState>) -> Vec<Arc<MetadataImage>> {
    let mut client = Client::new(server);
    let mut held = Vec::new();
    client.create_topic("t", 5_000, &[]).await;
    while server.limits.memory.check_may_wait().is_ok() {
        assert!(held.len() < 100, "old versions are not counted");
        held.push(server.broker.image());
        client.create_partitions("t", 5_000 + i32::try_from(held.len()).unwrap()).await;
    }
    held
}

#[tokio::test]
async fn one_large_change_of_each_user_may_wait_until_twice_as_much_is_pinned() {
    let server = small_server();
    let replicas = vec!["0:0"; 5_000].join(",");
    let users = ["User:a", "User:b", "User:c", "User:d"];
    for user in users {
        let configs = [("leader.replication.throttled.replicas", replicas.as_str())];
        Client::new(&server).create_topic(&user[5..], 1, &configs).await;
    }
    let _held = pin_old_topics(&server).await;

    let grow = async |user: &'static str, partitions| {
        let mut client = Client::authenticated_as(&server, user);
        let request = create_partitions_request(&user[5..], partitions).with_timeout_ms(25_000);
        client.call(&request, 3).await.results[0].error_code
    };

    assert_eq!(join_all(users.map(|user| grow(user, 2))).await, [0; 4]);

    let _turn = server.large_admin_write.lock(0).await;
    let _pinned =
        server.broker.image().pinned_memory().track(server.limits.memory.capacity_bytes() / 4);
    let rejected = timeout(Duration::from_secs(20), grow(users[0], 3)).await;
    assert_eq!(rejected, Ok(ResponseError::RequestTimedOut.code()));
}

#[tokio::test]
async fn no_more_requests_wait_once_too_many_old_versions_of_topics_are_held() {
    let server = small_server();
    let memory = &server.limits.memory;
    let mut client = Client::new(&server);
    let held = pin_old_topics(&server).await;
    let hog = memory.open_account("hog".into(), 1).empty_reservation();
    hog.resize(memory.capacity_bytes() - 400_000);

    let response =
        timeout(TIMEOUT, client.try_call(&metadata_request("t", false), 9)).await.unwrap();

    assert!(response.is_none());
    drop(held);
    wait_until(|| memory.check_may_wait().is_ok()).await;
}

#[tokio::test]
async fn request_runs_although_its_client_does_not_read_earlier_responses() {
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let (_unread, output) = duplex(1);
    let (mut sender, input) = duplex(1 << 10);
    let address = "127.0.0.1:1".parse().unwrap();
    let session = Session::new(anonymous_client(&ListenerConfig::default(), address, address));
    let requests = [
        encode_frame(&ApiVersionsRequest::default(), 0, 1),
        encode_frame(&create_partitions_request("t", 2), 3, 2),
    ];
    sender.write_all(&requests.concat()).await.unwrap();
    let serving = connection::serve(&server, (input, output), session);
    tokio::select! {
        _ = serving => panic!("the connection was closed"),
        () = wait_until(|| server.broker.image().total_partitions() == 2) => {}
    }
}

#[test]
fn small_admin_request_reserves_memory_for_the_configs_that_it_rewrites() {
    let mut simulation = Simulation::start_balanced(1);
    let mut client = simulation.client(1);
    let memory = Arc::clone(&simulation.server(1).limits.memory);
    simulation.wait_for(async move {
        let replicas = vec!["0:0"; 3_000].join(",");
        let mut request = CreatePartitionsRequest::default();
        for name in (0..20).map(|number| format!("t{number}")) {
            client
                .create_topic(&name, 1, &[("leader.replication.throttled.replicas", &replicas)])
                .await;
            request.topics.extend(create_partitions_request(&name, 2).topics);
        }
        tokio::select! {
            _ = client.call(&request, 3) => panic!("the writes were not counted"),
            () = wait_until(|| memory.usage().used_bytes > 20 * replicas.len()) => {}
        }
    });
}

#[tokio::test]
async fn list_config_cannot_grow_beyond_a_string_of_the_protocol() {
    let mut client = Client::new(&small_server());
    client.create_topic("t", 1, &[]).await;
    for (broker, error) in [(1, 0), (2, ResponseError::InvalidConfig.code())] {
        let items: Vec<_> = (0..3_000).map(|partition| format!("{partition}:{broker}")).collect();
        let config = AlterableConfig::default()
            .with_name(str_bytes("leader.replication.throttled.replicas"))
            .with_config_operation(2)
            .with_value(Some(str_bytes(&items.join(","))));
        let mut append = alter_config_request(ConfigResource::Topic("t"), "", Some(""));
        append.resources[0].configs = vec![config];
        assert_eq!(client.call(&append, 1).await.responses[0].error_code, error);
    }
}

#[tokio::test]
async fn queued_produce_response_keeps_no_old_version_of_its_topic() {
    let server = small_server();
    let mut admin = Client::new(&server);
    admin.create_topic("idle", 1, &[]).await;
    admin.create_topic("t", 1, &[]).await;
    let logs = Arc::downgrade(&server.broker.image().topic("t").unwrap().logs);
    let long_poll =
        |topic| fetch_request(topic, &[0], 0).with_max_wait_ms(60_000).with_min_bytes(1);
    let produce = encode_frame(&produce_request("t", vec![(0, batch_of(1))]), 9, 2);
    let requests = [encode_frame(&long_poll("idle"), 11, 1), produce].concat();
    send_and_stall(&server, "User:producer", requests.into());
    admin.call(&long_poll("t"), 11).await;
    admin.create_partitions("t", 2).await;
    wait_until(|| logs.strong_count() == 0).await;
}

#[tokio::test]
async fn produce_that_waits_for_the_broker_thread_does_not_share_the_log_names() {
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let logs = Arc::downgrade(&server.broker.image().topic("t").unwrap().logs);
    let blocker = crate::write_path::block_broker_thread(&server.broker);
    let holders = logs.strong_count();

    client.send(&encode_frame(&produce_request("t", vec![(0, batch_of(1))]), 9, 1)).await;
    sleep(Duration::from_millis(50)).await; // A slower request only weakens the test.

    assert_eq!(logs.strong_count(), holders);
    drop(blocker);
    assert!(client.receive().await.is_some());
}

#[tokio::test]
async fn connection_with_a_large_history_is_evicted_while_it_is_muted_or_waits_for_memory() {
    for is_muted in [true, false] {
        let server = small_server();
        let memory = &server.limits.memory;
        let mut other = Client::new(&server);
        other.create_topic("t", 1, &[]).await;
        let rate = [("producer_byte_rate", Some(if is_muted { 1.0 } else { 1e12 }))];
        other.alter_quotas(&[("user", Some("heavy"))], &rate).await;
        let mut heavy = Client::authenticated_as(&server, "User:heavy");
        let idempotent = batch(ProducerFields::first_epoch(7, 0), &[(1, None, "")]);
        let unknown = (1..5_000).map(|partition| (partition, idempotent.clone()));
        let response = heavy.produce_batches("t", unknown.collect()).await;
        assert_eq!(response.throttle_time_ms > 0, is_muted);
        let hog = memory.open_account("hog".into(), 1).empty_reservation();
        hog.resize(memory.capacity_bytes());
        heavy.send(&[0, 1, 0, 0, 0, 18]).await;
        send_and_stall(&server, "User:waiting", Bytes::from_static(&[0, 0, 0, 32, 0, 18]));
        wait_until(|| memory.usage().evictions == 1).await;
    }
}

#[tokio::test]
async fn history_is_charged_for_as_long_as_it_exists_even_without_a_reader() {
    let server = small_server();
    let used_bytes = || server.limits.memory.usage().used_bytes;
    Client::new(&server).create_topic("t", 1, &[]).await;
    let address = "127.0.0.1:9092".parse().unwrap();
    let mut session = Session::new(anonymous_client(&ListenerConfig::default(), address, address));
    let history = Arc::clone(&session.connection_state); // As a queued job does.
    let memory = server.limits.memory.open_account("producer".into(), 1).empty_reservation();
    let idempotent = batch(ProducerFields::first_epoch(7, 0), &[(1, None, "")]);
    let unknown = (1..5_000).map(|partition| (partition, idempotent.clone()));
    let frame = encode_frame(&produce_request("t", unknown.collect()), 9, 1).freeze().slice(4..);

    drop(straum_broker::api::dispatch(&frame, memory, &server, &mut session).await.unwrap());
    drop(session);
    server.broker.read(|_| ()).await.unwrap();

    wait_until(|| (200_000..400_000).contains(&used_bytes())).await;
    drop(history);
    wait_until(|| used_bytes() < 100_000).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn heavy_connection_that_waits_for_the_broker_is_evicted_last() {
    let server = small_server();
    let memory = &server.limits.memory;
    Client::new(&server).create_topic("t", 1, &[]).await;
    let (_resume, resumed) = mpsc::channel::<()>();
    let _paused = server.broker.read(move |_| resumed.recv().is_ok());
    let produce = encode_frame(&produce_request("t", vec![(0, batch_of(900_000))]), 9, 1);
    let mut heavy = Client::authenticated_as(&server, "User:heavy");
    heavy.send(&produce).await;
    wait_until(|| memory.usage().used_bytes > 900_000).await;
    let hog = memory.open_account("hog".into(), 1).empty_reservation();
    hog.resize(memory.capacity_bytes());
    send_and_stall(&server, "User:waiting", Bytes::from_static(&[0, 0, 0, 32, 0, 18]));
    wait_until(|| memory.usage().evictions == 1).await;
}

#[tokio::test(start_paused = true)]
async fn connection_does_not_wait_for_memory_forever() {
    let server = small_server();
    let memory = &server.limits.memory;
    let mut client = Client::new(&server);
    let hog = memory.open_account("hog".into(), 1).empty_reservation();
    hog.resize(memory.capacity_bytes());
    client.send(&[0, 1, 0, 0, 0, 18]).await;
    sleep(Duration::from_secs(50)).await;
    assert!(memory.has_waiters());
    sleep(Duration::from_secs(20)).await;
    assert!(!memory.has_waiters());
}

#[test]
fn request_is_dropped_if_its_client_leaves_while_it_waits_for_memory() {
    let mut simulation = Simulation::start_balanced(1);
    let mut client = simulation.client(1);
    let server = simulation.server(1);
    let memory = Arc::clone(&server.limits.memory);
    simulation.wait_for(async move {
        client.create_topic("t", 1, &[]).await;
        let hog = memory.open_account("hog".into(), 1).empty_reservation();
        hog.resize(memory.capacity_bytes());
        client.send(&encode_frame(&delete_topic_request("t"), 4, 1)).await;
        wait_until(|| memory.has_waiters()).await;
        drop(client);
        sleep(Duration::from_secs(30)).await;
    });
    simulation.advance(Duration::from_mins(1));
    assert!(server.broker.image().topic("t").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn cold_batch_in_a_cluster_is_not_read_without_memory_for_the_largest() {
    let [ClusteredBroker { server, mut client, .. }] =
        ClusteredBroker::start_cluster([None], false).await;
    client.create_topic("t", 1, &[("max.message.bytes", "20000000")]).await;
    assert_eq!(client.produce("t", batch_of(15_000_000)).await.error_code, 0);
    let topic = AlterConfigsResource::default().with_resource_type(2);
    let resources = vec![topic.with_resource_name(str_bytes("t"))];
    let reset = client.call(&AlterConfigsRequest::default().with_resources(resources), 1).await;
    assert_eq!(reset.responses[0].error_code, 0);
    // Large batches are not in the journal, so they do not fill its segment.
    while !is_cold(&server, "t").await {
        let filler = WriteBatch::from(set_register("filler", &vec![0; 1_000_000]));
        server.broker.propose(filler).await.unwrap();
    }
    let memory = &server.limits.memory;
    let hog = memory.open_account("hog".into(), 1).empty_reservation();
    for request in [
        encode_frame(&list_offsets_request("t", &[0], 0), 5, 1),
        encode_frame(&fetch_request("t", &[0], 0).with_max_bytes(1), 11, 1),
    ] {
        hog.resize(memory.capacity_bytes() - 14_000_000);
        client.send(&request).await;
        wait_until(|| memory.has_waiters()).await;
        hog.resize(0);
        assert!(client.receive().await.is_some());
    }
}

#[tokio::test]
async fn cold_fetch_from_a_disk_reserves_the_copies_of_a_batch_that_does_not_fit() {
    let mut broker = OnDiskBroker::with_segment_bytes(1 << 20);
    broker.client.create_topic("t", 1, &[]).await;
    while !is_cold(broker.server(), "t").await {
        assert_eq!(broker.client.produce("t", batch_of(900_000)).await.error_code, 0);
    }
    let memory = Arc::clone(&broker.server().limits.memory);
    let hog = memory.open_account("hog".into(), 1).empty_reservation();
    hog.resize(memory.capacity_bytes() - memory.usage().used_bytes - 2_600_000);

    let request = encode_frame(&fetch_request("t", &[0], 0).with_max_bytes(1), 11, 1);
    broker.client.send(&request).await;
    wait_until(|| memory.has_waiters()).await;
    hog.resize(0);

    assert!(broker.client.receive().await.is_some());
}

#[tokio::test]
#[ignore = "slow"]
async fn request_that_times_out_keeps_its_memory_while_its_job_is_queued() {
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let blocked = crate::write_path::block_broker_thread(&server.broker);
    let request = offset_commit_request(&"g".repeat(30_000), 1);
    let response = client.try_call(&request, 2).await.unwrap();
    assert_eq!(
        response.topics[0].partitions[0].error_code,
        ResponseError::CoordinatorNotAvailable.code()
    );
    let is_charged = || server.limits.memory.usage().used_bytes > 30_000;
    assert!(is_charged());
    drop(blocked);
    wait_until(|| !is_charged()).await;
}

#[test]
fn timestamp_lookup_keeps_its_memory_after_its_client_hangs_up() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
        let server = small_server();
        let references = Arc::strong_count(&server);
        let mut client = Client::new(&server);
        client.create_topic("t", 1, &[]).await;
        client.produce("t", batch_of(1)).await;
        // The lookup cannot end while this occupies the only thread.
        let (release, released) = mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        let is_charged = || server.limits.memory.usage().used_bytes > READ_THREAD_BYTES;
        client.send(&encode_frame(&list_offsets_request("t", &[0], 0), 5, 1)).await;
        wait_until(is_charged).await;

        drop(client);
        wait_until(|| Arc::strong_count(&server) == references).await;

        assert!(is_charged());
        drop(release);
        wait_until(|| !is_charged()).await;
    });
}

#[tokio::test]
async fn request_that_cannot_fit_closes_only_its_connection() {
    let server = small_server();
    let frame_bytes = server.limits.memory.max_frame_bytes();
    let oversized = produce_request("t", vec![(0, vec![0; frame_bytes].into())]);
    assert!(Client::new(&server).try_call(&oversized, 9).await.is_none());
    let resources = vec![DescribeConfigsResource::default(); 20_000];
    let many_elements = DescribeConfigsRequest::default().with_resources(resources);
    assert!(Client::new(&server).try_call(&many_elements, 4).await.is_none());
    assert_eq!(Client::new(&server).produce("t", batch_of(1)).await.error_code, 0);
    wait_until(|| server.limits.memory.usage().used_bytes < CONNECTION_BYTES).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn large_describes_that_do_not_fit_together_finish_or_are_closed() {
    let server = small_server();
    let mut admin = Client::new(&server);
    let mut resources = Vec::new();
    for topic in (0..1_200).map(|number| format!("t{number}")) {
        admin.create_topic(&topic, 1, &[]).await;
        let resource = DescribeConfigsResource::default().with_configuration_keys(None);
        resources.push(resource.with_resource_type(2).with_resource_name(str_bytes(&topic)));
    }
    let request = DescribeConfigsRequest::default().with_resources(resources);
    let describes = (0..12).map(|_| async { Client::new(&server).try_call(&request, 4).await });
    let responses = timeout(TIMEOUT, join_all(describes)).await.unwrap();
    assert!(responses.iter().any(Option::is_some));
}

#[tokio::test]
async fn decompression_takes_more_memory_as_needed_up_to_the_limit() {
    let mut client = Client::new(&small_server());
    for (bytes, error) in [(2_000_000, 0), (6_000_000, ResponseError::MessageTooLarge.code())] {
        let plain = batch_of(bytes);
        for codec in [Codec::Snappy, Codec::Zstd] {
            let compressed = codec.recompress(&plain, &plain[61..]).unwrap();
            let produced = client.produce("t", compressed.into()).await;
            assert_eq!(produced.error_code, error, "{bytes} bytes of {codec:?}");
        }
    }
}

#[tokio::test]
async fn request_cannot_multiply_a_bomb_or_a_list_of_aborted_transactions() {
    let mut client = Client::new(&small_server());
    let plain = batch_of(900_000);
    let bomb = Bytes::from(Codec::Zstd.recompress(&plain, &plain[61..]).unwrap());
    client.create_topic("t", 1, &[]).await;
    let produced = client.produce_batches("t", vec![(0, bomb); 200]).await;
    let last = &produced.responses[0].partition_responses[199];
    assert_eq!(last.error_code, ResponseError::MessageTooLarge.code());
    let fetched = client.call(&fetch_request("t", &[0; 100], 0).with_isolation_level(1), 11).await;
    assert_eq!(fetched.responses[0].partitions.len(), 1);
}

/// The network threads may be too busy to run the request's task.
#[tokio::test]
async fn search_plan_is_charged_by_the_job_that_makes_it() {
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    client.produce("t", batch_of(1)).await;
    client.send(&encode_frame(&list_offsets_request("t", &[0], 1), 1, 1)).await;
    let is_charged = || server.limits.memory.usage().used_bytes > READ_THREAD_BYTES;
    // The broker's thread and the request's task take turns.
    for _ in 0..1_000 {
        let (entered, has_entered) = mpsc::channel();
        let (release, released) = mpsc::channel();
        let _blocker = server.broker.read_local(move |_| (entered.send(()), released.recv()));
        has_entered.recv().unwrap();
        if is_charged() {
            return;
        }
        tokio::task::yield_now().await;
        assert!(!is_charged(), "the task has charged it");
        release.send(()).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("the search was never planned");
}

/// The decoder would parse tag 1 as a struct, with tagged fields that no limit has counted.
#[tokio::test]
async fn tagged_fields_of_a_request_are_not_decoded() {
    let mut frame = encode_frame(&FetchRequest::default(), 15, 1).to_vec();
    assert_eq!(frame.pop(), Some(0));
    frame.extend([1, 1, 1, 0xFF]);
    let length = u32::try_from(frame.len() - 4).unwrap();
    frame[..4].copy_from_slice(&length.to_be_bytes());
    let mut client = Client::new(&small_server());
    client.send(&frame).await;
    assert!(client.receive().await.is_some());
}

/// A handler clones a group's fields for each slice of its partitions.
#[tokio::test]
async fn struct_with_too_many_tagged_fields_closes_the_connection() {
    for (count, is_answered) in [(100, true), (101, false)] {
        let mut request = OffsetFetchRequest::default();
        request.groups.resize_with(1, Default::default);
        request.groups[0].unknown_tagged_fields.extend((0..count).map(|tag| (tag, Bytes::new())));
        let mut client = Client::new(&small_server());
        client.send(&encode_frame(&request, 8, 1)).await;
        assert_eq!(client.receive().await.is_some(), is_answered);
    }
}

/// Each of these requests takes several jobs.
#[tokio::test]
async fn large_requests_are_complete_and_in_order() {
    const COUNT: i32 = 2_500;
    let server = small_server();
    let mut client = Client::new(&server);
    client.create_topic("t", COUNT, &[]).await;
    let partitions: Vec<_> = (0..COUNT).collect();
    let mut waiting = Client::new(&server);
    let long_poll = fetch_request("t", &partitions, 0).with_min_bytes(1).with_max_wait_ms(60_000);
    let (woken, _) = tokio::join!(timeout(TIMEOUT, waiting.call(&long_poll, 11)), async {
        while server.broker.read(|broker| broker.delayed_fetches().is_empty()).await.unwrap() {}
        client.produce("t", batch_of(1)).await
    });
    let woken = woken.unwrap().responses.remove(0).partitions;
    assert!(woken.iter().map(|partition| partition.partition_index).eq(0..COUNT));
    assert_eq!(woken[0].high_watermark, 1);

    let produced = client.produce_batches("t", vec![(1, batch_of(1)); 2_500]).await;
    let [topic] = &produced.responses[..] else { panic!("the topic is not listed once") };
    assert!(topic.partition_responses.iter().map(|partition| partition.base_offset).eq(0..2_500));

    let mut commit = offset_commit_request("g", 7);
    let committed = commit.topics[0].partitions[0].clone();
    commit.topics[0].partitions =
        (0..COUNT).map(|index| committed.clone().with_partition_index(index)).collect();
    client.call(&commit, 8).await;
    let twice = OffsetFetchRequestTopic::default()
        .with_name(topic_name("t"))
        .with_partition_indexes(partitions.repeat(2));
    for topics in [None, Some(vec![twice])] {
        let request =
            OffsetFetchRequest::default().with_group_id(group_id("g")).with_topics(topics);
        let fetched = client.call(&request, 7).await;
        let [topic] = &fetched.topics[..] else { panic!("the topic is not listed once") };
        assert_eq!(
            topic.partitions.iter().filter(|partition| partition.committed_offset == 7).count(),
            2_500
        );
    }

    for group in 0..40 {
        client.commit_offset(&format!("{group:020000}"), 1).await;
    }
    assert_eq!(client.at_version(4).list_groups().await.len(), 41);
}
