//! `EndTxn`: commits or aborts a transaction. From version 5 on, its producer gets a new epoch for
//! the next one (KIP-890).

use std::sync::Arc;

use kafka_protocol::messages::{EndTxnRequest, EndTxnResponse};
use straum_engine::{Outcome, TransactionalProducer, WriteBatch};

use super::call::{Call, CloseConnection};
use super::transactional::{IN_EPOCH, fields, producer, propose};
use crate::transactions;

/// The first version that gives the producer a new epoch.
const FIRST_WITH_EPOCH: i16 = 5;

pub(crate) async fn handle(
    call: Call,
    request: EndTxnRequest,
) -> Result<EndTxnResponse, CloseConnection> {
    let (image, response) = (call.image().await?, EndTxnResponse::default());
    if let Err(error) = call.context.access(&image).transactional_id(&request.transactional_id) {
        return Ok(response.with_error_code(error.code()));
    }
    let raises_epoch = call.context.version >= FIRST_WITH_EPOCH;
    let history = Arc::clone(&call.context.producers);
    let ended = propose(&call, call.context.version >= 2, move |broker| {
        let transactional_id = &request.transactional_id;
        let transaction = if raises_epoch {
            IN_EPOCH
        } else {
            history.transactions.number_to_end(broker.engine(), transactional_id)
        };
        let producer = producer(request.producer_id, request.producer_epoch);
        let by = TransactionalProducer { transactional_id, producer, transaction };
        let mut batch = WriteBatch::default();
        transactions::end(&mut batch, by, request.committed, raises_epoch, broker.now());
        batch
    });
    Ok(match ended.await? {
        Ok(Outcome::Producer(next)) if raises_epoch => {
            let (id, epoch) = fields(next);
            response.with_producer_id(id).with_producer_epoch(epoch)
        }
        Ok(_) => response,
        Err(error) => response.with_error_code(error.code()),
    })
}
