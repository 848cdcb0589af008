//! The outbox. `usage` has what an application and an operator do, and `traps` what can go wrong.

mod traps;
mod usage;

use tempfile::TempDir;

use super::broker::{Broker, assert_succeeds, bucket_url};
use super::server::Server;

/// Starts a database that has an outbox. The role `straum` owns the outbox.
async fn start_database() -> Server {
    let server = Server::primary().await;
    assert_succeeds(&["outbox", "install", &server.url()]);
    server
}

/// Starts a standalone broker.
async fn start_broker(dir: &TempDir, options: &[&str]) -> Broker {
    Broker::start(&[&[dir.path().to_str().unwrap()], options].concat()).await
}

/// Starts a broker of the cluster in a bucket.
async fn start_clustered(bucket: &TempDir, options: &[&str]) -> Broker {
    Broker::start(&[&[&*bucket_url(bucket.path()), "--linger=1"], options].concat()).await
}

async fn create_topic(broker: &Broker, topic: &str) {
    broker.client().await.create_topic(topic, 1, &[]).await;
}

/// Returns the statement that produces a value to the topic `t`.
fn produce(value: &str) -> String {
    format!("SELECT outbox.produce('t', value => '{value}');")
}

/// Returns the statement that produces the numbers from 1 to `count` to the topic `t`.
fn produce_numbers(count: usize) -> String {
    format!(
        "SELECT count(outbox.produce('t', value => n::text)) FROM generate_series(1, {count}) n;"
    )
}

async fn wait_until_drained(server: &Server) {
    server.wait_until("NOT EXISTS (SELECT FROM outbox.records)").await;
}

/// Returns the values of a topic's first partition, including all that were acknowledged so far.
async fn read_values(broker: &Broker, topic: &str) -> Vec<String> {
    let mut client = broker.client().await;
    client.end_offsets(topic).await; // Unlike a fetch, this makes the broker catch up.
    let records = client.read_from(topic, 0).await;
    records.into_iter().map(|record| record.value.unwrap_or_default()).collect()
}

/// Waits until the outbox is empty, and returns the values of the topic `t`.
async fn drain(server: &Server, broker: &Broker) -> Vec<String> {
    wait_until_drained(server).await;
    read_values(broker, "t").await
}

/// Returns the topics and reasons of the failed rows, in order and separated by semicolons.
async fn list_failures(server: &Server) -> String {
    server
        .sql("SELECT string_agg(topic || ': ' || reason, '; ' ORDER BY id) FROM outbox.failures")
        .await
}
