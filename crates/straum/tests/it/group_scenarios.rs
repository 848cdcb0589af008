//! Consumer group scenarios at the protocol level. The `groups` module simulates groups with many
//! members.

use bytes::BytesMut;
use kafka_protocol::error::ResponseError::{self, *};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ConsumerProtocolSubscription,
    DeleteGroupsRequest, DescribeGroupsRequest, FindCoordinatorRequest, HeartbeatRequest,
    JoinGroupResponse, LeaveGroupRequest, OffsetCommitRequest, OffsetDeleteRequest,
    OffsetFetchRequest, SyncGroupRequest, TopicName,
};
use kafka_protocol::protocol::Encodable;
use straum_broker::broker::offset_expiry::ExpirySweep;

use crate::common::{
    Client, CommittedOffset, OnDiskBroker, consumer_heartbeat_request, consumer_join_request,
    group_id, in_memory_server, offset_commit_request, str_bytes, topic_name,
};

fn member_identity(joined: &JoinGroupResponse) -> MemberIdentity {
    MemberIdentity::default().with_member_id(joined.member_id.clone())
}

fn code(error: ResponseError) -> i16 {
    error.code()
}

#[tokio::test]
async fn members_get_an_offset_that_was_copied_from_kafka_without_its_leader_epoch() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut commit = offset_commit_request("g", 5);
    commit.topics[0].partitions[0].committed_leader_epoch = 7;
    assert_eq!(client.call(&commit, 8).await.topics[0].partitions[0].error_code, 0);
    let with_epoch =
        |leader_epoch| CommittedOffset { offset: 5, leader_epoch, metadata: String::new() };
    assert_eq!(client.committed_offset("g").await, with_epoch(7));

    client.consumer_heartbeat("g", "member", 0).await;
    assert_eq!(client.committed_offset("g").await, with_epoch(-1));
}

#[tokio::test]
async fn membership_and_offsets_survive_restart() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 2, &[]).await;
    let joined = broker.client.join_group("g", "", None).await;
    assert_eq!(broker.client.sync_group("g", &joined, b"all").await, "all");
    assert_eq!(broker.client.commit_offset_as("g", Some(&joined), 7).await, 0);
    let before = [CommittedOffset { offset: 7, leader_epoch: 0, metadata: "metadata".into() }];
    assert_eq!(broker.client.committed_offsets("g").await, before);

    broker.restart().await;
    assert_eq!(broker.client.committed_offsets("g").await, before);
    assert_eq!(broker.client.heartbeat("g", &joined, None).await, 0);
    assert_eq!(broker.client.sync_group("g", &joined, b"").await, "all");
    assert_eq!(broker.client.commit_offset_as("g", Some(&joined), 8).await, 0);
    let older = joined;
    let joined = broker.client.join_group("g", &older.member_id, None).await;
    assert_eq!(joined.generation_id, older.generation_id + 1);
    broker.client.sync_group("g", &joined, b"all").await;
    assert_eq!(broker.client.commit_offset_as("g", Some(&older), 8).await, code(IllegalGeneration));
    assert_eq!(
        broker.client.commit_offset_as("g", Some(&joined), 5).await,
        0,
        "offsets may be rewound"
    );
    assert_eq!(broker.client.committed_offsets("g").await[0].offset, 5);
    assert_eq!(
        broker.client.commit_offset_as("g", Some(&joined), -2).await,
        0,
        "kafkajs commits -2 to mean the earliest offset"
    );
    assert_eq!(broker.client.committed_offsets("g").await[0].offset, -2);
}

/// The Java consumer sends its subscription twice, once per assignor.
#[tokio::test]
async fn subscription_to_thousands_of_topics_survives_restart() {
    let mut broker = OnDiskBroker::with_segment_bytes(16 << 20);
    let topics =
        (0..6_000).map(|n| str_bytes(&format!("tenant-{n:05}.orders-of-the-eastern-warehouse")));
    let topics: Vec<_> = topics.collect();
    let mut subscription = BytesMut::from(&b"\0\0"[..]);
    let subscribed = ConsumerProtocolSubscription::default().with_topics(topics.clone());
    subscribed.encode(&mut subscription, 0).unwrap();
    let subscription = subscription.freeze();
    let protocols = ["range", "cooperative-sticky"].map(|name| {
        let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes(name));
        protocol.with_metadata(subscription.clone())
    });
    let request = consumer_join_request(b"").with_protocols(protocols.into());
    let joined = broker.client.call(&request, 1).await;
    broker.client.sync_group("g", &joined, b"all").await;
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("new"))
        .with_member_id(str_bytes("m"))
        .with_rebalance_timeout_ms(10_000)
        .with_topic_partitions(Some(Vec::new()))
        .with_subscribed_topic_names(Some(topics.into_iter().map(TopicName).collect()));
    assert_eq!(broker.client.call(&heartbeat, 1).await.error_code, 0);

    broker.restart().await;
    let described = broker.client.describe_group("g").await.members.remove(0);
    assert_eq!(described.member_id, joined.member_id);
    assert!(described.member_metadata == subscription && described.member_assignment == "all");
    let described = broker.client.describe_consumer_group("new").await.members.remove(0);
    assert_eq!(described.subscribed_topic_names.len(), 6_000);
}

