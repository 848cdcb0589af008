//! Bugs in transactions.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_response::AbortedTransaction;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    EndTxnRequest, EndTxnResponse, FetchRequest, FetchResponse, OffsetCommitRequest,
    ProduceRequest, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};

use super::batch::RawBatch;
use super::bugs::Bug;
use super::connection::{ForwardFn, NoResponseReason};
use super::state::BugInjector;

/// The isolation level that includes records of open and aborted transactions.
const READ_UNCOMMITTED: i8 = 0;

pub(crate) fn handle_fetch(
    bug: Bug,
    injector: &BugInjector,
    mut request: FetchRequest,
    forward: &mut ForwardFn<FetchRequest>,
) -> Result<FetchResponse, NoResponseReason> {
    let mut response = forward(&request)?;
    if request.isolation_level == READ_UNCOMMITTED {
        return Ok(response);
    }
    if bug == Bug::ExposeOpenTransactions {
        request.isolation_level = READ_UNCOMMITTED;
        let stable = std::mem::replace(&mut response, forward(&request)?);
        let stable_partitions = stable.responses.into_iter().flat_map(|topic| topic.partitions);
        let partitions = response.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
        for (partition, stable) in partitions.zip(stable_partitions) {
            partition.aborted_transactions = stable.aborted_transactions;
            partition.last_stable_offset = partition.high_watermark;
        }
        return Ok(response);
    }
    let state = injector.state();
    for topic in &mut response.responses {
        for partition in &mut topic.partitions {
            let key = (topic.topic.clone(), partition.partition_index);
            if bug == Bug::OmitAbortedList {
                partition.aborted_transactions = Some(Vec::new());
                continue;
            }
            let mut batches = RawBatch::parse_all(partition.records.as_deref().unwrap_or_default());
            batches.retain(|batch| {
                state.falsely_aborted.contains(&(key.clone(), batch.base_offset()))
            });
            let aborted = batches.iter().map(|batch| {
                let aborted = AbortedTransaction::default().with_first_offset(batch.base_offset());
                aborted.with_producer_id(batch.producer_id_and_epoch().0.into())
            });
            partition.aborted_transactions.get_or_insert_default().extend(aborted);
        }
    }
    Ok(response)
}

/// Returns an `EndTxn` request that commits right after this batch, if the bug triggers.
pub(crate) fn premature_commit_request(
    injector: &BugInjector,
    request: &ProduceRequest,
) -> Option<EndTxnRequest> {
    let id = request.transactional_id.clone()?;
    let batch = RawBatch::parse_idempotent(
        request.topic_data.first()?.partition_data.first()?.records.as_ref(),
    )?;
    let (producer, epoch) = batch.producer_id_and_epoch();
    let end = EndTxnRequest::default().with_transactional_id(id).with_producer_id(producer.into());
    let is_triggered = injector.state().should_trigger(Bug::CommitEarly);
    is_triggered.then(|| end.with_producer_epoch(epoch).with_committed(true))
}

/// Turns a transaction commit into an abort and fences the producer, if the bug triggers.
pub(crate) fn abort_instead_of_commit(
    injector: &BugInjector,
    mut request: EndTxnRequest,
    forward: &mut ForwardFn<EndTxnRequest>,
) -> Result<EndTxnResponse, NoResponseReason> {
    if !request.committed || !injector.state().should_trigger(Bug::CommitStagedOffsets) {
        return Ok(forward(&request)?);
    }
    request.committed = false;
    Ok(forward(&request)?.with_error_code(ResponseError::ProducerFenced.code()))
}

/// Converts a transactional offset commit into one that takes effect immediately.
pub(crate) fn to_immediate_commit(request: &TxnOffsetCommitRequest) -> OffsetCommitRequest {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(partition.partition_index)
                .with_committed_offset(partition.committed_offset)
        });
        let commit_topic = OffsetCommitRequestTopic::default().with_name(topic.name.clone());
        commit_topic.with_partitions(partitions.collect())
    });
    OffsetCommitRequest::default()
        .with_group_id(request.group_id.clone())
        .with_generation_id_or_member_epoch(request.generation_id_or_member_epoch)
        .with_member_id(request.member_id.clone())
        .with_topics(topics.collect())
}

/// Acknowledges a transactional offset commit without forwarding it.
pub(crate) fn fake_acknowledgment(request: &TxnOffsetCommitRequest) -> TxnOffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
        });
        let acknowledged = TxnOffsetCommitResponseTopic::default().with_name(topic.name.clone());
        acknowledged.with_partitions(partitions.collect())
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}
