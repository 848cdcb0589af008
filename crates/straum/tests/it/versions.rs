//! Each kind of request in each of its versions. `kafka-protocol` writes the request and reads the response to its last byte. A
//! request that is cut off anywhere is refused before it is decoded.

use std::fmt::Debug;

use crate::common::{ANYONE, Client, batch, group, name, produce, server, text};
use bytes::BytesMut;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::alter_configs_request::{
    AlterConfigsResource as OldResource, AlterableConfig as OldConfig,
};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_topic_partitions_request::{self, Cursor};
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AlterConfigsRequest,
    AlterUserScramCredentialsRequest, ApiKey, ApiVersionsRequest, ConsumerGroupDescribeRequest,
    ConsumerGroupHeartbeatRequest, CreateAclsRequest, CreatePartitionsRequest, CreateTopicsRequest,
    DeleteAclsRequest, DeleteGroupsRequest, DeleteRecordsRequest, DeleteTopicsRequest,
    DescribeAclsRequest, DescribeClientQuotasRequest, DescribeClusterRequest,
    DescribeConfigsRequest, DescribeGroupsRequest, DescribeLogDirsRequest,
    DescribeProducersRequest, DescribeTopicPartitionsRequest, DescribeTransactionsRequest,
    DescribeUserScramCredentialsRequest, EndTxnRequest, FetchRequest, FindCoordinatorRequest,
    GetTelemetrySubscriptionsRequest, HeartbeatRequest, IncrementalAlterConfigsRequest,
    InitProducerIdRequest, JoinGroupRequest, LeaveGroupRequest, ListGroupsRequest,
    ListOffsetsRequest, ListTransactionsRequest, MetadataRequest, OffsetCommitRequest,
    OffsetDeleteRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest, ProducerId,
    SaslAuthenticateRequest, SaslHandshakeRequest, SyncGroupRequest, TransactionalId,
    TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::Request;
use straum::api::{APIS, Api};
use straum::protocol::shape;

/// The key of a request, and the answer to each of its versions.
pub(crate) type Answers = (i16, Vec<String>);

async fn every_version<Q: Request<Response: Debug>>(
    client: &mut Client,
    seen: &mut Vec<Answers>,
    request: impl Fn(i16) -> Q,
) {
    let served = |api: &&Api| api.key as i16 == Q::KEY;
    let Api { versions, flexible, shape, .. } = APIS.iter().find(served).unwrap();
    let mut answers = Vec::new();
    for version in versions.clone() {
        let mut body = BytesMut::new();
        request(version).encode(&mut body, version).unwrap();
        let check = |body: &[u8]| shape::check(body, shape, version, *flexible);
        assert_eq!(check(&body), Ok(()), "{} version {version}", Q::KEY);
        for end in 0..body.len() {
            assert!(check(&body[..end]).is_err(), "{} version {version} cut at {end}", Q::KEY);
        }
        answers.push(format!("{:?}", client.ask(&request(version), version).await));
    }
    seen.push((Q::KEY, answers));
}

#[tokio::test]
async fn every_key_is_served_in_every_version_that_is_advertised() {
    let mut client = Client::new(&server());
    client.create("t", 2, &[]).await;
    let mut seen: Vec<_> =
        every_answer(&mut client).await.into_iter().map(|(key, _)| key).collect();
    seen.sort_unstable();
    let served: Vec<_> = APIS.iter().map(|api| api.key as i16).collect();
    assert_eq!(seen, served);
}

/// The answers to each kind of request in each version.
pub(crate) async fn every_answer(client: &mut Client) -> Vec<Answers> {
    let mut seen = Vec::new();
    records(client, &mut seen).await;
    topics(client, &mut seen).await;
    groups(client, &mut seen).await;
    transactions(client, &mut seen).await;
    security(client, &mut seen).await;
    all_else(client, &mut seen).await;
    seen
}

