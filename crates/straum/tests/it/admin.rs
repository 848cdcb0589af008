//! Replication factors, assignments, and the admin APIs for features of Kafka that Straum does not
//! need. Where a test does not say otherwise, the expected responses are those of Apache Kafka 4.4.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kafka_protocol::error::ResponseError::*;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsAssignment;
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopicConfig,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::{
    CreateTopicsRequest, DeleteTopicsRequest, EndTxnRequest, ListConfigResourcesRequest,
    ListPartitionReassignmentsRequest, TransactionalId,
};

use crate::common::{
    Client, ConfigResource, ProducerIdAndEpoch, alter_config_request, api_versions_request,
    broker_ids, create_partitions_request, create_topic_request, describe_configs_request,
    describe_quorum_request, elect_leaders_request, end_txn_request, fetch_request,
    in_memory_server, init_producer_id_request, produce_request, reassign_request, str_bytes,
    transactional_batch, update_feature_request, write_marker_request,
};
use crate::write_path::run_in_every_mode;

/// Returns the replicas of each partition, which must all be in sync and start with the leader.
async fn replicas(client: &mut Client, topic: &str) -> Vec<Vec<i32>> {
    let partitions = client.metadata(topic, true).await.topics.remove(0).partitions;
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
    let mut request = create_topic_request(topic, 2);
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

/// Terraform recreates a topic whose number of replicas differs from its configuration. Unlike
/// Kafka, one broker accepts three replicas, which Kafka Connect asks for by default.
#[test]
fn replication_factor_reads_back_after_every_kind_of_change() {
    run_in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        let mut reader = brokers.client(1);
        let created = client.call(&create_with_factor("t", 3), 7).await.topics.remove(0);
        assert_eq!((created.error_code, created.replication_factor), (0, 3));
        client.set_config(ConfigResource::Topic("t"), "retention.ms", "5000").await;
        client.create_partitions("t", 3).await;
        assert_eq!(replica_counts(&mut reader, "t").await, [3; 3]);

        let before = replicas(&mut reader, "t").await;
        let shrunk: Vec<_> = (0..).zip(before.iter().map(|ids| Some(&ids[..2]))).collect();
        assert_eq!(client.reassign_partitions(reassign_request(&shrunk)).await, [None; 3]);
        assert_eq!(reader.call(&ListPartitionReassignmentsRequest::default(), 0).await.topics, []);
        client.create_partitions("t", 4).await;
        assert_eq!(replica_counts(&mut reader, "t").await, [2; 4]);

        assert_eq!(replica_counts(&mut reader, "auto").await, [1]);
        client.set_config(ConfigResource::Cluster, "default.replication.factor", "2").await;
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
        let ids = client.live_brokers().await;
        let reversed: Vec<_> = ids.iter().copied().rev().collect();
        client.call(&create_assigned(&[(1, &reversed), (0, &ids)]), 7).await;
        let mut grow = create_partitions_request("t", 3);
        let assignment = CreatePartitionsAssignment::default().with_broker_ids(broker_ids(&ids));
        grow.topics[0].assignments = Some(vec![assignment]);
        assert_eq!(client.call(&grow, 3).await.results[0].error_code, 0);
        assert_eq!(replicas(&mut reader, "t").await, [&ids[..], &reversed, &ids]);

        client.call(&reassign_request(&[(2, Some(&reversed[..1]))]), 0).await;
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
    let request =
        reassign_request(&[(0, None), (1, Some(&[77])), (2, Some(&[1])), (3, Some(&[1]))]);
    assert_eq!(
        client.reassign_partitions(request.with_allow_replication_factor_change(false)).await,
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
    let mut request = reassign_request(&[(0, Some(&[1]))]);
    request.topics.extend(reassign_request(&[(1, Some(&[1]))]).topics);
    assert_eq!(client.reassign_partitions(request).await, [None; 2]);
}

#[test]
fn cluster_describes_itself_as_kafka_does() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        let mut client = brokers.client(1);
        let cluster_id = client.metadata("t", false).await.cluster_id.unwrap();
        assert_eq!(URL_SAFE_NO_PAD.decode(cluster_id.as_bytes()).unwrap().len(), 16);

        let elected =
            client.call(&elect_leaders_request(&[0, 1]), 2).await.replica_election_results;
        let errors: Vec<_> =
            elected[0].partition_result.iter().map(|partition| partition.error_code).collect();
        assert_eq!(errors, [ElectionNotNeeded.code(), UnknownTopicOrPartition.code()]);

        let ids = client.live_brokers().await;
        let quorum = client.call(&describe_quorum_request("__cluster_metadata"), 2).await;
        let partition = &quorum.topics[0].partitions[0];
        assert_eq!([partition.current_voters.len(), quorum.nodes.len()], [ids.len(); 2]);
        assert_eq!(Some(&partition.leader_id.0), ids.iter().min());
        let unknown = client.call(&describe_quorum_request("t"), 2).await;
        assert_eq!(unknown.topics[0].partitions[0].error_code, UnknownTopicOrPartition.code());

        let features = client.call(&api_versions_request("test", "1"), 3).await.finalized_features;
        assert!(features.iter().any(|feature| feature.name.as_str() == "metadata.version"));
        for feature in features {
            for (step, error_code) in [(0, 0), (1, InvalidUpdateVersion.code())] {
                let request =
                    update_feature_request(&feature.name, feature.max_version_level + step);
                assert_eq!(client.call(&request, 2).await.error_code, error_code);
            }
        }
    });
}

