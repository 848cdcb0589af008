//! `UnregisterBroker`: has nothing to do, because a broker that stops or fails is unregistered
//! automatically.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{UnregisterBrokerRequest, UnregisterBrokerResponse};

use crate::api::call::RequestContext;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::read::ClusterView;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &UnregisterBrokerRequest,
    context: &RequestContext,
) -> UnregisterBrokerResponse {
    let id = request.broker_id.0;
    let error = match context.authorizer(view.image).authorize_cluster() {
        Err(error) => ApiError::from(error),
        Ok(()) if view.nodes.iter().any(|node| node.id == id) => ApiError::new(
            ResponseError::InvalidRequest,
            format!("broker {id} is running: stop it to unregister it"),
        ),
        Ok(()) => ApiError::new(
            ResponseError::BrokerIdNotRegistered,
            format!("broker {id} is not registered"),
        ),
    };
    let error = ErrorFields::from(error);
    context.audit(format_args!("Broker:{id}"), "").finish(error.code);
    UnregisterBrokerResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
}
