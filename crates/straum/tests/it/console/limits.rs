//! Tests that the console stays bounded, and says what it leaves out.

use std::time::Duration;

use bytes::BufMut;
use kafka_protocol::messages::JoinGroupRequest;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use serde_json::{Value, json};
use straum_broker::metadata::security_protocol::SecurityProtocol::SaslPlaintext;
use straum_protocol::acl::{Operation, ResourceType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{BrowserTab, Sampler, message_texts};
use crate::authentication::create_alice;
use crate::common::{
    ADMIN, ALICE, AclResource, Client, NON_IDEMPOTENT, batch, group_id, in_memory_server,
    server_with_super_user, str_bytes,
};

/// Joins a classic group, and assigns itself 20,000 partitions of a topic with a long name.
async fn join_with_huge_assignment(client: &mut Client, group: &str) {
    let protocol = JoinGroupRequestProtocol::default().with_name(str_bytes("range"));
    let join = JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(60_000)
        .with_protocol_type(str_bytes("consumer"))
        .with_protocols(vec![protocol]);
    let joined = client.call(&join, 3).await;
    let mut assignment = [&[0, 0, 0, 0, 0, 1, 0, 249][..], &[b't'; 249]].concat();
    assignment.put_i32(20_000);
    assignment.extend((0..20_000).chain([-1]).flat_map(i32::to_be_bytes));
    client.at_version(2).sync_group(group, &joined, &assignment).await;
}

#[tokio::test]
async fn group_with_huge_assignment_is_unknown_and_others_are_listed() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    client.commit_offset("g", 0).await;
    join_with_huge_assignment(&mut client, "huge").await;
    let tab = BrowserTab::open(&server).await;
    let groups = tab.call("groups", json!({})).await;
    assert_eq!((&groups["groups"][0]["id"], &groups["lag"]), (&json!("g"), &Value::Null));
    let (_, response) = tab.try_call("group", &json!({ "group": "huge" })).await;
    assert_eq!(response["error"], r#"group "huge" has too many partitions"#);
}

#[tokio::test]
async fn group_with_empty_id_is_counted() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    client.commit_offset("", 0).await;
    let groups = BrowserTab::open(&server).await.call("groups", json!({})).await;
    assert_eq!(groups["lag"], 1, "{groups}");
}

#[tokio::test]
async fn groups_that_may_only_be_listed_make_the_totals_unknown() {
    let server = server_with_super_user(ADMIN, true);
    assert!(create_alice(&server).await);
    let mut admin = Client::authenticated_as(&server, ADMIN);
    admin.create_topic("t", 1, &[]).await;
    admin.commit_offset("g", 0).await;
    let cluster = AclResource::literal(ResourceType::Cluster, "kafka-cluster");
    admin.allow(ALICE, Operation::Describe, cluster).await;
    let mut tab = BrowserTab::open_with_protocol(&server, SaslPlaintext).await;
    assert_eq!(tab.sign_in("secret ").await, "200");
    let groups = tab.call("groups", json!({})).await;
    assert_eq!([&groups["count"], &groups["lag"]], [&Value::Null; 2]);
    assert_eq!(groups["unknowns"], json!(["you lack the Describe permission on 1 of 1 groups"]));
}

#[tokio::test]
async fn calls_fail_instead_of_waiting_for_a_quota() {
    let server = in_memory_server();
    let value = "v".repeat(100_000);
    Client::new(&server).produce("t", batch(NON_IDEMPOTENT, &[(1, None, &value)])).await;
    let tab = BrowserTab::open(&server).await;
    let query = json!({ "topic": "t" });
    let changes = json!([["consumer_byte_rate", 100], ["producer_byte_rate", 100]]);
    tab.call("alter-quota", json!({ "entity": { "user": "ANONYMOUS" }, "changes": changes })).await;
    let searches = async {
        tab.try_call("search", &query).await;
        tab.try_call("search", &query).await
    };
    let (_, response) = timeout(Duration::from_secs(20), searches).await.unwrap();
    assert!(response["error"].to_string().contains("consumer_byte_rate"), "{response}");
    let message = json!({ "topic": "t", "value": value });
    tab.call("produce", message.clone()).await;
    assert_eq!(tab.try_call("produce", &message).await.0, 429);
}