async fn records(client: &mut Client, seen: &mut Vec<Answers>) {
    every_version(client, seen, |_| {
        produce("t", vec![(0, batch(ANYONE, &[(5, None, "v")])), (7, BytesMut::new().freeze())])
    })
    .await;
    every_version(client, seen, |version| {
        let partition = FetchPartition::default().with_partition(1).with_partition_max_bytes(9);
        let mut topic = FetchTopic::default().with_partitions(vec![partition.clone(), partition]);
        if version < 13 {
            topic.topic = name("t");
        }
        let request = FetchRequest::default().with_max_bytes(99).with_topics(vec![topic]);
        if version < 15 { request.with_replica_id((-1).into()) } else { request }
    })
    .await;
    every_version(client, seen, |_| {
        let times = [-1, -2, -3, 0, 6].map(|time| {
            ListOffsetsPartition::default().with_partition_index(0).with_timestamp(time)
        });
        let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(times.into());
        ListOffsetsRequest::default().with_topics(vec![topic])
    })
    .await;
}

async fn topics(client: &mut Client, seen: &mut Vec<Answers>) {
    every_version(client, seen, |_| {
        let topics = ["t", "auto", "not/valid"]
            .map(|topic| MetadataRequestTopic::default().with_name(Some(name(topic))));
        MetadataRequest::default().with_topics(Some(topics.into()))
    })
    .await;
    every_version(client, seen, |version| {
        let request = FindCoordinatorRequest::default();
        let request = if version < 4 {
            request.with_key(text("g"))
        } else {
            request.with_coordinator_keys(vec![text("g"), text("h")])
        };
        if version == 2 { request.with_key_type(1) } else { request }
    })
    .await;
    every_version(client, seen, |version| {
        let request = ApiVersionsRequest::default();
        if version < 3 { request } else { request.with_client_software_name(text("test")) }
    })
    .await;
    every_version(client, seen, |version| {
        let config = |name, value| {
            CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
        };
        let good = CreatableTopic::default()
            .with_name(name(&format!("new-{version}")))
            .with_num_partitions(2)
            .with_configs(vec![config("retention.ms", "5")]);
        let bad = good.clone().with_name(name(&format!("bad-{version}")));
        let bad = bad.with_configs(vec![config("speed", "9")]);
        CreateTopicsRequest::default().with_topics(vec![good, bad])
    })
    .await;
    every_version(client, seen, |version| {
        let names = ["new-2", "none"];
        if version < 6 {
            DeleteTopicsRequest::default().with_topic_names(names.map(name).into())
        } else {
            let state = |topic| DeleteTopicState::default().with_name(Some(name(topic)));
            DeleteTopicsRequest::default().with_topics(names.map(state).into())
        }
    })
    .await;
    every_version(client, seen, |_| {
        let partition = DeleteRecordsPartition::default().with_offset(-1);
        let topic = DeleteRecordsTopic::default().with_name(name("t"));
        let topic = topic.with_partitions(vec![partition]);
        DeleteRecordsRequest::default().with_topics(vec![topic])
    })
    .await;
}

