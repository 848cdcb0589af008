//! `ListGroups`: lists the groups that this broker coordinates and that have members or committed
//! offsets. Clients query all brokers and merge the lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use kafka_protocol::protocol::StrBytes;

use super::to_wire_string;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<ListGroupsRequest>,
    context: &RequestContext,
) -> Result<ListGroupsResponse, ResponseError> {
    let broker = coordinator.broker_with_groups();
    if !broker.has_all_coordinators() {
        return Err(ResponseError::CoordinatorNotAvailable);
    }
    // Only a group's coordinator knows its members.
    let with_offsets =
        broker.engine().groups().filter(|group| broker.coordinated_shard(group).is_some());
    let with_offsets = with_offsets.map(|group| {
        let group = GroupId(StrBytes::from_string(group.to_owned()));
        (group, listed_group("Empty", "classic", StrBytes::default()))
    });
    let mut groups: BTreeMap<_, _> = with_offsets.collect();
    for (id, group) in broker.coordinator().groups().iter() {
        let (group_type, protocol_type) = match group {
            AnyGroup::Classic(group) => ("classic", group.protocol_type().clone()),
            AnyGroup::Consumer(_) => ("consumer", to_wire_string("consumer")),
        };
        groups.insert(id.clone(), listed_group(group.state(), group_type, protocol_type));
    }
    let matches_filter = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|requested| requested.eq_ignore_ascii_case(value))
    };
    let listed = groups.into_iter().map(|(group, listed)| listed.with_group_id(group));
    let authorizer = context.authorizer(broker.image());
    let listed = listed.filter(|group| authorizer.authorize_group(&group.group_id).is_ok());
    let listed = listed.filter(|group| {
        matches_filter(&request.states_filter, &group.group_state)
            && matches_filter(&request.types_filter, &group.group_type)
    });
    Ok(ListGroupsResponse::default().with_groups(listed.collect()))
}

impl CoordinatorRequest for ListGroupsRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn error_response(&self, error: ResponseError) -> ListGroupsResponse {
        ListGroupsResponse::default().with_error_code(error.code())
    }
}

fn listed_group(
    state: &'static str,
    group_type: &'static str,
    protocol_type: StrBytes,
) -> ListedGroup {
    ListedGroup::default()
        .with_group_state(StrBytes::from_static_str(state))
        .with_group_type(StrBytes::from_static_str(group_type))
        .with_protocol_type(protocol_type)
}
