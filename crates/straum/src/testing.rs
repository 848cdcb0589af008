//! A broker for tests of Rust programs. It runs in the process of the test, and has its data in memory.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{env, io};

use straum_engine::{Engine, system};
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::oneshot;

use crate::api::server::Server;
use crate::broker::handle::BrokerHandle;
use crate::broker::{Broker, BrokerOptions};
use crate::cleaner::{compaction, retention};
use crate::metrics::Metrics;
use crate::net::listener::{Listener, accept};

/// The largest number of connections.
const MAX_CONNECTIONS: u32 = 1_000;

/// A broker for a test. It has the defaults of `straum`, and a free port on this machine. When it is dropped, it ends and
/// all its data is gone.
///
/// A test may have several. It may have a runtime of its own, or none.
///
/// ```
/// use straum::testing::TestBroker;
///
/// let broker = TestBroker::start();
/// let client = std::net::TcpStream::connect(broker.bootstrap()); // Or any client of Kafka's.
/// assert!(client.is_ok());
/// ```
#[derive(Debug)]
pub struct TestBroker {
    address: SocketAddr,
    /// Ends the broker when it is dropped.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl TestBroker {
    /// Starts a broker. It listens when this returns.
    ///
    /// # Panics
    /// If the system has no port or no thread for it.
    #[allow(clippy::panic, reason = "a test cannot go on without its broker")]
    pub fn start() -> Self {
        Self::try_start().unwrap_or_else(|error| panic!("the broker cannot start: {error}"))
    }

    fn try_start() -> io::Result<Self> {
        let broker =
            Broker::standalone(Engine::in_memory(), BrokerOptions::default(), system::now());
        let metrics = Metrics::default();
        let (broker, ended) =
            BrokerHandle::start(broker.map_err(io::Error::other)?, metrics.clone())?;
        let server = Arc::new(Server::new(broker, metrics, MAX_CONNECTIONS));
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(listener)?
        };
        let (stop, stopped) = oneshot::channel();
        // A test with a runtime may not wait for another one, but it may wait for a thread.
        let thread = thread::Builder::new().name("test broker".into()).spawn(move || {
            runtime.spawn(retention::enforce(server.broker.clone()));
            let (broker, metrics) = (server.broker.clone(), server.metrics.clone());
            runtime.spawn(compaction::enforce(broker, metrics, env::temp_dir()));
            runtime.spawn(accept(server, listener, Listener::default()));
            runtime.block_on(stopped).ok();
            drop(runtime); // With all connections.
            ended.blocking_recv().ok();
        })?;
        Ok(Self { address, stop: Some(stop), thread: Some(thread) })
    }

    /// The address for a client's `bootstrap.servers`, such as `127.0.0.1:40213`.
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
