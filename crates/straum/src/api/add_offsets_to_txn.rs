//! `AddOffsetsToTxn`: adds a consumer group's offsets to a transaction.

use std::sync::Arc;

use kafka_protocol::messages::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use straum_engine::{Command, TransactionPart, TransactionalProducer};

use super::call::{Call, CloseConnection};
use super::code;
use super::transactional::{producer, propose};

pub(crate) async fn handle(
    call: Call,
    request: AddOffsetsToTxnRequest,
) -> Result<AddOffsetsToTxnResponse, CloseConnection> {
    let image = call.image().await?;
    let access = call.context.access(&image);
    let allowed = access.transactional_id(&request.transactional_id);
    if let Err(error) = allowed.and_then(|()| access.group(&request.group_id)) {
        return Ok(AddOffsetsToTxnResponse::default().with_error_code(error.code()));
    }
    let history = Arc::clone(&call.context.producers);
    let joined = propose(&call, call.context.version >= 2, move |broker| {
        let transactional_id = &request.transactional_id;
        let transaction = history.transactions.number_to_join(broker.engine(), transactional_id);
        let producer = producer(request.producer_id, request.producer_epoch);
        let by = TransactionalProducer { transactional_id, producer, transaction };
        Command::Join { by, part: TransactionPart::Group(&request.group_id) }.into()
    });
    Ok(AddOffsetsToTxnResponse::default().with_error_code(code(&joined.await?)))
}
