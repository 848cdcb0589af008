//! Group configs, and the broker configs for groups. The expected responses are Kafka 4.4's.

use kafka_protocol::error::ResponseError::{
    GroupAuthorizationFailed, GroupMaxSizeReached, InvalidConfig, InvalidRequest,
    InvalidSessionTimeout, OffsetMetadataTooLarge,
};
use kafka_protocol::messages::DeleteGroupsRequest;
use straum_broker::metadata::group_configs::OffsetReset;

use crate::common::{
    Client, ConfigResource, DescribedConfig, OnDiskBroker, alter_config_request,
    consumer_heartbeat_request, consumer_join_request, group_id, in_memory_server,
    offset_commit_request, server_with_super_user, str_bytes,
};

const GROUP: ConfigResource<'_> = ConfigResource::Group("g");
const SESSION: &str = "consumer.session.timeout.ms";
const INTERVAL: &str = "consumer.heartbeat.interval.ms";

#[tokio::test]
async fn group_configs_precede_and_outlive_group_and_survive_restart() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    assert_eq!(client.set_config(GROUP, INTERVAL, "7000").await.error_code, 0);
    let joined = client.try_consumer_heartbeat("g", "m", 0).await;
    let other = client.try_consumer_heartbeat("other", "m", 0).await;
    assert_eq!((joined.heartbeat_interval_ms, other.heartbeat_interval_ms), (7_000, 5_000));
    client.try_consumer_heartbeat("g", "m", -1).await;
    assert_eq!(client.delete_group("g").await, 0);

    broker.restart().await;
    let described = broker.client.describe_configs(GROUP).await;
    assert_eq!(described.len(), 21);
    assert_eq!(described[INTERVAL], DescribedConfig { value: "7000".into(), source: 8 });
    assert_eq!(described[SESSION], DescribedConfig { value: "45000".into(), source: 5 });
    let image = broker.server().broker.image();
    assert!(image.groups_with_configs().eq(["g"]));

    assert_eq!(broker.client.replace_configs(GROUP, &[]).await, 0);
    let emptied = broker.server().broker.image();
    assert_eq!(emptied.groups_with_configs().count(), 0);
    assert!(emptied.memory_bytes() < image.memory_bytes());
}

#[tokio::test]
async fn group_configs_are_validated_against_broker_bounds() {
    let server = in_memory_server();
    let client = &mut Client::new(&server);
    let invalid = InvalidConfig.code();
    for (resource, name, value, expected) in [
        (GROUP, SESSION, "44999", invalid),
        (GROUP, SESSION, "60001", invalid),
        (GROUP, SESSION, "x", invalid),
        (GROUP, "retention.ms", "1", invalid),
        (GROUP, "share.auto.offset.reset", "by_duration:P1DT2H3.5S", 0),
        (GROUP, "share.auto.offset.reset", "by_duration:P1H", invalid),
        (GROUP, "consumer.assignor.offload.enable", "false", 0),
        (GROUP, "streams.num.standby.replicas", "1", 0),
        (ConfigResource::Group(""), SESSION, "50000", InvalidRequest.code()),
        (ConfigResource::Cluster, "group.consumer.session.timeout.ms", "5000", invalid),
        (ConfigResource::Cluster, "group.consumer.min.session.timeout.ms", "1000", 0),
        (GROUP, SESSION, "5000", invalid),
        (GROUP, SESSION, "6000", 0),
        (ConfigResource::Cluster, "group.consumer.min.session.timeout.ms", "9000", 0),
    ] {
        assert_eq!(
            client.set_config(resource, name, value).await.error_code,
            expected,
            "{name}={value}"
        );
    }
    assert_eq!(server.broker.image().group_settings("g").session_timeout_ms, 9_000);
    assert_eq!(client.reset_config(GROUP, "unknown").await.error_code, 0);
}

#[tokio::test]
async fn share_configs_are_validated_and_follow_broker_defaults() {
    let server = in_memory_server();
    let client = &mut Client::new(&server);
    let settings = || server.broker.image().group_settings("g").share;
    let invalid = InvalidConfig.code();
    for (resource, name, value, expected) in [
        (GROUP, "share.auto.offset.reset", "by_duration:P1DT2H3M4.5S", 0),
        (GROUP, "share.auto.offset.reset", "by_duration:PT-1S", invalid),
        (GROUP, "share.auto.offset.reset", "by_duration:PT1.5H", invalid),
        (GROUP, "share.record.lock.duration.ms", "999", invalid),
        (GROUP, "share.record.lock.duration.ms", "1000", 0),
        (GROUP, "share.delivery.count.limit", "101", invalid),
        (GROUP, "share.heartbeat.interval.ms", "4999", invalid),
        (GROUP, "errors.deadletterqueue.topic.name", "__dlq", invalid),
        (GROUP, "errors.deadletterqueue.topic.name", &"q".repeat(250), invalid),
        (GROUP, "errors.deadletterqueue.topic.name", "dlq.g", 0),
        (ConfigResource::Cluster, "group.share.session.timeout.ms", "5000", invalid),
    ] {
        assert_eq!(
            client.set_config(resource, name, value).await.error_code,
            expected,
            "{name}={value}"
        );
    }
    let before = settings();
    assert_eq!(before.offset_reset, OffsetReset::ByDuration { ms: 93_784_500 });
    assert_eq!(before.dead_letter_topic.as_deref(), Some("dlq.g"));
    assert_eq!((before.lock_duration_ms, before.delivery_limit), (1_000, 5));

    client
        .set_config(ConfigResource::Cluster, "group.share.min.record.lock.duration.ms", "2000")
        .await;
    client.set_config(ConfigResource::Cluster, "group.share.delivery.count.limit", "3").await;
    assert_eq!((settings().lock_duration_ms, settings().delivery_limit), (2_000, 3));
}

