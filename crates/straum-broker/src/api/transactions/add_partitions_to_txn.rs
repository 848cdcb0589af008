//! `AddPartitionsToTxn`: adds partitions to a transaction. If any partition is unknown, none is
//! added. Producers that bump the epoch per transaction do not send this request.

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use straum_engine::{Command, TransactionParticipant, TransactionalProducer};

use super::transactional::{producer_from_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::to_error_code;
use crate::api::groups::offset_slices::repeats_long_ids;
use crate::api::write_batch::size_limited_write_batch;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 2;

pub(crate) async fn handle(
    call: ApiCall,
    request: AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse, CloseConnection> {
    // The read barrier also lets this broker see the end of the previous transaction.
    let image = call.read_barrier().await?;
    let authorizer = call.context.authorizer(&image);
    let transactional_id = request.v3_and_below_transactional_id;
    let permission = authorizer.validate_transactional_id(&transactional_id);
    let resolve_log =
        |topic: &str, partition| permission.and_then(|()| authorizer.log_name(topic, partition));
    let topics = request.v3_and_below_topics;
    let mut logs: Vec<Result<String, _>> = Vec::new();
    for topic in &topics {
        logs.extend(
            topic
                .partitions
                .iter()
                .map(|index| resolve_log(&topic.name, *index).map(str::to_owned)),
        );
    }
    drop(image); // The write may wait long.

    let errors: Vec<_> = logs.iter().map(|log| log.as_ref().err().copied()).collect();
    let added = match logs.into_iter().collect::<Result<BTreeSet<String>, _>>() {
        Err(_) => Err(ResponseError::OperationNotAttempted),
        Ok(logs) if repeats_long_ids(transactional_id.len(), logs.len()) => {
            Err(ResponseError::PolicyViolation)
        }
        Ok(logs) => {
            let connection = Arc::clone(&call.context.connection_state);
            let producer = producer_from_wire(
                request.v3_and_below_producer_id,
                request.v3_and_below_producer_epoch,
            );
            let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
            let added = propose_transaction_write(&call, supports_fenced, move |broker| {
                let transactional_id = &transactional_id;
                let transaction = connection
                    .producer_history
                    .transactions
                    .number_for_request(broker.engine(), transactional_id);
                let issuer = TransactionalProducer { transactional_id, producer, transaction };
                let mut batch = size_limited_write_batch();
                batch.extend(logs.iter().map(|log| Command::AddToTransaction {
                    issuer,
                    participant: TransactionParticipant::Log(log),
                }));
                batch
            });
            added.await?
        }
    };

    let mut results = errors.into_iter().map(|error| error.map_or(added, Err));
    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*partition)
                .with_partition_error_code(to_error_code(&result))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_results_by_partition(partitions.collect())
            .with_name(topic.name)
    });
    Ok(AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect()))
}
