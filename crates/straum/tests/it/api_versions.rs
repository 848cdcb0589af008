//! Sends every API in every supported version. `kafka-protocol` encodes the request and must
//! consume the whole response. Every truncated request must be rejected before it is decoded.

use std::fmt::Debug;

use bytes::BytesMut;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::alter_configs_request::{
    AlterConfigsResource as LegacyResource, AlterableConfig as LegacyConfig,
};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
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
    SaslAuthenticateRequest, SaslHandshakeRequest, ShareGroupDescribeRequest, SyncGroupRequest,
    TransactionalId, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::{Encodable, Request};
use straum_broker::api::{APIS, ApiSpec};
use straum_protocol::acl::Operation;
use straum_protocol::{schema, schemas};

use crate::common::{
    ADMIN, Client, EVE, NON_IDEMPOTENT, alter_quotas_request, alter_share_offsets_request, any_acl,
    api_versions_request, batch, delete_share_offsets_request, describe_quorum_request,
    describe_share_offsets_request, elect_leaders_request, group_id, in_memory_server,
    produce_request, reassign_request, server_with_super_user, share_heartbeat_request, str_bytes,
    topic_name, topic_resource, update_feature_request, write_marker_request,
};

/// An API key and the debug-formatted response for each of its versions.
pub(crate) type ApiResponses = (i16, Vec<String>);

async fn send_all_versions<Q: Request<Response: Debug>>(
    client: &mut Client,
    results: &mut Vec<ApiResponses>,
    request: impl Fn(i16) -> Q,
) {
    let served = |api: &&ApiSpec| api.key as i16 == Q::KEY;
    let ApiSpec { versions, first_flexible_version, schema, .. } =
        APIS.iter().find(served).unwrap();
    let mut responses = Vec::new();
    for version in versions.clone() {
        let mut body = BytesMut::new();
        request(version).encode(&mut body, version).unwrap();
        let check = |body: &[u8]| schema::validate(body, schema, version, *first_flexible_version);
        assert_eq!(check(&body).err(), None, "{} version {version}", Q::KEY);
        for end in 0..body.len() {
            assert!(
                check(&body[..end]).is_err(),
                "{} version {version} truncated at {end}",
                Q::KEY
            );
        }
        responses.push(format!("{:?}", client.call(&request(version), version).await));
    }
    results.push((Q::KEY, responses));
}

#[tokio::test]
async fn every_advertised_api_version_is_served() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 2, &[]).await;
    let mut tested: Vec<_> =
        send_all_apis(&mut client).await.into_iter().map(|(key, _)| key).collect();
    tested.sort_unstable();
    let served: Vec<_> = APIS.iter().map(|api| api.key as i16).collect();
    assert_eq!(tested, served);
}

/// The APIs in which Apache Kafka 4.4 sends an empty error message where the others have null.
const APIS_WITH_EMPTY_MESSAGE: [ApiKey; 8] = [
    ApiKey::CreateAcls,
    ApiKey::DescribeAcls,
    ApiKey::DescribeClientQuotas,
    ApiKey::DescribeConfigs,
    ApiKey::DescribeQuorum,
    ApiKey::DescribeUserScramCredentials,
    ApiKey::FindCoordinator,
    ApiKey::SaslAuthenticate,
];

