//! The handle of the broker's thread. Its methods mean the same in every storage mode.
//!
//! Each method queues its job when it is called, not when its future is awaited, so the requests of
//! one connection stay ordered while they are pipelined.

use std::sync::Arc;
use std::{fmt, io, thread};

use crossbeam_channel::{Receiver, Sender, unbounded};
use futures_util::FutureExt;
use kafka_protocol::error::ResponseError;
use straum_engine::WriteBatch;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::broker::cluster_loop::ClusterLoop;
use crate::broker::coordination::Coordination;
use crate::broker::local_loop::LocalLoop;
use crate::broker::{Broker, Journal, Proposer, Reply, WriteError, WriteResult};
use crate::cluster::handshake::{self, Secret};
use crate::metadata::image::MetadataImage;
use crate::metrics::Metrics;

/// Work for the broker's thread.
pub(super) type Job = Box<dyn FnOnce(&mut Broker) + Send>;

/// Resolves when the broker's thread has ended and its files are closed, with the fatal error if any.
pub type Ended = oneshot::Receiver<Result<(), String>>;

/// Why a read has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerError {
    /// The broker is stale: it cannot confirm the end of the journal. It may recover.
    Unavailable,
    /// The broker has stopped.
    ShuttingDown,
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unavailable => "the broker cannot reach its storage",
            Self::ShuttingDown => "the broker is stopping",
        })
    }
}

impl std::error::Error for BrokerError {}

/// The state that the event loop publishes to connection tasks.
#[derive(Debug)]
pub(super) struct Published {
    /// The newest durable image.
    image: Arc<MetadataImage>,
    /// When the image becomes too old to serve from; `None` if nobody else writes to the journal.
    fresh_until: Option<Instant>,
}

/// The event loop's end of a [`BrokerHandle`].
pub(super) struct Mailbox {
    pub(super) jobs: Receiver<Job>,
    published: watch::Sender<Published>,
}

impl Mailbox {
    /// Publishes a durable image. It must precede the replies that depend on it.
    pub(super) fn publish(&self, image: &Arc<MetadataImage>, fresh_until: Option<Instant>) {
        self.published.send_if_modified(|published| {
            published.fresh_until = fresh_until;
            let is_new = !Arc::ptr_eq(&published.image, image);
            if is_new {
                published.image = Arc::clone(image);
            }
            is_new
        });
    }
}

/// Queues jobs for the broker's thread, which runs them in order. The queue is bounded by the
/// requests that connections may have in flight.
#[derive(Clone, Debug)]
pub struct BrokerHandle {
    jobs: Sender<Job>,
    published: watch::Receiver<Published>,
}

/// Runs work that may block, or take long, on the runtime's blocking pool.
///
/// # Errors
/// [`BrokerError::ShuttingDown`].
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BrokerError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| BrokerError::ShuttingDown)
}

/// Starting.
impl BrokerHandle {
    /// Starts the broker's thread. It ends when all handles are dropped, or on a fatal error.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start(broker: Broker, metrics: Metrics) -> io::Result<(Self, Ended)> {
        let (end, ended) = oneshot::channel();
        let thread = thread::Builder::new().name("broker".into());
        if broker.membership().is_some() {
            let (handle, event_loop) = Self::without_thread(broker);
            thread.spawn(move || end.send(event_loop.run()).ok())?;
            return Ok((handle, ended));
        }
        let (handle, mailbox) = Self::new(&broker, None);
        let event_loop = LocalLoop::new(broker, mailbox, metrics)?;
        thread.spawn(move || end.send(event_loop.run()).ok())?;
        Ok((handle, ended))
    }

    /// The handle of a clustered broker, and its event loop, for a simulation to drive.
    pub fn without_thread(broker: Broker) -> (Self, ClusterLoop) {
        let (handle, mailbox) = Self::new(&broker, Some(Instant::now()));
        (handle, ClusterLoop::new(broker, mailbox))
    }

    fn new(broker: &Broker, fresh_until: Option<Instant>) -> (Self, Mailbox) {
        let (jobs, queued) = unbounded();
        let image = Arc::clone(&broker.image);
        let (sender, published) = watch::channel(Published { image, fresh_until });
        (Self { jobs, published }, Mailbox { jobs: queued, published: sender })
    }

    /// Queues a job that delivers its result through the sender.
    fn queue<T: Send + 'static, F: FnOnce(&mut Broker, oneshot::Sender<T>) + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = Result<T, BrokerError>> + use<T, F> {
        let (sender, result) = oneshot::channel();
        // If the thread has ended, the job is dropped together with its sender.
        self.jobs.send(Box::new(move |broker| job(broker, sender))).ok();
        result.map(|result| result.map_err(|_| BrokerError::ShuttingDown))
    }
}

/// Metadata, without a visit to the broker's thread.
impl BrokerHandle {
    /// The newest durable image, however stale.
    pub fn image(&self) -> Arc<MetadataImage> {
        Arc::clone(&self.published.borrow().image)
    }

    /// The newest durable image; `None` if the broker is stale, that is, it has not confirmed the
    /// end of the journal within the last ten seconds.
    pub fn fresh_image(&self) -> Option<Arc<MetadataImage>> {
        let published = self.published.borrow();
        let is_fresh = published.fresh_until.is_none_or(|until| Instant::now() < until);
        is_fresh.then(|| Arc::clone(&published.image))
    }

    /// Waits until a published image satisfies a predicate.
    ///
    /// # Errors
    /// [`BrokerError::ShuttingDown`].
    pub async fn wait_for_image(
        &self,
        mut predicate: impl FnMut(&MetadataImage) -> bool,
    ) -> Result<(), BrokerError> {
        let mut published = self.published.clone();
        let found = published.wait_for(|published| predicate(&published.image)).await;
        found.map(|_| ()).map_err(|_| BrokerError::ShuttingDown)
    }
}

