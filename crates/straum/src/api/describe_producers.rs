//! `DescribeProducers`: a partition's idempotent producers, and where their open transactions
//! start.

use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse};
use straum_engine::LogProducer;

use super::signed;
use super::transactional::fields;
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
            let log = match context.access(broker.image()).log(&topic.name, *partition) {
                Ok(log) => log,
                Err(error) => return response.with_error_code(error.code()),
            };
            let producers = broker.engine().producers(log).map(|producer| describe(&producer));
            response.with_active_producers(producers.collect())
        });
        let partitions = partitions.collect();
        TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions)
    });
    DescribeProducersResponse::default().with_topics(topics.collect())
}

fn describe(known: &LogProducer) -> ProducerState {
    let (id, epoch) = fields(known.producer);
    ProducerState::default()
        .with_producer_id(id)
        .with_producer_epoch(epoch.into())
        .with_last_sequence(known.last_sequence.cast_signed())
        .with_last_timestamp(signed(known.time_ms))
        .with_current_txn_start_offset(known.open_from.map_or(-1, signed))
}
