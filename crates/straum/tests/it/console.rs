//! Tests of the console's HTTP API and its access control, from a browser's point of view.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::ConsumerGroupHeartbeatRequest;
use serde_json::{Value, json};
use straum::api::server::ServerState;
use straum::console::http::{self, ConsoleOptions};
use straum::console::listeners::ListenerInfo;
use straum::metadata::acl_binding::Operation;
use straum::metadata::security_protocol::SecurityProtocol::{self, Plaintext, SaslPlaintext};
use straum::net::listener::ListenerConfig;
use straum::protocol::record_content::encode_content;
use straum::protocol::records::put_record;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::authentication::{alter_credentials_request, create_alice};
use crate::authorization::{ADMIN, ALICE, allow, topic_resource};
use crate::common::{
    Client, NON_IDEMPOTENT, batch, batch_from_body, group_id, in_memory_server,
    offset_commit_request, server_with_super_user, str_bytes,
};
use crate::transactions::TxnProducer;

/// A simulated browser tab with the console open.
struct BrowserTab {
    address: SocketAddr,
    /// The headers sent with every request, including the CSRF token.
    headers: Vec<(&'static str, String)>,
}

impl BrowserTab {
    async fn open(server: &Arc<ServerState>) -> Self {
        Self::open_with_protocol(server, Plaintext).await
    }

    /// Opens the console of a broker whose client listener uses `protocol`.
    async fn open_with_protocol(server: &Arc<ServerState>, protocol: SecurityProtocol) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let advertised = Some(("broker.example".into(), 9_092));
        let info = ListenerInfo {
            listener: ListenerConfig { protocol, advertised, ..ListenerConfig::default() },
            host: "localhost".into(),
            addresses: vec!["127.0.0.1:9092".parse().unwrap()],
        };
        let options = ConsoleOptions { listeners: vec![info], ..ConsoleOptions::default() };
        tokio::spawn(http::serve(listener, Arc::clone(server), options));
        let mut tab = Self { address, headers: vec![("Host", address.to_string())] };
        let html = tab.send("GET / HTTP/1.0", "").await;
        let token = html.split_once("name=\"token\" content=\"").unwrap().1;
        tab.set_header("X-Straum-Token", token.split_once('"').unwrap().0);
        tab.set_header("Sec-Fetch-Site", "same-origin");
        tab.set_header("Origin", &format!("http://{address}"));
        tab
    }

    fn set_header(&mut self, name: &'static str, value: &str) {
        self.headers.retain(|header| header.0 != name);
        self.headers.push((name, value.to_owned()));
    }

    /// Returns a copy with one header changed.
    fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut copy = Self { address: self.address, headers: self.headers.clone() };
        copy.set_header(name, value);
        copy
    }

    /// Sends a request and returns the raw response.
    async fn send(&self, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let headers = self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers: String = headers.collect();
        let length = body.len();
        let raw_request = format!("{request}\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        stream.write_all(raw_request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Calls an API endpoint and returns the status and JSON body.
    async fn try_call(&self, endpoint: &str, params: &Value) -> (u16, Value) {
        let request = format!("POST /console/api/{endpoint} HTTP/1.0");
        let response = self.send(&request, &params.to_string()).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap())
    }

    async fn call(&self, endpoint: &str, params: Value) -> Value {
        let (status, response) = self.try_call(endpoint, &params).await;
        assert_eq!(status, 200, "{response}");
        response
    }

    /// Signs in as `alice` and returns the HTTP status.
    async fn sign_in(&mut self, password: &str) -> String {
        let body = json!({ "user": "alice", "password": password }).to_string();
        let response = self.send("POST /console/api/login HTTP/1.0", &body).await;
        if let Some((_, cookie)) = response.split_once("set-cookie: ") {
            assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
            self.set_header("Cookie", cookie.split_once(';').unwrap().0);
        }
        response[9..12].to_owned()
    }
}

/// Returns the text of `field` (`key` or `value`) of each message in a search response.
fn message_texts<'a>(response: &'a Value, field: &str) -> Vec<&'a str> {
    let messages = response["messages"].as_array().unwrap();
    messages.iter().map(|message| message[field]["text"].as_str().unwrap_or("none")).collect()
}

