//! The console as a browser sees it: what its page is answered, and what nobody else is.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::ConsumerGroupHeartbeatRequest;
use serde_json::{Value, json};
use straum::api::server::Server;
use straum::console::doors::Door;
use straum::console::http;
use straum::metadata::acl_binding::Operation;
use straum::metadata::security_protocol::SecurityProtocol::{self, Plaintext, SaslPlaintext};
use straum::net::listener::Listener;
use straum::protocol::content::content_bytes;
use straum::protocol::records::put_record;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::common::{
    ANYONE, Client, batch, commit, group, packed, server, server_with_super_user, text,
};
use crate::logins::{change_user, make_alice};
use crate::rights::{ADMIN, ALICE, allow, topic};
use crate::transactions::Writer;

/// A page of the console in a browser.
struct Page {
    address: SocketAddr,
    /// The headers with which the browser asks, and the page's token among them.
    headers: Vec<(&'static str, String)>,
}

impl Page {
    async fn open(server: &Arc<Server>) -> Self {
        Self::open_behind(server, Plaintext).await
    }

    /// Opens the page of a broker whose clients come by a protocol.
    async fn open_behind(server: &Arc<Server>, protocol: SecurityProtocol) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let advertised = Some(("broker.example".into(), 9_092));
        let door = Door {
            listener: Listener { protocol, advertised, ..Listener::default() },
            host: "localhost".into(),
            addresses: vec!["127.0.0.1:9092".parse().unwrap()],
        };
        tokio::spawn(http::serve(listener, Arc::clone(server), vec![door]));
        let mut page = Self { address, headers: vec![("Host", address.to_string())] };
        let shown = page.send("GET / HTTP/1.0", "").await;
        let token = shown.split_once("name=\"token\" content=\"").unwrap().1;
        page.set("X-Straum-Token", token.split_once('"').unwrap().0);
        page.set("Sec-Fetch-Site", "same-origin");
        page.set("Origin", &format!("http://{address}"));
        page
    }

    fn set(&mut self, name: &'static str, value: &str) {
        self.headers.retain(|header| header.0 != name);
        self.headers.push((name, value.to_owned()));
    }

    /// A page that differs by a header.
    fn with(&self, name: &'static str, value: &str) -> Self {
        let mut other = Self { address: self.address, headers: self.headers.clone() };
        other.set(name, value);
        other
    }

    /// Sends a request, and returns the whole response.
    async fn send(&self, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let headers = self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers: String = headers.collect();
        let length = body.len();
        let sent = format!("{request}\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        stream.write_all(sent.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// The status and the body of the answer to a question.
    async fn try_ask(&self, name: &str, question: &Value) -> (u16, Value) {
        let request = format!("POST /console/ask/{name} HTTP/1.0");
        let response = self.send(&request, &question.to_string()).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap())
    }

    async fn ask(&self, name: &str, question: Value) -> Value {
        let (status, answer) = self.try_ask(name, &question).await;
        assert_eq!(status, 200, "{answer}");
        answer
    }

    /// Logs in. Returns the status of the answer.
    async fn log_in(&mut self, password: &str) -> String {
        let question = json!({ "user": "alice", "password": password }).to_string();
        let response = self.send("POST /console/ask/login HTTP/1.0", &question).await;
        if let Some((_, cookie)) = response.split_once("set-cookie: ") {
            assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
            self.set("Cookie", cookie.split_once(';').unwrap().0);
        }
        response[9..12].to_owned()
    }
}

/// The texts of values, or of keys, in an answer.
fn texts<'a>(answer: &'a Value, field: &str) -> Vec<&'a str> {
    let messages = answer["messages"].as_array().unwrap();
    messages.iter().map(|message| message[field]["text"].as_str().unwrap_or("none")).collect()
}

