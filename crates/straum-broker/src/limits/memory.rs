//! The memory budget for connections, requests and responses.
//!
//! A request reserves memory before it uses it, and waits if there is too little. It may need more
//! later, as for decompression. Four rules keep requests from blocking each other:
//!
//! - **Headroom.** A reservation must leave memory free, and the more its client and its connection
//!   hold, the more it must leave (the dynamic thresholds of Choudhury and Hahne, 1998). The
//!   heaviest client therefore waits first, and light ones still find memory.
//! - **Admission.** A request is received only if one of those in progress could still grow, were
//!   all the others to keep what they were received with (as in Dijkstra's banker's algorithm).
//!   Decoding a large request likewise leaves room for those that are already decoded.
//! - **Aging.** Many light clients leave no headroom. Memory is therefore set aside for the oldest
//!   request of a light client, if the requests in progress will release enough.
//! - **Eviction.** While a request waits, a connection that holds memory at its client's pace is
//!   closed if it has stalled, or if it is much heavier than the one that waits. A long poll is
//!   ended instead. Light connections are also closed if together they fill most of the budget.
//!
//! Heartbeats must get through regardless, so a connection's requests are exempt from admission
//! while they take no more memory than the connection itself. The connection limit leaves room for
//! that. If one client has nearly all the memory, the requests of the others are exempt too.
//!
//! Reservations are estimates. In case one is too low, memory counts as free only if the heap has
//! room for it, too: see [`MemoryBudget::limit_heap`]. If the heap overflows nonetheless, the
//! broker [sheds load](MemoryBudget::shed_load).
//!
//! A client is a principal on a host.

#[cfg(test)]
mod simulation;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// The memory of an idle plaintext connection, in bytes.
pub const CONNECTION_BYTES: usize = 7 * 1024;

/// The memory of an idle TLS connection, in bytes.
pub const TLS_CONNECTION_BYTES: usize = 16 * 1024;

/// The memory charged for a blocking thread that reads from storage, with its buffers, in bytes.
/// The budget thereby also limits the number of such threads.
pub const READ_THREAD_BYTES: usize = 1024 * 1024;

/// A connection that holds less than this, in bytes, may keep it during a long poll or while idle.
const SMALL_BYTES: usize = 16 * 1024;

/// A connection has stalled if it transfers less than [`PROGRESS_BYTES`] in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_BYTES: usize = 64 * 1024;

/// The same timeout for a connection of a client that is much heavier than the one that waits.
const HEAVY_CLIENT_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a request waits before much heavier connections are closed, whatever they are doing.
const BUSY_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest and the longest interval at which a waiting request looks for memory to reclaim.
const MIN_RECLAIM_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RECLAIM_INTERVAL: Duration = Duration::from_millis(320);

/// After this time, a waiting request may use most of the headroom, if no other one is doing so.
/// Otherwise small requests could starve a large one, and requests that all need more memory could
/// wait for each other.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(100);

/// After this time, a waiting request may get the [`Claim`].
const AGING_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a request that waits to grow keeps new requests out. Those in progress have ended by
/// then, so what is left, such as the long polls of idle consumers, may never leave it enough.
const PRIORITY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request waits to grow before it fails: the clients' default `request.timeout.ms`.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(30);

/// When the heap is full, requests count as up to this many times their reservations. Without a
/// bound, a heap that something else has filled would stop all requests.
const MAX_UNDERESTIMATE: usize = 16;

/// The time between two calls of [`MemoryBudget::shed_load`].
pub const HEAP_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// The maximum number of busy connections that load shedding leaves open.
const SPARED_CONNECTIONS: usize = 64;

/// The reason why a request cannot have more memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// It needs more than `MemoryBudget::max_request_bytes`.
    #[error(
        "the request needs more than {0} bytes of memory: send smaller requests, or raise the broker's --memory"
    )]
    TooLarge(usize),
    /// It would have to wait, and those that wait already have too much [`PinnedMemory`].
    #[error("too many requests are waiting for memory while the metadata changes")]
    TooMuchPinned,
    /// It has waited for 30 seconds.
    #[error("the request timed out waiting for {0} bytes of memory: raise the broker's --memory")]
    TimedOut(usize),
}

/// Counts memory that waiting requests keep alive, but have not reserved. The budget uses one for
/// replaced metadata: a request does not know what will be replaced while it waits.
#[derive(Clone, Debug, Default)]
pub struct PinnedMemory(Arc<AtomicUsize>);

/// A guard that counts as [`PinnedMemory`] until it is dropped.
#[derive(Debug)]
pub struct PinGuard(PinnedMemory, usize);

impl PinnedMemory {
    /// Counts `bytes` until the guard is dropped.
    pub fn track(&self, bytes: usize) -> PinGuard {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        PinGuard(self.clone(), bytes)
    }

    /// Returns the total of the live guards, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// The memory that all clients of a broker share.
#[derive(Debug)]
pub struct MemoryBudget {
    capacity_bytes: usize,
    ledger: Mutex<Ledger>,
    pinned: PinnedMemory,
}

/// A snapshot of a [`MemoryBudget`], for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The reserved memory, in bytes.
    pub used_bytes: usize,
    /// The number of requests that wait for memory.
    pub(crate) waiting_requests: usize,
    /// The number of connections that have been evicted.
    pub evictions: u64,
    /// The allocated memory of the whole process, in bytes, or 0 if it is not measured.
    pub(crate) heap_bytes: usize,
}

#[derive(Debug)]
struct Ledger {
    capacity_bytes: usize,
    used_bytes: usize,
    /// The part of `used_bytes` that connections take by themselves.
    idle_bytes: usize,
    /// The part of `used_bytes` that was reserved to receive requests.
    received_bytes: usize,
    /// The part of `used_bytes` that belongs to sessions, plus up to [`SMALL_BYTES`] for each
    /// request that waits for records or a rebalance.
    parked_bytes: usize,
    heap_bytes: fn() -> usize,
    max_heap_bytes: usize,
    /// The smallest size of the heap since load was last shed.
    low_heap_bytes: usize,
    /// The same for the [`PinnedMemory`].
    low_pinned_bytes: usize,
    clients: Slab<ClientEntry>,
    client_ids: HashMap<String, usize>,
    /// The client that had the most memory when memory was last reclaimed. It may be gone.
    heaviest_client: Option<usize>,
    connections: Slab<ConnectionEntry>,
    /// Each has a sender that is dropped when its memory is reserved.
    waiters: BTreeMap<WaiterKey, (Waiter, oneshot::Sender<()>)>,
    /// The most that a request in progress has waited for, decaying once it has been served. The
    /// next requests are likely to need as much.
    awaited_bytes: usize,
    /// Until then, requests that wait for over an eighth of the budget do not keep new ones out.
    priority_resumes_at: Instant,
    last_ticket: u64,
    /// Whether the next waiter is taken from the end of its queue. Taking turns keeps a new request
    /// from waiting until a whole queue of stalling ones has been evicted.
    serves_newest: bool,
    /// The connection that was last served from the headroom, until it releases memory or idles.
    overdrawn: Option<usize>,
    overdrawn_at: Instant,
    claim: Option<Claim>,
    claims_resume_at: Instant,
    reclaimed_at: Instant,
    evictions: u64,
}

#[derive(Debug)]
struct ClientEntry {
    name: String,
    /// Includes the idle memory of its connections.
    bytes: usize,
}

#[derive(Debug)]
struct ConnectionEntry {
    client: usize,
    idle_bytes: usize,
    /// The memory of its requests and sessions.
    bytes: usize,
    session_bytes: usize,
    /// The [`Blocked`] guards of its reader and its writer.
    blocked: Slab<BlockedEntry>,
    signals: Arc<Signals>,
    is_evicted: bool,
}

#[derive(Debug, Default)]
struct Signals {
    evicted: Notify,
    interrupted: Notify,
}

/// What a connection waits for while it holds memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockedOn {
    /// The client, to send the rest of a request or to read a response.
    Transfer,
    /// Records, for as long as the client asked. See [`Account::interrupted`].
    LongPoll,
    /// Something else that a client can delay at will: a rebalance, or its next request.
    Client,
    /// More memory.
    Memory,
    /// Anything else, such as storage or another request. This is the last resort for eviction.
    Broker,
}

#[derive(Clone, Copy, Debug)]
struct BlockedEntry {
    on: BlockedOn,
    since: Instant,
    progress_at: Instant,
}

