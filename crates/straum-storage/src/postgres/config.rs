//! Connection settings, following libpq: a URL, then the `PG*` variables, then the password file
//! (<https://www.postgresql.org/docs/current/libpq-connect.html>). `tokio-postgres` knows neither
//! the environment nor certificates.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use straum_protocol::tls::truststore::{Truststore, read_certificates, system_bundle};
use straum_protocol::tls::verifiers::ServerVerifier;
use straum_protocol::tls::{identity, provider};
use tokio_postgres::config::SslMode;

use super::error::PostgresError;
use super::schema::SchemaKind;

/// The parameters that are interpreted here, with their environment variables. The last three are
/// unknown to libpq.
const OWN_PARAMETERS: [(&str, &str); 15] = [
    ("host", "PGHOST"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("schema", ""),
    ("password_file", PASSWORD_FILE_VARIABLE),
    ("durability", ""),
];

/// The parameters that are left to `tokio-postgres`.
const CLIENT_PARAMETERS: [(&str, &str); 8] = [
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("options", "PGOPTIONS"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("tcp_user_timeout", ""),
];

/// The values of parameters, by name.
type Parameters = BTreeMap<&'static str, String>;

/// It overrides the password in a URL, so it applies only to a cluster's own database.
const PASSWORD_FILE_VARIABLE: &str = "STRAUM_POSTGRES_PASSWORD_FILE";

const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum length of an identifier in PostgreSQL, in bytes.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// The permission bits of a file's group and of all other users.
const NON_OWNER_PERMISSIONS: u32 = 0o077;

/// The reason why connection settings are invalid. It quotes nothing that may be a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The URL cannot be split into its parts.
    #[error(
        "expected postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?NAME=VALUE, with any '@', \
         '/', '?', '&' or '%' within a part percent-encoded"
    )]
    Malformed,
    /// The URL has a parameter that is not supported.
    #[error("it has an unsupported parameter; the supported ones are {}", supported_parameters())]
    UnknownParameter,
    /// A service file is selected.
    #[error(
        "PGSERVICE and PGHOSTADDR are not supported; unset them, and put the settings in the URL"
    )]
    UnsupportedVariable,
    /// A parameter has an invalid value. The second field says what is expected.
    #[error("{0} must be {1}")]
    InvalidValue(&'static str, &'static str),
}

fn supported_parameters() -> String {
    let all = OWN_PARAMETERS.iter().chain(&CLIENT_PARAMETERS);
    all.map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
}

/// Where a server listens.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The settings for connecting to a database. It is displayed without the password.
#[derive(Clone)]
pub struct PostgresConfig {
    parameters: Parameters,
    pub(super) kind: SchemaKind,
    /// Never empty.
    pub(super) hosts: Vec<Endpoint>,
    /// The time limit for each address of each host.
    pub(super) connect_timeout: Duration,
    /// Identifies this process in the comment that starts each of its statements. The value
    /// outlives a failed attempt to start, so that the next attempt terminates the backends that
    /// the failed attempt has left.
    pub(super) instance: u64,
    /// The settings that apply to all hosts.
    client: Box<tokio_postgres::Config>,
}

impl fmt::Display for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.get("user").map(|user| format!("{user}@")).unwrap_or_default();
        let hosts: Vec<_> = (0..self.hosts.len()).map(|index| self.host_name(index)).collect();
        let hosts = hosts.join(",");
        let database = self.get("dbname").unwrap_or_default();
        write!(f, "postgres://{user}{}/{database}", hosts.replace('/', "%2F"))?;
        self.get("schema").map_or(Ok(()), |schema| write!(f, "?schema={schema}"))
    }
}

impl fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn decode(text: &str) -> Result<String, ConfigError> {
    Ok(percent_decode_str(text).decode_utf8().map_err(|_| ConfigError::Malformed)?.into())
}

fn strip_scheme(url: &str) -> Option<&str> {
    url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"))
}

