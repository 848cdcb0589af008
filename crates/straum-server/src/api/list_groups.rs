//! `ListGroups`: the groups with members or committed offsets, if this broker coordinates them. Clients ask all
//! brokers, and join their lists.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use kafka_protocol::protocol::StrBytes;

use super::text;
use crate::broker::Broker;
use crate::groups::AnyGroup;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &ListGroupsRequest,
    context: &RequestContext,
) -> ListGroupsResponse {
    if !broker.has_all_coordinators() {
        let error = ResponseError::CoordinatorNotAvailable;
        return ListGroupsResponse::default().with_error_code(error.code());
    }
    // Only its coordinator knows which members a group has.
    let with_commits = broker.journal.groups().filter(|group| broker.coordinates(group));
    let with_commits = with_commits.map(|group| {
        let group = GroupId(StrBytes::from_string(group.to_owned()));
        (group, listed("Empty", "classic", StrBytes::default()))
    });
    let mut groups: BTreeMap<_, _> = with_commits.collect();
    for (group, kind) in broker.groups.all() {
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
    let access = context.access(&broker.topics);
    let listed = listed.filter(|group| access.group(&group.group_id).is_ok());
    let listed = listed.filter(|group| {
        is_wanted(&request.states_filter, &group.group_state)
            && is_wanted(&request.types_filter, &group.group_type)
    });
    ListGroupsResponse::default().with_groups(listed.collect())
}

fn listed(state: &'static str, kind: &'static str, protocol_type: StrBytes) -> ListedGroup {
    ListedGroup::default()
        .with_group_state(StrBytes::from_static_str(state))
        .with_group_type(StrBytes::from_static_str(kind))
        .with_protocol_type(protocol_type)
}
