//! Users who may do something, and users who may not.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::{
    ANYONE, Client, batch, commit, enforce_acls, fetch, group, list_offsets, log_of, name, produce,
    server, server_with_super_user, text,
};
use crate::versions::every_answer;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_response::Assignment;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, CreateAclsRequest, DeleteAclsRequest, DeleteTopicsRequest,
    DescribeAclsRequest, InitProducerIdRequest, ListGroupsRequest, MetadataRequest,
    TransactionalId,
};
use straum::api::APIS;
use straum::api::server::Server;
use straum::metadata::acl_binding::{Operation, PatternType, Permission, ResourceType};

pub(crate) const ADMIN: &str = "User:admin";
pub(crate) const ALICE: &str = "User:alice";
pub(crate) const EVE: &str = "User:eve";

/// A broker at which rules count, and where the admin may do everything.
fn guarded() -> Arc<Server> {
    server_with_super_user(ADMIN, true)
}

/// A rule for all addresses.
fn rule(
    permission: Permission,
    principal: &str,
    operation: Operation,
    resource: (ResourceType, PatternType, &str),
) -> AclCreation {
    AclCreation::default()
        .with_resource_type(resource.0 as i8)
        .with_resource_pattern_type(resource.1 as i8)
        .with_resource_name(text(resource.2))
        .with_principal(text(principal))
        .with_host(text("*"))
        .with_operation(operation as i8)
        .with_permission_type(permission as i8)
}

pub(crate) fn topic(name: &str) -> (ResourceType, PatternType, &str) {
    (ResourceType::Topic, PatternType::Literal, name)
}

fn topics_from(prefix: &str) -> (ResourceType, PatternType, &str) {
    (ResourceType::Topic, PatternType::Prefixed, prefix)
}

async fn create(admin: &mut Client, rules: Vec<AclCreation>) {
    let created = admin.ask(&CreateAclsRequest::default().with_creations(rules), 3).await;
    assert!(created.results.iter().all(|result| result.error_code == 0), "{created:?}");
}

pub(crate) async fn allow(
    admin: &mut Client,
    principal: &str,
    operation: Operation,
    resource: (ResourceType, PatternType, &str),
) {
    create(admin, vec![rule(Permission::Allow, principal, operation, resource)]).await;
}

/// Removes all rules for an operation.
async fn remove(admin: &mut Client, operation: Operation) -> usize {
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(1)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(1)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(operation as i8)
        .with_permission_type(1);
    let deleted = admin.ask(&DeleteAclsRequest::default().with_filters(vec![filter]), 3).await;
    deleted.filter_results[0].matching_acls.len()
}

/// The topics that a client is shown, with the operations that it may do.
async fn shown(client: &mut Client) -> Vec<(String, i32)> {
    let request = MetadataRequest::default().with_topics(None);
    let shown = client.ask(&request.with_include_topic_authorized_operations(true), 9).await;
    let topics = shown.topics.iter();
    topics
        .map(|it| (it.name.as_ref().unwrap().to_string(), it.topic_authorized_operations))
        .collect()
}

/// The errors that a user without rights gets, for each kind of request. Apache Kafka 4.4 gives the same ones. Where there is none, lists
/// are empty, or the request is open to all.
fn refusals(key: i16) -> &'static [i16] {
    const TOPIC: i16 = 29;
    const GROUP: i16 = 30;
    const CLUSTER: i16 = 31;
    const TRANSACTIONAL_ID: i16 = 53;
    const UNKNOWN_ID: i16 = 100;
    const ILLEGAL_SASL_STATE: i16 = 34;
    match key {
        0 | 2 | 3 | 19 | 20 | 21 | 23 | 37 | 61 | 75 => &[TOPIC],
        1 => &[TOPIC, UNKNOWN_ID],
        8 | 9 | 11..=15 | 42 | 47 | 68 | 69 => &[GROUP],
        10 => &[GROUP, TRANSACTIONAL_ID],
        22 | 29 | 30 | 31 | 35 | 48 | 50 | 51 => &[CLUSTER],
        24 | 25 | 26 | 28 | 65 => &[TRANSACTIONAL_ID],
        32 | 33 | 44 => &[TOPIC, CLUSTER],
        17 | 36 => &[ILLEGAL_SASL_STATE],
        16 | 18 | 60 | 66 => &[],
        _ => panic!("what does a user without rights get from request {key}?"),
    }
}

/// All error codes in the text of a response.
fn errors(answer: &str) -> Vec<i16> {
    let codes = answer.split("error_code: ").skip(1);
    let code = |text: &str| text.split([',', ' ', '}']).next().unwrap().parse().unwrap();
    // A name that comes more than once is invalid, whatever it is.
    codes
        .map(code)
        .filter(|code| ![0, ResponseError::InvalidRequest.code()].contains(code))
        .collect()
}

