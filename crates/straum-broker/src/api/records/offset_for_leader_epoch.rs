//! `OffsetForLeaderEpoch`: returns the end offset of a leader epoch, by which a consumer checks
//! that its position has survived a change of leaders (KIP-320). No log is ever truncated, so every
//! epoch ends at the high watermark. That includes the epoch of an offset from another cluster.

use kafka_protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderPartition;
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, TopicName,
};

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::wire::saturating_i64;
use crate::broker::Broker;

pub(crate) async fn handle(
    call: ApiCall,
    request: OffsetForLeaderEpochRequest,
) -> Result<OffsetForLeaderEpochResponse, CloseConnection> {
    call.read(move |broker, context| {
        let topics = request.topics.iter().map(|topic| {
            let read = |partition| epoch_end_offset(broker, context, &topic.topic, partition);
            OffsetForLeaderTopicResult::default()
                .with_topic(topic.topic.clone())
                .with_partitions(topic.partitions.iter().map(read).collect())
        });
        Ok(OffsetForLeaderEpochResponse::default().with_topics(topics.collect()))
    })
    .await
}

fn epoch_end_offset(
    broker: &Broker,
    context: &RequestContext,
    topic: &TopicName,
    requested: &OffsetForLeaderPartition,
) -> EpochEndOffset {
    let response = EpochEndOffset::default().with_partition(requested.partition);
    let log = match context.authorizer(broker.image()).log_name(topic, requested.partition) {
        Ok(log) => log,
        Err(error) => return response.with_error_code(error.code()),
    };
    if requested.leader_epoch < 0 {
        return response; // The fields default to -1.
    }
    let high_watermark = broker.engine().bounds(log).map_or(0, |bounds| bounds.high_watermark);
    response
        .with_leader_epoch(requested.leader_epoch)
        .with_end_offset(saturating_i64(high_watermark))
}
