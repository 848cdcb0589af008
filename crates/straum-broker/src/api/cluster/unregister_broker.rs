//! `UnregisterBroker`: has nothing to do, because a broker that stops or fails is unregistered
//! automatically.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{UnregisterBrokerRequest, UnregisterBrokerResponse};

use crate::api::call::{ClusterView, RequestContext};
use crate::api::{error_code_and_message, to_api_error};

pub(crate) fn handle(
    view: &ClusterView,
    request: &UnregisterBrokerRequest,
    context: &RequestContext,
) -> UnregisterBrokerResponse {
    let id = request.broker_id.0;
    let error = match context.authorizer(&view.image).authorize_cluster() {
        Err(error) => to_api_error(error),
        Ok(()) if view.nodes.iter().any(|node| node.id == id) => (
            ResponseError::InvalidRequest,
            format!("broker {id} is running: stop it to unregister it"),
        ),
        Ok(()) => (ResponseError::BrokerIdNotRegistered, format!("broker {id} is not registered")),
    };
    let (error_code, message) = error_code_and_message(Err(error));
    context.audit(format_args!("Broker:{id}"), "").finish(error_code);
    UnregisterBrokerResponse::default().with_error_code(error_code).with_error_message(message)
}
