//! `ShareGroupDescribe`: describes share groups and their members (KIP-932).

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::share_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{GroupId, ShareGroupDescribeRequest, ShareGroupDescribeResponse};

use super::share_group_heartbeat::not_a_share_group;
use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, RequestContext};
use crate::api::duplicates::distinct;
use crate::api::errors::ApiError;
use crate::api::groups::consumer_group_describe::authorize_topics;
use crate::api::groups::validate_group_id;
use crate::api::slices::Owning;
use crate::api::wire::to_wire_message;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;
use crate::groups::share::ShareGroupSnapshot;
use crate::metadata::acls::Resource;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<ShareGroupDescribeRequest>,
) -> Result<ShareGroupDescribeResponse, GroupReadError> {
    let ids = distinct(request.group_ids.iter().cloned());
    // The broker's thread only takes snapshots. They are described and authorized further below.
    let snapshots = call.read_each_in_coordinator(ids, |coordinator, context, id| {
        let snapshot = take_snapshot(coordinator, context, id);
        let snapshot_bytes = snapshot
            .as_ref()
            .map_or_else(|failure| failure.reason.len(), |group| group.memory_bytes());
        // Also charge the request for the group's entry in the response, and for its encoding.
        let entry_bytes = 2 * size_of::<DescribedGroup>();
        Owning { value: (id.clone(), snapshot), bytes: snapshot_bytes + entry_bytes }
    });
    let snapshots = snapshots.await?;

    let image = call.server.broker.image();
    // Big snapshots mark the request as large. Yielding then moves this handler to the runtime for
    // large requests, so that describing them does not delay small ones.
    tokio::task::yield_now().await;
    let mut groups = Vec::with_capacity(snapshots.len());
    for Owning { value: (id, snapshot), .. } in snapshots {
        call.reserve(snapshot.as_ref().map_or(0, |group| group.description_bytes(&image))).await?;
        let authorizer = call.context.authorizer(&image);
        let described = snapshot.and_then(|snapshot| {
            let described = snapshot.describe(&image);
            let topics = described.members.iter().flat_map(|member| &member.subscribed_topic_names);
            authorize_topics(topics, &authorizer)?;
            Ok(described)
        });
        let described = match described {
            Ok(described) if request.include_authorized_operations => described
                .with_authorized_operations(authorizer.authorized_operations(Resource::Group(&id))),
            Ok(described) => described,
            Err(ApiError { error, reason }) => DescribedGroup::default()
                .with_error_code(error.code())
                .with_error_message(Some(to_wire_message(&reason))),
        };
        groups.push(described.with_group_id(id));
    }
    Ok(ShareGroupDescribeResponse::default().with_groups(groups))
}

fn take_snapshot(
    coordinator: &mut CoordinatorContext<'_>,
    context: &RequestContext,
    id: &GroupId,
) -> Result<Box<ShareGroupSnapshot>, ApiError> {
    let authorized = context.authorizer(coordinator.broker().image()).authorize_group(id);
    authorized.and_then(|()| validate_group_id(id))?;
    let group_context = coordinator.group(id)?;
    match group_context.groups.get(id) {
        Some(AnyGroup::Share(group)) => Ok(Box::new(group.snapshot())),
        _ => Err(not_a_share_group(&group_context, id)),
    }
}

impl CoordinatorRequest for ShareGroupDescribeRequest {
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
