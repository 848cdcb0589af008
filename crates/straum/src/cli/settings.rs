//! The settings of `straum serve`. Each one can come from an option, an environment variable or the
//! configuration file, and all three reject unknown names.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, FromArgMatches};
use straum_broker::limits::allotments::{MIN_MEMORY_BYTES, MemoryAllotments};
use straum_broker::logging::LogLevels;
use straum_broker::metadata::cluster_name;
use straum_broker::metadata::security_protocol::{SecurityProtocol, UnknownSecurityProtocol};
use straum_broker::net::principal_mapping::PrincipalMapping;
use straum_broker::net::tls::TlsFilePaths;
use straum_decode::SchemaRegistry;
use straum_storage::cluster_storage::{StorageUrls, UrlError, is_memory_url};
use straum_storage::postgres::config::PostgresConfig;

use super::client_auth::ClientAuthSetting;
use super::config_options::ConfigOptions;

const ENVIRONMENT_PREFIX: &str = "STRAUM_SERVER_";

/// The settings whose single value may contain commas, as a URL with several hosts does.
const SETTINGS_WITH_COMMAS: [&str; 6] =
    ["store", "journal", "outbox", "log-level", "schema-registry", "ssl-principal-mapping-rules"];

/// The default of `--linger` for object storage, which bills each request.
const DEFAULT_LINGER_MS: u64 = 100;

/// A setting that has no effect without another setting. Both are named by their clap ids.
struct Dependency {
    setting: &'static str,
    requires: &'static str,
}

const DEPENDENCIES: [Dependency; 14] = [
    Dependency { setting: "oauth_issuer", requires: "oauth_keys" },
    Dependency { setting: "oauth_audience", requires: "oauth_keys" },
    Dependency { setting: "sasl_oauthbearer_sub_claim_name", requires: "oauth_keys" },
    Dependency { setting: "ssl_principal_mapping_rules", requires: "tls_client_ca" },
    Dependency { setting: "allow_everyone_if_no_acl_found", requires: "acls" },
    Dependency { setting: "tls_certificate", requires: "tls_key" },
    Dependency { setting: "tls_key", requires: "tls_certificate" },
    Dependency { setting: "tls_client_ca", requires: "tls_certificate" },
    Dependency { setting: "journal", requires: "store" },
    Dependency { setting: "upload_interval", requires: "journal" },
    Dependency { setting: "linger", requires: "store" },
    Dependency { setting: "rack", requires: "store" },
    Dependency { setting: "cache_dir", requires: "store" },
    Dependency { setting: "cache_gib", requires: "cache_dir" },
];

