//! The settings of the server. Options, environment variables and a file have the same names. An unknown name is
//! refused in each of them.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::parser::ValueSource;
use clap::{ArgAction, CommandFactory, FromArgMatches, Parser};

use super::config_options::ConfigOptions;
use crate::metadata::security_protocol::SecurityProtocol;
use crate::net::tls::Files;

/// The prefix of all environment variables.
const PREFIX: &str = "STRAUM_SERVER_";

/// Settings that have an effect with another one only.
const DEPENDENT: [(&str, &str); 10] = [
    ("oauth_issuer", "oauth_keys"),
    ("oauth_audience", "oauth_keys"),
    ("existing", "data_dir"),
    ("tls_certificate", "tls_key"),
    ("tls_key", "tls_certificate"),
    ("tls_client_ca", "tls_certificate"),
    ("linger", "store"),
    ("rack", "store"),
    ("cache_dir", "store"),
    ("cache_gib", "cache_dir"),
];

/// Runs a broker that Kafka's clients connect to unmodified.
#[derive(Clone, Debug, Parser)]
#[command(name = "straum", version, about, long_about, after_long_help = MANUAL)]
pub struct Settings {
    /// Store everything in this folder. If it is empty or missing, a new journal is created.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Store everything in this object store, which any number of servers can share.
    #[arg(long, value_name = "URL", long_help = STORE, conflicts_with = "data_dir")]
    pub store: Option<String>,

    /// With --store: gather records for so many milliseconds before they are stored. More costs less, and takes longer.
    #[arg(long, value_name = "MS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(0..=10_000))]
    pub linger: u64,

    /// With --store: the rack or availability zone of this server. Consumers with the same `client.rack` read from it.
    #[arg(long, value_name = "NAME")]
    pub rack: Option<String>,

    /// With --store: cache what is read from it in this folder, too, until the server ends. The newest 64 MiB are
    /// cached in memory in any case.
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,

    /// The largest size of the cache in --cache-dir.
    #[arg(long, value_name = "GIB", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub cache_gib: u64,

    /// Refuse to create a new journal. The folder of a disk that is not mounted is then not taken for an empty one.
    #[arg(long)]
    pub existing: bool,

    /// Accept clients at this address; of a name, at all its addresses; with 0.0.0.0, at all of this machine, those of
    /// IPv6 included. Can be given several times.
    ///
    /// Before it may stand one of Kafka's protocols: `PLAINTEXT://`, `SSL://`, `SASL_PLAINTEXT://` or `SASL_SSL://`. Without one, an
    /// address that only this machine reaches is `PLAINTEXT`, and any other `SASL_SSL`: its clients need TLS and a login.
    #[arg(long, value_name = "[PROTOCOL://]HOST:PORT", default_value = "localhost:9092")]
    pub listen: Vec<ListenAddress>,

    /// The certificate for TLS, as PEM, and behind it those between it and a root that clients know. It is read again when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,

    /// The private key of --tls-certificate, as PEM without a password.
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// Clients that come by TLS need a certificate that one of those in this file has signed.
    #[arg(long, value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,

    /// The address that clients are told to connect to. Can be given several times: the first is for the first --listen.
    ///
    /// Needed where clients cannot reach the address of --listen: behind NAT or a container's port mapping. Clients of
    /// a --listen without one are told the address where they connected; with --store, where clients of other servers
    /// must find this one, too, that --listen. `straum doctor HOST:PORT` shows what clients are told.
    #[arg(long, value_name = "HOST:PORT", value_parser = reachable)]
    pub advertise: Vec<(String, u16)>,

    /// Make the users in this file, once for a journal: name:password on each line. `kafka-configs` changes them later.
    #[arg(long, value_name = "FILE")]
    pub users: Option<PathBuf>,

    /// Let clients log in with tokens (OAUTHBEARER) that a key in this file or at this https:// URL has signed: a JSON Web Key Set. It
    /// is read again every 30 seconds.
    #[arg(long, value_name = "FILE|URL", value_parser = file_or_https, requires_all = ["oauth_issuer", "oauth_audience"])]
    pub oauth_keys: Option<String>,

    /// With --oauth-keys: who must have issued a token (`iss`).
    #[arg(long, value_name = "NAME")]
    pub oauth_issuer: Option<String>,

