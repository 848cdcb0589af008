//! The broker's state machine, owned by one thread, and the handle through which everything else
//! reaches it. Never touches a socket.
//!
//! Outside this module a [`Broker`] is only ever borrowed immutably. All writes pass through
//! `Broker::propose`, and every reply is held back until what it reveals is durable. The two event
//! loops differ only in what durable means: an fsync, or an entry in the shared journal.

pub mod cluster_loop;
pub mod coordination;
pub mod delayed_fetches;
pub mod handle;
mod local_loop;

use std::cell::{RefCell, RefMut};
use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use straum_engine::{Engine, Now, Outcome, Refused, WriteBatch};
use uuid::Uuid;

use crate::broker::cluster_loop::Cluster;
use crate::broker::delayed_fetches::DelayedFetches;
use crate::cluster::handshake;
use crate::cluster::journal::SharedJournal;
use crate::cluster::membership::Membership;
use crate::groups::coordinator::{Coordinator, LoadedShard};
use crate::metadata::clients::Client;
use crate::metadata::configs::Given;
use crate::metadata::image::{MetadataImage, SUPPORTED_CLUSTER_VERSION};
use crate::metadata::nodes::{Address, Node};
use crate::metadata::registers::{
    ACLS, CLUSTER_ID, CLUSTER_VERSION, TOPIC_PREFIX, USERS_SECRET, UnreadableRegister, set,
};
use crate::metadata::shards::{Shard, ShardOwner};
use crate::metadata::topics::Topic;

/// Why a proposal has no outcomes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// A condition failed, so no command ran. The published image includes the conflicting write.
    Conflict,
    /// The batch was never journaled.
    Rejected(Refused),
    /// The journal did not decide in time. The batch may still be applied, in its original order.
    Unavailable,
    /// The broker has stopped. The batch may or may not be durable.
    ShuttingDown,
}

impl WriteError {
    /// The error for a client. An unknown outcome is `REQUEST_TIMED_OUT`, never a definite failure.
    pub fn error_code(&self) -> ResponseError {
        match self {
            Self::Rejected(Refused::TooLarge { .. }) => ResponseError::MessageTooLarge,
            Self::Rejected(Refused::Malformed(_)) => ResponseError::InvalidRequest,
            Self::Rejected(_) => ResponseError::KafkaStorageError,
            Self::Conflict | Self::Unavailable | Self::ShuttingDown => {
                ResponseError::RequestTimedOut
            }
        }
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Conflict => f.write_str("a concurrent change took precedence; retry"),
            Self::Rejected(reason) => reason.fmt(f),
            Self::Unavailable => f.write_str("storage is unavailable; the change may still apply"),
            Self::ShuttingDown => f.write_str("the broker is stopping; the change may still apply"),
        }
    }
}

impl std::error::Error for WriteError {}

/// The outcome of each command of a batch, in order.
pub type WriteResult = Result<Vec<Outcome>, WriteError>;

/// A result on its way to the task that waits for it.
type Reply = Box<dyn FnOnce() + Send>;

fn send(replies: Vec<Reply>) {
    for reply in replies {
        reply();
    }
}

/// The recipient of a proposal's result.
enum Proposer {
    /// A request or a background task, once the result is durable.
    Task(Box<dyn FnOnce(WriteResult) + Send>),
    /// The group coordinator, for a membership write.
    Coordinator(Shard),
    /// The cluster's own heartbeats and shard moves, of which one round is in flight at a time.
    Maintenance,
    /// Nobody.
    Detached,
}

enum Journal {
    /// On a local disk, or in memory.
    Local(Box<Engine>),
    Cluster(Box<Cluster>),
}

/// The settings with which a broker is started.
#[derive(Clone, Debug, Default)]
pub struct BrokerOptions {
    /// The data directory; empty if the journal is not on a local disk.
    pub data_dir: PathBuf,
    /// The static broker configs.
    pub configs: Given,
    /// The principals that bypass ACLs at this broker, such as `User:admin`.
    pub super_users: HashSet<String>,
    /// Whether to enforce ACLs cluster-wide and permanently, before serving any request.
    pub enforce_acls: bool,
}

