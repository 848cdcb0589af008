//! `DescribeTransactions`: the state of transactional ids, and the partitions of those that have an
//! open transaction.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState};
use kafka_protocol::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TopicName, TransactionalId,
};

use super::transactional::{fields, state};
use super::{signed, text};
use crate::api::call::RequestContext;
use crate::auth::access::Access;
use crate::broker::Broker;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeTransactionsRequest,
    context: &RequestContext,
) -> DescribeTransactionsResponse {
    let access = context.access(broker.image());
    let states = request.transactional_ids.iter().map(|id| describe(broker, &access, id));
    DescribeTransactionsResponse::default().with_transaction_states(states.collect())
}

fn describe(broker: &Broker, access: &Access<'_>, id: &TransactionalId) -> TransactionState {
    let described = TransactionState::default().with_transactional_id(id.clone());
    if let Err(error) = access.transactional_id(id) {
        return described.with_error_code(error.code());
    }
    let Some(known) = broker.engine().transaction(id) else {
        return described.with_error_code(ResponseError::TransactionalIdNotFound.code());
    };
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    let logs = broker.engine().transaction_logs(id);
    for (topic, partition) in logs.into_iter().filter_map(|log| access.partition_of(log)) {
        topics.entry(&*topic.name).or_default().push(partition);
    }
    let topics = topics.into_iter().map(|(topic, partitions)| {
        TopicData::default().with_topic(TopicName(text(topic))).with_partitions(partitions)
    });
    let (producer, epoch) = fields(known.producer);
    described
        .with_transaction_state(text(state(&known)))
        .with_transaction_timeout_ms(known.timeout_ms.cast_signed())
        .with_transaction_start_time_ms(known.begun_ms.map_or(-1, signed))
        .with_producer_id(producer)
        .with_producer_epoch(epoch)
        .with_topics(topics.collect())
}
