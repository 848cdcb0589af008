//! `FindCoordinator`: returns the coordinator of a consumer group or transactional id.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::broker::Broker;
use crate::metadata::nodes::Node;
use crate::metadata::shards::Shard;

/// Kafka's key type for a group.
const GROUP_KEY_TYPE: i8 = 0;
/// Kafka's key type for a transactional id.
const TRANSACTION_KEY_TYPE: i8 = 1;

/// The first version with an error message.
const FIRST_VERSION_WITH_MESSAGE: i16 = 1;

/// The first version that can look up several coordinators in one request.
const FIRST_BATCHED_VERSION: i16 = 4;

/// The reason why a key has no coordinator.
struct LookupError {
    error: ResponseError,
    reason: Option<&'static str>,
}

pub(crate) async fn handle(
    call: ApiCall,
    request: FindCoordinatorRequest,
) -> Result<FindCoordinatorResponse, CloseConnection> {
    call.image_where(|_| call.server.broker.health().is_too_slow_for_routing()).await?;
    call.read_applied(move |broker, context| {
        let look_up = |key| look_up(broker, context, request.key_type, key);
        if context.version < FIRST_BATCHED_VERSION {
            return Ok(unbatched_response(look_up(&request.key), context.version));
        }
        let coordinators = request.coordinator_keys.iter().map(look_up).collect();
        Ok(FindCoordinatorResponse::default().with_coordinators(coordinators))
    })
    .await
}

fn look_up(broker: &Broker, context: &RequestContext, key_type: i8, key: &StrBytes) -> Coordinator {
    let coordinator = Coordinator::default().with_key(key.clone());
    match find_coordinator(broker, context, key_type, key) {
        Ok(node) => {
            coordinator.with_node_id(BrokerId(node.id)).with_host(node.host).with_port(node.port)
        }
        Err(LookupError { error, reason }) => coordinator
            .with_error_code(error.code())
            .with_error_message(Some(StrBytes::from_static_str(reason.unwrap_or_default())))
            .with_node_id(BrokerId(-1))
            .with_port(-1),
    }
}

fn unbatched_response(found: Coordinator, version: i16) -> FindCoordinatorResponse {
    let response = FindCoordinatorResponse::default();
    let response = response.with_error_code(found.error_code).with_node_id(found.node_id);
    let response = response.with_host(found.host).with_port(found.port);
    if version >= FIRST_VERSION_WITH_MESSAGE {
        response.with_error_message(found.error_message.filter(|message| !message.is_empty()))
    } else {
        response
    }
}

fn find_coordinator(
    broker: &Broker,
    context: &RequestContext,
    key_type: i8,
    key: &str,
) -> Result<Node, LookupError> {
    let authorizer = context.authorizer(broker.image());
    let permission = match key_type {
        GROUP_KEY_TYPE => authorizer.authorize_group(key),
        TRANSACTION_KEY_TYPE => authorizer.authorize_transactional_id(key),
        _ => {
            let reason =
                "unsupported key type: only groups and transactional ids have a coordinator";
            return Err(LookupError { error: ResponseError::InvalidRequest, reason: Some(reason) });
        }
    };
    permission.map_err(|error| LookupError { error, reason: None })?;
    broker.coordinator_node(&context.client, Shard::for_id(key)).ok_or_else(|| {
        let is_incomplete = broker.count_brokers_without_listener(&context.client) > 0;
        let reason =
            is_incomplete.then_some("some brokers lack this listener; add it to all of them");
        LookupError { error: ResponseError::CoordinatorNotAvailable, reason }
    })
}
