//! A proxy in front of a correct broker that injects one bug, to verify that a test detects it.
//!
//! Like Kafka, the proxy handles a connection's requests one at a time. Requests that the bug does
//! not affect are forwarded as raw bytes.
//!
//! `Metadata` responses carry the real broker's address, so clients must keep using the proxy
//! address they were given. They must also refer to topics by name rather than by ID (for example,
//! `Fetch` before version 13).

pub(crate) mod assignments;
mod batch;
mod bugs;
mod commits;
mod compaction;
mod connection;
mod fetch;
mod offsets;
mod produce;
mod share;
mod state;
mod topics;
mod transactions;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;

pub(crate) use bugs::Bug;
use state::BugInjector;

/// Starts a proxy in front of `broker` and returns its address. It runs until the process exits.
pub(crate) fn start_proxy(broker: SocketAddr, bug: Option<Bug>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let injector = Arc::new(BugInjector::new(bug));
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            let injector = Arc::clone(&injector);
            // On failure, both the client connection and the broker connection are closed.
            thread::spawn(move || connection::serve(client, broker, &injector).ok());
        }
    });
    address
}