/// Checks the newest versions, because the decoder fills in the fields that a version lacks.
#[tokio::test]
async fn absent_strings_are_null_or_empty_as_in_kafka() {
    let server = server_with_super_user(ADMIN, true);
    let mut admin = Client::authenticated_as(&server, ADMIN);
    admin.create_topic("t", 2, &[]).await;
    for (key, responses) in send_all_apis(&mut admin).await {
        let is_empty = APIS_WITH_EMPTY_MESSAGE.iter().any(|api| *api as i16 == key);
        let wrong = if is_empty { "error_message: None" } else { r#"error_message: Some("")"# };
        let newest = responses.last().unwrap();
        assert!(!newest.contains(wrong), "{newest}");
        assert!(!newest.contains(r#"documentation: Some("")"#), "{newest}");
    }

    admin.allow(EVE, Operation::Read, topic_resource("t")).await;
    let deleted = admin.call(&DeleteAclsRequest::default().with_filters(vec![any_acl()]), 3).await;
    assert_eq!(deleted.filter_results[0].matching_acls[0].error_message, None);
    let mut eve = Client::authenticated_as(&server, EVE);
    let denied = eve.call(&DescribeUserScramCredentialsRequest::default(), 0).await;
    assert_eq!(denied.error_message, None);
}

/// Sends every API in every version and returns the responses.
pub(crate) async fn send_all_apis(client: &mut Client) -> Vec<ApiResponses> {
    let mut results = Vec::new();
    send_record_apis(client, &mut results).await;
    send_topic_apis(client, &mut results).await;
    send_group_apis(client, &mut results).await;
    send_share_group_apis(client, &mut results).await;
    send_transaction_apis(client, &mut results).await;
    send_security_apis(client, &mut results).await;
    send_cluster_apis(client, &mut results).await;
    send_other_apis(client, &mut results).await;
    results
}

async fn send_record_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |version| {
        produce_request(
            if version < 13 { "t" } else { "" },
            vec![(0, batch(NON_IDEMPOTENT, &[(5, None, "v")])), (7, BytesMut::new().freeze())],
        )
    })
    .await;
    send_all_versions(client, results, |version| {
        let partition = FetchPartition::default().with_partition(1).with_partition_max_bytes(9);
        let mut topic = FetchTopic::default().with_partitions(vec![partition.clone(), partition]);
        if version < 13 {
            topic.topic = topic_name("t");
        }
        let request = FetchRequest::default().with_max_bytes(99).with_topics(vec![topic]);
        if version < 15 { request.with_replica_id((-1).into()) } else { request }
    })
    .await;
    send_all_versions(client, results, |_| {
        let times = [-1, -2, -3, 0, 6].map(|time| {
            ListOffsetsPartition::default().with_partition_index(0).with_timestamp(time)
        });
        let topic =
            ListOffsetsTopic::default().with_name(topic_name("t")).with_partitions(times.into());
        ListOffsetsRequest::default().with_topics(vec![topic])
    })
    .await;
}

async fn send_topic_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |_| {
        let topics = ["t", "auto", "not/valid"]
            .map(|topic| MetadataRequestTopic::default().with_name(Some(topic_name(topic))));
        MetadataRequest::default().with_topics(Some(topics.into()))
    })
    .await;
    send_all_versions(client, results, |version| {
        let request = FindCoordinatorRequest::default();
        let request = if version < 4 {
            request.with_key(str_bytes("g"))
        } else {
            request.with_coordinator_keys(vec![str_bytes("g"), str_bytes("h")])
        };
        if version == 2 { request.with_key_type(1) } else { request }
    })
    .await;
    send_all_versions(client, results, |version| {
        if version < 3 { ApiVersionsRequest::default() } else { api_versions_request("test", "1") }
    })
    .await;
    send_all_versions(client, results, |version| {
        let config = |name, value| {
            CreatableTopicConfig::default()
                .with_name(str_bytes(name))
                .with_value(Some(str_bytes(value)))
        };
        let good = CreatableTopic::default()
            .with_name(topic_name(&format!("new-{version}")))
            .with_num_partitions(2)
            .with_replication_factor(-1)
            .with_configs(vec![config("retention.ms", "5")]);
        let bad = good.clone().with_name(topic_name(&format!("bad-{version}")));
        let bad = bad.with_configs(vec![config("speed", "9")]);
        CreateTopicsRequest::default().with_topics(vec![good, bad])
    })
    .await;
    send_all_versions(client, results, |version| {
        let names = ["new-2", "none"];
        if version < 6 {
            DeleteTopicsRequest::default().with_topic_names(names.map(topic_name).into())
        } else {
            let state = |topic| DeleteTopicState::default().with_name(Some(topic_name(topic)));
            DeleteTopicsRequest::default().with_topics(names.map(state).into())
        }
    })
    .await;
    send_all_versions(client, results, |_| {
        let partition = DeleteRecordsPartition::default().with_offset(-1);
        let topic = DeleteRecordsTopic::default().with_name(topic_name("t"));
        let topic = topic.with_partitions(vec![partition]);
        DeleteRecordsRequest::default().with_topics(vec![topic])
    })
    .await;
}

