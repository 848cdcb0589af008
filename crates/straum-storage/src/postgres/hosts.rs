//! Opens a connection to whichever address of whichever host is the primary.
//!
//! As in libpq, the addresses are tried in order, and `connect_timeout` applies to each. A slow
//! attempt does not hold up the next, so a busy server gets time while a dead one costs little. A new
//! connection terminates the backends that this cluster has abandoned (rule 6).

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::types::Type;
use tokio_postgres::{AsyncMessage, Client, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::config::Endpoint;
use super::connection::{Database, Values, only_row};
use super::durability::is_neon;
use super::error::{HostError, PostgresError};
use super::schema::SchemaKind;

/// How long an attempt to connect runs alone, before the next attempt starts beside it.
const HEAD_START: Duration = Duration::from_secs(2);

/// The pause between the quick searches that run beside a slow search for the primary.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// The comment of a connection that replaces no backend.
pub(super) const NO_BACKEND: &str = "/* no backend */";

/// Reads a primary's timeline, which rises with every promotion.
pub(super) const TIMELINE: &str =
    "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer";

/// Checks a new connection's server, and terminates this cluster's abandoned backends (rule 6): the
/// one that the connection replaces (`$2`), those that hold locks while they wait for a paused
/// client, and those that have outlasted every timeout.
const ADMIT_CONNECTION: &str = "
    SELECT current_setting('transaction_read_only')::boolean, current_setting('fsync')::boolean,
        current_setting('synchronous_standby_names'), (
        SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
        WHERE usename = session_user AND datname = current_database() AND starts_with(query, $1)
            AND (starts_with(query, $2) OR state <> 'idle' AND (
                query_start < now() - interval '1 minute'
                OR query_start < now() - interval '2 seconds'
                    AND wait_event = 'ClientRead' AND backend_xid IS NOT NULL
            ))
    ), EXISTS (
        SELECT FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
        WHERE nspname = $3 AND relname = $4
    )";

/// The columns of [`ADMIT_CONNECTION`]. Column 3, the number of terminated backends, is not read.
mod admit_column {
    pub(super) const IS_READ_ONLY: usize = 0;
    pub(super) const HAS_FSYNC: usize = 1;
    pub(super) const STANDBY_NAMES: usize = 2;
    pub(super) const HAS_CLUSTER: usize = 4;
}

/// One address of one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Target {
    /// The host's index in the URL.
    host: usize,
    /// `None` for a Unix socket.
    address: Option<IpAddr>,
}

/// Where a search for the primary begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SearchStart {
    pub(super) target: Target,
    /// Whether that target is tried last instead of first.
    pub(super) is_avoided: bool,
}

/// Where a new connection begins its search.
#[derive(Debug, Default)]
pub(super) struct HostPreference(Mutex<SearchStart>);

impl HostPreference {
    fn lock(&self) -> MutexGuard<'_, SearchStart> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn avoid(&self, target: Target) {
        *self.lock() = SearchStart { target, is_avoided: true };
    }
}

/// A step of a search. Either kind can hang.
#[derive(Clone, Copy)]
enum Step {
    Resolve { host: usize },
    Connect(Target),
}

enum Found {
    Addresses(Vec<Target>),
    Server(Box<Session>, HostRole),
}

/// What a search has learned of the hosts that are not the cluster's primary.
#[derive(Default)]
struct Rejections {
    /// The most telling error of each host, by index.
    errors: BTreeMap<usize, PostgresError>,
    /// Whether each host that has responded has the cluster, by index.
    has_cluster: BTreeMap<usize, bool>,
    empty_primary: Option<Session>,
}

impl Rejections {
    fn add_error(&mut self, host: usize, error: PostgresError) {
        if self.errors.get(&host).is_none_or(|known| error.cause() < known.cause()) {
            self.errors.insert(host, error);
        }
    }

    fn add_server(&mut self, session: Session, role: &HostRole) {
        let host = session.target.host;
        *self.has_cluster.entry(host).or_default() |= role.has_cluster;
        if role.is_primary {
            self.empty_primary.get_or_insert(session);
            self.add_error(host, PostgresError::NoCluster);
        } else {
            self.add_error(host, PostgresError::ReadOnly);
        }
    }
}