#[tokio::test]
async fn group_configs_need_authorization() {
    let client = &mut Client::new(&server_with_super_user("User:admin", true));
    assert_eq!(
        client.set_config(GROUP, SESSION, "50000").await.error_code,
        GroupAuthorizationFailed.code()
    );
}

#[tokio::test]
async fn changed_session_timeout_applies_from_next_heartbeat() {
    let client = &mut Client::new(&in_memory_server());
    let epoch = client.try_consumer_heartbeat("g", "m", 0).await.member_epoch;
    client.set_config(ConfigResource::Cluster, "group.consumer.heartbeat.interval.ms", "1").await;
    client.set_config(ConfigResource::Cluster, "group.consumer.session.timeout.ms", "2").await;
    let plain = consumer_heartbeat_request("g", "m", epoch).with_subscribed_topic_names(None);
    assert_eq!(client.call(&plain, 1).await.heartbeat_interval_ms, 1);
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group_id("g")]);
    let expired = async {
        while client.call(&delete, 2).await.results[0].error_code != 0 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), expired).await.unwrap();
}

#[tokio::test]
async fn broker_configs_limit_sessions_members_and_offset_metadata() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    for (name, value) in [
        ("group.max.session.timeout.ms", "2000000"),
        ("group.min.session.timeout.ms", "2000000"),
        ("group.initial.rebalance.delay.ms", "0"),
        ("group.max.size", "1"),
        ("group.consumer.max.size", "2"),
        ("offset.metadata.max.bytes", "2"),
    ] {
        assert_eq!(client.set_config(ConfigResource::Cluster, name, value).await.error_code, 0);
    }
    for (metadata, expected) in [("éé", 0), ("abc", OffsetMetadataTooLarge.code())] {
        let mut commit = offset_commit_request("g", 1);
        commit.topics[0].partitions[0].committed_metadata = Some(str_bytes(metadata));
        assert_eq!(client.call(&commit, 9).await.topics[0].partitions[0].error_code, expected);
    }
    let full = GroupMaxSizeReached.code();
    for (ms, expected) in [(6_000, InvalidSessionTimeout.code()), (2_000_000, 0), (2_000_000, full)]
    {
        let join = consumer_join_request(b"").with_session_timeout_ms(ms);
        assert_eq!(client.call(&join, 1).await.error_code, expected);
    }
    for (member, expected) in [("a", 0), ("b", 0), ("c", full), ("a", 0)] {
        let join = consumer_heartbeat_request("new", member, 0);
        assert_eq!(client.call(&join, 1).await.error_code, expected);
    }
}

#[tokio::test]
async fn null_values_and_duplicates_are_rejected() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("cleanup.policy", "compact")]).await;
    let topic = ConfigResource::Topic("t");
    let name = "cleanup.policy";
    let mut requests = [0, 2, 3]
        .map(|operation| {
            let mut request = alter_config_request(topic, name, None);
            request.resources[0].configs[0].config_operation = operation;
            request
        })
        .to_vec();
    let [mut same_key, mut same_resource] =
        [(); 2].map(|()| alter_config_request(topic, name, Some("delete")));
    same_key.resources[0].configs.extend_from_within(..);
    same_resource.resources.extend_from_within(..);
    requests.extend([same_key, same_resource]);
    for request in requests {
        let responses = client.call(&request, 1).await.responses;
        assert!(
            responses.iter().all(|response| response.error_code == InvalidRequest.code()),
            "{request:?}"
        );
    }
    for configs in [&[(name, None)][..], &[(name, Some("delete")); 2]] {
        assert_eq!(client.replace_configs(topic, configs).await, InvalidRequest.code());
    }
    assert_eq!(client.describe_configs(ConfigResource::Topic("t")).await[name].value, "compact");
}

#[tokio::test]
async fn long_config_value_is_described_whole() {
    let client = &mut Client::new(&in_memory_server());
    let name = "leader.replication.throttled.replicas";
    let replicas = ["0:1"; 1_000].join(",");
    client.create_topic("t", 1, &[(name, &replicas)]).await;
    assert_eq!(client.describe_configs(ConfigResource::Topic("t")).await[name].value, replicas);
}