    /// With --oauth-keys: for whom a token must be meant (`aud`).
    #[arg(long, value_name = "NAME")]
    pub oauth_audience: Option<String>,

    /// This user may do everything at this server, whatever the rules (ACLs) say. Can be given several times.
    #[arg(long, value_name = "NAME")]
    pub super_user: Vec<String>,

    /// Let rules (ACLs) count from now on, at all servers of the journal and for good: who is not allowed something may not do it.
    ///
    /// Write the rules before, as a --super-user: `kafka-acls` does that. To open all again, allow `User:*` everything.
    #[arg(long)]
    pub acls: bool,

    /// Serve the console, /metrics, /livez and /readyz over HTTP at this address, and not at 127.0.0.1:8092.
    ///
    /// Without it any free port is taken if that one is not free. The log names the address at the start.
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    pub monitor: Option<(String, u16)>,

    /// The largest number of connected clients. More are sent away.
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_connections: u32,

    /// The level of the log on stderr.
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = ["off", "error", "warn", "info", "debug"])]
    pub log_level: String,

    /// The format of the log: text for people, json for programs.
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    pub log_format: String,

    /// Read settings from this TOML file, such as `listen = ["0.0.0.0:9092"]`.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Kafka's configurations of brokers.
    #[command(flatten)]
    pub broker_configs: ConfigOptions,
}

/// An address at which clients are accepted, and what they speak there, if that is said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    /// The protocol, if one is said.
    pub protocol: Option<SecurityProtocol>,
    /// A host name or an IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (protocol, address) = match text.split_once("://") {
            Some((protocol, address)) => (Some(protocol.parse()?), address),
            None => (None, text),
        };
        let (host, port) = host_and_port(address)?;
        Ok(Self { protocol, host, port })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(protocol) = self.protocol {
            write!(formatter, "{protocol}://")?;
        }
        if self.host.contains(':') {
            write!(formatter, "[{}]:{}", self.host, self.port)
        } else {
            write!(formatter, "{}:{}", self.host, self.port)
        }
    }
}

const STORE: &str = "\
Store everything in this object store, which any number of servers can share: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX,
az://CONTAINER/PREFIX, or file:///FOLDER to try it.

Its address and credentials come from the environment variables that the tools of each cloud use: AWS_REGION,
AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT, for instance, with AWS_ALLOW_HTTP=true if that begins with
http. `straum doctor URL` tells whether a store can be used.";

const MANUAL: &str = "\
Each option can also be set in the environment (--data-dir as STRAUM_SERVER_DATA_DIR; several values with commas) and in
the file of --config (data-dir = \"...\"). Options come first, then the environment, then the file.

Try it:
  straum --data-dir data
  kcat -b 127.0.0.1:9092 -P -t fruit
  kcat -b 127.0.0.1:9092 -C -t fruit -o beginning -e

What would a client see?
  straum doctor 127.0.0.1:9092

Many servers on one object store, with nothing else between them:
  straum --store s3://bucket/prefix --listen PLAINTEXT://10.0.0.1:9092
  straum --store s3://bucket/prefix --listen PLAINTEXT://10.0.0.2:9092

Exit codes:
  0  SIGTERM or SIGINT came, and all requests in flight were answered
  1  an address cannot be listened at, the store cannot be reached, or the system
     refused something else
  2  a setting is unknown or wrong
  3  the data folder cannot be used: it is in use, damaged, or of another version;
     or the store does not keep what many servers rely on; nothing was lost
  4  the data could not be written or synced, or the server was away from the store
     for too long: what was acknowledged is safe, start again to recover";

fn host_and_port(text: &str) -> Result<(String, u16), String> {
    if let Some((protocol, address)) = text.split_once("://") {
        return Err(format!("leave out {protocol}:// and write {address}"));
    }
    let (host, port) = text.rsplit_once(':').ok_or("it needs a port: HOST:PORT")?;
    let port = port.parse().map_err(|_| format!("{port} is no port"))?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) => host,
        None if host.contains(':') => return Err(format!("write [{host}]:{port}")),
        None => host,
    };
    if host.is_empty() { Err("it needs a host".into()) } else { Ok((host.to_owned(), port)) }
}

fn file_or_https(text: &str) -> Result<String, String> {
    match text.split_once("://") {
        Some((protocol, _)) if protocol != "https" => {
            Err("who is on the way could change the keys: https://, or a file".into())
        }
        _ => Ok(text.to_owned()),
    }
}

