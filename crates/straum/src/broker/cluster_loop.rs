//! The event loop of a clustered broker. It alternates between jobs and responses from object
//! storage. An applied entry is durable, so after each step the image is updated and published, and
//! the replies are sent.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use crossbeam_channel::{Select, TryRecvError};
use straum_engine::{Now, Token, system};
use tokio::time::Instant;

use crate::broker::handle::{BrokerError, Mailbox};
use crate::broker::{Broker, Journal, Proposer, Reply, WriteError, send, unless_conflict};
use crate::cluster::journal::{Progress, SharedJournal};
use crate::cluster::membership::Membership;
use crate::metadata::registers::{BROKER_PREFIX, COORDINATOR_PREFIX, LINKS_SECRET};
use crate::metadata::shards::ShardOwner;

/// How long one turn runs jobs, so that a flood of requests does not delay heartbeats and timers.
const MAX_TURN: Duration = Duration::from_millis(20);

/// The interval between polls for other brokers' entries while fetches are parked, in milliseconds.
const POLL_MS: u64 = 250;

/// The same interval while no fetch is parked.
const IDLE_POLL_MS: u64 = 2_000;

/// After a pause or a write of this length, in milliseconds, missing heartbeats of other brokers
/// are not evidence that they are dead.
const MAX_PAUSE_MS: u64 = 3_000;

/// How long a read at a stale broker waits for its barrier, in milliseconds. That suffices for a
/// broker that was merely paused, whose clients then see no error.
const STALE_READ_TIMEOUT_MS: u64 = 1_000;

/// The interval between garbage collections of unreferenced objects, in milliseconds.
const GARBAGE_COLLECTION_MS: u64 = 10 * 60_000;

/// A read that runs after its barrier, or is told why it cannot.
pub(super) type Read = Box<dyn FnOnce(Result<&Broker, BrokerError>) -> Reply + Send>;

/// The part of a [`Broker`] that only a cluster has. Times are monotonic, in milliseconds.
pub(super) struct Cluster {
    pub(super) journal: SharedJournal,
    pub(super) membership: Membership,
    /// The undecided proposals.
    proposals: BTreeMap<Token, Proposer>,
    /// The last proposal of the maintenance round in flight, and when it was made.
    maintenance: Option<(Token, u64)>,
    /// The reads that wait for a barrier, and since when.
    reads: BTreeMap<Token, (u64, Read)>,
    /// Whether the broker has caught up with a bootstrapped journal. Until then it runs no jobs.
    is_ready: bool,
    is_stale: bool,
}

impl Cluster {
    pub(super) fn new(journal: SharedJournal, membership: Membership) -> Self {
        let (proposals, reads) = (BTreeMap::new(), BTreeMap::new());
        Self {
            journal,
            membership,
            proposals,
            maintenance: None,
            reads,
            is_ready: false,
            is_stale: false,
        }
    }

    /// Remembers who waits for a proposal.
    pub(super) fn track(&mut self, token: Token, proposer: Proposer, now: Now) {
        if matches!(proposer, Proposer::Maintenance) {
            self.maintenance = Some((token, now.elapsed_ms));
        }
        self.proposals.insert(token, proposer);
    }

    /// Runs a read once everything that is in the journal now has been applied.
    pub(super) fn after_barrier(&mut self, read: Read, now: Now) {
        self.reads.insert(self.journal.read_barrier(), (now.elapsed_ms, read));
    }

    /// Whether this broker coordinates a shard with this owner.
    pub(super) fn coordinates(&self, owner: ShardOwner) -> bool {
        !self.is_stale && owner.broker == Some(self.membership.instance_id())
    }

    /// Takes the address of a broker whose registration may not be in the journal yet.
    pub(super) fn introduce(&mut self, peer: i32, address: &[u8], now: Now) {
        match serde_json::from_slice(address) {
            Ok(address) => self.membership.introduce(peer, address, now),
            Err(error) => tracing::warn!(peer, %error, "invalid address from another broker"),
        }
        self.update_links(now);
    }

    /// Opens connections to new brokers, and closes those to brokers that are gone.
    fn update_links(&mut self, now: Now) {
        let Self { journal, membership, .. } = self;
        if !membership.is_leaving() {
            let address = membership.encoded_address();
            journal.update_links(membership.instance_id(), &address, &membership.peers(now));
        }
    }
}

/// The event loop of a clustered broker.
pub struct ClusterLoop {
    broker: Broker,
    mailbox: Mailbox,
    polled_ms: u64,
    collected_ms: u64,
}

