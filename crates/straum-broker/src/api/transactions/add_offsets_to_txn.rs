//! `AddOffsetsToTxn`: adds a consumer group's offsets to a transaction.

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
    let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
    let added = propose_transaction_write(&call, supports_fenced, move |broker, context| {
        let transactional_id = &request.transactional_id;
        let authorizer = context.authorizer(broker.image());
        authorizer.validate_transactional_id(transactional_id)?;
        authorizer.authorize_group(&request.group_id)?;
        let transaction = context
            .connection_state
            .producer_history
            .transactions
            .number_for_request(broker.engine(), transactional_id);
        let producer = producer_from_wire(request.producer_id, request.producer_epoch);
        let issuer = TransactionalProducer { transactional_id, producer, transaction };
        let participant = TransactionParticipant::Group(&request.group_id);
        Ok(Command::AddToTransaction { issuer, participant }.into())
    });
    Ok(AddOffsetsToTxnResponse::default().with_error_code(to_error_code(&added.await?)))
}
