//! `TxnOffsetCommit`: stages the offsets that a group commits when a transaction commits. The
//! member is validated in the coordinator, and the write is fenced by the coordinator epoch
//! (KIP-447).

use std::iter;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{GroupId, TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use straum_engine::{Outcome, TransactionalProducer};

use super::call::{AfterWrite, CoordinatorRequest, RequestContext};
use super::offset_commit::partition_results;
use super::transactional::{IN_EPOCH, producer};
use super::{check_group, code, partition_batch};
use crate::broker::coordination::Coordination;
use crate::groups::Committer;
use crate::groups::offsets::OffsetCommit;
use crate::transactions;

/// The first version that supports `TRANSACTION_ABORTABLE`.
const FIRST_WITH_ABORTABLE: i16 = 4;

/// The first version that bumps the epoch per transaction, and needs no `AddOffsetsToTxn`
/// (KIP-890).
const FIRST_ALONE: i16 = 5;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<TxnOffsetCommitRequest>,
    context: &RequestContext,
) -> Result<AfterWrite<TxnOffsetCommitResponse>, ResponseError> {
    let (id, transactional_id) = (&request.group_id, &request.transactional_id);
    let access = context.access(coordination.broker().image());
    access.transactional_id(transactional_id).and_then(|()| access.group(id))?;
    let mut group = coordination.group(id)?;
    let by = Committer {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id,
    };
    let version = context.version;
    let transaction = match version {
        FIRST_ALONE.. => IN_EPOCH,
        _ => transactions::current_number(group.engine, transactional_id),
    };
    let producer = producer(request.producer_id, request.producer_epoch);
    let producer = TransactionalProducer { transactional_id, producer, transaction };
    // Older clients name no member, and may commit for any group, as in Kafka.
    let names_member = by.generation >= 0 || !by.member_id.is_empty() || by.instance_id.is_some();
    let access = context.access(group.image);
    let (mut batch, mut admitted) = (partition_batch(), Vec::new());
    for topic in &request.topics {
        admitted.extend(topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let (topic, log) = access.partition(&topic.name, index)?;
            check_group(id)?;
            if names_member {
                match group.groups.check_commit(id, &by, (topic, index), group.now) {
                    Err(ResponseError::StaleMemberEpoch) => Err(ResponseError::IllegalGeneration)?,
                    Ok(()) | Err(ResponseError::RebalanceInProgress) => {}
                    Err(error) => Err(error)?,
                }
            }
            let (offset, epoch) = (partition.committed_offset, partition.committed_leader_epoch);
            let commit =
                OffsetCommit::new(log, offset, epoch, partition.committed_metadata.as_ref())?;
            batch.push(&commit.stage(id, producer));
            Ok(())
        }));
    }
    let (written, request) = (group.propose(batch), Arc::clone(request));
    Ok(Box::pin(async move {
        let results = partition_results(admitted, written.await, move |it| result(it, version));
        Ok(response(&request, results))
    }))
}

fn result(outcome: Outcome, version: i16) -> Result<(), ResponseError> {
    Err(match outcome {
        Outcome::Done => return Ok(()),
        Outcome::UnknownProducer => ResponseError::InvalidProducerIdMapping,
        Outcome::Fenced => ResponseError::InvalidProducerEpoch,
        Outcome::NotInTransaction if version < FIRST_WITH_ABORTABLE => {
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
        topics
            .flat_map(|topic| topic.partitions.iter().map(|it| (&**topic.name, it.partition_index)))
    }

    fn refuse(&self, error: ResponseError) -> TxnOffsetCommitResponse {
        response(self, iter::repeat(Err(error)))
    }
}

/// The response with the results of all partitions, in order.
fn response(
    request: &TxnOffsetCommitRequest,
    mut results: impl Iterator<Item = Result<(), ResponseError>>,
) -> TxnOffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code(&result))
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}