fn reachable(text: &str) -> Result<(String, u16), String> {
    let (host, port) = host_and_port(text)?;
    let is_every_address = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    if is_every_address {
        return Err(format!("no client can connect to {host}: write this machine's name"));
    }
    Ok((host, port))
}

impl Settings {
    /// Reads the settings from a command line, an environment, and the file that these name.
    ///
    /// # Errors
    /// A wrong setting, or a text that was asked for, such as the help.
    pub fn read(
        arguments: impl IntoIterator<Item = OsString>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, clap::Error> {
        let mut arguments: Vec<_> = arguments.into_iter().collect();
        let mut environment = from_environment(environment);
        let given = without_checks().try_get_matches_from(&arguments)?;
        let config = given.get_one::<String>("config").cloned();
        let config = config.or_else(|| environment.get("config")?.first().cloned());
        let mut file = config.map_or_else(|| Ok(BTreeMap::new()), |path| from_file(&path))?;
        for option in Self::command().get_arguments() {
            let name = option.get_long().unwrap_or_default();
            let (environment, file) = (environment.remove(name), file.remove(name));
            if given.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine) {
                continue;
            }
            let is_flag = matches!(option.get_action(), ArgAction::SetTrue);
            for value in environment.or(file).unwrap_or_default() {
                match value.as_str() {
                    "true" if is_flag => arguments.push(format!("--{name}").into()),
                    "false" if is_flag => {}
                    value => arguments.push(format!("--{name}={value}").into()),
                }
            }
        }
        let unknown =
            environment.keys().map(|name| format!("{} in the environment", variable(name)));
        if let Some(unknown) =
            unknown.chain(file.keys().map(|name| format!("{name} in the file"))).next()
        {
            return Err(usage_error(format!("there is no setting {unknown}")));
        }
        let matches = Self::command().try_get_matches_from(arguments)?;
        let settings = Self::from_arg_matches(&matches)?;
        if settings.data_dir.is_none() && settings.store.is_none() {
            return Err(usage_error(
                "where is everything kept? --data-dir DIR or --store URL".into(),
            ));
        }
        if settings.advertise.len() > settings.listen.len() {
            return Err(usage_error("there are more --advertise than --listen".into()));
        }
        if settings.acls && settings.super_user.is_empty() {
            return Err(usage_error("--acls needs a --super-user, who writes the rules".into()));
        }
        let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let useless = DEPENDENT.into_iter().find(|(id, other)| is_given(id) && !is_given(other));
        if let Some((id, other)) = useless.map(|(id, other)| (option(id), option(other))) {
            return Err(usage_error(format!(
                "{id} has no effect without {other}: leave it out, or give both"
            )));
        }
        Ok(settings)
    }

    /// The principals of super users. Their names may come as in Kafka's `super.users`.
    pub fn super_users(&self) -> HashSet<String> {
        let name = |name: &String| format!("User:{}", name.strip_prefix("User:").unwrap_or(name));
        self.super_user.iter().map(name).collect()
    }

    /// The address that clients of a listener are told; `None` for the one where they connected.
    pub fn advertised(&self, listener: usize) -> Option<(String, u16)> {
        let own = self.listen.get(listener).filter(|_| self.store.is_some());
        let own = own.map(|own| (own.host.clone(), own.port));
        self.advertise.get(listener).cloned().or(own)
    }

    /// The files for TLS.
    pub fn certificate_files(&self) -> Option<Files> {
        let (certificate, key) = (self.tls_certificate.clone()?, self.tls_key.clone()?);
        Some(Files { certificate, key, client_ca: self.tls_client_ca.clone() })
    }
}

/// The same options, all optional and with any value: to see which are given.
fn without_checks() -> clap::Command {
    Settings::command().mut_args(|option| {
        let option = option.required(false);
        match option.get_action() {
            ArgAction::Set | ArgAction::Append => option.value_parser(clap::value_parser!(String)),
            _ => option,
        }
    })
}

fn usage_error(reason: String) -> clap::Error {
    Settings::command().error(clap::error::ErrorKind::UnknownArgument, reason)
}

/// The option on the command line that has this id.
fn option(id: &str) -> String {
    format!("--{}", id.replace('_', "-"))
}