#[tokio::test]
async fn produced_message_is_searchable_and_partitioned_like_java_client() {
    let (server, query) = (in_memory_server(), json!({ "topic": "t", "text": "PEAR" }));
    Client::new(&server).create_topic("t", 12, &[]).await;
    let tab = BrowserTab::open(&server).await;
    let message =
        json!({ "topic": "t", "key": "foobar", "value": "two pears", "headers": [["a", "b"]] });
    // The Java producer computes murmur2("foobar") = -790332482.
    assert_eq!(tab.call("produce", message).await, json!({ "partition": 6, "offset": 0 }));
    tab.call("produce", json!({ "topic": "t", "key": "foobar", "value": null })).await;
    tab.call("produce", json!({ "topic": "t", "value": "an apple" })).await;
    let found = tab.call("search", query).await;
    assert_eq!(message_texts(&found, "value"), ["two pears"]);
    assert_eq!(found["messages"][0]["headers"][0][1]["text"], "b");
    let by_key =
        tab.call("search", json!({ "topic": "t", "key": "foobar", "from": "earliest" })).await;
    assert_eq!(message_texts(&by_key, "value"), ["two pears", "none"]);
    let topics = tab.call("topics", json!({ "name": "T" })).await;
    assert_eq!((&topics["count"], &topics["topics"][0]["end"]), (&json!(1), &json!(3)));
}

#[tokio::test]
async fn api_calls_without_csrf_token_are_rejected() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let tab = BrowserTab::open(&server).await;
    let without_token = tab.with_header("X-Straum-Token", "");
    let message = json!({ "topic": "t", "value": "v" });
    for name in ["produce", "topics", "login"] {
        assert_eq!(without_token.try_call(name, &message).await.0, 412, "{name}");
    }
    assert_eq!(tab.call("produce", message).await["offset"], 0);
}

/// Every request here carries a valid CSRF token, as if the browser's same-origin policy had
/// failed.
#[tokio::test]
async fn cross_site_and_dns_rebinding_requests_are_rejected() {
    let server = in_memory_server();
    Client::new(&server).create_topic("t", 1, &[]).await;
    let tab = BrowserTab::open(&server).await;
    let message = json!({ "topic": "t", "value": "v" });
    for (name, value) in [
        ("Host", "rebound.example"), // DNS rebinding: the name now resolves to this host.
        ("Host", "rebound.example:8092"),
        ("Origin", "http://evil.example"),
        ("Origin", "null"),
        ("Sec-Fetch-Site", "cross-site"),
        ("Sec-Fetch-Site", "same-site"),
    ] {
        let attacker = tab.with_header(name, value);
        assert_eq!(attacker.try_call("produce", &message).await.0, 403, "{name}: {value}");
    }
    let index = tab.with_header("Host", "rebound.example").send("GET / HTTP/1.0", "").await;
    assert!(index.starts_with("HTTP/1.0 403") && !index.contains("token"), "{index}");
    let metrics =
        tab.with_header("Host", "rebound.example").send("GET /metrics HTTP/1.0", "").await;
    assert!(metrics.starts_with("HTTP/1.0 403"), "{metrics}");
    assert!(tab.send("GET /metrics HTTP/1.0", "").await.contains("# EOF"));
    let preflight = tab.send("OPTIONS /console/api/produce HTTP/1.0", "").await;
    assert!(!preflight.to_lowercase().contains("access-control"), "{preflight}");
    assert_eq!(tab.call("produce", message).await["offset"], 0);
    for host in ["localhost:1", "[::1]:1", "10.0.0.1", "Broker.example:1"] {
        let same_origin =
            tab.with_header("Host", host).with_header("Origin", &format!("http://{host}"));
        same_origin.call("topics", json!({})).await;
    }
}