pub(crate) async fn send_group_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |version| {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(1);
        let partition = partition.with_committed_metadata(Some(str_bytes("metadata")));
        let topic = OffsetCommitRequestTopic::default().with_name(topic_name("t"));
        let topic = topic.with_partitions(vec![partition.clone(), partition]);
        let request = OffsetCommitRequest::default().with_group_id(group_id("g"));
        let request = request.with_generation_id_or_member_epoch(-1).with_topics(vec![topic]);
        if version >= 7 { request.with_group_instance_id(None) } else { request }
    })
    .await;
    send_all_versions(client, results, |version| {
        if version < 8 {
            let topic = OffsetFetchRequestTopic::default().with_name(topic_name("t"));
            let topics = vec![topic.with_partition_indexes(vec![0, 7])];
            let topics = (version < 3).then_some(topics);
            let request = OffsetFetchRequest::default().with_group_id(group_id("g"));
            return request.with_topics(topics.or_else(|| (version < 2).then(Vec::new)));
        }
        let topic = OffsetFetchRequestTopics::default().with_name(topic_name("t"));
        let group_request = OffsetFetchRequestGroup::default().with_group_id(group_id("g"));
        let selected =
            group_request.clone().with_topics(Some(vec![topic.with_partition_indexes(vec![0, 7])]));
        OffsetFetchRequest::default().with_groups(vec![selected, group_request.with_topics(None)])
    })
    .await;
    send_all_versions(client, results, |version| {
        let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
        JoinGroupRequest::default()
            .with_group_id(group_id(&version.to_string()))
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(if version == 0 { -1 } else { 10_000 })
            .with_protocol_type(str_bytes("consumer"))
            .with_protocols(vec![protocol.with_metadata(vec![1, 2, 3].into())])
    })
    .await;
    send_all_versions(client, results, |_| {
        HeartbeatRequest::default().with_group_id(group_id("g"))
    })
    .await;
    send_all_versions(client, results, |version| {
        let request = LeaveGroupRequest::default().with_group_id(group_id("g"));
        if version < 3 {
            return request.with_member_id(str_bytes("m"));
        }
        request.with_members(vec![MemberIdentity::default().with_member_id(str_bytes("m"))])
    })
    .await;
    send_all_versions(client, results, |_| {
        let assignment = SyncGroupRequestAssignment::default().with_member_id(str_bytes("m"));
        let assignment = assignment.with_assignment(vec![1, 2].into());
        SyncGroupRequest::default().with_group_id(group_id("g")).with_assignments(vec![assignment])
    })
    .await;
    send_all_versions(client, results, |_| {
        DescribeGroupsRequest::default().with_groups(["g", "0", "none"].map(group_id).into())
    })
    .await;
    send_all_versions(client, results, |version| {
        let request = ListGroupsRequest::default();
        let request = if version < 4 {
            request
        } else {
            request.with_states_filter(vec![str_bytes("empty")])
        };
        if version < 5 { request } else { request.with_types_filter(vec![str_bytes("Classic")]) }
    })
    .await;
    send_all_versions(client, results, |_| {
        let partition = OffsetDeleteRequestPartition::default();
        let topic = OffsetDeleteRequestTopic::default().with_name(topic_name("t"));
        let topic = topic.with_partitions(vec![partition]);
        OffsetDeleteRequest::default().with_group_id(group_id("g")).with_topics(vec![topic])
    })
    .await;
    send_all_versions(client, results, |_| {
        DeleteGroupsRequest::default().with_groups_names(["g", "0", "none"].map(group_id).into())
    })
    .await;
    send_all_versions(client, results, |version| {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("new"))
            .with_member_id(str_bytes("m"))
            .with_rebalance_timeout_ms(10_000)
            .with_subscribed_topic_names(Some(vec![topic_name("t")]))
            .with_server_assignor(Some(str_bytes("range")))
            .with_topic_partitions(Some(Vec::new()));
        if version < 1 {
            request
        } else {
            request.with_subscribed_topic_regex(Some(str_bytes("t.*")))
        }
    })
    .await;
    send_all_versions(client, results, |_| {
        ConsumerGroupDescribeRequest::default().with_group_ids(["new", "none"].map(group_id).into())
    })
    .await;
}

