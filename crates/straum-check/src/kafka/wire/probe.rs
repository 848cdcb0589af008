//! Probes whether a broker responds.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The connect and read timeout of a readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a broker at `address` responds to an `ApiVersions` request.
pub(crate) fn is_responsive(address: SocketAddr) -> bool {
    probe_api_versions(address).unwrap_or(false)
}

fn probe_api_versions(address: SocketAddr) -> io::Result<bool> {
    const REQUEST: [u8; 14] = [
        0, 0, 0, 10, // length
        0, 18, 0, 0, // ApiVersions, version 0
        0, 0, 0, 7, // correlation ID
        0xff, 0xff, // null client ID
    ];
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(&REQUEST)?;
    let mut response = [0; 10]; // length, correlation ID, error code
    stream.read_exact(&mut response)?;
    Ok(response[4..] == [0, 0, 0, 7, 0, 0])
}
