//! `DescribeTransactions`: reports the state of transactional ids, and the partitions in their open
//! transactions.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState};
use kafka_protocol::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionalId,
};

use super::transactional::{producer_to_wire, transaction_state_name};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::duplicates::distinct;
use crate::api::groups::partitions_by_topic;
use crate::api::wire::{saturating_i64, to_wire_string};
use crate::broker::Broker;

pub(crate) async fn handle(
    call: ApiCall,
    request: DescribeTransactionsRequest,
) -> Result<DescribeTransactionsResponse, CloseConnection> {
    let ids = distinct(request.transactional_ids);
    call.read(move |broker, context| {
        let states = ids.iter().map(|id| describe_transaction(broker, context, id));
        let states = context.collect_entries(states)?;
        Ok(DescribeTransactionsResponse::default().with_transaction_states(states))
    })
    .await
}

fn describe_transaction(
    broker: &Broker,
    context: &RequestContext,
    id: &TransactionalId,
) -> TransactionState {
    let authorizer = context.authorizer(broker.image());
    let described = TransactionState::default().with_transactional_id(id.clone());
    if let Err(error) = authorizer.validate_transactional_id(id) {
        return described.with_error_code(error.code());
    }
    let Some(transaction) = broker.engine().transaction(id) else {
        return described.with_error_code(ResponseError::TransactionalIdNotFound.code());
    };
    let topics = partitions_by_topic(broker.engine().transaction_logs(id), &authorizer);
    let topics = topics.into_iter().map(|(topic, partitions)| {
        TopicData::default().with_topic(topic).with_partitions(partitions)
    });
    let producer = producer_to_wire(transaction.producer);
    described
        .with_transaction_state(to_wire_string(transaction_state_name(&transaction)))
        .with_transaction_timeout_ms(transaction.timeout_ms.cast_signed())
        .with_transaction_start_time_ms(transaction.started_at_ms.map_or(-1, saturating_i64))
        .with_producer_id(producer.id)
        .with_producer_epoch(producer.epoch)
        .with_topics(topics.collect())
}
