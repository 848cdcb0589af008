//! `straum doctor`: repeats the steps of a client's connection and reports the first that fails, or
//! checks that storage has the guarantees that a cluster needs.

mod properties;
mod sasl;
mod tls;

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, MetadataRequest, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};

use super::settings::ListenAddress;
use crate::storage::cluster_storage::{ClusterStorage, StorageUrls, UrlError, is_memory_url};
use properties::ClientProperties;
use sasl::SaslClientError;
use tls::{TlsClient, TlsClientError};

/// The timeout for connecting, reading and writing.
const TIMEOUT: Duration = Duration::from_secs(5);

const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

const WRONG_PROTOCOL_HINT: &str = "Check that this port belongs to a Kafka broker. If the listener \
    uses TLS, set security.protocol to SSL or SASL_SSL in --command-config. A broker that has lost \
    its storage also closes connections: check its log.";

const CLIENT_CERTIFICATE_HINT: &str = "The broker may require a client certificate, or may have \
    rejected this one or its subject. Its log says why.";

const AUTHENTICATION_HINT: &str = "The listener may require SASL authentication. Pass the client's \
    properties with --command-config FILE.";

const UNAVAILABLE_HINT: &str =
    "The broker is not serving requests. Check its log: its storage may be full or unreachable.";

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
    /// A broker's bootstrap address, or a storage URL in the format of `serve --store`.
    #[arg(value_name = "HOST:PORT|URL")]
    target: String,

    /// The PostgreSQL URL that goes with an object storage URL, as in `serve --journal`.
    #[arg(long, value_name = "URL")]
    journal: Option<String>,

    /// A Java client properties file, as used by Kafka's tools. Key stores and trust stores must be
    /// PEM.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
}

