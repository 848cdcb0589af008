//! Broker processes, and a client that retries as Kafka's do.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use bytes::Bytes;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    FindCoordinatorRequest, HeartbeatRequest, MetadataRequest, MetadataResponse, ProduceRequest,
    SyncGroupRequest,
};
use kafka_protocol::protocol::Request;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::server::PASSWORD;
use super::{DEADLINE, poll, wait_for, within};
use crate::broker_process::{BrokerProcess, READY, free_port, straum_command};
use crate::common::{
    Client, NON_IDEMPOTENT, ProducerFields, batch, decode_fetched, fetch_request, group_id,
    join_group_request, metadata_request, offset_commit_request, offset_fetch_request,
    produce_request, str_bytes,
};

/// The key type and the key by which the coordinator of the group `g` is found.
pub(super) const GROUP: (i8, &str) = (0, "g");

/// Returns the binary, without the developer's PostgreSQL settings.
fn straum() -> Command {
    let mut command = straum_command();
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG")) {
        command.env_remove(name);
    }
    command.env("HOME", "/nonexistent");
    command
}

/// Runs a command other than `serve`, and returns its exit code and its output.
pub(super) fn run_command(arguments: &[&str]) -> (i32, String) {
    let output = straum().args(arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains(PASSWORD), "{text}");
    (output.status.code().unwrap(), text)
}

#[track_caller]
pub(super) fn assert_succeeds(arguments: &[&str]) {
    let (code, output) = run_command(arguments);
    assert_eq!(code, 0, "{arguments:?}: {output}");
}

pub(super) fn bucket_url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

/// Builds a request for one record, with its own producer id so that it can be retried.
pub(super) fn record(topic: &str, value: &str) -> ProduceRequest {
    let producer = ProducerFields::first_epoch(fastrand::i64(1 << 40..1 << 41), 0);
    produce_request(topic, vec![(0, batch(producer, &[(1, None, value)]))])
}

/// Returns a record batch of a little less than 1 MiB.
pub(super) fn large_batch() -> Bytes {
    batch(NON_IDEMPOTENT, &[(1, None, &*"x".repeat(8_000)); 130])
}

async fn connect(port: u16) -> Option<Client> {
    Some(Client::from_stream(TcpStream::connect(("127.0.0.1", port)).await.ok()?))
}

/// A broker whose log must never contain the password, and whose requests are retried.
pub(super) struct Broker {
    process: BrokerProcess,
}

impl Broker {
    /// Starts a broker. `location` is a directory or a URL, and then any options.
    pub(super) fn spawn(location: &[&str], environment: &[(&str, &str)]) -> Self {
        let port = free_port();
        let kind = if location[0].contains("://") { "--store" } else { "--data-dir" };
        let mut command = straum();
        command.args(["serve", "--log-retention-ms=-1", kind]).args(location);
        command.arg(format!("--listen=127.0.0.1:{port}"));
        command.arg("--monitor=127.0.0.1:0").envs(environment.iter().copied());
        Self { process: BrokerProcess::spawn(&mut command, port) }
    }

    pub(super) fn port(&self) -> u16 {
        self.process.port
    }

    pub(super) async fn start(location: &[&str]) -> Self {
        let broker = Self::spawn(location, &[]);
        broker.wait_for_log(READY).await;
        broker
    }

    /// Asserts that a broker does not start, and gives the reason in one line that has this text.
    pub(super) async fn assert_rejected(location: &[&str], reason: &str) {
        let mut broker = Self::spawn(location, &[]);
        let code = poll(async || {
            assert!(!broker.log().contains(READY), "the broker has started");
            broker.process.child.try_wait().unwrap()
        });
        let code = within(DEADLINE, "a rejection", code).await.code();
        let log = broker.log();
        let errors: Vec<_> = log.lines().skip_while(|line| !line.contains("ERROR")).collect();
        assert!(code == Some(3) && errors.len() == 1 && errors[0].contains(reason), "{log}");
    }

    /// Waits until the broker exits because the cluster is stopped for repair, and checks that it
    /// names an entry.
    pub(super) async fn assert_halts(&mut self) {
        let code = self.wait_for_exit().await;
        let log = self.log();
        let entry = log
            .split_once("the cluster is stopped for repair because entry ")
            .map(|(_, rest)| rest);
        assert!(entry.is_some_and(|rest| rest.starts_with(char::is_numeric)), "{log}");
        assert!(code == Some(3) && log.contains("straum storage repair"), "{log}");
    }

    pub(super) fn log(&self) -> String {
        let log = self.process.log();
        assert!(std::thread::panicking() || !log.contains(PASSWORD), "{log}");
        log
    }

    pub(super) async fn wait_for_log(&self, text: &str) {
        self.retry(text, async || self.log().contains(text).then_some(())).await;
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.process.child.signal(signal);
    }

