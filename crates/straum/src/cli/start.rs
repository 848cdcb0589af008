//! Puts the broker together from its settings, and serves until a signal comes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::{env, io};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use straum_engine::{Now, OpenError, WriteBatch, system};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::api::server::Server;
use crate::auth::oauth::Oauth;
use crate::broker::handle::{BrokerHandle, Ended};
use crate::broker::{Broker, BrokerOptions};
use crate::cleaner::{compaction, retention};
use crate::cli::listeners::{self, Planned, cannot_listen};
use crate::cli::settings::Settings;
use crate::cli::{oauth_keys, users};
use crate::cluster::journal::SharedJournal;
use crate::console::doors::Door;
use crate::console::http;
use crate::metadata::nodes::Address;
use crate::metrics::Metrics;
use crate::net::listener::accept;
use crate::storage::Store;
use crate::storage::probe::ProbeError;
use crate::transactions;

/// File handles that clients leave for the journal and monitoring.
const OTHER_FILES: u64 = 128;

/// The port of the console, unless `--monitor` names another one.
const CONSOLE_PORT: u16 = 8_092;

/// The largest number of threads that wait for the disk, or decompress records.
const DISK_THREADS: usize = 16;

/// The same with an object store, which takes longer. There are more than can read at once, since the store needs some,
/// too.
const STORE_THREADS: usize = 1_024;

/// The reason why the server ended, with its exit code.
#[derive(Debug)]
pub struct Failure(pub u8, pub String);

/// Runs the server until a signal ends it, or a failure.
///
/// # Errors
/// [`Failure`].
pub fn run(settings: &Settings) -> Result<(), Failure> {
    let max_connections = raise_file_limit(settings.max_connections);
    keep_freed_memory();
    let system = |error: io::Error| Failure(1, error.to_string());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(if settings.store.is_some() { STORE_THREADS } else { DISK_THREADS })
        .build()
        .map_err(system)?;
    let metrics = Metrics::default();
    let listeners = runtime.block_on(listeners::plan(settings, &metrics))?;
    let (broker, ended) = match (&settings.store, &settings.data_dir) {
        (Some(url), _) => start_shared(settings, &listeners, url, runtime.handle(), &metrics)?,
        (None, Some(folder)) => start_alone(settings, folder, &metrics)?,
        (None, None) => return Err(Failure(2, "there is no --data-dir and no --store".into())),
    };
    let mut server = Server::new(broker, metrics, max_connections);
    if let (Some(issuer), Some(audience)) = (&settings.oauth_issuer, &settings.oauth_audience) {
        server.auth.oauth = Some(Oauth::new(issuer.clone(), audience.clone()));
    }
    let outcome = runtime.block_on(serve(settings, &listeners, Arc::new(server), ended));
    // Only clients are left that did not take their responses. Their threads end with the process: glibc 2.36 can crash when a thread is
    // let go that is just ending (sourceware bug 19951).
    std::mem::forget(runtime);
    outcome
}

/// Has glibc keep the memory of requests for the next ones. Else it gives back that of every other one, and getting it again takes a
/// fifth of the CPU time. It keeps twice as much as the largest block that it has freed (`mallopt(3)`, "dynamic mmap threshold").
fn keep_freed_memory() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(4 * 1024 * 1024)));
}

fn start_alone(
    settings: &Settings,
    folder: &Path,
    metrics: &Metrics,
) -> Result<(BrokerHandle, Ended), Failure> {
    let unusable =
        |reason: String| Failure(3, format!("{} cannot be used: {reason}", folder.display()));
    let journal = straum_engine::Options::default().create(!settings.existing);
    let (engine, found) = journal.open(folder).map_err(|error| unusable(error.to_string()))?;
    if let Some((file, byte)) = &found.cut {
        tracing::warn!("a torn end was cut off, as a crash leaves it: {file} from byte {byte}");
    }
    let broker = Broker::standalone(engine, broker_options(settings), system::now());
    let broker = broker.map_err(|error| unusable(error.to_string()))?;
    BrokerHandle::start(broker, metrics.clone()).map_err(|error| Failure(1, error.to_string()))
}