/// An open connection. It is polled only by the task that uses it, which therefore sees a warning
/// before the end of the statement that caused it.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) messages: BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>,
    pub(super) target: Target,
    /// The value of [`Database::generation`] when the connection was opened.
    pub(super) generation: u64,
}

impl Session {
    /// Runs a statement that changes nothing.
    pub(super) async fn query(
        &mut self,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, PostgresError> {
        complete(&mut self.messages, self.client.query_typed(statement, values)).await
    }

    /// Discards the messages that arrived while it was idle, and returns whether it is still open.
    pub(super) fn is_open(&mut self) -> bool {
        let mut context = Context::from_waker(std::task::Waker::noop());
        loop {
            match self.messages.poll_next_unpin(&mut context) {
                Poll::Ready(Some(Ok(_))) => {}
                polled => return polled.is_pending(),
            }
        }
    }
}

/// Drives a request until the server is ready for the next one. Any warning fails it.
pub(super) async fn complete<T>(
    messages: &mut BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, PostgresError> {
    let mut request = pin!(request);
    poll_fn(|context| {
        loop {
            if let Poll::Ready(result) = request.as_mut().poll(context) {
                return Poll::Ready(Ok(result?));
            }
            match messages.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(AsyncMessage::Notice(notice))))
                    if notice.parsed_severity() == Some(Severity::Warning) =>
                {
                    let message = notice.message().into();
                    return Poll::Ready(Err(if *notice.code() == SqlState::DATA_CORRUPTED {
                        PostgresError::CorruptPage(message)
                    } else {
                        PostgresError::Warning(message)
                    }));
                }
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(error.into())),
                Poll::Ready(None) | Poll::Pending => {
                    return request.as_mut().poll(context).map_err(Into::into);
                }
            }
        }
    })
    .await
}

/// The role of a server, as a new connection finds it.
#[derive(Debug)]
pub struct HostRole {
    /// Whether it accepts writes.
    pub is_primary: bool,
    /// Its setting `synchronous_standby_names`.
    pub standby_names: String,
    /// Whether it has the cluster or, for the client of an outbox, the outbox.
    has_cluster: bool,
    has_other_cluster: bool,
}

impl Database {
    /// Makes all later statements avoid hosts that have another cluster. Fails if a reachable host
    /// already has another cluster, because nothing tells which of the two clusters is meant.
    pub(super) async fn pin_cluster(&self, id: &str) -> Result<(), PostgresError> {
        if self.config.hosts.len() > 1 && self.cluster_id.set(id.into()).is_ok() {
            self.retire_connections();
            let hosts = 0..self.config.hosts.len();
            let roles = join_all(hosts.map(|host| timeout(HEAD_START, self.probe(host)))).await;
            let differs = |role| matches!(role, Ok(Ok(HostRole { has_other_cluster: true, .. })));
            if let Some(host) = roles.into_iter().position(differs) {
                return Err(PostgresError::TwoClusters(self.config.host_name(host)));
            }
        }
        Ok(())
    }

    /// Returns the `HOST:PORT` of the host that was last found to be the primary.
    pub(super) fn primary_name(&self) -> String {
        self.config.host_name(self.preference.lock().target.host)
    }

    /// Connects to the primary. `comment` starts the connection's statements.
    pub(super) async fn connect(&self, comment: &str) -> Result<Session, PostgresError> {
        let start = *self.preference.lock();
        let session = self.find_primary(start, comment).await?;
        let mut preference = self.preference.lock();
        // If a failed statement has changed the preference meanwhile, keep its choice.
        if *preference == start {
            *preference = SearchStart { target: session.target, is_avoided: false };
        }
        Ok(session)
    }

