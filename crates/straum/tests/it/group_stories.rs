//! Stories of clients in consumer groups. `groups/` has the simulation of many members.

use crate::common::{Client, OnDisk, group, name, server, text};
use bytes::{Bytes, BytesMut};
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
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ConsumerProtocolSubscription,
    DeleteGroupsRequest, DescribeGroupsRequest, FindCoordinatorRequest, HeartbeatRequest,
    JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, ListGroupsRequest, OffsetCommitRequest,
    OffsetDeleteRequest, OffsetFetchRequest, SyncGroupRequest, TopicName,
};
use kafka_protocol::protocol::{Encodable, StrBytes};

/// A request of a new member to join the group `g`, with this subscription.
fn join_request(subscription: &'static [u8]) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    JoinGroupRequest::default()
        .with_group_id(group("g"))
        .with_session_timeout_ms(6_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol.with_metadata(Bytes::from_static(subscription))])
}

/// Joins with a protocol that all members know. A new member takes the id in the response.
async fn join(client: &mut Client, member: &str, instance: Option<&str>) -> JoinGroupResponse {
    let request = join_request(b"?")
        .with_rebalance_timeout_ms(6_000)
        .with_member_id(text(member))
        .with_group_instance_id(instance.map(text));
    let joined = client.ask(&request, 9).await;
    if joined.error_code != MemberIdRequired.code() {
        return joined;
    }
    client.ask(&request.with_member_id(joined.member_id), 9).await
}

async fn sync(client: &mut Client, joined: &JoinGroupResponse, assignment: &'static [u8]) -> Bytes {
    let assigned = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
    let request = SyncGroupRequest::default()
        .with_group_id(group("g"))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_assignments(vec![assigned.with_assignment(Bytes::from_static(assignment))]);
    let synced = client.ask(&request, 5).await;
    assert_eq!(synced.error_code, 0);
    synced.assignment
}

async fn heartbeat(client: &mut Client, joined: &JoinGroupResponse, instance: Option<&str>) -> i16 {
    let request = HeartbeatRequest::default()
        .with_group_id(group("g"))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_group_instance_id(instance.map(text));
    client.ask(&request, 4).await.error_code
}

/// Removes a member, by its id or by its instance. Returns the error code.
async fn leave(client: &mut Client, member: MemberIdentity) -> i16 {
    let request = LeaveGroupRequest::default().with_group_id(group("g"));
    client.ask(&request.with_members(vec![member]), 5).await.members[0].error_code
}

fn member(joined: &JoinGroupResponse) -> MemberIdentity {
    MemberIdentity::default().with_member_id(joined.member_id.clone())
}

/// Deletes the committed offset of partition 0 of the topic `t`. Returns the error code.
async fn delete_offset(client: &mut Client) -> i16 {
    let partition = OffsetDeleteRequestPartition::default();
    let topic = OffsetDeleteRequestTopic::default().with_name(name("t"));
    let request = OffsetDeleteRequest::default().with_group_id(group("g"));
    let request = request.with_topics(vec![topic.with_partitions(vec![partition])]);
    client.ask(&request, 0).await.topics[0].partitions[0].error_code
}

/// Commits an offset of partition 0 of the topic `t`, as a member or from outside the group.
async fn commit(client: &mut Client, by: Option<&JoinGroupResponse>, offset: i64) -> i16 {
    let partition = OffsetCommitRequestPartition::default()
        .with_committed_offset(offset)
        .with_committed_leader_epoch(0)
        .with_committed_metadata(Some(text("kept")));
    let topic = OffsetCommitRequestTopic::default().with_name(name("t"));
    let request = OffsetCommitRequest::default()
        .with_group_id(group("g"))
        .with_member_id(by.map_or_else(StrBytes::default, |joined| joined.member_id.clone()))
        .with_generation_id_or_member_epoch(by.map_or(-1, |joined| joined.generation_id))
        .with_topics(vec![topic.with_partitions(vec![partition])]);
    client.ask(&request, 9).await.topics[0].partitions[0].error_code
}

