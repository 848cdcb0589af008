//! `ListGroups`: lists the groups that this broker coordinates and that have members or committed
//! offsets. Clients query all brokers and merge the lists.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::RequestContext;
use crate::api::coordinator::{CoordinatorRequest, Reply, ReplyResult};
use crate::api::wire::to_wire_string;
use crate::broker::coordination::CoordinatorContext;
use crate::groups::AnyGroup;

pub(crate) fn handle(
    coordinator: &mut CoordinatorContext<'_>,
    request: &Arc<ListGroupsRequest>,
    context: &RequestContext,
) -> ReplyResult<ListGroupsRequest> {
    let broker = coordinator.broker_with_groups();
    if !broker.has_all_coordinators() {
        return Err(ResponseError::CoordinatorNotAvailable);
    }
    let with_offsets = broker.engine().groups().filter(|id| broker.coordinated_shard(id).is_some());
    let mut groups: BTreeMap<_, _> = with_offsets.map(|id| (id, None)).collect();
    groups
        .extend(broker.coordinator().groups().iter().map(|(id, group)| (id.as_str(), Some(group))));

    let to_lowercase_set = |filter: &[StrBytes]| -> HashSet<_> {
        filter.iter().map(|value| value.trim().to_ascii_lowercase()).collect()
    };
    let states = to_lowercase_set(&request.states_filter);
    let types = to_lowercase_set(&request.types_filter);
    let matches = |filter: &HashSet<_>, value: &str| {
        filter.is_empty() || filter.contains(&value.to_ascii_lowercase())
    };
    let authorizer = context.authorizer(broker.image());
    let listed = groups
        .into_iter()
        .filter(|(id, _)| authorizer.authorize_group(id).is_ok())
        .map(|(id, group)| listed_group(id, group))
        .filter(|group| matches(&states, &group.group_state) && matches(&types, &group.group_type));
    Ok(Reply::Ready(ListGroupsResponse::default().with_groups(context.collect_entries(listed)?)))
}

impl CoordinatorRequest for ListGroupsRequest {
    const IS_READ_ONLY: bool = true;
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn error_response(&self, error: ResponseError) -> ListGroupsResponse {
        ListGroupsResponse::default().with_error_code(error.code())
    }
}

/// Returns the entry of a group. `group` is `None` if the group has only committed offsets.
fn listed_group(id: &str, group: Option<&AnyGroup>) -> ListedGroup {
    let (group_type, protocol_type) = match group {
        None => ("classic", StrBytes::default()),
        Some(AnyGroup::Classic(group)) => ("classic", group.protocol_type().clone()),
        Some(AnyGroup::Consumer(_)) => ("consumer", StrBytes::from_static_str("consumer")),
        Some(AnyGroup::Share(_)) => ("share", StrBytes::from_static_str("share")),
    };
    ListedGroup::default()
        .with_group_id(GroupId(to_wire_string(id)))
        .with_group_state(StrBytes::from_static_str(group.map_or("Empty", |group| group.state())))
        .with_group_type(StrBytes::from_static_str(group_type))
        .with_protocol_type(protocol_type)
}
