//! Tests of the console's actions, and of the ACLs that they need.

use serde_json::{Value, json};
use straum_broker::metadata::security_protocol::SecurityProtocol::SaslPlaintext;
use straum_protocol::acl::{Operation, ResourceType};

use super::{BrowserTab, join_group, message_texts};
use crate::authentication::create_alice;
use crate::common::{
    ADMIN, ALICE, AclResource, Client, ConfigResource, NON_IDEMPOTENT, TxnProducer,
    alter_credentials_request, batch, in_memory_server, server_with_super_user, topic_resource,
};

#[tokio::test]
async fn topic_is_created_configured_grown_emptied_and_deleted() {
    let tab = BrowserTab::open(&in_memory_server()).await;
    let topic = json!({ "topic": "t" });
    let retention = async || {
        let configs = tab.call("topic", topic.clone()).await["configs"].take();
        let mut configs = configs.as_array().unwrap().iter();
        configs
            .find(|config| config["name"] == "retention.ms" && config["source"] == "topic")
            .map(|config| config["value"].clone())
    };
    let create = json!({ "topic": "t", "partitions": 2, "configs": [["retention.ms", "1000000"]] });
    tab.call("create-topic", create.clone()).await;
    assert_eq!(tab.try_call("create-topic", &create).await.0, 400);
    assert_eq!(retention().await.unwrap(), "1000000");
    tab.call("configure-topic", json!({ "topic": "t", "changes": [["retention.ms", null]] })).await;
    assert_eq!(retention().await, None);
    tab.call("grow-topic", json!({ "topic": "t", "partitions": 3 })).await;
    tab.call("produce", json!({ "topic": "t", "partition": 2, "value": "v" })).await;
    tab.call("empty-topic", topic.clone()).await;
    let emptied = tab.call("topic", topic.clone()).await;
    assert_eq!((&emptied["offsets"], &emptied["partitions"][2]["start"]), (&json!(0), &json!(1)));
    assert_eq!(message_texts(&tab.call("search", topic.clone()).await, "value"), [""; 0]);
    tab.call("delete-topic", topic.clone()).await;
    assert_eq!(tab.try_call("topic", &topic).await.0, 404);
}

#[tokio::test]
async fn action_that_a_browser_sends_again_runs_once() {
    let tab = BrowserTab::open(&in_memory_server()).await;
    let topic = json!({ "topic": "t" });
    tab.call("create-topic", json!({ "topic": "t", "partitions": 1, "configs": [] })).await;
    for (key, status) in [("a", 200), ("b", 200), ("a", 409)] {
        let tab = tab.with_header("Idempotency-Key", key);
        assert_eq!(tab.try_call("produce", &json!({ "topic": "t", "value": key })).await.0, status);
        tab.call("topic", topic.clone()).await; // A query may be repeated.
    }
    assert_eq!(tab.call("topic", topic).await["offsets"], 2);
}

#[tokio::test]
async fn share_group_is_shown_with_its_problems_and_is_reset_and_deleted() {
    let server = in_memory_server();
    let client = &mut Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v"); 150])).await;
    for (name, value) in [
        ("share.auto.offset.reset", "earliest"),
        ("share.partition.max.record.locks", "100"),
        ("errors.deadletterqueue.topic.name", "dlq.missing"),
    ] {
        client.set_config(ConfigResource::Group("g"), name, value).await;
    }
    client.join_and_acquire("g", "m").await;
    let tab = BrowserTab::open(&server).await;
    let group = json!({ "group": "g" });
    let listed = &tab.call("groups", json!({})).await["groups"][0];
    assert_eq!((&listed["lag"], &listed["share"]["full_count"]), (&json!(150), &json!(1)));
    assert!(listed["share"]["dead_letter_problem"].as_str().unwrap().contains("dlq.missing"));
    let range = json!({
        "topic": "t", "partition": 0, "first_offset": 0, "last_offset": 99,
        "state": "acquired", "delivery_count": 1, "member_id": "m",
    });
    assert_eq!(tab.call("group", group.clone()).await["in_flight_ranges"], json!([range]));

    client.set_config(ConfigResource::Group("g"), "share.retry.backoff.ms", "60000").await;
    let mut reconnected = Client::new(&server);
    reconnected.join_and_acquire("g", "m").await; // Releases the records of the old session.
    let range = &tab.call("group", group.clone()).await["in_flight_ranges"][0];
    assert!(range["state"] == "delayed" && range["retry_at_ms"].is_u64(), "{range}");

    client.share_heartbeat("g", "m", -1).await;
    let plan = tab.call("plan-reset", json!({ "group": "g", "topic": "t" })).await;
    assert_eq!((&plan[0]["from"], &plan[0]["to"]), (&json!(0), &json!(1)));
    tab.call("reset-offsets", json!({ "group": "g", "topic": "t", "offsets": [[0, 1]] })).await;
    let reset = tab.call("group", group.clone()).await;
    assert_eq!((&reset["lag"], &reset["share"]["in_flight"]), (&json!(149), &json!(0)));
    tab.call("delete-group", group.clone()).await;
    assert_eq!(tab.try_call("group", &group).await.0, 404);
}

