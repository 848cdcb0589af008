//! `ShareGroupDescribe`: describes share groups and their members (KIP-932).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::share_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{GroupId, ShareGroupDescribeRequest, ShareGroupDescribeResponse};

use super::share_group_heartbeat::not_a_share_group;
use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::duplicates::distinct;
use crate::api::errors::ApiError;
use crate::api::groups::consumer_group_describe::authorize_topics;
use crate::api::groups::validate_group_id;
use crate::api::wire::to_wire_message;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::groups::share::ShareGroupSnapshot;
use crate::metadata::acls::Resource;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<ShareGroupDescribeRequest>,
    context: &RequestContext,
) -> ReplyResult<ShareGroupDescribeRequest> {
    // A description can be far larger than its group, and is dropped if a topic is not authorized.
    let mut described_bytes = 0;
    let mut describe = |id: &GroupId| -> Result<DescribedGroup, ApiError> {
        let snapshot = take_snapshot(coordinator, context, id)?;
        let image = coordinator.broker().image();
        described_bytes += snapshot.description_bytes(image);
        context.check_response_size(described_bytes).map_err(ResponseError::from)?;
        let described = snapshot.describe(image);
        let authorizer = context.authorizer(image);
        let topics = described.members.iter().flat_map(|member| &member.subscribed_topic_names);
        authorize_topics(topics, &authorizer)?;
        if !request.include_authorized_operations {
            return Ok(described);
        }
        let operations = authorizer.authorized_operations(Resource::Group(id));
        Ok(described.with_authorized_operations(operations))
    };
    let groups = distinct(&request.group_ids).into_iter().map(|id| {
        let described = describe(id).unwrap_or_else(|ApiError { error, reason }| {
            DescribedGroup::default()
                .with_error_code(error.code())
                .with_error_message(Some(to_wire_message(&reason)))
        });
        described.with_group_id(id.clone())
    });
    let groups = context.collect_entries(groups)?;
    Ok(Reply::Ready(ShareGroupDescribeResponse::default().with_groups(groups)))
}

fn take_snapshot(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    id: &GroupId,
) -> Result<ShareGroupSnapshot, ApiError> {
    let authorized = context.authorizer(coordinator.broker().image()).authorize_group(id);
    authorized.and_then(|()| validate_group_id(id))?;
    let group_context = coordinator.group(id)?;
    match group_context.groups.get(id) {
        Some(AnyGroup::Share(group)) => Ok(group.snapshot()),
        _ => Err(not_a_share_group(&group_context, id)),
    }
}

impl CoordinatorRequest for ShareGroupDescribeRequest {
    const IS_READ_ONLY: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None // The request can name several groups, so `take_snapshot` authorizes each.
    }

    fn error_response(&self, error: ResponseError) -> ShareGroupDescribeResponse {
        let group = |group: &GroupId| {
            DescribedGroup::default().with_group_id(group.clone()).with_error_code(error.code())
        };
        let groups = self.group_ids.iter().map(group).collect();
        ShareGroupDescribeResponse::default().with_groups(groups)
    }
}
