//! The resources that have configs: Kafka's codes for them, and the config APIs' common checks.

use kafka_protocol::error::ResponseError;

use crate::api::errors::ApiError;
use crate::auth::authorizer::Authorizer;
use crate::metadata::configs::ConfigSource;

/// Kafka's resource type for topics.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
/// Kafka's resource type for brokers. The name is a node id, or empty for all brokers.
pub(crate) const BROKER_RESOURCE: i8 = 4;
/// Kafka's resource type for a broker's log levels. The name is a node id.
pub(crate) const BROKER_LOGGER_RESOURCE: i8 = 8;
/// Kafka's resource type for subscriptions to client telemetry (KIP-714), of which there are none.
pub(crate) const CLIENT_METRICS_RESOURCE: i8 = 16;
/// Kafka's resource type for groups.
pub(crate) const GROUP_RESOURCE: i8 = 32;

/// Authorizes access to a group's configs, and checks its id.
pub(crate) fn authorize_group_resource(
    authorizer: &Authorizer<'_>,
    id: &str,
) -> Result<(), ApiError> {
    authorizer.authorize_group(id)?;
    if id.is_empty() {
        return Err(ApiError::new(ResponseError::InvalidRequest, "the group id must not be empty"));
    }
    Ok(())
}

/// Checks that a resource's name is this broker's id.
pub(crate) fn validate_broker_id(node_id: i32, name: &str) -> Result<(), ApiError> {
    if name == node_id.to_string() {
        return Ok(());
    }
    let name = format!("{name:.100}"); // Escaping can make it six times as long.
    let reason = format!(
        "unexpected broker id: expected {node_id} or an empty string, but received {name:?}"
    );
    Err(ApiError::new(ResponseError::InvalidRequest, reason))
}

/// Returns the error for a resource type that has no configs to set.
pub(crate) fn unsupported_resource_error(resource_type: i8) -> ApiError {
    let reason = match resource_type {
        BROKER_LOGGER_RESOURCE => "AlterConfigs cannot change loggers: use IncrementalAlterConfigs",
        CLIENT_METRICS_RESOURCE => "client telemetry (KIP-714) is not supported",
        _ => "unknown resource type",
    };
    ApiError::new(ResponseError::InvalidRequest, reason)
}

/// Returns Kafka's code for a config source.
pub(crate) fn config_source_code(source: ConfigSource) -> i8 {
    match source {
        ConfigSource::Topic => 1,
        ConfigSource::DynamicBroker => 3,
        ConfigSource::StaticBroker => 4,
        ConfigSource::Default => 5,
        ConfigSource::Group => 8,
    }
}
