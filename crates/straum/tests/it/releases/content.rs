//! One of everything that a broker stores, and the checks that find it again. The checks run on
//! every release's fixture, so one for something newer must skip the fixtures that predate it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest,
    DescribeClientQuotasRequest, DescribeGroupsRequest, DescribeTransactionsRequest,
    HeartbeatRequest, InitProducerIdResponse, ShareGroupDescribeRequest, SyncGroupRequest,
    TransactionalId,
};
use straum_broker::api::server::ServerState;
use straum_broker::metadata::topics::ReplicaPlacement;
use straum_protocol::scram::ScramMechanism;

use super::NODE_ID;
use crate::admin::reassign;
use crate::authentication::{ALICE, ScramClient, create_alice};
use crate::client_scenarios::{delete_records, lookup_offset};
use crate::common::{
    Client, NON_IDEMPOTENT, batch, group_id, offset_commit_request, offset_fetch_request, str_bytes,
};
use crate::compaction::{
    COMPACTED, keyed_record, new_compactor, produce_keyed, read_all, read_from,
};
use crate::configs::{BROKER, TOPIC, alter_config, describe_configs};
use crate::group_scenarios::{consumer_heartbeat_request, join_request};
use crate::quotas;
use crate::share_groups::offsets::{join_and_acquire, start_offsets_and_lags};
use crate::simulated::ADMIN;
use crate::simulated::requests::stage_offset;
use crate::transactions::{TxnProducer, read_committed};

/// Kafka's config resource type for groups.
const GROUP: i8 = 32;

/// Resources, each with one config and its value.
const CONFIGS: [((i8, &str), &str, &str); 3] = [
    ((BROKER, ""), "log.retention.bytes", "1000000000"),
    ((TOPIC, "t"), "max.message.bytes", "5000"),
    ((GROUP, "g"), "share.auto.offset.reset", "earliest"),
];

/// The quotas of the user `bob` with the default client id.
const QUOTAS: [(&str, Option<f64>); 3] = [
    ("consumer_byte_rate", Some(2e9)),
    ("controller_mutation_rate", Some(1.5)),
    ("producer_byte_rate", Some(3e9)),
];

/// Returns the client that holds the share group's lock.
pub(super) async fn write(server: &Arc<ServerState>) -> Client {
    let mut client = Client::authenticated_as(server, ADMIN);
    client.create_topic("t", 2, &[]).await;
    write_metadata(server, &mut client).await;
    write_records(server, &mut client).await;
    write_transactions(&mut client).await;
    write_classic_group(&mut client).await;
    write_consumer_group(&mut client).await;
    assert_eq!(join_and_acquire(&mut client, "a").await, [(0, 1)]);
    client
}

/// Writes what follows the sorted segment: a large record batch, and a write with a condition.
pub(super) async fn write_more(client: &mut Client) {
    assert_eq!(client.produce("large", large_batch()).await.base_offset, 10);
    let mut commit = offset_commit_request("offsets", 1);
    let partition = &mut commit.topics[0].partitions[0];
    partition.committed_leader_epoch = 7;
    partition.committed_metadata = Some(str_bytes("metadata"));
    assert_eq!(client.call(&commit, 8).await.topics[0].partitions[0].error_code, 0);
}

/// Checks everything that was written, and continues each producer and group.
pub(super) async fn check(server: &Arc<ServerState>) {
    let client = &mut Client::authenticated_as(server, ADMIN);
    check_configs(server, client).await;
    check_security(server, client).await;
    check_records(client).await;
    assert_eq!(committed_offset(client, "offsets").await, (1, 7, "metadata".into()));
    check_transactions(client).await;
    check_classic_group(client).await;
    check_consumer_group(client).await;
    check_share_group(client).await;
}

/// Returns bindings that use every resource type, pattern type, operation and permission, as
/// Kafka's codes in that order.
fn acl_codes() -> BTreeSet<[i8; 4]> {
    (2..=15).map(|code| [2 + code % 6, 3 + code % 2, code, 2 + code / 8]).collect()
}

async fn write_metadata(server: &ServerState, client: &mut Client) {
    for (resource, name, value) in CONFIGS {
        assert_eq!(alter_config(client, resource, name, Some(value)).await.0, 0, "{name}");
    }
    client.call(&reassign(&[(1, Some(&[NODE_ID]))]), 0).await;
    assert!(create_alice(server).await);
    let entity = [("user", Some("bob")), ("client-id", None)];
    client.call(&quotas::alter_request(&entity, &QUOTAS), 1).await;
    let acls = acl_codes().into_iter().map(|[resource, pattern, operation, permission]| {
        AclCreation::default()
            .with_resource_type(resource)
            .with_resource_pattern_type(pattern)
            .with_resource_name(str_bytes("kafka-cluster"))
            .with_principal(str_bytes("User:bob"))
            .with_host(str_bytes("10.0.0.1"))
            .with_operation(operation)
            .with_permission_type(permission)
    });
    client.call(&CreateAclsRequest::default().with_creations(acls.collect()), 3).await;
    client.call(&DeleteAclsRequest::default(), 3).await;
}

