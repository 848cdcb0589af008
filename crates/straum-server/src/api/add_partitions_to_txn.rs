//! `AddPartitionsToTxn`: announces the partitions that a transaction is going to write to. Producers that get a new epoch with each
//! transaction need none of this. If one partition is unknown, none is announced.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, TopicName};
use straum::{Command, TransactionPart, TransactionalProducer};

use super::transactional::{Later, decided, producer};
use crate::broker::Broker;
use crate::groups::at_once;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &AddPartitionsToTxnRequest,
    context: &RequestContext,
) -> Later<AddPartitionsToTxnResponse> {
    let transactional_id = &request.v3_and_below_transactional_id;
    let access = context.access(&broker.topics);
    let refused = access.transactional_id(transactional_id).err();
    let transaction = match refused {
        Some(_) => u64::MAX,
        None => broker.heard_transaction(transactional_id, &context.heard),
    };
    let producer = producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let by = TransactionalProducer { transactional_id, producer, transaction };
    let log = |topic: &TopicName, partition| match refused {
        Some(error) => Err(error),
        None => access.log(topic, partition).map(str::to_owned),
    };
    let topics = request.v3_and_below_topics.clone();
    let partitions =
        topics.iter().flat_map(|topic| topic.partitions.iter().map(|it| (&topic.name, *it)));
    let logs: Vec<_> = partitions.map(|(topic, partition)| log(topic, partition)).collect();
    let join = |log| Command::Join { by, part: TransactionPart::Log(log) };
    let joins = logs.iter().map(|log| log.as_deref().map(join));
    let joined = match joins.collect::<Result<Vec<_>, _>>() {
        Ok(joins) => broker.submit(&[], &joins),
        Err(_) => at_once(Err(ResponseError::OperationNotAttempted)),
    };
    let knows_fencing = context.version >= 2;
    Box::pin(async move {
        let error = decided(joined, knows_fencing).await?.err().map_or(0, |error| error.code());
        let mut logs = logs.iter();
        let topics = topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| {
                let error = match logs.next() {
                    Some(Err(error)) => error.code(),
                    _ => error,
                };
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(*partition)
                    .with_partition_error_code(error)
            });
            AddPartitionsToTxnTopicResult::default()
                .with_results_by_partition(partitions.collect())
                .with_name(topic.name)
        });
        let topics = topics.collect();
        Ok(AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics))
    })
}