#[tokio::test]
async fn offsets_are_reset_as_planned_if_the_group_is_empty() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(&mut client, "w", 2).await;
    assert_eq!(producer.produce_record(&mut client, "t", "aborted").await, 0);
    producer.end_txn(&mut client, false).await;
    for n in 0..3 {
        client.produce("t", batch(NON_IDEMPOTENT, &[(1_000 * n, None, "v")])).await;
    }
    let tab = BrowserTab::open(&server).await;
    let group = json!({ "group": "g" });
    assert_eq!(tab.try_call("group", &group).await.0, 404);
    let skip = Value::Null; // At first there is no commit, and an aborted record comes first.
    for (to, lag) in [
        (skip.clone(), 4),
        (skip.clone(), 2),
        (skip.clone(), 1),
        (json!("earliest"), 5),
        (json!({ "offset": 99 }), 0),
        (json!({ "offset": 1 }), 4),
        (json!("latest"), 0),
        (skip, 0),
    ] {
        let plan = tab.call("plan-reset", json!({ "group": "g", "topic": "t", "to": to })).await;
        let reset = json!({ "group": "g", "topic": "t", "offsets": [[0, plan[0]["to"]]] });
        tab.call("reset-offsets", reset).await;
        assert_eq!(plan[0]["lag"], lag, "{to}");
        assert_eq!(tab.call("group", group.clone()).await["lag"], lag, "{to}");
    }
    tab.call("delete-group", group.clone()).await;
    assert_eq!(tab.call("groups", json!({})).await["count"], 0);

    join_group(&mut client).await;
    let reset = json!({ "group": "g", "topic": "t", "offsets": [[0, 0]] });
    for (endpoint, params) in [("reset-offsets", reset), ("delete-group", group)] {
        let error = tab.try_call(endpoint, &params).await.1["error"].to_string();
        assert!(error.contains("stop its consumers first"), "{error}");
    }
}

/// Returns calls that succeed in this order for a user who may do everything.
fn privileged_calls() -> [(&'static str, Value); 21] {
    let bob = json!({ "user": "bob", "password": "builder" });
    let acls = json!([{
        "resource": "TOPIC", "pattern": "LITERAL", "name": "t", "principal": "User:bob",
        "host": "*", "operation": "READ", "permission": "ALLOW",
    }]);
    let quota = json!({ "entity": { "user": "bob" }, "changes": [["producer_byte_rate", 1e6]] });
    [
        ("create-topic", json!({ "topic": "new" })),
        ("configure-topic", json!({ "topic": "t", "changes": [["retention.ms", "-1"]] })),
        ("grow-topic", json!({ "topic": "t", "partitions": 2 })),
        ("produce", json!({ "topic": "t", "value": "v", "partition": 0 })),
        ("search", json!({ "topic": "t" })),
        ("message", json!({ "topic": "t", "partition": 0, "offset": 0 })),
        ("plan-reset", json!({ "group": "g", "topic": "t" })),
        ("reset-offsets", json!({ "group": "g", "topic": "t", "offsets": [[0, 1]] })),
        ("delete-group", json!({ "group": "g" })),
        ("empty-topic", json!({ "topic": "t" })),
        ("delete-topic", json!({ "topic": "t" })),
        ("create-user", bob.clone()),
        ("set-password", bob.clone()),
        ("users", json!({})),
        ("delete-user", bob),
        ("create-acls", acls.clone()),
        ("acls", json!({})),
        ("delete-acls", acls),
        ("alter-quota", quota),
        ("quotas", json!({})),
        ("chart", json!("cluster")),
    ]
}

#[tokio::test]
async fn every_action_needs_its_permission() {
    let server = server_with_super_user(ADMIN, true);
    assert!(create_alice(&server).await);
    let mut admin = Client::authenticated_as(&server, ADMIN);
    admin.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    admin.commit_offset("g", 0).await;
    let all_groups = AclResource::literal(ResourceType::Group, "*");
    let cluster = AclResource::literal(ResourceType::Cluster, "kafka-cluster");
    admin.allow(ALICE, Operation::Describe, topic_resource("*")).await;
    admin.allow(ALICE, Operation::Describe, all_groups).await;
    let mut tab = BrowserTab::open_with_protocol(&server, SaslPlaintext).await;
    assert_eq!(tab.sign_in("secret ").await, "200");
    for (endpoint, params) in privileged_calls() {
        let (status, response) = tab.try_call(endpoint, &params).await;
        assert_eq!(status, 403, "{endpoint}: {response}");
    }
    for resource in [topic_resource("*"), all_groups, cluster] {
        admin.allow(ALICE, Operation::All, resource).await;
    }
    for (endpoint, params) in privileged_calls() {
        let (status, response) = tab.try_call(endpoint, &params).await;
        assert_eq!(status, 200, "{endpoint}: {response}");
    }
}

#[tokio::test]
async fn changed_password_ends_session_which_does_not_continue_anonymously() {
    let server = server_with_super_user(ADMIN, false);
    assert!(create_alice(&server).await);
    let mut tab = BrowserTab::open(&server).await;
    let topic = json!({ "topic": "t" });
    assert_eq!(tab.sign_in("secret ").await, "200");
    let change = alter_credentials_request(&[], &[("alice", 1, 4_096)]);
    let changed = Client::authenticated_as(&server, ADMIN).call(&change, 0).await;
    assert_eq!(changed.results[0].error_code, 0);
    assert_eq!(tab.try_call("create-topic", &topic).await.0, 401);
    tab.with_header("Cookie", "").call("create-topic", topic).await;
}