#[tokio::test]
async fn who_may_do_nothing_changes_nothing_and_is_not_told_what_there_is() {
    let (full, empty) = (guarded(), guarded());
    let mut admin = Client::of(&full, ADMIN);
    admin.create("t", 2, &[]).await;
    assert_eq!(admin.produce("t", batch(ANYONE, &[(5, None, "secret")])).await.error_code, 0);
    admin.ask(&commit("g", 1), 8).await;
    let producer = InitProducerIdRequest::default().with_transaction_timeout_ms(1_000);
    let producer = producer.with_transactional_id(Some(TransactionalId(text("a"))));
    assert_eq!(admin.ask(&producer, 4).await.error_code, 0);

    let state = |server: &Arc<Server>| {
        let log = log_of(server, "t");
        server.broker.read(move |broker| {
            let registers = broker.engine().registers("");
            let registers = registers.map(|(name, version, _)| (name.to_owned(), version));
            let registers: BTreeMap<_, _> = registers.collect();
            let commits = broker.engine().groups().map(str::to_owned).collect::<Vec<_>>();
            let transactions = broker.engine().transactions().count();
            (registers, commits, transactions, format!("{:?}", broker.engine().bounds(&log)))
        })
    };
    let before = state(&full).await.unwrap();
    let clusters = [&full, &empty].map(|it| it.broker.image().cluster_id().unwrap().to_owned());
    let told = every_answer(&mut Client::of(&full, EVE)).await;
    assert_eq!(state(&full).await.unwrap(), before);

    let told_of_nothing = every_answer(&mut Client::of(&empty, EVE)).await;
    assert_eq!(told.len(), APIS.len());
    for ((key, answers), (_, others)) in told.iter().zip(&told_of_nothing) {
        for (answer, other) in answers.iter().zip(others) {
            assert_eq!(answer.replace(&clusters[0], ""), other.replace(&clusters[1], ""), "{key}");
            let errors = errors(answer);
            let expected = refusals(*key);
            assert!(errors.iter().all(|error| expected.contains(error)), "{key}: {answer}");
        }
        // The first versions of some have no place for it.
        let is_refused = answers.last().is_some_and(|answer| !errors(answer).is_empty());
        assert_eq!(is_refused, !refusals(*key).is_empty(), "{key}: {answers:?}");
    }
}

#[tokio::test]
async fn each_does_what_the_rules_allow_and_a_denial_counts_more_than_any_permission() {
    use Operation::{Describe, Read, Write};
    let server = guarded();
    let (mut admin, mut alice) = (Client::of(&server, ADMIN), Client::of(&server, ALICE));
    for topic in ["orders", "orders-secret", "other"] {
        admin.create(topic, 1, &[]).await;
    }
    let denied = ResponseError::TopicAuthorizationFailed.code();
    let record = || batch(ANYONE, &[(5, None, "v")]);
    assert_eq!(alice.produce_to_known("orders", record()).await.error_code, denied);
    assert_eq!(shown(&mut alice).await, []);
    // franz-go asks for an id by default, and its user may need nothing but to write to one topic.
    let producer = InitProducerIdRequest::default().with_transactional_id(None);
    let refused = alice.ask(&producer, 4).await.error_code;
    assert_eq!(refused, ResponseError::ClusterAuthorizationFailed.code());

    allow(&mut admin, ALICE, Write, topic("orders")).await;
    assert_eq!(alice.ask(&producer, 4).await.error_code, 0);
    assert_eq!(alice.produce_to_known("orders", record()).await.error_code, 0);
    assert_eq!(alice.fetch("orders", 0).await.0, denied);
    assert_eq!(alice.produce_to_known("orders-secret", record()).await.error_code, denied);
    let may = |operations: &[Operation]| operations.iter().fold(0, |all, it| all | 1 << *it as i32);
    assert_eq!(shown(&mut alice).await, [("orders".to_owned(), may(&[Write, Describe]))]);

    allow(&mut admin, "User:*", Read, topics_from("orders")).await;
    assert_eq!(alice.fetch("orders", 0).await.0, 0);
    assert_eq!(alice.fetch("orders-secret", 0).await.0, 0);
    assert_eq!(alice.fetch("other", 0).await.0, denied);
    let all = rule(Permission::Deny, ALICE, Read, topics_from("orders-"));
    create(&mut admin, vec![all]).await;
    allow(&mut admin, ALICE, Read, topic("orders-secret")).await;
    assert_eq!(alice.fetch("orders-secret", 0).await.0, denied);
    let latest = alice.ask(&list_offsets("orders-secret", &[0], -1), 5).await;
    assert_eq!(latest.topics[0].partitions[0].error_code, 0, "it may be described still");

    // Of the rules for a topic some go, and the others hold; when the last one is gone, all is denied.
    assert_eq!(remove(&mut admin, Read).await, 3);
    assert_eq!(alice.produce_to_known("orders", record()).await.error_code, 0);
    assert_eq!(remove(&mut admin, Write).await, 1);
    assert_eq!(alice.produce_to_known("orders", record()).await.error_code, denied);
    assert_eq!(admin.fetch("orders", 0).await.0, 0);
}

