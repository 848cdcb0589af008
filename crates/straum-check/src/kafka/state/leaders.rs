//! The cached partition leaders, for clusters in which only the leader serves a partition.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::kafka::wire::requests::TopicPartition;

/// A cache of partition leaders, shared by all clients of a run.
#[derive(Default)]
pub(crate) struct LeaderCache(Mutex<HashMap<TopicPartition, SocketAddr>>);

impl LeaderCache {
    /// Returns the address of a partition's leader, if it is cached.
    pub(crate) fn get(&self, partition: &TopicPartition) -> Option<SocketAddr> {
        self.lock().get(partition).copied()
    }

    pub(crate) fn insert_all(&self, leaders: Vec<(TopicPartition, SocketAddr)>) {
        self.lock().extend(leaders);
    }

    /// Clears the cache, because an entry may be stale.
    pub(crate) fn invalidate(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<TopicPartition, SocketAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