    pub(super) fn resident_mib(&self) -> u64 {
        let pid = self.process.child.id().to_string();
        let output = Command::new("ps").args(["-o", "rss=", "-p", &pid]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().parse::<u64>().unwrap() >> 10
    }

    /// Returns the highest resident size so far. This needs Linux.
    pub(super) fn peak_resident_mib(&self) -> u64 {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.process.child.id())).unwrap();
        let (_, rest) = status.split_once("VmHWM:").unwrap();
        rest.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    }

    /// Sends a request to the HTTP listener, with a console token.
    pub(super) fn http(&self, request: &str, token: &str) -> String {
        let host = self.process.console_address();
        let request = format!(
            "{request} HTTP/1.0\r\nHost: {host}\r\nOrigin: http://{host}\r\n\
             Sec-Fetch-Site: same-origin\r\nX-Straum-Token: {token}\r\nContent-Length: 2\r\n\r\n{{}}"
        );
        String::from_utf8(self.process.http(&request)).unwrap()
    }

    /// Returns the response to a call of the console's API.
    pub(super) fn console(&self, endpoint: &str) -> String {
        let page = self.http("GET /", "");
        let (_, rest) = page.split_once(r#"name="token" content=""#).unwrap();
        let (token, _) = rest.split_once('"').unwrap();
        self.http(&format!("POST /console/api/{endpoint}"), token)
    }

    /// Runs `doctor` or an admin command against this broker. Returns its exit code and its output.
    pub(super) fn admin(&self, arguments: &str) -> (i32, String) {
        let line = format!("{arguments} -b 127.0.0.1:{}", self.port());
        run_command(&line.split(' ').collect::<Vec<_>>())
    }

    /// Waits until the log and `/readyz` name this cause.
    pub(super) async fn wait_for_diagnosis(&self, cause: &str) {
        wait_for(cause, async || self.http("GET /readyz", "").contains(cause)).await;
        self.wait_for_log(cause).await;
    }

    /// Asserts that every place where an operator looks names this cause.
    pub(super) async fn assert_diagnosis_everywhere(&self, cause: &str) {
        self.wait_for_diagnosis(cause).await;
        for command in ["doctor", "cluster status"] {
            let (code, output) = self.admin(command);
            assert!(code != 0 && output.contains(cause) && !output.contains("--tls"), "{output}");
        }
        let console = self.console("cluster");
        let is_named = console
            .split(r#""diagnosis":{"cause":""#)
            .skip(1)
            .any(|rest| rest.split_once('"').is_some_and(|(text, _)| text.contains(cause)));
        assert!(is_named, "{console}");
        self.wait_for_metric("straum_storage_problem", "1").await;
    }

    pub(super) async fn wait_for_exit(&mut self) -> Option<i32> {
        let status = poll(async || self.process.child.try_wait().unwrap());
        within(DEADLINE, "an exit", status).await.code()
    }

    pub(super) async fn wait_for_metric(&self, name: &str, value: &str) {
        wait_for(&format!("{name} to be {value}"), async || {
            let metrics = self.http("GET /metrics", "");
            let mut samples = metrics.lines().filter_map(|line| line.split_once(' '));
            samples.any(|sample| (sample.0.trim_end_matches("{}"), sample.1) == (name, value))
        })
        .await;
    }

    /// Repeats an attempt until it succeeds. The broker must keep running.
    pub(super) async fn retry<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Option<T>,
    ) -> T {
        let attempts = poll(async || {
            assert!(!self.log().contains("broker failed"), "the broker has exited");
            attempt().await
        });
        within(DEADLINE, what, attempts).await
    }

    pub(super) async fn client(&self) -> Client {
        self.retry("a connection", async || connect(self.port()).await).await
    }

    pub(super) async fn call<Q: Request>(&self, request: &Q, version: i16) -> Option<Q::Response> {
        connect(self.port()).await?.try_call(request, version).await
    }

    pub(super) async fn metadata(&self) -> MetadataResponse {
        let request = MetadataRequest::default().with_topics(None);
        self.retry("metadata", async || self.call(&request, 12).await).await
    }

    pub(super) async fn wait_for_brokers(&self, count: usize) {
        wait_for("the brokers in Metadata", async || self.metadata().await.brokers.len() == count)
            .await;
    }

    /// Returns the error code and the offset, or `None` if the connection was closed.
    pub(super) async fn try_send(&self, request: &ProduceRequest) -> Option<(i16, i64)> {
        let response = self.call(request, 12).await?;
        let partition = &response.responses[0].partition_responses[0];
        Some((partition.error_code, partition.base_offset))
    }

    /// Retries a request until it is acknowledged, and creates its topic. Returns the offset.
    pub(super) async fn send(&self, request: &ProduceRequest) -> i64 {
        self.retry("an acknowledgement", async || match self.try_send(request).await? {
            (0, offset) => Some(offset),
            _ => {
                self.call(&metadata_request(&request.topic_data[0].name, true), 12).await.and(None)
            }
        })
        .await
    }

    /// Produces a record to the topic `t`.
    pub(super) async fn produce(&self, value: &str) -> i64 {
        self.send(&record("t", value)).await
    }

    /// Produces about this many MiB to the topic `bulk`, in requests that are small enough to stay
    /// in the entries. Nine are enough for a segment.
    pub(super) async fn fill(&self, size_mib: usize) {
        let batch = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(11_500))]);
        let request = produce_request("bulk", vec![(0, batch)]);
        for _ in 0..size_mib * 90 {
            self.send(&request).await;
        }
    }

    /// Returns the values of a topic by offset, or `None` if a fetch fails.
    pub(super) async fn try_consume(&self, topic: &str) -> Option<BTreeMap<u64, String>> {
        let mut values = BTreeMap::new();
        let mut offset = 0;
        loop {
            let response = self.call(&fetch_request(topic, &[0], offset), 11).await?;
            let partition = response.responses.first()?.partitions.first()?;
            let bytes = partition.records.as_deref().unwrap_or_default();
            let Some((offsets, _)) = straum_protocol::batch::split_batches(bytes).last() else {
                return (partition.error_code == 0).then_some(values);
            };
            offset = offsets.end.cast_signed();
            let records = decode_fetched(bytes).into_iter();
            let data = records.filter(|record| record.key.is_none()); // Markers have keys.
            values.extend(data.map(|record| (record.offset, record.value.unwrap())));
        }
    }

    /// Returns the values of the topic `t`, once they include `last`.
    pub(super) async fn consume_through(&self, last: &str) -> Vec<String> {
        self.retry(last, async || {
            let values: Vec<_> = self.try_consume("t").await?.into_values().collect();
            values.iter().any(|value| value == last).then_some(values)
        })
        .await
    }

    pub(super) async fn find_coordinator(&self, (key_type, key): (i8, &str)) -> Option<u16> {
        let request = FindCoordinatorRequest::default().with_key(str_bytes(key));
        let found = self.call(&request.with_key_type(key_type), 2).await?;
        (found.error_code == 0).then(|| found.port.try_into().unwrap())
    }

    /// Sends a request to the coordinator until `accept` returns something for the response.
    pub(super) async fn coordinate<Q: Request, T>(
        &self,
        key: (i8, &str),
        (request, version): (&Q, i16),
        accept: impl Fn(Q::Response) -> Option<T>,
    ) -> T {
        self.retry(std::any::type_name::<Q>(), async || {
            let mut client = connect(self.find_coordinator(key).await?).await?;
            // It may be paused.
            accept(timeout(Duration::from_secs(8), client.try_call(request, version)).await.ok()??)
        })
        .await
    }

    pub(super) async fn commit_offset(&self, offset: i64) {
        let request = offset_commit_request("g", offset);
        self.coordinate(GROUP, (&request, 8), |response| {
            (response.topics[0].partitions[0].error_code == 0).then_some(())
        })
        .await;
    }

    pub(super) async fn committed_offset(&self) -> i64 {
        self.coordinate(GROUP, (&offset_fetch_request(), 7), |response| {
            let partition = response.topics.first()?.partitions.first()?;
            (response.error_code == 0 && partition.error_code == 0)
                .then_some(partition.committed_offset)
        })
        .await
    }

    /// Becomes the only member of the group `g`, and returns that member's heartbeat.
    pub(super) async fn join_group(&self) -> HeartbeatRequest {
        let join = join_group_request("g").with_session_timeout_ms(30_000);
        self.retry("a stable group", async || {
            let joined = self
                .coordinate(GROUP, (&join, 3), |response| {
                    (response.error_code == 0).then_some(response)
                })
                .await;
            let member = joined.member_id;
            let generation = joined.generation_id;
            let assignment = SyncGroupRequestAssignment::default().with_member_id(member.clone());
            let sync = SyncGroupRequest::default().with_group_id(group_id("g"));
            let sync = sync.with_member_id(member.clone()).with_generation_id(generation);
            let sync = sync.with_assignments(vec![assignment]);
            let code =
                self.coordinate(GROUP, (&sync, 2), |response| Some(response.error_code)).await;
            let heartbeat = HeartbeatRequest::default().with_group_id(group_id("g"));
            (code == 0).then(|| heartbeat.with_member_id(member).with_generation_id(generation))
        })
        .await
    }

    /// Waits until a heartbeat succeeds. The group must not have rebalanced.
    pub(super) async fn heartbeat(&self, request: &HeartbeatRequest) {
        self.coordinate(GROUP, (request, 2), |response| {
            assert_retriable(response.error_code);
            (response.error_code == 0).then_some(())
        })
        .await;
    }
}

#[track_caller]
pub(super) fn assert_retriable(code: i16) {
    let error = kafka_protocol::ResponseError::try_from_code(code);
    assert!(error.is_none_or(|error| error.is_retriable()), "{error:?} is not retriable");
}
