//! Runs statements on a fixed set of connections to whichever host is the primary.
//!
//! A statement counts as committed only if it ends without an error or a warning (rule 3). A new
//! connection terminates the backends that this cluster has abandoned (rule 6).

use std::error::Error as _;
use std::fmt::{self, Write};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join_all, select_all};
use futures_util::stream::{self, BoxStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::config::PostgresConfig;
use crate::metrics::StorageMetrics;

/// The number of connections of a broker.
const CONNECTIONS: usize = 8;

/// The number of attempts of a statement that meets a concurrent transaction.
const MAX_SERIALIZATION_ATTEMPTS: usize = 10;

/// How long [`Database::query_with_retries`] starts new attempts, and the pause between them.
const RETRY_WINDOW: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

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
        WHERE nspname = $3 AND relname = 'cluster'
    )";

/// The columns of [`ADMIT_CONNECTION`]. Column 3, the number of terminated backends, is not read.
mod admit_column {
    pub(super) const IS_READ_ONLY: usize = 0;
    pub(super) const HAS_FSYNC: usize = 1;
    pub(super) const STANDBY_NAMES: usize = 2;
    pub(super) const HAS_CLUSTER: usize = 4;
}

const CORRUPTION_HINT: &str = "; the database is corrupt: fail over to a standby, or see \
    \"Unreadable storage\" in the documentation";

/// The parameters of a statement.
pub(super) type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// A kind of work. Each has its own connections, so that it does not queue behind the others.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lane {
    /// Appends an entry of this size, in bytes.
    Append(usize),
    ReadJournal,
    Maintenance,
    /// Uploads a table object of this size, in bytes.
    Upload(usize),
    WriteObject,
    ReadObject,
}

impl Lane {
    pub(super) fn connections(self) -> Range<usize> {
        match self {
            Self::Append(_) => 0..1,
            Self::ReadJournal => 1..2,
            Self::Maintenance => 2..3,
            Self::Upload(_) => 3..4,
            Self::WriteObject => 4..5,
            Self::ReadObject => 5..CONNECTIONS,
        }
    }

    /// Returns the `kind` label of the lane's metrics.
    fn label(self) -> &'static str {
        match self {
            Self::Append(_) => "Append",
            Self::ReadJournal => "ReadJournal",
            Self::Maintenance => "Maintenance",
            Self::Upload(_) => "Upload",
            Self::WriteObject => "WriteObject",
            Self::ReadObject => "ReadObject",
        }
    }

    fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            // One more second for each MiB.
            Self::Append(size_bytes) | Self::Upload(size_bytes) => 3 + (size_bytes >> 20) as u64,
            Self::ReadJournal => 3,
            Self::Maintenance | Self::WriteObject | Self::ReadObject => 10,
        })
    }
}

/// The reason why a statement failed. A write may still have taken effect.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The certificates cannot be loaded.
    #[error("cannot set up TLS: {0}")]
    Tls(Box<dyn std::error::Error + Send + Sync>),
    /// No host can be used. Each has its own reason.
    #[error("{}", describe_hosts(.0))]
    NoHost(Vec<HostError>),
    /// The server does not accept writes.
    #[error("the server is a standby or read-only; name the primary in the URL, or all servers")]
    ReadOnly,
    /// The server accepts writes, but the cluster may be on another one.
    #[error(
        "the server does not have this cluster, and a new cluster is created only while all hosts \
         are reachable (if this server was reinitialized, rebuild it as a standby)"
    )]
    NoCluster,
    /// This host has a different cluster than another one.
    #[error(
        "the hosts in the URL have different clusters, one of them on {0}; find out which has your \
         data, and rebuild the other as its standby"
    )]
    TwoClusters(String),
    /// The server does not flush its writes.
    #[error("the server runs with fsync = off, which loses acknowledged records; set fsync = on")]
    FsyncOff,
    /// The schema has the first version, and this build supports the second.
    #[error("the schema has version {0}, but this build supports version {1}; use a newer Straum")]
    SchemaVersion(i32, i32),
    /// The role lacks this privilege.
    #[error("the role needs {0}; grant that, or connect as the schema's owner")]
    Privilege(String),
    /// The role cannot see the statements of its backends, or cannot terminate them.
    #[error(
        "the role cannot find its own backends, so one that a failed broker leaves could block all \
         writes; set track_activities = on, and do not switch to another role at login"
    )]
    HiddenBackends,
    /// The server did not accept a connection in time.
    #[error("no connection within {0:?}")]
    ConnectTimeout(Duration),
    /// A statement did not complete in time.
    #[error(
        "no response within {0:?}; the primary may be waiting for a synchronous standby, or have \
         become unreachable"
    )]
    Timeout(Duration),
    /// The server sent this warning, so the commit may not be replicated.
    #[error("the commit is unconfirmed: {0}")]
    Warning(String),
    /// The server sent this warning about a corrupt page.
    #[error("{0}{CORRUPTION_HINT}")]
    CorruptPage(String),
    /// The `cluster` table is empty.
    #[error("the cluster's row is missing from the schema")]
    NoRow,
    /// The connection or the statement failed.
    #[error("{}{}", describe(.0), hint(.0))]
    Client(#[from] tokio_postgres::Error),
}