#[tokio::test]
async fn non_member_commits_only_to_empty_group() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    assert_eq!(client.commit_offset_as("g", None, 3).await, 0);
    let joined = client.join_group("g", "", None).await;
    client.sync_group("g", &joined, b"").await;
    assert_eq!(client.commit_offset_as("g", None, 4).await, code(UnknownMemberId));
    let old = joined.clone().with_generation_id(joined.generation_id - 1);
    assert_eq!(client.commit_offset_as("g", Some(&old), 4).await, code(IllegalGeneration));
    assert_eq!(client.committed_offsets("g").await[0].offset, 3);
}

#[tokio::test]
async fn rejoining_static_member_keeps_assignment_and_fences_old_incarnation() {
    let mut client = Client::new(&in_memory_server());
    let first = client.join_group("g", "", Some("i")).await;
    client.sync_group("g", &first, b"mine").await;
    let second = client.join_group("g", "", Some("i")).await;
    assert_eq!(second.generation_id, first.generation_id, "there must be no rebalance");
    assert!(second.skip_assignment);
    assert_ne!(second.member_id, first.member_id);
    assert_eq!(client.sync_group("g", &second, b"").await, "mine");
    assert_eq!(client.heartbeat("g", &first, Some("i")).await, code(FencedInstanceId));
    assert_eq!(client.heartbeat("g", &second, Some("i")).await, 0);
    let by_instance = MemberIdentity::default().with_group_instance_id(Some(str_bytes("i")));
    assert_eq!(
        client.leave_group("g", by_instance).await,
        0,
        "admin tools remove members by instance id"
    );
    assert_eq!(client.heartbeat("g", &second, Some("i")).await, code(UnknownMemberId));
}

#[tokio::test]
async fn only_empty_group_is_deleted_with_its_offsets() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let joined = client.join_group("g", "", None).await;
    client.sync_group("g", &joined, b"").await;
    client.commit_offset_as("g", Some(&joined), 3).await;
    let delete =
        DeleteGroupsRequest::default().with_groups_names(vec![group_id("g"), group_id("none")]);
    let deleted = client.call(&delete, 2).await;
    let codes = [NonEmptyGroup, GroupIdNotFound].map(code);
    assert_eq!([deleted.results[0].error_code, deleted.results[1].error_code], codes);
    // The broker cannot parse this member's subscription, so it must assume that it covers every
    // topic.
    assert_eq!(client.delete_offset("g").await, code(GroupSubscribedToTopic));
    client.leave_group("g", member_identity(&joined)).await;
    assert_eq!(client.call(&delete, 2).await.results[0].error_code, 0);
    assert_eq!(client.committed_offsets("g").await, []);
    assert_eq!(client.list_groups().await, []);
}

