//! `ListTransactions`: lists the transactional ids that this broker coordinates. Tools query all
//! brokers and merge the lists.

use std::collections::HashSet;

use futures_util::TryFutureExt;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_transactions_response::TransactionState;
use kafka_protocol::messages::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
};

use super::transactional::{producer_to_wire, transaction_state_name};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::slices::take_page;
use crate::api::wire::saturating_i64;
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
    call.mark_large();
    call.read_barrier().await?;
    let response = ListTransactionsResponse::default();
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    call.reserve(pattern.map_or(0, Matcher::memory_bytes)).await?;
    let Ok(mut matcher) = pattern.map(Matcher::new).transpose() else {
        return Ok(response.with_error_code(ResponseError::InvalidRegularExpression.code()));
    };

    let states: HashSet<&str> = request.state_filters.iter().map(|state| &**state).collect();
    let producers: HashSet<_> = request.producer_id_filters.iter().collect();
    let broker = &call.server.broker;
    let now_ms = saturating_i64(broker.read_local(|broker| broker.now().time_ms).await?);
    let read_page = |after: Option<String>| {
        let page = broker.read_applied(move |broker| {
            let transactions = broker.engine().transactions_after(after.as_deref());
            take_page(
                transactions.map(|(id, state)| (id, broker.coordinated_shard(id).map(|_| state))),
            )
        });
        page.map_err(CloseConnection::from)
    };

    let mut is_too_expensive = false;
    let is_listed = |id: &str, transaction: &Option<straum_engine::TransactionState>| {
        let Some(transaction) = transaction else { return false };
        // Kafka also lists transactions that have ended. Their start time is not stored here.
        let since_ms = transaction.started_at_ms.unwrap_or(transaction.updated_at_ms);
        let age_ms = now_ms - saturating_i64(since_ms);
        (states.is_empty() || states.contains(transaction_state_name(transaction)))
            && (producers.is_empty()
                || producers.contains(&producer_to_wire(transaction.producer).id))
            && (request.duration_filter < 0 || age_ms > request.duration_filter)
            && call.context.authorizer(&broker.image()).authorize_transactional_id(id).is_ok()
            && matcher.as_mut().is_none_or(|matcher| {
                let is_match = matcher.is_match(id);
                is_too_expensive |= is_match.is_none();
                is_match == Some(true)
            })
    };
    let matching = call.read_list(read_page, is_listed).await?;
    if is_too_expensive {
        return Ok(response.with_error_code(ResponseError::InvalidRegularExpression.code()));
    }

    let listed = matching.into_iter().filter_map(|(id, transaction)| {
        let listed = TransactionState::default()
            .with_transactional_id(TransactionalId(id.into()))
            .with_producer_id(producer_to_wire(transaction?.producer).id)
            .with_transaction_state(transaction_state_name(&transaction?).into());
        Some(listed)
    });
    let unknown = request.state_filters.iter().filter(|state| !STATES.contains(&state.as_str()));
    Ok(response
        .with_unknown_state_filters(unknown.cloned().collect())
        .with_transaction_states(listed.collect()))
}