/// What a reservation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// Continuing a request, which then releases what it holds.
    Continue,
    /// Decoding a request, which then needs more.
    Decode,
    /// Receiving a new request.
    Receive,
}

impl Purpose {
    /// Returns whether the request has been received, and so holds memory while it waits.
    fn is_in_progress(self) -> bool {
        self != Self::Receive
    }
}

/// Each client has a queue for each purpose, with smaller requests first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterKey {
    client: usize,
    purpose: Purpose,
    size_class: u32,
    ticket: u64,
}

impl WaiterKey {
    fn shares_queue_with(&self, other: &Self) -> bool {
        (self.client, self.purpose) == (other.client, other.purpose)
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    connection: usize,
    bytes: usize,
    since: Instant,
}

/// Sets memory aside for a waiter, which a stream of smaller requests would otherwise starve.
#[derive(Clone, Copy, Debug)]
struct Claim {
    key: WaiterKey,
    since: Instant,
    /// Connections with less memory than this ignore the claim: they are not what fills the budget.
    min_bytes: usize,
}

/// The first waiter of a queue.
struct QueueHead {
    key: WaiterKey,
    waiter: Waiter,
    is_alone: bool,
}

impl MemoryBudget {
    /// Creates a budget of `capacity_bytes`.
    pub(crate) fn new(capacity_bytes: usize, pinned: PinnedMemory) -> Arc<Self> {
        let ledger = Ledger {
            capacity_bytes,
            used_bytes: 0,
            idle_bytes: 0,
            received_bytes: 0,
            parked_bytes: 0,
            heap_bytes: || 0,
            max_heap_bytes: usize::MAX,
            low_heap_bytes: usize::MAX,
            low_pinned_bytes: 0,
            clients: Slab::new(),
            client_ids: HashMap::new(),
            heaviest_client: None,
            connections: Slab::new(),
            waiters: BTreeMap::new(),
            awaited_bytes: 0,
            priority_resumes_at: Instant::now(),
            last_ticket: 0,
            serves_newest: false,
            overdrawn: None,
            overdrawn_at: Instant::now(),
            claim: None,
            claims_resume_at: Instant::now(),
            reclaimed_at: Instant::now(),
            evictions: 0,
        };
        Arc::new(Self { capacity_bytes, ledger: Mutex::new(ledger), pinned })
    }

    /// Makes memory scarce as `heap_bytes`, the allocated memory of the process, nears `max_bytes`,
    /// whatever has been reserved. Requests then wait, shrink and are evicted as usual.
    pub fn limit_heap(&self, heap_bytes: fn() -> usize, max_bytes: usize) {
        let mut ledger = self.lock();
        (ledger.heap_bytes, ledger.max_heap_bytes) = (heap_bytes, max_bytes);
    }

    /// Evicts all but the lightest busy connections if the heap is an eighth over its limit, and
    /// those too at a fifth. Admission cannot prevent that if many requests allocate far more than
    /// they have reserved.
    ///
    /// Evicts all of them if the [`PinnedMemory`] exceeds the budget's size. Any request may hold
    /// replaced metadata while it waits for the broker's thread or for storage, however light it is.
    pub fn shed_load(&self) {
        let mut ledger = self.lock();
        let pinned_bytes = self.pinned.bytes();
        ledger.low_pinned_bytes = pinned_bytes.min(ledger.low_pinned_bytes);
        if pinned_bytes > self.capacity_bytes.max(ledger.low_pinned_bytes + self.capacity_bytes / 4)
        {
            ledger.low_pinned_bytes = pinned_bytes;
            let busy = ledger.connections.iter().filter(|(_, it)| it.bytes > it.session_bytes);
            let ids: Vec<_> = busy.map(|(id, _)| id).collect();
            for id in ids {
                ledger.evict(id);
            }
        }
        let (bytes, max_bytes) = ((ledger.heap_bytes)(), ledger.max_heap_bytes);
        ledger.low_heap_bytes = bytes.min(ledger.low_heap_bytes);
        // If something else has filled the heap, only further growth is a reason to try again.
        let has_grown = bytes - ledger.low_heap_bytes > max_bytes / 16;
        if has_grown && bytes.saturating_sub(max_bytes) > max_bytes / 8 {
            ledger.low_heap_bytes = bytes;
            let busy = ledger.connections.iter().filter(|(_, it)| it.bytes > 0);
            let mut ids: Vec<_> = busy.map(|(id, _)| id).collect();
            ids.sort_by_key(|id| ledger.weights(*id));
            // A reservation can be wrong, so the lightest connections may be the cause.
            let may_spare = bytes - max_bytes <= max_bytes / 5;
            let spared = if may_spare { SPARED_CONNECTIONS.min(ids.len().div_ceil(2)) } else { 0 };
            ids.into_iter().skip(spared).for_each(|id| ledger.evict(id));
        }
    }

    /// Returns how many idle connections of `connection_bytes` each a budget has room for, beside
    /// either the largest request or a small one from each of them.
    pub fn max_connections(capacity_bytes: usize, connection_bytes: usize) -> usize {
        capacity_bytes / 5 * 2 / connection_bytes
    }

    /// Returns the size of the budget, in bytes.
    pub fn capacity_bytes(&self) -> usize {
        self.capacity_bytes
    }

    /// Returns the most memory that one request can reserve, in bytes.
    pub(crate) fn max_request_bytes(&self) -> usize {
        self.capacity_bytes / 2
    }

    /// Returns the size of the largest request frame, in bytes.
    pub fn max_frame_bytes(&self) -> usize {
        self.capacity_bytes / 6
    }

    /// Checks that another request may wait while it holds the current metadata.
    ///
    /// # Errors
    /// Fails while earlier ones have pinned over a quarter of the budget's size.
    pub fn check_may_wait(&self) -> Result<(), ReserveError> {
        let has_room = self.pinned.bytes() <= self.capacity_bytes / 4;
        has_room.then_some(()).ok_or(ReserveError::TooMuchPinned)
    }

    /// Like [`check_may_wait`](Self::check_may_wait), with twice the limit.
    pub(crate) fn may_wait_with_priority(&self) -> bool {
        self.pinned.bytes() <= self.capacity_bytes / 2
    }

    /// Returns whether any request is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        !self.lock().waiters.is_empty()
    }

    /// Returns the current usage.
    pub fn usage(&self) -> MemoryUsage {
        let ledger = self.lock();
        MemoryUsage {
            used_bytes: ledger.used_bytes,
            waiting_requests: ledger.waiters.len(),
            evictions: ledger.evictions,
            heap_bytes: (ledger.heap_bytes)(),
        }
    }

