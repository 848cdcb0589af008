//! The parts that the requests of transactions share.

use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ProducerId;
use straum::{Outcome, ProducerEpoch, TransactionState};
use tokio::sync::oneshot::error::RecvError;

use crate::broker::transactions::Outcomes;

/// A response that comes when the commands of its request are decided.
pub(crate) type Later<A> = BoxFuture<'static, Result<A, RecvError>>;

/// The outcome of the last command, or the error for the client. Older clients do not know `PRODUCER_FENCED`.
pub(super) async fn decided(
    outcomes: Outcomes,
    knows_fencing: bool,
) -> Result<Result<Outcome, ResponseError>, RecvError> {
    Ok(outcomes.await?.and_then(|outcomes| match outcomes.last() {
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

/// A producer as a request has it. Numbers below 0 are those of no producer.
pub(super) fn producer(id: ProducerId, epoch: i16) -> ProducerEpoch {
    ProducerEpoch { id: id.0.cast_unsigned(), epoch: epoch.cast_unsigned() }
}

/// The number of a transaction whose epoch says which one it is.
pub(super) const IN_EPOCH: u64 = 0;

/// A producer as a response has it.
pub(super) fn fields(producer: ProducerEpoch) -> (ProducerId, i16) {
    (ProducerId(producer.id.cast_signed()), producer.epoch.cast_signed())
}
