//! The monitoring endpoints: `/metrics`, `/livez` and `/readyz`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::{StreamExt, stream};
use straum_engine::platform;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::api::server::ServerState;
use crate::broker::Broker;
use crate::broker::health::StorageHealth;
use crate::console::client::ConsoleError;
use crate::console::csrf::check_host;
use crate::console::listeners::ListenerInfo;
use crate::console::partition_metrics::{Cursor, PARTITION_GAUGES, Sample};
use crate::limits::memory::{MemoryBudget, MemoryUsage};

/// The timeout for a read on the broker thread. A slower broker is replaying the shared journal or
/// is unhealthy.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of the parts in which `/metrics` is rendered, in bytes.
const CHUNK_BYTES: usize = 32 * 1024;

/// The number of open transactions that one job visits.
const TRANSACTIONS_PER_JOB: usize = 1_000;

/// Returns the monitoring routes. `listeners` is `Some` if the HTTP server is bound to loopback;
/// `/metrics` then checks the `Host` header against their names.
pub(super) fn routes(server: &Arc<ServerState>, listeners: Option<Vec<ListenerInfo>>) -> Router {
    let (ready_server, metrics_server) = (Arc::clone(server), Arc::clone(server));
    let turn = Arc::default();
    let metrics = async move |headers: HeaderMap| {
        if let Some(listeners) = listeners.filter(|_| headers.contains_key(header::HOST)) {
            check_host(&headers, &listeners)?;
        }
        Ok::<_, ConsoleError>(handle_metrics(metrics_server, turn).await)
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

/// Streams the metrics. All scrapes share `turn`, so that together they have one job at a time.
async fn handle_metrics(server: Arc<ServerState>, turn: Arc<Mutex<()>>) -> Response {
    let broker_gauges = match server.broker.fresh_image() {
        Some(_) => {
            let _turn = turn.lock().await;
            let transactions = render_transaction_gauges(&server).await;
            let groups = read_local(&server, render_group_memory).await;
            transactions.zip(groups).map(|(transactions, groups)| transactions + &groups)
        }
        None => None, // Other brokers report the same partitions, with current values.
    };
    let head = server.metrics.to_open_metrics().replace("# EOF\n", "")
        + broker_gauges.as_deref().unwrap_or_default()
        + &render_storage_health(server.broker.health())
        + &render_client_memory(&server.limits.memory)
        + &render_memory_gauge();
    let gauges = if broker_gauges.is_some() { &PARTITION_GAUGES[..] } else { &[] };
    let partitions = stream::iter(0..gauges.len()).flat_map(move |index| {
        let (server, turn, samples) =
            (Arc::clone(&server), Arc::clone(&turn), Vec::new().into_iter());
        let scrape = GaugeScrape { server, turn, index, samples, next: Some(Cursor::default()) };
        stream::iter([gauges[index].render_header()])
            .chain(stream::unfold(scrape, GaugeScrape::next_chunk))
    });
    let body = stream::iter([head]).chain(partitions).chain(stream::iter(["# EOF\n".to_owned()]));
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let body = Body::from_stream(body.map(Ok::<_, Infallible>));
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

/// The progress of one scrape through one of [`PARTITION_GAUGES`].
struct GaugeScrape {
    server: Arc<ServerState>,
    turn: Arc<Mutex<()>>,
    index: usize,
    samples: vec::IntoIter<Sample>,
    next: Option<Cursor>,
}

impl GaugeScrape {
    /// Renders the next series. The gauge ends early if the broker stops responding.
    async fn next_chunk(mut self) -> Option<(String, Self)> {
        let gauge = PARTITION_GAUGES[self.index];
        while self.samples.len() == 0 {
            let cursor = self.next.take()?;
            let _turn = self.turn.lock().await;
            let page = read_local(&self.server, move |broker| gauge.read_page(broker, &cursor));
            let (samples, next) = page.await?;
            (self.samples, self.next) = (samples.into_iter(), next);
        }
        let mut text = String::with_capacity(CHUNK_BYTES + 512);
        while text.len() < CHUNK_BYTES
            && let Some(sample) = self.samples.next()
        {
            gauge.render_sample(&sample, &mut text);
        }
        Some((text, self))
    }
}

/// Renders the memory of connections, requests and responses, and what its scarcity causes.
fn render_client_memory(budget: &MemoryBudget) -> String {
    let MemoryUsage { used_bytes, waiting_requests, evictions } = budget.usage();
    let limit_bytes = budget.capacity_bytes();
    format!(
        "# HELP straum_client_memory_bytes Memory reserved for connections, requests and responses, in bytes.\n\
         # TYPE straum_client_memory_bytes gauge\nstraum_client_memory_bytes {used_bytes}\n\
         # HELP straum_client_memory_limit_bytes The share of --memory for connections, requests and responses, in bytes.\n\
         # TYPE straum_client_memory_limit_bytes gauge\nstraum_client_memory_limit_bytes {limit_bytes}\n\
         # HELP straum_requests_waiting_for_memory Requests that wait for memory.\n\
         # TYPE straum_requests_waiting_for_memory gauge\nstraum_requests_waiting_for_memory {waiting_requests}\n\
         # HELP straum_memory_evictions Connections that were closed because other clients needed their memory.\n\
         # TYPE straum_memory_evictions counter\nstraum_memory_evictions_total {evictions}\n"
    )
}

/// Renders the memory of the groups that this broker coordinates, and its limit.
fn render_group_memory(broker: &Broker) -> String {
    let memory = broker.coordinator().groups().memory();
    let (used_bytes, limit_bytes) = (memory.used_bytes(), memory.limit_bytes());
    format!(
        "# HELP straum_group_memory_bytes Estimated memory of the members, subscriptions and assignments of the groups that this broker coordinates, in bytes.\n\
         # TYPE straum_group_memory_bytes gauge\nstraum_group_memory_bytes {used_bytes}\n\
         # HELP straum_group_memory_limit_bytes The share of --memory for groups, in bytes. The heaviest tenant is rejected from about 85 % of it.\n\
         # TYPE straum_group_memory_limit_bytes gauge\nstraum_group_memory_limit_bytes {limit_bytes}\n"
    )
}

/// Renders the count and maximum age of the open transactions that this broker coordinates.
async fn render_transaction_gauges(server: &ServerState) -> Option<String> {
    let (mut count, mut seconds, mut next) = (0, 0, Some(String::new()));
    while let Some(first) = next {
        let page = read_local(server, move |broker| {
            let mut open = broker.engine().open_transactions_from(&first);
            let page = open.by_ref().take(TRANSACTIONS_PER_JOB);
            let own = page.filter(|(id, _)| broker.coordinated_shard(id).is_some());
            let start_times_ms = own.filter_map(|(_, open)| open.started_at_ms);
            let ages_ms: Vec<_> =
                start_times_ms.map(|at_ms| broker.now().time_ms.saturating_sub(at_ms)).collect();
            (ages_ms, open.next().map(|(id, _)| id.to_owned()))
        });
        let (ages_ms, rest) = page.await?;
        (count, next) = (count + ages_ms.len(), rest);
        seconds = ages_ms.iter().map(|age_ms| age_ms / 1_000).fold(seconds, u64::max);
    }
    Some(format!(
        "# HELP straum_open_transactions Number of open transactions that this broker coordinates.\n\
         # TYPE straum_open_transactions gauge\nstraum_open_transactions {count}\n\
         # HELP straum_oldest_transaction_seconds Age of the oldest open transaction that this broker coordinates, in seconds, or 0 if none is open.\n\
         # TYPE straum_oldest_transaction_seconds gauge\nstraum_oldest_transaction_seconds {seconds}\n"
    ))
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
    use std::collections::HashSet;
    use std::sync::mpsc::channel;

    use straum_engine::{Engine, Now, WriteBatch, partition_log};
    use uuid::Uuid;

    use super::*;
    use crate::broker::BrokerOptions;
    use crate::broker::handle::BrokerHandle;
    use crate::groups::offsets::OffsetCommit;
    use crate::metadata::configs::TopicConfigs;
    use crate::metadata::topics::{ReplicaPlacement, push_upsert_command};
    use crate::metrics::Metrics;

    #[tokio::test]
    async fn metrics_are_streamed_in_small_parts_with_each_series_once() {
        let (mut broker, mut batch) = (Broker::in_memory(Now::default()), WriteBatch::default());
        for (id, name) in [(1, "a"), (2, "b")] {
            push_upsert_command(
                &mut batch,
                name,
                Uuid::from_u128(id),
                1_500,
                &TopicConfigs::default(),
                &ReplicaPlacement::default(),
            );
            for log in (0..1_500).map(|partition| partition_log(id, partition)) {
                batch.push(&OffsetCommit::new(&log, 0, -1, None).commit_command("g\""));
            }
        }
        broker.write(&batch);
        let (broker, _) = BrokerHandle::start(broker, Metrics::default()).unwrap();
        let server = Arc::new(ServerState::new(broker, Metrics::default(), 1));
        let body = handle_metrics(server, Arc::default()).await.into_body().into_data_stream();
        let chunks: Vec<_> = body.map(Result::unwrap).collect().await;
        assert!(chunks.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
        let text = String::from_utf8(chunks.concat()).unwrap();
        for prefix in ["straum_high_watermark{topic=", r#"straum_group_lag{group="g\"",topic="#] {
            let series: Vec<_> = text.lines().filter(|line| line.starts_with(prefix)).collect();
            assert_eq!([series.len(), HashSet::<_>::from_iter(series).len()], [3_000; 2]);
        }
        assert!(text.ends_with("\n# EOF\n"));
    }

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
