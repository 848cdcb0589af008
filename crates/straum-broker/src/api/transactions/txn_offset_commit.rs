//! `TxnOffsetCommit`: stages offsets, which are committed when the transaction commits. The
//! coordinator validates the member, and the coordinator epoch fences the write (KIP-447).

use std::iter;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{GroupId, TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use straum_engine::{Outcome, TransactionalProducer};

use super::transactional::{IDENTIFIED_BY_EPOCH, may_be_abandoned, producer_from_wire};
use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::errors::to_error_code;
use crate::api::groups::offset_commit::{check_batch_size, partition_results};
use crate::api::groups::validate_group_id;
use crate::api::write_batch::size_limited_write_batch;
use crate::background::transactions;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::OffsetCommitter;
use crate::groups::offsets::{OffsetCommit, check_metadata};

/// The first version that supports `TRANSACTION_ABORTABLE`.
const FIRST_VERSION_WITH_ABORTABLE: i16 = 4;

/// The first version that bumps the epoch per transaction, and needs no `AddOffsetsToTxn`
/// (KIP-890).
const FIRST_VERSION_WITH_EPOCH_BUMP: i16 = 5;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<TxnOffsetCommitRequest>,
    context: &RequestContext,
) -> ReplyResult<TxnOffsetCommitRequest> {
    let id = &request.group_id;
    let transactional_id = &request.transactional_id;
    let authorizer = context.authorizer(coordinator.broker().image());
    authorizer
        .validate_transactional_id(transactional_id)
        .and_then(|()| authorizer.authorize_group(id))?;
    let version = context.version;
    let broker = coordinator.broker();
    let transaction = match version {
        FIRST_VERSION_WITH_EPOCH_BUMP.. => IDENTIFIED_BY_EPOCH,
        _ if may_be_abandoned(context, broker, transactional_id) => transactions::NO_TRANSACTION,
        _ => transactions::current_transaction_number(broker.engine(), transactional_id),
    };

    let mut group = coordinator.group(id)?;
    let is_share_group = group.is_share_group(id);
    let committer = OffsetCommitter {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id_or_member_epoch,
    };
    let producer = producer_from_wire(request.producer_id, request.producer_epoch);
    let producer = TransactionalProducer { transactional_id, producer, transaction };
    // Older clients send no member information and may commit for any group, as in Kafka.
    let has_member = committer.generation >= 0
        || !committer.member_id.is_empty()
        || committer.instance_id.is_some();

    let authorizer = context.authorizer(group.image);
    let mut batch = size_limited_write_batch();
    let mut admitted = Vec::new();
    let max_metadata_len = group.image.group_settings(id).max_offset_metadata_len;
    let has_only_offsets = group.groups.get(id).is_none() && group.exists(id);
    let validate = group.groups.offset_commit_validator(id, &committer, group.now);
    for topic in &request.topics {
        admitted.extend(topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let (topic, log) = authorizer.topic_id_and_log_name(&topic.name, index)?;
            validate_group_id(id)?;
            if has_member || is_share_group {
                match validate((topic, index)) {
                    Err(_) if has_only_offsets => Err(ResponseError::UnknownMemberId)?,
                    Err(ResponseError::StaleMemberEpoch) => Err(ResponseError::IllegalGeneration)?,
                    Ok(()) | Err(ResponseError::RebalanceInProgress) => {}
                    Err(error) => Err(error)?,
                }
            }
            let offset = partition.committed_offset;
            let epoch = partition.committed_leader_epoch;
            let metadata = partition.committed_metadata.as_ref();
            check_metadata(metadata, max_metadata_len)?;
            let commit = OffsetCommit::new(log, offset, epoch, metadata);
            batch.push(&commit.transactional_commit_command(id, producer));
            Ok(())
        }));
    }
    drop(validate);
    check_batch_size(&batch)?;

    let written = group.propose(batch);
    let request = Arc::clone(request);
    Ok(Reply::AfterWrite(Box::pin(async move {
        let results = partition_results(admitted, written.await, move |outcome| {
            outcome_to_result(outcome, version)
        });
        Ok(build_response(&request, results))
    })))
}

fn outcome_to_result(outcome: Outcome, version: i16) -> Result<(), ResponseError> {
    Err(match outcome {
        Outcome::Done => return Ok(()),
        Outcome::UnknownProducer => ResponseError::InvalidProducerIdMapping,
        Outcome::Fenced => ResponseError::InvalidProducerEpoch,
        Outcome::NotInTransaction if version < FIRST_VERSION_WITH_ABORTABLE => {
            ResponseError::InvalidTxnState
        }
        Outcome::NotInTransaction => ResponseError::TransactionAbortable,
        _ => ResponseError::CoordinatorLoadInProgress,
    })
}

impl CoordinatorRequest for TxnOffsetCommitRequest {
    fn group(&self) -> Option<&GroupId> {
        None // The transactional id is authorized first.
    }

    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        let topics = self.topics.iter();
        topics.flat_map(|topic| {
            topic.partitions.iter().map(|partition| (&**topic.name, partition.partition_index))
        })
    }

    fn error_response(&self, error: ResponseError) -> TxnOffsetCommitResponse {
        build_response(self, iter::repeat(Err(error)))
    }
}

/// Builds the response from the results of all partitions, in request order.
fn build_response(
    request: &TxnOffsetCommitRequest,
    mut results: impl Iterator<Item = Result<(), ResponseError>>,
) -> TxnOffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(to_error_code(&result))
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}