const MANUAL: &str = "\
Every option can also be set in the environment (--data-dir as STRAUM_SERVER_DATA_DIR; separate
multiple values with commas) or in the --config file (data-dir = \"...\"). The command line
overrides the environment, which overrides the file.

Examples:
  # A standalone broker on localhost:9092 that stores its data in ./straum-data
  straum serve

  # A throwaway broker for tests; the port is logged
  straum serve --store memory: --listen 127.0.0.1:0

  # A cluster of two brokers. A shared directory stands in for s3://BUCKET/PREFIX
  straum serve --store file://$PWD/straum-store --listen 127.0.0.1:9093 &
  straum serve --store file://$PWD/straum-store --listen 127.0.0.1:9094 &

Exit codes:
  0  Shut down cleanly after SIGTERM or SIGINT
  1  An address cannot be bound, object storage is unreachable, the disk is full, a system
     call failed, or the database password has changed. PostgreSQL is waited for
  2  A setting is unknown or invalid, or an older broker has the same address or node id
  3  The storage is locked, corrupt or forked, does not hold the expected cluster, has an
     unsupported format version, rejects the broker, or is not safe to use. To inspect and repair
     corrupt storage, see `straum storage --help`
  4  A write or an fsync failed. Acknowledged writes are safe; restart the broker to recover";

/// The options of `straum serve`.
#[derive(Clone, Debug, Args)]
#[command(after_long_help = MANUAL)]
#[allow(clippy::doc_markdown, reason = "the doc comments are printed as help")]
#[expect(clippy::struct_excessive_bools, reason = "each is an option")]
pub struct Settings {
    /// Read settings from a TOML file. Keys are option names: `listen = ["localhost:9092"]`.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Memory budget of the process, such as 256MB or 4GiB. At least 128MB.
    ///
    /// Defaults to half of the cgroup's memory limit, or to 1GiB without one. The limits on batch
    /// size, connections, groups and partitions follow from it. Give all brokers of a cluster the
    /// same budget.
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<usize>,

    /// Data directory of a standalone broker. It is initialized if it is missing or empty.
    #[arg(long, value_name = "DIR", default_value = "./straum-data", help_heading = "Storage")]
    pub(super) data_dir: PathBuf,

    /// Fail instead of creating a cluster. This guards against an unmounted disk or a mistyped URL.
    #[arg(long, help_heading = "Storage")]
    pub(super) existing: bool,

    /// Name of the cluster. This guards against starting on another cluster's storage.
    ///
    /// A new cluster gets this name. A broker starts on an existing cluster only if both have the
    /// same name, or neither has one. To name or rename an existing cluster, set the broker config
    /// `cluster.name` with `straum cluster config set`, and pass this option from then on.
    #[arg(long, value_name = "NAME", value_parser = cluster_name::parse, help_heading = "Storage")]
    pub(super) cluster_name: Option<String>,

    /// PostgreSQL or object storage URL. All brokers with the same URL form one cluster.
    ///
    /// For PostgreSQL, use `postgres://USER@HOST:PORT,HOST:PORT/DATABASE`, naming the primary and
    /// its standbys. Parameters such as `sslmode`, the PG* variables and `~/.pgpass` work as in
    /// libpq. The tables are created in the schema `straum`, or in the one given as `?schema=NAME`.
    ///
    /// For object storage, use `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or
    /// `az://CONTAINER/PREFIX`. For tests, use `file:///DIRECTORY`, or `memory:` for a single
    /// broker that persists nothing.
    ///
    /// The endpoint and credentials come from the provider's environment variables, such as
    /// AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT. An `http://` endpoint
    /// also requires AWS_ALLOW_HTTP=true. Check a location with `straum doctor URL`.
    #[arg(long, value_name = "URL", conflicts_with = "data_dir", help_heading = "Storage")]
    pub(super) store: Option<String>,

    /// PostgreSQL URL for the latest writes of a cluster whose --store is object storage.
    ///
    /// Writes are then acknowledged in milliseconds, and move to the bucket in the background. The
    /// bucket need not support conditional writes. Records of topics with `diskless.enable=true` go
    /// straight to the bucket.
    #[arg(long, value_name = "URL", help_heading = "Storage")]
    journal: Option<String>,

    /// Time within which every change moves from --journal to the bucket, in seconds.
    ///
    /// This is the recovery point if the database is lost. A cluster that is written to uploads a
    /// segment, with a snapshot of its state, at least this often. Give all brokers the same value.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 300,
        value_parser = clap::value_parser!(u64).range(1..=86_400),
        help_heading = "Storage"
    )]
    upload_interval: u64,

    /// Time to buffer writes before uploading them to object storage, in milliseconds.
    ///
    /// Higher values reduce request cost and increase produce latency. With --journal, this applies
    /// only to diskless topics. Defaults to 100, or to 0 with `--store memory:`.
    #[arg(
        long,
        value_name = "MS",
        value_parser = clap::value_parser!(u64).range(0..=10_000),
        help_heading = "Storage"
    )]
    linger: Option<u64>,

    /// Directory for a read cache of --store. It is discarded when the broker exits.
    ///
    /// This is in addition to the in-memory cache, which takes up to 64 MiB of --memory.
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    pub(super) cache_dir: Option<PathBuf>,

    /// Maximum size of the cache in --cache-dir, in GiB.
    #[arg(
        long,
        value_name = "GIB",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(1..=1_000_000),
        help_heading = "Storage"
    )]
    pub(super) cache_gib: u64,

    /// PostgreSQL URL of an application's outbox, whose rows are published exactly once.
    ///
    /// Create the outbox with `straum outbox install`. The URL has the format of --store, and the
    /// schema defaults to `outbox`. In a cluster, give every broker the same URL: one broker relays,
    /// and the others take over if it fails. While the database is down, the broker works as usual.
    #[arg(long, value_name = "URL", help_heading = "Outbox")]
    outbox: Option<String>,

    /// Address to listen on (Kafka's `listeners`). Can be repeated.
    ///
    /// A hostname binds every address it resolves to, and 0.0.0.0 binds all IPv4 and IPv6
    /// interfaces. Port 0 selects a free port, which is logged.
    ///
    /// PROTOCOL is PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL. It defaults to PLAINTEXT for
    /// loopback addresses and to SASL_SSL for all others.
    #[arg(
        long,
        value_name = "[PROTOCOL://]HOST:PORT",
        default_value = "localhost:9092",
        help_heading = "Network"
    )]
    pub(super) listen: Vec<ListenAddress>,

    /// Address that clients should connect to (Kafka's `advertised.listeners`).
    ///
    /// Set this if clients cannot reach the --listen address, for example behind NAT or a
    /// container's port mapping. The first --advertise applies to the first --listen, and so on. By
    /// default, a broker advertises its --listen address. For 0.0.0.0, a standalone broker
    /// advertises the local address of each connection. No two brokers may advertise the same
    /// address.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_advertised)]
    #[arg(help_heading = "Network")]
    advertise: Vec<HostPort>,

    /// Broker id that is reported to clients (Kafka's `node.id`). No two live brokers may share
    /// one.
    ///
    /// Defaults to 1 for a standalone broker, and to a hash of the advertised address for a
    /// clustered broker. It is not stored, and may change at a restart.
    #[arg(
        long,
        value_name = "ID",
        value_parser = clap::value_parser!(i32).range(0..),
        help_heading = "Network"
    )]
    pub(super) node_id: Option<i32>,

    /// Rack or availability zone of a clustered broker (Kafka's `broker.rack`).
    ///
    /// Consumers with the same `client.rack` fetch from this broker.
    #[arg(long, value_name = "NAME", help_heading = "Network")]
    pub(super) rack: Option<String>,

    /// Maximum number of client connections.
    ///
    /// At the limit, a new connection is closed, unless another IP address has at least twice as
    /// many connections as its own would have. That address then loses its newest connection.
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000),
        help_heading = "Network"
    )]
    pub(super) max_connections: u32,

    /// PEM file with the broker's TLS certificate, followed by any intermediate certificates.
    ///
    /// The file is reloaded when it changes.
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    tls_certificate: Option<PathBuf>,

    /// PEM file with the unencrypted private key of --tls-certificate.
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    tls_key: Option<PathBuf>,

    /// PEM truststore for client certificates (mTLS): CAs, and certificates of individual clients.
    ///
    /// SSL listeners then require a certificate, and SASL_SSL listeners do not ask for one. To
    /// change that, use --ssl-client-auth.
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub(super) tls_client_ca: Option<PathBuf>,

    /// Whether client certificates are `required`, `requested` or `none` (Kafka's
    /// `ssl.client.auth`). Can be repeated.
    ///
    /// LISTENER is SSL (the default), SASL_SSL, or the port of one --listen address, which takes
    /// precedence. For example, `SASL_SSL=required` demands a certificate in addition to SASL.
    #[arg(long, value_name = "[LISTENER=]VALUE", help_heading = "Security")]
    pub(super) ssl_client_auth: Vec<ClientAuthSetting>,

    /// Rules that derive the user name from a client certificate's subject (Kafka's
    /// `ssl.principal.mapping.rules`).
    ///
    /// For example, `RULE:^CN=([^,]*),.*$/$1/L,DEFAULT`. The first rule that matches applies, and a
    /// client that matches none is rejected. The default is DEFAULT: the whole subject.
    #[arg(long, value_name = "RULES", help_heading = "Security")]
    pub(super) ssl_principal_mapping_rules: Option<PrincipalMapping>,

    /// File of initial users for SASL authentication, with one `name:password` per line.
    ///
    /// A cluster imports the file only once. After that, manage users with `straum user`.
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub(super) users: Option<PathBuf>,

    /// File or HTTPS URL of a JSON Web Key Set. Enables OAUTHBEARER authentication.
    ///
    /// The keys are reloaded every 30 seconds.
    #[arg(
        long,
        value_name = "FILE|URL",
        value_parser = parse_jwks_location,
        help_heading = "Security"
    )]
    pub(super) oauth_keys: Option<String>,

    /// Required `iss` claim of OAUTHBEARER tokens (Kafka's `sasl.oauthbearer.expected.issuer`).
    ///
    /// Without this option, the claim is not checked.
    #[arg(long, value_name = "NAME", help_heading = "Security")]
    pub(super) oauth_issuer: Option<String>,

    /// Accepted `aud` claim of OAUTHBEARER tokens (Kafka's `sasl.oauthbearer.expected.audience`).
    /// Can be repeated.
    ///
    /// Without this option, only tokens without an `aud` claim are accepted.
    #[arg(long, value_name = "NAME", help_heading = "Security")]
    pub(super) oauth_audience: Vec<String>,

    /// Claim of OAUTHBEARER tokens that holds the user name (Kafka's
    /// `sasl.oauthbearer.sub.claim.name`).
    #[arg(long, value_name = "NAME", default_value = "sub", help_heading = "Security")]
    pub(super) sasl_oauthbearer_sub_claim_name: String,

    /// User who bypasses ACLs on this broker (Kafka's `super.users`). Can be repeated.
    ///
    /// The prefix `User:` is optional, and semicolons separate several users. In the environment
    /// variable, so do commas, unless it contains a certificate subject such as `CN=alice,O=acme`.
    #[arg(long, value_name = "NAME", value_delimiter = ';', help_heading = "Security")]
    super_user: Vec<String>,

    /// Enforce ACLs cluster-wide. Requires --super-user, and cannot be undone.
    ///
    /// Operations that no ACL allows are denied, so create the ACLs first with `straum acl`. To
    /// restore open access later, allow all operations for `User:*`.
    #[arg(long, help_heading = "Security")]
    pub(super) acls: bool,

    /// With --acls, allow access to resources that have no ACL at all (Kafka's
    /// `allow.everyone.if.no.acl.found`).
    ///
    /// This applies to this broker only, so give every broker the same value. Until the
    /// cluster resource has an ACL, every client can also change ACLs and users.
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        help_heading = "Security"
    )]
    pub(super) allow_everyone_if_no_acl_found: bool,

    /// HTTP address of the web console, /metrics, /livez and /readyz.
    ///
    /// Defaults to 127.0.0.1:8092, or to a free port if that one is in use. The address is logged.
    ///
    /// With the prefix `https://`, they are served over TLS with --tls-certificate. Users of a
    /// SASL_SSL listener can then sign in to the console from other hosts.
    #[arg(long, value_name = "[https://]HOST:PORT", help_heading = "Monitoring")]
    pub(super) monitor: Option<MonitorAddress>,

    /// URL of a schema registry, with which the console decodes Avro, Protobuf and JSON Schema.
    ///
    /// Without it, the console shows the schema id and the readable text of such records. If the
    /// URL has a password (`https://USER:PASSWORD@HOST`), set it in the environment or the --config
    /// file.
    #[arg(long, value_name = "URL", help_heading = "Monitoring")]
    pub(super) schema_registry: Option<SchemaRegistry>,

    /// Export metrics for each partition.
    ///
    /// Each partition has four or five series, and two more for each group that consumes it. With
    /// false, only the sums by topic remain.
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        default_value_t = true,
        default_missing_value = "true",
        help_heading = "Monitoring"
    )]
    pub(super) partition_metrics: bool,

    /// Minimum log level, for the whole log or by logger. Logs go to stderr.
    ///
    /// The levels are `off`, `error`, `warn`, `info`, `debug` and `trace`. Add `LOGGER=LEVEL` for a
    /// part of the broker, as in `info,straum_broker.groups=debug`; `::` can replace the dot. At
    /// `debug`, `straum_broker.requests` logs each request, and `straum_broker.transactions` each
    /// step of a transaction. Audit events are logged at any level.
    ///
    /// `kafka-configs --broker-logger ID` lists all loggers, and changes their levels on a running
    /// broker.
    #[arg(long, value_name = "LEVELS", default_value = "info", help_heading = "Monitoring")]
    pub(super) log_level: LogLevels,

    /// Log format.
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "text",
        value_parser = ["text", "json"],
        help_heading = "Monitoring"
    )]
    pub(super) log_format: String,

    #[command(flatten)]
    pub(super) broker_configs: ConfigOptions,
}