#[tokio::test]
async fn newest_first_search_skips_aborted_and_open_transactions() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 1, &[]).await;
    for n in 0..60 {
        client.produce("t", batch(NON_IDEMPOTENT, &[(n, None, &n.to_string())])).await;
    }
    let mut producer = TxnProducer::new(&mut client, "w", 2).await;
    for _ in 0..300 {
        assert_eq!(producer.produce_record(&mut client, "t", "aborted").await, 0);
    }
    producer.end_txn(&mut client, false).await;
    assert_eq!(producer.produce_record(&mut client, "t", "open").await, 0);
    let tab = BrowserTab::open(&server).await;
    let newest = tab.call("search", json!({ "topic": "t" })).await;
    let expected: Vec<_> = (10..60).rev().map(|n| n.to_string()).collect();
    assert_eq!(message_texts(&newest, "value"), expected);
    client.call(&offset_commit_request("g", 361), 8).await;
    let group = tab.call("groups", json!({})).await["groups"][0].clone();
    assert!(group["lag"].as_i64() > Some(0) && group["stableLag"] == 0, "{group}");
    let older = tab.call("search", json!({ "topic": "t", "ranges": newest["ranges"] })).await;
    assert_eq!((message_texts(&older, "value").len(), &older["remaining"]), (10, &json!(0)));
}

#[tokio::test]
async fn paged_search_returns_each_match_once_in_both_directions() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 3, &[]).await;
    let tab = BrowserTab::open(&server).await;
    for n in 0..180 {
        let value = if n % 3 == 0 { format!("x{n}") } else { "y".into() };
        tab.call("produce", json!({ "topic": "t", "value": value, "partition": n % 2 })).await;
    }
    for from in [json!("earliest"), Value::Null] {
        let (mut ranges, mut found, mut page_count) = (Value::Null, Vec::new(), 0);
        loop {
            let query = json!({ "topic": "t", "text": "X", "from": from, "ranges": ranges });
            let response = tab.call("search", query).await;
            found.extend(
                message_texts(&response, "value")
                    .iter()
                    .map(|text| text[1..].parse::<u32>().unwrap()),
            );
            (ranges, page_count) = (response["ranges"].clone(), page_count + 1);
            if response["remaining"] == 0 {
                break;
            }
        }
        assert!(page_count > 1, "60 matches should need more than one page");
        found.sort_unstable();
        assert_eq!(found, (0..180).step_by(3).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn previews_truncate_at_char_boundary_and_show_binary_as_hex() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    let long = format!("{{{}", "é".repeat(400_000));
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, &long)])).await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, Some("\0\0\0\x2a"), "\u{7f}")])).await;
    let tab = BrowserTab::open(&server).await;
    let found = tab.call("search", json!({ "topic": "t", "from": "earliest" })).await;
    let value = &found["messages"][0]["value"];
    assert_eq!(value["size"], 800_001);
    assert_eq!(value["text"].as_str().unwrap().len(), 4_095);
    assert_eq!(found["messages"][1]["key"], json!({ "size": 4, "hex": "0000002a" }));
    let query = json!({ "topic": "t", "partition": 0, "offset": 0 });
    assert_eq!(tab.call("message", query).await["value"]["text"], long);
}

#[tokio::test]
async fn sasl_listener_requires_sign_in_and_acls_apply() {
    let server = server_with_super_user(ADMIN, true);
    assert!(create_alice(&server).await);
    let mut admin = Client::authenticated_as(&server, ADMIN);
    for name in ["hers", "secret"] {
        admin.create_topic(name, 1, &[]).await;
    }
    allow(&mut admin, ALICE, Operation::Read, topic_resource("hers")).await;
    let mut tab = BrowserTab::open_with_protocol(&server, SaslPlaintext).await;
    let no_params = json!({});
    assert_eq!(tab.try_call("topics", &no_params).await.0, 401);
    assert_eq!(tab.sign_in("wrong").await, "401");
    assert_eq!(tab.try_call("topics", &no_params).await.0, 401);
    assert_eq!(tab.sign_in("secret ").await, "200");
    let topics = tab.call("topics", no_params.clone()).await;
    assert_eq!((&topics["count"], &topics["topics"][0]["name"]), (&json!(1), &json!("hers")));
    let message = json!({ "topic": "hers", "value": "v" });
    assert!(tab.try_call("produce", &message).await.1["error"].is_string());
    assert_eq!(tab.try_call("search", &json!({ "topic": "secret" })).await.0, 403);
    assert_eq!(tab.call("cluster", no_params.clone()).await["users"], Value::Null);

    for mechanism in [1, 2] {
        let removed = admin.call(&alter_credentials_request(&[("alice", mechanism)], &[]), 0).await;
        assert_eq!(removed.results[0].error_code, 0, "{removed:?}");
    }
    assert_eq!(
        tab.try_call("topics", &no_params).await.0,
        401,
        "deleting the user should end the session"
    );
    let recreated = admin.call(&alter_credentials_request(&[], &[("alice", 1, 4_096)]), 0).await;
    assert_eq!(recreated.results[0].error_code, 0, "{recreated:?}");
    assert_eq!(
        tab.try_call("topics", &no_params).await.0,
        401,
        "a recreated user should not inherit the session"
    );
}

