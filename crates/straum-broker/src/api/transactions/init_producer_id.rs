//! `InitProducerId`: an idempotent producer always gets a new id, as in Kafka. A transactional
//! producer gets the next epoch, which fences its earlier instances.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use straum_engine::{Outcome, ProducerEpoch};

use super::transactional::{producer_from_wire, producer_to_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection};
use crate::background::transactions;
use crate::metadata::image::MetadataImage;

/// The first version that supports `PRODUCER_FENCED`.
const FIRST_VERSION_WITH_FENCED: i16 = 4;

pub(crate) async fn handle(
    call: ApiCall,
    request: InitProducerIdRequest,
) -> Result<InitProducerIdResponse, CloseConnection> {
    let bindings = call.server.broker.image().acls().binding_count();
    if request.transactional_id.is_none() && call.expect_elements(bindings) {
        tokio::task::yield_now().await; // Authorization may read all ACL bindings.
    }
    let image = call.fresh_image().await?;
    let initialized = match request.transactional_id.clone() {
        None => call.context.authorizer(&image).authorize_cluster_or_any_topic_write().map(|()| {
            Outcome::ProducerAssigned(ProducerEpoch {
                id: transactions::new_producer_id(),
                epoch: 0,
            })
        }),
        Some(id) => {
            call.context.connection_state.producer_history.transactions.forget(&id);
            match validate_request(&call, &image, &id, &request) {
                Ok(TransactionalInit { timeout_ms, expected }) => {
                    drop(image); // The write may wait long.
                    let build = move |broker: &_| {
                        transactions::build_init_producer(broker, &id, timeout_ms, expected)
                    };
                    let supports_fenced = call.context.version >= FIRST_VERSION_WITH_FENCED;
                    propose_transaction_write(&call, supports_fenced, build).await?
                }
                Err(error) => Err(error),
            }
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

/// The valid parameters of a transactional request.
struct TransactionalInit {
    /// The transaction timeout.
    timeout_ms: u32,
    /// The producer id and epoch that the client wants to resume, if any (KIP-360).
    expected: Option<ProducerEpoch>,
}

fn validate_request(
    call: &ApiCall,
    image: &MetadataImage,
    transactional_id: &str,
    request: &InitProducerIdRequest,
) -> Result<TransactionalInit, ResponseError> {
    call.context.authorizer(image).validate_transactional_id(transactional_id)?;
    let expected = match (request.producer_id, request.producer_epoch) {
        (ProducerId(-1), -1) => None,
        (id @ ProducerId(0..), epoch @ 0..) => Some(producer_from_wire(id, epoch)),
        _ => return Err(ResponseError::InvalidRequest),
    };
    let max_ms = image.broker_configs().max_transaction_timeout_ms();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|timeout_ms| (1..=max_ms).contains(timeout_ms));
    let timeout_ms = timeout_ms.ok_or(ResponseError::InvalidTransactionTimeout)?;
    Ok(TransactionalInit { timeout_ms, expected })
}
