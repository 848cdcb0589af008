//! The limits on connections. One host may use all of them, but only while no other host needs one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::{AbortHandle, AbortRegistration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The number of connections beyond the limits that are given time to authenticate as a broker.
const RESERVED_FOR_BROKERS: usize = 32;

/// An accepted connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The client's IP address, in canonical form.
    pub host: IpAddr,
    abort: AbortHandle,
}

impl Connection {
    /// Returns a connection from `host`, and the registration that aborts it if it is displaced.
    pub fn new(host: IpAddr) -> (Self, AbortRegistration) {
        let (abort, registration) = AbortHandle::new_pair();
        (Self { host: host.to_canonical(), abort }, registration)
    }
}

/// A host, and the sequence number of one of its connections.
type HolderKey = (IpAddr, u64);

#[derive(Debug, Default)]
struct Holders {
    connections: BTreeMap<HolderKey, (OwnedSemaphorePermit, AbortHandle)>,
    counts: HashMap<IpAddr, usize>,
    hosts_by_count: BTreeSet<(usize, IpAddr)>,
    last_sequence: u64,
}

impl Holders {
    fn count(&self, host: IpAddr) -> usize {
        self.counts.get(&host).copied().unwrap_or(0)
    }

    fn set_count(&mut self, host: IpAddr, count: usize) {
        if let Some(previous) = self.counts.remove(&host) {
            self.hosts_by_count.remove(&(previous, host));
        }
        if count > 0 {
            self.counts.insert(host, count);
            self.hosts_by_count.insert((count, host));
        }
    }

    fn remove(&mut self, key: HolderKey) -> Option<(OwnedSemaphorePermit, AbortHandle)> {
        let removed = self.connections.remove(&key)?;
        self.set_count(key.0, self.count(key.0) - 1);
        Some(removed)
    }

    /// Returns the connections of the host that has the most, oldest first, unless it has fewer
    /// than `min_count`.
    fn of_largest_host(
        &self,
        min_count: usize,
    ) -> Option<impl DoubleEndedIterator<Item = HolderKey>> {
        let (_, host) = *self.hosts_by_count.last().filter(|(count, _)| *count >= min_count)?;
        Some(self.connections.range((host, 0)..=(host, u64::MAX)).map(|(key, _)| *key))
    }

    /// Closes a connection, and returns its permit.
    fn evict(&mut self, key: HolderKey) -> Option<OwnedSemaphorePermit> {
        let (permit, abort) = self.remove(key)?;
        abort.abort();
        Some(permit)
    }
}

/// A fixed number of permits, and the connections that hold them.
#[derive(Debug)]
pub(crate) struct ConnectionPool {
    permits: Arc<Semaphore>,
    holders: Arc<Mutex<Holders>>,
}

/// A connection's permit from a `ConnectionPool`. Dropping it releases the permit.
#[derive(Debug)]
pub struct ConnectionLease {
    holders: Arc<Mutex<Holders>>,
    key: HolderKey,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ConnectionLease {
    /// Releases the permit early. Returns whether it was still held.
    pub(crate) fn release(&self) -> bool {
        lock(&self.holders).remove(self.key).is_some()
    }
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        self.release();
    }
}

impl ConnectionPool {
    /// Creates a pool for `capacity` connections.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(capacity)), holders: Arc::default() }
    }

    /// Returns whether all permits are taken.
    pub(crate) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Takes a free permit. Failing that, closes the newest connection of the host with the most,
    /// if that host has at least twice as many as the caller's would have. The margin keeps two
    /// hosts from displacing each other in turn.
    pub(crate) fn try_acquire(&self, connection: &Connection) -> Option<ConnectionLease> {
        let permit = self.take_free().or_else(|| {
            let count = lock(&self.holders).count(connection.host);
            self.evict_newest(2 * (count + 1))
        });
        Some(self.insert(connection, permit?))
    }

    /// Waits for a free permit, in order of arrival.
    pub(crate) async fn acquire(&self, connection: &Connection) -> Option<ConnectionLease> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        Some(self.insert(connection, permit))
    }

    fn take_free(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    fn evict_newest(&self, min_count: usize) -> Option<OwnedSemaphorePermit> {
        let mut holders = lock(&self.holders);
        let newest = holders.of_largest_host(min_count)?.next_back()?;
        holders.evict(newest)
    }

    fn evict_oldest(&self) -> Option<OwnedSemaphorePermit> {
        let mut holders = lock(&self.holders);
        let oldest = holders.of_largest_host(1)?.next()?;
        holders.evict(oldest)
    }

    fn insert(&self, connection: &Connection, permit: OwnedSemaphorePermit) -> ConnectionLease {
        let mut holders = lock(&self.holders);
        holders.last_sequence += 1;
        let (key, count) =
            ((connection.host, holders.last_sequence), holders.count(connection.host));
        holders.connections.insert(key, (permit, connection.abort.clone()));
        holders.set_count(connection.host, count + 1);
        ConnectionLease { holders: Arc::clone(&self.holders), key }
    }
}

