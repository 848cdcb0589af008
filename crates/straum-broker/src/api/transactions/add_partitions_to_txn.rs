//! `AddPartitionsToTxn`: adds partitions to a transaction. If any partition is unknown, none is
//! added. Producers that bump the epoch per transaction do not send this request.

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use straum_engine::{Command, TransactionParticipant, TransactionalProducer, WriteBatch};

use super::transactional::{producer_from_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::write_batch::size_limited_write_batch;
use crate::broker::Broker;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 2;

/// The reason why no partition was added.
enum Failure {
    /// The error of all partitions.
    Request(ResponseError),
    /// The error of each partition, in request order.
    Partitions(Vec<ResponseError>),
}

impl From<ResponseError> for Failure {
    fn from(error: ResponseError) -> Self {
        Self::Request(error)
    }
}

pub(crate) async fn handle(
    call: ApiCall,
    request: AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse, CloseConnection> {
    // The read barrier also lets this broker see the end of the previous transaction.
    call.read_barrier().await?;
    let request = Arc::new(request);
    let job_request = Arc::clone(&request);
    let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
    let added = propose_transaction_write(&call, supports_fenced, move |broker, context| {
        build_write(broker, context, &job_request)
    });
    let added = added.await?;

    let mut error_codes = (0..).map(|position: usize| match &added {
        Ok(_) => 0,
        Err(Failure::Request(error)) => error.code(),
        Err(Failure::Partitions(errors)) => errors[position].code(),
    });
    let topics = request.v3_and_below_topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut error_codes).map(|(partition, code)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*partition)
                .with_partition_error_code(code)
        });
        AddPartitionsToTxnTopicResult::default()
            .with_results_by_partition(partitions.collect())
            .with_name(topic.name.clone())
    });
    Ok(AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect()))
}

fn build_write(
    broker: &Broker,
    context: &RequestContext,
    request: &AddPartitionsToTxnRequest,
) -> Result<WriteBatch, Failure> {
    let authorizer = context.authorizer(broker.image());
    let transactional_id = &request.v3_and_below_transactional_id;
    authorizer.validate_transactional_id(transactional_id)?;
    let resolved = request.v3_and_below_topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|index| authorizer.log_name(&topic.name, *index))
    });
    let Ok(logs) = resolved.clone().collect::<Result<BTreeSet<_>, _>>() else {
        let errors = resolved.map(|log| log.err().unwrap_or(ResponseError::OperationNotAttempted));
        return Err(Failure::Partitions(errors.collect()));
    };

    let history = &context.connection_state.producer_history;
    let transaction = history.transactions.number_for_request(broker.engine(), transactional_id);
    let producer =
        producer_from_wire(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let issuer = TransactionalProducer { transactional_id, producer, transaction };
    let mut batch = size_limited_write_batch();
    batch.extend(logs.into_iter().map(|log| Command::AddToTransaction {
        issuer,
        participant: TransactionParticipant::Log(log),
    }));
    batch.validate().map_err(|_| ResponseError::PolicyViolation)?;
    Ok(batch)
}
