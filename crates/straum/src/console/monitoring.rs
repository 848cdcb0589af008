//! The pages for monitoring: `/metrics`, `/livez` and `/readyz`.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::time::timeout;

use crate::api::server::Server;
use crate::broker::Broker;
use crate::cleaner::compaction::dirty_bytes;
use crate::console::ask::Problem;
use crate::console::doors::Door;
use crate::console::guard::check_host;
use crate::groups::offsets::lag;

/// A broker whose thread takes longer is replaying the shared journal, or is in trouble.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The pages of a broker. If only its own machine reaches them, `doors` has the names by which a browser there may ask for metrics.
pub(super) fn routes(server: &Arc<Server>, doors: Option<Vec<Door>>) -> Router {
    let (ready, measured) = (Arc::clone(server), Arc::clone(server));
    let metrics = async move |headers: HeaderMap| {
        if let Some(doors) = doors.filter(|_| headers.contains_key(header::HOST)) {
            check_host(&headers, &doors)?;
        }
        Ok::<_, Problem>(metrics(measured).await)
    };
    Router::new()
        .route("/livez", get(|| async { "the process lives\n" }))
        .route("/readyz", get(move || is_ready(Arc::clone(&ready))))
        .route("/metrics", get(metrics))
}

/// A local read, which needs no storage; `None` if the broker has stopped or is too slow.
async fn read_local<T: Send + 'static>(
    server: &Server,
    read: impl FnOnce(&Broker) -> T + Send + 'static,
) -> Option<T> {
    timeout(READ_TIMEOUT, server.broker.read_local(read)).await.ok()?.ok()
}

/// The broker is ready if its thread responds and it is not stale.
async fn is_ready(server: Arc<Server>) -> Response {
    let reason = match read_local(&server, |_| ()).await {
        Some(()) if server.broker.fresh_image().is_some() => {
            return "clients are served\n".into_response();
        }
        Some(()) => "the store cannot be reached\n",
        None => "the broker catches up, or ends\n",
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason).into_response()
}

async fn metrics(server: Arc<Server>) -> Response {
    let gauges =
        |broker: &Broker| logs(broker) + &dirty(broker) + &groups(broker) + &transactions(broker);
    let logs = match server.broker.fresh_image() {
        Some(_) => read_local(&server, gauges).await.unwrap_or_default(),
        None => String::new(), // Other brokers report the same partitions, with current values.
    };
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let all = server.metrics.text().replace("# EOF\n", "") + &logs + &memory() + "# EOF\n";
    ([(header::CONTENT_TYPE, kind)], all).into_response()
}

/// The value of a metric for a log.
type Value = fn(&straum_engine::LogBounds) -> u64;

/// Start, end and size of each partition that this broker leads.
fn logs(broker: &Broker) -> String {
    let mut text = String::new();
    let metrics: [(&str, &str, Value); 4] = [
        ("log_start_offset", "The first offset of a partition", |log| log.start_offset),
        ("high_watermark", "The offset after the last record that can be read", |log| {
            log.high_watermark
        }),
        (
            "last_stable_offset",
            "The end for read_committed consumers: the first offset of an open transaction",
            |log| log.last_stable,
        ),
        ("log_size_bytes", "About how many bytes the records of a partition have", |log| {
            log.size_bytes
        }),
    ];
    for (name, help, value) in metrics {
        writeln!(text, "# HELP straum_{name} {help}.\n# TYPE straum_{name} gauge").ok();
        for topic in broker.image().topics_from("") {
            for (partition, log) in (0..).zip(&*topic.logs) {
                if !broker.leads(topic, partition) {
                    continue;
                }
                let value = broker.engine().bounds(log).map_or(0, |bounds| value(&bounds));
                let labels = format!("topic=\"{}\",partition=\"{partition}\"", topic.name);
                writeln!(text, "straum_{name}{{{labels}}} {value}").ok();
            }
        }
    }
    text
}

/// The size of what was never compacted, of each partition that this broker compacts.
fn dirty(broker: &Broker) -> String {
    let name = "compaction_dirty_bytes";
    let mut text = format!(
        "# HELP straum_{name} About how many bytes of a partition were never compacted.\n\
         # TYPE straum_{name} gauge\n"
    );
    for topic in broker.image().topics_from("") {
        for partition in 0..topic.partition_count() {
            if let Some(bytes) = dirty_bytes(broker, topic, partition) {
                let labels = format!("topic=\"{}\",partition=\"{partition}\"", topic.name);
                writeln!(text, "straum_{name}{{{labels}}} {bytes}").ok();
            }
        }
    }
    text
}

/// The lag of the consumer groups that this broker coordinates, by their committed offsets.
fn groups(broker: &Broker) -> String {
    let mut text = String::from(
        "# HELP straum_group_lag Records of a partition that a group has not committed.\n\
         # TYPE straum_group_lag gauge\n",
    );
    for group in broker.engine().groups().filter(|group| broker.coordinated(group).is_some()) {
        let name = group.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        for (log, committed) in broker.engine().commits(group) {
            let Some((topic, partition)) = broker.image().partition_of(log) else { continue };
            let topic = &topic.name;
            let lag = broker.engine().bounds(log).map_or(0, |bounds| lag(&bounds, &committed));
            let labels = format!("group=\"{name}\",topic=\"{topic}\",partition=\"{partition}\"");
            writeln!(text, "straum_group_lag{{{labels}}} {lag}").ok();
        }
    }
    text
}

/// The open transactions that this broker looks after.
fn transactions(broker: &Broker) -> String {
    let open =
        broker.engine().open_transactions().filter(|(id, _)| broker.coordinated(id).is_some());
    let begun_ms = open.filter_map(|(_, open)| open.begun_ms);
    let (count, oldest) =
        begun_ms.fold((0, u64::MAX), |(count, oldest), at| (count + 1, oldest.min(at)));
    let seconds = broker.now().time_ms.saturating_sub(oldest) / 1_000;
    format!(
        "# HELP straum_open_transactions Transactions that are neither committed nor aborted.\n\
         # TYPE straum_open_transactions gauge\nstraum_open_transactions {count}\n\
         # HELP straum_oldest_transaction_seconds Age of the oldest open transaction.\n\
         # TYPE straum_oldest_transaction_seconds gauge\nstraum_oldest_transaction_seconds {seconds}\n"
    )
}

/// The resident memory of the process.
fn memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = resident.and_then(|rest| rest.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let bytes = kib.unwrap_or(0) * 1024;
    let (name, help) = ("straum_resident_memory_bytes", "Resident memory of the process");
    format!("# HELP {name} {help}.\n# TYPE {name} gauge\n{name} {bytes}\n")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use straum_engine::{Engine, Now};

    use super::*;
    use crate::broker::BrokerOptions;
    use crate::broker::handle::BrokerHandle;
    use crate::metrics::Metrics;

    #[tokio::test]
    async fn a_broker_that_does_not_answer_is_not_ready() {
        let broker =
            Broker::standalone(Engine::in_memory(), BrokerOptions::default(), Now::default());
        let (broker, _) = BrokerHandle::start(broker.unwrap(), Metrics::default()).unwrap();
        let server = Arc::new(Server::new(broker, Metrics::default(), 1));
        let (end, is_busy) = channel::<()>();
        let busy = server.broker.read_local(move |_| is_busy.recv().is_err());
        assert_eq!(is_ready(Arc::clone(&server)).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        drop(end);
        assert!(busy.await.unwrap());
        assert_eq!(is_ready(server).await.status(), StatusCode::OK);
    }
}