/// The reason why one host cannot be used.
#[derive(Debug)]
pub struct HostError {
    host: String,
    error: PostgresError,
}

fn describe_hosts(errors: &[HostError]) -> String {
    let errors: Vec<_> =
        errors.iter().map(|HostError { host, error }| format!("{host}: {error}")).collect();
    errors.join(". ")
}

fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(source)) => format!("{error}: {source}"),
        (None, None) => error.to_string(),
    }
}

/// Returns what to do about an error that a retry cannot fix, and "" for any other error.
fn hint(error: &tokio_postgres::Error) -> &'static str {
    const CREDENTIALS: &str =
        "; check the user and the password in the URL, PGPASSWORD or ~/.pgpass, and pg_hba.conf";
    const DATABASE: &str = "; create the database, or correct its name in the URL";
    let code = error.code().map_or("", SqlState::code);
    let text = describe(error);
    match code {
        // insufficient_privilege
        "42501" if !text.contains("for database") => {
            "; connect as the role that owns the schema, or make this role its owner"
        }
        "42501" => "; give the role the CREATE privilege on the database, or a schema that it owns",
        "3D000" => DATABASE,                        // invalid_catalog_name
        "XX001" | "XX002" => CORRUPTION_HINT,       // data_corrupted, index_corrupted
        _ if code.starts_with("28") => CREDENTIALS, // Invalid authorization.
        // Syntax errors and access rule violations, such as an unknown column.
        _ if code.starts_with("42") => {
            "; if the schema is used for something else, add ?schema=NAME"
        }
        // PgBouncer has one code for everything.
        "08P01" if text.contains("no such database") => DATABASE,
        "08P01" if text.contains("authentication") || text.contains("no such user") => CREDENTIALS,
        "08P01" if text.contains("startup parameter") => "; remove it from the URL",
        "" if text.contains("password") || text.starts_with("authentication") => CREDENTIALS,
        "" if text.contains("certificate") || text.contains("does not support TLS") => {
            "; check sslmode, sslrootcert and the server's certificate"
        }
        _ => "",
    }
}

impl PostgresError {
    /// Returns whether the error may go away by itself, as during a restart or a failover.
    pub fn is_transient(&self) -> bool {
        match self {
            // A primary has accepted the URL, so the errors of other hosts may pass: a standby may
            // not have received the role or the database yet.
            Self::NoHost(errors)
                if errors.iter().any(|host| matches!(host.error, Self::NoCluster)) =>
            {
                true
            }
            // During a failover, all servers may be standbys for a moment.
            Self::NoHost(errors) => errors.iter().all(|HostError { error, .. }| {
                let awaits_failover = matches!(error, Self::ReadOnly) || error.is_server_fault();
                error.is_transient() || (errors.len() > 1 && awaits_failover)
            }),
            Self::ConnectTimeout(_) | Self::Timeout(_) | Self::Warning(_) | Self::NoCluster => true,
            Self::Client(error) => hint(error).is_empty(),
            _ => false,
        }
    }