/// The state of a broker. Its public methods only read.
pub struct Broker {
    journal: Journal,
    /// Invariant: the image of everything that the engine has applied, whenever a job runs.
    image: Arc<MetadataImage>,
    coordinator: Coordinator,
    /// Parking a fetch changes no durable state, so a read may do it.
    delayed_fetches: RefCell<DelayedFetches>,
    /// The replies that the event loop sends once everything applied so far is durable.
    replies: Vec<Reply>,
    /// The reason why the event loop must stop without sending any more replies.
    failure: Option<UnreadableRegister>,
    options: BrokerOptions,
    now: Now,
    clock_ms: u64,
}

/// Construction.
impl Broker {
    /// A standalone broker. A new journal is bootstrapped, and synced.
    ///
    /// # Errors
    /// The journal has unreadable metadata, or cannot be written.
    pub fn standalone(
        engine: Engine,
        options: BrokerOptions,
        now: Now,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let mut broker = Self::new(Journal::Local(Box::new(engine)), options, now)?;
        for batch in broker.bootstrap_writes() {
            broker.local_engine().write(&batch)?;
            broker.local_engine().sync(now)?;
            broker.update_image(batch.registers());
        }
        broker.reconcile_shards();
        broker.check()?;
        Ok(broker)
    }

    /// A broker that joins the cluster of a shared journal, and is advertised at `address`.
    ///
    /// # Errors
    /// [`UnreadableRegister`].
    pub fn clustered(
        journal: SharedJournal,
        address: Address,
        options: BrokerOptions,
        now: Now,
    ) -> Result<Self, UnreadableRegister> {
        let membership = Membership::new(address, journal.engine(), now);
        Self::new(Journal::Cluster(Box::new(Cluster::new(journal, membership))), options, now)
    }

    fn new(journal: Journal, options: BrokerOptions, now: Now) -> Result<Self, UnreadableRegister> {
        let (configs, super_users) = (options.configs.clone(), options.super_users.clone());
        Ok(Self {
            image: MetadataImage::load(journal.engine(), configs, super_users)?,
            journal,
            coordinator: Coordinator::default(),
            delayed_fetches: RefCell::default(),
            replies: Vec::new(),
            failure: None,
            options,
            now,
            clock_ms: now.time_ms,
        })
    }
}

impl Journal {
    fn engine(&self) -> &Engine {
        match self {
            Self::Local(engine) => engine,
            Self::Cluster(cluster) => cluster.journal.engine(),
        }
    }

    fn membership(&self) -> Option<&Membership> {
        match self {
            Self::Local(_) => None,
            Self::Cluster(cluster) => Some(&cluster.membership),
        }
    }
}

/// Reads.
impl Broker {
    /// Logs, committed offsets and transactions, as far as this broker has applied the journal.
    pub fn engine(&self) -> &Engine {
        self.journal.engine()
    }

