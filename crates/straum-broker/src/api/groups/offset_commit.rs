//! `OffsetCommit`: commits offsets, which are durable before the response is sent. All partitions
//! that pass validation are committed atomically, in one write batch of at most 4 MiB.

use std::iter;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetCommitRequest, OffsetCommitResponse};
use straum_engine::{Outcome, WriteBatch};

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::errors::to_error_code;
use crate::api::write_batch::size_limited_write_batch;
use crate::audit::{self, AuditedChange, RateLimit};
use crate::broker::coordination::{CoordinatorContext, GroupContext};
use crate::groups::offsets::{OffsetCommit, check_metadata};
use crate::groups::{AnyGroup, OffsetCommitter};
use crate::metadata::acls::Resource;

/// The first version that members of the consumer protocol may use (KIP-848).
const FIRST_CONSUMER_PROTOCOL_VERSION: i16 = 9;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<OffsetCommitRequest>,
    context: &RequestContext,
) -> ReplyResult<OffsetCommitRequest> {
    let committer = OffsetCommitter {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id_or_member_epoch,
    };
    let id = &request.group_id;
    let mut group = coordinator.group(id)?;
    let authorizer = context.authorizer(group.image);
    let mut batch = size_limited_write_batch();
    let mut admitted = Vec::new();
    let max_metadata_len = group.image.group_settings(id).max_offset_metadata_len;
    let rejection = match group.groups.get(id) {
        None if committer.generation >= 0 => Some(match context.version {
            _ if group.exists(id) => ResponseError::UnknownMemberId,
            FIRST_CONSUMER_PROTOCOL_VERSION.. => ResponseError::GroupIdNotFound,
            _ => ResponseError::IllegalGeneration,
        }),
        Some(AnyGroup::Consumer(group))
            if context.version < FIRST_CONSUMER_PROTOCOL_VERSION
                && group.has_consumer_protocol_member(committer.member_id) =>
        {
            Some(ResponseError::UnsupportedVersion)
        }
        _ => None,
    };

    let validate = group.groups.offset_commit_validator(id, &committer, group.now);
    for topic in &request.topics {
        admitted.extend(topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let (topic, log) = authorizer.topic_id_and_log_name(&topic.name, index)?;
            rejection.map_or_else(|| validate((topic, index)), Err)?;
            let offset = partition.committed_offset;
            let epoch = partition.committed_leader_epoch;
            let metadata = partition.committed_metadata.as_ref();
            check_metadata(metadata, max_metadata_len)?;
            let commit = OffsetCommit::new(log, offset, epoch, metadata);
            batch.push(&commit.commit_command(id));
            Ok(())
        }));
    }
    drop(validate);
    check_batch_size(&batch)?;

    let audit = if committer.generation < 0 {
        audit_offset_reset(&group, request, &admitted, context)
    } else {
        AuditedChange::default()
    };
    let written = group.propose(batch);
    let request = Arc::clone(request);
    Ok(Reply::AfterWrite(Box::pin(async move {
        let written = written.await;
        audit.finish(to_error_code(&written));
        Ok(build_response(&request, partition_results(admitted, written, |_| Ok(()))))
    })))
}

/// Starts the audit event for a commit from outside the group. Consumers that assign partitions
/// themselves commit in the same way as an administrator, so one kind of commit is not logged,
/// which only such consumers make: moving the offsets forward in a group that never had members.
fn audit_offset_reset(
    group: &GroupContext<'_>,
    request: &OffsetCommitRequest,
    admitted: &[Result<(), ResponseError>],
    context: &RequestContext,
) -> AuditedChange {
    let id = &request.group_id;
    let authorizer = context.authorizer(group.image);
    let had_members = group.groups.get(id).is_some();
    let requested = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| {
            (topic.name.as_str(), partition.partition_index, partition.committed_offset)
        })
    });

    let mut resets = Vec::new();
    let mut moves_back = false;
    for ((topic, index, offset), _) in requested.zip(admitted).filter(|(_, result)| result.is_ok())
    {
        let Ok(log) = authorizer.log_name(topic, index) else { continue };
        let previous =
            group.engine.committed_offset(id, log).map(|committed| committed.offset.cast_signed());
        let is_backward = previous.is_some_and(|previous| offset < previous);
        moves_back |= is_backward;
        if is_backward || previous.is_none_or(|previous| had_members && offset > previous) {
            resets.push((topic, index, offset));
        }
    }
    if resets.is_empty() {
        return AuditedChange::default();
    }
    let resets = resets.iter().map(|(topic, index, offset)| format!("{topic}-{index}={offset}"));
    let limit = if moves_back || had_members { RateLimit::Generous } else { RateLimit::Strict };
    context.audit(Resource::Group(id), audit::list(resets)).with_rate_limit(Some(limit))
}

/// Fails a whole request whose changes of offsets do not fit in one write batch. Call this before
/// any other work for each partition that involves the group id, which can be long.
pub(crate) fn check_batch_size(batch: &WriteBatch) -> Result<(), ResponseError> {
    batch.validate().map_err(|_| ResponseError::InvalidCommitOffsetSize)
}

/// Returns the result for each partition of a request. Each admitted partition must have exactly
/// one command in the write batch.
pub(crate) fn partition_results(
    admitted: Vec<Result<(), ResponseError>>,
    written: Result<Vec<Outcome>, ResponseError>,
    to_result: impl Fn(Outcome) -> Result<(), ResponseError>,
) -> impl Iterator<Item = Result<(), ResponseError>> {
    let mut outcomes = written.map(Vec::into_iter);
    admitted.into_iter().map(move |admitted| {
        admitted?;
        match outcomes.as_mut().map_err(|error| *error)?.next() {
            Some(Outcome::UnknownPartition) => Err(ResponseError::UnknownTopicOrPartition),
            Some(outcome) => to_result(outcome),
            None => unreachable!("every command has an outcome"),
        }
    })
}

impl CoordinatorRequest for OffsetCommitRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
    }

    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        let topics = self.topics.iter();
        topics.flat_map(|topic| {
            topic.partitions.iter().map(|partition| (&**topic.name, partition.partition_index))
        })
    }

    fn error_response(&self, error: ResponseError) -> OffsetCommitResponse {
        build_response(self, iter::repeat(Err(error)))
    }
}

/// Builds the response from the results of all partitions, in request order.
fn build_response(
    request: &OffsetCommitRequest,
    mut results: impl Iterator<Item = Result<(), ResponseError>>,
) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(to_error_code(&result))
        });
        let partitions = partitions.collect();
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}