async fn check_configs(server: &ServerState, client: &mut Client) {
    for ((resource_type, resource), name, value) in CONFIGS {
        assert_eq!(describe_configs(client, resource_type, resource).await[name].0, value);
    }
    assert_eq!(describe_configs(client, TOPIC, "t").await["retention.ms"].0, "-1");
    let replicas =
        ReplicaPlacement { factor: Some(3), assignments: [(1, [NODE_ID].into())].into() };
    assert_eq!(*server.broker.image().topic("t").unwrap().replicas, replicas);

    let described = client.call(&DescribeClientQuotasRequest::default(), 1).await;
    let [quota] = &described.entries.unwrap()[..] else { panic!("expected one entity") };
    let entity = quota.entity.iter().map(|it| (&*it.entity_type, it.entity_name.as_deref()));
    assert_eq!(
        entity.collect::<BTreeSet<_>>(),
        [("user", Some("bob")), ("client-id", None)].into()
    );
    let mut rates: Vec<_> = quota.values.iter().map(|it| (&*it.key, Some(it.value))).collect();
    rates.sort_unstable_by_key(|(key, _)| *key);
    assert_eq!(rates, QUOTAS);
}

async fn check_security(server: &Arc<ServerState>, client: &mut Client) {
    for mechanism in ScramMechanism::ALL {
        let alice = ScramClient { mechanism, ..ALICE };
        let mut client = Client::unauthenticated(server);
        assert_eq!(alice.authenticate(&mut client).await.error_code, 0);
    }
    let any = DescribeAclsRequest::default()
        .with_resource_type_filter(1)
        .with_resource_name_filter(Some(str_bytes("kafka-cluster")))
        .with_pattern_type_filter(1)
        .with_principal_filter(Some(str_bytes("User:bob")))
        .with_host_filter(Some(str_bytes("10.0.0.1")))
        .with_operation(1)
        .with_permission_type(1);
    let mut codes = BTreeSet::new();
    for pattern in client.call(&any, 3).await.resources {
        let resource = pattern.resource_type;
        let kind = pattern.pattern_type;
        codes.extend(
            pattern.acls.iter().map(|it| [resource, kind, it.operation, it.permission_type]),
        );
    }
    assert_eq!(codes, acl_codes());
}

fn idempotent_batch(sequence: i32) -> Bytes {
    batch((300, 1, sequence), &[(5, Some("key"), "value")])
}

/// Returns a batch of ten records, which a bucket stores in a data object.
fn large_batch() -> Bytes {
    batch(NON_IDEMPOTENT, &[(5, None, &*"x".repeat(7_000)); 10])
}

async fn write_records(server: &Arc<ServerState>, client: &mut Client) {
    assert_eq!(client.produce("t", idempotent_batch(0)).await.error_code, 0);
    client.create_topic("large", 1, &[("diskless.enable", "true")]).await;
    assert_eq!(client.produce("large", large_batch()).await.error_code, 0);
    assert_eq!(delete_records(client, "large", 3).await, (0, 3));
    client.create_topic("compacted", 1, &COMPACTED).await;
    produce_keyed(client, "compacted", &[("a", Some("1")), ("b", Some("1"))]).await;
    produce_keyed(client, "compacted", &[("a", Some("2")), ("b", None)]).await;
    new_compactor(server).compact_due_partitions().await.unwrap();
}

async fn check_records(client: &mut Client) {
    assert_eq!(client.produce("t", idempotent_batch(0)).await.base_offset, 0, "a duplicate");
    assert_eq!(read_all(client, "t").await, [keyed_record(0, "key", Some("value"))]);

    assert_eq!(lookup_offset(client, "large", -2).await.1, 3);
    let large = read_from(client, "large", 3).await;
    let expected = (3..20).map(|offset| (offset, (5, None, Some("x".repeat(7_000)))));
    assert!(large.into_iter().eq(expected));

    assert_eq!(produce_keyed(client, "compacted", &[("c", Some("1"))]).await, 4);
    let compacted = [(2, "a", Some("2")), (3, "b", None), (4, "c", Some("1"))];
    let compacted = compacted.map(|(offset, key, value)| keyed_record(offset, key, value));
    assert_eq!(read_all(client, "compacted").await, compacted);
}

async fn write_transactions(client: &mut Client) {
    client.create_topic("transactions", 1, &[]).await;
    let mut producer = TxnProducer::new(client, "producer", 2).await;
    for (value, is_commit) in [("committed", true), ("aborted", false)] {
        producer.send(client, "transactions", value).await;
        assert_eq!(producer.end_txn(client, is_commit).await, 0);
    }
    producer.send(client, "transactions", "open").await;
    let (id, epoch) = producer.id_and_epoch;
    let ids =
        InitProducerIdResponse::default().with_producer_id(id.into()).with_producer_epoch(epoch);
    client.call(&stage_offset((producer.id, &ids), "staged", "t", 2), 5).await;
}

/// Returns a group's offset, with its leader epoch and its metadata.
async fn committed_offset(client: &mut Client, group: &str) -> (i64, i32, String) {
    let request = offset_fetch_request().with_group_id(group_id(group));
    let fetched = client.call(&request, 7).await.topics.remove(0).partitions.remove(0);
    let metadata = fetched.metadata.unwrap_or_default().to_string();
    (fetched.committed_offset, fetched.committed_leader_epoch, metadata)
}

