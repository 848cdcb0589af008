//! `AddPartitionsToTxn`: adds partitions to a transaction. Producers that bump the epoch per
//! transaction do not send it. If one partition is unknown, none is added.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use straum_engine::{Command, TransactionPart, TransactionalProducer};

use super::call::{Call, CloseConnection};
use super::transactional::{producer, propose};
use super::{code, partition_batch};

pub(crate) async fn handle(
    call: Call,
    request: AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse, CloseConnection> {
    // The barrier also lets this broker see the end of the previous transaction.
    let image = call.barrier().await?;
    let access = call.context.access(&image);
    let transactional_id = request.v3_and_below_transactional_id;
    let allowed = access.transactional_id(&transactional_id);
    let log = |topic: &str, partition| allowed.and_then(|()| access.log(topic, partition));
    let topics = request.v3_and_below_topics;
    let mut logs: Vec<Result<String, _>> = Vec::new();
    for topic in &topics {
        logs.extend(topic.partitions.iter().map(|it| log(&topic.name, *it).map(str::to_owned)));
    }
    let joined = match logs.into_iter().collect::<Result<Vec<String>, _>>() {
        Err(_) => Err(ResponseError::OperationNotAttempted),
        Ok(logs) => {
            let history = Arc::clone(&call.context.producers);
            let producer =
                producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
            let joined = propose(&call, call.context.version >= 2, move |broker| {
                let transactional_id = &transactional_id;
                let transaction =
                    history.transactions.number_to_join(broker.engine(), transactional_id);
                let by = TransactionalProducer { transactional_id, producer, transaction };
                let mut batch = partition_batch();
                batch.extend(
                    logs.iter().map(|it| Command::Join { by, part: TransactionPart::Log(it) }),
                );
                batch
            });
            joined.await?
        }
    };
    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*partition)
                .with_partition_error_code(code(&log(&topic.name, *partition).and(joined)))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_results_by_partition(partitions.collect())
            .with_name(topic.name)
    });
    Ok(AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect()))
}
