//! `EndTxn`: commits or aborts a transaction. From version 5, it also bumps the producer epoch
//! (KIP-890).

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{EndTxnRequest, EndTxnResponse};
use straum_engine::{Outcome, TransactionalProducer, WriteBatch};

use super::transactional::{
    IDENTIFIED_BY_EPOCH, may_be_abandoned, producer_from_wire, producer_to_wire,
    propose_transaction_write,
};
use crate::api::call::{ApiCall, CloseConnection};
use crate::background::transactions;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 2;

/// The first version that bumps the producer epoch.
const FIRST_VERSION_WITH_EPOCH_BUMP: i16 = 5;

pub(crate) async fn handle(
    call: ApiCall,
    request: EndTxnRequest,
) -> Result<EndTxnResponse, CloseConnection> {
    let bumps_epoch = call.context.version >= FIRST_VERSION_WITH_EPOCH_BUMP;
    let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
    let ended = propose_transaction_write(&call, supports_fenced, move |broker, context| {
        let transactional_id = &request.transactional_id;
        context.authorizer(broker.image()).validate_transactional_id(transactional_id)?;
        let transaction = if bumps_epoch {
            IDENTIFIED_BY_EPOCH
        } else if may_be_abandoned(context, broker, transactional_id) {
            transactions::NO_TRANSACTION
        } else {
            context
                .connection_state
                .producer_history
                .transactions
                .number_for_end_txn(broker.engine(), transactional_id)
        };
        let producer = producer_from_wire(request.producer_id, request.producer_epoch);
        let issuer = TransactionalProducer { transactional_id, producer, transaction };
        let mut batch = WriteBatch::default();
        transactions::push_end_transaction(
            &mut batch,
            issuer,
            request.committed,
            bumps_epoch,
            broker.now(),
        );
        Ok::<_, ResponseError>(batch)
    });
    let response = EndTxnResponse::default();
    Ok(match ended.await? {
        Ok(Outcome::ProducerAssigned(next)) if bumps_epoch => {
            let producer = producer_to_wire(next);
            response.with_producer_id(producer.id).with_producer_epoch(producer.epoch)
        }
        Ok(_) => response,
        Err(error) => response.with_error_code(error.code()),
    })
}