    /// The image of [`engine`](Self::engine). It may not be durable yet, so a
    /// [`read_local`](handle::BrokerHandle::read_local) must not reveal it to a client.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// The group coordinator.
    pub fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// The parked fetches.
    pub fn delayed_fetches(&self) -> RefMut<'_, DelayedFetches> {
        self.delayed_fetches.borrow_mut()
    }

    /// The data directory; empty if the journal is not on a local disk.
    pub fn data_dir(&self) -> &Path {
        &self.options.data_dir
    }

    /// The time at startup plus the monotonic time since, so that a clock jump expires nothing.
    pub fn now(&self) -> Now {
        self.now
    }

    /// The wall clock, in milliseconds since 1970. It may jump in either direction.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// The other brokers; `None` for a standalone broker. Not for request handlers, which must not
    /// depend on the storage mode.
    pub fn membership(&self) -> Option<&Membership> {
        self.journal.membership()
    }

    /// The id of this process, by which shards are owned and brokers address each other.
    pub fn instance_id(&self) -> i32 {
        self.membership().map_or(Node::ONLY_ID, Membership::instance_id)
    }

    /// The id by which clients know this broker. It survives a restart.
    pub fn node_id(&self) -> i32 {
        self.membership().map_or(Node::ONLY_ID, Membership::node_id)
    }

    /// The live brokers, this one first, at their advertised addresses for the client's listener.
    pub fn nodes(&self, client: &Client) -> Vec<Node> {
        match self.membership() {
            Some(membership) => membership.live(self.now, client.listener),
            None => vec![client.broker.clone()],
        }
    }

    /// Whether this broker is advertised as a partition's leader. Any broker serves any partition;
    /// the leader compacts it and reports its size.
    pub fn leads(&self, topic: &Topic, partition: i32) -> bool {
        self.membership().is_none_or(|membership| membership.leads(topic.id, partition, self.now))
    }

    /// The load of the shard of a group or a transactional id, if this broker coordinates it.
    pub fn coordinated(&self, name: &str) -> Option<LoadedShard> {
        self.coordinator.loaded(Shard::of(name))
    }

    /// Whether this broker runs the background maintenance that a cluster needs only once.
    pub fn runs_maintenance(&self) -> bool {
        self.coordinator.loaded(Shard::FIRST).is_some()
    }

    /// The coordinator of a shard, at its advertised address; `None` if it has no live owner.
    pub fn coordinator_node(&self, client: &Client, shard: Shard) -> Option<Node> {
        let Some(membership) = self.membership() else { return Some(client.broker.clone()) };
        membership.node(self.image.shard_owner(shard).broker?, self.now, client.listener)
    }

    /// Whether every shard is loaded here or owned by another live broker. If not, listing the
    /// groups of all brokers would miss some.
    pub fn has_all_coordinators(&self) -> bool {
        let is_live_peer = |id| {
            id != self.instance_id()
                && self.membership().is_some_and(|it| it.is_alive(id, self.now))
        };
        Shard::all().all(|shard| {
            self.coordinator.loaded(shard).is_some()
                || self.image.shard_owner(shard).broker.is_some_and(is_live_peer)
        })
    }
}

/// State transitions, for the event loops and the handle.
impl Broker {
    /// The only way to write. The batch takes its place in the journal's order now.
    fn propose(&mut self, batch: &WriteBatch, proposer: Proposer) {
        let written = match &mut self.journal {
            _ if batch.is_empty() => Ok(Vec::new()),
            Journal::Local(engine) => engine.write(batch),
            Journal::Cluster(cluster) => match cluster.journal.propose(batch) {
                Ok(token) => return cluster.track(token, proposer, self.now),
                Err(rejected) => Err(rejected),
            },
        };
        let result = written.map_err(WriteError::Rejected).and_then(unless_conflict);
        if result.is_ok() {
            self.update_image(batch.registers());
        }
        self.complete(proposer, result);
    }

    /// Delivers the final result of a proposal. The image is up to date.
    fn complete(&mut self, proposer: Proposer, result: WriteResult) {
        match (proposer, result) {
            (Proposer::Task(reply), result) => self.replies.push(Box::new(move || reply(result))),
            (Proposer::Coordinator(shard), Err(WriteError::Rejected(error))) => {
                tracing::warn!(shard = shard.index(), %error, "group metadata write rejected");
                self.coordinator.rejected(shard);
                self.reconcile_shards();
            }
            (Proposer::Coordinator(shard), result) => {
                self.coordinator.decided(shard, result.is_ok());
            }
            (Proposer::Maintenance | Proposer::Detached, Err(WriteError::Rejected(error))) => {
                tracing::warn!(%error, "background write rejected");
            }
            (Proposer::Maintenance | Proposer::Detached, _) => {}
        }
    }

