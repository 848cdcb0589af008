//! `IncrementalAlterConfigs`: changes individual topic configs or cluster-wide broker configs. The
//! changes to one resource are atomic.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_protocol::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse};
use straum_engine::WriteBatch;

use super::admin::{Admin, ApiError, MAX_TIMEOUT_MS, concurrently};
use super::call::{Call, CloseConnection};
use super::describe_configs::{BROKER, TOPIC, check_broker, no_configs};
use super::{error_fields, repeated, with_message};
use crate::broker::Broker;
use crate::metadata::configs::{Change, Configs, Given};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers::{CONFIGS, set, to_json};
use crate::metadata::topics::{self, Topic};

/// Kafka's code for setting a value.
const SET: i8 = 0;
/// Kafka's code for reverting to the default.
const DELETE: i8 = 1;
/// Kafka's code for adding to a list.
const APPEND: i8 = 2;
/// Kafka's code for removing from a list.
const SUBTRACT: i8 = 3;

pub(crate) async fn handle(
    call: Call,
    request: IncrementalAlterConfigsRequest,
) -> Result<IncrementalAlterConfigsResponse, CloseConnection> {
    let alterations = request.resources.iter().map(|resource| Alteration {
        resource: (resource.resource_type, &resource.resource_name),
        resets_others: false,
        changes: resource.configs.iter().map(change).collect(),
    });
    let alterations: Vec<_> = alterations.collect();
    let results = alter(&call, &alterations, request.validate_only).await?;
    let responses = request.resources.iter().zip(results).map(|(resource, result)| {
        let (error_code, message) = error_fields(result);
        AlterConfigsResourceResponse::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone())
            .with_error_code(error_code)
            .with_error_message(message)
    });
    Ok(IncrementalAlterConfigsResponse::default().with_responses(responses.collect()))
}

fn change(config: &AlterableConfig) -> Result<(&str, Change<'_>), ApiError> {
    let value = config.value.as_deref();
    let change = match config.config_operation {
        SET => value.map_or(Change::Reset, Change::Set),
        DELETE => Change::Reset,
        APPEND => Change::Append(value.unwrap_or_default()),
        SUBTRACT => Change::Subtract(value.unwrap_or_default()),
        other => {
            return Err((ResponseError::InvalidRequest, format!("there is no operation {other}")));
        }
    };
    Ok((&config.name, change))
}

/// The config changes of one resource.
pub(super) struct Alteration<'a> {
    /// The type and the name.
    pub(super) resource: (i8, &'a str),
    /// Whether all other configs revert to their defaults.
    pub(super) resets_others: bool,
    /// The changes by config name, unless one of them is malformed.
    pub(super) changes: Result<Vec<(&'a str, Change<'a>)>, ApiError>,
}

/// Alters the configs of resources, and returns the result for each.
pub(super) async fn alter(
    call: &Call,
    alterations: &[Alteration<'_>],
    validate_only: bool,
) -> Result<Vec<Result<(), ApiError>>, CloseConnection> {
    let admin = &Admin::begin(call, MAX_TIMEOUT_MS).await?;
    let node_id = call.server.broker.read_local(Broker::node_id).await?;
    let repeated = &repeated(alterations.iter().map(|alteration| alteration.resource));
    let mut changes = Vec::new();
    for alteration in alterations {
        changes.push(move || {
            admin.change(move |image| {
                if repeated.contains(&alteration.resource) {
                    let reason = "the request names the resource more than once";
                    return Err((ResponseError::InvalidRequest, reason.into()));
                }
                let batch = plan(call, image, node_id, alteration)?;
                Ok((if validate_only { WriteBatch::default() } else { batch }, ()))
            })
        });
    }
    Ok(concurrently(changes).await)
}

fn plan(
    call: &Call,
    image: &MetadataImage,
    node_id: i32,
    alteration: &Alteration<'_>,
) -> Result<WriteBatch, ApiError> {
    let access = call.context.access(image);
    let changes = alteration.changes.as_ref().map_err(Clone::clone)?;
    let batch = match alteration.resource {
        (TOPIC, name) => {
            let topic = access.topic(name).map_err(with_message)?;
            alter_topic(image, topic, changes, alteration.resets_others)
        }
        (BROKER, name) => {
            access.cluster().map_err(with_message)?;
            if !name.is_empty() {
                check_broker(node_id, name)?;
            }
            alter_brokers(image, changes, alteration.resets_others)
        }
        _ => return Err(no_configs()),
    };
    batch.map_err(|reason| (ResponseError::InvalidConfig, reason))
}

fn alter_topic(
    image: &MetadataImage,
    topic: &Topic,
    changes: &[(&str, Change<'_>)],
    resets_others: bool,
) -> Result<WriteBatch, String> {
    let given = if resets_others { Given::new() } else { topic.configs.given().clone() };
    let mut configs = Configs::new(given, Arc::clone(image.broker_configs()));
    changes.iter().try_for_each(|(name, change)| configs.change(name, *change))?;
    configs.check()?;
    let mut batch = image.if_topic_unchanged(&topic.name);
    topics::put(&mut batch, &topic.name, topic.id, topic.partition_count(), &configs);
    Ok(batch)
}

/// Alters the cluster-wide dynamic broker configs.
fn alter_brokers(
    image: &MetadataImage,
    changes: &[(&str, Change<'_>)],
    resets_others: bool,
) -> Result<WriteBatch, String> {
    let mut configs = (**image.broker_configs()).clone();
    if resets_others {
        configs.shared.clear();
    }
    changes.iter().try_for_each(|(name, change)| configs.change(name, *change))?;
    let mut batch = image.if_broker_configs_unchanged();
    batch.push(&set(CONFIGS, to_json(&configs.shared).as_bytes()));
    Ok(batch)
}