#[tokio::test]
async fn throttled_connection_of_the_console_is_not_muted() {
    let server = in_memory_server();
    let tab = BrowserTab::open(&server).await;
    let changes = json!([["producer_byte_rate", 100]]);
    tab.call("alter-quota", json!({ "entity": { "user": "ANONYMOUS" }, "changes": changes })).await;
    let mut client = Client::of_console(&server);
    let records = batch(NON_IDEMPOTENT, &[(1, None, &"v".repeat(100_000))]);
    assert!(client.produce_batches("t", vec![(0, records)]).await.throttle_time_ms > 0);
    timeout(Duration::from_secs(30), client.create_topic("next", 1, &[])).await.unwrap();
}

#[tokio::test]
async fn search_is_not_consumption_and_its_text_is_limited() {
    let server = in_memory_server();
    Client::new(&server).produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    let tab = BrowserTab::open(&server).await;
    let topic = json!({ "topic": "t" });
    let found = tab.search(topic.clone()).await;
    assert_eq!(message_texts(&found, "value"), ["v"]);
    assert_eq!(found["unvisited_count"], 0);
    Sampler::new().sample(&[&server]).await;
    assert_eq!(tab.call("topic", topic).await["traffic"][2], 0);
    let long = json!({ "topic": "t", "text": "a".repeat(257) });
    assert_eq!(tab.try_call("search", &long).await.0, 400);
}

#[tokio::test]
async fn client_that_has_not_signed_in_can_neither_send_nor_receive_much() {
    let tab = BrowserTab::open_with_protocol(&in_memory_server(), SaslPlaintext).await;
    let quoted = json!("\x7f".repeat(30_000)).to_string();
    let response = tab.send("POST /console/api/login HTTP/1.0", &quoted).await;
    assert!(response.starts_with("HTTP/1.0 400") && response.len() < 5_000, "{}", response.len());
    // These are rejected although their bodies never arrive.
    let foreign = tab.with_header("X-Straum-Token", "");
    for (tab, endpoint, status) in
        [(&tab, "login", "413"), (&tab, "produce", "413"), (&foreign, "login", "412")]
    {
        let headers = tab.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers: String = headers.collect();
        let head = format!(
            "POST /console/api/{endpoint} HTTP/1.0\r\n{headers}Content-Length: 99999\r\n\r\n"
        );
        let mut stream = TcpStream::connect(tab.address).await.unwrap();
        let mut start = [0; 12];
        stream.write_all(head.as_bytes()).await.unwrap();
        timeout(Duration::from_secs(20), stream.read_exact(&mut start)).await.unwrap().unwrap();
        assert_eq!(&start[9..], status.as_bytes(), "{endpoint}");
    }
}

#[tokio::test]
async fn reset_checks_its_topic_and_partitions_first() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let tab = BrowserTab::open(&server).await;
    for topic in ["t", "unknown"] {
        let reset = json!({ "group": "g", "topic": topic, "offsets": [[0, 0], [1, 0]] });
        let (status, response) = tab.try_call("reset-offsets", &reset).await;
        assert!(status == 404 && !response.to_string().contains("group"), "{response}");
    }
    assert_eq!(tab.call("groups", json!({})).await["count"], 0);
}

#[tokio::test]
async fn requests_are_limited_in_their_elements_and_names_but_not_in_a_message() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let tab = BrowserTab::open(&server).await;
    let long = "n".repeat(32_768);
    for (endpoint, request) in [
        ("create-acls", json!([{ "a": "\\", "x": vec![0; 100_000] }])),
        ("produce", json!({ "topic": "t", "headers": vec![["", ""]; 40_000] })),
        ("produce", json!({ "topic": long })),
        ("reset-offsets", json!({ "group": long, "topic": "t", "offsets": [[0, 0]] })),
    ] {
        assert_eq!(tab.try_call(endpoint, &request).await.0, 413, "{endpoint}");
    }
    let value = format!("\"{}", ",".repeat(100_001));
    tab.call("produce", json!({ "topic": "t", "value": value })).await;
}

#[tokio::test]
async fn search_continues_only_in_partitions_that_exist() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let tab = BrowserTab::open(&server).await;
    for (topic, partition, status) in [("t", 0, 200), ("t", 1, 404), ("unknown", 0, 404)] {
        let search = json!({ "topic": topic, "ranges": [[partition, 0, 0, 0, true]] });
        assert_eq!(tab.try_call("search", &search).await.0, status, "{search}");
    }
}