/// The offset, leader epoch and text of each partition for which the group has committed an offset.
async fn committed(client: &mut Client) -> Vec<(i64, i32, String)> {
    let asked = OffsetFetchRequestGroup::default().with_group_id(group("g")).with_topics(None);
    let mut fetched = client.ask(&OffsetFetchRequest::default().with_groups(vec![asked]), 9).await;
    let topics = fetched.groups.remove(0).topics.into_iter();
    let partitions = topics.flat_map(|topic| topic.partitions).map(|it| {
        (it.committed_offset, it.committed_leader_epoch, it.metadata.unwrap().to_string())
    });
    partitions.collect()
}

fn code(error: ResponseError) -> i16 {
    error.code()
}

#[tokio::test]
async fn members_notice_nothing_of_a_restart() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 2, &[]).await;
    let joined = join(&mut broker.client, "", None).await;
    assert_eq!(sync(&mut broker.client, &joined, b"all").await, "all");
    assert_eq!(commit(&mut broker.client, Some(&joined), 7).await, 0);
    let before = vec![(7, 0, "kept".to_owned())];
    assert_eq!(committed(&mut broker.client).await, before);

    broker.restart().await;
    assert_eq!(committed(&mut broker.client).await, before);
    assert_eq!(heartbeat(&mut broker.client, &joined, None).await, 0);
    assert_eq!(sync(&mut broker.client, &joined, b"").await, "all");
    assert_eq!(commit(&mut broker.client, Some(&joined), 8).await, 0);
    let older = joined;
    let joined = join(&mut broker.client, &older.member_id, None).await;
    assert_eq!(joined.generation_id, older.generation_id + 1);
    sync(&mut broker.client, &joined, b"all").await;
    assert_eq!(commit(&mut broker.client, Some(&older), 8).await, code(IllegalGeneration));
    assert_eq!(commit(&mut broker.client, Some(&joined), 5).await, 0, "it may go back");
    assert_eq!(committed(&mut broker.client).await[0].0, 5);
    assert_eq!(
        commit(&mut broker.client, Some(&joined), -2).await,
        0,
        "the beginning, for kafkajs"
    );
    assert_eq!(committed(&mut broker.client).await[0].0, -2);
}

/// Java's consumers send their subscription twice: once for each assignor.
#[tokio::test]
async fn members_with_thousands_of_topics_are_taken_and_keep_them_over_a_restart() {
    let mut broker = OnDisk::with_segments(16 << 20);
    let topics =
        (0..6_000).map(|n| text(&format!("tenant-{n:05}.orders-of-the-eastern-warehouse")));
    let topics: Vec<_> = topics.collect();
    let mut subscription = BytesMut::from(&b"\0\0"[..]);
    let subscribed = ConsumerProtocolSubscription::default().with_topics(topics.clone());
    subscribed.encode(&mut subscription, 0).unwrap();
    let subscription = subscription.freeze();
    let protocols = ["range", "cooperative-sticky"].map(|name| {
        let protocol = JoinGroupRequestProtocol::default().with_name(text(name));
        protocol.with_metadata(subscription.clone())
    });
    let request = join_request(b"").with_protocols(protocols.into());
    let joined = broker.client.ask(&request, 1).await;
    sync(&mut broker.client, &joined, b"all").await;
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("new"))
        .with_member_id(text("m"))
        .with_rebalance_timeout_ms(10_000)
        .with_topic_partitions(Some(Vec::new()))
        .with_subscribed_topic_names(Some(topics.into_iter().map(TopicName).collect()));
    assert_eq!(broker.client.ask(&heartbeat, 1).await.error_code, 0);

    broker.restart().await;
    let describe = DescribeGroupsRequest::default().with_groups(vec![group("g")]);
    let described = broker.client.ask(&describe, 5).await.groups.remove(0).members.remove(0);
    assert_eq!(described.member_id, joined.member_id);
    assert!(described.member_metadata == subscription && described.member_assignment == "all");
    let describe = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group("new")]);
    let described = broker.client.ask(&describe, 1).await.groups.remove(0).members.remove(0);
    assert_eq!(described.subscribed_topic_names.len(), 6_000);
}

#[tokio::test]
async fn who_is_no_member_commits_only_while_nobody_is() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    assert_eq!(commit(&mut client, None, 3).await, 0);
    let joined = join(&mut client, "", None).await;
    sync(&mut client, &joined, b"").await;
    assert_eq!(commit(&mut client, None, 4).await, code(UnknownMemberId));
    let old = joined.clone().with_generation_id(joined.generation_id - 1);
    assert_eq!(commit(&mut client, Some(&old), 4).await, code(IllegalGeneration));
    assert_eq!(committed(&mut client).await[0].0, 3);
}

