//! The options with which the admin commands and `doctor` connect to a cluster. Each setting comes
//! from a flag, or else from the environment, or else from a Java properties file.

use std::io::{self, IsTerminal};
use std::time::Duration;
use std::{env, fs};

use straum_broker::metadata::security_protocol::{SecurityProtocol, UnknownSecurityProtocol};
use straum_client::network::NetworkConnector;
use straum_client::properties::ClientProperties;
use straum_client::sasl::{OAUTHBEARER, SaslCredentials};
use straum_client::tls::{IdentityFiles, TlsClient, TlsSettings, TlsSettingsError};
use straum_protocol::scram::ScramMechanism;
use straum_protocol::secret::Secret;
use zeroize::Zeroizing;

/// The number of brokers that do not respond which an operation has time to wait for.
const ATTEMPTS_PER_TIMEOUT: u32 = 3;

/// The options that secure a client's connections.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ClientOptions {
    /// A Java client properties file, as used by Kafka's tools. Key stores and trust stores must be
    /// PEM. Flags and environment variables override it.
    #[arg(long, global = true, value_name = "FILE")]
    command_config: Option<String>,

    /// Use TLS, trusting the system's CAs. The other TLS options imply this.
    #[arg(long, global = true)]
    tls: bool,

    /// The CA certificates to trust, in PEM format.
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca: Option<String>,

    /// A client certificate chain, in PEM format.
    #[arg(long, global = true, value_name = "FILE")]
    tls_certificate: Option<String>,

    /// The private key of --tls-certificate, if that file does not contain it.
    #[arg(long, global = true, value_name = "FILE")]
    tls_key: Option<String>,

    /// Authenticate with SASL as this user.
    #[arg(long, global = true, value_name = "NAME")]
    sasl_user: Option<String>,

    /// A file with the password of --sasl-user, or with an OAuth token. Without it, the password
    /// is taken from the environment or prompted for.
    #[arg(long, global = true, value_name = "FILE")]
    sasl_password_file: Option<String>,

    /// SCRAM-SHA-256 (the default), SCRAM-SHA-512, PLAIN or OAUTHBEARER.
    #[arg(long, global = true, value_name = "NAME")]
    sasl_mechanism: Option<String>,

    /// How long to try an operation. A broker that does not respond is given a third of this.
    #[arg(long, global = true, value_name = "DURATION", default_value = "15s")]
    #[arg(value_parser = parse_timeout)]
    pub(super) timeout: Duration,
}

/// The reason why the connection options are unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum OptionsError {
    #[error("cannot read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error(transparent)]
    Protocol(#[from] UnknownSecurityProtocol),
    #[error(transparent)]
    Tls(#[from] TlsSettingsError),
    #[error("{0} is not supported; put it in a PEM file, and set the store's location instead")]
    InlinePem(&'static str),
    #[error("--tls-key needs --tls-certificate")]
    KeyWithoutCertificate,
    #[error("SASL needs a user: pass --sasl-user, or set username in sasl.jaas.config")]
    NoUser,
    #[error(
        "SASL needs a password: set STRAUM_SASL_PASSWORD, pass --sasl-password-file, or set \
         password in sasl.jaas.config"
    )]
    NoPassword,
    #[error("STRAUM_TLS must be true or false")]
    InvalidTlsVariable,
    #[error("expected a duration from 1ms to 1h, such as 30s")]
    InvalidTimeout,
}

fn parse_timeout(text: &str) -> Result<Duration, OptionsError> {
    let timeout = humantime::parse_duration(text).ok();
    let range = Duration::from_millis(1)..=Duration::from_hours(1);
    timeout.filter(|timeout| range.contains(timeout)).ok_or(OptionsError::InvalidTimeout)
}

/// Returns the value of an environment variable `STRAUM_{name}`, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    env::var(format!("STRAUM_{name}")).ok().filter(|value| !value.is_empty())
}

/// Returns the bootstrap addresses, separated by commas.
pub(super) fn bootstrap_servers(flag: Option<&String>, properties: &ClientProperties) -> String {
    let in_file = properties.get("bootstrap.servers").unwrap_or("localhost:9092");
    flag_or_variable(flag, "BOOTSTRAP_SERVER").unwrap_or_else(|| in_file.to_owned())
}

fn flag_or_variable(flag: Option<&String>, name: &str) -> Option<String> {
    flag.cloned().or_else(|| variable(name))
}

/// Reads a password from a file, without the line ending.
pub(super) fn read_password_file(path: &str) -> Result<Secret, OptionsError> {
    let text = fs::read_to_string(path).map(Zeroizing::new);
    let text = text.map_err(|source| OptionsError::Read { path: path.to_owned(), source })?;
    Ok(text.trim_end_matches(['\r', '\n']).as_bytes().into())
}

/// Prompts for a password on the terminal, without echoing it.
pub(super) fn prompt_for_password(prompt: &str) -> io::Result<Secret> {
    Ok(Zeroizing::new(rpassword::prompt_password(prompt)?).as_bytes().into())
}

