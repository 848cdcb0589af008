//! `ListTransactions`: lists the transactional ids that this broker coordinates. Tools query all
//! brokers and merge the lists.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_transactions_response::TransactionState;
use kafka_protocol::messages::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
};

use super::transactional::{producer_to_wire, transaction_state_name};
use super::{saturating_i64, to_wire_string};
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::patterns;

/// Kafka's transaction state names. The `Prepare` states never occur here, because a transaction
/// ends atomically.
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
    let now_ms = saturating_i64(broker.now().time_ms);
    let coordinated =
        broker.engine().transactions().filter(|(id, _)| broker.coordinated_shard(id).is_some());
    let authorizer = context.authorizer(broker.image());
    let permission =
        coordinated.filter(|(id, _)| authorizer.authorize_transactional_id(id).is_ok());
    let matching = permission.filter(|(id, transaction)| {
        let producers = &request.producer_id_filters;
        let matches_duration = request.duration_filter < 0
            || transaction
                .started_at_ms
                .is_some_and(|at_ms| now_ms - saturating_i64(at_ms) > request.duration_filter);
        (states.is_empty()
            || states.iter().any(|requested| **requested == *transaction_state_name(transaction)))
            && (producers.is_empty()
                || producers.contains(&producer_to_wire(transaction.producer).0))
            && matches_duration
            && pattern.as_ref().is_none_or(|pattern| pattern.is_match(id.as_bytes()))
    });
    let listed = matching.map(|(id, transaction)| {
        TransactionState::default()
            .with_transactional_id(TransactionalId(to_wire_string(id)))
            .with_producer_id(producer_to_wire(transaction.producer).0)
            .with_transaction_state(to_wire_string(transaction_state_name(&transaction)))
    });
    let listed = listed.collect();
    response.with_unknown_state_filters(unknown).with_transaction_states(listed)
}
