//! `WriteTxnMarkers`: aborts a transaction for an administrator (KIP-664). Kafka writes a marker to
//! one partition. Here a transaction ends in all its partitions at once, so it stays atomic.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_protocol::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use kafka_protocol::messages::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};

use super::transactional::{producer_from_wire, propose_transaction_write};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::to_error_code;
use crate::background::transactions::build_forced_abort;

pub(crate) async fn handle(
    call: ApiCall,
    request: WriteTxnMarkersRequest,
) -> Result<WriteTxnMarkersResponse, CloseConnection> {
    call.read_barrier().await?;
    let mut response = WriteTxnMarkersResponse::default();
    for marker in &request.markers {
        let image = call.fresh_image().await?; // A long request must not outlast a revocation.
        let authorizer = call.context.authorizer(&image);
        let find_log = |topic: &str, partition| {
            let topic = authorizer.topic_as_cluster_admin(topic)?;
            topic.log_name(partition).ok_or(ResponseError::UnknownTopicOrPartition)
        };
        let logs = marker.topics.iter().flat_map(|topic| {
            topic.partition_indexes.iter().flat_map(|partition| find_log(&topic.name, *partition))
        });
        let logs = logs.map(Box::from).collect();
        let aborted = abort(&call, marker, logs).await?;
        let topics = marker.topics.iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|partition| {
                let error_code = to_error_code(&find_log(&topic.name, *partition).and(aborted));
                let result = WritableTxnMarkerPartitionResult::default();
                result.with_partition_index(*partition).with_error_code(error_code)
            });
            let result = WritableTxnMarkerTopicResult::default().with_name(topic.name.clone());
            result.with_partitions(partitions.collect())
        });
        let result = WritableTxnMarkerResult::default().with_producer_id(marker.producer_id);
        response.markers.push(result.with_topics(topics.collect()));
    }
    Ok(response)
}

/// Aborts the transaction of a marker's producer, if it is open in one of `logs`.
async fn abort(
    call: &ApiCall,
    marker: &WritableTxnMarker,
    logs: Vec<Box<str>>,
) -> Result<Result<(), ResponseError>, CloseConnection> {
    if marker.transaction_result || logs.is_empty() {
        return Ok(Err(ResponseError::InvalidRequest)); // Only its producer can commit.
    }
    let producer = producer_from_wire(marker.producer_id, marker.producer_epoch);
    let build = move |broker: &_| build_forced_abort(broker, producer, &logs);
    Ok(match call.server.broker.read_applied(build).await? {
        None => Err(ResponseError::InvalidProducerEpoch),
        Some(batch) if batch.is_empty() => Ok(()),
        Some(batch) => {
            let audit = call
                .context
                .audit(format_args!("ProducerId:{}", marker.producer_id.0), "abort transaction");
            let aborted = propose_transaction_write(call, false, |_| batch).await?.map(drop);
            audit.finish(to_error_code(&aborted));
            aborted
        }
    })
}