#[tokio::test]
async fn offsets_of_many_partitions_are_committed_and_deleted_in_several_jobs() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 2_500, &[]).await;
    let topic = |name, count| {
        let partition = |index| OffsetCommitRequestPartition::default().with_partition_index(index);
        let topic = OffsetCommitRequestTopic::default().with_name(topic_name(name));
        topic.with_partitions((0..count).map(partition).collect())
    };
    let commit = OffsetCommitRequest::default().with_group_id(group_id("g")).with_topics(vec![
        topic("none", 1),
        topic("t", 2_501),
        topic("empty", 0),
    ]);
    let topics = client.call(&commit, 9).await.topics;
    let failed = topics.iter().map(|topic| {
        let failed = topic.partitions.iter().filter(|partition| partition.error_code != 0);
        (topic.partitions.len(), failed.map(|partition| partition.partition_index).collect())
    });
    assert_eq!(failed.collect::<Vec<_>>(), [(1, vec![0]), (2_501, vec![2_500]), (0, vec![])]);
    assert_eq!(client.committed_offsets("g").await.len(), 2_500);

    let long_id = commit.clone().with_group_id(group_id(&"g".repeat(30_000)));
    let rejected = client.call(&long_id, 9).await.topics.remove(1).partitions;
    assert!(rejected.iter().all(|partition| partition.error_code == code(InvalidCommitOffsetSize)));

    // The first slice deletes the last offset, and with it the group.
    let one = commit.with_group_id(group_id("one")).with_topics(vec![topic("t", 1)]);
    client.call(&one, 9).await;
    let partition = |index| OffsetDeleteRequestPartition::default().with_partition_index(index);
    let all = OffsetDeleteRequestTopic::default().with_name(topic_name("t"));
    let all = vec![all.with_partitions((0..2_500).map(partition).collect())];
    let delete = OffsetDeleteRequest::default().with_group_id(group_id("one")).with_topics(all);
    let deleted = client.call(&delete, 0).await.topics.remove(0).partitions;
    assert_eq!(deleted.iter().filter(|partition| partition.error_code == 0).count(), 2_500);

    let ids = ["none", "g", "g", "one"].map(group_id);
    let deleted =
        client.call(&DeleteGroupsRequest::default().with_groups_names(ids.into()), 2).await;
    let codes: Vec<_> = deleted.results.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [code(GroupIdNotFound), 0, code(GroupIdNotFound)]);
    assert_eq!(client.committed_offsets("g").await, []);
}

#[tokio::test]
async fn empty_group_can_switch_protocol() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 2, &[]).await;
    let heartbeat = consumer_heartbeat_request("g", "m", 0);
    let joined = client.join_group("g", "", None).await;
    let rejected = client.call(&heartbeat, 1).await;
    assert_eq!(rejected.error_code, code(GroupIdNotFound));
    assert!(rejected.error_message.unwrap().contains("not consumers"));

    client.leave_group("g", member_identity(&joined)).await;
    let response = client.call(&heartbeat, 1).await;
    assert_eq!(response.error_code, 0);
    assert!(response.member_epoch > joined.generation_id);
    assert_eq!(response.assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
    let rejected = client.join_group("g", "", None).await;
    assert_eq!(rejected.error_code, code(InconsistentGroupProtocol));
}

#[tokio::test]
async fn subscription_with_overstated_version_is_parsed() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    // As `@platformatic/kafka` encodes it: version 1, one topic and null user data, but no
    // `owned_partitions` field.
    let join = consumer_join_request(b"\0\x01\0\0\0\x01\0\x05other\xff\xff\xff\xff");
    let joined = client.call(&join, 1).await;
    client.commit_offset_as("g", Some(&joined), 3).await;
    assert_eq!(client.delete_offset("g").await, 0);
}

#[tokio::test]
async fn unknown_member_does_not_change_group_protocol() {
    let mut client = Client::new(&in_memory_server());
    let joined = client.join_group("g", "", None).await;
    client.sync_group("g", &joined, b"mine").await;
    let heartbeat_request = |epoch| {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("g"))
            .with_member_id(str_bytes("unknown"))
            .with_member_epoch(epoch)
    };
    for epoch in [7, -1] {
        let response = client.call(&heartbeat_request(epoch), 1).await;
        assert_eq!(response.error_code, code(UnknownMemberId));
    }
    assert_eq!(client.heartbeat("g", &joined, None).await, 0);
}

#[tokio::test]
async fn static_member_with_zero_rebalance_timeout_does_not_block_broker() {
    let server = in_memory_server();
    let mut dynamic_client = Client::new(&server);
    let mut static_client = Client::new(&server);
    let alone = static_client.join_group("g", "", Some("i")).await;
    static_client.sync_group("g", &alone, b"").await;
    let rejoin = async {
        while static_client.heartbeat("g", &alone, Some("i")).await == 0 {}
        static_client.join_group("g", &alone.member_id, Some("i")).await
    };
    let (dynamic, first) = tokio::join!(dynamic_client.join_group("g", "", None), rejoin);
    // The leader assigns no partitions.
    tokio::join!(
        dynamic_client.sync_group("g", &dynamic, b""),
        static_client.sync_group("g", &first, b"")
    );
    let zero_timeout = consumer_join_request(b"").with_rebalance_timeout_ms(0);
    let zero_timeout = zero_timeout.with_group_instance_id(Some(str_bytes("i")));
    assert_eq!(static_client.call(&zero_timeout, 9).await.error_code, 0);
    dynamic_client.leave_group("g", member_identity(&dynamic)).await;
    dynamic_client.create_topic("t", 1, &[]).await;
}