impl Settings {
    /// Returns whether the console and the monitoring endpoints are served over TLS.
    pub(super) fn monitor_has_tls(&self) -> bool {
        self.monitor.as_ref().is_some_and(|address| address.has_tls)
    }

    /// Returns where the cluster is stored, or `None` for a standalone broker.
    pub(super) fn storage_urls(&self) -> Result<Option<StorageUrls>, UrlError> {
        self.store
            .as_ref()
            .map(|store| StorageUrls::parse(store, self.journal.as_deref()))
            .transpose()
    }

    /// Returns the settings of `--outbox`.
    pub(super) fn outbox(&self) -> Result<Option<PostgresConfig>, UrlError> {
        Ok(self.outbox.as_deref().map(PostgresConfig::parse_outbox).transpose()?)
    }

    pub(super) fn memory(&self) -> MemoryAllotments {
        self.memory.map_or_else(MemoryAllotments::from_cgroup, MemoryAllotments::new)
    }

    pub(super) fn uses_memory_store(&self) -> bool {
        self.store.as_deref().is_some_and(is_memory_url)
    }

    fn uses_only_postgres(&self) -> bool {
        matches!(self.storage_urls(), Ok(Some(StorageUrls::Database(_))))
    }

    pub(super) fn linger_ms(&self) -> u64 {
        let is_billed = !self.uses_memory_store() && !self.uses_only_postgres();
        self.linger.unwrap_or(if is_billed { DEFAULT_LINGER_MS } else { 0 })
    }

