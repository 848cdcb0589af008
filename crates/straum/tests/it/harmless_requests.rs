//! Admin requests that destroy nothing on Apache Kafka 4.4 destroy nothing here.

use kafka_protocol::error::ResponseError::InvalidRequest;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::{DeleteAclsRequest, DeleteRecordsRequest, DeleteTopicsRequest};
use straum_protocol::acl::Operation;

use crate::common::{
    ADMIN, ALICE, Client, ConfigResource, NON_IDEMPOTENT, Status, any_acl, batch, in_memory_server,
    server_with_super_user, topic_name, topic_resource,
};

const CLUSTER: ConfigResource<'_> = ConfigResource::Cluster;
const BROKER: ConfigResource<'_> = ConfigResource::Broker("1");

#[tokio::test]
async fn legacy_alter_configs_resets_no_broker_config() {
    let mut client = Client::new(&in_memory_server());
    let retention = "log.retention.ms";
    assert_eq!(client.set_config(CLUSTER, retention, "-1").await, Status::OK);
    let before = client.describe_configs(CLUSTER).await;
    for configs in [
        vec![],
        vec![("num.partitions", Some("1000"))], // Loki and Tempo sent this at every start.
        vec![("message.max.bytes", Some("2000000"))],
        vec![(retention, None)],
        vec![(retention, Some("5")); 2],
        vec![(retention, Some("5")), ("speed", Some("9"))],
    ] {
        for resource in [CLUSTER, BROKER] {
            let error_code = client.replace_configs(resource, &configs).await;
            assert_eq!(error_code, InvalidRequest.code(), "{resource:?} {configs:?}");
            assert_eq!(client.describe_configs(CLUSTER).await, before);
        }
    }
}

#[tokio::test]
async fn legacy_alter_configs_keeps_configs_that_are_static_in_kafka() {
    let size = ("message.max.bytes", Some("2000000"));
    for resource in [CLUSTER, BROKER] {
        let mut client = Client::new(&in_memory_server());
        for name in ["log.retention.hours", "offsets.retention.minutes", "group.max.size"] {
            let change = [size, (name, Some("1"))];
            assert_eq!(client.replace_configs(resource, &change).await, InvalidRequest.code());
            assert_eq!(client.set_config(resource, name, "9000").await, Status::OK);
            assert_eq!(client.replace_configs(resource, &change).await, InvalidRequest.code());

            assert_eq!(client.replace_configs(resource, &[size, (name, Some("9000"))]).await, 0);
            assert_eq!(client.replace_configs(resource, &[size]).await, 0);
            let described = client.describe_configs(CLUSTER).await;
            assert_eq!(described[name].value, "9000");
            assert_eq!(described["message.max.bytes"].value, "2000000");
        }
    }
}

#[tokio::test]
async fn topic_that_is_listed_twice_is_not_deleted() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let id = client.metadata("t", false).await.topics[0].topic_id;
    let by_id = || DeleteTopicState::default().with_name(None).with_topic_id(id);
    let by_name = || DeleteTopicState::default().with_name(Some(topic_name("t")));
    for topics in [[by_name(), by_name()], [by_id(), by_id()], [by_name(), by_id()]] {
        let request = DeleteTopicsRequest::default().with_topics(topics.into());
        let results = client.call(&request, 6).await.responses;
        assert!(results.iter().all(|result| result.error_code == InvalidRequest.code()));
    }
    assert_eq!(client.delete_topic("t").await, 0);
}

#[tokio::test]
async fn records_are_deleted_up_to_the_last_offset_of_a_repeated_partition() {
    let mut client = Client::new(&in_memory_server());
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v"); 10])).await;
    for (offsets, start) in [([8, 99], 0), ([8, 2], 2)] {
        let topics = offsets.map(|offset| {
            let topic = DeleteRecordsTopic::default().with_name(topic_name("t"));
            topic.with_partitions(vec![DeleteRecordsPartition::default().with_offset(offset)])
        });
        client.call(&DeleteRecordsRequest::default().with_topics(topics.into()), 2).await;
        assert_eq!(client.earliest_offset("t").await, start);
    }
}

#[tokio::test]
async fn no_acl_is_deleted_if_any_filter_has_an_unset_code() {
    let server = server_with_super_user(ADMIN, true);
    let mut admin = Client::authenticated_as(&server, ADMIN);
    admin.allow(ALICE, Operation::Read, topic_resource("t")).await;
    for unset in [
        any_acl().with_resource_type_filter(0),
        any_acl().with_pattern_type_filter(0),
        any_acl().with_operation(0),
        any_acl().with_permission_type(0),
    ] {
        let request = DeleteAclsRequest::default().with_filters(vec![any_acl(), unset]);
        let results = admin.call(&request, 3).await.filter_results;
        assert!(results.iter().all(|result| result.error_code == InvalidRequest.code()));
    }
    assert_eq!(admin.delete_acls(Operation::Read).await, 1);
}
