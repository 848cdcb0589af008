//! `straum doctor`: repeats the steps of a client's connection and reports the first that fails, or
//! checks that storage has the guarantees that a cluster needs, or that an outbox can be relayed.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, Write};

use kafka_protocol::messages::MetadataRequest;
use straum_client::connection::{Connector, Endpoint, explain};
use straum_client::error::ClientError;
use straum_protocol::status::OutboxStatus;
use straum_storage::cluster_storage::{ClusterStorage, StorageUrls, UrlError, is_memory_url};
use straum_storage::postgres::config::PostgresConfig;
use straum_storage::postgres::connection::Database;
use straum_storage::postgres::durability::Durability;
use straum_storage::postgres::error::PostgresError;
use straum_storage::postgres::outbox::{Outbox, OutboxError};

use super::admin::outbox::list_warnings;
use super::client_options::{ClientOptions, OptionsError, bootstrap_servers};
use super::settings::ListenAddress;

const MANUAL: &str = "\
Examples:
  # Check a broker and every address that it advertises
  straum doctor localhost:9092

  # Check that a storage location supports conditional writes
  straum doctor file://$PWD/straum-store

With a postgres:// URL, doctor runs what a broker would run, undoes it, and checks the server's
settings. A line that starts with ! is a warning, and names the setting to change.

Exit codes:
  0  All checks passed, perhaps with warnings
  1  A check failed
  2  Usage error";

const INCOMPLETE_LISTENER: &str = "some brokers lack this listener, so consumer groups and \
    transactions fail on it; add its --listen to every broker before clients use it";

/// The arguments of `straum doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = MANUAL)]
pub struct DoctorArgs {
    /// A broker's bootstrap address, or a storage URL in the format of `serve --store`. The default
    /// is the bootstrap server of the other commands.
    #[arg(value_name = "HOST:PORT|URL")]
    target: Option<String>,

    #[arg(short, long, hide = true, conflicts_with = "target")]
    bootstrap_server: Option<String>,

    /// The PostgreSQL URL that goes with an object storage URL, as in `serve --journal`.
    #[arg(long, value_name = "URL")]
    journal: Option<String>,

    /// Check the outbox with this PostgreSQL URL, as in `serve --outbox`.
    #[arg(long, value_name = "URL", conflicts_with_all = ["target", "bootstrap_server", "journal"])]
    outbox: Option<String>,

    #[command(flatten)]
    options: ClientOptions,
}

/// A failed check.
#[derive(Debug, thiserror::Error)]
enum DoctorError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Urls(#[from] UrlError),
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    #[error(transparent)]
    Outbox(#[from] OutboxError),
    #[error("cannot use {url}: {source}")]
    Storage { url: String, source: Box<dyn Error> },
}

/// Runs the checks, writes a line for each to `out`, and returns whether all of them passed.
pub(super) fn run(args: &DoctorArgs, out: &mut impl Write) -> bool {
    let explicit = args.target.as_ref().or(args.bootstrap_server.as_ref());
    // If the properties cannot be read, `check_broker` reports that.
    let properties = args.options.properties().unwrap_or_default();
    let target = &bootstrap_servers(explicit, &properties);
    let is_url = target.contains("://") || is_memory_url(target) || target.contains(['=', '@']);
    let is_broker = args.journal.is_none() && (!is_url || target.parse::<ListenAddress>().is_ok());
    let result = match &args.outbox {
        Some(url) => check_outbox(url, out),
        None if is_broker => check_broker(target, args, out),
        None => check_storage(target, args, out),
    };
    result.unwrap_or_else(|error| {
        writeln!(out, "✗ {error}").ok();
        false
    })
}

/// Returns whether the storage is usable, and would stay so after a database failover.
fn check_storage(
    target: &str,
    args: &DoctorArgs,
    out: &mut impl Write,
) -> Result<bool, DoctorError> {
    let urls = StorageUrls::parse(target, args.journal.as_deref())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let unusable = |source| DoctorError::Storage { url: urls.to_string(), source };
    let database =
        runtime.block_on(ClusterStorage::check(&urls)).map_err(|error| unusable(error.into()))?;
    match &urls {
        StorageUrls::Bucket(url) => {
            writeln!(out, "✓ {url} supports conditional writes and read-after-write consistency")?;
        }
        StorageUrls::DatabaseAndBucket(_, url) => {
            writeln!(out, "✓ {url} supports read-after-write consistency")?;
        }
        StorageUrls::Database(_) => {}
    }

    let Some(database) = database else { return Ok(true) };
    runtime.block_on(check_database(&database, out))
}

/// Reports on a database that a broker can use. Returns whether every host is usable.
async fn check_database(database: &Database, out: &mut impl Write) -> Result<bool, DoctorError> {
    let diagnosis = database.diagnosis();
    let durability = database.read_durability().await?;
    writeln!(out, "✓ {database:?} is a PostgreSQL {} primary", durability.version)?;
    writeln!(out, "✓ the role can run a broker's statements, and the server commits them")?;
    match durability.warning() {
        Some(warning) => writeln!(out, "! {warning}")?,
        None => writeln!(out, "✓ {}", durability.replication())?,
    }
    if let Some(diagnosis) = diagnosis {
        writeln!(out, "! {diagnosis}")?;
    }
    for warning in database.read_warnings().await? {
        writeln!(out, "! {warning}")?;
    }
    // A service with storage of its own writes tables and checkpoints in its own way.
    if !durability.has_durable_storage {
        for setting in database.read_tuning_advice().await? {
            writeln!(out, "! for more than a few MB/s, set on all servers {setting}")?;
        }
    }
    check_hosts(database, &durability, out).await
}

/// Returns whether the role can relay the outbox, on every host. This changes nothing.
fn check_outbox(url: &str, out: &mut impl Write) -> Result<bool, DoctorError> {
    let outbox = Outbox::new(&PostgresConfig::parse_outbox(url).map_err(UrlError::from)?)?;
    let database = outbox.database();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let durability = database.read_durability().await?;
        writeln!(out, "✓ {outbox} is a PostgreSQL {} primary", durability.version)?;
        outbox.check().await?;
        database.check_backends_are_visible().await?;
        writeln!(out, "✓ the outbox is installed, and the role can relay it")?;
        match durability.warning() {
            Some(_) => writeln!(
                out,
                "! a failover or a power loss of this database can lose commits, which can repeat \
                 records; for exactly once, it needs fsync = on and synchronous_standby_names, or \
                 replicated storage and durability=storage in the URL"
            )?,
            None => writeln!(out, "✓ {}", durability.replication())?,
        }
        for warning in outbox.read_warnings().await? {
            writeln!(out, "! {warning}")?;
        }
        for warning in list_warnings(&outbox.read_contents().await?) {
            writeln!(out, "! {warning}")?;
        }
        check_hosts(database, &durability, out).await
    })
}