    /// Returns `--upload-interval`, or `None` without `--journal`.
    pub(super) fn upload_interval(&self) -> Option<Duration> {
        self.journal.is_some().then(|| Duration::from_secs(self.upload_interval))
    }

    /// Returns the data directory, or `None` if the broker is clustered.
    pub(super) fn local_data_dir(&self) -> Option<&PathBuf> {
        self.store.is_none().then_some(&self.data_dir)
    }

    /// Returns the super users' principals. The `User:` prefix is optional in the setting.
    pub(super) fn super_users(&self) -> HashSet<String> {
        let names = self.super_user.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
        names.map(|name| format!("User:{}", name.strip_prefix("User:").unwrap_or(name))).collect()
    }

    /// Returns the advertised address of the listener at `index`, which is bound to `bound`. `None`
    /// stands for the local address of each connection.
    pub(super) fn advertised_address(
        &self,
        index: usize,
        bound: &ListenAddress,
    ) -> Option<(String, u16)> {
        let is_wildcard = bound.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let default =
            || (self.store.is_some() || !is_wildcard).then(|| (bound.host.clone(), bound.port));
        let explicit = self.advertise.get(index).cloned();
        explicit.map(|HostPort { host, port }| (host, port)).or_else(default)
    }

    pub(super) fn certificate_files(&self) -> Option<TlsFilePaths> {
        let certificate = self.tls_certificate.clone()?;
        let key = self.tls_key.clone()?;
        Some(TlsFilePaths { certificate, key, client_ca: self.tls_client_ca.clone() })
    }
}

/// An address without a protocol, such as a value of `--advertise`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HostPort {
    /// A hostname, or an IP address without brackets.
    host: String,
    port: u16,
}

/// A value of `--listen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenAddress {
    /// `None` if the default for the host applies.
    pub(super) protocol: Option<SecurityProtocol>,
    /// A hostname, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl ListenAddress {
    /// Formats the address without its protocol.
    pub(super) fn host_and_port(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl FromStr for ListenAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (protocol, address) = match text.split_once("://") {
            Some((protocol, address)) => (Some(protocol.parse()?), address),
            None => (None, text),
        };
        let HostPort { host, port } = parse_host_port(address)?;
        Ok(Self { protocol, host, port })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(protocol) = self.protocol {
            write!(f, "{protocol}://")?;
        }
        f.write_str(&self.host_and_port())
    }
}

