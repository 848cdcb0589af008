//! `straum doctor`: repeats the steps of a client's connection and reports the first that fails, or
//! checks that storage has the guarantees that a cluster needs.

use std::error::Error;
use std::io::{self, Write};

use kafka_protocol::messages::MetadataRequest;
use straum_client::connection::{Connector, Endpoint};
use straum_client::error::ClientError;
use straum_storage::cluster_storage::{ClusterStorage, StorageUrls, UrlError, is_memory_url};

use super::client_options::{ClientOptions, OptionsError, bootstrap_servers};
use super::settings::ListenAddress;

const MANUAL: &str = "\
Examples:
  # Check a broker and every address that it advertises
  straum doctor localhost:9092

  # Check that a storage location supports conditional writes
  straum doctor file://$PWD/straum-store

Exit codes:
  0  All checks passed
  1  A check failed
  2  Usage error";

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
    let result =
        if is_broker { check_broker(target, args, out) } else { check_storage(target, args, out) };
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
    let durability =
        runtime.block_on(database.read_durability()).map_err(|error| unusable(error.into()))?;
    let version = &durability.version;
    writeln!(out, "✓ {database:?} is a PostgreSQL {version} primary with fsync on")?;
    writeln!(out, "✓ the role has the privileges that a broker needs")?;
    let names = &durability.standby_names;
    let mut is_usable = names.is_empty() || durability.standbys != Some(0);
    match (durability.warning(), durability.standbys) {
        (Some(warning), _) => writeln!(out, "{} {warning}", if is_usable { '!' } else { '✗' }),
        (None, Some(count)) => {
            writeln!(out, "✓ commits wait for {names} (synchronous standbys: {count})")
        }
        (None, None) => {
            writeln!(out, "✓ commits wait for {names} (grant pg_monitor to see the standbys)")
        }
    }?;

    let advice = runtime.block_on(database.read_tuning_advice());
    for setting in advice.map_err(|error| unusable(error.into()))? {
        writeln!(out, "! for more than a few MB/s, set on all servers {setting}")?;
    }

    let mut has_primary = false;
    for (host, role) in runtime.block_on(database.probe_hosts()) {
        match role {
            Ok(role) if role.is_primary && has_primary => writeln!(
                out,
                "! {host} also accepts writes; unless it is the same server, stop the old primary"
            ),
            Ok(role) if role.is_primary => {
                has_primary = true;
                writeln!(out, "✓ {host} accepts writes")
            }
            Ok(role) if role.standby_names.is_empty() => writeln!(
                out,
                "! {host} is a standby without synchronous_standby_names, so its commits would \
                 not be replicated after a promotion"
            ),
            Ok(_) => writeln!(out, "✓ {host} is a standby"),
            Err(error) => {
                is_usable = false;
                writeln!(out, "✗ {host}: {error}")
            }
        }?;
    }
    Ok(is_usable)
}

/// Returns whether every advertised address is usable.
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

    let metadata =
        runtime.block_on(connection?.send(&MetadataRequest::default().with_topics(None)))?;
    let brokers = metadata.brokers.len();
    let topics = metadata.topics.len();
    writeln!(out, "✓ fetched metadata (brokers: {brokers}, topics: {topics})")?;

    let mut all_usable = brokers > 0;
    for broker in &metadata.brokers {
        let endpoint = Endpoint::broker(*broker.node_id, &broker.host, broker.port);
        match runtime.block_on(connector.connect(&endpoint, timeout)) {
            Ok(_) => writeln!(out, "✓ the advertised address {} is reachable", endpoint.address)?,
            Err(error) => {
                all_usable = false;
                writeln!(out, "✗ {error}")?;
            }
        }
    }
    Ok(all_usable)
}
