//! `EndTxn`: commits or aborts a transaction. From version 5 on, its producer gets a new epoch for the next one (KIP-890).

use kafka_protocol::messages::{EndTxnRequest, EndTxnResponse};
use straum::{Outcome, TransactionalProducer};

use super::transactional::{IN_EPOCH, Later, decided, fields, producer};
use crate::broker::Broker;
use crate::groups::at_once;
use crate::server::call::RequestContext;

/// The first version that gives the producer a new epoch.
const FIRST_WITH_EPOCH: i16 = 5;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &EndTxnRequest,
    context: &RequestContext,
) -> Later<EndTxnResponse> {
    let version = context.version;
    let raises_epoch = version >= FIRST_WITH_EPOCH;
    let transactional_id = &request.transactional_id;
    let ended = match context.access(&broker.topics).transactional_id(transactional_id) {
        Ok(()) => {
            let transaction = if raises_epoch {
                IN_EPOCH
            } else {
                broker.ending_transaction(transactional_id, &context.heard)
            };
            let producer = producer(request.producer_id, request.producer_epoch);
            let by = TransactionalProducer { transactional_id, producer, transaction };
            broker.end_transaction(by, request.committed, raises_epoch)
        }
        Err(error) => at_once(Err(error)),
    };
    Box::pin(async move {
        let response = EndTxnResponse::default();
        Ok(match decided(ended, version >= 2).await? {
            Ok(Outcome::Producer(next)) if raises_epoch => {
                let (id, epoch) = fields(next);
                response.with_producer_id(id).with_producer_epoch(epoch)
            }
            Ok(_) => response,
            Err(error) => response.with_error_code(error.code()),
        })
    })
}