/// A value of `--monitor`.
#[derive(Clone, Debug)]
pub(super) struct MonitorAddress {
    pub(super) has_tls: bool,
    /// A hostname, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl FromStr for MonitorAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (has_tls, address) = match text.split_once("://") {
            Some(("https", address)) => (true, address),
            Some(("http", address)) => (false, address),
            Some(_) => return Err(AddressError::UnknownScheme),
            None => (false, text),
        };
        let HostPort { host, port } = parse_host_port(address.trim_end_matches('/'))?;
        Ok(Self { has_tls, host, port })
    }
}

/// The reason why an address in a setting is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AddressError {
    #[error(transparent)]
    UnknownProtocol(#[from] UnknownSecurityProtocol),
    #[error("this option takes no protocol; use {0}")]
    UnexpectedProtocol(String),
    #[error("expected HOST:PORT or https://HOST:PORT")]
    UnknownScheme,
    #[error("expected HOST:PORT")]
    Incomplete,
    #[error("the host is missing; use HOST:{0}, such as localhost:{0}")]
    MissingHost(u16),
    #[error("'{0}' is not a port number")]
    InvalidPort(String),
    #[error("an IPv6 address needs brackets; use [{host}]:{port}")]
    UnbracketedIpv6 { host: String, port: u16 },
    #[error("clients cannot connect to the wildcard address {0}; use this host's name")]
    Wildcard(String),
    #[error("clients cannot connect to port 0")]
    PortZero,
    #[error("signing keys must come from a file or an https:// URL")]
    InsecureUrl,
}

fn parse_host_port(text: &str) -> Result<HostPort, AddressError> {
    if let Some((_, address)) = text.split_once("://") {
        return Err(AddressError::UnexpectedProtocol(address.to_owned()));
    }
    let (host, port) = text.rsplit_once(':').ok_or(AddressError::Incomplete)?;
    let port = port.parse().map_err(|_| AddressError::InvalidPort(port.to_owned()))?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) => host,
        None if host.contains(':') => {
            return Err(AddressError::UnbracketedIpv6 { host: host.to_owned(), port });
        }
        None => host,
    };
    if host.is_empty() {
        Err(AddressError::MissingHost(port))
    } else {
        Ok(HostPort { host: host.to_owned(), port })
    }
}

fn parse_advertised(text: &str) -> Result<HostPort, AddressError> {
    match parse_host_port(text)? {
        HostPort { host, .. } if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => {
            Err(AddressError::Wildcard(host))
        }
        HostPort { port: 0, .. } => Err(AddressError::PortZero),
        address => Ok(address),
    }
}

fn parse_jwks_location(text: &str) -> Result<String, AddressError> {
    match text.split_once("://") {
        Some((scheme, _)) if scheme != "https" => Err(AddressError::InsecureUrl),
        _ => Ok(text.to_owned()),
    }
}

fn parse_memory(text: &str) -> Result<usize, &'static str> {
    let bytes = parse_size::parse_size(text).ok().and_then(|bytes| usize::try_from(bytes).ok());
    match bytes {
        Some(bytes @ MIN_MEMORY_BYTES..) => Ok(bytes),
        Some(_) => Err("a broker needs at least 128MB"),
        None => Err("expected a size, such as 256MB or 4GiB"),
    }
}

/// The values of settings, by option name without the leading dashes.
type SettingValues = BTreeMap<String, Vec<String>>;