/// The address at which clients of other brokers find this one, for each listener.
fn own_address(settings: &Settings, listeners: &[Planned]) -> Result<Address, Failure> {
    let listeners = || listeners.iter().map(|(listener, _)| listener);
    let all = listeners().filter_map(|listener| listener.advertised.clone());
    let mut is_on_network = false;
    for (host, port) in all.clone() {
        let ip: Option<IpAddr> = host.parse().ok();
        if port == 0 || ip.is_some_and(|ip| ip.is_unspecified()) {
            let reason = format!(
                "with --store, clients of other servers must be told where this one is, and {host}:{port} is no such \
                 place: --advertise HOST:PORT, once for each --listen"
            );
            return Err(Failure(2, reason));
        }
        if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
            tracing::warn!("only clients on this machine can reach {host}:{port}");
        } else {
            is_on_network = true;
        }
    }
    if is_on_network && listeners().all(|listener| listener.tls.is_none()) {
        tracing::warn!(
            "who listens on the network between the servers can read small records: a --listen with TLS prevents that"
        );
    }
    let mut all = all;
    let (host, port) = all.next().unwrap_or_default();
    let further = all.collect();
    let protocols = listeners().map(|listener| listener.protocol).collect();
    Ok(Address { host, port, rack: settings.rack.clone(), further, protocols })
}

fn start_shared(
    settings: &Settings,
    listeners: &[Planned],
    url: &str,
    runtime: &Handle,
    metrics: &Metrics,
) -> Result<(BrokerHandle, Ended), Failure> {
    let unusable = |reason: String| Failure(3, format!("{url} cannot be used: {reason}"));
    let unreachable = |reason: String| Failure(1, format!("{url} cannot be reached: {reason}"));
    let mut store = Store::open(url, runtime.clone(), metrics.clone()).map_err(unusable)?;
    if let Some(folder) = &settings.cache_dir {
        store.cache_on_disk(folder, settings.cache_gib << 30).map_err(|error| {
            Failure(1, format!("nothing can be kept in {}: {error}", folder.display()))
        })?;
    }
    let store = Arc::new(store);
    // The probe finds out whether the store can be written to, while the journal is read from it.
    let probed = runtime.spawn({
        let store = Arc::clone(&store);
        async move {
            store.check_format().await?;
            let (probed, time_ms) = tokio::join!(store.probe(), store.time_ms());
            probed?;
            Ok::<_, ProbeError>(Now { time_ms: time_ms?, ..system::now() })
        }
    });
    let begun = SharedJournal::open(store, settings.linger, runtime.clone());
    let probed = runtime.block_on(probed).map_err(|error| unusable(error.to_string()))?;
    let now = probed.map_err(|unfit| match unfit {
        ProbeError::Failed(reason) => unreachable(reason),
        unfit => unusable(unfit.to_string()),
    })?;
    let journal = begun.map_err(|error| match error {
        OpenError::Io { .. } => unreachable(error.to_string()),
        error => unusable(error.to_string()),
    })?;
    let address = own_address(settings, listeners)?;
    let broker = Broker::clustered(journal, address, broker_options(settings), now);
    let broker = broker.map_err(|error| unusable(error.to_string()))?;
    BrokerHandle::start(broker, metrics.clone()).map_err(|error| Failure(1, error.to_string()))
}

fn broker_options(settings: &Settings) -> BrokerOptions {
    BrokerOptions {
        data_dir: settings
            .data_dir
            .clone()
            .filter(|_| settings.store.is_none())
            .unwrap_or_default(),
        configs: settings.broker_configs.0.clone(),
        super_users: settings.super_users(),
        enforce_acls: settings.acls,
    }
}

