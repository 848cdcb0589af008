//! Replication factors, assignments, and the admin APIs for features of Kafka that Straum does not
//! need. Where a test does not say otherwise, the expected responses are those of Apache Kafka 4.4.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kafka_protocol::error::ResponseError::{self, *};
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsAssignment;
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopicConfig,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, CreateTopicsRequest, DeleteTopicsRequest,
    DescribeQuorumRequest, ElectLeadersRequest, EndTxnRequest, ListConfigResourcesRequest,
    ListPartitionReassignmentsRequest, ProducerId, TransactionalId, UpdateFeaturesRequest,
    WriteTxnMarkersRequest,
};

use crate::common::{
    Client, api_versions_request, batch_from_body, encode_records, fetch_request, in_memory_server,
    produce_request, str_bytes, topic_name,
};
use crate::simulated::requests::{
    BROKER, TOPIC, commit_transaction, create_partitions, create_topic, describe_configs,
    init_producer, metadata, set_config,
};
use crate::write_path::run_in_every_mode;

fn broker_ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

async fn live_brokers(client: &mut Client) -> Vec<i32> {
    let brokers = client.call(&metadata("t", false), 12).await.brokers;
    brokers.iter().map(|broker| broker.node_id.0).collect()
}

/// Returns the replicas of each partition, which must all be in sync and start with the leader.
async fn replicas(client: &mut Client, topic: &str) -> Vec<Vec<i32>> {
    let partitions = client.call(&metadata(topic, true), 12).await.topics.remove(0).partitions;
    let replicas = partitions.into_iter().map(|partition| {
        assert_eq!(partition.isr_nodes, partition.replica_nodes);
        assert_eq!(partition.leader_id, partition.replica_nodes[0]);
        partition.replica_nodes.iter().map(|id| id.0).collect()
    });
    replicas.collect()
}

async fn replica_counts(client: &mut Client, topic: &str) -> Vec<usize> {
    replicas(client, topic).await.iter().map(Vec::len).collect()
}

fn create_with_factor(topic: &str, factor: i16) -> CreateTopicsRequest {
    let mut request = create_topic(topic, 2);
    request.topics[0].replication_factor = factor;
    request
}

fn create_assigned(assignments: &[(i32, &[i32])]) -> CreateTopicsRequest {
    let mut request = create_with_factor("t", -1);
    request.topics[0].num_partitions = -1;
    request.topics[0].assignments.extend(assignments.iter().map(|(partition, ids)| {
        let assignment = CreatableReplicaAssignment::default().with_partition_index(*partition);
        assignment.with_broker_ids(broker_ids(ids))
    }));
    request
}

pub(crate) fn reassign(partitions: &[(i32, Option<&[i32]>)]) -> AlterPartitionReassignmentsRequest {
    let partitions = partitions.iter().map(|(partition, ids)| {
        let requested = ReassignablePartition::default().with_partition_index(*partition);
        requested.with_replicas(ids.map(broker_ids))
    });
    let topic = ReassignableTopic::default().with_name(topic_name("t"));
    AlterPartitionReassignmentsRequest::default()
        .with_topics(vec![topic.with_partitions(partitions.collect())])
}

async fn reassignment_errors(
    client: &mut Client,
    request: AlterPartitionReassignmentsRequest,
) -> Vec<Option<ResponseError>> {
    let partitions = client.call(&request, 1).await.responses.remove(0).partitions;
    partitions.iter().map(|it| ResponseError::try_from_code(it.error_code)).collect()
}

