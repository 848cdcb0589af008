//! The monitoring endpoints: `/metrics`, `/livez` and `/readyz`.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use straum_engine::platform;
use tokio::time::timeout;

use crate::api::server::ServerState;
use crate::broker::Broker;
use crate::broker::health::StorageHealth;
use crate::cleaner::compaction::dirty_bytes;
use crate::console::client::ConsoleError;
use crate::console::csrf::check_host;
use crate::console::listeners::ListenerInfo;
use crate::groups::offsets::lag;

/// The timeout for a read on the broker thread. A slower broker is replaying the shared journal or
/// is unhealthy.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the monitoring routes. `listeners` is `Some` if the HTTP server is bound to loopback;
/// `/metrics` then checks the `Host` header against their names.
pub(super) fn routes(server: &Arc<ServerState>, listeners: Option<Vec<ListenerInfo>>) -> Router {
    let (ready_server, metrics_server) = (Arc::clone(server), Arc::clone(server));
    let metrics = async move |headers: HeaderMap| {
        if let Some(listeners) = listeners.filter(|_| headers.contains_key(header::HOST)) {
            check_host(&headers, &listeners)?;
        }
        Ok::<_, ConsoleError>(handle_metrics(metrics_server).await)
    };
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(move || handle_readyz(Arc::clone(&ready_server))))
        .route("/metrics", get(metrics))
}

/// Runs a read that needs no storage access. Returns `None` if the broker has stopped or the read
/// times out.
async fn read_local<T: Send + 'static>(
    server: &ServerState,
    read: impl FnOnce(&Broker) -> T + Send + 'static,
) -> Option<T> {
    timeout(READ_TIMEOUT, server.broker.read_local(read)).await.ok()?.ok()
}

/// Reports ready if the broker thread responds and the broker is not stale. A broker that cannot
/// write is ready: consumers can read from it, and an operator must reach it to free space.
async fn handle_readyz(server: Arc<ServerState>) -> Response {
    let reason = match read_local(&server, |_| ()).await {
        Some(()) if server.broker.fresh_image().is_some() => {
            return "ready\n".into_response();
        }
        Some(()) => "not ready: storage is unreachable or confirms no writes\n",
        None => "not ready: the broker is catching up or shutting down\n",
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason).into_response()
}

