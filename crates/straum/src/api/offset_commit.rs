//! `OffsetCommit`: commits offsets, which are durable when the response is sent. Apart from
//! rejected partitions, a request is atomic.

use std::iter;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetCommitRequest, OffsetCommitResponse};
use straum_engine::Outcome;

use super::call::{AfterWrite, CoordinatorRequest, RequestContext};
use super::{check_group, code, partition_batch};
use crate::broker::coordination::Coordination;
use crate::groups::Committer;
use crate::groups::offsets::OffsetCommit;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<OffsetCommitRequest>,
    context: &RequestContext,
) -> Result<AfterWrite<OffsetCommitResponse>, ResponseError> {
    let by = Committer {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id_or_member_epoch,
    };
    let id = &request.group_id;
    check_group(id)?;
    let mut group = coordination.group(id)?;
    let access = context.access(group.image);
    let (mut batch, mut admitted) = (partition_batch(), Vec::new());
    for topic in &request.topics {
        admitted.extend(topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let (topic, log) = access.partition(&topic.name, index)?;
            group.groups.check_commit(id, &by, (topic, index), group.now)?;
            let (offset, epoch) = (partition.committed_offset, partition.committed_leader_epoch);
            let commit =
                OffsetCommit::new(log, offset, epoch, partition.committed_metadata.as_ref())?;
            batch.push(&commit.command(id));
            Ok(())
        }));
    }
    let (written, request) = (group.propose(batch), Arc::clone(request));
    Ok(Box::pin(async move {
        Ok(response(&request, partition_results(admitted, written.await, |_| Ok(()))))
    }))
}

/// The result of each partition of a request, given that each admitted one has one command in the
/// written batch.
pub(super) fn partition_results(
    admitted: Vec<Result<(), ResponseError>>,
    written: Result<Vec<Outcome>, ResponseError>,
    result: impl Fn(Outcome) -> Result<(), ResponseError>,
) -> impl Iterator<Item = Result<(), ResponseError>> {
    let mut outcomes = written.map(Vec::into_iter);
    admitted.into_iter().map(move |admitted| {
        admitted?;
        match outcomes.as_mut().map_err(|error| *error)?.next() {
            Some(Outcome::UnknownPartition) => Err(ResponseError::UnknownTopicOrPartition),
            Some(outcome) => result(outcome),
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
        topics
            .flat_map(|topic| topic.partitions.iter().map(|it| (&**topic.name, it.partition_index)))
    }

    fn refuse(&self, error: ResponseError) -> OffsetCommitResponse {
        response(self, iter::repeat(Err(error)))
    }
}

/// The response with the outcomes of all partitions, in order.
fn response(
    request: &OffsetCommitRequest,
    mut outcomes: impl Iterator<Item = Result<(), ResponseError>>,
) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut outcomes).map(|(partition, outcome)| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code(&outcome))
        });
        let partitions = partitions.collect();
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}
