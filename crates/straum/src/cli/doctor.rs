//! `straum doctor HOST:PORT`: connects as a client does, and reports which addresses the broker tells clients,
//! and whether they can be reached. With the settings of a client, it also tries TLS and the login.

mod client_settings;
mod login;
mod tls;

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, ApiVersionsResponse, MetadataRequest, MetadataResponse,
    RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};

use crate::cli::doctor::client_settings::ClientSettings;
use crate::cli::doctor::login::log_in;
use crate::cli::doctor::tls::Tls;

/// The time-out for connecting, reading and writing.
const PATIENCE: Duration = Duration::from_secs(5);

/// The largest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

const NO_BROKER: &str = "Does something else than a broker listen there? Or does it want TLS, and so security.protocol=SSL or SASL_SSL?";

const NO_LOGIN: &str = "Does it want a login? Give the client's settings: --command-config FILE.";

const STUCK_BROKER: &str = "The broker cannot go on. Its log says why: its disk or its store may be full, or out of reach.";

/// A connection to a broker.
trait Wire: Read + Write {}

impl<T: Read + Write> Wire for T {}

/// Connects to an address as a client does, and writes a report to `out`. Returns whether all is well. `config` is the client's file of
/// properties.
///
/// # Errors
/// The report cannot be written to `out`.
pub fn examine(address: &str, config: Option<&Path>, out: &mut impl Write) -> io::Result<bool> {
    match report(address, config, out) {
        Ok(is_well) => Ok(is_well),
        Err(Failure::Output(error)) => Err(error),
        Err(Failure::Broker(reason)) => {
            writeln!(out, "✗ {reason}")?;
            Ok(false)
        }
    }
}

enum Failure {
    Output(io::Error),
    Broker(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

fn report(address: &str, config: Option<&Path>, out: &mut impl Write) -> Result<bool, Failure> {
    let settings = config.map_or_else(|| Ok(ClientSettings::default()), ClientSettings::read);
    let settings = settings.map_err(Failure::Broker)?;
    let protocol = settings.protocol();
    let tls = protocol.ends_with("SSL").then(|| Tls::new(&settings)).transpose();
    let tls = tls.map_err(Failure::Broker)?;
    let began = Instant::now();
    let stream = connect(address).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::ConnectionRefused => {
                "nobody listens there: is the server running, and with this --listen?"
            }
            io::ErrorKind::TimedOut => "no answer: a firewall, or an address that is not routed",
            _ => "is the address right?",
        };
        Failure::Broker(format!("cannot connect to {address}: {error}\n  {hint}"))
    })?;
    writeln!(out, "✓ {address} accepts connections ({:.1?})", began.elapsed())?;

    let mut wire: Box<dyn Wire> = match &tls {
        Some(tls) => {
            let host = host(address);
            let wire = tls.begin(host, stream).map_err(Failure::Broker)?;
            writeln!(
                out,
                "✓ its certificate is for {host}, and signed by somebody whom the client trusts"
            )?;
            Box::new(wire)
        }
        None => Box::new(stream),
    };

    let versions: ApiVersionsResponse =
        ask(&mut *wire, &ApiVersionsRequest::default(), 0, NO_BROKER)?;
    writeln!(out, "✓ it speaks Kafka's protocol: {} kinds of request", versions.api_keys.len())?;

    let has_login = protocol.starts_with("SASL");
    if has_login {
        writeln!(out, "✓ {}", log_in(&mut *wire, &settings)?)?;
    }

    let request = MetadataRequest::default().with_topics(None);
    let hint = if has_login { STUCK_BROKER } else { NO_LOGIN };
    let metadata: MetadataResponse = ask(&mut *wire, &request, 1, hint)?;
    writeln!(out, "✓ it has {} topics", metadata.topics.len())?;

    let mut is_well = !metadata.brokers.is_empty();
    for broker in &metadata.brokers {
        let address = if broker.host.contains(':') {
            format!("[{}]:{}", &*broker.host, broker.port)
        } else {
            format!("{}:{}", &*broker.host, broker.port)
        };
        writeln!(out, "  clients are told to go on at {address}")?;
        match connect(&address) {
            Ok(stream) => {
                writeln!(out, "✓ {address} can be reached from here")?;
                let secured = tls.as_ref().map(|tls| tls.begin(&broker.host, stream)).transpose();
                if let Err(reason) = secured {
                    is_well = false;
                    writeln!(out, "✗ {address}: {reason}")?;
                }
            }
            Err(error) => {
                is_well = false;
                writeln!(out, "✗ {address} cannot be reached from here: {error}")?;
                writeln!(
                    out,
                    "  Clients here would connect, and then fail. Start the server with --advertise HOST:PORT, an \
                     address that they can reach."
                )?;
            }
        }
    }
    Ok(is_well)
}

/// The host in an address.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, PATIENCE) {
            Ok(stream) => {
                stream.set_read_timeout(Some(PATIENCE))?;
                stream.set_write_timeout(Some(PATIENCE))?;
                return Ok(stream);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Sends a request. The hint says what it can mean if there is no answer.
fn ask<Q: Request>(
    wire: &mut dyn Wire,
    request: &Q,
    version: i16,
    hint: &str,
) -> Result<Q::Response, Failure> {
    let name =
        ApiKey::try_from(Q::KEY).map_or_else(|()| Q::KEY.to_string(), |key| format!("{key:?}"));
    exchange(wire, request, version).map_err(|reason| {
        let reason = reason.downcast_ref().map_or_else(|| reason.to_string(), in_words);
        Failure::Broker(format!("no answer to {name}: {reason}\n  {hint}"))
    })
}

fn in_words(error: &io::Error) -> String {
    match error.kind() {
        // The system's words for the first are "Resource temporarily unavailable".
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            format!("none came in {PATIENCE:?}")
        }
        io::ErrorKind::UnexpectedEof => "the connection was closed".into(),
        _ => error.to_string(),
    }
}

fn exchange<Q: Request>(
    wire: &mut dyn Wire,
    request: &Q,
    version: i16,
) -> Result<Q::Response, Box<dyn std::error::Error>> {
    let header = RequestHeader::default()
        .with_request_api_key(Q::KEY)
        .with_request_api_version(version)
        .with_correlation_id(1)
        .with_client_id(Some(StrBytes::from_static_str("straum-doctor")));
    let mut frame = BytesMut::new();
    header.encode(&mut frame, Q::header_version(version))?;
    request.encode(&mut frame, version)?;
    wire.write_all(&i32::try_from(frame.len())?.to_be_bytes())?;
    wire.write_all(&frame)?;

    let mut length = [0; 4];
    wire.read_exact(&mut length)?;
    let length = usize::try_from(i32::from_be_bytes(length))?;
    if length > MAX_RESPONSE_BYTES {
        return Err(format!("{length} bytes are no answer").into());
    }
    let mut answer = vec![0; length];
    wire.read_exact(&mut answer)?;
    let mut answer = Bytes::from(answer);
    ResponseHeader::decode(&mut answer, Q::Response::header_version(version))?;
    Ok(Q::Response::decode(&mut answer, version)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_that_does_not_answer_is_not_called_a_resource() {
        let (ours, _theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let error = (&ours).read(&mut [0]).unwrap_err(); // As after a time-out.
        assert_eq!(in_words(&error), "none came in 5s");
    }
}