fn variable(name: &str) -> String {
    PREFIX.to_owned() + &name.replace('-', "_").to_uppercase()
}

/// Whether Kubernetes sets a variable, since there is a service whose name begins with straum.
fn is_injected(name: &str) -> bool {
    name.split('-').any(|word| ["port", "service"].contains(&word))
}

/// The values of each setting in the environment. An empty variable gives none: Compose and Helm make such.
fn from_environment(
    environment: impl IntoIterator<Item = (String, String)>,
) -> BTreeMap<String, Vec<String>> {
    let setting = |(name, value): (String, String)| {
        let name = name.strip_prefix(PREFIX)?.to_lowercase().replace('_', "-");
        (!is_injected(&name) && !value.trim().is_empty()).then_some(())?;
        Some((name, value.split(',').map(|value| value.trim().to_owned()).collect()))
    };
    environment.into_iter().filter_map(setting).collect()
}

/// The values of each setting in a file.
fn from_file(path: &str) -> Result<BTreeMap<String, Vec<String>>, clap::Error> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| usage_error(format!("cannot read {path}: {error}")))?;
    let table: toml::Table =
        text.parse().map_err(|error| usage_error(format!("{path} is no TOML: {error}")))?;
    let value = |value: &toml::Value| match value {
        toml::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let setting = |(name, values): (String, toml::Value)| {
        let values = match &values {
            toml::Value::Array(values) => values.iter().map(value).collect(),
            one => vec![value(one)],
        };
        (name, values)
    };
    let settings: BTreeMap<_, Vec<_>> = table.into_iter().map(setting).collect();
    match settings.iter().find(|(name, values)| *name == "config" || values.is_empty()) {
        Some((name, _)) => Err(usage_error(format!("{name} cannot be like that in {path}"))),
        None => Ok(settings),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn read(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Settings, String> {
        let arguments = ["straum"].iter().chain(arguments).map(OsString::from);
        let environment = environment.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        Settings::read(arguments, environment).map_err(|error| error.to_string())
    }

    #[test]
    fn options_come_before_the_environment_and_that_before_the_file() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let text = "data-dir = 'file'\nnum-partitions = 3\nlisten = ['[::1]:1', '127.0.0.1:2']\nexisting = true";
        file.write_all(text.as_bytes()).unwrap();
        let config = format!("--config={}", file.path().display());
        let environment = [
            ("STRAUM_SERVER_NUM_PARTITIONS", "4"),
            ("STRAUM_SERVER_MAX_CONNECTIONS", "7"),
            ("HOME", "/"),
        ];
        let settings = read(&[&config, "--max-connections=8"], &environment).unwrap();
        assert_eq!(settings.data_dir, Some(PathBuf::from("file")));
        assert_eq!(settings.broker_configs.0["num.partitions"], "4");
        assert_eq!(settings.max_connections, 8);
        assert_eq!((settings.listen.len(), settings.existing), (2, true));
    }

    #[test]
    fn what_is_unknown_or_wrong_is_refused_wherever_it_stands() {
        let data_dir = "--data-dir=d";
        assert!(read(&[], &[]).unwrap_err().contains("--data-dir"));
        assert!(read(&[data_dir, "--speed=9"], &[]).unwrap_err().contains("--speed"));
        let unknown = read(&[data_dir], &[("STRAUM_SERVER_SPEED", "9")]).unwrap_err();
        assert!(unknown.contains("STRAUM_SERVER_SPEED in the environment"), "{unknown}");
        assert!(
            read(&[data_dir], &[("STRAUM_SERVER_LISTEN", "here")]).unwrap_err().contains("here")
        );
        assert!(read(&[data_dir, "--config=none.toml"], &[]).unwrap_err().contains("none.toml"));
    }

    #[test]
    fn what_would_have_no_effect_is_refused_wherever_it_stands() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"rack = 'a'").unwrap();
        let config = format!("--config={}", file.path().display());
        let (disk, store) = ("--data-dir=d", "--store=file:///d");
        let linger = [("STRAUM_SERVER_LINGER", "100")];
        let no_variables = &[][..];
        for (arguments, environment, useless, other) in [
            (&[disk, "--cache-dir=c"][..], no_variables, "--cache-dir", "--store"),
            (&[disk, &config], no_variables, "--rack", "--store"),
            (&[disk], &linger, "--linger", "--store"),
            (&[store, "--cache-gib=1"], no_variables, "--cache-gib", "--cache-dir"),
            (&[store, "--existing"], no_variables, "--existing", "--data-dir"),
        ] {
            let refused = read(arguments, environment).unwrap_err();
            let reason = format!("{useless} has no effect without {other}");
            assert!(refused.contains(&reason), "{refused}");
        }
        assert!(read(&[store, &config, "--cache-dir=c", "--cache-gib=1"], &linger).is_ok());
    }

    #[test]
    fn a_variable_may_be_empty_and_have_spaces_around_its_values() {
        let names = Settings::command();
        let names = names.get_arguments().filter_map(clap::Arg::get_long).map(variable);
        let empty: Vec<_> = names.map(|name| (name, "")).collect();
        let mut environment: Vec<_> = empty.iter().map(|(name, it)| (&**name, *it)).collect();
        assert!(read(&["--data-dir=d"], &environment).is_ok());
        environment.push(("STRAUM_SERVER_LISTEN", "a:1, b:2 "));
        let listen = read(&["--data-dir=d"], &environment).unwrap().listen;
        assert_eq!(listen, ["a:1", "b:2"].map(|address| address.parse().unwrap()));
    }

    #[test]
    fn an_address_that_no_client_could_use_is_refused_with_the_right_one() {
        for (address, reason) in [
            ("PLAINTEXT://kafka:9092", "write kafka:9092"),
            ("::1:9092", "write [::1]:9092"),
            ("0.0.0.0:9092", "no client can connect to 0.0.0.0"),
            ("[::]:9092", "no client can connect to ::"),
        ] {
            let refused = read(&["--data-dir=d", &format!("--advertise={address}")], &[]);
            assert!(refused.unwrap_err().contains(reason), "{address}");
        }
        assert!(
            read(&["--data-dir=d", "--listen=[::]:9092", "--advertise=[::1]:9092"], &[]).is_ok()
        );
    }

    #[test]
    fn variables_that_kubernetes_sets_for_services_are_no_settings() {
        let injected = [
            "STRAUM_SERVER_PORT",
            "STRAUM_SERVER_SERVICE_HOST",
            "STRAUM_SERVER_PORT_9092_TCP",
            "STRAUM_SERVER_EXTERNAL_SERVICE_HOST",
            "STRAUM_SERVER_EXTERNAL_PORT_9092_TCP_ADDR",
        ];
        let environment = injected.map(|name| (name, "tcp://10.0.0.1"));
        assert!(read(&["--data-dir=d"], &environment).is_ok());
        let command = Settings::command();
        let mut settings = command.get_arguments().filter_map(clap::Arg::get_long);
        assert_eq!(settings.find(|name| is_injected(name)), None);
    }

    #[test]
    fn each_listener_has_the_advertised_address_at_its_place() {
        let two = ["--listen=0.0.0.0:1", "--listen=b:2", "--advertise=a:3"];
        let told = |place: &str| {
            let settings = read(&[&two[..], &[place]].concat(), &[]).unwrap();
            [0, 1].map(|listener| settings.advertised(listener).map(|(_, port)| port))
        };
        assert_eq!(told("--data-dir=d"), [Some(3), None]);
        assert_eq!(told("--store=file:///d"), [Some(3), Some(2)]);
        let more = [&two[..], &["--data-dir=d", "--advertise=b:4", "--advertise=c:5"]].concat();
        assert!(read(&more, &[]).unwrap_err().contains("more --advertise"));
    }

    #[test]
    fn an_advertised_address_is_a_host_and_a_port() {
        assert_eq!(host_and_port("[::1]:9092"), Ok(("::1".into(), 9092)));
        assert_eq!(host_and_port("broker.example:1"), Ok(("broker.example".into(), 1)));
        assert!(["broker", ":1", "a:b"].iter().all(|text| host_and_port(text).is_err()));
    }

    #[test]
    fn a_listener_may_say_its_protocol_as_in_kafka() {
        for text in ["a:1", "[::1]:2", "PLAINTEXT://0.0.0.0:3", "SASL_SSL://[::]:4"] {
            assert_eq!(text.parse::<ListenAddress>().unwrap().to_string(), text);
        }
        let refused = "CLIENTS://a:1".parse::<ListenAddress>().unwrap_err();
        assert!(refused.contains("PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL"), "{refused}");
    }
}