impl ClientOptions {
    /// Returns the limit on the wait for each connection and response.
    pub(super) fn request_timeout(&self) -> Duration {
        self.timeout / ATTEMPTS_PER_TIMEOUT
    }

    /// Reads the properties file, if one is named.
    pub(super) fn properties(&self) -> Result<ClientProperties, OptionsError> {
        match flag_or_variable(self.command_config.as_ref(), "COMMAND_CONFIG") {
            Some(path) => ClientProperties::read(path.as_ref())
                .map_err(|source| OptionsError::Read { path, source }),
            None => Ok(ClientProperties::default()),
        }
    }

    /// Loads the certificates and the password, prompting for the latter if necessary. `servers`
    /// are the bootstrap addresses: a prefix such as `SSL://` adds to the security that is
    /// configured.
    pub(super) fn connector(
        &self,
        properties: &ClientProperties,
        servers: &str,
    ) -> Result<NetworkConnector, OptionsError> {
        let prefixes = servers
            .split(',')
            .filter_map(|server| server.trim().split_once("://"))
            .map(|(prefix, _)| prefix);
        let protocols = prefixes.chain(properties.get("security.protocol")).map(str::parse);
        let protocols: Vec<SecurityProtocol> = protocols.collect::<Result<_, _>>()?;
        let has_tls = protocols.iter().any(|protocol| protocol.has_tls());
        let has_sasl = protocols.iter().any(|protocol| protocol.has_sasl());
        Ok(NetworkConnector {
            tls: self.tls_client(properties, has_tls)?,
            sasl: self.sasl_credentials(properties, has_sasl)?,
        })
    }

    fn tls_client(
        &self,
        properties: &ClientProperties,
        has_tls: bool,
    ) -> Result<Option<TlsClient>, OptionsError> {
        let is_requested = match variable("TLS").as_deref() {
            None | Some("false" | "0") => self.tls,
            Some("true" | "1") => true,
            Some(_) => return Err(OptionsError::InvalidTlsVariable),
        };
        let ca = flag_or_variable(self.tls_ca.as_ref(), "TLS_CA");
        let certificate = flag_or_variable(self.tls_certificate.as_ref(), "TLS_CERTIFICATE");
        let key = flag_or_variable(self.tls_key.as_ref(), "TLS_KEY");
        if key.is_some() && certificate.is_none() {
            return Err(OptionsError::KeyWithoutCertificate);
        }
        if !is_requested && !has_tls && ca.is_none() && certificate.is_none() {
            return Ok(None);
        }

        let inline = ["ssl.truststore.certificates", "ssl.keystore.key"];
        if let Some(name) = inline.into_iter().find(|name| properties.get(name).is_some()) {
            return Err(OptionsError::InlinePem(name));
        }
        let certificate = certificate.as_deref().or(properties.get("ssl.keystore.location"));
        let settings = TlsSettings {
            truststore: ca.as_deref().or(properties.get("ssl.truststore.location")),
            identity: certificate
                .map(|chain| IdentityFiles { chain, key: key.as_deref().unwrap_or(chain) }),
            verifies_hostname: !properties.is_empty("ssl.endpoint.identification.algorithm"),
        };
        Ok(Some(TlsClient::new(&settings)?))
    }

    fn sasl_credentials(
        &self,
        properties: &ClientProperties,
        has_sasl: bool,
    ) -> Result<Option<SaslCredentials>, OptionsError> {
        let user = flag_or_variable(self.sasl_user.as_ref(), "SASL_USER");
        let mechanism = flag_or_variable(self.sasl_mechanism.as_ref(), "SASL_MECHANISM");
        let has_flag = self.sasl_password_file.is_some();
        if !has_sasl && user.is_none() && mechanism.is_none() && !has_flag {
            return Ok(None);
        }

        let mechanism = mechanism.as_deref().or(properties.get("sasl.mechanism"));
        let mechanism = mechanism.unwrap_or(ScramMechanism::Sha256.name()).to_uppercase();
        let user_in_file = properties.jaas_option("username");
        let user = match user.or(user_in_file.clone()) {
            Some(user) => user,
            None if mechanism == OAUTHBEARER => "the token's subject".to_owned(),
            None => return Err(OptionsError::NoUser),
        };
        // The password in the file belongs to the user in the file.
        let in_file =
            properties.jaas_option("password").filter(|_| user_in_file.as_ref() == Some(&user));
        let password = self.password(&user, in_file)?;
        Ok(Some(SaslCredentials { mechanism, user, password }))
    }

    fn password(&self, user: &str, in_file: Option<String>) -> Result<Secret, OptionsError> {
        if let Some(path) = flag_or_variable(self.sasl_password_file.as_ref(), "SASL_PASSWORD_FILE")
        {
            return read_password_file(&path);
        }
        match variable("SASL_PASSWORD").or(in_file).map(Zeroizing::new) {
            Some(password) => Ok(password.as_bytes().into()),
            None if io::stderr().is_terminal() => {
                prompt_for_password(&format!("Password for {user}: "))
                    .map_err(|_| OptionsError::NoPassword)
            }
            None => Err(OptionsError::NoPassword),
        }
    }
}
