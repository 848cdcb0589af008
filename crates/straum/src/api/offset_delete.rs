//! `OffsetDelete`: deletes committed offsets of a group, for topics that none of its members
//! subscribes to.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetDeleteRequest, OffsetDeleteResponse};
use straum_engine::Command;

use super::call::{AfterWrite, CoordinatorRequest, RequestContext};
use super::offset_commit::partition_results;
use super::{code, partition_batch};
use crate::broker::coordination::Coordination;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<OffsetDeleteRequest>,
    context: &RequestContext,
) -> Result<AfterWrite<OffsetDeleteResponse>, ResponseError> {
    let id = &request.group_id;
    let mut group = coordination.group(id)?;
    if !group.exists(id) {
        return Err(ResponseError::GroupIdNotFound);
    }
    let subscribed = group.groups.subscribed_topics(id, group.image);
    let is_consumed = |topic| subscribed.as_ref().is_none_or(|names| names.contains(topic));
    let access = context.access(group.image);
    let mut batch = partition_batch();
    let admitted = request.partitions().map(|(topic, index)| {
        access.topic_name(topic)?;
        if is_consumed(topic) {
            return Err(ResponseError::GroupSubscribedToTopic);
        }
        batch.push(&Command::Uncommit { group: id, log: access.log(topic, index)? });
        Ok(())
    });
    let admitted = admitted.collect();
    let (written, request) = (group.propose(batch), Arc::clone(request));
    Ok(Box::pin(async move {
        let mut results = partition_results(admitted, Ok(written.await?), |_| Ok(()));
        let topics = request.topics.iter().map(|topic| {
            let partitions =
                topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
                    OffsetDeleteResponsePartition::default()
                        .with_partition_index(partition.partition_index)
                        .with_error_code(code(&result))
                });
            let partitions = partitions.collect();
            OffsetDeleteResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions)
        });
        Ok(OffsetDeleteResponse::default().with_topics(topics.collect()))
    }))
}

impl CoordinatorRequest for OffsetDeleteRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        let topics = self.topics.iter();
        topics
            .flat_map(|topic| topic.partitions.iter().map(|it| (&**topic.name, it.partition_index)))
    }

    fn refuse(&self, error: ResponseError) -> OffsetDeleteResponse {
        OffsetDeleteResponse::default().with_error_code(error.code())
    }
}