    /// Moves all connections to a primary with a newer timeline, if there is one. A deposed primary
    /// keeps serving reads, so a client that writes nothing must look for its successor.
    ///
    /// # Errors
    /// Fails if no primary is reachable.
    pub async fn follow_promotion(&self) -> Result<(), PostgresError> {
        let Some(timeline) = self.read_optional::<i32>(TIMELINE).await? else { return Ok(()) };
        let start = SearchStart { is_avoided: true, ..*self.preference.lock() };
        let mut session = self.find_primary(start, NO_BACKEND).await?;
        let rows = timeout(HEAD_START, session.query(TIMELINE, &[])).await;
        let row = only_row(rows.unwrap_or(Err(PostgresError::Timeout(HEAD_START)))?)?;
        if row.try_get::<_, i32>(0)? > timeline {
            *self.preference.lock() = SearchStart { target: session.target, is_avoided: false };
            self.retire_connections();
        }
        Ok(())
    }

    /// Searches for the primary. While the search waits for a silent address, it is repeated, because
    /// a standby may have been promoted or a name may have moved since.
    pub(super) async fn find_primary(
        &self,
        start: SearchStart,
        comment: &str,
    ) -> Result<Session, PostgresError> {
        let repetitions = async {
            sleep(HEAD_START).await;
            loop {
                sleep(SEARCH_PAUSE).await;
                if let Ok(session) = self.search(start, comment, HEAD_START).await {
                    return session;
                }
            }
        };
        tokio::select! {
            result = self.search(start, comment, self.config.connect_timeout).boxed() => result,
            session = repetitions.boxed() => Ok(session),
        }
    }

    /// Tries each address once and for at most `limit`, until one is the primary.
    ///
    /// A primary without the cluster may be a server that has lost its disk. It is used only if all
    /// hosts confirm that they lack the cluster too.
    async fn search(
        &self,
        start: SearchStart,
        comment: &str,
        limit: Duration,
    ) -> Result<Session, PostgresError> {
        let host_count = self.config.hosts.len();
        let mut rejections = Rejections::default();
        let first_host = start.target.host + usize::from(start.is_avoided);
        let hosts = (0..host_count).map(|index| (first_host + index) % host_count);
        let mut steps: VecDeque<_> = hosts.map(|host| Step::Resolve { host }).collect();
        let mut running = FuturesUnordered::new();
        loop {
            running.extend(steps.pop_front().map(|step| self.take_step(step, comment, limit)));
            let Ok(finished) = timeout(HEAD_START, running.next()).await else { continue };
            let Some((host, found)) = finished else { break };
            match found {
                Ok(Found::Addresses(mut targets)) => {
                    if let Some(index) = targets.iter().position(|target| *target == start.target) {
                        targets.rotate_left(index + usize::from(start.is_avoided));
                    }
                    steps = targets.into_iter().map(Step::Connect).chain(steps).collect();
                }
                Ok(Found::Server(session, role)) if role.is_primary && role.has_cluster => {
                    return Ok(*session);
                }
                Ok(Found::Server(session, role)) => rejections.add_server(*session, &role),
                Err(error) => rejections.add_error(host, error),
            }
        }

        let Rejections { errors, has_cluster, empty_primary } = rejections;
        // A quick search may have missed the cluster at a slow address of a host that has responded.
        let is_thorough = limit >= self.config.connect_timeout;
        let are_all_empty =
            is_thorough && (0..host_count).all(|host| has_cluster.get(&host) == Some(&false));
        let name = |(host, error)| HostError { host: self.config.host_name(host), error };
        let errors = errors.into_iter().map(name).collect();
        empty_primary.filter(|_| are_all_empty).ok_or(PostgresError::NoHost(errors))
    }

    /// Returns the index of the step's host, and what the step has found.
    async fn take_step(
        &self,
        step: Step,
        comment: &str,
        limit: Duration,
    ) -> (usize, Result<Found, PostgresError>) {
        match step {
            Step::Resolve { host } => (host, self.resolve(host, limit).await.map(Found::Addresses)),
            Step::Connect(target) => {
                let connected = self.connect_to(target, comment, limit).await;
                (target.host, connected.map(|(session, role)| Found::Server(session.into(), role)))
            }
        }
    }

    async fn resolve(&self, host: usize, limit: Duration) -> Result<Vec<Target>, PostgresError> {
        let Endpoint { host: name, port } = &self.config.hosts[host];
        if name.starts_with('/') {
            return Ok(vec![Target { host, address: None }]);
        }
        let found = timeout(limit, lookup_host((&**name, *port))).await;
        let found = found.map_err(io::Error::from).flatten().map_err(PostgresError::Resolve)?;
        Ok(found.map(|socket| Target { host, address: Some(socket.ip()) }).collect())
    }