    /// Opens the account of a connection that takes `idle_bytes` by itself. Connections with the
    /// same `client` are weighed together.
    ///
    /// # Panics
    /// Panics if `idle_bytes` is 0.
    pub fn open_account(self: &Arc<Self>, client: String, idle_bytes: usize) -> Arc<Account> {
        let (mut ledger, signals) = (self.lock(), Arc::<Signals>::default());
        assert!(idle_bytes > 0, "a client exists for as long as it has memory");
        let client = ledger.add_to_client(client, idle_bytes);
        ledger.used_bytes += idle_bytes;
        ledger.idle_bytes += idle_bytes;
        let id = ledger.connections.insert(ConnectionEntry {
            client,
            idle_bytes,
            bytes: 0,
            session_bytes: 0,
            blocked: Slab::new(),
            signals: Arc::clone(&signals),
            is_evicted: false,
        });
        Arc::new(Account { budget: Arc::clone(self), id, signals, growth_turns: ().into() })
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ledger {
    fn add_to_client(&mut self, name: String, bytes: usize) -> usize {
        let new = |name: &String| self.clients.insert(ClientEntry { name: name.clone(), bytes: 0 });
        let id = *self.client_ids.entry(name).or_insert_with_key(new);
        self.clients[id].bytes += bytes;
        id
    }

    fn remove_from_client(&mut self, id: usize, bytes: usize) {
        self.clients[id].bytes -= bytes;
        if self.clients[id].bytes == 0 {
            self.client_ids.remove(&self.clients.remove(id).name);
        }
    }

    /// Returns the memory that is not reserved, but that a connection cannot have because the heap
    /// is near its limit. It is attributed to the requests of the other connections, except for
    /// [parked](Self::parked_bytes) ones, which allocate nothing while they wait.
    fn unreserved_bytes(&self, connection: usize) -> usize {
        let room_bytes = self.max_heap_bytes.saturating_sub((self.heap_bytes)());
        let others_bytes = self.used_bytes - self.idle_bytes - self.connections[connection].bytes;
        let lacking_bytes =
            self.capacity_bytes.saturating_sub(self.used_bytes).saturating_sub(room_bytes);
        lacking_bytes.min(others_bytes.saturating_sub(self.parked_bytes) * (MAX_UNDERESTIMATE - 1))
    }

    fn free_bytes(&self, connection: usize) -> usize {
        self.capacity_bytes.saturating_sub(self.used_bytes + self.unreserved_bytes(connection))
    }

    /// Returns the memory that a connection's client and the connection itself hold.
    fn weights(&self, connection: usize) -> (usize, usize) {
        let connection = &self.connections[connection];
        (self.clients[connection.client].bytes, connection.bytes)
    }

    /// Returns the memory of all clients but the heaviest, if a connection is one of theirs.
    fn bystander_bytes(&self, connection: usize) -> Option<usize> {
        let other = self.heaviest_client.filter(|id| *id != self.connections[connection].client)?;
        Some(self.used_bytes - self.clients.get(other)?.bytes)
    }

    fn fits(&self, connection: usize, purpose: Purpose, bytes: usize) -> bool {
        let claimed_bytes = self.claimed_bytes(connection, purpose, bytes).unwrap_or(0);
        let required_bytes = self.required_bytes(connection, purpose, bytes);
        required_bytes.max(claimed_bytes + bytes) <= self.capacity_bytes
    }

    /// Returns the capacity that the [`Claim`] requires, if a reservation has to respect it.
    fn claimed_bytes(&self, connection: usize, purpose: Purpose, bytes: usize) -> Option<usize> {
        let Claim { key, min_bytes, .. } = self.claim?;
        let ((claimant, _), held_bytes) =
            (self.waiters.get(&key)?, self.connections[connection].bytes);
        let must_finish = purpose.is_in_progress() && held_bytes >= min_bytes;
        (connection != claimant.connection && held_bytes + bytes >= min_bytes && !must_finish)
            .then(|| self.required_bytes(claimant.connection, key.purpose, claimant.bytes))
    }

    /// Returns the smallest capacity with which `bytes` could be reserved now.
    fn required_bytes(&self, connection: usize, purpose: Purpose, bytes: usize) -> usize {
        let (client_bytes, connection_bytes) = self.weights(connection);
        let (client_bytes, connection_bytes) = (client_bytes + bytes, connection_bytes + bytes);
        let unit = self.capacity_bytes / 16;
        let used_bytes = self.used_bytes + self.unreserved_bytes(connection);
        let unavailable_bytes = if connection_bytes <= self.connections[connection].idle_bytes {
            // Opening a connection never waits, so idle ones may have filled the headroom.
            self.used_bytes - self.idle_bytes + client_bytes.min(2 * unit)
        } else if self.bystander_bytes(connection).is_some_and(|held| held + bytes <= unit) {
            used_bytes - self.idle_bytes
        } else if purpose.is_in_progress() {
            // Many light clients must not all decode, and then have nothing left to finish with.
            let least_bytes =
                if purpose == Purpose::Decode { self.clients.len().min(64) * bytes } else { 0 };
            used_bytes
                + client_bytes.max(least_bytes).min(2 * unit)
                + (connection_bytes / 2).min(unit)
        } else {
            // What a request may grow by, and some of the headroom that it then needs.
            let growth_bytes = self.awaited_bytes.max(2 * unit) + 2 * unit;
            // The limit keeps one client's huge requests from closing admission for all others.
            let set_aside_bytes = (self.idle_bytes + growth_bytes).min(14 * unit);
            let headroom_bytes = client_bytes.min(3 * unit) + connection_bytes.min(2 * unit);
            used_bytes.max(self.received_bytes + set_aside_bytes) + headroom_bytes
        };
        unavailable_bytes + bytes
    }

    fn try_charge(&mut self, connection: usize, purpose: Purpose, bytes: usize) -> bool {
        let fits = self.fits(connection, purpose, bytes);
        if fits {
            self.charge(connection, purpose, bytes);
        }
        fits
    }

    fn charge(&mut self, connection: usize, purpose: Purpose, bytes: usize) {
        let connection = &mut self.connections[connection];
        if purpose == Purpose::Receive {
            self.received_bytes += bytes;
        }
        connection.bytes += bytes;
        self.clients[connection.client].bytes += bytes;
        self.used_bytes += bytes;
    }

    fn release(&mut self, id: usize, bytes: usize, received_bytes: usize) {
        let connection = &mut self.connections[id];
        connection.bytes -= bytes;
        self.received_bytes -= received_bytes;
        self.clients[connection.client].bytes -= bytes;
        self.used_bytes -= bytes;
        self.overdrawn.take_if(|overdrawn| *overdrawn == id);
        self.serve_waiters();
    }

    /// Returns the first waiter of each queue, lightest client first, then by age.
    fn queue_heads(&self) -> Vec<QueueHead> {
        let (mut heads, mut rest) = (Vec::new(), self.waiters.range(..).peekable());
        while let Some((&key, &(waiter, _))) = rest.next() {
            let is_alone = rest.peek().is_none_or(|(next, _)| !next.shares_queue_with(&key));
            if !is_alone {
                rest = self.waiters.range(WaiterKey { size_class: u32::MAX, ..key }..).peekable();
            }
            heads.push(QueueHead { key, waiter, is_alone });
        }
        let by_age = |ticket: u64| if self.serves_newest { !ticket } else { ticket };
        heads.sort_by_cached_key(|it| (self.clients[it.key.client].bytes, by_age(it.key.ticket)));
        heads
    }

    /// Runs on every release, when thousands of clients may each have one request waiting. Those
    /// must not cost a search each.
    fn serve_waiters(&mut self) {
        if self.waiters.is_empty() {
            return;
        }
        let now = Instant::now();
        for QueueHead { key: head, waiter, is_alone } in self.queue_heads() {
            let may_overdraw = |ledger: &Self, waiter: &Waiter| {
                head.purpose.is_in_progress() && ledger.may_overdraw(waiter, head.purpose, now)
            };
            if is_alone
                && !self.fits(waiter.connection, head.purpose, waiter.bytes)
                && !may_overdraw(self, &waiter)
            {
                continue;
            }
            while let Some((&oldest, &(oldest_waiter, _))) = self.waiters.range(head..).next()
                && oldest.shares_queue_with(&head)
            {
                let mut class =
                    self.waiters.range(oldest..WaiterKey { ticket: u64::MAX, ..oldest });
                let newest = class.next_back().filter(|_| self.serves_newest);
                let newest = newest.map(|(key, (waiter, _))| (*key, *waiter));
                // Eviction looks only at the oldest, so that one must not wait although it fits.
                let mut candidates = newest.into_iter().chain([(oldest, oldest_waiter)]);
                let Some((key, _)) = candidates
                    .find(|(_, it)| self.try_charge(it.connection, head.purpose, it.bytes))
                else {
                    if may_overdraw(self, &oldest_waiter) {
                        self.overdraw(oldest);
                    }
                    break;
                };
                self.waiters.remove(&key);
                self.serves_newest ^= true;
            }
        }
    }

    fn all_waiters(&self) -> impl Iterator<Item = (&WaiterKey, &Waiter)> {
        self.waiters.iter().map(|(key, (waiter, _))| (key, waiter))
    }

    /// Returns the waiters whose requests are in progress.
    fn stuck_waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.all_waiters().filter(|(key, _)| key.purpose.is_in_progress()).map(|(_, it)| it)
    }

    /// Returns whether a request that waits to grow keeps new requests out.
    fn has_priority(&self, waiter: &Waiter, now: Instant) -> bool {
        now < waiter.since + PRIORITY_TIMEOUT
            && (now >= self.priority_resumes_at || waiter.bytes <= self.capacity_bytes / 8)
    }

    fn may_overdraw(&self, waiter: &Waiter, purpose: Purpose, now: Instant) -> bool {
        self.overdrawn.is_none()
            && now >= waiter.since + STARVATION_TIMEOUT
            && waiter.bytes + self.capacity_bytes / 16 <= self.free_bytes(waiter.connection)
            && self.claimed_bytes(waiter.connection, purpose, waiter.bytes).is_none()
    }

    fn overdraw(&mut self, key: WaiterKey) {
        if let Some((waiter, _)) = self.waiters.remove(&key) {
            self.charge(waiter.connection, key.purpose, waiter.bytes);
            (self.overdrawn, self.overdrawn_at) = (Some(waiter.connection), Instant::now());
        }
    }

    /// Finds memory for the waiting requests, by overdraft and by eviction.
    fn reclaim(&mut self, now: Instant) {
        if now < self.reclaimed_at + MIN_RECLAIM_INTERVAL {
            return;
        }
        self.reclaimed_at = now;
        self.heaviest_client = self.clients.iter().max_by_key(|(_, it)| it.bytes).map(|(id, _)| id);
        // Each waiter's priority expires, but a series of them could keep new requests out forever.
        if now >= self.priority_resumes_at + PRIORITY_TIMEOUT
            && self.all_waiters().any(|(_, it)| now >= it.since + PRIORITY_TIMEOUT)
        {
            (self.priority_resumes_at, self.awaited_bytes) = (now + PRIORITY_TIMEOUT, 0);
        }
        let awaited =
            self.stuck_waiters().filter(|it| self.has_priority(it, now)).map(|it| it.bytes);
        self.awaited_bytes = awaited.fold(self.awaited_bytes / 8 * 7, usize::max);
        self.claim = self.choose_claim(now);
        self.serve_waiters();
        let starving = || self.all_waiters().filter(|(_, it)| now >= it.since + STARVATION_TIMEOUT);
        // New requests would only add to the memory that those in progress are waiting for.
        let excludes_new =
            starving().any(|(key, it)| key.purpose.is_in_progress() && self.has_priority(it, now));
        let holder = self.overdrawn.and_then(|id| self.connections.get(id));
        let mut reasons = holder.iter().flat_map(|it| &it.blocked).map(|(_, it)| it.on);
        if reasons.any(|on| matches!(on, BlockedOn::LongPoll | BlockedOn::Client))
            && now >= self.overdrawn_at + STALL_TIMEOUT
            || starving().any(|(_, waiter)| Some(waiter.connection) == self.overdrawn)
        {
            self.overdrawn = None;
        }
        let candidates = self.all_waiters().filter(|(key, waiter)| {
            (key.purpose.is_in_progress() || !excludes_new)
                && self.may_overdraw(waiter, key.purpose, now)
        });
        let candidates = candidates.map(|(key, _)| *key);
        if let Some(key) = candidates.min_by_key(|key| (key.purpose, key.ticket)) {
            self.overdraw(key);
        }
        let weigh = |QueueHead { waiter, .. }: &QueueHead| {
            let (client_bytes, connection_bytes) = self.weights(waiter.connection);
            (client_bytes + waiter.bytes, connection_bytes + waiter.bytes)
        };
        let lacking = self.queue_heads().into_iter().filter(|head| self.deficit_bytes(head) > 0);
        if let Some(lightest) = lacking.min_by_key(weigh) {
            self.evict_for(&lightest, weigh(&lightest), now);
        }
        self.evict_crowd(now);
    }

    /// Limits the total of the connections that [`evict_for`](Self::evict_for) may spare one by one,
    /// once a request that would fit beside that limit has waited too long. A lower limit would let
    /// a client's idle connections, which are never evicted, crowd out everyone else's requests.
    fn evict_crowd(&mut self, now: Instant) {
        let unit = self.capacity_bytes / 16;
        if !self.all_waiters().any(|(_, it)| {
            now >= it.since + BUSY_CLIENT_TIMEOUT
                && self.weights(it.connection).1 + it.bytes <= 4 * unit
        }) {
            return;
        }
        let (mut crowd, mut crowd_bytes) = (BinaryHeap::new(), 0);
        for (id, connection) in self.connections.iter().filter(|(_, it)| !it.is_evicted) {
            let waits_for = |on| connection.blocked.iter().any(|(_, it)| it.on == on);
            crowd_bytes += connection.idle_bytes;
            if ((1..=SMALL_BYTES).contains(&connection.bytes) || waits_for(BlockedOn::Client))
                && waits_for(BlockedOn::Broker) // Other accounts have no connection to close.
                && !waits_for(BlockedOn::Memory)
            {
                crowd_bytes += connection.bytes;
                crowd.push((connection.bytes, id));
            }
        }
        while crowd_bytes > 10 * unit
            && let Some((bytes, id)) = crowd.pop()
        {
            crowd_bytes -= bytes + self.connections[id].idle_bytes;
            self.evict(id);
        }
    }

    /// Returns what a waiter would lack without the [`Claim`].
    fn deficit_bytes(&self, QueueHead { key, waiter, .. }: &QueueHead) -> usize {
        self.required_bytes(waiter.connection, key.purpose, waiter.bytes)
            .saturating_sub(self.capacity_bytes)
    }

    fn choose_claim(&mut self, now: Instant) -> Option<Claim> {
        let current = self.claim.filter(|claim| self.waiters.contains_key(&claim.key));
        if current.is_some_and(|claim| now >= claim.since + PRIORITY_TIMEOUT) {
            // What it holds back may be what it waits for.
            self.claims_resume_at = now + PRIORITY_TIMEOUT;
        }
        if now < self.claims_resume_at {
            return None;
        }
        // Heavier clients leave headroom, and can be evicted.
        let is_light = |connection| self.weights(connection).0 <= self.capacity_bytes / 8;
        let finishing = self.connections.iter().filter(|(id, connection)| {
            let mut reasons = connection.blocked.iter().map(|(_, it)| it.on);
            connection.bytes > 2 * SMALL_BYTES
                && is_light(*id)
                && reasons.all(|on| matches!(on, BlockedOn::Transfer | BlockedOn::Broker))
        });
        let (count, finishing_bytes) =
            finishing.fold((0, 0), |(count, bytes), (_, it)| (count + 1, bytes + it.bytes));
        if finishing_bytes <= self.capacity_bytes / 4 {
            return None;
        }
        let candidates = self.queue_heads().into_iter().filter(|head| {
            now >= head.waiter.since + AGING_TIMEOUT
                && is_light(head.waiter.connection)
                && self.deficit_bytes(head) <= finishing_bytes
        });
        let key = candidates.map(|head| head.key).min_by_key(|key| key.ticket)?;
        let since = current.map_or(now, |claim| claim.since);
        Some(Claim { key, since, min_bytes: finishing_bytes / count / 2 })
    }

    /// Evicts all stalled connections, and as many much heavier ones as a waiter needs.
    fn evict_for(
        &mut self,
        head: &QueueHead,
        (client_bytes, connection_bytes): (usize, usize),
        now: Instant,
    ) {
        let Waiter { connection: waiting, bytes, since } = head.waiter;
        let mut missing_bytes = self.deficit_bytes(head);
        let least_bytes = self.stuck_waiters().map(|waiter| waiter.bytes).min().unwrap_or(0);
        let stuck: HashSet<_> = self.stuck_waiters().map(|waiter| waiter.connection).collect();
        // An overdraft makes its connection the heaviest. It needs time to use it.
        let spared = self.overdrawn.filter(|_| now < self.overdrawn_at + HEAVY_CLIENT_TIMEOUT);
        let (mut candidates, mut stuck_bytes) = (Vec::new(), self.unreserved_bytes(waiting));
        for (id, connection) in &self.connections {
            stuck_bytes += connection.idle_bytes;
            if connection.is_evicted {
                missing_bytes = missing_bytes.saturating_sub(connection.bytes);
            } else if connection.bytes > 0 && !connection.blocked.is_empty() {
                candidates.extend((id != waiting && Some(id) != spared).then_some(id));
                stuck_bytes += if stuck.contains(&id) { connection.bytes } else { 0 };
            }
        }
        // What any request in progress would still lack if all those that do not wait had ended.
        let mut deadlocked_bytes =
            (stuck_bytes + least_bytes).saturating_sub(self.capacity_bytes / 16 * 15);
        candidates.sort_by_key(|id| Reverse(self.weights(*id)));
        for id in candidates {
            let weights = self.weights(id);
            let connection = &self.connections[id];
            let must_yield = |blocked: &&BlockedEntry| {
                let is_overdue = now >= blocked.since + STALL_TIMEOUT;
                let is_slow = blocked.on != BlockedOn::Memory
                    && now >= blocked.progress_at + HEAVY_CLIENT_TIMEOUT;
                let is_heavier_client =
                    weights.0 > 2 * client_bytes && (is_slow || now >= since + STALL_TIMEOUT);
                let is_heavier = is_overdue && weights.1 > 2 * connection_bytes;
                let is_at_fault = match blocked.on {
                    BlockedOn::Broker => {
                        return now >= since + BUSY_CLIENT_TIMEOUT
                            && is_heavier_client
                            && missing_bytes > 0
                            && weights.1 > SMALL_BYTES;
                    }
                    BlockedOn::Transfer => {
                        now >= blocked.progress_at + STALL_TIMEOUT
                            || is_heavier && missing_bytes > 0
                    }
                    BlockedOn::LongPoll => is_overdue && weights.1 > SMALL_BYTES,
                    BlockedOn::Client => {
                        is_overdue
                            && missing_bytes > 0
                            && weights.0 + bytes >= client_bytes
                            && weights.1 > SMALL_BYTES
                    }
                    BlockedOn::Memory => is_overdue && deadlocked_bytes > 0 && stuck.contains(&id),
                };
                is_at_fault || is_heavier_client && missing_bytes > 0
            };
            let yielding = connection.blocked.iter().map(|(_, it)| it).filter(must_yield);
            let Some(blocked) = yielding.min_by_key(|it| it.on == BlockedOn::Broker) else {
                continue;
            };
            if blocked.on == BlockedOn::LongPoll {
                connection.signals.interrupted.notify_waiters();
            } else {
                self.evict(id);
            }
            missing_bytes = missing_bytes.saturating_sub(weights.1);
            deadlocked_bytes = deadlocked_bytes.saturating_sub(weights.1);
        }
    }

    fn evict(&mut self, id: usize) {
        let connection = &mut self.connections[id];
        self.evictions += u64::from(!connection.is_evicted);
        connection.is_evicted = true;
        connection.signals.evicted.notify_one();
    }
}

/// The memory of one connection.
#[derive(Debug)]
pub struct Account {
    budget: Arc<MemoryBudget>,
    id: usize,
    signals: Arc<Signals>,
    /// Concurrent parts of a request hold this to wait for memory while they keep some. Eviction
    /// spares a waiter's own connection, so they would otherwise wait for each other.
    pub(crate) growth_turns: tokio::sync::Mutex<()>,
}

impl Account {
    /// Moves the account to another client, as after authentication.
    pub(crate) fn set_client(&self, client: String) {
        let mut ledger = self.budget.lock();
        let ConnectionEntry { client: previous, idle_bytes, bytes, .. } =
            ledger.connections[self.id];
        let client = ledger.add_to_client(client, idle_bytes + bytes);
        ledger.connections[self.id].client = client;
        ledger.remove_from_client(previous, idle_bytes + bytes);
    }

