//! `OffsetCommit`: commits offsets, which are durable when the response is sent. Apart from refused partitions, all of
//! a request are committed, or none.

use std::iter;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::{GroupId, OffsetCommitRequest, OffsetCommitResponse};

use super::{check_group, code};
use crate::broker::Broker;
use crate::broker::offsets::OffsetCommit;
use crate::groups::Committer;
use crate::metadata::registers::CommandSink;
use crate::server::call::{CoordinatorRequest, RequestContext};

pub(crate) fn answer(
    broker: &mut Broker,
    request: &OffsetCommitRequest,
    context: &RequestContext,
) -> OffsetCommitResponse {
    let by = Committer {
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_ref(),
        generation: request.generation_id_or_member_epoch,
    };
    let group = &request.group_id;
    let Broker { journal, groups, topics, now, .. } = broker;
    let access = context.access(topics);
    let mut commits = Vec::new();
    let mut outcomes = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let known = access.partition(&topic.name, index);
            let commit = check_group(group).and(known).and_then(|(topic, log)| {
                groups.check_commit(group, &by, (topic, index), *now)?;
                let (offset, epoch) =
                    (partition.committed_offset, partition.committed_leader_epoch);
                OffsetCommit::new(log, offset, epoch, partition.committed_metadata.as_ref())
            });
            outcomes.push(commit.as_ref().map(|_| ()).map_err(|error| *error));
            commits.extend(commit);
        }
    }
    let commands: Vec<_> = commits.iter().map(|commit| commit.command(group)).collect();
    let committed = journal.change(&commands);
    // This error makes clients try again, which helps if the disk was full.
    let committed = committed.map_err(|_| ResponseError::CoordinatorNotAvailable);
    response(request, outcomes.into_iter().map(|outcome| outcome.and(committed)))
}

impl CoordinatorRequest for OffsetCommitRequest {
    fn group(&self) -> Option<&GroupId> {
        Some(&self.group_id)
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