async fn send_share_group_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |_| share_heartbeat_request("queue", "m", 0)).await;
    send_all_versions(client, results, |_| {
        ShareGroupDescribeRequest::default().with_group_ids(["queue", "none"].map(group_id).into())
    })
    .await;
    send_all_versions(client, results, |_| {
        use kafka_protocol::messages::share_fetch_request::{
            FetchPartition, FetchTopic, ForgottenTopic,
        };
        kafka_protocol::messages::ShareFetchRequest::default()
            .with_group_id(Some(group_id("queue")))
            .with_member_id(Some(str_bytes("m")))
            .with_topics(vec![
                FetchTopic::default().with_partitions(vec![FetchPartition::default()]),
            ])
            .with_forgotten_topics_data(vec![ForgottenTopic::default().with_partitions(vec![7])])
    })
    .await;
    send_all_versions(client, results, |_| {
        use kafka_protocol::messages::share_acknowledge_request::{
            AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
        };
        let batch =
            AcknowledgementBatch::default().with_last_offset(1).with_acknowledge_types(vec![1, 2]);
        let partition = AcknowledgePartition::default().with_acknowledgement_batches(vec![batch]);
        kafka_protocol::messages::ShareAcknowledgeRequest::default()
            .with_group_id(Some(group_id("queue")))
            .with_member_id(Some(str_bytes("m")))
            .with_share_session_epoch(-1)
            .with_topics(vec![AcknowledgeTopic::default().with_partitions(vec![partition])])
    })
    .await;
    send_all_versions(client, results, |_| alter_share_offsets_request("idle", &[(0, 0), (7, 0)]))
        .await;
    send_all_versions(client, results, |_| describe_share_offsets_request("idle", Some(&[0, 7])))
        .await;
    send_all_versions(client, results, |_| delete_share_offsets_request("idle")).await;
}

async fn send_transaction_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    let id = || TransactionalId(str_bytes("a"));
    send_all_versions(client, results, |_| {
        let topic = AddPartitionsToTxnTopic::default().with_name(topic_name("t"));
        AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0, 7])])
    })
    .await;
    send_all_versions(client, results, |_| {
        AddOffsetsToTxnRequest::default().with_transactional_id(id()).with_group_id(group_id("g"))
    })
    .await;
    send_all_versions(client, results, |_| EndTxnRequest::default().with_transactional_id(id()))
        .await;
    send_all_versions(client, results, |version| {
        let topic = TxnOffsetCommitRequestTopic::default().with_name(topic_name("t"));
        let topic = topic.with_partitions(vec![TxnOffsetCommitRequestPartition::default()]);
        let request = TxnOffsetCommitRequest::default().with_transactional_id(id());
        let request = request.with_group_id(group_id("g")).with_topics(vec![topic]);
        if version < 3 { request } else { request.with_member_id(str_bytes("m")) }
    })
    .await;
    send_all_versions(client, results, |_| {
        let topic = TopicRequest::default().with_name(topic_name("t"));
        let topic = topic.with_partition_indexes(vec![0, 7]);
        DescribeProducersRequest::default().with_topics(vec![topic])
    })
    .await;
    send_all_versions(client, results, |_| {
        DescribeTransactionsRequest::default().with_transactional_ids(vec![id()])
    })
    .await;
    send_all_versions(client, results, |version| {
        let request =
            ListTransactionsRequest::default().with_state_filters(vec![str_bytes("Ongoing")]);
        let request = request.with_producer_id_filters(vec![ProducerId(7)]);
        if version < 2 {
            request
        } else {
            request.with_transactional_id_pattern(Some(str_bytes("a.*")))
        }
    })
    .await;
}