    /// Resolves when the connection must be closed, because others need its memory.
    pub(crate) async fn evicted(&self) {
        self.signals.evicted.notified().await;
    }

    /// Records that the connection has been closed because another one needs its slot.
    pub(crate) fn mark_evicted(&self) {
        self.budget.lock().connections[self.id].is_evicted = true;
    }

    /// Returns whether the connection has had to give up its memory or its slot.
    pub(crate) fn is_evicted(&self) -> bool {
        self.budget.lock().connections[self.id].is_evicted
    }

    /// Resolves when a long poll must end early, because others need its memory.
    pub(crate) async fn interrupted(&self) {
        self.signals.interrupted.notified().await;
    }

    /// Returns an empty reservation.
    pub fn empty_reservation(self: &Arc<Self>) -> Reservation {
        Reservation {
            account: Arc::clone(self),
            bytes: 0.into(),
            received_bytes: 0.into(),
            min_bytes: 0.into(),
        }
    }

    /// Reserves memory for optional work, unless memory is scarce.
    pub(crate) fn try_reserve_spare(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let reservation = self.empty_reservation();
        (bytes <= reservation.fair_share_bytes() && reservation.try_grow(bytes))
            .then_some(reservation)
    }

    /// Waits until the memory to receive a new request is reserved.
    ///
    /// # Errors
    /// Fails if no request may have that much.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<Reservation, ReserveError> {
        let reservation = self.empty_reservation();
        reservation.acquire(Purpose::Receive, bytes).await?;
        Ok(reservation)
    }