#[tokio::test]
async fn a_written_message_is_found_by_its_text_and_lies_where_other_producers_put_its_key() {
    let (server, question) = (server(), json!({ "topic": "t", "text": "PEAR" }));
    Client::new(&server).create("t", 12, &[]).await;
    let page = Page::open(&server).await;
    let written =
        json!({ "topic": "t", "key": "foobar", "value": "two pears", "headers": [["a", "b"]] });
    // Java's producer has murmur2("foobar") = -790332482 for it.
    assert_eq!(page.ask("write", written).await, json!({ "partition": 6, "offset": 0 }));
    page.ask("write", json!({ "topic": "t", "key": "foobar", "value": null })).await;
    page.ask("write", json!({ "topic": "t", "value": "an apple" })).await;
    let found = page.ask("search", question).await;
    assert_eq!(texts(&found, "value"), ["two pears"]);
    assert_eq!(found["messages"][0]["headers"][0][1]["text"], "b");
    let of_key =
        page.ask("search", json!({ "topic": "t", "key": "foobar", "from": "earliest" })).await;
    assert_eq!(texts(&of_key, "value"), ["two pears", "none"]);
    let topics = page.ask("topics", json!({ "name": "T" })).await;
    assert_eq!((&topics["count"], &topics["topics"][0]["end"]), (&json!(1), &json!(3)));
}

#[tokio::test]
async fn nothing_is_written_and_nothing_is_told_without_the_token_of_the_page() {
    let server = server();
    Client::new(&server).create("t", 1, &[]).await;
    let page = Page::open(&server).await;
    let stranger = page.with("X-Straum-Token", "");
    let message = json!({ "topic": "t", "value": "v" });
    for name in ["write", "topics", "login"] {
        assert_eq!(stranger.try_ask(name, &message).await.0, 412, "{name}");
    }
    assert_eq!(page.ask("write", message).await["offset"], 0);
}

/// Each of these pages has the token. It could only have it if a browser did not keep sites apart.
#[tokio::test]
async fn a_page_of_another_site_can_do_nothing() {
    let server = server();
    Client::new(&server).create("t", 1, &[]).await;
    let page = Page::open(&server).await;
    let message = json!({ "topic": "t", "value": "v" });
    for (name, value) in [
        ("Host", "rebound.example"), // Its name leads to this machine now.
        ("Host", "rebound.example:8092"),
        ("Origin", "http://evil.example"),
        ("Origin", "null"),
        ("Sec-Fetch-Site", "cross-site"),
        ("Sec-Fetch-Site", "same-site"),
    ] {
        let other = page.with(name, value);
        assert_eq!(other.try_ask("write", &message).await.0, 403, "{name}: {value}");
    }
    let shown = page.with("Host", "rebound.example").send("GET / HTTP/1.0", "").await;
    assert!(shown.starts_with("HTTP/1.0 403") && !shown.contains("token"), "{shown}");
    let metrics = page.with("Host", "rebound.example").send("GET /metrics HTTP/1.0", "").await;
    assert!(metrics.starts_with("HTTP/1.0 403"), "{metrics}");
    assert!(page.send("GET /metrics HTTP/1.0", "").await.contains("# EOF"));
    let asked = page.send("OPTIONS /console/ask/write HTTP/1.0", "").await;
    assert!(!asked.to_lowercase().contains("access-control"), "{asked}");
    assert_eq!(page.ask("write", message).await["offset"], 0);
    for host in ["localhost:1", "[::1]:1", "10.0.0.1", "Broker.example:1"] {
        let own = page.with("Host", host).with("Origin", &format!("http://{host}"));
        own.ask("topics", json!({})).await;
    }
}

#[tokio::test]
async fn the_newest_messages_are_found_behind_aborted_ones_and_open_ones_are_not_shown() {
    let server = server();
    let mut client = Client::new(&server);
    client.create("t", 1, &[]).await;
    for n in 0..60 {
        client.produce("t", batch(ANYONE, &[(n, None, &n.to_string())])).await;
    }
    let mut writer = Writer::new(&mut client, "w", 2).await;
    for _ in 0..300 {
        assert_eq!(writer.send_alone(&mut client, "t", "aborted").await, 0);
    }
    writer.end(&mut client, false).await;
    assert_eq!(writer.send_alone(&mut client, "t", "open").await, 0);
    let page = Page::open(&server).await;
    let newest = page.ask("search", json!({ "topic": "t" })).await;
    let expected: Vec<_> = (10..60).rev().map(|n| n.to_string()).collect();
    assert_eq!(texts(&newest, "value"), expected);
    client.ask(&commit("g", 361), 8).await;
    let group = page.ask("groups", json!({})).await["groups"][0].clone();
    assert!(group["lag"].as_i64() > Some(0) && group["free"] == 0, "{group}");
    let older = page.ask("search", json!({ "topic": "t", "ways": newest["ways"] })).await;
    assert_eq!((texts(&older, "value").len(), &older["left"]), (10, &json!(0)));
}