/// The limit that a connection would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionLimit {
    /// The broker's limit.
    Broker,
    /// The limit of the client's IP address.
    Host,
}

impl ConnectionLimit {
    /// Returns Kafka's name for the limit.
    pub(crate) fn config_name(self) -> &'static str {
        match self {
            Self::Broker => "max.connections",
            Self::Host => "max.connections.per.ip",
        }
    }
}

/// The connections of one broker. Those from other brokers stop counting once they authenticate,
/// unless they are for a console user.
#[derive(Debug)]
pub struct Connections {
    /// Locked, so that checking a host's limit and admitting its connection is one step.
    admitted: Mutex<ConnectionPool>,
    /// The connections that wait to start authenticating. They borrow unused permits of `admitted`.
    queued: ConnectionPool,
    reserved: ConnectionPool,
    /// Has a receiver for each open connection.
    open: watch::Sender<()>,
}

impl Connections {
    /// Creates the limits for up to `max_connections` client connections.
    pub(crate) fn new(max_connections: u32) -> Self {
        let admitted = ConnectionPool::new(max_connections as usize);
        Self {
            queued: ConnectionPool {
                permits: Arc::clone(&admitted.permits),
                holders: Arc::default(),
            },
            admitted: Mutex::new(admitted),
            reserved: ConnectionPool::new(RESERVED_FOR_BROKERS),
            open: watch::Sender::new(()),
        }
    }

    /// Admits a connection, which may displace a queued one or one of a much larger host.
    ///
    /// # Errors
    /// Fails if the host has `max_per_host` connections, or if none can be displaced.
    pub fn admit(
        &self,
        connection: &Connection,
        max_per_host: usize,
    ) -> Result<ConnectionLease, ConnectionLimit> {
        let admitted = lock(&self.admitted);
        if lock(&admitted.holders).count(connection.host) >= max_per_host {
            return Err(ConnectionLimit::Host);
        }
        match admitted.take_free().or_else(|| self.queued.evict_newest(1)) {
            Some(permit) => Ok(admitted.insert(connection, permit)),
            None => admitted.try_acquire(connection).ok_or(ConnectionLimit::Broker),
        }
    }

    /// Lets a connection wait for its admission, if there is spare capacity.
    pub(crate) fn enqueue(&self, connection: &Connection) -> Option<ConnectionLease> {
        self.queued.try_acquire(connection)
    }

    /// Lets a rejected connection stay open, in case it comes from a broker. A broker authenticates
    /// within milliseconds, so the oldest connection makes room.
    pub(crate) fn reserve(&self, connection: &Connection) -> Option<ConnectionLease> {
        let permit = self.reserved.take_free().or_else(|| self.reserved.evict_oldest())?;
        Some(self.reserved.insert(connection, permit))
    }

    /// Returns a guard that counts a connection as open.
    pub(crate) fn track(&self) -> watch::Receiver<()> {
        self.open.subscribe()
    }

    /// Returns the number of open connections.
    pub(crate) fn open_count(&self) -> usize {
        self.open.receiver_count()
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    fn connection(host: u8) -> Connection {
        Connection::new([10, 0, 0, host].into()).0
    }

    /// Connects from a host until it is rejected.
    fn fill(connections: &Connections, host: u8) -> Vec<(Connection, ConnectionLease)> {
        let admit = || {
            let connection = connection(host);
            connections.admit(&connection, usize::MAX).ok().map(|lease| (connection, lease))
        };
        iter::from_fn(admit).collect()
    }

    #[test]
    fn newcomers_displace_the_newest_connections_of_a_much_larger_host() {
        let connections = Connections::new(30);
        let (first, second) = (fill(&connections, 1), fill(&connections, 2));
        assert_eq!((first.len(), second.len()), (30, 10));
        assert_eq!(first.iter().position(|(it, _)| it.abort.is_aborted()), Some(20));
        assert!(fill(&connections, 1).is_empty());
        drop((first, second));
        assert!(lock(&lock(&connections.admitted).holders).counts.is_empty());
        assert_eq!(fill(&connections, 3).len(), 30);
    }

    #[test]
    fn queued_connections_use_only_spare_capacity() {
        let connections = Connections::new(3);
        let _admitted = [1, 1].map(|host| connections.admit(&connection(host), 2).unwrap());
        let queued = connection(2);
        let _queued = connections.enqueue(&queued).unwrap();
        assert!(connections.enqueue(&connection(3)).is_none());
        assert_eq!(connections.admit(&connection(1), 2).err(), Some(ConnectionLimit::Host));
        assert!(connections.admit(&connection(1), 3).is_ok() && queued.abort.is_aborted());
    }

    #[test]
    fn flood_of_rejected_connections_does_not_evict_a_broker() {
        let (connections, broker) = (Connections::new(1), connection(2));
        let _broker = connections.reserve(&broker);
        let flood: Vec<_> =
            (0..100).map(|_| connections.reserve(&connection(1)).unwrap()).collect();
        assert!(!broker.abort.is_aborted());
        assert_eq!(
            flood.iter().position(ConnectionLease::release),
            Some(101 - RESERVED_FOR_BROKERS)
        );
    }
}
