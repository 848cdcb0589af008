//! A proxy between Kafka's clients and a correct broker that plants one bug, to show that a test notices it.
//!
//! Each connection carries out one request after the other, as Kafka does. Requests that the bug does not touch pass as
//! bytes.
//!
//! `Metadata` contains the broker's own address, so clients must keep to the one that they were given. They must name
//! topics, not their ids (`Fetch` before version 13, for one).

pub(crate) mod assignments;
mod batch;
mod bugs;
mod commits;
mod compaction;
mod connection;
mod fetch;
mod memory;
mod offsets;
mod produce;
mod topics;
mod transactions;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;

pub(crate) use bugs::Bug;
use memory::Planted;

/// Starts a proxy before a broker and returns its address. It runs for as long as the process.
pub(crate) fn start(broker: SocketAddr, bug: Option<Bug>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let planted = Arc::new(Planted::new(bug));
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, planted) = (client.unwrap(), Arc::clone(&planted));
            // A connection that fails is closed on both sides.
            thread::spawn(move || connection::serve(client, broker, &planted).ok());
        }
    });
    address
}