/// A failed check.
#[derive(Debug, thiserror::Error)]
enum DoctorError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("cannot read {}: {source}", path.display())]
    Properties { path: PathBuf, source: io::Error },
    #[error("cannot connect to {address}: {source}\n  {}", connect_hint(source))]
    Connect { address: String, source: io::Error },
    #[error(
        "cannot connect to the advertised address {address}: {source}\n  Clients on this host can \
         bootstrap but cannot produce or consume. Set --advertise to an address that they can reach."
    )]
    Advertised { address: String, source: io::Error },
    #[error("no response to {api}: {}\n  {hint}", describe_error(&**source))]
    NoResponse { api: String, source: Box<dyn Error>, hint: &'static str },
    #[error(transparent)]
    Tls(#[from] TlsClientError),
    #[error(transparent)]
    Sasl(#[from] SaslClientError),
    #[error(transparent)]
    Urls(#[from] UrlError),
    #[error("cannot use {url}: {source}")]
    Storage { url: String, source: Box<dyn Error> },
}

fn connect_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => {
            "Check that the broker is running and that --listen includes this address."
        }
        io::ErrorKind::TimedOut => "Check firewalls and routes between this host and the broker.",
        _ => "Check the hostname and the port.",
    }
}

fn describe_error(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref().map(io::Error::kind) {
        // A socket timeout is reported as "Resource temporarily unavailable".
        Some(io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            format!("timed out after {TIMEOUT:?}")
        }
        Some(io::ErrorKind::UnexpectedEof) => "the broker closed the connection".into(),
        _ => error.to_string(),
    }
}

/// A plaintext or TLS connection to a broker.
trait Transport: Read + Write {}

impl<T: Read + Write> Transport for T {}

/// Runs the checks, writes a line for each to `out`, and returns whether all of them passed.
pub(super) fn run(args: &DoctorArgs, out: &mut impl Write) -> bool {
    let (target, config) = (&args.target, args.command_config.as_deref());
    let result = match target.parse::<ListenAddress>() {
        _ if args.journal.is_some() => check_storage(args, out),
        Ok(address) => check_broker(&address.host_and_port(), config, out),
        Err(_)
            if target.contains("://") || is_memory_url(target) || target.contains(['=', '@']) =>
        {
            check_storage(args, out)
        }
        Err(_) => check_broker(target, config, out),
    };
    result.unwrap_or_else(|error| {
        writeln!(out, "✗ {error}").ok();
        false
    })
}

/// Returns whether the storage is usable, and would stay so after a database failover.
fn check_storage(args: &DoctorArgs, out: &mut impl Write) -> Result<bool, DoctorError> {
    let urls = StorageUrls::parse(&args.target, args.journal.as_deref())?;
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
            writeln!(out, "✓ commits wait for {names} (connected standbys: {count})")
        }
        (None, None) => {
            writeln!(out, "✓ commits wait for {names} (grant pg_monitor to see the standbys)")
        }
    }?;
    let mut has_primary = false;
    for (host, role) in runtime.block_on(database.probe_hosts()) {
        match role {
            Ok(role) if role.is_primary && std::mem::replace(&mut has_primary, true) => writeln!(
                out,
                "! {host} also accepts writes; unless it is the same server, stop the old primary"
            ),
            Ok(role) if role.is_primary => writeln!(out, "✓ {host} accepts writes"),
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
    address: &str,
    config: Option<&Path>,
    out: &mut impl Write,
) -> Result<bool, DoctorError> {
    let properties = match config {
        Some(path) => ClientProperties::read(path)
            .map_err(|source| DoctorError::Properties { path: path.to_owned(), source })?,
        None => ClientProperties::default(),
    };
    let protocol = properties.security_protocol();
    let tls = protocol.ends_with("SSL").then(|| TlsClient::new(&properties)).transpose()?;

    let started_at = Instant::now();
    let stream = connect(address)
        .map_err(|source| DoctorError::Connect { address: address.to_owned(), source })?;
    writeln!(out, "✓ connected to {address} in {:.1?}", started_at.elapsed())?;

    let mut transport: Box<dyn Transport> = match &tls {
        Some(tls) => {
            let host = host_of(address);
            let stream = tls.handshake(host, stream)?;
            writeln!(out, "✓ the broker's certificate is trusted and valid for {host}")?;
            Box::new(stream)
        }
        None => Box::new(stream),
    };

    let hint = if tls.is_some() { CLIENT_CERTIFICATE_HINT } else { WRONG_PROTOCOL_HINT };
    let versions = send_request(&mut *transport, &ApiVersionsRequest::default(), 0, hint)?;
    writeln!(out, "✓ the broker supports {} Kafka APIs", versions.api_keys.len())?;

    let uses_sasl = protocol.starts_with("SASL");
    if uses_sasl {
        let (user, mechanism) = sasl::authenticate(&mut *transport, &properties)?;
        writeln!(out, "✓ authenticated as {user} with {mechanism}")?;
    }

    let hint = if uses_sasl { UNAVAILABLE_HINT } else { AUTHENTICATION_HINT };
    let metadata =
        send_request(&mut *transport, &MetadataRequest::default().with_topics(None), 1, hint)?;
    let (brokers, topics) = (metadata.brokers.len(), metadata.topics.len());
    writeln!(out, "✓ fetched metadata (brokers: {brokers}, topics: {topics})")?;

    let mut all_usable = brokers > 0;
    for broker in &metadata.brokers {
        let (host, port) = (broker.host.to_string(), u16::try_from(broker.port).unwrap_or(0));
        let address = ListenAddress { protocol: None, host, port };
        match check_advertised(&address, tls.as_ref()) {
            Ok(()) => writeln!(out, "✓ the advertised address {address} is reachable")?,
            Err(error) => {
                all_usable = false;
                writeln!(out, "✗ {error}")?;
            }
        }
    }
    Ok(all_usable)
}

fn check_advertised(address: &ListenAddress, tls: Option<&TlsClient>) -> Result<(), DoctorError> {
    let stream = connect((&*address.host, address.port))
        .map_err(|source| DoctorError::Advertised { address: address.to_string(), source })?;
    tls.map(|tls| tls.handshake(&address.host, stream)).transpose()?;
    Ok(())
}

fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the hostname did not resolve");
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, TIMEOUT) {
            Ok(stream) => {
                stream.set_read_timeout(Some(TIMEOUT))?;
                stream.set_write_timeout(Some(TIMEOUT))?;
                return Ok(stream);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Sends a request and returns its response. `hint` names the likely cause if none arrives.
fn send_request<R: Request>(
    transport: &mut dyn Transport,
    request: &R,
    version: i16,
    hint: &'static str,
) -> Result<R::Response, DoctorError> {
    round_trip(transport, request, version).map_err(|source| {
        let api =
            ApiKey::try_from(R::KEY).map_or_else(|()| R::KEY.to_string(), |key| format!("{key:?}"));
        DoctorError::NoResponse { api, source, hint }
    })
}

fn round_trip<R: Request>(
    transport: &mut dyn Transport,
    request: &R,
    version: i16,
) -> Result<R::Response, Box<dyn Error>> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(1)
        .with_client_id(Some(StrBytes::from_static_str("straum-doctor")));
    let mut frame = BytesMut::new();
    header.encode(&mut frame, R::header_version(version))?;
    request.encode(&mut frame, version)?;
    transport.write_all(&i32::try_from(frame.len())?.to_be_bytes())?;
    transport.write_all(&frame)?;

    let mut length = [0; 4];
    transport.read_exact(&mut length)?;
    let length = usize::try_from(i32::from_be_bytes(length))?;
    if length > MAX_RESPONSE_BYTES {
        return Err(format!("invalid response size of {length} bytes").into());
    }
    let mut response = vec![0; length];
    transport.read_exact(&mut response)?;
    let mut response = Bytes::from(response);
    ResponseHeader::decode(&mut response, R::Response::header_version(version))?;
    Ok(R::Response::decode(&mut response, version)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_timeout_is_described_as_a_timeout() {
        let (socket, _peer) = std::os::unix::net::UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let error = (&socket).read(&mut [0]).unwrap_err(); // The same error as after a timeout.
        assert_eq!(describe_error(&error), "timed out after 5s");
    }
}