    /// Brings the image up to date with registers that the engine has just changed.
    fn update_image<'a>(&mut self, registers: impl Iterator<Item = &'a str>) {
        for register in registers {
            let name = register.strip_prefix(TOPIC_PREFIX);
            let topic = name.and_then(|name| self.image.topic(name));
            let previous = topic.map(|topic| (topic.id, Arc::clone(&topic.logs)));
            let updated = MetadataImage::update(&mut self.image, self.journal.engine(), register);
            self.failure = self.failure.take().or(updated.err());
            if let Some((id, logs)) = previous
                && self.image.topic_by_id(id).is_none()
            {
                logs.iter().for_each(|log| self.delayed_fetches.get_mut().log_removed(log));
            }
        }
    }

    /// Loads the shards that this broker owns according to the image, and unloads all others.
    fn reconcile_shards(&mut self) {
        let owns = |owner: ShardOwner| match &self.journal {
            Journal::Local(_) => true,
            Journal::Cluster(cluster) => cluster.coordinates(owner),
        };
        let loaded = self.coordinator.reconcile(self.journal.engine(), &self.image, owns, self.now);
        self.failure = self.failure.take().or(loaded.err());
    }

    /// The writes that a journal needs before any request is served. None once it has them all.
    fn bootstrap_writes(&self) -> Vec<WriteBatch> {
        let mut batches = Vec::new();
        if self.image.cluster_id().is_none() {
            let mut batch = WriteBatch::default();
            batch.require(CLUSTER_ID, 0);
            batch.push(&set(CLUSTER_ID, Uuid::new_v4().simple().to_string().as_bytes()));
            batch.push(&set(CLUSTER_VERSION, SUPPORTED_CLUSTER_VERSION.to_string().as_bytes()));
            batch.push(&set(USERS_SECRET, &handshake::random()));
            batches.push(batch);
        }
        if self.options.enforce_acls && !self.image.acls().are_enforced() {
            batches.push(set(ACLS, b"").into());
        }
        batches
    }

    /// Advances the clock, which expires group sessions and completes rebalances.
    fn set_time(&mut self, now: Now) {
        self.clock_ms = now.time_ms;
        let passed_ms = now.elapsed_ms.saturating_sub(self.now.elapsed_ms);
        self.now = Now { time_ms: self.now.time_ms + passed_ms, ..now };
        match &mut self.journal {
            Journal::Local(engine) => engine.set_time(self.now),
            Journal::Cluster(cluster) => cluster.journal.set_time(self.now),
        }
        self.coordinator.groups_mut().tick(&self.image, self.now);
        for (shard, batch) in self.coordinator.take_writes(self.journal.engine()) {
            self.propose(&batch, Proposer::Coordinator(shard));
        }
    }

    /// Whether the broker may go on.
    fn check(&self) -> Result<(), UnreadableRegister> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn local_engine(&mut self) -> &mut Engine {
        let Journal::Local(engine) = &mut self.journal else { unreachable!("it is standalone") };
        engine
    }
}

/// The outcomes of a batch, unless one of its conditions failed.
fn unless_conflict(outcomes: Vec<Outcome>) -> WriteResult {
    match outcomes.first() {
        Some(Outcome::Conflict) => Err(WriteError::Conflict),
        _ => Ok(outcomes),
    }
}

/// Drives a broker without an event loop, on a test's clock.
#[cfg(test)]
impl Broker {
    pub(crate) fn in_memory(now: Now) -> Self {
        Self::standalone(Engine::in_memory(), BrokerOptions::default(), now).unwrap()
    }

    pub(crate) fn write(&mut self, batch: &WriteBatch) {
        self.propose(batch, Proposer::Detached);
        let now = self.now;
        self.local_engine().sync(now).unwrap();
    }

    /// Creates a topic with one partition and the default configs. Returns its log's name.
    pub(crate) fn create_topic(&mut self, name: &str) -> String {
        use crate::metadata::{configs::Configs, topics};
        let (mut batch, id) = (WriteBatch::default(), Uuid::new_v4());
        topics::put(&mut batch, name, id, 1, &Configs::default());
        self.write(&batch);
        straum_engine::partition_log(id.as_u128(), 0)
    }

    pub(crate) fn advance_to(&mut self, now: Now) {
        self.set_time(now);
    }

    pub(crate) fn coordinate(&mut self, work: impl FnOnce(&mut coordination::Coordination<'_>)) {
        coordination::Coordination::run(self, work);
    }
}
