//! `DescribeProducers`: lists a partition's idempotent producers and the start offsets of their
//! open transactions.

use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse};
use straum_engine::LogProducer;

use super::saturating_i64;
use super::transactional::producer_to_wire;
use crate::api::call::RequestContext;
use crate::broker::Broker;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeProducersRequest,
    context: &RequestContext,
) -> DescribeProducersResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partition_indexes.iter().map(|partition| {
            let response = PartitionResponse::default().with_partition_index(*partition);
            let log = match context.authorizer(broker.image()).log_name(&topic.name, *partition) {
                Ok(log) => log,
                Err(error) => return response.with_error_code(error.code()),
            };
            let producers =
                broker.engine().producers(log).map(|producer| describe_producer(&producer));
            response.with_active_producers(producers.collect())
        });
        let partitions = partitions.collect();
        TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions)
    });
    DescribeProducersResponse::default().with_topics(topics.collect())
}

fn describe_producer(state: &LogProducer) -> ProducerState {
    let (id, epoch) = producer_to_wire(state.producer);
    ProducerState::default()
        .with_producer_id(id)
        .with_producer_epoch(epoch.into())
        .with_last_sequence(state.last_sequence.cast_signed())
        .with_last_timestamp(saturating_i64(state.time_ms))
        .with_current_txn_start_offset(state.transaction_start_offset.map_or(-1, saturating_i64))
}