async fn handle_metrics(server: Arc<ServerState>) -> Response {
    let gauges = |broker: &Broker| {
        render_partition_gauges(broker)
            + &render_compaction_gauges(broker)
            + &render_group_lag(broker)
            + &render_transaction_gauges(broker)
    };
    let broker_gauges = match server.broker.fresh_image() {
        Some(_) => read_local(&server, gauges).await.unwrap_or_default(),
        None => String::new(), // Other brokers report the same partitions, with current values.
    };
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let body = server.metrics.to_open_metrics().replace("# EOF\n", "")
        + &broker_gauges
        + &render_storage_health(server.broker.health())
        + &render_memory_gauge()
        + "# EOF\n";
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

/// A function that computes a gauge from a log's bounds.
type LogGaugeFn = fn(&straum_engine::LogBounds) -> u64;

/// Renders the offset and size gauges of each partition that this broker leads.
fn render_partition_gauges(broker: &Broker) -> String {
    let mut text = String::new();
    let metrics: [(&str, &str, LogGaugeFn); 4] = [
        (
            "log_start_offset",
            "Log start offset of the partition: the earliest offset that can be fetched",
            |log| log.start_offset,
        ),
        (
            "high_watermark",
            "High watermark of the partition: the offset after the last record that consumers can read",
            |log| log.high_watermark,
        ),
        (
            "last_stable_offset",
            "Last stable offset of the partition: the first offset of its oldest open transaction, or the high watermark if none is open",
            |log| log.last_stable_offset,
        ),
        ("log_size_bytes", "Approximate size of the records in the partition, in bytes", |log| {
            log.size_bytes
        }),
    ];
    for (name, help, value) in metrics {
        writeln!(text, "# HELP straum_{name} {help}.\n# TYPE straum_{name} gauge").ok();
        for topic in broker.image().topics_from("") {
            for (partition, log) in (0..).zip(&*topic.logs) {
                if !broker.is_partition_leader(topic, partition) {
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

/// Renders the uncompacted size of each partition that this broker compacts.
fn render_compaction_gauges(broker: &Broker) -> String {
    let name = "compaction_dirty_bytes";
    let mut text = format!(
        "# HELP straum_{name} Approximate size of the records in the partition that have not been compacted yet, in bytes.\n\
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

/// Renders the lag of each consumer group that this broker coordinates.
fn render_group_lag(broker: &Broker) -> String {
    let mut text = String::from(
        "# HELP straum_group_lag Consumer group lag in the partition: the high watermark minus the committed offset.\n\
         # TYPE straum_group_lag gauge\n",
    );
    for group in broker.engine().groups().filter(|group| broker.coordinated_shard(group).is_some())
    {
        let name = group.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        for (log, committed) in broker.engine().committed_offsets(group) {
            let Some((topic, partition)) = broker.image().partition_for_log(log) else { continue };
            let topic = &topic.name;
            let lag = broker.engine().bounds(log).map_or(0, |bounds| lag(&bounds, &committed));
            let labels = format!("group=\"{name}\",topic=\"{topic}\",partition=\"{partition}\"");
            writeln!(text, "straum_group_lag{{{labels}}} {lag}").ok();
        }
    }
    text
}

/// Renders the count and maximum age of the open transactions that this broker coordinates.
fn render_transaction_gauges(broker: &Broker) -> String {
    let open = broker
        .engine()
        .open_transactions()
        .filter(|(id, _)| broker.coordinated_shard(id).is_some());
    let start_times_ms = open.filter_map(|(_, open)| open.started_at_ms);
    let (count, oldest) = start_times_ms
        .fold((0, u64::MAX), |(count, oldest), start_ms| (count + 1, oldest.min(start_ms)));
    let seconds = broker.now().time_ms.saturating_sub(oldest) / 1_000;
    format!(
        "# HELP straum_open_transactions Number of open transactions that this broker coordinates.\n\
         # TYPE straum_open_transactions gauge\nstraum_open_transactions {count}\n\
         # HELP straum_oldest_transaction_seconds Age of the oldest open transaction that this broker coordinates, in seconds, or 0 if none is open.\n\
         # TYPE straum_oldest_transaction_seconds gauge\nstraum_oldest_transaction_seconds {seconds}\n"
    )
}

/// Renders whether the broker can write, and how often it has met corruption.
fn render_storage_health(health: &StorageHealth) -> String {
    let (blocked, reads) = (u8::from(health.write_failure().is_some()), health.corrupt_reads());
    format!(
        "# HELP straum_writes_blocked 1 while the broker cannot append records because its disk is full or its storage does not accept writes, and otherwise 0.\n\
         # TYPE straum_writes_blocked gauge\nstraum_writes_blocked {blocked}\n\
         # HELP straum_corrupt_reads Reads by clients and by background maintenance that met a corrupt, truncated or missing file or object.\n\
         # TYPE straum_corrupt_reads counter\nstraum_corrupt_reads_total {reads}\n"
    )
}

/// Renders the resident memory of the process.
fn render_memory_gauge() -> String {
    let name = "straum_resident_memory_bytes";
    let help = "Resident memory of the broker process, in bytes (Linux only)";
    let sample = platform::resident_memory_bytes().map(|bytes| format!("{name} {bytes}\n"));
    format!("# HELP {name} {help}.\n# TYPE {name} gauge\n{}", sample.unwrap_or_default())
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
    async fn unresponsive_broker_is_not_ready() {
        let broker =
            Broker::standalone(Engine::in_memory(), BrokerOptions::default(), Now::default());
        let (broker, _) = BrokerHandle::start(broker.unwrap(), Metrics::default()).unwrap();
        let server = Arc::new(ServerState::new(broker, Metrics::default(), 1));
        let (release, blocker) = channel::<()>();
        let busy = server.broker.read_local(move |_| blocker.recv().is_err());
        assert_eq!(
            handle_readyz(Arc::clone(&server)).await.status(),
            StatusCode::SERVICE_UNAVAILABLE
        );
        drop(release);
        assert!(busy.await.unwrap());
        assert_eq!(handle_readyz(server).await.status(), StatusCode::OK);
    }
}
