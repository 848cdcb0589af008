//! `OffsetForLeaderEpoch`: the end of a leader's records. There is one leader, and its epoch is
//! always 0.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderPartition;
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};

use super::signed;
use crate::api::call::RequestContext;
use crate::broker::Broker;

pub(crate) fn handle(
    broker: &Broker,
    request: &OffsetForLeaderEpochRequest,
    context: &RequestContext,
) -> OffsetForLeaderEpochResponse {
    let topics = request.topics.iter().map(|topic| {
        let end = |partition| end(broker, context, &topic.topic, partition);
        let partitions = topic.partitions.iter().map(end).collect();
        OffsetForLeaderTopicResult::default()
            .with_topic(topic.topic.clone())
            .with_partitions(partitions)
    });
    OffsetForLeaderEpochResponse::default().with_topics(topics.collect())
}

fn end(
    broker: &Broker,
    context: &RequestContext,
    topic: &str,
    asked: &OffsetForLeaderPartition,
) -> EpochEndOffset {
    let end = EpochEndOffset::default().with_partition(asked.partition);
    let log = match context.access(broker.image()).log(topic, asked.partition) {
        Ok(log) => log,
        Err(error) => return end.with_error_code(error.code()),
    };
    if asked.current_leader_epoch > 0 {
        return end.with_error_code(ResponseError::UnknownLeaderEpoch.code());
    }
    if asked.leader_epoch != 0 {
        return end; // There was no other leader: the defaults are -1.
    }
    let high_watermark = broker.engine().bounds(log).map_or(0, |bounds| bounds.high_watermark);
    end.with_leader_epoch(0).with_end_offset(signed(high_watermark))
}
