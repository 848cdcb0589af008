//! Producer IDs, and a transactional producer that can send each request on another connection.

use kafka_protocol::error::ResponseError::ConcurrentTransactions;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    ProduceRequest, ProducerId, TransactionalId, TxnOffsetCommitRequest,
};

use crate::common::{
    Client, ProducerIdAndEpoch, end_txn_request, group_id, init_producer_id_request, is_error,
    produce_request, str_bytes, topic_name, transactional_batch, txn_offset_commit_request,
};

impl Client {
    /// Obtains a producer ID for an idempotent producer without a transactional ID.
    pub(crate) async fn init_producer_id(&mut self) -> i64 {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        *self.request(&request, 4).await.producer_id
    }
}

/// A transactional producer. Its methods return error codes, and use partition 0.
pub(crate) struct TxnProducer {
    /// The transactional ID.
    pub(crate) id: &'static str,
    /// The transaction protocol version: 1 or 2.
    pub(crate) version: u8,
    pub(crate) id_and_epoch: ProducerIdAndEpoch,
    /// The sequence number of the next record in this epoch.
    pub(crate) next_sequence: i32,
}

impl TxnProducer {
    /// Returns a producer that has obtained its producer ID.
    pub(crate) async fn new(client: &mut Client, id: &'static str, version: u8) -> Self {
        let mut producer = Self::uninitialized(id, version);
        assert_eq!(producer.init_producer_id(client).await, 0);
        producer
    }

    /// Returns a producer that has not sent `InitProducerId` yet.
    pub(crate) fn uninitialized(id: &'static str, version: u8) -> Self {
        let id_and_epoch = ProducerIdAndEpoch { id: -1, epoch: -1 };
        Self { id, version, id_and_epoch, next_sequence: 0 }
    }

    pub(crate) fn transactional_id(&self) -> TransactionalId {
        TransactionalId(str_bytes(self.id))
    }

    /// Sends `InitProducerId` to obtain a producer ID or bump the epoch.
    pub(crate) async fn init_producer_id(&mut self, client: &mut Client) -> i16 {
        let request = init_producer_id_request(self.id)
            .with_transaction_timeout_ms(60_000)
            .with_producer_id(ProducerId(self.id_and_epoch.id))
            .with_producer_epoch(self.id_and_epoch.epoch);
        let response = client.call(&request, 5).await;
        if response.error_code == 0 {
            self.id_and_epoch = ProducerIdAndEpoch::from(&response);
            self.next_sequence = 0;
        }
        response.error_code
    }

    /// Sends `AddPartitionsToTxn`.
    pub(crate) async fn add_partition(&self, client: &mut Client, topic: &str) -> i16 {
        self.add_partitions(client, topic, vec![0]).await
    }

    /// Sends `AddPartitionsToTxn` for several partitions. Returns the first partition's error code.
    pub(crate) async fn add_partitions(
        &self,
        client: &mut Client,
        topic: &str,
        partitions: Vec<i32>,
    ) -> i16 {
        let topic = AddPartitionsToTxnTopic::default().with_name(topic_name(topic));
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.transactional_id())
            .with_v3_and_below_producer_id(ProducerId(self.id_and_epoch.id))
            .with_v3_and_below_producer_epoch(self.id_and_epoch.epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions(partitions)]);
        let response = client.call(&request, 3).await;
        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    /// Builds the request that [`Self::produce_record`] would send.
    pub(crate) fn produce_request(&self, topic: &str, value: &str) -> ProduceRequest {
        let producer = self.id_and_epoch.at_sequence(self.next_sequence);
        let batch = transactional_batch(producer, &[(1, value.split(':').next(), value)]);
        produce_request(topic, vec![(0, batch)])
            .with_transactional_id(Some(self.transactional_id()))
    }

    /// Produces a record without `AddPartitionsToTxn`. The key is the part of the value before the
    /// first colon.
    pub(crate) async fn produce_record(
        &mut self,
        client: &mut Client,
        topic: &str,
        value: &str,
    ) -> i16 {
        let version = if self.version == 1 { 10 } else { 12 };
        let response = client.call(&self.produce_request(topic, value), version).await;
        let code = response.responses[0].partition_responses[0].error_code;
        self.next_sequence += i32::from(code == 0);
        code
    }

    /// Produces a record as the protocol version requires. Panics on an error.
    pub(crate) async fn send(&mut self, client: &mut Client, topic: &str, value: &str) {
        if self.version == 1 {
            assert_eq!(self.add_partition(client, topic).await, 0);
        }
        assert_eq!(self.produce_record(client, topic, value).await, 0);
    }

    /// Builds the request that [`Self::end_txn`] would send.
    pub(crate) fn end_txn_request(&self, is_commit: bool) -> EndTxnRequest {
        end_txn_request(self.id, self.id_and_epoch, is_commit)
    }

    /// Commits or aborts the transaction. Retries on `CONCURRENT_TRANSACTIONS`.
    pub(crate) async fn end_txn(&mut self, client: &mut Client, is_commit: bool) -> i16 {
        let version = if self.version == 1 { 4 } else { 5 };
        let mut response = client.call(&self.end_txn_request(is_commit), version).await;
        while is_error(response.error_code, ConcurrentTransactions) {
            response = client.call(&self.end_txn_request(is_commit), version).await;
        }
        if self.version == 2 && response.error_code == 0 {
            self.id_and_epoch =
                ProducerIdAndEpoch { id: *response.producer_id, epoch: response.producer_epoch };
            self.next_sequence = 0;
        }
        response.error_code
    }

    /// Builds a `TxnOffsetCommit` request for topic `t` and group `g`.
    pub(crate) fn offset_commit_request(&self, offset: i64) -> TxnOffsetCommitRequest {
        txn_offset_commit_request(self.id, self.id_and_epoch, "g", "t", offset)
    }

    /// Adds an offset commit for topic `t` and group `g` to the transaction.
    pub(crate) async fn stage_offset(
        &self,
        client: &mut Client,
        offset: i64,
        generation: i32,
    ) -> i16 {
        self.stage_offset_as(client, offset, "", generation).await
    }

    /// Like [`Self::stage_offset`], but as the given group member.
    pub(crate) async fn stage_offset_as(
        &self,
        client: &mut Client,
        offset: i64,
        member: &str,
        epoch: i32,
    ) -> i16 {
        if self.version == 1 {
            let request = AddOffsetsToTxnRequest::default()
                .with_transactional_id(self.transactional_id())
                .with_producer_id(ProducerId(self.id_and_epoch.id))
                .with_producer_epoch(self.id_and_epoch.epoch)
                .with_group_id(group_id("g"));
            let error_code = client.call(&request, 4).await.error_code;
            if error_code != 0 {
                return error_code;
            }
        }
        let request = self.offset_commit_request(offset);
        let request =
            request.with_generation_id_or_member_epoch(epoch).with_member_id(str_bytes(member));
        let response = client.call(&request, if self.version == 1 { 4 } else { 5 }).await;
        response.topics[0].partitions[0].error_code
    }
}