    /// Connects to every host once, and returns its name and its role.
    pub async fn probe_hosts(&self) -> Vec<(String, Result<HostRole, PostgresError>)> {
        let probe = |host| async move { (self.config.host_name(host), self.probe(host).await) };
        join_all((0..self.config.hosts.len()).map(probe)).await
    }

    /// Returns the role of a host: that of its primary, if its addresses lead to several servers.
    async fn probe(&self, host: usize) -> Result<HostRole, PostgresError> {
        let targets = self.resolve(host, self.config.connect_timeout).await?.into_iter();
        let mut attempts: FuturesUnordered<_> = targets
            .map(|target| self.connect_to(target, NO_BACKEND, self.config.connect_timeout))
            .collect();
        let mut result = Err(PostgresError::Resolve(io::ErrorKind::NotFound.into()));
        while let Some(connected) = attempts.next().await {
            match connected.map(|(_, role)| role) {
                Ok(role) if role.is_primary => return Ok(role),
                other => result = result.or(other),
            }
        }
        result
    }

    async fn connect_to(
        &self,
        target: Target,
        comment: &str,
        limit: Duration,
    ) -> Result<(Session, HostRole), PostgresError> {
        let connected = timeout(limit, self.open_session(target, comment)).await;
        connected.unwrap_or(Err(PostgresError::ConnectTimeout(limit)))
    }

    async fn open_session(
        &self,
        target: Target,
        comment: &str,
    ) -> Result<(Session, HostRole), PostgresError> {
        let generation = self.generation.load(Ordering::Relaxed);
        // The files are read for each connection, so that certificates can be rotated.
        let tls = MakeRustlsConnect::new(self.config.tls().map_err(PostgresError::Tls)?);
        let config = self.config.for_host(target.host, target.address)?;
        let (client, mut connection) = config.connect(tls).await?;
        let mut messages = stream::poll_fn(move |context| connection.poll_message(context)).boxed();

        let prefix = self.comment_prefix();
        let schema = self.schema();
        let root_table = self.config.kind.root_table();
        let values = [
            (&prefix as _, Type::TEXT),
            (&comment as _, Type::TEXT),
            (&schema as _, Type::TEXT),
            (&root_table as _, Type::TEXT),
        ];
        let row = {
            // These warnings concern no commit: they come from the startup, or name a backend that
            // has already exited.
            let mut request = pin!(client.query_typed_one(ADMIT_CONNECTION, &values));
            loop {
                match complete(&mut messages, &mut request).await {
                    Err(PostgresError::Warning(_)) => {}
                    result => break result?,
                }
            }
        };
        let standby_names: String = row.try_get(admit_column::STANDBY_NAMES)?;
        let has_durable_storage = self.config.has_durable_storage() || is_neon(&standby_names);
        // How durable an application's database is, is that application's decision.
        let needs_fsync = self.config.kind == SchemaKind::Cluster && !has_durable_storage;
        if needs_fsync && !row.try_get::<_, bool>(admit_column::HAS_FSYNC)? {
            return Err(PostgresError::FsyncOff);
        }

        let mut has_cluster = row.try_get(admit_column::HAS_CLUSTER)?;
        let mut has_other_cluster = false;
        if has_cluster && let Some(id) = self.cluster_id.get() {
            let statement = format!("SELECT id = $1 FROM \"{schema}\".cluster");
            let values = [(id as _, Type::TEXT)];
            let rows = complete(&mut messages, client.query_typed(&statement, &values)).await?;
            let is_same = rows.first().map(|row| row.try_get(0)).transpose()?;
            has_cluster = is_same == Some(true);
            has_other_cluster = is_same == Some(false);
        }
        let role = HostRole {
            is_primary: !row.try_get::<_, bool>(admit_column::IS_READ_ONLY)?,
            standby_names,
            has_cluster,
            has_other_cluster,
        };
        Ok((Session { client, messages, target, generation }, role))
    }
}
