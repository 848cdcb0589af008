//! A well-behaved client. Each of its operations has its own connection and a fixed schedule.
//! Latency counts from when an operation was due, so a stall also counts against the operations
//! that it delayed.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{HeartbeatRequest, MetadataRequest};
use tokio::time::{sleep_until, timeout};

use super::batches::plain_batch;
use super::delivery::connect;
use super::fixture::{BYSTANDER, Group, commit_request, join, subscription, sync};
use crate::common::{
    Client, NON_IDEMPOTENT, fetch_request, group_id, produce_request, str_bytes, topic_name,
};

pub(super) const OPERATIONS: [&str; 7] =
    ["produce", "produce 100 kB", "fetch", "heartbeat", "commit", "metadata", "reconnect"];

const PERIOD: Duration = Duration::from_millis(100);

/// The default `request.timeout.ms` of Kafka's clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Sample {
    pub(super) operation: &'static str,
    pub(super) due: Instant,
    pub(super) latency: Duration,
    /// The part of the latency after the request was sent.
    pub(super) service_time: Duration,
    pub(super) error: Option<String>,
}

/// Creates the client's topic and joins its group.
pub(super) async fn prepare(client: &mut Client) -> Group {
    client.create_topic(BYSTANDER, 1, &[]).await;
    let group = join(client, BYSTANDER.into(), subscription(&[], 0)).await;
    sync(client, &group).await;
    group
}

/// Runs the client until `stop` is set.
#[tokio::main(flavor = "current_thread")]
pub(super) async fn run(port: u16, group: &Group, samples: &Mutex<Vec<Sample>>, stop: &AtomicBool) {
    let start = Instant::now();
    let last_offset = Cell::new(0);
    let repeat = async |index: u32, operation: &'static str| {
        let mut due = start + PERIOD * index / 7;
        let mut client = None;
        while !stop.load(Ordering::Relaxed) {
            sleep_until(due.into()).await;
            let sent = Instant::now();
            let attempt = async {
                if client.is_none() || operation == "reconnect" {
                    let stream = connect(Ipv4Addr::LOCALHOST, port, None).await.ok()?;
                    client = Some(Client::from_stream(stream));
                }
                perform(operation, client.as_mut()?, group, &last_offset).await
            };
            let error = match timeout(REQUEST_TIMEOUT, attempt).await {
                Ok(Some(0)) => None,
                Ok(Some(code)) => Some(format!("error code {code}")),
                Ok(None) => Some("connection closed".into()),
                Err(_) => Some("timeout".into()),
            };
            client.take_if(|_| error.is_some());
            let latency = due.elapsed();
            let service_time = sent.elapsed();
            samples.lock().unwrap().push(Sample { operation, due, latency, service_time, error });
            due += PERIOD;
        }
    };
    join_all((0..).zip(OPERATIONS).map(|(index, operation)| repeat(index, operation))).await;
}

/// Returns the error code, or `None` if the connection was closed.
async fn perform(
    operation: &str,
    client: &mut Client,
    group: &Group,
    last_offset: &Cell<i64>,
) -> Option<i16> {
    Some(match operation {
        "produce" | "produce 100 kB" => {
            let batch =
                plain_batch(NON_IDEMPOTENT, if operation == "produce" { 100 } else { 100_000 });
            let produced =
                client.try_call(&produce_request(BYSTANDER, vec![(0, batch)]), 9).await?;
            let partition = &produced.responses[0].partition_responses[0];
            last_offset.set(last_offset.get().max(partition.base_offset));
            partition.error_code
        }
        "fetch" => {
            let request = fetch_request(BYSTANDER, &[0], (last_offset.get() - 1).max(0));
            client.try_call(&request, 11).await?.responses[0].partitions[0].error_code
        }
        "heartbeat" => {
            let request = HeartbeatRequest::default()
                .with_group_id(group_id(&group.id))
                .with_generation_id(group.generation)
                .with_member_id(str_bytes(&group.member_id));
            client.try_call(&request, 4).await?.error_code
        }
        "commit" => {
            let request = commit_request(group, BYSTANDER, 0..1, last_offset.get());
            client.try_call(&request, 8).await?.topics[0].partitions[0].error_code
        }
        _ => {
            let topic = MetadataRequestTopic::default().with_name(Some(topic_name(BYSTANDER)));
            let request = MetadataRequest::default().with_topics(Some(vec![topic]));
            client.try_call(&request, 12).await?.topics[0].error_code
        }
    })
}
