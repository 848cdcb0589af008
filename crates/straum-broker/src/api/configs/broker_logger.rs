//! The configs of the resource `BROKER_LOGGER`: the log levels of one broker (KIP-412). A change
//! is not written to the journal, and lasts until the broker restarts.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::protocol::StrBytes;
use tracing::level_filters::LevelFilter;

use crate::api::errors::ApiError;
use crate::api::wire::to_wire_string;
use crate::logging::{LevelChange, LogFilter, Logger, truncate_for_log};
use crate::metadata::configs::ConfigChange;

/// Kafka's config source for log levels.
const LOGGER_CONFIG_SOURCE: i8 = 6;

/// Kafka's names of the levels. No event is more severe than an error, so `FATAL` logs nothing.
const LEVELS: [(&str, LevelFilter); 6] = [
    ("FATAL", LevelFilter::OFF),
    ("ERROR", LevelFilter::ERROR),
    ("WARN", LevelFilter::WARN),
    ("INFO", LevelFilter::INFO),
    ("DEBUG", LevelFilter::DEBUG),
    ("TRACE", LevelFilter::TRACE),
];

/// Checks that the resource's name is this broker's id. Unlike broker configs, loggers have no
/// cluster-wide default.
pub(super) fn validate_resource_name(node_id: i32, name: &str) -> Result<(), ApiError> {
    if name == node_id.to_string() {
        return Ok(());
    }
    let name = truncate_for_log(name);
    let reason = format!("unexpected broker id: expected {node_id}, but received {name:?}");
    Err(ApiError::new(ResponseError::InvalidRequest, reason))
}

/// Returns a config for each logger, with the level that applies to the logger.
pub(super) fn describe(filter: &LogFilter) -> Vec<DescribeConfigsResourceResult> {
    let configs = Logger::ALL.map(|logger| {
        let current = filter.level(logger);
        let name = LEVELS.iter().find_map(|(name, level)| (*level == current).then_some(*name));
        DescribeConfigsResourceResult::default()
            .with_name(to_wire_string(&logger.to_string()))
            .with_value(name.map(StrBytes::from_static_str))
            .with_config_source(LOGGER_CONFIG_SOURCE)
    });
    configs.into()
}

/// Applies all changes, or none if a change is invalid.
///
/// # Errors
/// `INVALID_CONFIG` for an unknown logger or level. `INVALID_REQUEST` for an operation on lists,
/// and for the deletion of the root logger's level.
pub(super) fn alter(
    filter: &LogFilter,
    changes: &[(&str, ConfigChange<'_>)],
    validate_only: bool,
) -> Result<(), ApiError> {
    let changes = changes.iter().map(|(name, change)| parse_change(name, *change));
    let changes = changes.collect::<Result<Vec<_>, _>>()?;
    if !validate_only {
        filter.change(&changes);
    }
    Ok(())
}

fn parse_change(name: &str, change: ConfigChange<'_>) -> Result<LevelChange, ApiError> {
    let level = match change {
        ConfigChange::Set(level) => Some(parse_level(level)?),
        ConfigChange::Reset => None,
        ConfigChange::Append(_) | ConfigChange::Subtract(_) => {
            let reason = "APPEND and SUBTRACT are not allowed for the BROKER_LOGGER resource";
            return Err(ApiError::new(ResponseError::InvalidRequest, reason));
        }
    };
    let logger = name
        .parse::<Logger>()
        .map_err(|error| ApiError::new(ResponseError::InvalidConfig, error.to_string()))?;
    if logger == Logger::ROOT && level.is_none() {
        let reason = "the level of the root logger cannot be deleted: set another level";
        return Err(ApiError::new(ResponseError::InvalidRequest, reason));
    }
    Ok(LevelChange { logger, level })
}

fn parse_level(requested: &str) -> Result<LevelFilter, ApiError> {
    let level = LEVELS.iter().find_map(|(name, level)| (*name == requested).then_some(*level));
    level.ok_or_else(|| {
        let requested = truncate_for_log(requested);
        let names = LEVELS.map(|(name, _)| name).join(", ");
        let reason = format!("unknown log level {requested:?}; the levels are {names}");
        ApiError::new(ResponseError::InvalidConfig, reason)
    })
}
