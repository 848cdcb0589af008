//! Leader routing, for clusters in which only the leader serves a partition.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use super::client::Client;
use super::requests::{self, ErrorCode, TopicPartition, error_codes, topics};
use super::run::SharedRunState;

pub(super) const NOT_LEADER_OR_FOLLOWER: ErrorCode = 6;

/// A cache of partition leaders, shared by all clients of a run.
#[derive(Default)]
pub(super) struct LeaderCache(Mutex<HashMap<TopicPartition, SocketAddr>>);

impl LeaderCache {
    /// Returns the address of a partition's leader, fetching metadata on a cache miss.
    pub(super) fn leader_of(
        &self,
        run: &SharedRunState,
        partition: &TopicPartition,
    ) -> Option<SocketAddr> {
        let cached = |cache: &Self| cache.lock().get(partition).copied();
        cached(self).or_else(|| {
            let (topic, _) = partition;
            let metadata = Client::new(run)
                .call(&topics::metadata(topic), super::client::RESPONSE_TIMEOUT)
                .ok()?;
            let leaders = metadata.leaders.into_iter().filter_map(|(partition, (host, port))| {
                let address = run.resolve_advertised(&host, u16::try_from(port).ok()?);
                Some(((topic.clone(), partition), address))
            });
            let leaders: Vec<_> = leaders.collect();
            self.lock().extend(leaders);
            cached(self)
        })
    }

    /// Clears the cache, because an entry may be stale.
    pub(super) fn invalidate(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<TopicPartition, SocketAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a broker rejects requests for partitions that it does not lead.
pub(super) fn requires_leader_routing(run: &SharedRunState) -> bool {
    let partitions = run.topics.partitions(&run.topics.all_keys());
    run.listen_addresses().skip(1).any(|_| {
        // New connections are round-robin, so each request goes to a different broker.
        let request = requests::list_offsets(&partitions, false);
        let ends = Client::new(run).call(&request, super::client::RESPONSE_TIMEOUT);
        ends.is_ok_and(|ends| error_codes(&ends).contains(&NOT_LEADER_OR_FOLLOWER))
    })
}