pub(crate) async fn groups(client: &mut Client, seen: &mut Vec<Answers>) {
    every_version(client, seen, |version| {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(1);
        let partition = partition.with_committed_metadata(Some(text("kept")));
        let topic = OffsetCommitRequestTopic::default().with_name(name("t"));
        let topic = topic.with_partitions(vec![partition.clone(), partition]);
        let request = OffsetCommitRequest::default().with_group_id(group("g"));
        let request = request.with_generation_id_or_member_epoch(-1).with_topics(vec![topic]);
        if version >= 7 { request.with_group_instance_id(None) } else { request }
    })
    .await;
    every_version(client, seen, |version| {
        if version < 8 {
            let topic = OffsetFetchRequestTopic::default().with_name(name("t"));
            let topics = vec![topic.with_partition_indexes(vec![0, 7])];
            let topics = (version < 3).then_some(topics);
            let request = OffsetFetchRequest::default().with_group_id(group("g"));
            return request.with_topics(topics.or_else(|| (version < 2).then(Vec::new)));
        }
        let topic = OffsetFetchRequestTopics::default().with_name(name("t"));
        let asked = OffsetFetchRequestGroup::default().with_group_id(group("g"));
        let some = asked.clone().with_topics(Some(vec![topic.with_partition_indexes(vec![0, 7])]));
        OffsetFetchRequest::default().with_groups(vec![some, asked.with_topics(None)])
    })
    .await;
    every_version(client, seen, |version| {
        let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
        JoinGroupRequest::default()
            .with_group_id(group(&version.to_string()))
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(if version == 0 { -1 } else { 10_000 })
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol.with_metadata(vec![1, 2, 3].into())])
    })
    .await;
    every_version(client, seen, |_| HeartbeatRequest::default().with_group_id(group("g"))).await;
    every_version(client, seen, |version| {
        let request = LeaveGroupRequest::default().with_group_id(group("g"));
        if version < 3 {
            return request.with_member_id(text("m"));
        }
        request.with_members(vec![MemberIdentity::default().with_member_id(text("m"))])
    })
    .await;
    every_version(client, seen, |_| {
        let assignment = SyncGroupRequestAssignment::default().with_member_id(text("m"));
        let assignment = assignment.with_assignment(vec![1, 2].into());
        SyncGroupRequest::default().with_group_id(group("g")).with_assignments(vec![assignment])
    })
    .await;
    every_version(client, seen, |_| {
        DescribeGroupsRequest::default().with_groups(["g", "0", "none"].map(group).into())
    })
    .await;
    every_version(client, seen, |version| {
        let request = ListGroupsRequest::default();
        let request =
            if version < 4 { request } else { request.with_states_filter(vec![text("empty")]) };
        if version < 5 { request } else { request.with_types_filter(vec![text("Classic")]) }
    })
    .await;
    every_version(client, seen, |_| {
        let partition = OffsetDeleteRequestPartition::default();
        let topic = OffsetDeleteRequestTopic::default().with_name(name("t"));
        let topic = topic.with_partitions(vec![partition]);
        OffsetDeleteRequest::default().with_group_id(group("g")).with_topics(vec![topic])
    })
    .await;
    every_version(client, seen, |_| {
        DeleteGroupsRequest::default().with_groups_names(["g", "0", "none"].map(group).into())
    })
    .await;
    every_version(client, seen, |version| {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group("new"))
            .with_member_id(text("m"))
            .with_rebalance_timeout_ms(10_000)
            .with_subscribed_topic_names(Some(vec![name("t")]))
            .with_server_assignor(Some(text("range")))
            .with_topic_partitions(Some(Vec::new()));
        if version < 1 { request } else { request.with_subscribed_topic_regex(Some(text("t.*"))) }
    })
    .await;
    every_version(client, seen, |_| {
        ConsumerGroupDescribeRequest::default().with_group_ids(["new", "none"].map(group).into())
    })
    .await;
}

async fn transactions(client: &mut Client, seen: &mut Vec<Answers>) {
    let id = || TransactionalId(text("a"));
    every_version(client, seen, |_| {
        let topic = AddPartitionsToTxnTopic::default().with_name(name("t"));
        AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0, 7])])
    })
    .await;
    every_version(client, seen, |_| {
        AddOffsetsToTxnRequest::default().with_transactional_id(id()).with_group_id(group("g"))
    })
    .await;
    every_version(client, seen, |_| EndTxnRequest::default().with_transactional_id(id())).await;
    every_version(client, seen, |version| {
        let topic = TxnOffsetCommitRequestTopic::default().with_name(name("t"));
        let topic = topic.with_partitions(vec![TxnOffsetCommitRequestPartition::default()]);
        let request = TxnOffsetCommitRequest::default().with_transactional_id(id());
        let request = request.with_group_id(group("g")).with_topics(vec![topic]);
        if version < 3 { request } else { request.with_member_id(text("m")) }
    })
    .await;
    every_version(client, seen, |_| {
        let topic = TopicRequest::default().with_name(name("t"));
        let topic = topic.with_partition_indexes(vec![0, 7]);
        DescribeProducersRequest::default().with_topics(vec![topic])
    })
    .await;
    every_version(client, seen, |_| {
        DescribeTransactionsRequest::default().with_transactional_ids(vec![id()])
    })
    .await;
    every_version(client, seen, |version| {
        let request = ListTransactionsRequest::default().with_state_filters(vec![text("Ongoing")]);
        let request = request.with_producer_id_filters(vec![ProducerId(7)]);
        if version < 2 { request } else { request.with_transactional_id_pattern(Some(text("a.*"))) }
    })
    .await;
}