#[test]
fn every_listed_config_resource_can_be_described() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        brokers
            .client(0)
            .set_config(ConfigResource::Group("g"), "consumer.session.timeout.ms", "50000")
            .await;
        let mut client = brokers.client(1);
        let own_id = client.live_brokers().await[0].to_string();
        let listed = client.call(&ListConfigResourcesRequest::default(), 1).await.config_resources;
        let mut types = Vec::new();
        for resource in
            listed.iter().filter(|resource| ["t", "g", &own_id].contains(&&*resource.resource_name))
        {
            let mut request =
                describe_configs_request(ConfigResource::Topic(&resource.resource_name));
            request.resources[0].resource_type = resource.resource_type;
            assert_ne!(client.call(&request, 4).await.results[0].configs, []);
            types.push(resource.resource_type);
        }
        assert_eq!(types, [2, 4, 8, 32], "a topic, a broker, its loggers and a group");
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
    let mut request = create_topic_request("t", 1);
    let config = CreatableTopicConfig::default().with_name(str_bytes("retention.ms"));
    request.topics[0].configs.push(config.with_value(None));
    assert_eq!(client.call(&request, 7).await.topics[0].error_code, InvalidConfig.code());
    let described =
        client.call(&describe_configs_request(ConfigResource::Topic("(invalid)")), 4).await;
    assert_eq!(described.results[0].error_code, InvalidTopicException.code());

    let mut delete_unknown =
        alter_config_request(ConfigResource::Cluster, "no.such.config", Some(""));
    delete_unknown.resources[0].configs[0].config_operation = DELETE;
    for (request, error_code) in [
        (delete_unknown, 0),
        (
            alter_config_request(
                ConfigResource::Broker("1"),
                "leader.replication.throttled.rate",
                Some("1000"),
            ),
            0,
        ),
        (
            alter_config_request(ConfigResource::Broker("1"), "advertised.listeners", Some("x")),
            InvalidRequest.code(),
        ),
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
    let altered = client.set_config(ConfigResource::Topic("a/b"), "retention.ms", "1").await;
    assert_eq!(altered.error_code, InvalidTopicException.code());
    for (isolation_level, aborted) in [(0, None), (1, Some(Vec::new()))] {
        let request = fetch_request("t", &[0], 0).with_isolation_level(isolation_level);
        for version in [11, 12] {
            let response = client.call(&request, version).await;
            assert_eq!(response.responses[0].partitions[0].aborted_transactions, aborted);
        }
    }
}

/// Kafka aborts only the named partition, and lets the producer commit the others.
#[test]
fn administrator_aborts_a_whole_transaction() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 2).await;
        let mut client = brokers.client(0);
        let mut admin = brokers.client(1);
        let producer = client.call(&init_producer_id_request("a"), 4).await;
        let id = producer.producer_id;
        let epoch = producer.producer_epoch;
        let producer = ProducerIdAndEpoch::from(&producer);
        let batch = transactional_batch(producer.at_sequence(0), &[(1, None, "v")]);
        let request = produce_request("t", vec![(0, batch.clone()), (1, batch)]);
        client
            .call(&request.with_transactional_id(Some(TransactionalId(str_bytes("a")))), 12)
            .await;

        for (request, error_code, stable_offset) in [
            (write_marker_request(id, epoch, true), InvalidRequest.code(), 0),
            (write_marker_request(id, epoch + 1, false), InvalidProducerEpoch.code(), 0),
            (write_marker_request(id, epoch, false), 0, 2),
            (write_marker_request(id, epoch, false), 0, 2),
        ] {
            let written = admin.call(&request, 1).await;
            assert_eq!(written.markers[0].topics[0].partitions[0].error_code, error_code);
            let fetched = admin.call(&fetch_request("t", &[0, 1], 0), 12).await.responses.remove(0);
            assert!(
                fetched
                    .partitions
                    .iter()
                    .all(|partition| partition.last_stable_offset == stable_offset)
            );
        }
        assert_ne!(client.call(&end_txn_request("a", producer, true), 5).await.error_code, 0);
    });
}