/// Splits the part of a URL after `://` into its parameters.
fn split_url(url: &str) -> Result<Parameters, ConfigError> {
    let (authority, rest) = url.split_at(url.find(['/', '?']).unwrap_or(url.len()));
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    if rest.contains('@') || path.contains('=') {
        return Err(ConfigError::Malformed); // The password may have been taken for something else.
    }

    let (userinfo, endpoints) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = endpoints
        .split(',')
        .map(|endpoint| match endpoint.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => (host.trim_matches(['[', ']']), port),
            _ => (endpoint.trim_matches(['[', ']']), ""),
        })
        .unzip();
    let ports = if ports.concat().is_empty() { String::new() } else { ports.join(",") };

    let mut parameters = BTreeMap::from([
        ("user", decode(user)?),
        ("password", decode(password)?),
        ("host", decode(&hosts.join(","))?),
        ("port", ports),
        ("dbname", decode(path.strip_prefix('/').unwrap_or(path))?),
    ]);
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or(ConfigError::Malformed)?;
        let mut known = OWN_PARAMETERS.iter().chain(&CLIENT_PARAMETERS).map(|(name, _)| *name);
        let name = known.find(|known| *known == name).ok_or(ConfigError::UnknownParameter)?;
        parameters.insert(name, decode(value)?);
    }
    parameters.retain(|_, value| !value.is_empty());
    Ok(parameters)
}

fn parse_hosts(hosts: &str, ports: &str) -> Result<Vec<Endpoint>, ConfigError> {
    let invalid = || ConfigError::InvalidValue("port", "one number, or one for each host");
    let parse = |port: &str| if port.is_empty() { Ok(DEFAULT_PORT) } else { port.parse() };
    let ports: Vec<_> =
        ports.split(',').map(parse).collect::<Result<_, _>>().map_err(|_| invalid())?;
    if ports.len() != 1 && ports.len() != hosts.split(',').count() {
        return Err(invalid());
    }

    let packaged_socket_dir = "/var/run/postgresql";
    let default =
        if Path::new(packaged_socket_dir).is_dir() { packaged_socket_dir } else { "/tmp" };
    let hosts =
        hosts.split(',').map(|host| if host.is_empty() { default } else { host }.to_owned());
    Ok(hosts.zip(ports.into_iter().cycle()).map(|(host, port)| Endpoint { host, port }).collect())
}

/// Translates `sslmode` and the [`CLIENT_PARAMETERS`] to the settings of `tokio-postgres`.
fn client_config(parameters: &Parameters) -> Result<tokio_postgres::Config, ConfigError> {
    use ConfigError::InvalidValue;
    let get = |name: &str| parameters.get(name).map_or("", String::as_str);
    let mut options = "application_name=straum".to_owned();
    for (name, _) in CLIENT_PARAMETERS.into_iter().filter(|(name, _)| !get(name).is_empty()) {
        let value = get(name).replace('\\', r"\\").replace('\'', r"\'");
        write!(options, " {name}='{value}'").ok();
        // Parsing after each parameter shows which parameter is invalid.
        if options.parse::<tokio_postgres::Config>().is_err() {
            return Err(InvalidValue(name, "a value that libpq accepts"));
        }
    }
    let mut client: tokio_postgres::Config = options.parse().map_err(|_| ConfigError::Malformed)?;

    let uses_system_roots = get("sslrootcert") == "system";
    client.ssl_mode(match get("sslmode") {
        "verify-full" => SslMode::Require,
        "" if uses_system_roots => SslMode::Require,
        _ if uses_system_roots => {
            return Err(InvalidValue("sslmode", "verify-full with sslrootcert=system"));
        }
        "disable" => SslMode::Disable,
        "" | "allow" | "prefer" => SslMode::Prefer,
        "require" | "verify-ca" => SslMode::Require,
        _ => {
            let modes = "disable, allow, prefer, require, verify-ca or verify-full";
            return Err(InvalidValue("sslmode", modes));
        }
    });
    Ok(client)
}

