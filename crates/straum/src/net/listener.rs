//! Accepts client connections up to the connection limit, and performs the TLS handshake.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use tokio::io::split;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use tokio_rustls::server::TlsStream;

use crate::api::call::CloseConnection;
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::auth::unauthenticated::UnauthenticatedSlot;
use crate::cluster::tls::channel_binding;
use crate::metadata::clients::{ANONYMOUS, Client};
use crate::metadata::nodes::Node;
use crate::metadata::security_protocol::SecurityProtocol;
use crate::net::connection::{self, ConnectionError};
use crate::net::tls::{TlsAcceptor, certificate_principal};

/// The configuration of a listener. The default is the first listener, with neither TLS nor SASL.
#[derive(Clone, Debug, Default)]
pub struct ListenerConfig {
    /// The listener's zero-based index.
    pub index: usize,
    /// The security protocol.
    pub protocol: SecurityProtocol,
    /// The TLS acceptor, if the protocol uses TLS.
    pub tls: Option<Arc<TlsAcceptor>>,
    /// The advertised host and port; `None` to advertise the connection's local address.
    pub advertised: Option<(String, u16)>,
}

/// Accepts connections until the broker shuts down. With TLS or SASL, each connection first waits
/// for an unauthenticated-connection slot.
pub async fn accept_connections(
    server: Arc<ServerState>,
    socket: TcpListener,
    listener: ListenerConfig,
) {
    let listener = Arc::new(listener);
    let needs_slot = listener.tls.is_some() || listener.protocol.has_sasl();
    loop {
        let next = async {
            let accepted = socket.accept().await; // Accept first, or idle listeners would hold slots.
            let slots = &server.auth.unauthenticated;
            (accepted, if needs_slot { Some(slots.acquire().await) } else { None })
        };
        let (accepted, slot) = tokio::select! {
            next = next => next,
            () = server.wait_for_shutdown() => return,
        };
        match accepted {
            Ok((stream, peer)) => spawn_connection(&server, (stream, peer), &listener, slot),
            Err(error) => {
                // For example, too many open files, which resolves when clients disconnect.
                tracing::warn!(%error, "failed to accept connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

fn spawn_connection(
    server: &Arc<ServerState>,
    (stream, peer): (TcpStream, SocketAddr),
    listener: &Arc<ListenerConfig>,
    slot: Option<UnauthenticatedSlot>,
) {
    let Ok(permit) = Arc::clone(&server.limits.connection_permits).try_acquire_owned() else {
        let max_connections = server.limits.max_connections;
        tracing::warn!(%peer, max_connections, "connection rejected: limit reached");
        return;
    };
    let (server, listener) = (Arc::clone(server), Arc::clone(listener));
    tokio::spawn(async move {
        let _connection_guard = server.metrics.track_connection();
        match serve_connection(&server, (stream, peer), &listener, slot).await {
            Ok(()) => tracing::debug!(%peer, "client disconnected"),
            Err(ConnectionError::Io(error)) => {
                tracing::debug!(%peer, %error, "client disconnected");
            }
            Err(ConnectionError::Revoked) => {
                tracing::info!(%peer, "closing connection: user deleted or session expired");
            }
            Err(ConnectionError::CloseConnection(CloseConnection(error))) => {
                tracing::warn!(%peer, %error, "closing connection");
            }
        }
        drop(permit);
    });
}

async fn serve_connection(
    server: &Arc<ServerState>,
    (stream, peer): (TcpStream, SocketAddr),
    listener: &ListenerConfig,
    slot: Option<UnauthenticatedSlot>,
) -> Result<(), ConnectionError> {
    let local_address: io::Result<_> = stream.set_nodelay(true).and_then(|()| stream.local_addr());
    let client = anonymous_client(listener, local_address?, peer);
    let Some(slot) = slot else {
        return connection::serve(server, stream.into_split(), Session::new(client)).await;
    };
    let session = Session { slot: Some(slot), ..Session::unauthenticated(client) };
    let Some(tls) = &listener.tls else {
        return connection::serve(server, stream.into_split(), session).await;
    };
    // Boxed, so that plaintext connections do not pay for the size of the TLS future.
    Box::pin(serve_tls_connection(server, stream, session, (listener.protocol, tls))).await
}

async fn serve_tls_connection(
    server: &Arc<ServerState>,
    stream: TcpStream,
    session: Session,
    (protocol, tls): (SecurityProtocol, &TlsAcceptor),
) -> Result<(), ConnectionError> {
    let deadline = session.authentication_deadline().unwrap_or_else(Instant::now);
    let handshake =
        with_handshake_timeout(server, deadline, false, tls.read_client_hello(stream)).await?;
    let stream =
        with_handshake_timeout(server, deadline, true, tls.complete_handshake(handshake)).await?;
    let mut session = tls_session(session, &stream, protocol, tls.requires_client_certificate());
    session.record_message_received();
    connection::serve(server, split(stream), session).await
}

/// Runs one step of the TLS handshake, subject to the timeouts for unauthenticated connections.
async fn with_handshake_timeout<T>(
    server: &ServerState,
    deadline: Instant,
    has_sent_message: bool,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, ConnectionError> {
    tokio::select! {
        biased;
        result = step => result.map_err(handshake_error),
        () = server.auth.unauthenticated.wait_for_timeout(deadline, has_sent_message) => {
            Err(io::Error::from(io::ErrorKind::TimedOut).into())
        }
    }
}

/// Converts a TLS handshake error. Protocol errors by the client are logged as warnings.
fn handshake_error(error: io::Error) -> ConnectionError {
    match error.kind() {
        io::ErrorKind::InvalidData => {
            CloseConnection(format!("TLS handshake failed: {error}")).into()
        }
        _ => error.into(),
    }
}

/// Creates the session after a TLS handshake. A client without a required certificate is accepted
/// only if it authenticates as a broker.
fn tls_session(
    unauthenticated: Session,
    stream: &TlsStream<TcpStream>,
    protocol: SecurityProtocol,
    requires_certificate: bool,
) -> Session {
    let (principal, channel_binding) =
        (certificate_principal(stream), channel_binding(stream.get_ref().1));
    let is_accepted = principal.is_some() || !requires_certificate;
    let principal = principal.map_or(ANONYMOUS, StrBytes::from_string);
    let client = Client { principal, ..(*unauthenticated.client).clone() };
    if is_accepted && !protocol.has_sasl() {
        return Session { channel_binding, ..Session::new(client) };
    }
    Session {
        client: client.into(),
        channel_binding,
        must_be_broker: !is_accepted,
        ..unauthenticated
    }
}

/// Returns whether `ip` is a loopback address, including an IPv4-mapped one.
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Creates the anonymous client identity for a connection from `remote` to `local`.
pub fn anonymous_client(
    listener: &ListenerConfig,
    local: SocketAddr,
    remote: SocketAddr,
) -> Client {
    let ip = |address: SocketAddr| address.ip().to_canonical().to_string();
    let (host, port) = listener.advertised.clone().unwrap_or_else(|| (ip(local), local.port()));
    Client {
        principal: ANONYMOUS,
        host: StrBytes::from_string(format!("/{}", ip(remote))),
        is_confidential: listener.protocol.has_tls() || is_loopback(remote.ip()),
        listener: listener.index,
        protocol: listener.protocol,
        broker: Node::standalone(host, port),
    }
}
