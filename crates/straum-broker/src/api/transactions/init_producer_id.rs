//! `InitProducerId`: an idempotent producer always gets a new id, as in Kafka. A transactional
//! producer gets the next epoch, which fences its earlier instances.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use straum_engine::{Outcome, ProducerEpoch, WriteBatch};

use super::transactional::{producer_from_wire, producer_to_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::background::transactions;
use crate::broker::Broker;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 4;

pub(crate) async fn handle(
    call: ApiCall,
    request: InitProducerIdRequest,
) -> Result<InitProducerIdResponse, CloseConnection> {
    let initialized = match request.transactional_id.clone() {
        None => authorize_idempotent_producer(&call).await?.map(|()| {
            let id = transactions::new_producer_id();
            Outcome::ProducerAssigned(ProducerEpoch { id, epoch: 0 })
        }),
        Some(id) => {
            call.context.connection_state.producer_history.transactions.forget(&id);
            let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
            let written =
                propose_transaction_write(&call, supports_fenced, move |broker, context| {
                    build_write(broker, context, &id, &request)
                });
            written.await?
        }
    };
    let response = InitProducerIdResponse::default().with_producer_epoch(-1);
    Ok(match initialized {
        Ok(Outcome::ProducerAssigned(assigned)) => {
            let producer = producer_to_wire(assigned);
            response.with_producer_id(producer.id).with_producer_epoch(producer.epoch)
        }
        Ok(_) => response,
        Err(error) => response.with_error_code(error.code()),
    })
}

async fn authorize_idempotent_producer(
    call: &ApiCall,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    if call.context.authorizer(&call.server.broker.image()).authorize_cluster().is_ok() {
        return Ok(Ok(()));
    }
    // The search for a topic that the client may write to can read all ACL bindings.
    let context = call.context.clone();
    let broker = call.server.broker.clone();
    call.run_in_slot(move || {
        context.authorizer(&broker.image()).authorize_cluster_or_any_topic_write()
    })
    .await
}

/// Authorizes and validates a transactional request, and returns its write.
fn build_write(
    broker: &Broker,
    context: &RequestContext,
    transactional_id: &str,
    request: &InitProducerIdRequest,
) -> Result<WriteBatch, ResponseError> {
    let image = broker.image();
    context.authorizer(image).validate_transactional_id(transactional_id)?;
    // The producer id and epoch that the client wants to resume, if any (KIP-360).
    let expected = match (request.producer_id, request.producer_epoch) {
        (ProducerId(-1), -1) => None,
        (id @ ProducerId(0..), epoch @ 0..) => Some(producer_from_wire(id, epoch)),
        _ => return Err(ResponseError::InvalidRequest),
    };
    let max_ms = image.broker_configs().max_transaction_timeout_ms();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|timeout_ms| (1..=max_ms).contains(timeout_ms));
    let timeout_ms = timeout_ms.ok_or(ResponseError::InvalidTransactionTimeout)?;
    Ok(transactions::build_init_producer(broker, transactional_id, timeout_ms, expected))
}