/// Terraform recreates a topic whose number of replicas differs from its configuration. Unlike
/// Kafka, one broker accepts three replicas, which Kafka Connect asks for by default.
#[test]
fn replication_factor_reads_back_after_every_kind_of_change() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        let mut reader = brokers.client(1);
        let created = client.call(&create_with_factor("t", 3), 7).await.topics.remove(0);
        assert_eq!((created.error_code, created.replication_factor), (0, 3));
        client.call(&set_config((TOPIC, "t"), "retention.ms", "5000"), 1).await;
        client.call(&create_partitions("t", 3), 3).await;
        assert_eq!(replica_counts(&mut reader, "t").await, [3; 3]);

        let before = replicas(&mut reader, "t").await;
        let shrunk: Vec<_> = (0..).zip(before.iter().map(|ids| Some(&ids[..2]))).collect();
        assert_eq!(reassignment_errors(&mut client, reassign(&shrunk)).await, [None; 3]);
        assert_eq!(reader.call(&ListPartitionReassignmentsRequest::default(), 0).await.topics, []);
        client.call(&create_partitions("t", 4), 3).await;
        assert_eq!(replica_counts(&mut reader, "t").await, [2; 4]);

        assert_eq!(replica_counts(&mut reader, "auto").await, [1]);
        client.call(&set_config((BROKER, ""), "default.replication.factor", "2"), 1).await;
        client.call(&create_with_factor("default", -1), 7).await;
        assert_eq!(replica_counts(&mut reader, "default").await, [2, 2]);
        assert_eq!(replica_counts(&mut reader, "auto-2").await, [2]);
    });
}

#[test]
fn manual_assignments_read_back() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        let mut reader = brokers.client(1);
        let ids = live_brokers(&mut client).await;
        let reversed: Vec<_> = ids.iter().copied().rev().collect();
        client.call(&create_assigned(&[(1, &reversed), (0, &ids)]), 7).await;
        let mut grow = create_partitions("t", 3);
        let assignment = CreatePartitionsAssignment::default().with_broker_ids(broker_ids(&ids));
        grow.topics[0].assignments = Some(vec![assignment]);
        assert_eq!(client.call(&grow, 3).await.results[0].error_code, 0);
        assert_eq!(replicas(&mut reader, "t").await, [&ids[..], &reversed, &ids]);

        client.call(&reassign(&[(2, Some(&reversed[..1]))]), 0).await;
        assert_eq!(replicas(&mut reader, "t").await, [&ids[..], &reversed, &reversed[..1]]);
    });
}

#[tokio::test]
async fn invalid_replicas_are_rejected() {
    let mut client = Client::new(&in_memory_server());
    let mut with_count = create_assigned(&[(0, &[1])]);
    with_count.topics[0].num_partitions = 1;
    for (request, error) in [
        (create_with_factor("t", 0), InvalidReplicationFactor),
        (create_with_factor("t", -2), InvalidReplicationFactor),
        (create_with_factor("t", 4), InvalidReplicationFactor),
        (create_assigned(&[(0, &[77])]), InvalidReplicaAssignment),
        (create_assigned(&[(0, &[])]), InvalidReplicaAssignment),
        (create_assigned(&[(0, &[1, 1])]), InvalidReplicaAssignment),
        (create_assigned(&[(1, &[1])]), InvalidReplicaAssignment),
        (create_assigned(&[(0, &[1]), (0, &[1])]), InvalidReplicaAssignment),
        (with_count, InvalidRequest),
    ] {
        assert_eq!(
            client.call(&request, 7).await.topics[0].error_code,
            error.code(),
            "{request:?}"
        );
    }
    client.create_topic("t", 3, &[]).await;
    let request = reassign(&[(0, None), (1, Some(&[77])), (2, Some(&[1])), (3, Some(&[1]))]);
    assert_eq!(
        reassignment_errors(&mut client, request.with_allow_replication_factor_change(false)).await,
        [
            NoReassignmentInProgress,
            InvalidReplicaAssignment,
            InvalidReplicationFactor,
            UnknownTopicOrPartition
        ]
        .map(Some)
    );
}

#[tokio::test]
async fn repeated_topic_is_reassigned_once() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 2, &[]).await;
    let mut request = reassign(&[(0, Some(&[1]))]);
    request.topics.extend(reassign(&[(1, Some(&[1]))]).topics);
    assert_eq!(reassignment_errors(&mut client, request).await, [None; 2]);
}