#[tokio::test]
async fn admin_commits_to_consumer_protocol_group_only_while_empty() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let states = async |client: &mut Client| {
        let groups = client.list_groups().await;
        groups.iter().map(|group| group.group_state.to_string()).collect::<Vec<_>>()
    };
    client.consumer_heartbeat("g", "m", 0).await;
    assert_eq!(states(&mut client).await, ["Stable"]);
    assert_eq!(client.commit_offset_as("g", None, 3).await, code(UnknownMemberId));
    client.consumer_heartbeat("g", "m", -1).await;
    assert_eq!(states(&mut client).await, ["Empty"]);
    assert_eq!(client.commit_offset_as("g", None, 3).await, 0);
}

#[tokio::test]
async fn classic_member_remains_after_last_consumer_protocol_member_leaves() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    // Version 0, topic `t`, null user data.
    let mut request = consumer_join_request(b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff");
    let joined = client.call(&request, 1).await;
    client.sync_group("g", &joined, b"").await;
    client.consumer_heartbeat("g", "new", 0).await;
    request.member_id = joined.member_id;
    let joined = client.call(&request, 1).await;
    client.consumer_heartbeat("g", "new", -1).await;
    assert_eq!(client.commit_offset_as("g", Some(&joined), 3).await, 0);
    assert_eq!(client.heartbeat("g", &joined, None).await, code(RebalanceInProgress));
}

#[tokio::test]
async fn maximum_length_ids_survive_restart_and_longer_member_id_is_rejected() {
    let mut broker = OnDiskBroker::with_segment_bytes(1 << 20);
    broker.client.create_topic("t", 1, &[]).await;
    let long = "x".repeat(32_767);
    let long_epoch = broker.client.consumer_heartbeat(&long, &long[..32_000], 0).await.member_epoch;
    let too_long = consumer_heartbeat_request(&long, &long, 0);
    assert_eq!(broker.client.call(&too_long, 1).await.error_code, InvalidRequest.code());
    let epoch = broker.client.consumer_heartbeat("g", "m", 0).await.member_epoch;
    broker.restart().await;
    assert_eq!(broker.client.delete_offset("g").await, code(GroupSubscribedToTopic));
    broker.client.consumer_heartbeat("g", "m", epoch).await;
    broker.client.consumer_heartbeat(&long, &long[..32_000], long_epoch).await;
}

/// Kafka 4.4 sends the same response.
#[tokio::test]
async fn find_coordinator_rejects_unknown_key_type() {
    let mut client = Client::new(&in_memory_server());
    let request = FindCoordinatorRequest::default().with_key(str_bytes("g")).with_key_type(5);
    let response = client.call(&request, 3).await;
    assert_eq!(response.error_code, InvalidRequest.code());
    assert_eq!((response.node_id.0, &*response.host, response.port), (-1, "", -1));
}

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn empty_group_id_is_valid_only_for_offsets() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    client.create_topic("t", 1, &[]).await;
    let describe = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id("")]);
    let codes = [
        client.call(&HeartbeatRequest::default(), 4).await.error_code,
        client.call(&SyncGroupRequest::default(), 3).await.error_code,
        client.call(&LeaveGroupRequest::default(), 5).await.error_code,
        client.call(&OffsetDeleteRequest::default(), 0).await.error_code,
        client.call(&describe, 1).await.groups[0].error_code,
    ];
    assert_eq!(codes, [code(InvalidGroupId); 5]);
    assert_eq!(client.at_version(2).commit_offset("", 7).await, 0);

    broker.restart().await;
    let client = &mut broker.client;
    let fetched = client.call(&OffsetFetchRequest::default().with_topics(None), 7).await;
    assert_eq!(fetched.topics[0].partitions[0].committed_offset, 7);
    assert_eq!(client.list_groups().await.len(), 1);
    assert_eq!(client.delete_group("").await, 0);
}

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn errors_depend_on_request_version() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    assert_eq!(client.consumer_heartbeat("new", "m", 0).await.member_epoch, 2);
    client.at_version(9).commit_offset("offsets", 1).await;
    for (group, version, expected) in [
        ("none", 8, code(IllegalGeneration)),
        ("none", 9, code(GroupIdNotFound)),
        ("offsets", 9, code(UnknownMemberId)),
        ("new", 8, code(UnsupportedVersion)),
        ("new", 9, 0),
    ] {
        let commit = offset_commit_request(group, 1).with_member_id(str_bytes("m"));
        let committed = client.call(&commit.with_generation_id_or_member_epoch(2), version).await;
        assert_eq!(committed.topics[0].partitions[0].error_code, expected, "{group} {version}");
    }
    let describe =
        DescribeGroupsRequest::default().with_groups(["none", "new"].map(group_id).into());
    for (version, expected) in [(5, 0), (6, code(GroupIdNotFound))] {
        for group in client.call(&describe, version).await.groups {
            assert_eq!((group.error_code, &*group.group_state), (expected, "Dead"));
        }
    }
    let join =
        consumer_join_request(b"\0\0\0\0\0\0\xff\xff\xff\xff").with_group_id(group_id("new"));
    for (version, protocol) in [(6, Some("")), (7, None)] {
        let first = client.call(&join, version).await;
        assert_eq!(
            (first.error_code, first.protocol_name.as_deref()),
            (code(MemberIdRequired), protocol)
        );
        let join = join.clone().with_member_id(first.member_id);
        assert_eq!(client.call(&join, version).await.error_code, 0);
    }
}