async fn security(client: &mut Client, seen: &mut Vec<Answers>) {
    every_version(client, seen, |_| {
        let creation = AclCreation::default().with_resource_type(2).with_resource_name(text("t"));
        let creation = creation.with_principal(text("User:eve")).with_host(text("*"));
        let creation = creation.with_operation(3).with_permission_type(3);
        CreateAclsRequest::default().with_creations(vec![creation])
    })
    .await;
    every_version(client, seen, |_| DescribeAclsRequest::default()).await;
    every_version(client, seen, |_| {
        DeleteAclsRequest::default().with_filters(vec![DeleteAclsFilter::default()])
    })
    .await;
    every_version(client, seen, |_| {
        let user = ComponentData::default().with_entity_type(text("user")).with_match_type(2);
        DescribeClientQuotasRequest::default().with_components(vec![user.with_match(None)])
    })
    .await;
}

async fn all_else(client: &mut Client, seen: &mut Vec<Answers>) {
    every_version(client, seen, |_| InitProducerIdRequest::default().with_transactional_id(None))
        .await;
    every_version(client, seen, |_| {
        let partition = OffsetForLeaderPartition::default().with_partition(1);
        let topic = OffsetForLeaderTopic::default().with_topic(name("t"));
        let topic = topic.with_partitions(vec![partition]);
        OffsetForLeaderEpochRequest::default().with_topics(vec![topic])
    })
    .await;
    every_version(client, seen, |_| {
        let resource = |kind, name| {
            let resource = DescribeConfigsResource::default().with_resource_type(kind);
            resource.with_resource_name(text(name)).with_configuration_keys(None)
        };
        let some = resource(2, "t").with_configuration_keys(Some(vec![text("retention.ms")]));
        let resources = vec![some, resource(4, "1"), resource(2, "none"), resource(9, "t")];
        DescribeConfigsRequest::default().with_resources(resources).with_include_synonyms(true)
    })
    .await;
    every_version(client, seen, |_| {
        let topic = DescribableLogDirTopic::default().with_topic(name("t"));
        DescribeLogDirsRequest::default().with_topics(Some(vec![topic.with_partitions(vec![0, 1])]))
    })
    .await;
    every_version(client, seen, |version| {
        let topic = CreatePartitionsTopic::default().with_name(name("t"));
        let topic = topic.with_count(3 + i32::from(version)).with_assignments(None);
        CreatePartitionsRequest::default().with_topics(vec![topic])
    })
    .await;
    every_version(client, seen, |_| {
        let config = AlterableConfig::default().with_name(text("retention.ms"));
        let resource = AlterConfigsResource::default().with_resource_type(2);
        let resource = resource.with_resource_name(text("t"));
        let resource = resource.with_configs(vec![config.with_value(Some(text("7")))]);
        IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
    })
    .await;
    every_version(client, seen, |_| {
        let config = OldConfig::default().with_name(text("retention.ms"));
        let resource = OldResource::default().with_resource_type(2).with_resource_name(text("t"));
        let resource = resource.with_configs(vec![config.with_value(Some(text("7")))]);
        AlterConfigsRequest::default().with_resources(vec![resource])
    })
    .await;
    every_version(client, seen, |_| {
        let deletion = ScramCredentialDeletion::default().with_name(text("nobody"));
        let new = ScramCredentialUpsertion::default().with_name(text("u")).with_mechanism(1);
        let new = new.with_iterations(4_096).with_salt(b"salt".as_slice().into());
        AlterUserScramCredentialsRequest::default()
            .with_deletions(vec![deletion.with_mechanism(1)])
            .with_upsertions(vec![new.with_salted_password(vec![7; 32].into())])
    })
    .await;
    every_version(client, seen, |_| {
        let user = UserName::default().with_name(text("u"));
        DescribeUserScramCredentialsRequest::default().with_users(Some(vec![user]))
    })
    .await;
    every_version(client, seen, |_| SaslHandshakeRequest::default().with_mechanism(text("PLAIN")))
        .await;
    every_version(client, seen, |_| {
        SaslAuthenticateRequest::default().with_auth_bytes(b"token".as_slice().into())
    })
    .await;
    every_version(client, seen, |_| DescribeClusterRequest::default()).await;
    every_version(client, seen, |_| {
        let cursor = Cursor::default().with_topic_name(name("t")).with_partition_index(1);
        DescribeTopicPartitionsRequest::default()
            .with_topics(vec![
                describe_topic_partitions_request::TopicRequest::default().with_name(name("t")),
            ])
            .with_cursor(Some(cursor))
    })
    .await;
}