/// Converts the settings in the environment and the configuration file to arguments, omitting those
/// that the `explicit` command line overrides.
pub(super) fn env_and_file_arguments(
    explicit: &ArgMatches,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Vec<String>, clap::Error> {
    let mut environment = read_environment(environment);
    let storage_variable =
        ["store", "data-dir"].into_iter().find(|name| environment.contains_key(*name));
    environment.retain(|_, values| values != &[""]); // Compose and Helm generate empty variables.
    let config = explicit.get_one::<PathBuf>("config").cloned();
    let config = config.or_else(|| Some(environment.get("config")?.first()?.into()));
    let mut file = config.as_deref().map(read_config_file).transpose()?.unwrap_or_default();

    let mut arguments = Vec::new();
    for option in serve_command().get_arguments() {
        let name = option.get_long().unwrap_or_default();
        let environment = environment.remove(name);
        let file = file.remove(name);
        if is_set(explicit, option.get_id().as_str()) {
            continue;
        }
        let is_flag = matches!(option.get_action(), ArgAction::SetTrue);
        for value in environment.or(file).unwrap_or_default() {
            match value.as_str() {
                "true" if is_flag => arguments.push(format!("--{name}")),
                "false" if is_flag => {}
                value => arguments.push(format!("--{name}={value}")),
            }
        }
    }

    // The loop has removed every known setting.
    if let Some(name) = environment.keys().next() {
        return Err(usage_error(format!(
            "unknown setting {} in the environment",
            env_variable_name(name)
        )));
    }
    if let Some(name) = file.keys().next() {
        return Err(usage_error(format!("unknown setting '{name}' in the configuration file")));
    }

    // An empty variable may be a missing template value. Starting on the default directory instead
    // would silently create a separate cluster.
    let has_storage = is_set(explicit, "store")
        || is_set(explicit, "data_dir")
        || arguments.iter().any(|argument| {
            argument.starts_with("--store=") || argument.starts_with("--data-dir=")
        });
    if let Some(name) = storage_variable.filter(|_| !has_storage) {
        return Err(usage_error(format!(
            "{} is empty; give it a value or unset it",
            env_variable_name(name)
        )));
    }
    Ok(arguments)
}

/// Checks the constraints between settings.
pub(super) fn validate(matches: &ArgMatches) -> Result<(), clap::Error> {
    let settings = Settings::from_arg_matches(matches)?;
    if settings.advertise.len() > settings.listen.len() {
        return Err(usage_error("there are more --advertise than --listen addresses"));
    }
    settings.storage_urls().map_err(usage_error)?;
    settings.outbox().map_err(|error| usage_error(format!("--outbox: {error}")))?;
    if settings.data_dir.to_string_lossy().contains("://") {
        return Err(usage_error("--data-dir takes a directory; pass a URL as --store"));
    }
    if settings.store.is_some() && settings.config.as_ref().is_some_and(|path| !path.is_file()) {
        return Err(usage_error(
            "with --store, --config must be a regular file: a broker that falls behind restarts \
             itself, and reads it again",
        ));
    }
    if settings.linger.is_some() && settings.uses_only_postgres() {
        return Err(usage_error("--linger has no effect without object storage"));
    }
    if settings.acls && settings.super_users().is_empty() {
        return Err(usage_error("--acls requires a --super-user, who can manage the ACLs"));
    }
    for Dependency { setting, requires } in DEPENDENCIES {
        if is_set(matches, setting) && !is_set(matches, requires) {
            let setting = setting.replace('_', "-");
            let requires = requires.replace('_', "-");
            return Err(usage_error(format!("--{setting} has no effect without --{requires}")));
        }
    }
    Ok(())
}

fn is_set(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

fn serve_command() -> clap::Command {
    Settings::augment_args(clap::Command::new("straum serve"))
}

fn usage_error(message: impl fmt::Display) -> clap::Error {
    serve_command().error(ErrorKind::ValueValidation, message)
}

/// Returns the environment variable that corresponds to an option.
fn env_variable_name(option: &str) -> String {
    ENVIRONMENT_PREFIX.to_owned() + &option.replace('-', "_").to_uppercase()
}

/// Returns whether this is one of the variables that Kubernetes injects for a Service whose name
/// starts with `straum-server`.
fn is_kubernetes_service_variable(name: &str) -> bool {
    name.split('-').any(|word| ["port", "service"].contains(&word))
}

fn read_environment(environment: impl IntoIterator<Item = (String, String)>) -> SettingValues {
    let setting = |(name, value): (String, String)| {
        let name = name.strip_prefix(ENVIRONMENT_PREFIX)?.to_lowercase().replace('_', "-");
        let is_subject = name == "super-user" && value.contains('=');
        let is_list = !SETTINGS_WITH_COMMAS.contains(&&*name) && !is_subject;
        let values = value.split(|character| is_list && character == ',');
        let values = values.map(|value| value.trim().to_owned()).collect();
        (!is_kubernetes_service_variable(&name)).then_some((name, values))
    };
    environment.into_iter().filter_map(setting).collect()
}

fn read_config_file(file: &Path) -> Result<SettingValues, clap::Error> {
    let path = file.display();
    let text = std::fs::read_to_string(file)
        .map_err(|error| usage_error(format!("cannot read {path}: {error}")))?;
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
        // The error's own text quotes the line, which may hold a password.
        let before = &text[..text.floor_char_boundary(error.span().unwrap_or_default().start)];
        let line = before.matches('\n').count() + 1;
        let reason = error.message();
        usage_error(format!("{path} is not valid TOML: line {line}: {reason}"))
    })?;
    let to_text = |value: &toml::Value| match value {
        toml::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let setting = |(name, value): (String, toml::Value)| match value {
        _ if name == "config" => Err(usage_error(format!("{path} cannot set 'config'"))),
        // TOML reads a dotted key, as copied from `server.properties`, as a table.
        toml::Value::Table(_) => Err(usage_error(format!(
            "'{name}' in {path} is a table; write settings with dashes, such as log-retention-ms"
        ))),
        toml::Value::Array(values) if values.is_empty() => {
            Err(usage_error(format!("'{name}' in {path} must not be an empty array")))
        }
        toml::Value::Array(values) => Ok((name, values.iter().map(to_text).collect())),
        value => Ok((name, vec![to_text(&value)])),
    };
    table.into_iter().map(setting).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::io::Write;

    use super::*;
    use crate::cli::Command;

    fn parse(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Settings, clap::Error> {
        let arguments = ["straum", "serve"].iter().chain(arguments).map(OsString::from);
        let environment = environment.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        match Command::parse_with_environment(arguments, environment)? {
            Command::Serve(settings) => Ok(*settings),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_rejected(arguments: &[&str], environment: &[(&str, &str)], expected: &str) {
        let error = parse(arguments, environment).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn options_override_environment_which_overrides_file() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let text = "data-dir = 'file'\nnum-partitions = 3\n\
                    listen = ['[::1]:1', '127.0.0.1:2']\nexisting = true";
        file.write_all(text.as_bytes()).unwrap();
        let config = format!("--config={}", file.path().display());
        let environment = [
            ("STRAUM_SERVER_NUM_PARTITIONS", "4"),
            ("STRAUM_SERVER_MAX_CONNECTIONS", "7"),
            ("HOME", "/"),
        ];
        let settings = parse(&[&config, "--max-connections=8"], &environment).unwrap();
        assert_eq!(settings.data_dir, Path::new("file"));
        assert_eq!(settings.broker_configs.explicit["num.partitions"], "4");
        assert_eq!(settings.max_connections, 8);
        assert_eq!((settings.listen.len(), settings.existing), (2, true));
    }

    #[test]
    fn required_settings_may_come_from_different_sources() {
        let environment =
            [("STRAUM_SERVER_SSL_PRINCIPAL_MAPPING_RULES", "RULE:(.),.*/$1/,DEFAULT")];
        let files = ["--tls-certificate=a", "--tls-key=b", "--tls-client-ca=c"];
        let rules = parse(&files, &environment).unwrap().ssl_principal_mapping_rules.unwrap();
        assert_eq!(rules.user_name("a,b").unwrap(), "a");
        assert_rejected(&[], &environment, "without --tls-client-ca");
    }

    #[test]
    fn super_users_are_separated_as_in_kafka() {
        for (value, expected) in [
            ("User:ann; User:bob;", &["User:ann", "User:bob"][..]),
            ("ann,bob", &["User:ann", "User:bob"]),
            ("CN=ann,O=acme;bob", &["User:CN=ann,O=acme", "User:bob"]),
        ] {
            let users = parse(&[], &[("STRAUM_SERVER_SUPER_USER", value)]).unwrap().super_users();
            assert_eq!(users, expected.iter().map(ToString::to_string).collect(), "{value}");
        }
    }

    #[test]
    fn storage_defaults_depend_on_the_mode() {
        let default_dir = PathBuf::from("./straum-data");
        assert_eq!(parse(&[], &[]).unwrap().local_data_dir(), Some(&default_dir));
        let bucket = parse(&["--store=s3://bucket"], &[]).unwrap();
        assert_eq!((bucket.local_data_dir(), bucket.linger_ms()), (None, 100));
        for memory in ["--store=memory:", "--store=memory:///"] {
            assert_eq!(parse(&[memory], &[]).unwrap().linger_ms(), 0);
        }
        assert_rejected(&["--store=memory:", "--data-dir=d"], &[], "cannot be used with");
    }

    #[test]
    fn secret_in_store_url_is_rejected_without_being_printed() {
        for store in [
            "--store=s3://key:hunter2@bucket",
            "--store=s3://key:a/hunter2@bucket",
            "--store=az://container?sig=hunter2",
            "--store=file:///a#hunter2",
        ] {
            let error = parse(&[store], &[]).unwrap_err().to_string();
            assert!(error.contains("must not contain") && !error.contains("hunter2"), "{error}");
        }
        for misplaced in ["postgres://u:hunter2@a/d", "--data-dir=postgres://u:hunter2@a/d"] {
            assert!(!parse(&[misplaced], &[]).unwrap_err().to_string().contains("hunter2"));
        }
        for store in ["--store=abfss://container@account.example/p", "--store=file:///a:b@c"] {
            assert!(parse(&[store], &[]).is_ok(), "{store}");
        }
    }

    #[test]
    fn postgres_url_may_have_several_hosts_and_needs_no_linger() {
        let url = "postgres://a,b/d";
        assert_eq!(parse(&[], &[("STRAUM_SERVER_STORE", url)]).unwrap().linger_ms(), 0);
        let settings = parse(&["--store=s3://b"], &[("STRAUM_SERVER_JOURNAL", url)]).unwrap();
        assert_eq!((settings.journal.as_deref(), settings.linger_ms()), (Some(url), 100));
        assert_rejected(&["--store", url, "--linger=1"], &[], "no effect");
        assert_rejected(&["--store", url, "--journal", url], &[], "give only its URL");
        assert_rejected(&["--journal", url], &[], "no effect without --store");
    }

    #[test]
    fn upload_interval_applies_only_with_a_journal() {
        let store = "--store=s3://b";
        let interval = |arguments: &[&str]| parse(arguments, &[]).unwrap().upload_interval();
        assert_eq!(interval(&[store, "--journal=postgres://a/d"]), Some(Duration::from_mins(5)));
        assert_eq!(interval(&[store]), None);
        assert_rejected(&[store, "--upload-interval=9"], &[], "no effect without --journal");
    }

    #[test]
    fn unknown_and_invalid_settings_are_rejected_from_every_source() {
        assert_rejected(&["--speed=9"], &[], "--speed");
        let unknown = [("STRAUM_SERVER_SPEED", "9")];
        assert_rejected(&[], &unknown, "STRAUM_SERVER_SPEED in the environment");
        assert_rejected(&[], &[("STRAUM_SERVER_LISTEN", "here")], "here");
        assert_rejected(&["--config=none.toml"], &[], "none.toml");
        assert_eq!(parse(&["--help"], &unknown).unwrap_err().kind(), ErrorKind::DisplayHelp);
    }

    #[test]
    fn cluster_needs_a_config_file_that_can_be_read_again() {
        let store = "--store=file:///d";
        assert_rejected(&[store, "--config=/dev/null"], &[], "regular file");
        assert_rejected(&[store], &[("STRAUM_SERVER_CONFIG", "/dev/null")], "regular file");
        parse(&["--config=/dev/null"], &[]).unwrap();
    }

    #[test]
    fn kafka_spellings_are_rejected_with_a_correction() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"log.retention.ms = 1000").unwrap();
        assert_rejected(&[&format!("--config={}", file.path().display())], &[], "with dashes");
        assert_rejected(&["--listen=PLAINTEXT://:9092"], &[], "localhost:9092");
    }

    #[test]
    fn settings_without_effect_are_rejected_from_every_source() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"rack = 'a'").unwrap();
        let config = format!("--config={}", file.path().display());
        let store = "--store=file:///d";
        let linger = [("STRAUM_SERVER_LINGER", "100")];
        assert_rejected(&["--cache-dir=c"], &[], "--cache-dir has no effect without --store");
        assert_rejected(&[&config], &[], "--rack has no effect without --store");
        assert_rejected(&[], &linger, "--linger has no effect without --store");
        assert_rejected(
            &[store, "--cache-gib=1"],
            &[],
            "--cache-gib has no effect without --cache",
        );
        assert!(parse(&[store, &config, "--cache-dir=c", "--cache-gib=1"], &linger).is_ok());
    }

    #[test]
    fn variables_may_be_empty_or_padded() {
        let command = serve_command();
        let names: Vec<_> = command
            .get_arguments()
            .filter_map(clap::Arg::get_long)
            .map(env_variable_name)
            .collect();
        let mut environment: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
        assert!(parse(&["--data-dir=d"], &environment).is_ok());
        assert_rejected(&[], &environment, "STRAUM_SERVER_STORE is empty");
        environment.push(("STRAUM_SERVER_STORE", "memory:"));
        environment.push(("STRAUM_SERVER_LISTEN", "a:1, b:2 "));
        let listen = parse(&[], &environment).unwrap().listen;
        assert_eq!(listen, ["a:1", "b:2"].map(|address| address.parse().unwrap()));
    }

    #[test]
    fn unusable_advertised_address_is_rejected_with_a_correction() {
        for (address, expected) in [
            ("PLAINTEXT://kafka:9092", "use kafka:9092"),
            ("::1:9092", "use [::1]:9092"),
            ("0.0.0.0:9092", "wildcard address 0.0.0.0"),
            ("[::]:9092", "wildcard address ::"),
            ("kafka:0", "port 0"),
        ] {
            assert_rejected(&[&format!("--advertise={address}")], &[], expected);
        }
        assert!(parse(&["--listen=[::]:9092", "--advertise=[::1]:9092"], &[]).is_ok());
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let injected = [
            "STRAUM_SERVER_PORT",
            "STRAUM_SERVER_SERVICE_HOST",
            "STRAUM_SERVER_PORT_9092_TCP",
            "STRAUM_SERVER_EXTERNAL_SERVICE_HOST",
            "STRAUM_SERVER_EXTERNAL_PORT_9092_TCP_ADDR",
        ];
        assert!(parse(&[], &injected.map(|name| (name, "tcp://10.0.0.1"))).is_ok());
        let command = serve_command();
        let mut options = command.get_arguments().filter_map(clap::Arg::get_long);
        assert_eq!(options.find(|name| is_kubernetes_service_variable(name)), None);
    }

    #[test]
    fn advertised_addresses_match_listeners_by_position() {
        let listeners = ["--listen=0.0.0.0:1", "--listen=b:2", "--advertise=a:3"];
        let advertised_ports = |storage: &str| {
            let settings = parse(&[&listeners[..], &[storage]].concat(), &[]).unwrap();
            let advertised = |index| settings.advertised_address(index, &settings.listen[index]);
            [0, 1].map(|index| advertised(index).map(|(_, port)| port))
        };
        assert_eq!(advertised_ports("--data-dir=d"), [Some(3), Some(2)]);
        let standalone = parse(&["--listen=b:1", "--listen=0.0.0.0:2"], &[]).unwrap();
        let advertised = |index| standalone.advertised_address(index, &standalone.listen[index]);
        assert_eq!([0, 1].map(advertised), [Some(("b".into(), 1)), None]);
        assert_eq!(advertised_ports("--store=file:///d"), [Some(3), Some(2)]);
        let too_many = [&listeners[..], &["--advertise=b:4", "--advertise=c:5"]].concat();
        assert_rejected(&too_many, &[], "more --advertise");
    }

    #[test]
    fn address_needs_a_host_and_a_port() {
        assert_eq!(parse_host_port("[::1]:9092"), Ok(HostPort { host: "::1".into(), port: 9092 }));
        assert_eq!(
            parse_host_port("broker.example:1"),
            Ok(HostPort { host: "broker.example".into(), port: 1 })
        );
        assert!(["broker", ":1", "a:b"].iter().all(|text| parse_host_port(text).is_err()));
    }

    #[test]
    fn listener_may_name_a_security_protocol() {
        for text in ["a:1", "[::1]:2", "PLAINTEXT://0.0.0.0:3", "SASL_SSL://[::]:4"] {
            assert_eq!(text.parse::<ListenAddress>().unwrap().to_string(), text);
        }
        assert_rejected(
            &["--listen=CLIENTS://a:1"],
            &[],
            "PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL",
        );
    }
}