    /// Declares that the connection's memory stays in use for a time that the broker cannot bound.
    /// The connection can be evicted until the guard is dropped.
    pub(crate) fn blocked(&self, on: BlockedOn) -> Blocked<'_> {
        let now = Instant::now();
        let entry = BlockedEntry { on, since: now, progress_at: now };
        let mut ledger = self.budget.lock();
        let connection = &mut ledger.connections[self.id];
        let id = connection.blocked.insert(entry);
        let request_bytes = connection.bytes.saturating_sub(connection.session_bytes);
        let parked_bytes = if matches!(on, BlockedOn::LongPoll | BlockedOn::Client) {
            request_bytes.min(SMALL_BYTES)
        } else {
            0
        };
        ledger.parked_bytes += parked_bytes;
        Blocked { account: self, id, transferred_bytes: 0, parked_bytes }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut ledger = self.budget.lock();
        let connection = ledger.connections.remove(self.id);
        debug_assert_eq!(connection.bytes, 0, "a reservation keeps its account open");
        ledger.remove_from_client(connection.client, connection.idle_bytes);
        ledger.used_bytes -= connection.idle_bytes;
        ledger.idle_bytes -= connection.idle_bytes;
        ledger.serve_waiters();
    }
}

/// The guard of [`Account::blocked`].
#[derive(Debug)]
pub(crate) struct Blocked<'a> {
    account: &'a Account,
    id: usize,
    transferred_bytes: usize,
    parked_bytes: usize,
}

impl Blocked<'_> {
    /// Records that the client has sent or read more bytes.
    pub(crate) fn record_progress(&mut self, bytes: usize) {
        self.transferred_bytes += bytes;
        if self.transferred_bytes >= PROGRESS_BYTES {
            self.transferred_bytes = 0;
            let mut ledger = self.account.budget.lock();
            ledger.connections[self.account.id].blocked[self.id].progress_at = Instant::now();
        }
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        let mut ledger = self.account.budget.lock();
        ledger.connections[self.account.id].blocked.remove(self.id);
        ledger.parked_bytes -= self.parked_bytes;
    }
}

/// The memory of one request, which is released on drop.
#[derive(Debug)]
pub struct Reservation {
    account: Arc<Account>,
    bytes: AtomicUsize,
    /// The part of `bytes` that was reserved to receive the request.
    received_bytes: AtomicUsize,
    /// The part of `bytes` that is released only on drop.
    min_bytes: AtomicUsize,
}

impl Reservation {
    /// Returns the account of the request's connection.
    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Returns the reserved memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the most by which this reservation can ever grow, in bytes.
    pub(crate) fn max_growth_bytes(&self) -> usize {
        self.account.budget.max_request_bytes().saturating_sub(self.bytes())
    }

    /// Returns how much a request should take if any amount will do, in bytes. It approaches zero
    /// as memory becomes scarce, and does so first for the heaviest client.
    pub(crate) fn fair_share_bytes(&self) -> usize {
        let ledger = self.account.budget.lock();
        let headroom_bytes = ledger.weights(self.account.id).0.min(ledger.capacity_bytes / 16 * 5);
        let spare_bytes = ledger.free_bytes(self.account.id).saturating_sub(headroom_bytes);
        (spare_bytes / 4).min(self.max_growth_bytes())
    }

    /// Waits until `bytes` more are reserved.
    ///
    /// # Errors
    /// Fails if no request may have that much, or if it cannot wait for it.
    pub(crate) async fn grow(&self, bytes: usize) -> Result<(), ReserveError> {
        self.acquire(Purpose::Continue, bytes).await
    }

    /// Like [`grow`](Self::grow), but leaves memory for the requests that are further along. Behind
    /// others on its connection, a request leaves as much as a new one would, for five seconds.
    ///
    /// # Errors
    /// The same as [`grow`](Self::grow).
    pub(crate) async fn grow_to_decode(&self, bytes: usize) -> Result<(), ReserveError> {
        let is_behind = bytes > SMALL_BYTES / 4
            && self.account.budget.lock().weights(self.account.id).1 > self.bytes() + SMALL_BYTES;
        let total_bytes = self.bytes() + bytes;
        if is_behind {
            Box::pin(timeout(PRIORITY_TIMEOUT, self.acquire(Purpose::Receive, bytes)))
                .await
                .unwrap_or(Ok(()))?;
        }
        // It holds its frame, so it must eventually wait where deadlocks are detected.
        self.acquire(Purpose::Decode, total_bytes.saturating_sub(self.bytes())).await
    }

