//! Accepts clients, up to a limit. Never reads a request.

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
use crate::api::server::Server;
use crate::api::session::Session;
use crate::auth::unauthenticated::Slot;
use crate::cluster::tls::binding;
use crate::metadata::clients::{ANONYMOUS, Client};
use crate::metadata::nodes::Node;
use crate::metadata::security_protocol::SecurityProtocol;
use crate::net::connection::{self, Error};
use crate::net::tls::{Tls, principal};

/// A listener, as the settings describe it. The default is the first one, for clients that need neither TLS nor a login.
#[derive(Clone, Debug, Default)]
pub struct Listener {
    /// Its number. The first is 0.
    pub number: usize,
    /// Its protocol.
    pub protocol: SecurityProtocol,
    /// The certificate, if the protocol has TLS.
    pub tls: Option<Arc<Tls>>,
    /// The address that its clients are told; `None` for that of the socket at which they came.
    pub advertised: Option<(String, u16)>,
}

/// Accepts connections until the server stops. With TLS or SASL, each first waits for a slot among
/// the unauthenticated connections.
pub async fn accept(server: Arc<Server>, socket: TcpListener, listener: Listener) {
    let listener = Arc::new(listener);
    let authenticates = listener.tls.is_some() || listener.protocol.has_sasl();
    loop {
        let next = async {
            let accepted = socket.accept().await; // First, or idle listeners would hold slots.
            let slots = &server.auth.unauthenticated;
            (accepted, if authenticates { Some(slots.acquire().await) } else { None })
        };
        let (accepted, slot) = tokio::select! {
            next = next => next,
            () = server.stopped() => return,
        };
        match accepted {
            Ok((stream, peer)) => spawn_connection(&server, (stream, peer), &listener, slot),
            Err(error) => {
                // Such as too many open files, which passes when clients leave.
                tracing::warn!("cannot accept a connection: {error}");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

fn spawn_connection(
    server: &Arc<Server>,
    (stream, peer): (TcpStream, SocketAddr),
    listener: &Arc<Listener>,
    slot: Option<Slot>,
) {
    let Ok(permit) = Arc::clone(&server.limits.connection_permits).try_acquire_owned() else {
        tracing::warn!(
            "{peer} was sent away: there are {} connections",
            server.limits.max_connections
        );
        return;
    };
    let (server, listener) = (Arc::clone(server), Arc::clone(listener));
    tokio::spawn(async move {
        let _counted = server.metrics.connected();
        match serve(&server, (stream, peer), &listener, slot).await {
            Ok(()) => tracing::debug!("{peer} is gone"),
            Err(Error::Io(error)) => tracing::debug!("{peer} is gone: {error}"),
            Err(Error::Revoked) => tracing::info!("{peer} may do nothing more"),
            Err(Error::CloseConnection(closed)) => {
                tracing::warn!("closed the connection to {peer}: {}", closed.0);
            }
        }
        drop(permit);
    });
}

async fn serve(
    server: &Arc<Server>,
    (stream, peer): (TcpStream, SocketAddr),
    listener: &Listener,
    slot: Option<Slot>,
) -> Result<(), Error> {
    let prepared: io::Result<_> = stream.set_nodelay(true).and_then(|()| stream.local_addr());
    let client = client(listener, prepared?, peer);
    let Some(slot) = slot else {
        return connection::serve(server, stream.into_split(), Session::new(client)).await;
    };
    let session = Session { slot: Some(slot), ..Session::unauthenticated(client) };
    let Some(tls) = &listener.tls else {
        return connection::serve(server, stream.into_split(), session).await;
    };
    // In a box, since all other connections would need the memory, too.
    Box::pin(serve_by_tls(server, stream, session, (listener.protocol, tls))).await
}

async fn serve_by_tls(
    server: &Arc<Server>,
    stream: TcpStream,
    session: Session,
    (protocol, tls): (SecurityProtocol, &Tls),
) -> Result<(), Error> {
    let deadline = session.login_deadline().unwrap_or_else(Instant::now);
    let greeted = in_time(server, deadline, false, tls.greeted(stream)).await?;
    let stream = in_time(server, deadline, true, tls.accept(greeted)).await?;
    let mut session = begin(session, &stream, protocol, tls.wants_certificates());
    session.has_spoken();
    connection::serve(server, split(stream), session).await
}

/// Does a part of the beginning of TLS, unless the client takes too long.
async fn in_time<T>(
    server: &Server,
    deadline: Instant,
    has_spoken: bool,
    part: impl Future<Output = io::Result<T>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        done = part => done.map_err(not_begun),
        () = server.auth.unauthenticated.timed_out(deadline, has_spoken) => {
            Err(io::Error::from(io::ErrorKind::TimedOut).into())
        }
    }
}

/// The reason why TLS has not begun, for the log if it is the client's.
fn not_begun(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData => CloseConnection(format!("no TLS began: {error}")).into(),
        _ => error.into(),
    }
}

/// The session of a client that came by TLS. Who should have a certificate, and has none, can only be a broker.
fn begin(
    unauthenticated: Session,
    stream: &TlsStream<TcpStream>,
    protocol: SecurityProtocol,
    wants_certificate: bool,
) -> Session {
    let (principal, binding) = (principal(stream), binding(stream.get_ref().1));
    let is_known = principal.is_some() || !wants_certificate;
    let principal = principal.map_or(ANONYMOUS, StrBytes::from_string);
    let client = Client { principal, ..(*unauthenticated.client).clone() };
    if is_known && !protocol.has_sasl() {
        return Session { binding, ..Session::new(client) };
    }
    Session { client: client.into(), binding, must_be_broker: !is_known, ..unauthenticated }
}

/// Whether an address is that of this machine, and of no other.
pub fn is_local(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// The client of a connection from `remote` to `local`.
pub fn client(listener: &Listener, local: SocketAddr, remote: SocketAddr) -> Client {
    let ip = |address: SocketAddr| address.ip().to_canonical().to_string();
    let (host, port) = listener.advertised.clone().unwrap_or_else(|| (ip(local), local.port()));
    Client {
        principal: ANONYMOUS,
        host: StrBytes::from_string(format!("/{}", ip(remote))),
        is_private: listener.protocol.has_tls() || is_local(remote.ip()),
        listener: listener.number,
        protocol: listener.protocol,
        broker: Node::alone(host, port),
    }
}
