//! `AddOffsetsToTxn`: adds a consumer group's offsets to a transaction.

use std::sync::Arc;

use kafka_protocol::messages::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use straum_engine::{Command, TransactionParticipant, TransactionalProducer};

use super::transactional::{producer_from_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::to_error_code;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 2;

pub(crate) async fn handle(
    call: ApiCall,
    request: AddOffsetsToTxnRequest,
) -> Result<AddOffsetsToTxnResponse, CloseConnection> {
    let image = call.fresh_image().await?;
    let authorizer = call.context.authorizer(&image);
    let permission = authorizer.validate_transactional_id(&request.transactional_id);
    if let Err(error) = permission.and_then(|()| authorizer.authorize_group(&request.group_id)) {
        return Ok(AddOffsetsToTxnResponse::default().with_error_code(error.code()));
    }
    drop(image); // The write may wait long.
    let connection = Arc::clone(&call.context.connection_state);
    let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
    let added = propose_transaction_write(&call, supports_fenced, move |broker| {
        let transactional_id = &request.transactional_id;
        let transaction = connection
            .producer_history
            .transactions
            .number_for_request(broker.engine(), transactional_id);
        let producer = producer_from_wire(request.producer_id, request.producer_epoch);
        let issuer = TransactionalProducer { transactional_id, producer, transaction };
        Command::AddToTransaction {
            issuer,
            participant: TransactionParticipant::Group(&request.group_id),
        }
        .into()
    });
    Ok(AddOffsetsToTxnResponse::default().with_error_code(to_error_code(&added.await?)))
}