#[tokio::test]
async fn a_search_goes_on_where_it_was_and_finds_each_message_once_in_both_directions() {
    let server = server();
    let mut client = Client::new(&server);
    client.create("t", 3, &[]).await;
    let page = Page::open(&server).await;
    for n in 0..180 {
        let value = if n % 3 == 0 { format!("x{n}") } else { "y".into() };
        page.ask("write", json!({ "topic": "t", "value": value, "partition": n % 2 })).await;
    }
    for from in [json!("earliest"), Value::Null] {
        let (mut ways, mut found, mut answers) = (Value::Null, Vec::new(), 0);
        loop {
            let question = json!({ "topic": "t", "text": "X", "from": from, "ways": ways });
            let answer = page.ask("search", question).await;
            found.extend(
                texts(&answer, "value").iter().map(|text| text[1..].parse::<u32>().unwrap()),
            );
            (ways, answers) = (answer["ways"].clone(), answers + 1);
            if answer["left"] == 0 {
                break;
            }
        }
        assert!(answers > 1, "60 do not fit into an answer");
        found.sort_unstable();
        assert_eq!(found, (0..180).step_by(3).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn a_large_or_binary_value_is_shown_in_part_and_a_text_is_never_cut_within_a_letter() {
    let server = server();
    let mut client = Client::new(&server);
    let long = format!("{{{}", "é".repeat(400_000));
    client.produce("t", batch(ANYONE, &[(1, None, &long)])).await;
    client.produce("t", batch(ANYONE, &[(1, Some("\0\0\0\x2a"), "\u{7f}")])).await;
    let page = Page::open(&server).await;
    let found = page.ask("search", json!({ "topic": "t", "from": "earliest" })).await;
    let value = &found["messages"][0]["value"];
    assert_eq!(value["size"], 800_001);
    assert_eq!(value["text"].as_str().unwrap().len(), 4_095);
    assert_eq!(found["messages"][1]["key"], json!({ "size": 4, "hex": "0000002a" }));
    let whole = json!({ "topic": "t", "partition": 0, "offset": 0 });
    assert_eq!(page.ask("message", whole).await["value"]["text"], long);
}

#[tokio::test]
async fn a_broker_with_logins_asks_for_one_and_then_shows_what_its_user_may_see() {
    let server = server_with_super_user(ADMIN, true);
    assert!(make_alice(&server).await);
    let mut admin = Client::of(&server, ADMIN);
    for name in ["hers", "secret"] {
        admin.create(name, 1, &[]).await;
    }
    allow(&mut admin, ALICE, Operation::Read, topic("hers")).await;
    let mut page = Page::open_behind(&server, SaslPlaintext).await;
    let all = json!({});
    assert_eq!(page.try_ask("topics", &all).await.0, 401);
    assert_eq!(page.log_in("wrong").await, "401");
    assert_eq!(page.try_ask("topics", &all).await.0, 401);
    assert_eq!(page.log_in("secret ").await, "200");
    let topics = page.ask("topics", all.clone()).await;
    assert_eq!((&topics["count"], &topics["topics"][0]["name"]), (&json!(1), &json!("hers")));
    let write = json!({ "topic": "hers", "value": "v" });
    assert!(page.try_ask("write", &write).await.1["problem"].is_string());
    assert_eq!(page.try_ask("search", &json!({ "topic": "secret" })).await.0, 403);
    assert_eq!(page.ask("cluster", all.clone()).await["users"], Value::Null);

    for mechanism in [1, 2] {
        let removed = admin.ask(&change_user(&[("alice", mechanism)], &[]), 0).await;
        assert_eq!(removed.results[0].error_code, 0, "{removed:?}");
    }
    assert_eq!(page.try_ask("topics", &all).await.0, 401, "she was removed");
    let anew = admin.ask(&change_user(&[], &[("alice", 1, 4_096)]), 0).await;
    assert_eq!(anew.results[0].error_code, 0, "{anew:?}");
    assert_eq!(page.try_ask("topics", &all).await.0, 401, "this is somebody else");
}

#[tokio::test]
async fn offsets_are_moved_while_a_group_is_empty_and_not_under_its_members() {
    let server = server();
    let mut client = Client::new(&server);
    for n in 0..5 {
        client.produce("t", batch(ANYONE, &[(1_000 * n, None, "v")])).await;
    }
    client.ask(&commit("g", 2), 8).await;
    let page = Page::open(&server).await;
    let some = json!({ "topic": "t", "from": { "time": 1_000 }, "until": { "time": 3_000 } });
    assert_eq!(page.ask("search", some).await["all"], 2);
    assert_eq!(page.try_ask("group", &json!({ "group": "nosuch" })).await.0, 400);
    let lag = async || page.ask("groups", json!({})).await["groups"][0]["lag"].clone();
    assert_eq!(lag().await, 3);
    for (to, expected) in [
        (json!("earliest"), 5),
        (json!({ "time": 2_500 }), 2),
        (json!({ "offset": 99 }), 0),
        (json!({ "offset": 1 }), 4),
        (json!("latest"), 0),
    ] {
        page.ask("move", json!({ "group": "g", "topic": "t", "to": to })).await;
        assert_eq!(lag().await, expected, "{to}");
    }
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("g"))
        .with_member_id(text("m"))
        .with_rebalance_timeout_ms(1_000)
        .with_subscribed_topic_names(Some(vec![crate::common::name("t")]))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(client.ask(&join, 1).await.error_code, 0);
    let question = json!({ "group": "g", "topic": "t", "to": "earliest" });
    assert_eq!(page.try_ask("move", &question).await.0, 400);
    let shown = page.ask("group", json!({ "group": "g" })).await;
    assert_eq!(
        (&shown["partitions"][0]["member"], &shown["members"][0]["client"]),
        (&json!(0), &json!("test"))
    );
}

#[tokio::test]
async fn monitoring_is_served_though_many_slow_clients_have_come_before() {
    let page = Page::open(&server()).await;
    let mut slow = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(page.address).await.unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nX: ").await.unwrap();
        slow.push(stream);
    }
    let asked = page.send("GET /livez HTTP/1.0", "");
    let answer = timeout(Duration::from_secs(10), asked).await.expect("no place is free");
    assert!(answer.contains("the process lives"), "{answer}");
    assert_eq!(slow[0].read(&mut [0]).await.unwrap_or(0), 0, "the oldest was closed");
}

#[tokio::test]
async fn of_very_many_headers_some_are_shown_and_the_others_counted() {
    let server = server();
    let mut body = Vec::new();
    put_record(0, 0, &content_bytes(None, None, &vec![(&b""[..], None); 50_000]), &mut body);
    Client::new(&server).produce("t", packed(ANYONE, 1, (1, 1), 0, &body)).await;
    let found = Page::open(&server).await.ask("search", json!({ "topic": "t" })).await;
    let message = &found["messages"][0];
    assert_eq!(message["headers"].as_array().unwrap().len(), 100);
    assert_eq!(message["moreHeaders"], 49_900);
}

#[tokio::test]
async fn a_group_may_have_committed_any_offsets() {
    let server = server();
    let mut client = Client::new(&server);
    client.create("t", 2, &[]).await;
    let mut request = commit("g", i64::MAX);
    let other = request.topics[0].partitions[0].clone().with_partition_index(1);
    request.topics[0].partitions.push(other);
    client.ask(&request, 8).await;
    let groups = Page::open(&server).await.ask("groups", json!({})).await;
    assert!(groups["groups"][0]["read"].as_i64() > Some(0), "{groups}");
}