/// Reads and writes.
impl BrokerHandle {
    /// Proposes a batch. Resolves when the result is durable and its image is published. Dropping
    /// the future does not withdraw the proposal.
    pub fn propose(&self, batch: WriteBatch) -> impl Future<Output = WriteResult> + use<> {
        let proposed = self.propose_with(|_| (batch, ()));
        proposed.map(|proposed| proposed.map_or(Err(WriteError::ShuttingDown), |((), it)| it))
    }

    /// Like [`propose`](Self::propose), for a batch that `build` derives from the broker's state in
    /// the same visit. That state may be stale: only conditions and outcomes are authoritative.
    pub fn propose_with<T, F>(
        &self,
        build: F,
    ) -> impl Future<Output = Result<(T, WriteResult), BrokerError>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Broker) -> (WriteBatch, T) + Send + 'static,
    {
        self.queue(|broker, sender| {
            let (batch, value) = build(broker);
            let reply = Box::new(move |result| _ = sender.send((value, result)));
            broker.propose(&batch, Proposer::Task(reply));
        })
    }

    /// A linearizable read: `read` sees every write that was acknowledged at any broker before this
    /// call, and the future resolves when all that it saw is durable and published.
    pub fn read<T, F>(&self, read: F) -> impl Future<Output = Result<T, BrokerError>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Broker) -> T + Send + 'static,
    {
        let queued = self.queue(|broker, sender| {
            let run = move |broker: Result<&Broker, BrokerError>| -> Reply {
                let result = broker.map(read);
                Box::new(move || _ = sender.send(result))
            };
            match &mut broker.journal {
                Journal::Cluster(cluster) => cluster.after_barrier(Box::new(run), broker.now),
                Journal::Local(_) => {
                    let reply = run(Ok(broker));
                    broker.replies.push(reply);
                }
            }
        });
        queued.map(Result::flatten)
    }

    /// A read barrier. Returns an image with every write that was acknowledged before this call.
    ///
    /// # Errors
    /// [`BrokerError`].
    pub async fn barrier(&self) -> Result<Arc<MetadataImage>, BrokerError> {
        self.read(|_| ()).await.map(|()| self.image())
    }

    /// A possibly stale read that waits for nothing. Records below a high watermark are durable;
    /// the rest of the state may not be, and must not be revealed to clients.
    pub fn read_local<T, F>(
        &self,
        read: F,
    ) -> impl Future<Output = Result<T, BrokerError>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Broker) -> T + Send + 'static,
    {
        self.queue(|broker, sender| _ = sender.send(read(broker)))
    }

    /// Runs `work` in the group coordinator. Resolves when the membership of every group that it
    /// accessed is durable.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` if one of their shards is unloaded first.
    pub fn coordinate<T, F>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, ResponseError>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&mut Coordination<'_>) -> T + Send + 'static,
    {
        let queued = self.queue(|broker, sender| {
            let result = Coordination::run(broker, work);
            broker.replies.push(Box::new(move || _ = sender.send(result)));
        });
        async move {
            let (value, writes) = queued.await.map_err(|_| ResponseError::NotCoordinator)?;
            for is_written in writes {
                if is_written.await != Ok(true) {
                    return Err(ResponseError::NotCoordinator);
                }
            }
            Ok(value)
        }
    }
}

/// Test support.
impl BrokerHandle {
    /// Moves [`Broker::now`] forward by `passed_ms`, but not the monotonic clock.
    ///
    /// # Errors
    /// [`BrokerError::ShuttingDown`].
    #[doc(hidden)]
    pub async fn advance_time(&self, passed_ms: u64) -> Result<(), BrokerError> {
        let advanced = self.queue(move |broker, sender| {
            broker.now.time_ms += passed_ms;
            broker.set_time(straum_engine::system::now()); // The journal must see it before the next job.
            broker.replies.push(Box::new(move || _ = sender.send(())));
        });
        advanced.await
    }
}

/// Cluster membership. A standalone broker has no peers and nothing to leave.
impl BrokerHandle {
    /// Passes on a message from the broker with this instance id: its address if `is_introduction`,
    /// else a message for the journal. Returns false if `secret` has been rotated.
    pub async fn receive_from_peer(
        &self,
        (peer, secret): (i32, Secret),
        is_introduction: bool,
        message: bytes::Bytes,
    ) -> bool {
        let received = self.queue(move |broker, sender| {
            let is_current = handshake::secret(broker.engine()) == Some(secret);
            if let Journal::Cluster(cluster) = &mut broker.journal
                && is_current
            {
                if is_introduction {
                    cluster.introduce(peer, &message, broker.now);
                } else {
                    cluster.journal.receive(peer, &message);
                }
            }
            sender.send(is_current).ok();
        });
        received.await == Ok(true)
    }

    /// Hands this broker's shards to the others and deregisters it, permanently.
    ///
    /// # Errors
    /// [`WriteError`]. The other brokers then notice the missing heartbeats.
    pub async fn leave(&self) -> Result<(), WriteError> {
        let left = self.queue(|broker, sender| {
            let (moves, deregistration) = match &mut broker.journal {
                Journal::Local(_) => Default::default(),
                Journal::Cluster(cluster) => cluster.membership.leave(&broker.image, broker.now),
            };
            for batch in moves {
                broker.propose(&batch, Proposer::Detached);
            }
            let reply = Box::new(move |result| _ = sender.send(result));
            broker.propose(&deregistration, Proposer::Task(reply));
        });
        left.await.unwrap_or(Err(WriteError::ShuttingDown)).map(|_| ())
    }
}
