//! `OffsetDelete`: deletes committed offsets of a group, for topics that none of its members
//! subscribes to.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetDeleteRequest, OffsetDeleteResponse};
use straum_engine::Command;

use super::offset_commit::{check_batch_size, partition_results};
use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::errors::to_error_code;
use crate::api::groups::validate_group_id;
use crate::api::write_batch::size_limited_write_batch;
use crate::audit;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::metadata::acls::Resource;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<OffsetDeleteRequest>,
    context: &RequestContext,
) -> ReplyResult<OffsetDeleteRequest> {
    let id = &request.group_id;
    validate_group_id(id)?;
    let mut group = coordinator.group(id)?;
    if !group.exists(id) || group.is_share_group(id) {
        return Err(ResponseError::GroupIdNotFound);
    }
    if group.groups.get(id).is_some_and(AnyGroup::has_non_consumers) {
        return Err(ResponseError::NonEmptyGroup);
    }

    let subscribed = group.groups.subscribed_topics(id, group.image);
    let is_consumed =
        |topic| subscribed.as_ref().is_none_or(|ids| ids.binary_search(&topic).is_ok());
    let authorizer = context.authorizer(group.image);
    let mut batch = size_limited_write_batch();
    let mut deleted = Vec::new();
    let admitted = request.partitions().map(|(name, index)| {
        let (topic, log) = authorizer.topic_id_and_log_name(name, index)?;
        if is_consumed(topic) {
            return Err(ResponseError::GroupSubscribedToTopic);
        }
        batch.push(&Command::DeleteOffset { group: id, log });
        deleted.push((name, index));
        Ok(())
    });
    let admitted = admitted.collect();
    check_batch_size(&batch)?;

    let details = audit::list(deleted.iter().map(|(topic, index)| format!("{topic}-{index}")));
    let audit = context.audit(Resource::Group(id), details).unless(deleted.is_empty());
    if !deleted.is_empty() {
        group.groups.forget_last_assignments(id, group.now);
    }
    let written = group.propose(batch);
    let request = Arc::clone(request);
    Ok(Reply::AfterWrite(Box::pin(async move {
        let written = written.await;
        audit.finish(to_error_code(&written));
        let mut results = partition_results(admitted, Ok(written?), |_| Ok(()));
        let topics = request.topics.iter().map(|topic| {
            let partitions =
                topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
                    OffsetDeleteResponsePartition::default()
                        .with_partition_index(partition.partition_index)
                        .with_error_code(to_error_code(&result))
                });
            let partitions = partitions.collect();
            OffsetDeleteResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions)
        });
        Ok(OffsetDeleteResponse::default().with_topics(topics.collect()))
    })))
}

impl CoordinatorRequest for OffsetDeleteRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        let topics = self.topics.iter();
        topics.flat_map(|topic| {
            topic.partitions.iter().map(|partition| (&**topic.name, partition.partition_index))
        })
    }

    fn error_response(&self, error: ResponseError) -> OffsetDeleteResponse {
        OffsetDeleteResponse::default().with_error_code(error.code())
    }
}