async fn send_security_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |_| {
        let creation =
            AclCreation::default().with_resource_type(2).with_resource_name(str_bytes("t"));
        let creation = creation.with_principal(str_bytes("User:eve")).with_host(str_bytes("*"));
        let creation = creation.with_operation(3).with_permission_type(3);
        CreateAclsRequest::default().with_creations(vec![creation])
    })
    .await;
    send_all_versions(client, results, |_| DescribeAclsRequest::default()).await;
    send_all_versions(client, results, |_| {
        DeleteAclsRequest::default().with_filters(vec![any_acl()])
    })
    .await;
    send_all_versions(client, results, |_| {
        let user = ComponentData::default().with_entity_type(str_bytes("user")).with_match_type(2);
        DescribeClientQuotasRequest::default().with_components(vec![user.with_match(None)])
    })
    .await;
    send_all_versions(client, results, |_| {
        alter_quotas_request(&[("user", Some("eve"))], &[("producer_byte_rate", Some(1e9))])
    })
    .await;
}

async fn send_cluster_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    use kafka_protocol::messages::{
        AlterReplicaLogDirsRequest, CreateDelegationTokenRequest, DescribeDelegationTokenRequest,
        ExpireDelegationTokenRequest, ListConfigResourcesRequest,
        ListPartitionReassignmentsRequest, RenewDelegationTokenRequest, UnregisterBrokerRequest,
        alter_replica_log_dirs_request,
    };

    send_all_versions(client, results, |_| write_marker_request(ProducerId(7), 0, false)).await;
    send_all_versions(client, results, |_| {
        let topic = alter_replica_log_dirs_request::AlterReplicaLogDirTopic::default();
        let topic = topic.with_name(topic_name("t")).with_partitions(vec![0, 7]);
        let dir = alter_replica_log_dirs_request::AlterReplicaLogDir::default();
        AlterReplicaLogDirsRequest::default().with_dirs(vec![dir.with_topics(vec![topic])])
    })
    .await;
    send_all_versions(client, results, |_| CreateDelegationTokenRequest::default()).await;
    send_all_versions(client, results, |_| RenewDelegationTokenRequest::default()).await;
    send_all_versions(client, results, |_| ExpireDelegationTokenRequest::default()).await;
    send_all_versions(client, results, |_| DescribeDelegationTokenRequest::default()).await;
    send_all_versions(client, results, |_| elect_leaders_request(&[0, 7])).await;
    send_all_versions(client, results, |_| reassign_request(&[(0, Some(&[1])), (7, None)])).await;
    send_all_versions(client, results, |_| ListPartitionReassignmentsRequest::default()).await;
    send_all_versions(client, results, |_| describe_quorum_request("__cluster_metadata")).await;
    send_all_versions(client, results, |_| update_feature_request("transaction.version", 2)).await;
    send_all_versions(client, results, |_| ListConfigResourcesRequest::default()).await;
    send_all_versions(client, results, |_| UnregisterBrokerRequest::default()).await;
}

