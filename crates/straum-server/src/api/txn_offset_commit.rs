//! `TxnOffsetCommit`: the offsets that a consumer group will have committed when a transaction is committed. Apart from refused
//! partitions, all of a request are taken, or none.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use straum::{Outcome, TransactionalProducer};

use super::transactional::{IN_EPOCH, Later, producer};
use super::{check_group, code};
use crate::broker::Broker;
use crate::broker::offsets::OffsetCommit;
use crate::broker::transactions::Outcomes;
use crate::groups::{Committer, at_once};
use crate::server::call::RequestContext;

/// The first version whose clients know `TRANSACTION_ABORTABLE`.
const FIRST_WITH_ABORTABLE: i16 = 4;

/// The first version with a new epoch for each transaction, which needs no `AddOffsetsToTxn` before it (KIP-890).
const FIRST_ALONE: i16 = 5;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &TxnOffsetCommitRequest,
    context: &RequestContext,
) -> Later<TxnOffsetCommitResponse> {
    let version = context.version;
    let (staged, refused) = stage(broker, request, context);
    let topics = request.topics.clone();
    Box::pin(async move {
        let error = match staged.await? {
            Ok(outcomes) => outcomes.last().and_then(|outcome| error(*outcome, version)),
            Err(error) => Some(error),
        };
        let mut refused = refused.into_iter();
        let topics = topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| {
                let outcome = refused.next().flatten().or(error).map_or(Ok(()), Err);
                TxnOffsetCommitResponsePartition::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(code(&outcome))
            });
            let partitions = partitions.collect();
            TxnOffsetCommitResponseTopic::default()
                .with_name(topic.name)
                .with_partitions(partitions)
        });
        Ok(TxnOffsetCommitResponse::default().with_topics(topics.collect()))
    })
}

/// Stages the offsets of all partitions that are not refused. Returns the error of each that is.
fn stage(
    broker: &mut Broker,
    request: &TxnOffsetCommitRequest,
    context: &RequestContext,
) -> (Outcomes, Vec<Option<ResponseError>>) {
    let (group, transactional_id) = (&request.group_id, &request.transactional_id);
    let access = context.access(&broker.topics);
    let allowed = access.transactional_id(transactional_id).and_then(|()| access.group(group));
    if let Err(error) = allowed.and_then(|()| broker.check_coordinator(group)) {
        return (at_once(Err(error)), Vec::new());
    }
    let by = Committer {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id,
    };
    let transaction = match context.version {
        FIRST_ALONE.. => IN_EPOCH,
        _ => broker.transaction_number(transactional_id),
    };
    let producer = producer(request.producer_id, request.producer_epoch);
    let producer = TransactionalProducer { transactional_id, producer, transaction };
    // Older clients name none, and may commit for any group, as in Kafka.
    let names_member = by.generation >= 0 || !by.member_id.is_empty() || by.instance_id.is_some();
    let Broker { groups, topics, now, .. } = broker;
    let access = context.access(topics);
    let partitions = request
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |partition| (&topic.name, partition)));
    let commits = partitions.map(|(topic, partition)| {
        let index = partition.partition_index;
        let (topic, log) = access.partition(topic, index)?;
        check_group(group)?;
        if names_member {
            match groups.check_commit(group, &by, (topic, index), *now) {
                Err(ResponseError::StaleMemberEpoch) => Err(ResponseError::IllegalGeneration)?,
                Ok(()) | Err(ResponseError::RebalanceInProgress) => {}
                Err(error) => Err(error)?,
            }
        }
        let (offset, epoch) = (partition.committed_offset, partition.committed_leader_epoch);
        OffsetCommit::new(log.to_owned(), offset, epoch, partition.committed_metadata.as_ref())
    });
    let commits: Vec<_> = commits.collect();
    let stage = commits.iter().flatten().map(|commit| commit.stage(group, producer));
    let staged = broker.submit(&broker.as_coordinator(group), &stage.collect::<Vec<_>>());
    (staged, commits.iter().map(|commit| commit.as_ref().err().copied()).collect())
}

fn error(outcome: Outcome, version: i16) -> Option<ResponseError> {
    match outcome {
        Outcome::Done => None,
        Outcome::UnknownProducer => Some(ResponseError::InvalidProducerIdMapping),
        Outcome::Fenced => Some(ResponseError::InvalidProducerEpoch),
        Outcome::NotInTransaction if version < FIRST_WITH_ABORTABLE => {
            Some(ResponseError::InvalidTxnState)
        }
        Outcome::NotInTransaction => Some(ResponseError::TransactionAbortable),
        Outcome::Conflict(_) => Some(ResponseError::NotCoordinator),
        _ => Some(ResponseError::CoordinatorLoadInProgress),
    }
}
