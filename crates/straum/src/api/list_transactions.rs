//! `ListTransactions`: the transactional ids that this broker coordinates. Tools query all brokers,
//! and merge the lists.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_transactions_response::TransactionState;
use kafka_protocol::messages::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
};

use super::transactional::{fields, state};
use super::{signed, text};
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::patterns;

/// Kafka's state names. The `Prepare` states never occur here: a transaction ends atomically.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

pub(crate) fn handle(
    broker: &Broker,
    request: &ListTransactionsRequest,
    context: &RequestContext,
) -> ListTransactionsResponse {
    let response = ListTransactionsResponse::default();
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    let pattern = pattern.map(patterns::compile).transpose();
    let Ok(pattern) = pattern else {
        return response.with_error_code(ResponseError::InvalidRegularExpression.code());
    };
    let states = &request.state_filters;
    let unknown = states.iter().filter(|state| !STATES.contains(&&***state)).cloned().collect();
    let now_ms = signed(broker.now().time_ms);
    let all = broker.engine().transactions().filter(|(id, _)| broker.coordinated(id).is_some());
    let access = context.access(broker.image());
    let all = all.filter(|(id, _)| access.transactional_id(id).is_ok());
    let wanted = all.filter(|(id, known)| {
        let producers = &request.producer_id_filters;
        let is_old = request.duration_filter < 0
            || known.begun_ms.is_some_and(|at_ms| now_ms - signed(at_ms) > request.duration_filter);
        (states.is_empty() || states.iter().any(|wanted| **wanted == *state(known)))
            && (producers.is_empty() || producers.contains(&fields(known.producer).0))
            && is_old
            && pattern.as_ref().is_none_or(|pattern| pattern.is_match(id.as_bytes()))
    });
    let listed = wanted.map(|(id, known)| {
        TransactionState::default()
            .with_transactional_id(TransactionalId(text(id)))
            .with_producer_id(fields(known.producer).0)
            .with_transaction_state(text(state(&known)))
    });
    let listed = listed.collect();
    response.with_unknown_state_filters(unknown).with_transaction_states(listed)
}
