//! `AddOffsetsToTxn`: announces the consumer group whose offsets a transaction is going to commit.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use straum::{Command, TransactionPart, TransactionalProducer};

use super::transactional::{Later, decided, producer};
use crate::broker::Broker;
use crate::broker::transactions::Outcomes;
use crate::groups::at_once;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &AddOffsetsToTxnRequest,
    context: &RequestContext,
) -> Later<AddOffsetsToTxnResponse> {
    let joined = join(broker, request, context).unwrap_or_else(|error| at_once(Err(error)));
    let knows_fencing = context.version >= 2;
    Box::pin(async move {
        let error = decided(joined, knows_fencing).await?.err();
        let error = error.map_or(0, |error| error.code());
        Ok(AddOffsetsToTxnResponse::default().with_error_code(error))
    })
}

fn join(
    broker: &mut Broker,
    request: &AddOffsetsToTxnRequest,
    context: &RequestContext,
) -> Result<Outcomes, ResponseError> {
    let transactional_id = &request.transactional_id;
    let access = context.access(&broker.topics);
    access.transactional_id(transactional_id)?;
    access.group(&request.group_id)?;
    let transaction = broker.heard_transaction(transactional_id, &context.heard);
    let producer = producer(request.producer_id, request.producer_epoch);
    let by = TransactionalProducer { transactional_id, producer, transaction };
    let part = TransactionPart::Group(&request.group_id);
    Ok(broker.submit(&[], &[Command::Join { by, part }]))
}