/// `docs/kafka.md` has a row for each key, with the versions that are served.
#[test]
fn the_documentation_says_what_is_served() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/kafka.md");
    let page = std::fs::read_to_string(page).unwrap();
    let rows = page.lines().filter_map(|line| {
        let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
        let key: i16 = cells.next()?.parse().ok()?;
        Some((key, cells.next()?.to_owned(), cells.next()?.to_owned()))
    });
    let served = APIS.iter().map(|Api { key, versions, .. }| {
        let versions = format!("{}–{}", versions.start(), versions.end());
        (*key as i16, format!("{key:?}"), versions)
    });
    assert_eq!(rows.collect::<Vec<_>>(), served.collect::<Vec<_>>());
}

#[tokio::test]
async fn a_version_of_api_versions_that_is_not_known_is_answered_with_the_list() {
    let mut client = Client::new(&server());
    // Key 18, version 5, correlation id 7, no client id, no tagged fields; then what only that version knows.
    client.send(b"\0\0\0\x0f\0\x12\0\x05\0\0\0\x07\xff\xff\0????").await;
    let answer = client.receive().await.unwrap();
    assert_eq!(answer[..6], [0, 0, 0, 7, 0, 35]);
    let count = i32::from_be_bytes(answer[6..10].try_into().unwrap());
    assert_eq!(count, i32::try_from(APIS.len()).unwrap());
    assert_eq!(answer.len(), 10 + 6 * APIS.len());
    assert_eq!(answer[10..16], [0, ApiKey::Produce as u8, 0, 0, 0, 12], "Produce from version 0");
}

#[tokio::test]
async fn a_request_that_is_not_served_is_told_so_and_the_connection_goes_on() {
    let mut client = Client::new(&server());
    let told = client.ask(&GetTelemetrySubscriptionsRequest::default(), 0).await;
    assert_eq!(told.error_code, ResponseError::UnsupportedVersion.code());
    let told = client.ask(&FetchRequest::default(), 17).await;
    assert_eq!(told.error_code, ResponseError::UnsupportedVersion.code());
    client.create("t", 1, &[]).await;
}

#[tokio::test]
async fn records_of_old_formats_are_refused_with_an_error_for_each_partition() {
    for (version, rest) in [(0, 0), (1, 4), (2, 12)] {
        let mut client = Client::new(&server());
        let mut request = vec![0, 0, 0, version, 0, 0, 0, 9, 0xff, 0xff];
        request.extend(b"\0\x01\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x05\0\0\0\x02xy");
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send(&request).await;
        let answer = client.receive().await.unwrap();
        let expected = b"\0\0\0\x09\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x05\0\x2b\xff\xff\xff\xff\xff\xff\xff\xff";
        assert_eq!(answer[..expected.len()], expected[..]);
        assert_eq!(answer.len(), expected.len() + rest, "version {version}");
    }
}
