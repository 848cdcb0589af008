//! The common part of the transaction APIs.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ProducerId;
use straum_engine::{Outcome, ProducerEpoch, TransactionState, WriteBatch};

use super::call::{Call, CloseConnection};
use crate::broker::Broker;

/// Proposes a transaction's commands. Returns the outcome of the last one, or the error for the
/// client. Older clients do not know `PRODUCER_FENCED`.
pub(super) async fn propose(
    call: &Call,
    knows_fencing: bool,
    build: impl FnOnce(&Broker) -> WriteBatch + Send + 'static,
) -> Result<Result<Outcome, ResponseError>, CloseConnection> {
    let ((), written) = call.server.broker.propose_with(|broker| (build(broker), ())).await?;
    let outcomes = written.map_err(|error| {
        tracing::warn!(%error, "transaction write failed");
        ResponseError::CoordinatorNotAvailable // Clients retry it, and assume no outcome.
    });
    Ok(outcomes.and_then(|outcomes| match outcomes.last() {
        // The topic was deleted after the request was admitted. The retry reports which one.
        _ if outcomes.contains(&Outcome::UnknownPartition) => {
            Err(ResponseError::ConcurrentTransactions)
        }
        None | Some(Outcome::Done) => Ok(Outcome::Done),
        Some(Outcome::Producer(producer)) => Ok(Outcome::Producer(*producer)),
        Some(Outcome::UnknownProducer) => Err(ResponseError::InvalidProducerIdMapping),
        Some(Outcome::Fenced) if knows_fencing => Err(ResponseError::ProducerFenced),
        Some(Outcome::Fenced) => Err(ResponseError::InvalidProducerEpoch),
        Some(Outcome::NotInTransaction) => Err(ResponseError::InvalidTxnState),
        Some(Outcome::Outdated(_)) => Err(ResponseError::ConcurrentTransactions),
        Some(_) => Err(ResponseError::CoordinatorNotAvailable),
    }))
}

/// Kafka's name for the state of a transactional id.
pub(super) fn state(known: &TransactionState) -> &'static str {
    match (known.begun_ms, known.was_committed) {
        (Some(_), _) => "Ongoing",
        (None, None) => "Empty",
        (None, Some(true)) => "CompleteCommit",
        (None, Some(false)) => "CompleteAbort",
    }
}

/// A producer from a request's fields. Negative values match no producer.
pub(super) fn producer(id: ProducerId, epoch: i16) -> ProducerEpoch {
    ProducerEpoch { id: id.0.cast_unsigned(), epoch: epoch.cast_unsigned() }
}

/// The transaction number when the producer epoch identifies the transaction.
pub(super) const IN_EPOCH: u64 = 0;

/// A producer as a response's fields.
pub(super) fn fields(producer: ProducerEpoch) -> (ProducerId, i16) {
    (ProducerId(producer.id.cast_signed()), producer.epoch.cast_signed())
}