impl ClusterLoop {
    pub(super) fn new(broker: Broker, mailbox: Mailbox) -> Self {
        let now = broker.now;
        let mut event_loop = Self { broker, mailbox, polled_ms: 0, collected_ms: 0 };
        event_loop.cluster().update_links(now); // Peers then push new entries during catch-up.
        event_loop
    }

    fn cluster(&mut self) -> &mut Cluster {
        let Journal::Cluster(it) = &mut self.broker.journal else {
            unreachable!("it is clustered")
        };
        it
    }

    pub(super) fn run(mut self) -> Result<(), String> {
        let events = self.cluster().journal.events();
        while self.turn(system::now())? {
            let (is_ready, timeout) = (self.cluster().is_ready, self.timeout());
            let mut next = Select::new();
            next.recv(&events);
            if is_ready {
                next.recv(&self.mailbox.jobs);
            }
            next.ready_timeout(timeout).ok();
        }
        Ok(())
    }

    /// Handles the pending events, timers and jobs. Returns false when all handles are dropped.
    ///
    /// # Errors
    /// Why the broker must be restarted.
    pub fn turn(&mut self, now: Now) -> Result<bool, String> {
        self.handle_events()?;
        if now.elapsed_ms >= self.broker.now.elapsed_ms + MAX_PAUSE_MS {
            self.cluster().membership.reset_timeouts(now);
        }
        // After a pause, a stale broker must stop coordinating before any session expires.
        self.detect_outage(now);
        self.broker.set_time(now);
        self.settle()?;
        let deadline = Instant::now() + MAX_TURN;
        while self.cluster().is_ready && Instant::now() < deadline {
            match self.mailbox.jobs.try_recv() {
                Ok(job) => job(&mut self.broker),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return Ok(false),
            }
            self.handle_events()?;
        }
        self.maintain();
        self.settle()?;
        Ok(true)
    }

    /// The time until the next turn is due, if no job and no event arrives.
    fn timeout(&mut self) -> Duration {
        let now_ms = system::now().elapsed_ms;
        let alarm_ms = self.broker.coordinator.groups().alarm_ms();
        let poll_ms = self.polled_ms + self.poll_interval_ms();
        let timer_ms = alarm_ms.map_or(poll_ms, |it| it.min(poll_ms)).saturating_sub(now_ms);
        let journal_ms = self.cluster().journal.timeout_ms();
        Duration::from_millis(journal_ms.map_or(timer_ms, |it| it.min(timer_ms)))
    }

    fn poll_interval_ms(&mut self) -> u64 {
        let is_idle = self.broker.delayed_fetches().is_empty() && !self.cluster().is_stale;
        if is_idle { IDLE_POLL_MS } else { POLL_MS }
    }

    fn handle_events(&mut self) -> Result<(), String> {
        self.cluster().journal.handle_events();
        self.settle()
    }

    /// Derives everything that follows from the entries applied so far. It runs before every job.
    fn settle(&mut self) -> Result<(), String> {
        let progress = self.cluster().journal.poll().map_err(|failure| failure.to_string())?;
        let Progress { applied, decided, barriers } = progress;
        let now = self.broker.now;
        self.broker.update_image(applied.registers.iter().map(|register| &**register));
        let changed = |prefix| applied.registers.iter().any(|it| it.starts_with(prefix));
        let cluster = self.cluster();
        for register in &applied.registers {
            cluster.membership.update(register, cluster.journal.engine(), now);
        }
        if changed(BROKER_PREFIX) || changed(LINKS_SECRET) {
            cluster.update_links(now);
        }
        let mut affects_shards = changed(COORDINATOR_PREFIX);
        for (token, outcomes) in decided {
            let cluster = self.cluster();
            let round = cluster.maintenance.take_if(|(last, _)| *last == token);
            if round.is_some_and(|(_, since_ms)| now.elapsed_ms >= since_ms + MAX_PAUSE_MS) {
                cluster.membership.reset_timeouts(now);
            }
            let Some(proposer) = cluster.proposals.remove(&token) else { continue };
            affects_shards |= matches!(proposer, Proposer::Coordinator(_));
            self.broker.complete(proposer, unless_conflict(outcomes));
        }
        if affects_shards {
            self.broker.reconcile_shards();
        }
        for token in barriers {
            let Some((_, read)) = self.cluster().reads.remove(&token) else { continue };
            let reply = read(Ok(&self.broker));
            self.broker.replies.push(reply);
        }
        if self.cluster().is_stale && !self.cluster().journal.is_stale() {
            self.set_stale(false);
        }
        if !self.cluster().is_ready && self.cluster().journal.is_ready() {
            self.cluster().is_ready = self.broker.bootstrap_writes().is_empty();
        }
        self.broker.check().map_err(|failure| failure.to_string())?;
        if self.cluster().is_ready {
            let fresh_until = Some(self.cluster().journal.fresh_until());
            self.mailbox.publish(&self.broker.image, fresh_until);
            send(mem::take(&mut self.broker.replies));
        }
        // The engine does not report by how much a log grew, so its fetches plan again.
        let grown = applied.logs.iter().map(|log| (&**log, u64::MAX));
        self.broker.delayed_fetches.get_mut().wake(grown);
        Ok(())
    }