impl PostgresConfig {
    /// Parses a URL, and takes what it omits from the environment. Returns `None` if it is not a
    /// `postgres://` or `postgresql://` URL.
    ///
    /// # Errors
    /// Fails if the URL or a variable is invalid.
    pub(crate) fn parse(url: &str) -> Result<Option<Self>, ConfigError> {
        let parse = |rest| Self::new(split_url(rest)?, |name| env::var(name).ok());
        strip_scheme(url).map(parse).transpose()
    }

    /// Parses the URL of an outbox, and takes what it omits from the `PG*` variables.
    ///
    /// # Errors
    /// Fails if the URL or a variable is invalid.
    pub fn parse_outbox(url: &str) -> Result<Self, ConfigError> {
        let parameters = split_url(strip_scheme(url).ok_or(ConfigError::Malformed)?)?;
        let variable = |name: &str| env::var(name).ok().filter(|_| name != PASSWORD_FILE_VARIABLE);
        Ok(Self { kind: SchemaKind::Outbox, ..Self::new(parameters, variable)? })
    }

    fn new(
        mut parameters: Parameters,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        use ConfigError::InvalidValue;
        let variable = |name| variable(name).filter(|value| !value.is_empty());
        if variable("PGSERVICE").or(variable("PGHOSTADDR")).is_some() {
            return Err(ConfigError::UnsupportedVariable);
        }
        for (name, variable_name) in OWN_PARAMETERS.into_iter().chain(CLIENT_PARAMETERS) {
            if let Some(value) = variable(variable_name) {
                parameters.entry(name).or_insert(value);
            }
        }

        let get = |name| parameters.get(name).map_or("", String::as_str);
        let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        if get("schema").len() > MAX_IDENTIFIER_BYTES || !get("schema").bytes().all(is_plain) {
            return Err(InvalidValue("schema", "at most 63 lowercase letters, digits and '_'"));
        }
        if !["", "any", "read-write", "primary"].contains(&get("target_session_attrs")) {
            return Err(InvalidValue("target_session_attrs", "any, read-write or primary"));
        }
        if !["", "storage"].contains(&get("durability")) {
            return Err(InvalidValue("durability", "storage, or absent"));
        }

        let client = client_config(&parameters)?;
        let connect_timeout = match get("connect_timeout") {
            "" => DEFAULT_CONNECT_TIMEOUT,
            "0" => Duration::MAX,
            seconds => seconds
                .parse::<u16>()
                .map(|seconds| Duration::from_secs(seconds.into()))
                .map_err(|_| InvalidValue("connect_timeout", "a number of seconds"))?,
        };
        let hosts = parse_hosts(get("host"), get("port"))?;
        assert!(!hosts.is_empty(), "even an empty list names the default host");
        let (instance, _) = uuid::Uuid::new_v4().as_u64_pair();
        let kind = SchemaKind::Cluster;
        Ok(Self { parameters, kind, hosts, connect_timeout, instance, client: Box::new(client) })
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// Returns the schema's name, which consists of lowercase letters, digits and underscores.
    pub fn schema(&self) -> &str {
        self.get("schema").unwrap_or(self.kind.default_name())
    }

    /// Replaces each `straum.` in SQL by the schema's name.
    pub(super) fn qualify(&self, sql: &str) -> String {
        sql.replace("straum.", &format!("\"{}\".", self.schema()))
    }

    pub(super) fn host_name(&self, index: usize) -> String {
        let Endpoint { host, port } = &self.hosts[index];
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Returns whether the operator has declared that the storage below PostgreSQL makes every commit
    /// durable and replicates it.
    pub(super) fn has_durable_storage(&self) -> bool {
        self.get("durability").is_some()
    }

    /// Returns whether the password is in the URL or the environment, where only a restart changes it.
    pub(super) fn has_fixed_password(&self) -> bool {
        self.get("password").is_some() && self.get("password_file").is_none()
    }

    /// Returns the settings for a host, or for one of its addresses. A password file is read each
    /// time, so that a password can be rotated.
    pub(super) fn for_host(
        &self,
        index: usize,
        address: Option<IpAddr>,
    ) -> Result<tokio_postgres::Config, PostgresError> {
        let Endpoint { host, port } = &self.hosts[index];
        let mut client = (*self.client).clone();
        client.host(host).port(*port);
        if let Some(address) = address {
            client.hostaddr(address);
        }
        if host.starts_with('/') {
            client.ssl_mode(SslMode::Disable);
        }
        if let Some(user) = self.get("user") {
            client.user(user);
        }
        if let Some(database) = self.get("dbname") {
            client.dbname(database);
        }
        if let Some(password) = self.read_password(host, *port)? {
            client.password(password);
        }
        Ok(client)
    }

    fn read_password(&self, host: &str, port: u16) -> Result<Option<String>, PostgresError> {
        let Some(path) = self.get("password_file") else {
            let fixed = self.get("password").map(str::to_owned);
            return Ok(fixed.or_else(|| self.look_up_password(host, port)));
        };
        let text = fs::read_to_string(path)
            .map_err(|error| PostgresError::PasswordFile(path.into(), error))?;
        Ok(Some(text.trim_end_matches(['\r', '\n']).into()))
    }

    fn look_up_password(&self, host: &str, port: u16) -> Option<String> {
        let path = self.file("passfile", ".pgpass")?;
        // A file that the operator has named may be a mounted secret, which belongs to root.
        let is_private =
            fs::metadata(&path).ok()?.permissions().mode() & NON_OWNER_PERMISSIONS == 0;
        if !is_private && self.get("passfile").is_none() {
            tracing::warn!(
                path = %path.display(),
                "ignoring a password file that others can access; run chmod 600 on it"
            );
            return None;
        }
        let user = self.get("user").map(str::to_owned).or_else(|| env::var("USER").ok())?;
        let host = if host.starts_with('/') { "localhost" } else { host };
        let key = [host, &port.to_string(), self.get("dbname").unwrap_or(&user), &user];
        find_password(&fs::read_to_string(path).ok()?, key)
    }

    /// Returns the file that a parameter names, or else the one in the home directory if it exists.
    fn file(&self, parameter: &str, default: &str) -> Option<PathBuf> {
        let default = || Some(env::home_dir()?.join(default)).filter(|path| path.exists());
        self.get(parameter).map(PathBuf::from).or_else(default)
    }

    /// Loads the certificates that `sslmode` needs.
    pub(super) fn tls(&self) -> Result<ClientConfig, Box<dyn std::error::Error + Send + Sync>> {
        let uses_system_roots = self.get("sslrootcert") == Some("system");
        let mode =
            if uses_system_roots { "verify-full" } else { self.get("sslmode").unwrap_or("") };
        let bundle = match self.file("sslrootcert", ".postgresql/root.crt") {
            _ if uses_system_roots => Some(system_bundle()),
            None if mode.starts_with("verify") => {
                return Err("this sslmode needs sslrootcert=FILE or sslrootcert=system".into());
            }
            path => path.filter(|_| mode != "disable").map(|path| path.display().to_string()),
        };
        let verifier = match bundle.map(|bundle| read_certificates(&bundle)).transpose()? {
            None => ServerVerifier::Any,
            Some(trusted) if mode == "verify-full" => {
                ServerVerifier::TrustedForName(Truststore::new(trusted))
            }
            Some(trusted) => ServerVerifier::Trusted(Truststore::new(trusted)),
        };

        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.file("sslcert", ".postgresql/postgresql.crt") {
            None => builder.with_no_client_auth(),
            Some(certificate) => {
                let key = self
                    .file("sslkey", ".postgresql/postgresql.key")
                    .ok_or("sslcert needs sslkey")?;
                let key = PrivateKeyDer::from_pem_file(&key)
                    .map_err(|error| format!("cannot read {}: {error}", key.display()))?;
                let chain = read_certificates(&certificate.display().to_string())?;
                builder.with_client_cert_resolver(identity(chain, key)?)
            }
        };
        config.alpn_protocols = vec![b"postgresql".into()];
        Ok(config)
    }
}

/// Searches a password file for a host, a port, a database and a user.
fn find_password(file: &str, key: [&str; 4]) -> Option<String> {
    file.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut fields = vec![String::new()];
        let mut characters = line.chars();
        while let Some(character) = characters.next() {
            match character {
                ':' => fields.push(String::new()),
                '\\' => fields.last_mut()?.extend(characters.next()),
                _ => fields.last_mut()?.push(character),
            }
        }
        let matches = fields.iter().zip(key).all(|(field, value)| field == "*" || field == value);
        fields.into_iter().nth(key.len()).filter(|_| matches)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str, environment: &[(&str, &str)]) -> Result<PostgresConfig, ConfigError> {
        let environment: BTreeMap<_, _> = environment.iter().copied().collect();
        PostgresConfig::new(split_url(url)?, |name| {
            environment.get(name).map(|&value| value.into())
        })
    }

    #[test]
    fn url_overrides_environment() {
        let environment =
            [("PGPORT", "6"), ("PGUSER", "env"), ("PGHOST", "x,y"), ("PGDATABASE", "e")];
        for (url, expected) in [
            ("", "env@x:6,y:6/e"),
            ("u:p%40@a:1,[::1],[::2]:3/d?schema=s", "u@a:1,[::1]:5432,[::2]:3/d?schema=s"),
            ("a,b/d?user=q&sslmode=require", "q@a:6,b:6/d"),
            ("%2Frun%2Fpg/d", "env@%2Frun%2Fpg:6/d"),
            ("/?host=/run/pg&port=7", "env@%2Frun%2Fpg:7/e"),
        ] {
            assert_eq!(
                parse(url, &environment).unwrap().to_string(),
                format!("postgres://{expected}")
            );
        }
        let client = parse("u:p%40@a?options=-c%20x%3D'y'", &[("PGPASSWORD", "q")])
            .unwrap()
            .for_host(0, None)
            .unwrap();
        assert_eq!(client.get_password(), Some(&b"p@"[..]));
        assert_eq!(client.get_options(), Some("-c x='y'"));
    }

    #[test]
    fn password_is_in_no_message() {
        for url in [
            "u:hunter2@a/d",
            "u:a@hunter2@a/d",
            "a/d?password=hunter2",
            "u:1/hunter2@a/d",
            "u:1?hunter2=@a/d",
            "u:hunter2/d",
            "a/d&password=hunter2",
            "a/d?password=a&hunter2=b",
        ] {
            let parsed = parse(url, &[]).map_err(|error| error.to_string());
            assert!(!format!("{parsed:?}").contains("hunter2"), "{url}");
        }
    }

    #[test]
    fn invalid_values_name_their_parameter() {
        for name in ["schema", "sslmode", "port", "channel_binding", "target_session_attrs"] {
            let error = parse(&format!("a/d?{name}=A\"B"), &[]).unwrap_err();
            assert!(error.to_string().starts_with(name), "{error}");
        }
        assert!(parse("a/d?sslrootcert=system&sslmode=require", &[]).is_err());
    }

    #[test]
    fn password_file_has_wildcards_and_escapes() {
        let file = "#a:1:d:u:no\na:1:d:v:other\n*:1:*:u:p\\:\\\\q\n*:*:*:*:last";
        assert_eq!(find_password(file, ["a", "1", "d", "u"]).unwrap(), r"p:\q");
        assert_eq!(find_password(file, ["a", "2", "d", "u"]).unwrap(), "last");
        assert_eq!(find_password("a:1:d:u", ["a", "1", "d", "u"]), None);
    }
}
