//! The pages over HTTP: the console for people, and others for monitoring.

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

use crate::api::server::Server;
use crate::console::doors::Door;
use crate::net::listener::is_local;

/// The largest number of connections over HTTP: clients and the journal need file handles, too. A browser has up to six.
const MAX_CONNECTIONS: usize = 32;

/// Both ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// Serves all pages until the process ends. The caller waits until the journal is recovered. `doors` are the listeners for clients.
///
/// If there are too many connections, a new one ends the oldest. So monitoring is always served, whoever is slow, and an answer may take
/// long.
pub async fn serve(mut listener: TcpListener, server: Arc<Server>, doors: Vec<Door>) {
    let is_for_here = listener.local_addr().is_ok_and(|address| is_local(address.ip()));
    let names = is_for_here.then(|| doors.clone());
    let pages = super::monitoring::routes(&server, names).merge(super::routes(server, doors));
    let mut open = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, remote) = Listener::accept(&mut listener).await;
        let ends = Ends { local: stream.local_addr().unwrap_or(remote), remote };
        let pages = TowerToHyperService::new(pages.clone().layer(Extension(ConnectInfo(ends))));
        open.retain(|connection| !connection.is_finished());
        if open.len() >= MAX_CONNECTIONS {
            open.pop_front().inspect(AbortHandle::abort);
        }
        // With a timer, hyper also ends those that bring no whole request in half a minute.
        let http = Builder::new().timer(TokioTimer::new()).clone();
        open.push_back(
            tokio::spawn(http.serve_connection(TokioIo::new(stream), pages)).abort_handle(),
        );
    }
}