    /// Fails whatever waits for a journal that does not respond. No proposal is withdrawn, since
    /// those behind it would then be applied out of order.
    fn detect_outage(&mut self, now: Now) {
        if !self.cluster().is_stale && self.cluster().journal.is_stale() {
            self.set_stale(true);
        }
        let Broker { journal: Journal::Cluster(cluster), coordinator, replies, .. } =
            &mut self.broker
        else {
            unreachable!("it is clustered")
        };
        if cluster.journal.is_unavailable() {
            for proposer in cluster.proposals.values_mut() {
                match mem::replace(proposer, Proposer::Detached) {
                    Proposer::Task(reply) => {
                        replies.push(Box::new(|| reply(Err(WriteError::Unavailable))));
                    }
                    Proposer::Coordinator(shard) => {
                        coordinator.unload(shard);
                        *proposer = Proposer::Coordinator(shard); // The reload waits for it.
                    }
                    Proposer::Maintenance | Proposer::Detached => {}
                }
            }
            cluster.proposals.retain(|_, proposer| !matches!(proposer, Proposer::Detached));
        }
        while cluster.is_stale
            && let Some(oldest) = cluster.reads.first_entry()
            && now.elapsed_ms >= oldest.get().0 + STALE_READ_TIMEOUT_MS
        {
            cluster.journal.cancel_barrier(*oldest.key());
            replies.push(oldest.remove().1(Err(BrokerError::Unavailable)));
        }
    }

    /// A stale broker coordinates nothing. On recovery it reloads its shards, so sessions restart.
    fn set_stale(&mut self, is_stale: bool) {
        let now = self.broker.now;
        self.cluster().is_stale = is_stale;
        self.broker.reconcile_shards();
        if is_stale {
            tracing::warn!("cannot confirm the end of the journal; rejecting client requests");
            self.broker.delayed_fetches.get_mut().wake_all();
        } else {
            tracing::info!("caught up with the journal; serving client requests");
            self.cluster().membership.reset_timeouts(now);
        }
    }

    /// Polls for new entries, writes heartbeats, moves shards, and maintains the bucket.
    fn maintain(&mut self) {
        let now = self.broker.now;
        if now.elapsed_ms >= self.polled_ms + self.poll_interval_ms() {
            self.polled_ms = now.elapsed_ms;
            self.cluster().journal.refresh();
            self.cluster().update_links(now);
            self.broker.delayed_fetches.get_mut().forget_ended();
        }
        let mut batches = self.broker.bootstrap_writes();
        let Broker { journal: Journal::Cluster(cluster), coordinator, image, .. } =
            &mut self.broker
        else {
            unreachable!("it is clustered")
        };
        let Cluster { journal, membership, maintenance, .. } = &mut **cluster;
        if journal.is_ready() && !journal.is_unavailable() && maintenance.is_none() {
            batches.extend(membership.heartbeat(now));
            batches.extend(membership.move_shards(image, coordinator.groups(), now));
            let is_due = !batches.is_empty();
            for batch in batches {
                self.broker.propose(&batch, Proposer::Maintenance);
            }
            if is_due && self.cluster().maintenance.is_none() {
                self.cluster().membership.retry_heartbeat();
            }
        }
        if !self.broker.runs_maintenance() {
            return;
        }
        if now.elapsed_ms < self.collected_ms + GARBAGE_COLLECTION_MS {
            self.cluster().journal.rewrite_segments();
        } else if !self.cluster().journal.is_rewriting() {
            // The segment that a rewrite is uploading is not referenced yet.
            self.collected_ms = now.elapsed_ms;
            self.cluster().journal.collect_garbage();
        }
    }
}