async fn check_transactions(client: &mut Client) {
    assert_eq!(read_committed(client, "transactions").await, ["committed"]);
    assert_eq!(committed_offset(client, "staged").await.0, -1);

    let ids = vec![TransactionalId(str_bytes("producer"))];
    let describe = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let open = client.call(&describe, 0).await.transaction_states.remove(0);
    assert_eq!((&*open.transaction_state, open.transaction_timeout_ms), ("Ongoing", 60_000));
    let id_and_epoch = (*open.producer_id, open.producer_epoch);
    let mut producer = TxnProducer { id: "producer", version: 2, id_and_epoch, next_sequence: 1 };
    producer.send(client, "transactions", "later").await;
    assert_eq!(producer.end_txn(client, true).await, 0);
    assert_eq!(read_committed(client, "transactions").await, ["committed", "open", "later"]);
    assert_eq!(committed_offset(client, "staged").await.0, 2);
}

async fn write_classic_group(client: &mut Client) {
    let join = join_request(b"subscription")
        .with_group_id(group_id("classic"))
        .with_group_instance_id(Some(str_bytes("instance")))
        .with_session_timeout_ms(300_000)
        .with_rebalance_timeout_ms(200_000);
    let joined = client.call(&join, 9).await;
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id.clone())
        .with_assignment("assignment".into());
    let sync = SyncGroupRequest::default()
        .with_group_id(join.group_id)
        .with_member_id(joined.member_id)
        .with_generation_id(joined.generation_id)
        .with_assignments(vec![assignment]);
    assert_eq!(client.call(&sync, 2).await.error_code, 0);
}

async fn check_classic_group(client: &mut Client) {
    let describe = DescribeGroupsRequest::default().with_groups(vec![group_id("classic")]);
    let group = client.call(&describe, 5).await.groups.remove(0);
    let protocol = [&*group.group_state, &group.protocol_type, &group.protocol_data];
    assert_eq!(protocol, ["Stable", "consumer", "range"]);
    let [member] = &group.members[..] else { panic!("{group:?}") };
    assert_eq!(member.group_instance_id.as_deref(), Some("instance"));
    assert_eq!([&*member.client_id, &member.client_host], ["test", "/127.0.0.1"]);
    assert_eq!(
        [&member.member_metadata, &member.member_assignment],
        ["subscription", "assignment"]
    );

    let heartbeat = HeartbeatRequest::default()
        .with_group_id(group.group_id.clone())
        .with_member_id(member.member_id.clone())
        .with_generation_id(1);
    assert_eq!(client.call(&heartbeat, 2).await.error_code, 0);
}

async fn write_consumer_group(client: &mut Client) {
    let mut heartbeat = consumer_heartbeat_request("consumer", "member", 0)
        .with_instance_id(Some(str_bytes("instance")))
        .with_rack_id(Some(str_bytes("rack")))
        .with_server_assignor(Some(str_bytes("range")))
        .with_subscribed_topic_regex(Some(str_bytes("no match")));
    loop {
        let response = client.call(&heartbeat, 1).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        if response.assignment.is_some_and(|assignment| !assignment.topic_partitions.is_empty()) {
            return;
        }
        heartbeat.member_epoch = response.member_epoch;
    }
}

async fn check_consumer_group(client: &mut Client) {
    let ids = vec![group_id("consumer")];
    let describe = ConsumerGroupDescribeRequest::default().with_group_ids(ids);
    let group = client.call(&describe, 1).await.groups.remove(0);
    assert_eq!(&*group.assignor_name, "range");
    let [member] = &group.members[..] else { panic!("{group:?}") };
    let texts = [&member.instance_id, &member.rack_id, &member.subscribed_topic_regex];
    assert_eq!(texts.map(|text| text.as_deref().unwrap()), ["instance", "rack", "no match"]);
    assert_eq!(&*member.subscribed_topic_names[0].0, "t");
    assert_eq!(member.assignment.topic_partitions[0].partitions, [0, 1]);

    let heartbeat = consumer_heartbeat_request("consumer", "member", member.member_epoch);
    assert!(member.member_epoch > 0 && client.call(&heartbeat, 1).await.error_code == 0);
}

async fn check_share_group(client: &mut Client) {
    let describe = ShareGroupDescribeRequest::default().with_group_ids(vec![group_id("g")]);
    let group = client.call(&describe, 1).await.groups.remove(0);
    let [member] = &group.members[..] else { panic!("{group:?}") };
    assert_eq!((&*member.member_id, member.member_epoch), ("a", group.group_epoch));
    assert_eq!(member.assignment.topic_partitions[0].partitions, [0, 1]);

    // The first record is still locked.
    assert_eq!(client.produce("t", idempotent_batch(1)).await.base_offset, 1);
    assert_eq!(join_and_acquire(client, "b").await, [(1, 1)]);
    assert_eq!(start_offsets_and_lags(client, Some(&[0])).await, [(0, 2)]);
}
