//! `InitProducerId`: an idempotent producer always gets a new id, as in Kafka. A transactional
//! producer gets the next epoch, which fences its earlier instances.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use straum_engine::{Outcome, ProducerEpoch};

use super::call::{Call, CloseConnection};
use super::transactional::{fields, producer, propose};
use crate::metadata::image::MetadataImage;
use crate::transactions;

pub(crate) async fn handle(
    call: Call,
    request: InitProducerIdRequest,
) -> Result<InitProducerIdResponse, CloseConnection> {
    let image = call.image().await?;
    let initialized = match request.transactional_id.clone() {
        None => call.context.access(&image).cluster_or_writable_topic().map(|()| {
            Outcome::Producer(ProducerEpoch { id: transactions::new_producer_id(), epoch: 0 })
        }),
        Some(id) => {
            call.context.producers.transactions.forget(&id);
            match validate(&call, &image, &id, &request) {
                Ok((timeout_ms, expected)) => {
                    let build =
                        move |it: &_| transactions::initialize(it, &id, timeout_ms, expected);
                    propose(&call, call.context.version >= 4, build).await?
                }
                Err(error) => Err(error),
            }
        }
    };
    let response = InitProducerIdResponse::default().with_producer_epoch(-1);
    Ok(match initialized {
        Ok(Outcome::Producer(new)) => {
            let (id, epoch) = fields(new);
            response.with_producer_id(id).with_producer_epoch(epoch)
        }
        Ok(_) => response,
        Err(error) => response.with_error_code(error.code()),
    })
}

/// The transaction timeout in milliseconds, and the producer that wants to continue (KIP-360).
fn validate(
    call: &Call,
    image: &MetadataImage,
    transactional_id: &str,
    request: &InitProducerIdRequest,
) -> Result<(u32, Option<ProducerEpoch>), ResponseError> {
    call.context.access(image).transactional_id(transactional_id)?;
    let expected = match (request.producer_id, request.producer_epoch) {
        (ProducerId(-1), -1) => None,
        (id @ ProducerId(0..), epoch @ 0..) => Some(producer(id, epoch)),
        _ => return Err(ResponseError::InvalidRequest),
    };
    if transactional_id.is_empty() {
        return Err(ResponseError::InvalidRequest);
    }
    let max_ms = image.broker_configs().max_transaction_timeout_ms();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|timeout_ms| (1..=max_ms).contains(timeout_ms));
    Ok((timeout_ms.ok_or(ResponseError::InvalidTransactionTimeout)?, expected))
}
