//! `FindCoordinator`: the coordinator of a consumer group or a transactional id.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};

use super::text;
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::nodes::Node;
use crate::metadata::shards::Shard;

/// Kafka's key type for a group.
const GROUP: i8 = 0;
/// Kafka's key type for a transactional id.
const TRANSACTIONAL_ID: i8 = 1;

/// The first version that asks for several coordinators at once.
const FIRST_WITH_SEVERAL: i16 = 4;

pub(crate) fn handle(
    broker: &Broker,
    request: &FindCoordinatorRequest,
    context: &RequestContext,
) -> FindCoordinatorResponse {
    let mut known = BTreeMap::new(); // A request may have many keys.
    let mut coordinator = |key: &str| {
        let shard = Shard::of(key);
        let find = || broker.coordinator_node(&context.client, shard);
        known.entry(shard).or_insert_with(find).clone()
    };
    let mut find = |key| match find(broker, context, request.key_type, key, &mut coordinator) {
        Ok(node) => (0, None, node),
        Err((error, reason)) => {
            let nobody = Node { id: -1, host: text(""), port: -1, rack: None };
            (error.code(), reason.map(text), nobody)
        }
    };
    if context.version < FIRST_WITH_SEVERAL {
        let (error_code, reason, node) = find(&request.key);
        let response = FindCoordinatorResponse::default().with_error_code(error_code);
        let response =
            if context.version > 0 { response.with_error_message(reason) } else { response };
        let response = response.with_node_id(BrokerId(node.id));
        return response.with_host(node.host).with_port(node.port);
    }
    let coordinators = request.coordinator_keys.iter().map(|key| {
        let (error_code, reason, node) = find(key);
        Coordinator::default()
            .with_key(key.clone())
            .with_error_code(error_code)
            .with_error_message(reason)
            .with_node_id(BrokerId(node.id))
            .with_host(node.host)
            .with_port(node.port)
    });
    FindCoordinatorResponse::default().with_coordinators(coordinators.collect())
}

fn find(
    broker: &Broker,
    context: &RequestContext,
    kind: i8,
    key: &str,
    coordinator: impl FnOnce(&str) -> Option<Node>,
) -> Result<Node, (ResponseError, Option<&'static str>)> {
    let access = context.access(broker.image());
    let allowed = match kind {
        GROUP => access.group(key),
        TRANSACTIONAL_ID => access.transactional_id(key),
        _ => {
            let reason = "only groups and transactional ids have a coordinator";
            return Err((ResponseError::InvalidRequest, Some(reason)));
        }
    };
    allowed.map_err(|error| (error, None))?;
    let unknown = (ResponseError::CoordinatorNotAvailable, None);
    coordinator(key).ok_or(unknown)
}