async fn send_other_apis(client: &mut Client, results: &mut Vec<ApiResponses>) {
    send_all_versions(client, results, |_| {
        InitProducerIdRequest::default().with_transactional_id(None)
    })
    .await;
    send_all_versions(client, results, |_| {
        let partition = OffsetForLeaderPartition::default().with_partition(1);
        let topic = OffsetForLeaderTopic::default().with_topic(topic_name("t"));
        let topic = topic.with_partitions(vec![partition]);
        OffsetForLeaderEpochRequest::default().with_topics(vec![topic])
    })
    .await;
    send_all_versions(client, results, |_| {
        let resource = |kind, name| {
            let resource = DescribeConfigsResource::default().with_resource_type(kind);
            resource.with_resource_name(str_bytes(name)).with_configuration_keys(None)
        };
        let selected =
            resource(2, "t").with_configuration_keys(Some(vec![str_bytes("retention.ms")]));
        let resources = vec![selected, resource(4, "1"), resource(2, "none"), resource(9, "t")];
        DescribeConfigsRequest::default().with_resources(resources).with_include_synonyms(true)
    })
    .await;
    send_all_versions(client, results, |_| {
        let topic = DescribableLogDirTopic::default().with_topic(topic_name("t"));
        DescribeLogDirsRequest::default().with_topics(Some(vec![topic.with_partitions(vec![0, 1])]))
    })
    .await;
    send_all_versions(client, results, |version| {
        let topic = CreatePartitionsTopic::default().with_name(topic_name("t"));
        let topic = topic.with_count(3 + i32::from(version)).with_assignments(None);
        CreatePartitionsRequest::default().with_topics(vec![topic])
    })
    .await;
    send_all_versions(client, results, |_| {
        let config = AlterableConfig::default().with_name(str_bytes("retention.ms"));
        let resource = AlterConfigsResource::default().with_resource_type(2);
        let resource = resource.with_resource_name(str_bytes("t"));
        let resource = resource.with_configs(vec![config.with_value(Some(str_bytes("7")))]);
        IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
    })
    .await;
    send_all_versions(client, results, |_| {
        let config = LegacyConfig::default().with_name(str_bytes("retention.ms"));
        let resource =
            LegacyResource::default().with_resource_type(2).with_resource_name(str_bytes("t"));
        let resource = resource.with_configs(vec![config.with_value(Some(str_bytes("7")))]);
        AlterConfigsRequest::default().with_resources(vec![resource])
    })
    .await;
    send_all_versions(client, results, |_| {
        let deletion = ScramCredentialDeletion::default().with_name(str_bytes("unknown"));
        let upsertion =
            ScramCredentialUpsertion::default().with_name(str_bytes("u")).with_mechanism(1);
        let upsertion = upsertion.with_iterations(4_096).with_salt(b"salt".as_slice().into());
        AlterUserScramCredentialsRequest::default()
            .with_deletions(vec![deletion.with_mechanism(1)])
            .with_upsertions(vec![upsertion.with_salted_password(vec![7; 32].into())])
    })
    .await;
    send_all_versions(client, results, |_| {
        let user = UserName::default().with_name(str_bytes("u"));
        DescribeUserScramCredentialsRequest::default().with_users(Some(vec![user]))
    })
    .await;
    send_all_versions(client, results, |_| {
        SaslHandshakeRequest::default().with_mechanism(str_bytes("PLAIN"))
    })
    .await;
    send_all_versions(client, results, |_| {
        SaslAuthenticateRequest::default().with_auth_bytes(b"token".as_slice().into())
    })
    .await;
    send_all_versions(client, results, |_| DescribeClusterRequest::default()).await;
    send_all_versions(client, results, |_| {
        let cursor = Cursor::default().with_topic_name(topic_name("t")).with_partition_index(1);
        DescribeTopicPartitionsRequest::default()
            .with_topics(vec![
                describe_topic_partitions_request::TopicRequest::default()
                    .with_name(topic_name("t")),
            ])
            .with_cursor(Some(cursor))
    })
    .await;
}

/// `docs/reference/kafka-compatibility.md` must have a row for every API key, with its supported
/// versions.
#[test]
fn compatibility_page_lists_supported_api_versions() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/kafka-compatibility.md");
    let page = std::fs::read_to_string(page).unwrap();
    let rows = page.lines().filter_map(|line| {
        let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
        let key: i16 = cells.next()?.parse().ok()?;
        Some((key, cells.next()?.to_owned(), cells.next()?.to_owned()))
    });
    let served = APIS.iter().map(|ApiSpec { key, versions, .. }| {
        let versions = format!("{}–{}", versions.start(), versions.end());
        (*key as i16, format!("{key:?}"), versions)
    });
    assert_eq!(rows.collect::<Vec<_>>(), served.collect::<Vec<_>>());
}

