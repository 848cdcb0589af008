//! `ListGroups`: the groups with members or committed offsets that this broker coordinates. Clients
//! query all brokers, and merge the lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use kafka_protocol::protocol::StrBytes;

use super::text;
use crate::api::call::{CoordinatorRequest, RequestContext};
use crate::broker::coordination::Coordination;
use crate::groups::AnyGroup;

pub(crate) fn handle(
    coordination: &mut Coordination<'_>,
    request: &Arc<ListGroupsRequest>,
    context: &RequestContext,
) -> Result<ListGroupsResponse, ResponseError> {
    let broker = coordination.broker_with_groups();
    if !broker.has_all_coordinators() {
        return Err(ResponseError::CoordinatorNotAvailable);
    }
    // Only its coordinator knows which members a group has.
    let with_commits = broker.engine().groups().filter(|group| broker.coordinated(group).is_some());
    let with_commits = with_commits.map(|group| {
        let group = GroupId(StrBytes::from_string(group.to_owned()));
        (group, listed("Empty", "classic", StrBytes::default()))
    });
    let mut groups: BTreeMap<_, _> = with_commits.collect();
    for (group, kind) in broker.coordinator().groups().all() {
        let (name, protocol_type) = match kind {
            AnyGroup::Classic(group) => ("classic", group.protocol_type().clone()),
            AnyGroup::Consumer(_) => ("consumer", text("consumer")),
        };
        groups.insert(group.clone(), listed(kind.state(), name, protocol_type));
    }
    let is_wanted = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    let listed = groups.into_iter().map(|(group, listed)| listed.with_group_id(group));
    let access = context.access(broker.image());
    let listed = listed.filter(|group| access.group(&group.group_id).is_ok());
    let listed = listed.filter(|group| {
        is_wanted(&request.states_filter, &group.group_state)
            && is_wanted(&request.types_filter, &group.group_type)
    });
    Ok(ListGroupsResponse::default().with_groups(listed.collect()))
}

impl CoordinatorRequest for ListGroupsRequest {
    const IS_LINEARIZABLE: bool = true;

    fn group(&self) -> Option<&GroupId> {
        None
    }

    fn refuse(&self, error: ResponseError) -> ListGroupsResponse {
        ListGroupsResponse::default().with_error_code(error.code())
    }
}

fn listed(state: &'static str, kind: &'static str, protocol_type: StrBytes) -> ListedGroup {
    ListedGroup::default()
        .with_group_state(StrBytes::from_static_str(state))
        .with_group_type(StrBytes::from_static_str(kind))
        .with_protocol_type(protocol_type)
}