    /// Reserves `bytes` more if that is possible at once.
    pub(crate) fn try_grow(&self, bytes: usize) -> bool {
        self.try_acquire(Purpose::Continue, bytes)
    }

    /// Sets the reservation to the memory that is in use. It never waits, so it may overdraw the
    /// budget.
    pub fn resize(&self, bytes: usize) {
        let bytes = bytes.max(self.min_bytes.load(Ordering::Relaxed));
        self.settle(self.bytes.swap(bytes, Ordering::Relaxed), bytes);
    }

    /// Releases `bytes`. Unlike [`resize`](Self::resize), several threads may do so at once.
    pub(crate) fn shrink(&self, bytes: usize) {
        let min_bytes = self.min_bytes.load(Ordering::Relaxed);
        let shrunk = |held: usize| held.saturating_sub(bytes).max(min_bytes);
        let previous = self.bytes.update(Ordering::Relaxed, Ordering::Relaxed, shrunk);
        self.settle(previous, shrunk(previous));
    }

    /// Tells the ledger that the reservation has changed from `previous` to `bytes`.
    fn settle(&self, previous: usize, bytes: usize) {
        if bytes > previous {
            self.account.budget.lock().charge(self.account.id, Purpose::Continue, bytes - previous);
        } else if bytes < previous {
            let received_bytes =
                self.received_bytes.fetch_min(bytes, Ordering::Relaxed).saturating_sub(bytes);
            self.account.budget.lock().release(self.account.id, previous - bytes, received_bytes);
        }
    }

    /// Keeps [`resize`](Self::resize) from releasing what is reserved now.
    pub(crate) fn keep_until_dropped(&self) {
        self.min_bytes.store(self.bytes(), Ordering::Relaxed);
    }