async fn serve(
    settings: &Settings,
    listeners: &[Planned],
    server: Arc<Server>,
    mut ended: Ended,
) -> Result<(), Failure> {
    // This also waits until a clustered broker has caught up with the journal.
    let retention = server.broker.read_local(|broker| broker.image().broker_configs().retention());
    if let Ok(retention) = retention.await {
        tracing::info!(
            "records are kept {retention}, unless their topic says otherwise (log.retention.*)"
        );
    }
    if let Some(path) = &settings.users {
        users::import(path, &server).await.map_err(|reason| Failure(2, reason))?;
    }
    if let Some(place) = settings.oauth_keys.clone() {
        let followed = oauth_keys::follow(place, Arc::clone(&server)).await;
        followed.map_err(|reason| Failure(2, reason))?;
    }
    let mut doors = Vec::new();
    for (planned, named) in listeners.iter().zip(&settings.listen) {
        let sockets = listeners::listen(planned, named)?;
        let addresses = sockets.iter().filter_map(|socket| socket.local_addr().ok()).collect();
        let (listener, host) = (planned.0.clone(), named.host.clone());
        doors.push(Door { listener, host, addresses });
        for socket in sockets {
            tokio::spawn(accept(Arc::clone(&server), socket, planned.0.clone()));
        }
    }
    if let Some(tls) = listeners.iter().find_map(|(listener, _)| listener.tls.clone()) {
        tokio::spawn(tls.keep_new());
    }
    if let Some(listener) = listen_for_console(settings.monitor.as_ref()).await? {
        tokio::spawn(http::serve(listener, Arc::clone(&server), doors));
    }
    tokio::spawn(retention::enforce(server.broker.clone()));
    tokio::spawn(transactions::enforce_timeouts(server.broker.clone()));
    let temporary = settings.data_dir.clone().or_else(|| settings.cache_dir.clone());
    let temporary = temporary.unwrap_or_else(env::temp_dir);
    let (broker, metrics) = (server.broker.clone(), server.metrics.clone());
    tokio::spawn(compaction::enforce(broker, metrics, temporary));
    let system = |error: io::Error| Failure(1, error.to_string());
    let mut terminate = signal(SignalKind::terminate()).map_err(system)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system)?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        failed = &mut ended => return Err(failure(failed)),
    }
    tracing::info!("a signal came: answering what is at hand");
    tokio::select! {
        () = server.stop() => {}
        failed = &mut ended => return Err(failure(failed)),
    }
    // Acknowledged writes are durable. An empty batch waits for the fsync of all others.
    match server.broker.propose(WriteBatch::default()).await {
        Ok(_) => Ok(()),
        Err(_) => Err(failure(ended.await)),
    }
}

/// Listens for the console and monitoring: where the settings say, else at the usual port or, if that is taken, at any. Without a word of
/// the settings, the broker also runs without them.
async fn listen_for_console(
    wanted: Option<&(String, u16)>,
) -> Result<Option<TcpListener>, Failure> {
    let here = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let listener = match wanted {
        Some((host, port)) => {
            let listener = TcpListener::bind((&**host, *port)).await;
            listener.map_err(|error| cannot_listen(&format!("{host}:{port}"), &error))?
        }
        None => match TcpListener::bind([here(CONSOLE_PORT), here(0)].as_slice()).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!("there is no console: {error}");
                return Ok(None);
            }
        },
    };
    if let Ok(mut address) = listener.local_addr() {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        tracing::info!("the console: http://{address}/");
    }
    Ok(Some(listener))
}

fn failure(ended: Result<Result<(), String>, oneshot::error::RecvError>) -> Failure {
    let reason = match ended {
        Ok(Err(reason)) => reason,
        _ => "the broker's thread is gone".into(),
    };
    Failure(4, format!("{reason}; what was acknowledged is safe: start again to recover"))
}

/// Raises the limit of open files as far as the system allows. Returns the number of clients for which it is enough,
/// with some left for the journal and monitoring.
fn raise_file_limit(wanted: u32) -> u32 {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();
    let Some(handles) = maximum else { return wanted };
    let possible = handles.saturating_sub(OTHER_FILES).max(handles / 4);
    let possible = u32::try_from(possible).unwrap_or(u32::MAX);
    if possible < wanted {
        tracing::warn!(
            "there are file handles for {possible} clients, not for {wanted}: see ulimit -n"
        );
    }
    wanted.min(possible)
}
