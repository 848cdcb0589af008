//! The audit events in the log of a broker process.

use kafka_protocol::messages::alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{
    AlterConfigsRequest, DeleteAclsRequest, DeleteRecordsRequest, LeaveGroupRequest,
};
use serde_json::Value;
use straum_protocol::acl::Operation;
use tempfile::TempDir;

use crate::broker_process::BrokerProcess;
use crate::common::{
    ConfigResource, NON_IDEMPOTENT, alter_credentials_request, batch, create_topic_request,
    group_id, join_group_request, produce_request, str_bytes, topic_name, topic_resource,
};

/// Stops a broker, and returns its audit events as lines.
fn stop_and_read_events(broker: BrokerProcess) -> Vec<String> {
    let log = broker.stop().log;
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let events = lines.filter_map(|line| {
        let fields = &line["fields"];
        fields.get("audit")?;
        assert_eq!(fields["principal"], "User:ANONYMOUS");
        assert_eq!(fields["host"], "127.0.0.1");
        if let Some(count) = fields.get("count") {
            return Some(format!("{count} suppressed"));
        }
        let names = ["operation", "resource", "outcome", "details"];
        let values: Vec<_> = names.iter().filter_map(|name| fields[name].as_str()).collect();
        Some(values.join(" "))
    });
    events.collect()
}

#[tokio::test]
async fn admin_changes_are_logged_without_secrets() {
    let dir = TempDir::new().unwrap();
    let mut broker = BrokerProcess::start_in(dir.path(), &["--acls", "--super-user=ANONYMOUS"]);
    let mut client = broker.client().await;
    client.call(&create_topic_request("dry-run", 1).with_validate_only(true), 7).await;
    for _ in 0..2 {
        client.call(&create_topic_request("t", 1), 7).await;
        client.at_version(9).metadata("auto", true).await;
    }
    client.at_version(9).metadata("unknown", false).await;
    client.create_partitions("t", 2).await;
    client.set_config(ConfigResource::Topic("t"), "retention.ms", "5000").await;
    client.set_config(ConfigResource::Cluster, "ssl.keystore.password", "secret").await;
    client.allow("User:bob", Operation::Read, topic_resource("t")).await;
    let any = DeleteAclsFilter::default().with_resource_type_filter(1).with_pattern_type_filter(1);
    let any =
        any.with_resource_name_filter(None).with_principal_filter(None).with_host_filter(None);
    let any = any.with_operation(1).with_permission_type(1);
    client.call(&DeleteAclsRequest::default().with_filters(vec![any]), 3).await;
    let rates = [("producer_byte_rate", Some(1024.0))];
    client.alter_quotas(&[("user", Some("bob"))], &rates).await;
    client.call(&alter_credentials_request(&[], &[("alice", 1, 4_096)]), 0).await;
    for offset in [5, 6, 7, 1] {
        client.commit_offset("g", offset).await;
    }
    client.delete_group("g").await;
    client.delete_topic("t").await;
    drop(client);
    let expected = [
        "CreateTopics Topic:t SUCCESS partitions=1",
        "Metadata Topic:auto SUCCESS auto-creation",
        "CreateTopics Topic:t TOPIC_ALREADY_EXISTS partitions=1",
        "CreatePartitions Topic:t SUCCESS partitions=2",
        "IncrementalAlterConfigs Topic:t SUCCESS retention.ms=5000",
        "IncrementalAlterConfigs Cluster:kafka-cluster INVALID_REQUEST ssl.keystore.password=(hidden)",
        "CreateAcls Topic:t SUCCESS Allow Read (Literal) from * for User:bob",
        "DeleteAcls Topic:t SUCCESS Allow Read (Literal) from * for User:bob",
        "AlterClientQuotas Quota:user=bob SUCCESS producer_byte_rate=1024",
        "AlterUserScramCredentials User:alice SUCCESS set SCRAM-SHA-256",
        "OffsetCommit Group:g SUCCESS t-0=5",
        "OffsetCommit Group:g SUCCESS t-0=1",
        "DeleteGroups Group:g SUCCESS",
        "DeleteTopics Topic:t SUCCESS",
    ];
    assert_eq!(stop_and_read_events(broker), expected);
}

