//! `DescribeProducers`: lists a partition's idempotent producers and the start offsets of their
//! open transactions.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse, TopicName};
use straum_engine::LogProducer;

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::duplicates::distinct_partitions;
use crate::api::transactions::transactional::producer_to_wire;
use crate::api::wire::saturating_i64;
use crate::broker::Broker;

pub(crate) async fn handle(
    call: ApiCall,
    request: DescribeProducersRequest,
) -> Result<DescribeProducersResponse, CloseConnection> {
    let topics = request.topics.iter().map(|topic| (&topic.name, &topic.partition_indexes));
    let topics = distinct_partitions(topics);
    call.read(move |broker, context| {
        // The limit on a response applies to the partitions of all topics together.
        let partitions = topics.iter().flat_map(|(name, indexes)| {
            indexes.iter().map(move |index| describe_partition(broker, context, name, *index))
        });
        let mut partitions = context.collect_entries(partitions)?.into_iter();
        let topics = topics.iter().map(|(name, indexes)| {
            let partitions = partitions.by_ref().take(indexes.len()).collect();
            TopicResponse::default().with_name(name.clone()).with_partitions(partitions)
        });
        Ok(DescribeProducersResponse::default().with_topics(topics.collect()))
    })
    .await
}

fn describe_partition(
    broker: &Broker,
    context: &RequestContext,
    topic: &TopicName,
    index: i32,
) -> PartitionResponse {
    let response = PartitionResponse::default().with_partition_index(index);
    let topic = context.authorizer(broker.image()).topic_with_valid_name(topic);
    match topic
        .and_then(|topic| topic.log_name(index).ok_or(ResponseError::UnknownTopicOrPartition))
    {
        Ok(log) => {
            let producers = broker.engine().producers(log).map(|state| describe_producer(&state));
            response.with_active_producers(producers.collect())
        }
        Err(error) => response.with_error_code(error.code()),
    }
}

fn describe_producer(state: &LogProducer) -> ProducerState {
    let producer = producer_to_wire(state.producer);
    ProducerState::default()
        .with_producer_id(producer.id)
        .with_producer_epoch(producer.epoch.into())
        .with_last_sequence(state.last_sequence.cast_signed())
        .with_last_timestamp(saturating_i64(state.time_ms))
        .with_coordinator_epoch(if state.is_transactional { 0 } else { -1 })
        .with_current_txn_start_offset(state.transaction_start_offset.map_or(-1, saturating_i64))
}