#[tokio::test]
async fn offsets_of_connect_group_cannot_be_deleted_while_it_has_members() {
    let mut client = Client::new(&in_memory_server());
    client.call(&consumer_join_request(b"").with_protocol_type(str_bytes("connect")), 1).await;
    let delete = OffsetDeleteRequest::default().with_group_id(group_id("g"));
    assert_eq!(client.call(&delete, 0).await.error_code, code(NonEmptyGroup));
}

#[tokio::test]
async fn static_member_that_returns_with_other_topics_causes_rebalance() {
    let mut client = Client::new(&in_memory_server());
    let mut generations = Vec::new();
    for subscription in [
        &b"\0\0\0\0\0\x01\0\x01a\xff\xff\xff\xff"[..],
        b"\0\0\0\0\0\x02\0\x01a\0\x01b\xff\xff\xff\xff",
        b"\0\0\0\0\0\x02\0\x01b\0\x01a\0\0\0\x01?",
    ] {
        let join = consumer_join_request(subscription).with_group_instance_id(Some(str_bytes("i")));
        let joined = client.call(&join.with_rebalance_timeout_ms(60_000), 5).await;
        client.sync_group("g", &joined, b"").await;
        generations.push(joined.generation_id);
    }
    assert_eq!(generations, [1, 2, 2], "neither the order nor user data counts");
}

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn admin_removes_departed_static_member_and_empty_group_keeps_its_type() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    client.create_topic("t", 1, &[]).await;
    for (epoch, rack) in [(0, "a"), (2, "b"), (-2, "b")] {
        let request =
            consumer_heartbeat_request("g", "m", epoch).with_rack_id(Some(str_bytes(rack)));
        assert_eq!(
            client.call(&request.with_instance_id(Some(str_bytes("i"))), 1).await.error_code,
            0
        );
    }
    let member = client.describe_consumer_group("g").await.members.remove(0);
    assert_eq!((member.member_epoch, member.rack_id.as_deref()), (-2, Some("b")));
    let by_instance = MemberIdentity::default().with_group_instance_id(Some(str_bytes("i")));
    assert_eq!(client.leave_group("g", by_instance).await, 0);
    assert_eq!(client.commit_offset_as("g", None, 3).await, 0);

    broker.restart().await;
    ExpirySweep::default().run(&broker.server().broker).await;
    let listed = broker.client.list_groups().await.remove(0);
    assert_eq!((&*listed.group_state, &*listed.group_type), ("Empty", "consumer"));
}

/// A subscription to topic `t` in version 3.
const SUBSCRIPTION: &[u8] =
    b"\0\x03\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\0\xff\xff\xff\xff\xff\xff";

/// An assignment of partition 0 of topic `t` in version 3.
const ASSIGNMENT: &[u8] = b"\0\x03\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\xff\xff\xff\xff";