#[tokio::test]
async fn denials_are_rate_limited_and_listings_are_not_denials() {
    let dir = TempDir::new().unwrap();
    let mut broker = BrokerProcess::start_in(dir.path(), &[]);
    broker.client().await.create_topic("t", 1, &[]).await;
    drop(broker);
    let mut broker = BrokerProcess::start_in(dir.path(), &["--acls", "--super-user=admin"]);
    let mut client = broker.client().await;
    assert!(client.list_topics().await.is_empty());
    for _ in 0..20 {
        client.fetch("t", 0).await;
    }
    client.delete_topic("t").await;
    client.commit_offset("g", 0).await;
    let records = batch(NON_IDEMPOTENT, &[(1, None, "x")]);
    let unacknowledged = produce_request("t", vec![(0, records)]).with_acks(0);
    assert!(client.try_call(&unacknowledged, 9).await.is_none());
    let mut expected = vec!["Fetch Topic:t TOPIC_AUTHORIZATION_FAILED requires Read"; 5];
    expected.extend([
        "DeleteTopics Topic:t TOPIC_AUTHORIZATION_FAILED requires Delete",
        "DeleteTopics Topic:t TOPIC_AUTHORIZATION_FAILED requires Describe",
        "OffsetCommit Group:g GROUP_AUTHORIZATION_FAILED requires Read",
        "Produce Topic:t TOPIC_AUTHORIZATION_FAILED requires Write",
        "15 suppressed",
    ]);
    assert_eq!(stop_and_read_events(broker), expected);
}

#[tokio::test]
async fn padding_and_floods_hide_no_change() {
    let dir = TempDir::new().unwrap();
    let mut broker = BrokerProcess::start_in(dir.path(), &[]);
    let mut client = broker.client().await;
    client.call(&create_topic_request("t", 1), 7).await;
    let padded = format!("{}1{}", "0".repeat(40), " ".repeat(20));
    client.set_config(ConfigResource::Topic("t"), "retention.ms", &padded).await;
    let resource = ConfigResource::Topic("t");
    let topic = AlterConfigsResource::default().with_resource_type(resource.type_code());
    let topic = topic.with_resource_name(resource.name());
    client.call(&AlterConfigsRequest::default().with_resources(vec![topic]), 1).await;
    let no_ops = DeleteRecordsTopic::default().with_name(topic_name("t"));
    let no_ops = no_ops.with_partitions(vec![DeleteRecordsPartition::default(); 20]);
    client.call(&DeleteRecordsRequest::default().with_topics(vec![no_ops]), 1).await;
    for number in 0..50 {
        client.delete_topic(&format!("unknown-{number}")).await;
    }
    let instance = Some(str_bytes("i"));
    client.call(&join_group_request("g").with_group_instance_id(instance.clone()), 5).await;
    let member = MemberIdentity::default().with_group_instance_id(instance);
    let removal = LeaveGroupRequest::default().with_group_id(group_id("g"));
    client.call(&removal.with_members(vec![member]), 3).await;
    client.commit_offset("g", 1_000).await;
    drop(client);
    let mut expected = vec![
        "CreateTopics Topic:t SUCCESS partitions=1",
        "IncrementalAlterConfigs Topic:t SUCCESS retention.ms=0000000000000000…0000000000000001",
        "AlterConfigs Topic:t SUCCESS all others=(default)",
    ];
    expected.extend(["DeleteRecords Topic:t SUCCESS partition=0, offset=0"; 5]);
    expected.extend([
        "LeaveGroup Group:g SUCCESS instance=i",
        "OffsetCommit Group:g SUCCESS t-0=1000",
        "20 suppressed",
    ]);
    let mut events = stop_and_read_events(broker);
    events.retain(|event| !event.starts_with("DeleteTopics"));
    assert_eq!(events, expected);
}