#[tokio::test]
async fn offset_reset_requires_empty_group() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    for n in 0..5 {
        client.produce("t", batch(NON_IDEMPOTENT, &[(1_000 * n, None, "v")])).await;
    }
    client.call(&offset_commit_request("g", 2), 8).await;
    let tab = BrowserTab::open(&server).await;
    let time_range = json!({ "topic": "t", "from": { "time": 1_000 }, "until": { "time": 3_000 } });
    assert_eq!(tab.call("search", time_range).await["total"], 2);
    assert_eq!(tab.try_call("group", &json!({ "group": "nosuch" })).await.0, 400);
    let lag = async || tab.call("groups", json!({})).await["groups"][0]["lag"].clone();
    assert_eq!(lag().await, 3);
    for (to, expected) in [
        (json!("earliest"), 5),
        (json!({ "time": 2_500 }), 2),
        (json!({ "offset": 99 }), 0),
        (json!({ "offset": 1 }), 4),
        (json!("latest"), 0),
    ] {
        tab.call("reset-offsets", json!({ "group": "g", "topic": "t", "to": to })).await;
        assert_eq!(lag().await, expected, "{to}");
    }
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("g"))
        .with_member_id(str_bytes("m"))
        .with_rebalance_timeout_ms(1_000)
        .with_subscribed_topic_names(Some(vec![crate::common::topic_name("t")]))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(client.call(&join, 1).await.error_code, 0);
    let reset = json!({ "group": "g", "topic": "t", "to": "earliest" });
    assert_eq!(tab.try_call("reset-offsets", &reset).await.0, 400);
    let described = tab.call("group", json!({ "group": "g" })).await;
    assert_eq!(
        (&described["partitions"][0]["member"], &described["members"][0]["client"]),
        (&json!(0), &json!("test"))
    );
}

#[tokio::test]
async fn slow_clients_do_not_starve_monitoring() {
    let tab = BrowserTab::open(&in_memory_server()).await;
    let mut slow = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(tab.address).await.unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nX: ").await.unwrap();
        slow.push(stream);
    }
    let request = tab.send("GET /livez HTTP/1.0", "");
    let response =
        timeout(Duration::from_secs(10), request).await.expect("no connection slot became free");
    assert!(response.ends_with("\r\n\r\nok\n"), "{response}");
    assert_eq!(
        slow[0].read(&mut [0]).await.unwrap_or(0),
        0,
        "the oldest connection should be closed"
    );
}

#[tokio::test]
async fn excess_headers_are_counted_not_shown() {
    let server = in_memory_server();
    let mut body = Vec::new();
    put_record(0, 0, &encode_content(None, None, &vec![(&b""[..], None); 50_000]), &mut body);
    Client::new(&server).produce("t", batch_from_body(NON_IDEMPOTENT, 1, (1, 1), 0, &body)).await;
    let found = BrowserTab::open(&server).await.call("search", json!({ "topic": "t" })).await;
    let message = &found["messages"][0];
    assert_eq!(message["headers"].as_array().unwrap().len(), 100);
    assert_eq!(message["moreHeaders"], 49_900);
}

#[tokio::test]
async fn huge_committed_offsets_do_not_overflow() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    client.create_topic("t", 2, &[]).await;
    let mut request = offset_commit_request("g", i64::MAX);
    let second = request.topics[0].partitions[0].clone().with_partition_index(1);
    request.topics[0].partitions.push(second);
    client.call(&request, 8).await;
    let groups = BrowserTab::open(&server).await.call("groups", json!({})).await;
    assert!(groups["groups"][0]["offsetSum"].as_i64() > Some(0), "{groups}");
}