/// Every request that `kafka-protocol` can decode is served up to its newest version, or else the
/// page says why not.
#[test]
fn compatibility_page_explains_unserved_apis() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/kafka-compatibility.md");
    let page = std::fs::read_to_string(page).unwrap();
    let section =
        page.split("\n## ").find(|section| section.starts_with("Unsupported APIs")).unwrap();
    let table: String = section.lines().filter(|line| line.starts_with('|')).collect();
    for key in ApiKey::iter() {
        let newest = APIS.iter().find(|api| api.key == key).map(|api| *api.versions.end());
        let is_served = newest >= Some(key.valid_versions().max);
        assert_eq!(table.contains(&format!("`{key:?}`")), !is_served, "{key:?}");
    }
}

/// The decoder reads a known tagged field regardless of its declared length, and would then take
/// unvalidated bytes for array lengths.
#[test]
fn known_tagged_field_must_have_its_declared_length() {
    let partition = FetchPartition::default().with_replica_directory_id(uuid::Uuid::from_u128(1));
    let topic = FetchTopic::default().with_partitions(vec![partition]);
    let mut body = BytesMut::new();
    Encodable::encode(&FetchRequest::default().with_topics(vec![topic]), &mut body, 17).unwrap();
    let length_at = body.windows(3).position(|bytes| bytes == [1, 0, 16]).unwrap() + 2;
    let emptied = [&body[..length_at], &[0], &body[length_at + 17..]].concat();
    let is_valid = |body: &[u8]| schema::validate(body, schemas::FETCH, 17, 12).is_ok();
    assert_eq!([is_valid(&body), is_valid(&emptied)], [true, false]);
}

#[tokio::test]
async fn unknown_api_versions_version_returns_supported_versions() {
    let mut client = Client::new(&in_memory_server());
    // API key 18, version 5, correlation id 7, null client id, no tagged fields, then an opaque
    // body.
    client.send(b"\0\0\0\x0f\0\x12\0\x05\0\0\0\x07\xff\xff\0????").await;
    let response = client.receive().await.unwrap();
    assert_eq!(response[..6], [0, 0, 0, 7, 0, 35]);
    let count = i32::from_be_bytes(response[6..10].try_into().unwrap());
    assert_eq!(count, i32::try_from(APIS.len()).unwrap());
    assert_eq!(response.len(), 10 + 6 * APIS.len());
    assert_eq!(response[10..16], [0, ApiKey::Produce as u8, 0, 0, 0, 13], "Produce from version 0");
}

#[tokio::test]
async fn unsupported_request_returns_error_without_closing_connection() {
    let mut client = Client::new(&in_memory_server());
    let response = client.call(&GetTelemetrySubscriptionsRequest::default(), 0).await;
    assert_eq!(response.error_code, ResponseError::UnsupportedVersion.code());
    let response = client.call(&AddPartitionsToTxnRequest::default(), 4).await;
    assert_eq!(response.error_code, ResponseError::UnsupportedVersion.code());
    client.create_topic("t", 1, &[]).await;
}

#[tokio::test]
async fn legacy_message_formats_are_rejected_per_partition() {
    for (version, trailing_bytes) in [(0, 0), (1, 4), (2, 12)] {
        let mut client = Client::new(&in_memory_server());
        let mut request = vec![0, 0, 0, version, 0, 0, 0, 9, 0xff, 0xff];
        request.extend(b"\0\x01\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x05\0\0\0\x02xy");
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send(&request).await;
        let response = client.receive().await.unwrap();
        let expected = b"\0\0\0\x09\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x05\0\x2b\xff\xff\xff\xff\xff\xff\xff\xff";
        assert_eq!(response[..expected.len()], expected[..]);
        assert_eq!(response.len(), expected.len() + trailing_bytes, "version {version}");
    }
}

#[tokio::test]
async fn client_software_is_validated_as_in_kafka() {
    let mut client = Client::new(&in_memory_server());
    for (name, version, error_code) in [
        ("apache-kafka-java", "4.4.0", 0),
        ("a", "1", 0),
        ("", "1", 42),
        ("a", "", 42),
        ("a b", "1", 42),
        ("-a", "1", 42),
        ("a", "1.", 42),
    ] {
        let response = client.call(&api_versions_request(name, version), 3).await;
        assert_eq!(response.error_code, error_code, "{name:?} {version:?}");
    }
}
