//! Requests of transactional producers.

use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::messages::{
    EndTxnRequest, InitProducerIdRequest, InitProducerIdResponse, ProducerId, TransactionalId,
    TxnOffsetCommitRequest, WriteTxnMarkersRequest,
};

use crate::common::{ProducerFields, group_id, str_bytes, topic_name};

/// What `InitProducerId` assigns to a producer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ProducerIdAndEpoch {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

impl ProducerIdAndEpoch {
    /// Returns the header fields of this producer's batch with the given base sequence.
    pub(crate) fn at_sequence(self, base_sequence: i32) -> ProducerFields {
        ProducerFields { id: self.id, epoch: self.epoch, base_sequence }
    }
}

impl From<&InitProducerIdResponse> for ProducerIdAndEpoch {
    fn from(response: &InitProducerIdResponse) -> Self {
        Self { id: *response.producer_id, epoch: response.producer_epoch }
    }
}

/// Builds a request for a transactional ID, with a transaction timeout of ten minutes.
pub(crate) fn init_producer_id_request(id: &str) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(Some(TransactionalId(str_bytes(id))))
        .with_transaction_timeout_ms(600_000)
}

/// Builds a `TxnOffsetCommit` request for partition 0 of a topic, from outside the group.
pub(crate) fn txn_offset_commit_request(
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    group: &str,
    topic: &str,
    offset: i64,
) -> TxnOffsetCommitRequest {
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default().with_name(topic_name(topic));
    TxnOffsetCommitRequest::default()
        .with_transactional_id(TransactionalId(str_bytes(transactional_id)))
        .with_producer_id(ProducerId(producer.id))
        .with_producer_epoch(producer.epoch)
        .with_group_id(group_id(group))
        .with_topics(vec![topic.with_partitions(vec![partition])])
}

/// Builds a request that commits or aborts a transaction.
pub(crate) fn end_txn_request(
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    is_commit: bool,
) -> EndTxnRequest {
    EndTxnRequest::default()
        .with_transactional_id(TransactionalId(str_bytes(transactional_id)))
        .with_producer_id(ProducerId(producer.id))
        .with_producer_epoch(producer.epoch)
        .with_committed(is_commit)
}

/// Builds a request with which an administrator ends a transaction in partition 0 of topic `t`.
pub(crate) fn write_marker_request(
    id: ProducerId,
    epoch: i16,
    is_commit: bool,
) -> WriteTxnMarkersRequest {
    let topic = WritableTxnMarkerTopic::default().with_name(topic_name("t"));
    let marker = WritableTxnMarker::default()
        .with_producer_id(id)
        .with_producer_epoch(epoch)
        .with_transaction_result(is_commit)
        .with_topics(vec![topic.with_partition_indexes(vec![0])]);
    WriteTxnMarkersRequest::default().with_markers(vec![marker])
}
