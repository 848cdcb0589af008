//! `DescribeProducers`: lists a partition's idempotent producers and the start offsets of their
//! open transactions.

use std::collections::{HashMap, HashSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse, TopicName};
use straum_engine::LogProducer;

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::transactions::transactional::producer_to_wire;
use crate::api::wire::saturating_i64;
use crate::broker::Broker;

pub(crate) async fn handle(
    call: ApiCall,
    request: DescribeProducersRequest,
) -> Result<DescribeProducersResponse, CloseConnection> {
    call.read_barrier().await?;
    let mut seen = HashMap::<_, HashSet<_>>::new();
    let topics = request.topics.into_iter().map(|mut topic| {
        let seen = seen.entry(topic.name.clone()).or_default();
        topic.partition_indexes.retain(|index| seen.insert(*index));
        (topic.name, topic.partition_indexes)
    });
    let describe = |broker: &Broker, context: &RequestContext, topic: &TopicName, index: &i32| {
        let response = PartitionResponse::default().with_partition_index(*index);
        let topic = context.authorizer(broker.image()).topic_with_valid_name(topic);
        let log = topic
            .and_then(|topic| topic.log_name(*index).ok_or(ResponseError::UnknownTopicOrPartition));
        match log {
            Ok(log) => response.with_active_producers(
                broker
                    .engine()
                    .producers(log)
                    .map(|producer| describe_producer(&producer))
                    .collect(),
            ),
            Err(error) => response.with_error_code(error.code()),
        }
    };
    let topics = call.read_each_partition(topics, describe).await?;
    let topics = topics.map(|(name, partitions)| {
        TopicResponse::default().with_name(name).with_partitions(partitions)
    });
    Ok(DescribeProducersResponse::default().with_topics(topics.collect()))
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