pub(crate) fn elect_leaders(partitions: &[i32]) -> ElectLeadersRequest {
    let topic = TopicPartitions::default().with_topic(topic_name("t"));
    ElectLeadersRequest::default()
        .with_topic_partitions(Some(vec![topic.with_partitions(partitions.into())]))
}

pub(crate) fn describe_quorum(topic: &str) -> DescribeQuorumRequest {
    let topic = TopicData::default().with_topic_name(topic_name(topic));
    DescribeQuorumRequest::default()
        .with_topics(vec![topic.with_partitions(vec![PartitionData::default()])])
}

pub(crate) fn update_feature(name: &str, level: i16) -> UpdateFeaturesRequest {
    let update = FeatureUpdateKey::default().with_feature(str_bytes(name));
    UpdateFeaturesRequest::default()
        .with_feature_updates(vec![update.with_max_version_level(level)])
}

#[test]
fn cluster_describes_itself_as_kafka_does() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        let mut client = brokers.client(1);
        let cluster_id = client.call(&metadata("t", false), 12).await.cluster_id.unwrap();
        assert_eq!(URL_SAFE_NO_PAD.decode(cluster_id.as_bytes()).unwrap().len(), 16);

        let elected = client.call(&elect_leaders(&[0, 1]), 2).await.replica_election_results;
        let errors: Vec<_> = elected[0].partition_result.iter().map(|it| it.error_code).collect();
        assert_eq!(errors, [ElectionNotNeeded.code(), UnknownTopicOrPartition.code()]);

        let ids = live_brokers(&mut client).await;
        let quorum = client.call(&describe_quorum("__cluster_metadata"), 2).await;
        let partition = &quorum.topics[0].partitions[0];
        assert_eq!([partition.current_voters.len(), quorum.nodes.len()], [ids.len(); 2]);
        assert_eq!(Some(&partition.leader_id.0), ids.iter().min());
        let unknown = client.call(&describe_quorum("t"), 2).await;
        assert_eq!(unknown.topics[0].partitions[0].error_code, UnknownTopicOrPartition.code());

        let features = client.call(&api_versions_request("test", "1"), 3).await.finalized_features;
        assert!(features.iter().any(|feature| feature.name.as_str() == "metadata.version"));
        for feature in features {
            for (step, error_code) in [(0, 0), (1, InvalidUpdateVersion.code())] {
                let request = update_feature(&feature.name, feature.max_version_level + step);
                assert_eq!(client.call(&request, 2).await.error_code, error_code);
            }
        }
    });
}

#[test]
fn every_listed_config_resource_can_be_described() {
    const GROUP: i8 = 32;
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        brokers
            .client(0)
            .call(&set_config((GROUP, "g"), "consumer.session.timeout.ms", "50000"), 1)
            .await;
        let mut client = brokers.client(1);
        let own_id = live_brokers(&mut client).await[0].to_string();
        let listed = client.call(&ListConfigResourcesRequest::default(), 1).await.config_resources;
        let mut types = Vec::new();
        for resource in listed.iter().filter(|it| ["t", "g", &own_id].contains(&&*it.resource_name))
        {
            let mut request = describe_configs(&resource.resource_name);
            request.resources[0].resource_type = resource.resource_type;
            assert_ne!(client.call(&request, 4).await.results[0].configs, []);
            types.push(resource.resource_type);
        }
        assert_eq!(types, [TOPIC, BROKER, 8, GROUP]);
        assert_eq!(
            client.call(&ListConfigResourcesRequest::default(), 0).await.config_resources,
            []
        );
    });
}