#[tokio::test]
async fn a_static_member_keeps_its_place_and_fences_its_life_before() {
    let mut client = Client::new(&server());
    let first = join(&mut client, "", Some("i")).await;
    sync(&mut client, &first, b"mine").await;
    let second = join(&mut client, "", Some("i")).await;
    assert_eq!(second.generation_id, first.generation_id, "nobody else is disturbed");
    assert!(second.skip_assignment);
    assert_ne!(second.member_id, first.member_id);
    assert_eq!(sync(&mut client, &second, b"").await, "mine");
    assert_eq!(heartbeat(&mut client, &first, Some("i")).await, code(FencedInstanceId));
    assert_eq!(heartbeat(&mut client, &second, Some("i")).await, 0);
    let by_instance = MemberIdentity::default().with_group_instance_id(Some(text("i")));
    assert_eq!(leave(&mut client, by_instance).await, 0, "as a tool removes it");
    assert_eq!(heartbeat(&mut client, &second, Some("i")).await, code(UnknownMemberId));
}

#[tokio::test]
async fn a_group_is_deleted_with_its_offsets_when_its_members_have_left() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let joined = join(&mut client, "", None).await;
    sync(&mut client, &joined, b"").await;
    commit(&mut client, Some(&joined), 3).await;
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group("g"), group("none")]);
    let deleted = client.ask(&delete, 2).await;
    let codes = [NonEmptyGroup, GroupIdNotFound].map(code);
    assert_eq!([deleted.results[0].error_code, deleted.results[1].error_code], codes);
    // The broker cannot read the subscription of this member, which may be for every topic.
    assert_eq!(delete_offset(&mut client).await, code(GroupSubscribedToTopic));
    leave(&mut client, member(&joined)).await;
    assert_eq!(client.ask(&delete, 2).await.results[0].error_code, 0);
    assert_eq!(committed(&mut client).await, []);
    assert_eq!(client.ask(&ListGroupsRequest::default(), 5).await.groups, []);
}

#[tokio::test]
async fn a_group_changes_its_protocol_when_nobody_is_in_it() {
    let mut client = Client::new(&server());
    client.create("t", 2, &[]).await;
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("g"))
        .with_member_id(text("m"))
        .with_rebalance_timeout_ms(10_000)
        .with_subscribed_topic_names(Some(vec![name("t")]))
        .with_topic_partitions(Some(Vec::new()));
    let joined = join(&mut client, "", None).await;
    let refused = client.ask(&heartbeat, 1).await;
    assert_eq!(refused.error_code, code(GroupIdNotFound));
    assert!(refused.error_message.unwrap().contains("no consumers"));

    leave(&mut client, member(&joined)).await;
    let heard = client.ask(&heartbeat, 1).await;
    assert_eq!(heard.error_code, 0);
    assert!(heard.member_epoch > joined.generation_id);
    assert_eq!(heard.assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
    let refused = join(&mut client, "", None).await;
    assert_eq!(refused.error_code, code(InconsistentGroupProtocol));
}

#[tokio::test]
async fn a_subscription_with_a_later_version_in_front_of_it_is_understood() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    // As @platformatic/kafka writes it: version 1, one topic and no more bytes, but no partitions that it owns.
    let join = join_request(b"\0\x01\0\0\0\x01\0\x05other\xff\xff\xff\xff");
    let joined = client.ask(&join, 1).await;
    commit(&mut client, Some(&joined), 3).await;
    assert_eq!(delete_offset(&mut client).await, 0);
}

#[tokio::test]
async fn a_stranger_does_not_change_the_protocol_of_a_group() {
    let mut client = Client::new(&server());
    let joined = join(&mut client, "", None).await;
    sync(&mut client, &joined, b"mine").await;
    let heartbeat_of = |epoch| {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group("g"))
            .with_member_id(text("stranger"))
            .with_member_epoch(epoch)
    };
    for epoch in [7, -1] {
        let told = client.ask(&heartbeat_of(epoch), 1).await;
        assert_eq!(told.error_code, code(UnknownMemberId));
    }
    assert_eq!(heartbeat(&mut client, &joined, None).await, 0);
}

