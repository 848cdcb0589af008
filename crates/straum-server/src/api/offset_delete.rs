//! `OffsetDelete`: deletes committed offsets of a group, for topics that none of its members subscribes to.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetDeleteRequest, OffsetDeleteResponse};
use straum::Command;

use super::code;
use crate::broker::{Broker, error_code};
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &OffsetDeleteRequest,
    context: &RequestContext,
) -> OffsetDeleteResponse {
    let group = &request.group_id;
    if !broker.has_group(group) {
        return request.refuse(ResponseError::GroupIdNotFound);
    }
    let subscribed = broker.groups.subscribed_topics(group, &broker.topics);
    let Broker { topics, journal, .. } = broker;
    let access = context.access(topics);
    let topics = request.topics.iter().map(|topic| {
        let is_consumed = subscribed.as_ref().is_none_or(|names| names.contains(&**topic.name));
        let partitions = topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let deleted = match access.log(&topic.name, index) {
                Err(ResponseError::TopicAuthorizationFailed) => {
                    Err(ResponseError::TopicAuthorizationFailed)
                }
                _ if is_consumed => Err(ResponseError::GroupSubscribedToTopic),
                Err(error) => Err(error),
                Ok(log) => {
                    let forgotten = journal.apply(&Command::Uncommit { group, log });
                    forgotten.map_err(|refused| error_code(&refused))
                }
            };
            OffsetDeleteResponsePartition::default()
                .with_partition_index(index)
                .with_error_code(code(&deleted))
        });
        let partitions = partitions.collect();
        OffsetDeleteResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    OffsetDeleteResponse::default().with_topics(topics.collect())
}

impl CoordinatorRequest for OffsetDeleteRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn refuse(&self, error: ResponseError) -> OffsetDeleteResponse {
        OffsetDeleteResponse::default().with_error_code(error.code())
    }
}