#[tokio::test]
async fn config_edge_cases_have_kafka_error_codes() {
    const DELETE: i8 = 1;
    let mut client = Client::new(&in_memory_server());
    let mut request = create_topic("t", 1);
    let config = CreatableTopicConfig::default().with_name(str_bytes("retention.ms"));
    request.topics[0].configs.push(config.with_value(None));
    assert_eq!(client.call(&request, 7).await.topics[0].error_code, InvalidConfig.code());
    let described = client.call(&describe_configs("(invalid)"), 4).await;
    assert_eq!(described.results[0].error_code, InvalidTopicException.code());

    let mut delete_unknown = set_config((BROKER, ""), "no.such.config", "");
    delete_unknown.resources[0].configs[0].config_operation = DELETE;
    for (request, error_code) in [
        (delete_unknown, 0),
        (set_config((BROKER, "1"), "leader.replication.throttled.rate", "1000"), 0),
        (set_config((BROKER, "1"), "advertised.listeners", "x"), InvalidRequest.code()),
    ] {
        assert_eq!(client.call(&request, 1).await.responses[0].error_code, error_code);
    }
}

#[tokio::test]
async fn empty_fields_have_kafka_error_codes() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    assert_eq!(client.produce("t", Bytes::new()).await.error_code, InvalidRecord.code());
    assert_eq!(client.call(&EndTxnRequest::default(), 5).await.error_code, InvalidRequest.code());
    let unnamed = DeleteTopicsRequest::default()
        .with_topics(vec![DeleteTopicState::default().with_name(None)]);
    assert_eq!(client.call(&unnamed, 6).await.responses[0].error_code, InvalidRequest.code());
    let altered = client.call(&set_config((TOPIC, "a/b"), "retention.ms", "1"), 1).await;
    assert_eq!(altered.responses[0].error_code, InvalidTopicException.code());
    for (isolation_level, aborted) in [(0, None), (1, Some(Vec::new()))] {
        let request = fetch_request("t", &[0], 0).with_isolation_level(isolation_level);
        for version in [11, 12] {
            let response = client.call(&request, version).await;
            assert_eq!(response.responses[0].partitions[0].aborted_transactions, aborted);
        }
    }
}

pub(crate) fn write_marker(id: ProducerId, epoch: i16, is_commit: bool) -> WriteTxnMarkersRequest {
    let topic = WritableTxnMarkerTopic::default().with_name(topic_name("t"));
    let marker = WritableTxnMarker::default()
        .with_producer_id(id)
        .with_producer_epoch(epoch)
        .with_transaction_result(is_commit)
        .with_topics(vec![topic.with_partition_indexes(vec![0])]);
    WriteTxnMarkersRequest::default().with_markers(vec![marker])
}

/// Kafka aborts only the named partition, and lets the producer commit the others.
#[test]
fn administrator_aborts_a_whole_transaction() {
    const IS_TRANSACTIONAL: i16 = 0x10;
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 2).await;
        let mut client = brokers.client(0);
        let mut admin = brokers.client(1);
        let producer = client.call(&init_producer("a"), 4).await;
        let id = producer.producer_id;
        let epoch = producer.producer_epoch;
        let (times, body) = encode_records(&[(1, None, "v")]);
        let batch = batch_from_body((id.0, epoch, 0), 1, times, IS_TRANSACTIONAL, &body);
        let request = produce_request("t", vec![(0, batch.clone()), (1, batch)]);
        client
            .call(&request.with_transactional_id(Some(TransactionalId(str_bytes("a")))), 12)
            .await;

        for (request, error_code, stable_offset) in [
            (write_marker(id, epoch, true), InvalidRequest.code(), 0),
            (write_marker(id, epoch + 1, false), InvalidProducerEpoch.code(), 0),
            (write_marker(id, epoch, false), 0, 2),
            (write_marker(id, epoch, false), 0, 2),
        ] {
            let written = admin.call(&request, 1).await;
            assert_eq!(written.markers[0].topics[0].partitions[0].error_code, error_code);
            let fetched = admin.call(&fetch_request("t", &[0, 1], 0), 12).await.responses.remove(0);
            assert!(fetched.partitions.iter().all(|it| it.last_stable_offset == stable_offset));
        }
        assert_ne!(client.call(&commit_transaction(("a", &producer)), 5).await.error_code, 0);
    });
}
