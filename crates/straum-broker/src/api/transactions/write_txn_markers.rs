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
use crate::broker::Broker;

pub(crate) async fn handle(
    call: ApiCall,
    request: WriteTxnMarkersRequest,
) -> Result<WriteTxnMarkersResponse, CloseConnection> {
    call.read_barrier().await?;
    let mut response = WriteTxnMarkersResponse::default();
    for marker in &request.markers {
        call.fresh_image().await?; // A long request must not continue on a stale broker.
        let logs = find_logs(&call, marker);
        let aborted = abort(&call, marker, logs.iter().flatten().cloned().collect()).await?;
        let mut results = logs.into_iter().map(|log| log.and(aborted));
        let topics = marker.topics.iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().zip(&mut results);
            let partitions = partitions.map(|(partition, result)| {
                let error_code = to_error_code(&result);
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

/// Returns the log of each partition of a marker, in order.
fn find_logs(call: &ApiCall, marker: &WritableTxnMarker) -> Vec<Result<Box<str>, ResponseError>> {
    let image = call.server.broker.image();
    let authorizer = call.context.authorizer(&image);
    let logs = marker.topics.iter().flat_map(|requested| {
        let topic = authorizer.topic_as_cluster_admin(&requested.name);
        requested.partition_indexes.iter().map(move |index| {
            topic?.log_name(*index).map(Box::from).ok_or(ResponseError::UnknownTopicOrPartition)
        })
    });
    logs.collect()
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
    let context = call.context.clone();
    let build = move |broker: &Broker| {
        context.authorizer(broker.image()).authorize_cluster()?;
        build_forced_abort(broker, producer, &logs).ok_or(ResponseError::InvalidProducerEpoch)
    };
    Ok(match call.server.broker.read_applied(build).await? {
        Err(error) => Err(error),
        Ok(batch) if batch.is_empty() => Ok(()),
        Ok(batch) => {
            let audit = call
                .context
                .audit(format_args!("ProducerId:{}", marker.producer_id.0), "abort transaction");
            let written = propose_transaction_write(call, false, |broker, context| {
                context.authorizer(broker.image()).authorize_cluster().map(|()| batch)
            });
            let aborted = written.await?.map(drop);
            audit.finish(to_error_code(&aborted));
            aborted
        }
    })
}