#[tokio::test]
async fn lists_leave_out_what_a_user_may_not_see_and_an_id_does_not_tell_a_name() {
    let server = guarded();
    let (mut admin, mut alice) = (Client::of(&server, ADMIN), Client::of(&server, ALICE));
    admin.create("t", 1, &[]).await;
    admin.ask(&commit("billing", 1), 8).await;
    admin.ask(&commit("hidden", 1), 8).await;
    let billing = (ResourceType::Group, PatternType::Prefixed, "bill");
    allow(&mut admin, ALICE, Operation::Read, billing).await;
    let groups = alice.ask(&ListGroupsRequest::default(), 3).await.groups;
    assert_eq!(groups.iter().map(|it| &**it.group_id).collect::<Vec<_>>(), ["billing"]);

    let wanted = MetadataRequestTopic::default().with_name(Some(name("t")));
    let wanted = MetadataRequest::default().with_topics(Some(vec![wanted]));
    let id = admin.ask(&wanted, 12).await.topics[0].topic_id;
    let wanted = MetadataRequestTopic::default().with_name(None).with_topic_id(id);
    let wanted = MetadataRequest::default().with_topics(Some(vec![wanted]));
    let told = alice.ask(&wanted, 12).await.topics.remove(0);
    assert_eq!((told.error_code, told.name), (29, None));
    let state = DeleteTopicState::default().with_name(None).with_topic_id(id);
    let delete = DeleteTopicsRequest::default().with_topics(vec![state]);
    let told = alice.ask(&delete, 6).await.responses.remove(0);
    assert_eq!((told.error_code, told.name), (29, None));
    allow(&mut admin, ALICE, Operation::Describe, topic("t")).await;
    let told = alice.ask(&delete, 6).await.responses.remove(0);
    assert_eq!((told.error_code, told.name), (29, Some(name("t"))));
}

/// Sends a heartbeat of a member that subscribes to all topics, and returns how many partitions it got.
async fn partitions(client: &mut Client, epoch: i32) -> (i32, usize) {
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("g"))
        .with_member_id(text("m"))
        .with_member_epoch(epoch)
        .with_rebalance_timeout_ms(10_000)
        .with_subscribed_topic_names(None)
        .with_subscribed_topic_regex(Some(text(".*")))
        .with_topic_partitions(Some(Vec::new()));
    let answer = client.ask(&request, 1).await;
    assert_eq!(answer.error_code, 0, "{answer:?}");
    let Assignment { topic_partitions, .. } = answer.assignment.unwrap();
    (answer.member_epoch, topic_partitions.iter().map(|it| it.partitions.len()).sum())
}

#[tokio::test]
async fn a_pattern_for_all_topics_matches_those_that_its_user_may_see() {
    let server = guarded();
    let (mut admin, mut alice) = (Client::of(&server, ADMIN), Client::of(&server, ALICE));
    for topic in ["a", "b", "c"] {
        admin.create(topic, 1, &[]).await;
    }
    let groups = (ResourceType::Group, PatternType::Literal, "*");
    allow(&mut admin, ALICE, Operation::Read, groups).await;
    allow(&mut admin, ALICE, Operation::Read, topic("a")).await;
    let (epoch, count) = partitions(&mut alice, 0).await;
    assert_eq!(count, 1);
    allow(&mut admin, ALICE, Operation::Read, topic("b")).await;
    assert_eq!(partitions(&mut alice, epoch).await.1, 2);
}

#[tokio::test]
async fn before_rules_count_only_a_super_user_writes_them_and_all_else_is_open() {
    let server = server();
    let mut eve = Client::of(&server, EVE);
    let refused = eve.ask(&DescribeAclsRequest::default(), 3).await;
    assert_eq!(refused.error_code, ResponseError::SecurityDisabled.code());
    let server = server_with_super_user(ADMIN, false);
    let mut eve = Client::of(&server, EVE);
    let mut admin = Client::of(&server, ADMIN);
    allow(&mut admin, ALICE, Operation::Read, topic("t")).await;
    let refused = eve.ask(&DescribeAclsRequest::default(), 3).await;
    assert_eq!(refused.error_code, ResponseError::SecurityDisabled.code());
    eve.create("t", 1, &[]).await;

    enforce_acls(&server).await;
    assert_eq!(eve.fetch("t", 0).await.0, ResponseError::TopicAuthorizationFailed.code());
    assert_eq!(Client::of(&server, ALICE).fetch("t", 0).await.0, 0);
    let fetched = eve.ask(&fetch("t", &[0], 0), 11).await;
    assert!(fetched.responses[0].partitions[0].records.as_ref().is_none_or(bytes::Bytes::is_empty));
    let refused = eve.ask(&produce("t", vec![(0, batch(ANYONE, &[(5, None, "v")]))]), 9).await;
    assert_eq!(refused.responses[0].partition_responses[0].error_code, 29);
}
