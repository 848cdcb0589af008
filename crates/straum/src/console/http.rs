//! The HTTP server for the console and the monitoring endpoints.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::ConnectInfo;
use axum::serve::Listener;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::AbortHandle;

use crate::api::server::ServerState;
use crate::console::listeners::ListenerInfo;
use crate::net::listener::is_loopback;

/// The maximum number of HTTP connections, which leaves file descriptors for Kafka clients and the
/// journal. A browser opens up to six.
const MAX_CONNECTIONS: usize = 32;

/// The size of a connection's buffers, in bytes. It bounds a request's headers, and what is
/// rendered ahead of a slow client.
const MAX_BUFFER_BYTES: usize = 64 * 1024;

/// The local and remote addresses of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionAddresses {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// Serves HTTP until the process exits. Call this only after recovery has finished. `listeners` are
/// the broker's client listeners.
///
/// At the connection limit, a new connection closes the oldest one. Slow clients therefore cannot
/// starve monitoring, and responses need no timeout.
pub async fn serve(
    mut listener: TcpListener,
    server: Arc<ServerState>,
    listeners: Vec<ListenerInfo>,
) {
    let is_loopback = listener.local_addr().is_ok_and(|address| is_loopback(address.ip()));
    let host_check_listeners = is_loopback.then(|| listeners.clone());
    let router = super::monitoring::routes(&server, host_check_listeners)
        .merge(super::routes(server, listeners));
    let mut connections = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, remote) = Listener::accept(&mut listener).await;
        let addresses =
            ConnectionAddresses { local: stream.local_addr().unwrap_or(remote), remote };
        let service =
            TowerToHyperService::new(router.clone().layer(Extension(ConnectInfo(addresses))));
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= MAX_CONNECTIONS {
            connections.pop_front().inspect(AbortHandle::abort);
        }
        // With a timer, hyper also closes connections that send no complete request within 30 s.
        let http = Builder::new().timer(TokioTimer::new()).max_buf_size(MAX_BUFFER_BYTES).clone();
        connections.push_back(
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service)).abort_handle(),
        );
    }
}