    fn record_charge(&self, purpose: Purpose, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if purpose == Purpose::Receive {
            self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn try_acquire(&self, purpose: Purpose, bytes: usize) -> bool {
        let is_reserved = bytes == 0
            || bytes <= self.max_growth_bytes()
                && self.account.budget.lock().try_charge(self.account.id, purpose, bytes);
        if is_reserved {
            self.record_charge(purpose, bytes);
        }
        is_reserved
    }

    async fn acquire(&self, purpose: Purpose, bytes: usize) -> Result<(), ReserveError> {
        if bytes > self.max_growth_bytes() {
            return Err(ReserveError::TooLarge(self.account.budget.max_request_bytes()));
        }
        if !self.try_acquire(purpose, bytes) {
            if purpose.is_in_progress() {
                self.account.budget.check_may_wait()?;
            }
            Box::pin(self.wait(purpose, bytes)).await?;
        }
        Ok(())
    }

    async fn wait(&self, purpose: Purpose, bytes: usize) -> Result<(), ReserveError> {
        let Account { budget, id, .. } = &*self.account;
        let ((sender, mut granted), since) = (oneshot::channel(), Instant::now());
        let _queued = {
            let mut ledger = budget.lock();
            ledger.last_ticket += 1;
            let (client, ticket) = (ledger.connections[*id].client, ledger.last_ticket);
            let key = WaiterKey { client, purpose, size_class: bytes.ilog2(), ticket };
            let waiter = Waiter { connection: *id, bytes, since };
            ledger.waiters.insert(key, (waiter, sender));
            if purpose.is_in_progress() && ledger.has_priority(&waiter, since) {
                ledger.awaited_bytes = ledger.awaited_bytes.max(bytes);
            }
            ledger.serve_waiters(); // Memory may have been released since the first attempt.
            Queued { reservation: self, key, bytes }
        };
        // Requests that hold memory while they wait for more could otherwise deadlock.
        let _blocked = purpose.is_in_progress().then(|| self.account.blocked(BlockedOn::Memory));
        let mut interval = MIN_RECLAIM_INTERVAL;
        while timeout(interval, &mut granted).await.is_err() {
            if purpose.is_in_progress() && since.elapsed() >= GROWTH_TIMEOUT {
                return Err(ReserveError::TimedOut(bytes));
            }
            budget.lock().reclaim(Instant::now());
            interval = (2 * interval).min(MAX_RECLAIM_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *self.min_bytes.get_mut() = 0;
        self.resize(0);
    }
}

/// Memory that a client keeps between its requests, such as a fetch session. It is released on
/// drop. Unlike that of a request, it is never blamed for a full heap, because waiting frees none.
#[derive(Debug)]
pub(crate) struct SessionMemory(Reservation);

impl SessionMemory {
    /// Takes over a reservation.
    pub(crate) fn new(reservation: Reservation) -> Self {
        let memory = Self(reservation);
        memory.record_resize(0, memory.bytes());
        memory
    }

    /// Returns the account that is charged.
    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.0.account
    }

    /// Returns the reserved memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Like [`Reservation::resize`]. Calls must not overlap.
    pub(crate) fn resize(&self, bytes: usize) {
        self.record_resize(self.bytes(), bytes);
        self.0.resize(bytes);
    }

    fn record_resize(&self, old_bytes: usize, new_bytes: usize) {
        if old_bytes != new_bytes {
            let mut ledger = self.account().budget.lock();
            ledger.parked_bytes = ledger.parked_bytes - old_bytes + new_bytes;
            let connection = &mut ledger.connections[self.account().id];
            connection.session_bytes = connection.session_bytes - old_bytes + new_bytes;
        }
    }
}

impl Drop for SessionMemory {
    fn drop(&mut self) {
        self.record_resize(self.bytes(), 0);
    }
}

/// A guard that takes a waiter out of its queue, or else books the memory that it was granted.
struct Queued<'a> {
    reservation: &'a Reservation,
    key: WaiterKey,
    bytes: usize,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        if self.reservation.account.budget.lock().waiters.remove(&self.key).is_none() {
            self.reservation.record_charge(self.key.purpose, self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    const MB: usize = 1_000_000;

    fn connect(budget: &Arc<MemoryBudget>, client: &str) -> Arc<Account> {
        budget.open_account(client.into(), 1)
    }

    /// Opens connections that each reserve `bytes`, until one would have to wait.
    fn fill(budget: &Arc<MemoryBudget>, client: &str, bytes: usize) -> Vec<Reservation> {
        std::iter::from_fn(|| connect(budget, client).reserve(bytes).now_or_never()?.ok()).collect()
    }

    fn count_evicted(reservations: &[Reservation]) -> usize {
        reservations.iter().filter_map(|held| held.account.evicted().now_or_never()).count()
    }

    #[tokio::test]
    async fn heaviest_client_and_connection_wait_first() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let large = fill(&budget, "heavy", 2 * MB);
        let small = fill(&budget, "heavy", 100_000);
        let light = fill(&budget, "light", MB);
        assert!(large.len() > 12 && small.len() > 10 && light.len() > 4);
        drop((large, small, light));
        assert_eq!(budget.usage().used_bytes, 0);
        assert!(budget.lock().clients.is_empty());
    }

    thread_local!(static HEAP_BYTES: Cell<usize> = const { Cell::new(0) });

    fn budget_with_heap_limit() -> Arc<MemoryBudget> {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        budget.limit_heap(|| HEAP_BYTES.get(), 100 * MB);
        budget
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_take_ten_times_their_reservation_stop_at_the_heap_limit() {
        let budget = budget_with_heap_limit();
        let underestimate = |client: usize| {
            let memory = connect(&budget, &client.to_string()).reserve(100_000).now_or_never()?;
            HEAP_BYTES.set(HEAP_BYTES.get() + MB);
            memory.ok()
        };
        let held: Vec<_> = (0..).map_while(underestimate).collect();
        assert!((90..=100).contains(&held.len()), "{}", held.len());
        assert_eq!(held[0].fair_share_bytes(), 0);
        assert!(connect(&budget, "heartbeat").reserve(1).now_or_never().is_some());

        let stalled: Vec<_> =
            held.iter().map(|it| it.account.blocked(BlockedOn::Transfer)).collect();
        let light = connect(&budget, "light");
        let mut waiting = pin!(light.reserve(MB));
        assert!(timeout(2 * STALL_TIMEOUT, &mut waiting).await.is_err());
        assert_eq!(count_evicted(&held), held.len());
        drop(stalled);
        drop(held);
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn overflowing_heap_costs_the_heaviest_client_its_busy_connections_once() {
        let budget = budget_with_heap_limit();
        let request = |client| connect(&budget, client).reserve(1).now_or_never().unwrap().unwrap();
        for (heap_mb, evicted) in
            [(20, 0), (110, 0), (113, 137), (118, 0), (120, 137), (127, 200), (20, 0), (120, 137)]
        {
            let heavy: Vec<_> = (0..200).map(|_| request("heavy")).collect();
            let others = [request("light"), connect(&budget, "heavy").empty_reservation()];
            HEAP_BYTES.set(heap_mb * MB);
            budget.shed_load();
            let expected = (evicted, usize::from(evicted == heavy.len()));
            assert_eq!((count_evicted(&heavy), count_evicted(&others)), expected, "{heap_mb}");
        }
    }

    #[test]
    fn pinned_metadata_costs_all_busy_connections_once() {
        let pinned = PinnedMemory::default();
        let budget = MemoryBudget::new(64 * MB, pinned.clone());
        let request = || connect(&budget, "a").reserve(1).now_or_never().unwrap().unwrap();
        for (pinned_mb, evicted) in [(64, 0), (65, 1), (81, 0), (82, 1), (0, 0), (65, 1)] {
            let (busy, idle) = ([request()], SessionMemory::new(request()));
            let _pin = pinned.track(pinned_mb * MB);
            budget.shed_load();
            assert_eq!(count_evicted(&busy), evicted, "{pinned_mb}");
            assert!(!idle.account().is_evicted());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heap_that_something_else_has_filled_only_lowers_concurrency() {
        let budget = budget_with_heap_limit();
        HEAP_BYTES.set(500 * MB);
        assert!((20..40).contains(&fill(&budget, "a", 100_000).len()));
        let largest = connect(&budget, "a").reserve(MB).await.unwrap();
        largest.grow(largest.max_growth_bytes()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn idle_consumers_are_not_blamed_for_a_full_heap() {
        let budget = budget_with_heap_limit();
        let poll = |_| connect(&budget, "a").reserve(8_000).now_or_never().unwrap().unwrap();
        let polls: Vec<_> = (0..700).map(poll).collect();
        HEAP_BYTES.set(500 * MB);
        for on in [BlockedOn::LongPoll, BlockedOn::Client] {
            let _waiting: Vec<_> = polls.iter().map(|it| it.account.blocked(on)).collect();
            assert!(connect(&budget, "a").reserve(MB).now_or_never().is_some(), "{on:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_sessions_are_not_blamed_for_a_full_heap() {
        let budget = budget_with_heap_limit();
        let open = |_| SessionMemory::new(connect(&budget, "a").try_reserve_spare(8_000).unwrap());
        let sessions: Vec<_> = (0..700).map(open).collect();
        for session in &sessions {
            session.resize(15_000);
        }
        HEAP_BYTES.set(500 * MB);
        assert!((20..40).contains(&fill(&budget, "b", 100_000).len()));
        drop(sessions);
        assert_eq!(budget.lock().parked_bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_wait_for_each_others_share_of_the_heap_are_evicted() {
        let budget = budget_with_heap_limit();
        let held = fill(&budget, "a", 8 * MB);
        HEAP_BYTES.set(100 * MB);
        let growing: FuturesUnordered<_> = held.iter().map(|memory| memory.grow(MB)).collect();
        assert!(timeout(2 * STALL_TIMEOUT, growing.count()).await.is_err());
        assert!((1..held.len()).contains(&count_evicted(&held)));
    }

    /// Well-behaved producers of compressed batches: each receives a request, needs more memory to
    /// decompress it, and reconnects if it is evicted. Returns the number of evictions.
    async fn run_producers(
        (connections, clients): (usize, usize),
        (frame_bytes, growth_bytes): (usize, usize),
    ) -> u64 {
        let budget = &MemoryBudget::new(2 * MB, PinnedMemory::default());
        let producer = |number: usize| async move {
            let mut remaining = 2;
            while remaining > 0 {
                let account = budget.open_account((number % clients).to_string(), CONNECTION_BYTES);
                let _evictable = account.blocked(BlockedOn::Broker);
                tokio::time::sleep(Duration::from_millis(1)).await;
                let requests = async {
                    while remaining > 0 {
                        let memory = account.reserve(frame_bytes).await.unwrap();
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        memory.grow(growth_bytes).await.unwrap();
                        assert!(budget.usage().used_bytes <= budget.capacity_bytes());
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        memory.resize(frame_bytes);
                        remaining -= 1;
                    }
                };
                tokio::select! {
                    () = requests => {}
                    () = account.evicted() => {}
                }
            }
        };
        let all: FuturesUnordered<_> = (0..connections).map(producer).collect();
        let case = (connections, clients, frame_bytes, growth_bytes);
        assert!(timeout(Duration::from_secs(40), all.count()).await.is_ok(), "livelock: {case:?}");
        budget.usage().evictions
    }

    #[tokio::test(start_paused = true)]
    async fn well_behaved_clients_all_finish_and_are_evicted_only_for_unusual_growth() {
        let most = MemoryBudget::max_connections(2 * MB, CONNECTION_BYTES);
        for connections in [(20, 1), (20, 20), (most, 1), (most, 10), (most, most)] {
            for frame_bytes in [4_000, CONNECTION_BYTES, 15_000, 125_000] {
                let evictions = run_producers(connections, (frame_bytes, 250_000)).await;
                assert_eq!(evictions, 0, "{connections:?} {frame_bytes}");
            }
            for frame_bytes in [15_000, 125_000] {
                run_producers(connections, (frame_bytes, 750_000)).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn growth_that_never_fits_lets_new_requests_in_and_fails() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let _polls = budget.open_account("idle".into(), 20 * MB).reserve(18 * MB).await.unwrap();
        let request = connect(&budget, "producer").reserve(1_000).await.unwrap();
        let bystander = connect(&budget, "bystander");
        let (grown, received) = tokio::join!(
            biased;
            timeout(2 * GROWTH_TIMEOUT, request.grow(30 * MB)),
            timeout(2 * PRIORITY_TIMEOUT, bystander.reserve(5 * MB)),
        );
        assert!(received.is_ok());
        assert_eq!(grown, Ok(Err(ReserveError::TimedOut(30 * MB))));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_consumers_on_many_hosts_do_not_starve_larger_requests() {
        let budget = &MemoryBudget::new(64 * MB, PinnedMemory::default());
        let consume = |host: u64| async move {
            let account = budget.open_account(host.to_string(), CONNECTION_BYTES);
            loop {
                let memory = account.reserve(1_000).await.unwrap();
                memory.grow(MB).await.unwrap();
                let _writing = account.blocked(BlockedOn::Transfer);
                tokio::time::sleep(Duration::from_millis(500 + 11 * host)).await;
            }
        };
        let produce = async {
            tokio::time::sleep(STALL_TIMEOUT).await;
            let account = budget.open_account("producer".into(), CONNECTION_BYTES);
            for (frame_bytes, growth_bytes) in [(1_000, 4 * MB), (2 * MB, 0), (2 * MB, 20 * MB)] {
                account.reserve(frame_bytes).await.unwrap().grow(growth_bytes).await.unwrap();
            }
        };
        tokio::select! {
            _ = (0..120).map(consume).collect::<FuturesUnordered<_>>().count() => unreachable!(),
            produced = timeout(GROWTH_TIMEOUT / 2, produce) => produced.unwrap(),
        }
        assert_eq!(budget.usage().evictions, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn two_clients_cannot_have_free_memory_set_aside() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let _held = fill(&budget, "holder", 100_000);
        let request = connect(&budget, "claimant").empty_reservation();
        let mut growth = pin!(request.grow(30 * MB));
        assert!(timeout(2 * PRIORITY_TIMEOUT / 3, &mut growth).await.is_err());
        assert!(connect(&budget, "bystander").reserve(MB).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn new_request_does_not_wait_for_all_stalled_requests_of_many_hosts() {
        for bytes in [SMALL_BYTES, 2 * SMALL_BYTES] {
            let budget = &MemoryBudget::new(MB / 2, PinnedMemory::default());
            let stall = |host: u64| async move {
                let account = connect(budget, &host.to_string());
                let _memory = account.reserve(bytes).await.unwrap();
                let _reading = account.blocked(BlockedOn::Transfer);
                account.evicted().await;
            };
            let request = async {
                tokio::time::sleep(STALL_TIMEOUT / 2).await;
                connect(budget, "late").reserve(bytes).await.unwrap();
            };
            tokio::select! {
                _ = (0..200).map(stall).collect::<FuturesUnordered<_>>().count() => unreachable!(),
                served = timeout(2 * STALL_TIMEOUT, request) => served.unwrap(),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_of_equally_heavy_clients_has_the_first_turn() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let (late, early) = (connect(&budget, "late"), connect(&budget, "early"));
        let held = connect(&budget, "other").empty_reservation();
        held.resize(64 * MB);
        let (mut early, mut late) = (pin!(early.reserve(MB)), pin!(late.reserve(MB)));
        assert!(early.as_mut().now_or_never().is_none() && late.as_mut().now_or_never().is_none());
        held.resize(60_500_000);
        assert!(late.as_mut().now_or_never().is_none() && early.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_waiter_is_served_if_the_newest_does_not_fit() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let held = connect(&budget, "other").empty_reservation();
        let (old, new) = (connect(&budget, "client"), connect(&budget, "client"));
        // Each request that is served passes the turn to the other end of the queue.
        for _ in 0..2 {
            held.resize(64 * MB);
            let (mut old, mut new) = (pin!(old.reserve(1_100_000)), pin!(new.reserve(2 * MB)));
            assert!(old.as_mut().now_or_never().is_none() && new.as_mut().now_or_never().is_none());
            held.resize(60 * MB);
            assert!(new.as_mut().now_or_never().is_none() && old.now_or_never().is_some());
        }
    }

    #[tokio::test]
    async fn idle_connections_do_not_take_the_headroom_of_small_requests() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let _slow = fill(&budget, "heavy", 2 * MB);
        let _idle = budget.open_account("heavy".into(), 40 * MB);
        let light = budget.open_account("light".into(), CONNECTION_BYTES);
        let fits = |bytes| light.reserve(bytes).now_or_never().is_some();
        assert_eq!([4_000, 20_000].map(fits), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_overdraws_with_connections_leaves_the_others_a_sixteenth() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let _requests = fill(&budget, "heavy", 2 * MB);
        let _idle = budget.open_account("heavy".into(), 25 * MB);
        let light = connect(&budget, "light");
        let held = timeout(STARVATION_TIMEOUT, light.reserve(MB)).await.unwrap().unwrap();
        assert!(held.try_grow(MB));
        assert!(fill(&budget, "heavy", 100_000).is_empty());
        assert_eq!(fill(&budget, "other", 600_000).len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn released_memory_goes_to_lightest_client() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let (heavy, light) = (connect(&budget, "heavy"), connect(&budget, "light"));
        let held = heavy.empty_reservation();
        held.resize(64 * MB);
        let (mut first, mut second) = (pin!(heavy.reserve(MB)), pin!(light.reserve(MB)));
        assert!(
            first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none()
        );
        held.resize(60 * MB);
        assert!(first.now_or_never().is_none() && second.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_waiter_leaks_nothing_even_if_it_was_served() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let account = connect(&budget, "a");
        for is_served in [false, true] {
            let held = account.empty_reservation();
            held.resize(64 * MB);
            let mut waiter = Box::pin(account.reserve(MB));
            assert!(waiter.as_mut().now_or_never().is_none());
            held.resize(if is_served { 0 } else { 64 * MB });
            drop((waiter, held));
            assert_eq!(
                budget.usage(),
                MemoryUsage { used_bytes: 1, waiting_requests: 0, evictions: 0, heap_bytes: 0 }
            );
        }
    }

    /// Opens connections that each hold `bytes`.
    fn hold(
        budget: &Arc<MemoryBudget>,
        client: &str,
        count: usize,
        bytes: usize,
    ) -> Vec<Reservation> {
        let held = (0..count).map(|_| connect(budget, client).empty_reservation());
        held.inspect(|held| held.resize(bytes)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn lighter_client_evicts_only_as_many_connections_as_it_needs() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let held = hold(&budget, "heavy", 30, 2 * MB);
        let _blocked: Vec<_> =
            held.iter().map(|it| it.account.blocked(BlockedOn::Transfer)).collect();
        timeout(STALL_TIMEOUT / 2, connect(&budget, "light").reserve(5 * MB)).await.unwrap_err();
        assert_eq!(count_evicted(&held), 6);
    }

    #[tokio::test(start_paused = true)]
    async fn equal_connections_are_evicted_only_if_their_client_has_stalled() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let held = hold(&budget, "a", 5, 12 * MB);
        let kinds =
            [BlockedOn::Transfer, BlockedOn::Transfer, BlockedOn::LongPoll, BlockedOn::Memory];
        let mut blocked: Vec<_> =
            held.iter().zip(kinds).map(|(it, on)| it.account.blocked(on)).collect();
        let mut interrupted = pin!(held[2].account.interrupted());
        assert!(interrupted.as_mut().now_or_never().is_none());
        let account = connect(&budget, "a");
        let mut waiter = pin!(account.reserve(12 * MB));
        for _ in 0..10 {
            timeout(STALL_TIMEOUT / 2, &mut waiter).await.unwrap_err();
            blocked[1].record_progress(PROGRESS_BYTES);
        }
        assert_eq!([count_evicted(&held[..1]), count_evicted(&held[1..])], [1, 0]);
        assert!(interrupted.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_all_need_more_memory_finish_one_by_one() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let requests = fill(&budget, "a", MB).into_iter();
        let finish = |held: Reservation| async move { held.grow(25 * MB).await.unwrap() };
        futures_util::future::join_all(requests.map(finish)).await;
        assert_eq!(budget.usage().evictions, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_grow_in_steps_finish_beside_a_queue_of_new_ones() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let finish = |account: Arc<Account>| async move {
            let held = account.reserve(2 * MB).await.unwrap();
            for bytes in [7 * MB, 20 * MB] {
                held.grow(bytes).await.unwrap();
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let requests = (0..60).map(|_| async {
            let account = connect(&budget, "a");
            tokio::select! {
                () = finish(Arc::clone(&account)) => {}
                () = account.evicted() => {}
            }
        });
        timeout(Duration::from_mins(5), futures_util::future::join_all(requests)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn pipelined_requests_leave_memory_for_the_first_to_finish() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let first = connect(&budget, "a").reserve(30_000).await.unwrap();
        let queue_next = || {
            let next = first.account.reserve(30_000).now_or_never()?.ok()?;
            next.grow_to_decode(500_000).now_or_never().map(|_| next)
        };
        let queued: Vec<_> = std::iter::from_fn(queue_next).collect();
        assert!(queued.len() > 30 && first.try_grow(8 * MB));
    }

    #[tokio::test]
    async fn memory_that_outlives_a_request_does_not_close_admission() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let open_session = |host: usize| {
            let request = connect(&budget, &host.to_string()).reserve(MB).now_or_never()?.ok()?;
            let session = request.account.empty_reservation();
            session.resize(MB);
            Some(session)
        };
        assert!((0..56).map(open_session).collect::<Option<Vec<_>>>().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn parked_request_does_not_keep_the_overdraft() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let _held = fill(&budget, "a", MB);
        let parked = connect(&budget, "a").reserve(MB).await.unwrap();
        let _polling = parked.account.blocked(BlockedOn::LongPoll);
        assert!(timeout(2 * STALL_TIMEOUT, connect(&budget, "a").reserve(MB)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn deadlock_of_pipelined_requests_is_broken() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let finish = |held: Reservation| async move {
            let earlier = held.account.empty_reservation();
            earlier.resize(2 * SMALL_BYTES);
            tokio::select! {
                grown = held.grow_to_decode(9 * MB) => grown.unwrap(),
                () = held.account.evicted() => {}
            }
        };
        let all =
            futures_util::future::join_all(hold(&budget, "a", 6, 10 * MB).into_iter().map(finish));
        timeout(GROWTH_TIMEOUT, all).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn deadlock_is_broken_by_as_few_evictions_as_possible() {
        let budget = MemoryBudget::new(64 * MB, PinnedMemory::default());
        let finish = |held: Reservation| async move {
            tokio::select! {
                grown = held.grow(9 * MB) => grown.unwrap(),
                () = held.account.evicted() => {}
            }
        };
        futures_util::future::join_all(hold(&budget, "a", 6, 10 * MB).into_iter().map(finish))
            .await;
        assert_eq!(budget.usage().evictions, 1);
    }

    #[tokio::test]
    async fn request_that_can_never_fit_fails_instead_of_waiting() {
        let held = connect(&MemoryBudget::new(64 * MB, PinnedMemory::default()), "a")
            .reserve(MB)
            .await
            .unwrap();
        assert_eq!(held.grow(32 * MB).await, Err(ReserveError::TooLarge(32 * MB)));
    }
}
