//! `ListTransactions`: lists the transactional ids that this broker coordinates. Tools query all
//! brokers and merge the lists.

use std::collections::HashSet;
use std::mem;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_transactions_response::TransactionState;
use kafka_protocol::messages::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
};

use super::transactional::{producer_to_wire, transaction_state_name};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::read::ResponseTooLarge;
use crate::api::wire::{saturating_i64, to_wire_string};
use crate::broker::Broker;
use crate::metadata::patterns::Matcher;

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

pub(crate) async fn handle(
    call: ApiCall,
    request: ListTransactionsRequest,
) -> Result<ListTransactionsResponse, CloseConnection> {
    let pattern = request.transactional_id_pattern.clone().filter(|pattern| !pattern.is_empty());
    let listed = call.read(move |broker, context| list(broker, context, &request)).await?;
    let Some(pattern) = pattern else { return Ok(listed) };
    let matching = call.run_in_slot(move || keep_matching(listed, &pattern)).await?;
    let error_code = ResponseError::InvalidRegularExpression.code();
    Ok(matching.unwrap_or_else(|| ListTransactionsResponse::default().with_error_code(error_code)))
}

/// Lists the authorized transactional ids that pass every filter but the pattern.
fn list(
    broker: &Broker,
    context: &RequestContext,
    request: &ListTransactionsRequest,
) -> Result<ListTransactionsResponse, ResponseTooLarge> {
    let states: HashSet<&str> = request.state_filters.iter().map(|state| &**state).collect();
    let producers: HashSet<_> = request.producer_id_filters.iter().collect();
    let now_ms = saturating_i64(broker.now().time_ms);
    let authorizer = context.authorizer(broker.image());
    let listed = broker.engine().transactions().filter_map(|(id, transaction)| {
        // Kafka also lists transactions that have ended. Their start time is not stored here.
        let since_ms = transaction.started_at_ms.unwrap_or(transaction.updated_at_ms);
        let age_ms = now_ms - saturating_i64(since_ms);
        let state = transaction_state_name(&transaction);
        let producer_id = producer_to_wire(transaction.producer).id;
        let is_listed = (states.is_empty() || states.contains(state))
            && (producers.is_empty() || producers.contains(&producer_id))
            && (request.duration_filter < 0 || age_ms > request.duration_filter)
            && broker.coordinated_shard(id).is_some()
            && authorizer.authorize_transactional_id(id).is_ok();
        is_listed.then(|| {
            TransactionState::default()
                .with_transactional_id(TransactionalId(to_wire_string(id)))
                .with_producer_id(producer_id)
                .with_transaction_state(state.into())
        })
    });
    let unknown = request.state_filters.iter().filter(|state| !STATES.contains(&state.as_str()));
    Ok(ListTransactionsResponse::default()
        .with_unknown_state_filters(unknown.cloned().collect())
        .with_transaction_states(context.collect_entries(listed)?))
}

/// Keeps the ids that match a pattern. Returns `None` if the pattern is invalid or too expensive.
fn keep_matching(
    mut response: ListTransactionsResponse,
    pattern: &str,
) -> Option<ListTransactionsResponse> {
    let mut matcher = Matcher::new(pattern).ok()?;
    for listed in mem::take(&mut response.transaction_states) {
        if matcher.is_match(&listed.transactional_id)? {
            response.transaction_states.push(listed);
        }
    }
    Some(response)
}