    /// Returns whether a statement has failed as it could on a deposed primary.
    fn suggests_failover(&self, lane: Lane) -> bool {
        // One corrupt object must not make appends reconnect whenever a consumer asks for it.
        let is_object = matches!(lane, Lane::ReadObject | Lane::WriteObject);
        matches!(self, Self::Timeout(_) | Self::Warning(_))
            || (!is_object && (self.is_server_fault() || self.is_interruption()))
    }

    /// Returns whether the connection was closed, or something else may have timed out first: a
    /// pooler (SQLSTATE class 08), a lock (55) or the statement (57).
    fn is_interruption(&self) -> bool {
        matches!(self, Self::Client(error) if error.code().is_none())
            || self.has_class(&["08", "55", "57"])
    }

    /// Returns whether the server is out of resources (SQLSTATE classes 53 and 54), has an I/O
    /// error (58) or is corrupt (XX).
    fn is_server_fault(&self) -> bool {
        matches!(self, Self::CorruptPage(_)) || self.has_class(&["53", "54", "58", "XX"])
    }

    fn has_class(&self, classes: &[&str]) -> bool {
        let Self::Client(error) = self else { return false };
        error
            .code()
            .is_some_and(|state| classes.iter().any(|class| state.code().starts_with(class)))
    }

    pub(super) fn has_code(&self, code: &SqlState) -> bool {
        matches!(self, Self::Client(error) if error.code() == Some(code))
    }
}

impl From<PostgresError> for object_store::Error {
    fn from(error: PostgresError) -> Self {
        Self::Generic { store: "PostgreSQL", source: error.into() }
    }
}

/// Returns the row of a statement that reads the `cluster` table, or always has one.
pub(super) fn only_row(rows: Vec<Row>) -> Result<Row, PostgresError> {
    rows.into_iter().next().ok_or(PostgresError::NoRow)
}

/// An open connection. It is polled only by the task that uses it, which therefore sees a warning
/// before the end of the statement that caused it.
struct Session {
    client: Client,
    messages: BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>,
    host: usize,
    /// The value of [`Database::generation`] when the connection was opened.
    generation: u64,
}

impl Session {
    /// Discards the messages that arrived while it was idle, and returns whether it is still open.
    fn is_open(&mut self) -> bool {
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
async fn complete<T>(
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
    has_cluster: bool,
    has_other_cluster: bool,
}

/// A client for one schema, on whichever host is the primary.
pub struct Database {
    config: PostgresConfig,
    tls: MakeRustlsConnect,
    pub(super) metrics: StorageMetrics,
    connections: [Mutex<Option<Session>>; CONNECTIONS],
    /// The host that a new connection tries first.
    preferred_host: AtomicUsize,
    /// Incremented whenever the open connections may lead to the wrong server, as after a statement
    /// that suggests a failover. A connection of an earlier generation is not used again.
    generation: AtomicU64,
    /// The cluster's id, once it is known, if there are several hosts to choose from.
    cluster_id: OnceLock<String>,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(f)
    }
}

impl Database {
    /// Creates a client, which connects on demand.
    pub(crate) fn new(
        config: &PostgresConfig,
        metrics: &StorageMetrics,
    ) -> Result<Arc<Self>, PostgresError> {
        Ok(Arc::new(Self {
            config: config.clone(),
            tls: MakeRustlsConnect::new(config.tls().map_err(PostgresError::Tls)?),
            metrics: metrics.clone(),
            connections: Default::default(),
            preferred_host: AtomicUsize::new(0),
            generation: AtomicU64::new(0),
            cluster_id: OnceLock::new(),
        }))
    }

    pub(super) fn schema(&self) -> &str {
        self.config.schema()
    }

    /// Makes all later statements avoid hosts that have another cluster. Fails if a reachable host
    /// already has another cluster, because nothing tells which of the two clusters is meant.
    pub(super) async fn pin_cluster(&self, id: &str) -> Result<(), PostgresError> {
        if self.config.hosts.len() > 1 && self.cluster_id.set(id.into()).is_ok() {
            self.retire_connections();
            for (host, role) in self.probe_hosts().await {
                if role.is_ok_and(|role| role.has_other_cluster) {
                    return Err(PostgresError::TwoClusters(host));
                }
            }
        }
        Ok(())
    }

