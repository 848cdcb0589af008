//! A zombie member, which never rejoins and keeps committing offsets at its former coordinator.
//! Once its successor has joined and read the stable offset, that offset must never change.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::error::ResponseError::{CoordinatorNotAvailable, UnstableOffsetCommit};
use kafka_protocol::messages::{
    JoinGroupResponse, OffsetCommitRequest, OffsetFetchResponse, SyncGroupRequest,
};
use kafka_protocol::protocol::Request;
use tokio::time::{Instant, sleep};

use super::BrokersByPort;
use super::member::CoordinatorClient;
use crate::common::{
    Client, ProducerIdAndEpoch, end_txn_request, group_id, init_producer_id_request,
    join_group_request, offset_commit_request, offset_fetch_request, txn_offset_commit_request,
};

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct ZombieMember {
    network: BrokersByPort,
    group: String,
    pub(crate) joined: JoinGroupResponse,
    /// The port of its coordinator.
    pub(crate) port: u16,
}

/// Joins a group and waits for the rebalance to complete.
async fn join(coordinator: &mut CoordinatorClient, id: &str) -> JoinGroupResponse {
    let mut request = join_group_request(id);
    loop {
        let joined = coordinator.call(&request, 5, |response| response.error_code).await;
        if joined.error_code == 0 {
            return joined;
        }
        let is_new_id = joined.member_id != request.member_id;
        request.member_id = if is_new_id { joined.member_id } else { "".into() };
    }
}

/// Returns the committed offset of partition 0 of topic `t`, waiting until no transaction has a
/// pending offset for it.
pub(crate) async fn wait_for_stable_offset(network: BrokersByPort, id: String) -> i64 {
    let mut coordinator = CoordinatorClient::new(network, &id);
    let request = offset_fetch_request().with_group_id(group_id(&id)).with_require_stable(true);
    let error = |fetched: &OffsetFetchResponse| fetched.error_code;
    loop {
        let fetched = coordinator.call(&request, 7, error).await;
        let partition = &fetched.topics[0].partitions[0];
        if partition.error_code != UnstableOffsetCommit.code() {
            assert_eq!(partition.error_code, 0);
            return partition.committed_offset;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

impl ZombieMember {
    /// Becomes the only member of a new group.
    pub(crate) async fn join(network: BrokersByPort, id: String) -> Self {
        let mut coordinator = CoordinatorClient::new(Arc::clone(&network), &id);
        loop {
            let joined = join(&mut coordinator, &id).await;
            let sync = SyncGroupRequest::default()
                .with_group_id(group_id(&id))
                .with_generation_id(joined.generation_id)
                .with_member_id(joined.member_id.clone());
            if coordinator.call(&sync, 3, |response| response.error_code).await.error_code == 0 {
                return Self { network, group: id, joined, port: coordinator.port };
            }
        }
    }

    /// Joins a successor, which evicts the zombie. Returns the offset at which the successor
    /// resumes.
    pub(crate) async fn replace_with_successor(self) -> i64 {
        join(&mut CoordinatorClient::new(Arc::clone(&self.network), &self.group), &self.group)
            .await;
        wait_for_stable_offset(self.network, self.group).await
    }

    pub(crate) fn commit_request(&self, offset: i64) -> OffsetCommitRequest {
        offset_commit_request(&self.group, offset)
            .with_member_id(self.joined.member_id.clone())
            .with_generation_id_or_member_epoch(self.joined.generation_id)
    }

    async fn call<Q: Request>(&self, request: &Q, version: i16) -> Option<Q::Response> {
        let mut client = Client::new(self.network.lock().unwrap().get(&self.port)?);
        client.try_call(request, version).await
    }

    /// Commits increasing even offsets.
    pub(super) async fn commit_until(self, end: Instant) {
        for offset in (0..).step_by(2).take_while(|_| Instant::now() < end) {
            self.call(&self.commit_request(offset), 8).await;
            sleep(COMMIT_INTERVAL).await;
        }
    }

    /// Commits increasing odd offsets in transactions. Commits each transaction even if its offset
    /// appears to have been rejected.
    pub(super) async fn transact_until(self, end: Instant) {
        let id = format!("{}-producer", self.group);
        let mut coordinator = CoordinatorClient::new(Arc::clone(&self.network), &id);
        for offset in (1..).step_by(2).take_while(|_| Instant::now() < end) {
            sleep(COMMIT_INTERVAL).await;
            let producer = coordinator
                .call(&init_producer_id_request(&id), 5, |response| response.error_code)
                .await;
            if producer.error_code != 0 {
                continue;
            }
            let producer = ProducerIdAndEpoch::from(&producer);
            let stage = txn_offset_commit_request(&id, producer, &self.group, "t", offset)
                .with_member_id(self.joined.member_id.clone())
                .with_generation_id_or_member_epoch(self.joined.generation_id);
            // Ending the transaction now would fence the request that is still in the broker's
            // queue.
            while self.call(&stage, 5).await.is_some_and(|staged| {
                staged.topics[0].partitions[0].error_code == CoordinatorNotAvailable.code()
            }) {
                sleep(COMMIT_INTERVAL).await;
            }
            coordinator
                .call(&end_txn_request(&id, producer, true), 5, |response| response.error_code)
                .await;
        }
        // Abort any transaction that is still open.
        while coordinator
            .call(&init_producer_id_request(&id), 5, |response| response.error_code)
            .await
            .error_code
            != 0
        {
            sleep(COMMIT_INTERVAL).await;
        }
    }
}