/// Reports the role of each host in a database's URL. Returns whether every host is usable.
async fn check_hosts(
    database: &Database,
    durability: &Durability,
    out: &mut impl Write,
) -> Result<bool, DoctorError> {
    let mut is_usable = true;
    let mut has_primary = false;
    for (host, role) in database.probe_hosts().await {
        match role {
            Ok(role) if role.is_primary && has_primary => writeln!(
                out,
                "! {host} also accepts writes; unless it is the same server, stop the old primary"
            ),
            Ok(role) if role.is_primary => {
                has_primary = true;
                writeln!(out, "✓ {host} accepts writes")
            }
            Ok(role) if role.standby_names.is_empty() && !durability.has_durable_storage => {
                writeln!(
                    out,
                    "! {host} is a standby without synchronous_standby_names, so its commits would \
                 not be replicated after a promotion"
                )
            }
            Ok(_) => writeln!(out, "✓ {host} is a standby"),
            Err(error) => {
                is_usable = false;
                writeln!(out, "✗ {host}: {error}")
            }
        }?;
    }
    Ok(is_usable)
}

/// Returns whether every broker is reachable at its advertised address, and has no problem.
fn check_broker(
    servers: &str,
    DoctorArgs { options, .. }: &DoctorArgs,
    out: &mut impl Write,
) -> Result<bool, DoctorError> {
    let connector = options.connector(&options.properties()?, servers)?;
    let first = servers.split(',').next().unwrap_or(servers);
    let address = first.split_once("://").map_or(first, |(_, address)| address);
    let timeout = options.request_timeout();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let bootstrap = Endpoint::bootstrap(address);
    let mut steps = Vec::new();
    let report = |step: std::fmt::Arguments<'_>| steps.push(step.to_string());
    let connection = runtime.block_on(connector.connect_with_report(&bootstrap, timeout, report));
    for step in steps {
        writeln!(out, "✓ {step}")?;
    }

    let request = MetadataRequest::default().with_topics(None);
    let metadata = match runtime.block_on(connection?.send(&request)) {
        Ok(metadata) => metadata,
        Err(error) => return Err(runtime.block_on(explain(&connector, address, error)).into()),
    };
    let brokers = metadata.brokers.len();
    let topics = metadata.topics.len();
    writeln!(out, "✓ fetched metadata (brokers: {brokers}, topics: {topics})")?;

    let mut failures = BTreeSet::new();
    let mut warnings = BTreeSet::new();
    let mut outbox_contents = None;
    for broker in &metadata.brokers {
        let endpoint = Endpoint::broker(*broker.node_id, &broker.host, broker.port);
        let status = async { connector.connect(&endpoint, timeout).await?.into_status().await };
        let health = match runtime.block_on(status) {
            Ok(status) => status.health,
            Err(error) => {
                failures.insert(error.to_string());
                continue;
            }
        };
        writeln!(out, "✓ the advertised address {} is reachable", endpoint.address)?;
        warnings.extend(health.database.into_iter().flat_map(|database| database.warnings));
        failures.extend(health.diagnosis.map(|diagnosis| diagnosis.to_string()));
        if let Some(OutboxStatus { database, problem, contents }) = health.outbox {
            failures.extend(problem.map(|problem| format!("the outbox in {database}: {problem}")));
            outbox_contents = outbox_contents.or(contents);
        }
        if health.brokers_without_listener > 0 {
            failures.insert(INCOMPLETE_LISTENER.into());
        }
    }
    warnings.extend(outbox_contents.iter().flat_map(list_warnings));
    for warning in warnings {
        writeln!(out, "! {warning}")?;
    }
    for failure in &failures {
        writeln!(out, "✗ {failure}")?;
    }
    Ok(brokers > 0 && failures.is_empty())
}