#[tokio::test]
async fn static_member_restarts_with_other_protocol_and_keeps_its_partition() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    client.create_topic("t", 1, &[]).await;
    let instance = Some(str_bytes("i"));
    let join = consumer_join_request(SUBSCRIPTION).with_group_instance_id(instance.clone());
    let old = client.call(&join, 9).await;
    client.sync_group("g", &old, ASSIGNMENT).await;

    let upgrade = consumer_heartbeat_request("g", "m", 0).with_instance_id(instance);
    let upgraded = client.call(&upgrade, 1).await;
    assert_eq!(upgraded.error_code, 0);
    assert_eq!(upgraded.assignment.unwrap().topic_partitions[0].partitions, [0]);
    assert_eq!(client.heartbeat("g", &old, Some("i")).await, code(FencedInstanceId));
    assert_eq!(client.commit_offset_as("g", Some(&old), 1).await, code(UnknownMemberId));
    let second = client.call(&upgrade.clone().with_member_id(str_bytes("other")), 1).await;
    assert_eq!(second.error_code, code(UnreleasedInstanceId));

    let downgraded = client.call(&join, 9).await;
    assert!(downgraded.skip_assignment && downgraded.leader == downgraded.member_id);
    broker.restart().await;
    let client = &mut broker.client;
    assert_eq!(client.sync_group("g", &downgraded, b"").await, ASSIGNMENT);
    assert_eq!(client.heartbeat("g", &downgraded, Some("i")).await, 0);
    let listed = client.list_groups().await.remove(0);
    assert_eq!((&*listed.group_state, &*listed.group_type), ("Stable", "classic"));
    let replaced = client.call(&upgrade.with_member_epoch(upgraded.member_epoch), 1).await;
    assert_eq!(replaced.error_code, code(UnknownMemberId));
}

#[tokio::test]
async fn partitions_of_a_member_whose_id_a_static_member_takes_are_reassigned() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 2, &[]).await;
    let as_instance = |id, epoch| {
        consumer_heartbeat_request("g", id, epoch).with_instance_id(Some(str_bytes("i")))
    };
    let displaced = consumer_heartbeat_request("g", "b", 0);
    for request in [as_instance("a", 0), displaced, as_instance("a", -2)] {
        assert_eq!(client.call(&request, 1).await.error_code, 0);
    }
    let assignment = client.call(&as_instance("b", 0), 1).await.assignment.unwrap();
    assert_eq!(assignment.topic_partitions[0].partitions, [0, 1]);
}

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn static_member_that_has_left_is_fenced_until_it_rejoins() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let request =
        |epoch| consumer_heartbeat_request("g", "m", epoch).with_instance_id(Some(str_bytes("i")));
    let epoch = client.call(&request(0), 1).await.member_epoch;
    let commit = offset_commit_request("g", 1)
        .with_member_id(str_bytes("m"))
        .with_generation_id_or_member_epoch(epoch);
    let fetch = OffsetFetchRequestGroup::default()
        .with_group_id(group_id("g"))
        .with_member_id(Some(str_bytes("m")))
        .with_member_epoch(epoch);
    let fetch = OffsetFetchRequest::default().with_groups(vec![fetch]);
    let fenced = [StaleMemberEpoch, StaleMemberEpoch, FencedMemberEpoch].map(code);
    for (leave_or_join, expected) in [(-2, fenced), (0, [0; 3])] {
        assert_eq!(client.call(&request(leave_or_join), 1).await.error_code, 0);
        let codes = [
            client.call(&commit, 9).await.topics[0].partitions[0].error_code,
            client.call(&fetch, 9).await.groups[0].error_code,
            client.call(&request(epoch), 1).await.error_code,
        ];
        assert_eq!(codes, expected);
    }
}

#[tokio::test]
async fn consumer_group_checks_protocols_of_classic_members() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut join = consumer_join_request(SUBSCRIPTION);
    let joined = client.call(&join, 1).await;
    client.sync_group("g", &joined, ASSIGNMENT).await;
    let epoch = client.consumer_heartbeat("g", "m", 0).await.member_epoch;
    let not_classic = joined.clone().with_member_id(str_bytes("m")).with_generation_id(epoch);
    assert_eq!(client.heartbeat("g", &not_classic, None).await, code(UnknownMemberId));
    let stolen = client.call(&join.clone().with_member_id(str_bytes("m")), 1).await;
    assert_eq!(stolen.error_code, code(UnknownMemberId));
    join.protocols[0].name = str_bytes("other");
    assert_eq!(client.call(&join, 1).await.error_code, code(InconsistentGroupProtocol));
    for (protocol_type, name) in [("connect", "range"), ("consumer", "other")] {
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id("g"))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_protocol_type(Some(str_bytes(protocol_type)))
            .with_protocol_name(Some(str_bytes(name)));
        assert_eq!(client.call(&sync, 5).await.error_code, code(InconsistentGroupProtocol));
    }
    assert_eq!(client.sync_group("g", &joined, b"").await, ASSIGNMENT);
}