#[tokio::test]
async fn a_static_member_that_has_no_patience_holds_nobody_up() {
    let server = server();
    let (mut one, mut other) = (Client::new(&server), Client::new(&server));
    let (dynamic, first) = tokio::join!(join(&mut one, "", None), join(&mut other, "", Some("i")));
    // The leader assigns no partitions.
    tokio::join!(sync(&mut one, &dynamic, b""), sync(&mut other, &first, b""));
    let impatient = join_request(b"").with_rebalance_timeout_ms(0);
    let impatient = impatient.with_group_instance_id(Some(text("i")));
    assert_eq!(other.ask(&impatient, 9).await.error_code, 0);
    leave(&mut one, member(&dynamic)).await;
    one.create("t", 1, &[]).await;
}

/// Sends a heartbeat of the new protocol, with which a member joins, stays or leaves. Returns its epoch.
async fn consume(client: &mut Client, group_id: &str, member: &str, epoch: i32) -> i32 {
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group(group_id))
        .with_member_id(text(member))
        .with_member_epoch(epoch)
        .with_rebalance_timeout_ms(10_000)
        .with_subscribed_topic_names(Some(vec![name("t")]))
        .with_topic_partitions(Some(Vec::new()));
    let heard = client.ask(&request, 1).await;
    assert_eq!(heard.error_code, 0, "{heard:?}");
    heard.member_epoch
}

#[tokio::test]
async fn a_tool_moves_the_offsets_of_a_group_of_the_new_protocol_only_while_it_is_empty() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let states = async |client: &mut Client| {
        let groups = client.ask(&ListGroupsRequest::default(), 5).await.groups;
        groups.iter().map(|group| group.group_state.to_string()).collect::<Vec<_>>()
    };
    consume(&mut client, "g", "m", 0).await;
    assert_eq!(states(&mut client).await, ["Stable"]);
    assert_eq!(commit(&mut client, None, 3).await, code(UnknownMemberId));
    consume(&mut client, "g", "m", -1).await;
    assert_eq!(states(&mut client).await, ["Empty"]);
    assert_eq!(commit(&mut client, None, 3).await, 0);
}

#[tokio::test]
async fn a_member_stays_when_the_last_one_of_the_new_protocol_has_left() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    // Version 0, the topic `t`, and no more.
    let mut request = join_request(b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff");
    let joined = client.ask(&request, 1).await;
    sync(&mut client, &joined, b"").await;
    consume(&mut client, "g", "new", 0).await;
    request.member_id = joined.member_id;
    let joined = client.ask(&request, 1).await;
    consume(&mut client, "g", "new", -1).await;
    assert_eq!(commit(&mut client, Some(&joined), 3).await, 0);
    assert_eq!(heartbeat(&mut client, &joined, None).await, code(RebalanceInProgress));
}

#[tokio::test]
async fn the_longest_ids_survive_a_restart_and_a_longer_member_id_is_rejected() {
    let mut broker = OnDisk::with_segments(1 << 20);
    broker.client.create("t", 1, &[]).await;
    let long = "x".repeat(32_767);
    let long_epoch = consume(&mut broker.client, &long, &long[..32_000], 0).await;
    let too_long = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group(&long))
        .with_member_id(text(&long))
        .with_rebalance_timeout_ms(10_000)
        .with_subscribed_topic_names(Some(vec![name("t")]))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(broker.client.ask(&too_long, 1).await.error_code, InvalidRequest.code());
    let epoch = consume(&mut broker.client, "g", "m", 0).await;
    broker.restart().await;
    assert_eq!(delete_offset(&mut broker.client).await, code(GroupSubscribedToTopic));
    consume(&mut broker.client, "g", "m", epoch).await;
    consume(&mut broker.client, &long, &long[..32_000], long_epoch).await;
}

/// Kafka 4.4 answers so, too.
#[tokio::test]
async fn nobody_coordinates_what_is_neither_a_group_nor_a_transaction() {
    let mut client = Client::new(&server());
    let request = FindCoordinatorRequest::default().with_key(text("g")).with_key_type(5);
    let found = client.ask(&request, 3).await;
    assert_eq!(found.error_code, InvalidRequest.code());
    assert_eq!((found.node_id.0, &*found.host, found.port), (-1, "", -1));
}
