//! An in-process, in-memory broker for the tests of Rust applications.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{env, io};

use straum_engine::{Engine, system};
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::oneshot;

use crate::api::server::ServerState;
use crate::background;
use crate::broker::handle::BrokerHandle;
use crate::broker::{Broker, BrokerOptions};
use crate::metrics::Metrics;
use crate::net::listener::{ListenerConfig, accept_connections};

const MAX_CONNECTIONS: u32 = 1_000;

/// A broker with the default settings of `straum serve`, listening on a free loopback port.
/// Dropping it stops the broker and discards its data.
///
/// A test may start several, with or without an async runtime of its own.
///
/// ```
/// use straum_broker::testing::TestBroker;
///
/// let broker = TestBroker::start();
/// let client = std::net::TcpStream::connect(broker.bootstrap()); // Or any Kafka client.
/// assert!(client.is_ok());
/// ```
#[derive(Debug)]
pub struct TestBroker {
    address: SocketAddr,
    /// Dropping this stops the broker.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl TestBroker {
    /// Starts a broker, which accepts connections by the time this returns.
    ///
    /// # Panics
    /// Panics if no port can be bound or no thread can be spawned.
    #[allow(clippy::panic, reason = "a test cannot continue without its broker")]
    pub fn start() -> Self {
        Self::try_start().unwrap_or_else(|error| panic!("cannot start the test broker: {error}"))
    }

    fn try_start() -> io::Result<Self> {
        let broker =
            Broker::standalone(Engine::in_memory(), BrokerOptions::default(), system::now());
        let metrics = Metrics::default();
        let (broker, exited) =
            BrokerHandle::start(broker.map_err(io::Error::other)?, metrics.clone())?;
        let server = Arc::new(ServerState::new(broker, metrics, MAX_CONNECTIONS));

        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(listener)?
        };

        let (stop, stopped) = oneshot::channel();
        // An async test must not block on another runtime, but it may join a thread.
        let thread = thread::Builder::new().name("test broker".into()).spawn(move || {
            let compaction_dir = Some(env::temp_dir());
            background::start(runtime.handle(), &server.broker, &server.metrics, compaction_dir);
            runtime.spawn(accept_connections(server, listener, ListenerConfig::default()));
            runtime.block_on(stopped).ok();
            drop(runtime); // Closes all connections.
            exited.blocking_recv().ok();
        })?;
        Ok(Self { address, stop: Some(stop), thread: Some(thread) })
    }

    /// Returns the address for a client's `bootstrap.servers`, such as `127.0.0.1:40213`.
    pub fn bootstrap(&self) -> String {
        self.address.to_string()
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}