    /// Runs one statement in its own transaction. In its text, `straum.` stands for the schema. The
    /// result survives a failover only if the statement calls `straum.barrier()`. An inner join may
    /// skip that call if its other side is empty.
    pub(super) async fn query(
        &self,
        lane: Lane,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, PostgresError> {
        let is_conflict = |error: &PostgresError| {
            error.has_code(&SqlState::T_R_SERIALIZATION_FAILURE)
                || error.has_code(&SqlState::T_R_DEADLOCK_DETECTED)
        };
        for _ in 1..MAX_SERIALIZATION_ATTEMPTS {
            match self.run(lane, statement, Some(values)).await {
                Err(error) if is_conflict(&error) => {}
                result => return result,
            }
        }
        self.run(lane, statement, Some(values)).await
    }

    /// Runs an idempotent statement like [`query`](Self::query). If it fails as on a deposed
    /// primary, it tries the other hosts.
    pub(super) async fn query_any_host(
        &self,
        lane: Lane,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, PostgresError> {
        for _ in 1..self.config.hosts.len() {
            match self.query(lane, statement, values).await {
                Err(error) if error.suggests_failover(lane) => {}
                result => return result,
            }
        }
        self.query(lane, statement, values).await
    }

    /// Like [`query_any_host`](Self::query_any_host), but also rides out a short failover.
    pub(super) async fn query_with_retries(
        &self,
        lane: Lane,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, PostgresError> {
        let deadline = Instant::now() + RETRY_WINDOW;
        loop {
            match self.query_any_host(lane, statement, values).await {
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                result => return result,
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Runs several statements in one transaction.
    pub(super) async fn run_script(&self, script: &str) -> Result<(), PostgresError> {
        self.run(Lane::Maintenance, script, None).await.map(drop)
    }

    /// Runs a statement once, or a script if there are no `values`, and records the outcome.
    async fn run(
        &self,
        lane: Lane,
        text: &str,
        values: Option<&Values<'_>>,
    ) -> Result<Vec<Row>, PostgresError> {
        let started_at = Instant::now();
        let result = self.run_on_free_connection(lane, text, values).await;
        self.metrics.record_postgres_statement(lane.label(), started_at.elapsed(), result.is_ok());
        result
    }

    async fn run_on_free_connection(
        &self,
        lane: Lane,
        text: &str,
        values: Option<&Values<'_>>,
    ) -> Result<Vec<Row>, PostgresError> {
        let limit = lane.timeout();
        let locks = lane.connections().map(|index| Box::pin(self.connections[index].lock()));
        let locked = timeout(limit, select_all(locks)).await;
        let (mut slot, index, others) = locked.map_err(|_| PostgresError::Timeout(limit))?;
        drop(others);

        // The statement starts with a comment that identifies the process and the connection.
        let mut statement = self.comment_prefix();
        let number = lane.connections().start + index;
        write!(statement, "{:016x}/{number} */", self.config.instance).ok();

        // The session leaves its slot, so that it is closed if this future is dropped in
        // mid-statement.
        let generation = self.generation.load(Ordering::Relaxed);
        let reused = slot.take_if(|session| session.generation == generation && session.is_open());
        *slot = None;
        let is_new = reused.is_none();
        let mut session = match reused {
            Some(session) => session,
            None => self.connect(&statement).await?,
        };

        statement += &text.replace("straum.", &format!("\"{}\".", self.schema()));
        let Session { client, messages, .. } = &mut session;
        let request = async {
            match values {
                Some(values) => client.query_typed(&statement, values).await,
                None => client.batch_execute(&statement).await.map(|()| Vec::new()),
            }
        };
        let result = timeout(limit, complete(messages, request)).await;
        let result = result.unwrap_or(Err(PostgresError::Timeout(limit)));

        let Err(error) = &result else {
            *slot = Some(session);
            return result;
        };
        // An interruption alone proves nothing: a healthy primary also loses an old connection now
        // and then.
        if error.suggests_failover(lane) && (is_new || !error.is_interruption()) {
            // A deposed primary accepts connections, but never confirms a commit, so the next
            // connection tries another host first.
            self.preferred_host.store(session.host + 1, Ordering::Relaxed);
            self.retire_connections();
        } else if error.has_code(&SqlState::READ_ONLY_SQL_TRANSACTION) {
            // The server is no longer the primary. Reads of objects have no barrier, so their
            // connections would not notice, and would stay on that server.
            self.retire_connections();
        }
        // Any other error closes the connection.
        if error.has_code(&SqlState::T_R_SERIALIZATION_FAILURE) {
            *slot = Some(session);
        }
        result
    }

    /// Makes each open connection reconnect before its next statement.
    pub(super) fn retire_connections(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the start of every statement for this schema. Unlike a process id, the text in
    /// `pg_stat_activity` also identifies a backend behind a pooler.
    fn comment_prefix(&self) -> String {
        format!("/* straum {} ", self.schema())
    }

    /// Connects to the first host that is a primary. `comment` starts the connection's statements.
    ///
    /// A primary without the cluster may be a server that has lost its disk. It is used only if all
    /// hosts confirm that they lack the cluster too.
    async fn connect(&self, comment: &str) -> Result<Session, PostgresError> {
        let count = self.config.hosts.len();
        let first = self.preferred_host.load(Ordering::Relaxed);
        let mut errors = Vec::new();
        let mut empty_primary = None;
        let mut are_all_empty = true;
        for host in (first..first + count).map(|host| host % count) {
            let connected = self.connect_to(host, comment).await;
            are_all_empty &= connected.as_ref().is_ok_and(|(_, role)| !role.has_cluster);
            let error = match connected {
                Ok((_, HostRole { is_primary: false, .. })) => PostgresError::ReadOnly,
                Ok((session, HostRole { has_cluster: false, .. })) => {
                    empty_primary.get_or_insert(session);
                    PostgresError::NoCluster
                }
                Ok((session, _)) => {
                    // If a failed statement has changed the preference meanwhile, keep its choice.
                    let order = Ordering::Relaxed;
                    self.preferred_host.compare_exchange(first, host, order, order).ok();
                    return Ok(session);
                }
                Err(error) => error,
            };
            errors.push(HostError { host: self.config.host_name(host), error });
        }
        empty_primary.filter(|_| are_all_empty).ok_or(PostgresError::NoHost(errors))
    }

    /// Connects to every host once, and returns its name and its role.
    pub async fn probe_hosts(&self) -> Vec<(String, Result<HostRole, PostgresError>)> {
        let probe = |host| async move {
            let connected = self.connect_to(host, "/* no backend */").await;
            (self.config.host_name(host), connected.map(|(_, role)| role))
        };
        join_all((0..self.config.hosts.len()).map(probe)).await
    }

    async fn connect_to(
        &self,
        host: usize,
        comment: &str,
    ) -> Result<(Session, HostRole), PostgresError> {
        let limit = self.config.connect_timeout;
        let connected = timeout(limit, self.open_session(host, comment)).await;
        connected.unwrap_or(Err(PostgresError::ConnectTimeout(limit)))
    }

    async fn open_session(
        &self,
        host: usize,
        comment: &str,
    ) -> Result<(Session, HostRole), PostgresError> {
        let generation = self.generation.load(Ordering::Relaxed);
        let (client, mut connection) = self.config.for_host(host).connect(self.tls.clone()).await?;
        let mut messages = stream::poll_fn(move |context| connection.poll_message(context)).boxed();

        let prefix = self.comment_prefix();
        let schema = self.schema();
        let values =
            [(&prefix as _, Type::TEXT), (&comment as _, Type::TEXT), (&schema as _, Type::TEXT)];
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
        if !row.try_get::<_, bool>(admit_column::HAS_FSYNC)? {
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
            standby_names: row.try_get(admit_column::STANDBY_NAMES)?,
            has_cluster,
            has_other_cluster,
        };
        Ok((Session { client, messages, host, generation }, role))
    }
}
