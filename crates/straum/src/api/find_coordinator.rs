//! `FindCoordinator`: returns the coordinator of a consumer group or transactional id.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};

use super::to_wire_string;
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::nodes::Node;
use crate::metadata::shards::Shard;

/// Kafka's key type for a group.
const GROUP_KEY_TYPE: i8 = 0;
/// Kafka's key type for a transactional id.
const TRANSACTION_KEY_TYPE: i8 = 1;

/// The first version that can look up several coordinators in one request.
const FIRST_BATCHED_VERSION: i16 = 4;

pub(crate) fn handle(
    broker: &Broker,
    request: &FindCoordinatorRequest,
    context: &RequestContext,
) -> FindCoordinatorResponse {
    let mut by_shard = BTreeMap::new(); // Cached, since a request may have many keys.
    let mut coordinator = |key: &str| {
        let shard = Shard::for_id(key);
        let find = || broker.coordinator_node(&context.client, shard);
        by_shard.entry(shard).or_insert_with(find).clone()
    };
    let mut look_up =
        |key| match find_coordinator(broker, context, request.key_type, key, &mut coordinator) {
            Ok(node) => (0, None, node),
            Err((error, reason)) => {
                let no_node = Node { id: -1, host: to_wire_string(""), port: -1, rack: None };
                (error.code(), reason.map(to_wire_string), no_node)
            }
        };
    if context.version < FIRST_BATCHED_VERSION {
        let (error_code, reason, node) = look_up(&request.key);
        let response = FindCoordinatorResponse::default().with_error_code(error_code);
        let response =
            if context.version > 0 { response.with_error_message(reason) } else { response };
        let response = response.with_node_id(BrokerId(node.id));
        return response.with_host(node.host).with_port(node.port);
    }
    let coordinators = request.coordinator_keys.iter().map(|key| {
        let (error_code, reason, node) = look_up(key);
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

fn find_coordinator(
    broker: &Broker,
    context: &RequestContext,
    key_type: i8,
    key: &str,
    coordinator: impl FnOnce(&str) -> Option<Node>,
) -> Result<Node, (ResponseError, Option<&'static str>)> {
    let authorizer = context.authorizer(broker.image());
    let permission = match key_type {
        GROUP_KEY_TYPE => authorizer.authorize_group(key),
        TRANSACTION_KEY_TYPE => authorizer.authorize_transactional_id(key),
        _ => {
            let reason =
                "unsupported key type: only groups and transactional ids have a coordinator";
            return Err((ResponseError::InvalidRequest, Some(reason)));
        }
    };
    permission.map_err(|error| (error, None))?;
    let unavailable = (ResponseError::CoordinatorNotAvailable, None);
    coordinator(key).ok_or(unavailable)
}
