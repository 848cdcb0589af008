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

use super::batch::Batch;
use super::bugs::Bug;
use super::connection::{Ask, NoResponse};
use super::memory::Planted;

/// The isolation level of clients that read everything.
const READ_UNCOMMITTED: i8 = 0;

pub(crate) fn fetch(
    bug: Bug,
    planted: &Planted,
    mut request: FetchRequest,
    ask: &mut Ask<FetchRequest>,
) -> Result<FetchResponse, NoResponse> {
    let mut response = ask(&request)?;
    if request.isolation_level == READ_UNCOMMITTED {
        return Ok(response);
    }
    if bug == Bug::ReadOpen {
        request.isolation_level = READ_UNCOMMITTED;
        let stable = std::mem::replace(&mut response, ask(&request)?);
        let aborted = stable.responses.into_iter().flat_map(|topic| topic.partitions);
        let all = response.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
        for (partition, stable) in all.zip(aborted) {
            partition.aborted_transactions = stable.aborted_transactions;
            partition.last_stable_offset = partition.high_watermark;
        }
        return Ok(response);
    }
    let memory = planted.memory();
    for topic in &mut response.responses {
        for partition in &mut topic.partitions {
            let log = (topic.topic.clone(), partition.partition_index);
            if bug == Bug::HideAborted {
                partition.aborted_transactions = Some(Vec::new());
                continue;
            }
            let mut batches = Batch::all(partition.records.as_deref().unwrap_or_default());
            batches.retain(|batch| memory.left_out.contains(&(log.clone(), batch.base_offset())));
            let aborted = batches.iter().map(|batch| {
                let aborted = AbortedTransaction::default().with_first_offset(batch.base_offset());
                aborted.with_producer_id(batch.producer().0.into())
            });
            partition.aborted_transactions.get_or_insert_default().extend(aborted);
        }
    }
    Ok(response)
}

/// The end that comes right after this batch, if the bug strikes.
pub(crate) fn end_early(planted: &Planted, request: &ProduceRequest) -> Option<EndTxnRequest> {
    let id = request.transactional_id.clone()?;
    let batch =
        Batch::idempotent(request.topic_data.first()?.partition_data.first()?.records.as_ref())?;
    let (producer, epoch) = batch.producer();
    let end = EndTxnRequest::default().with_transactional_id(id).with_producer_id(producer.into());
    let strikes = planted.memory().strikes(Bug::CommitEarly);
    strikes.then(|| end.with_producer_epoch(epoch).with_committed(true))
}

/// Aborts a transaction that was to be committed, and refuses its producer.
pub(crate) fn abort(
    planted: &Planted,
    mut request: EndTxnRequest,
    ask: &mut Ask<EndTxnRequest>,
) -> Result<EndTxnResponse, NoResponse> {
    if !request.committed || !planted.memory().strikes(Bug::CommitStaged) {
        return Ok(ask(&request)?);
    }
    request.committed = false;
    Ok(ask(&request)?.with_error_code(ResponseError::ProducerFenced.code()))
}

/// The same offsets as a commit that does not wait for the transaction.
pub(crate) fn at_once(request: &TxnOffsetCommitRequest) -> OffsetCommitRequest {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(partition.partition_index)
                .with_committed_offset(partition.committed_offset)
        });
        let wanted = OffsetCommitRequestTopic::default().with_name(topic.name.clone());
        wanted.with_partitions(partitions.collect())
    });
    OffsetCommitRequest::default()
        .with_group_id(request.group_id.clone())
        .with_generation_id_or_member_epoch(request.generation_id)
        .with_member_id(request.member_id.clone())
        .with_topics(topics.collect())
}

/// Acknowledges offsets that the broker never gets.
pub(crate) fn forget(request: &TxnOffsetCommitRequest) -> TxnOffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
        });
        let done = TxnOffsetCommitResponseTopic::default().with_name(topic.name.clone());
        done.with_partitions(partitions.collect())
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}
