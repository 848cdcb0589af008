//! `ListGroups`: lists the groups that this broker coordinates and that have members or committed
//! offsets. Clients query all brokers and merge the lists.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{GroupId, ListGroupsRequest, ListGroupsResponse};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::{ApiCall, CoordinatorRequest, GroupReadError, with_coordinator_timeout};
use crate::api::slices::take_page;
use crate::broker::Broker;
use crate::groups::AnyGroup;

/// Reads the page of groups after an id. The entry of a group of another coordinator is `None`.
type ReadPage = fn(&Broker, Option<&str>) -> Vec<(String, Option<ListedGroup>)>;

pub(crate) async fn handle(
    call: ApiCall,
    request: Arc<ListGroupsRequest>,
) -> Result<ListGroupsResponse, GroupReadError> {
    let image = call.server.broker.image();
    let authorizer = call.context.authorizer(&image);
    let mut groups = BTreeMap::new();
    for read in [groups_with_offsets as ReadPage, groups_with_members] {
        let read_page = |after: Option<String>| {
            let page = call.server.broker.run_in_coordinator(move |coordinator| {
                let broker = coordinator.broker_with_groups();
                let page = broker.has_all_coordinators().then(|| read(broker, after.as_deref()));
                page.ok_or(ResponseError::CoordinatorNotAvailable)
            });
            async { Ok::<_, GroupReadError>(with_coordinator_timeout(page).await??) }
        };
        let is_visible =
            |id: &str, group: &Option<_>| group.is_some() && authorizer.authorize_group(id).is_ok();
        groups.extend(call.read_list(read_page, is_visible).await?);
    }

    let to_lowercase_set = |filter: &[StrBytes]| -> HashSet<_> {
        filter.iter().map(|value| value.trim().to_ascii_lowercase()).collect()
    };
    let states = to_lowercase_set(&request.states_filter);
    let types = to_lowercase_set(&request.types_filter);
    let matches = |filter: &HashSet<_>, value: &str| {
        filter.is_empty() || filter.contains(&value.to_ascii_lowercase())
    };
    let listed =
        groups.into_iter().filter_map(|(id, group)| Some(group?.with_group_id(GroupId(id.into()))));
    let listed = listed
        .filter(|group| matches(&states, &group.group_state) && matches(&types, &group.group_type));
    Ok(ListGroupsResponse::default().with_groups(listed.collect()))
}

fn groups_with_offsets(broker: &Broker, after: Option<&str>) -> Vec<(String, Option<ListedGroup>)> {
    let listed = |id| {
        broker.coordinated_shard(id).map(|_| listed_group("Empty", "classic", StrBytes::default()))
    };
    take_page(broker.engine().groups_after(after).map(|id| (id, listed(id))))
}

fn groups_with_members(broker: &Broker, after: Option<&str>) -> Vec<(String, Option<ListedGroup>)> {
    take_page(broker.coordinator().groups().iter_after(after).map(|(id, group)| {
        let (group_type, protocol_type) = match group {
            AnyGroup::Classic(group) => ("classic", group.protocol_type().clone()),
            AnyGroup::Consumer(_) => ("consumer", StrBytes::from_static_str("consumer")),
            AnyGroup::Share(_) => ("share", StrBytes::from_static_str("share")),
        };
        (id.as_str(), Some(listed_group(group.state(), group_type, protocol_type)))
    }))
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
