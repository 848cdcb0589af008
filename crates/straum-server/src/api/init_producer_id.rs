//! `InitProducerId`: a new id for an idempotent producer, also if it had one before, as in Kafka. A producer with a transactional id
//! gets the next epoch, and its earlier lives are fenced.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use straum::{Outcome, ProducerEpoch};

use super::transactional::{Later, decided, fields, producer};
use crate::broker::Broker;
use crate::broker::transactions::Outcomes;
use crate::groups::at_once;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &InitProducerIdRequest,
    context: &RequestContext,
) -> Later<InitProducerIdResponse> {
    if let Some(id) = &request.transactional_id {
        context.heard.forget(id);
    }
    let initialized =
        initialize(broker, request, context).unwrap_or_else(|error| at_once(Err(error)));
    let knows_fencing = context.version >= 4;
    Box::pin(async move {
        let response = InitProducerIdResponse::default();
        Ok(match decided(initialized, knows_fencing).await? {
            Ok(Outcome::Producer(new)) => {
                let (id, epoch) = fields(new);
                response.with_producer_id(id).with_producer_epoch(epoch)
            }
            Ok(_) => response.with_producer_epoch(-1),
            Err(error) => response.with_error_code(error.code()).with_producer_epoch(-1),
        })
    })
}

fn initialize(
    broker: &mut Broker,
    request: &InitProducerIdRequest,
    context: &RequestContext,
) -> Result<Outcomes, ResponseError> {
    let access = context.access(&broker.topics);
    let Some(transactional_id) = &request.transactional_id else {
        access.cluster_or_writable_topic()?;
        let id = broker.new_producer_id().cast_unsigned();
        return Ok(at_once(Ok(vec![Outcome::Producer(ProducerEpoch { id, epoch: 0 })])));
    };
    access.transactional_id(transactional_id)?;
    let expected = match (request.producer_id, request.producer_epoch) {
        (ProducerId(-1), -1) => None,
        (id @ ProducerId(0..), epoch @ 0..) => Some(producer(id, epoch)),
        _ => return Err(ResponseError::InvalidRequest),
    };
    if transactional_id.is_empty() {
        return Err(ResponseError::InvalidRequest);
    }
    let most_ms = broker.topics.broker_configs().max_transaction_timeout_ms();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|timeout_ms| (1..=most_ms).contains(timeout_ms));
    let timeout_ms = timeout_ms.ok_or(ResponseError::InvalidTransactionTimeout)?;
    Ok(broker.initialize(transactional_id, timeout_ms, expected))
}
