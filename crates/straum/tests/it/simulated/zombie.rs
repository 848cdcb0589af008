//! A member that never rejoins, and keeps committing offsets at the broker that was its coordinator.
//! Once its successor has joined and has read the stable offset, that offset must never change.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::error::ResponseError::{CoordinatorNotAvailable, UnstableOffsetCommit};
use kafka_protocol::messages::{
    JoinGroupResponse, OffsetCommitRequest, OffsetFetchResponse, SyncGroupRequest,
};
use kafka_protocol::protocol::Request;
use tokio::time::{Instant, sleep};

use super::Network;
use super::member::Coordinator;
use super::requests::{commit_transaction, init_producer, join_group, stage_offset};
use crate::common::{Client, commit, committed_offset, group};

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Zombie {
    network: Network,
    group: String,
    pub(crate) joined: JoinGroupResponse,
    /// The port of its coordinator.
    pub(crate) port: u16,
}

/// Joins a group, and returns when the rebalance has completed.
async fn join(coordinator: &mut Coordinator, id: &str) -> JoinGroupResponse {
    let mut request = join_group(id);
    loop {
        let joined = coordinator.ask(&request, 5, |it| it.error_code).await;
        if joined.error_code == 0 {
            return joined;
        }
        let is_new_id = joined.member_id != request.member_id;
        request.member_id = if is_new_id { joined.member_id } else { "".into() };
    }
}

/// The committed offset of partition 0 of the topic `t`, once no transaction has staged another.
pub(crate) async fn stable_offset(network: Network, id: String) -> i64 {
    let mut coordinator = Coordinator::new(network, &id);
    let request = committed_offset().with_group_id(group(&id)).with_require_stable(true);
    let error = |fetched: &OffsetFetchResponse| fetched.error_code;
    loop {
        let fetched = coordinator.ask(&request, 7, error).await;
        let partition = &fetched.topics[0].partitions[0];
        if partition.error_code != UnstableOffsetCommit.code() {
            assert_eq!(partition.error_code, 0);
            return partition.committed_offset;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

impl Zombie {
    /// Becomes the only member of a new group.
    pub(crate) async fn join(network: Network, id: String) -> Self {
        let mut coordinator = Coordinator::new(Arc::clone(&network), &id);
        loop {
            let joined = join(&mut coordinator, &id).await;
            let sync = SyncGroupRequest::default()
                .with_group_id(group(&id))
                .with_generation_id(joined.generation_id)
                .with_member_id(joined.member_id.clone());
            if coordinator.ask(&sync, 3, |it| it.error_code).await.error_code == 0 {
                return Self { network, group: id, joined, port: coordinator.port };
            }
        }
    }

    /// Lets a successor join, which removes the zombie. Returns the offset at which it resumes.
    pub(crate) async fn replace(self) -> i64 {
        join(&mut Coordinator::new(Arc::clone(&self.network), &self.group), &self.group).await;
        stable_offset(self.network, self.group).await
    }

    pub(crate) fn commit(&self, offset: i64) -> OffsetCommitRequest {
        commit(&self.group, offset)
            .with_member_id(self.joined.member_id.clone())
            .with_generation_id_or_member_epoch(self.joined.generation_id)
    }

    async fn ask<Q: Request>(&self, request: &Q, version: i16) -> Option<Q::Response> {
        let mut client = Client::new(self.network.lock().unwrap().get(&self.port)?);
        client.try_ask(request, version).await
    }

    /// Commits ever new even offsets.
    pub(super) async fn commit_until(self, end: Instant) {
        for offset in (0..).step_by(2).take_while(|_| Instant::now() < end) {
            self.ask(&self.commit(offset), 8).await;
            sleep(COMMIT_INTERVAL).await;
        }
    }

    /// Commits ever new odd offsets in transactions, also those that seem to have been rejected.
    pub(super) async fn transact_until(self, end: Instant) {
        let id = format!("{}-producer", self.group);
        let mut coordinator = Coordinator::new(Arc::clone(&self.network), &id);
        for offset in (1..).step_by(2).take_while(|_| Instant::now() < end) {
            sleep(COMMIT_INTERVAL).await;
            let producer = coordinator.ask(&init_producer(&id), 5, |it| it.error_code).await;
            if producer.error_code != 0 {
                continue;
            }
            let stage = stage_offset((&id, &producer), &self.group, "t", offset)
                .with_member_id(self.joined.member_id.clone())
                .with_generation_id(self.joined.generation_id);
            // Ending the transaction now would fence the request that is still in the broker's queue.
            while self.ask(&stage, 5).await.is_some_and(|staged| {
                staged.topics[0].partitions[0].error_code == CoordinatorNotAvailable.code()
            }) {
                sleep(COMMIT_INTERVAL).await;
            }
            coordinator.ask(&commit_transaction((&id, &producer)), 5, |it| it.error_code).await;
        }
        // Aborts a transaction that is still open.
        while coordinator.ask(&init_producer(&id), 5, |it| it.error_code).await.error_code != 0 {
            sleep(COMMIT_INTERVAL).await;
        }
    }
}
