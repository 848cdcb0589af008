//! `IncrementalAlterConfigs`: changes some configurations of a topic, or those that all brokers share. All changes of a resource
//! take effect, or none.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse};

use super::describe_configs::{BROKER, TOPIC, check_broker, no_configs};
use super::{error_fields, in_words};
use crate::broker::{Broker, error_code};
use crate::metadata::configs::{Change, Configs, Given};
use crate::metadata::topics::Topic;
use crate::server::call::RequestContext;

/// Kafka's number for setting a value.
const SET: i8 = 0;
/// Kafka's number for going back to the default.
const DELETE: i8 = 1;
/// Kafka's number for adding to a list.
const APPEND: i8 = 2;
/// Kafka's number for removing from a list.
const SUBTRACT: i8 = 3;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &IncrementalAlterConfigsRequest,
    context: &RequestContext,
) -> IncrementalAlterConfigsResponse {
    let one = |resource: &AlterConfigsResource| {
        let (kind, name) = (resource.resource_type, resource.resource_name.clone());
        let changes = resource.configs.iter().map(change).collect::<Result<Vec<_>, _>>();
        let altered = changes.and_then(|changes| {
            let resource = (kind, &*name);
            let only_validate = request.validate_only;
            let alteration = Alteration { resource, only_validate, resets_others: false, changes };
            alter(broker, context, &alteration)
        });
        let (error_code, message) = error_fields(altered);
        let response = AlterConfigsResourceResponse::default().with_resource_type(kind);
        let response = response.with_resource_name(name).with_error_code(error_code);
        response.with_error_message(message)
    };
    let responses = request.resources.iter().map(one).collect();
    IncrementalAlterConfigsResponse::default().with_responses(responses)
}

fn change(config: &AlterableConfig) -> Result<(&str, Change<'_>), (ResponseError, String)> {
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

/// Changes of the configurations of one resource.
pub(super) struct Alteration<'a> {
    /// The type and the name.
    pub(super) resource: (i8, &'a str),
    /// Whether nothing is changed, and only the errors are wanted.
    pub(super) only_validate: bool,
    /// Whether all other configurations get their defaults again.
    pub(super) resets_others: bool,
    /// The names of configurations, and their changes.
    pub(super) changes: Vec<(&'a str, Change<'a>)>,
}

/// Changes the configurations of a resource.
pub(super) fn alter(
    broker: &mut Broker,
    context: &RequestContext,
    alteration: &Alteration<'_>,
) -> Result<(), (ResponseError, String)> {
    let access = context.access(&broker.topics);
    match alteration.resource {
        (TOPIC, name) => {
            let topic = access.topic(name).map_err(in_words)?.clone();
            alter_topic(broker, name, topic, alteration)
        }
        (BROKER, name) => {
            access.cluster().map_err(in_words)?;
            if !name.is_empty() {
                check_broker(broker, name)?;
            }
            alter_brokers(broker, alteration)
        }
        _ => Err(no_configs()),
    }
}

fn invalid(reason: String) -> (ResponseError, String) {
    (ResponseError::InvalidConfig, reason)
}

fn alter_topic(
    broker: &mut Broker,
    name: &str,
    mut topic: Topic,
    alteration: &Alteration<'_>,
) -> Result<(), (ResponseError, String)> {
    if alteration.resets_others {
        topic.configs = Configs::new(Given::new(), Arc::clone(broker.topics.broker_configs()));
    }
    for (name, change) in &alteration.changes {
        topic.configs.change(name, *change).map_err(invalid)?;
    }
    topic.configs.check().map_err(invalid)?;
    if alteration.only_validate {
        return Ok(());
    }
    let put = broker.topics.put(&mut broker.journal, name, topic);
    put.map_err(|refused| (error_code(&refused), refused.to_string()))
}

/// Changes the configurations that all brokers share.
fn alter_brokers(
    broker: &mut Broker,
    alteration: &Alteration<'_>,
) -> Result<(), (ResponseError, String)> {
    let mut configs = (**broker.topics.broker_configs()).clone();
    if alteration.resets_others {
        configs.shared.clear();
    }
    for (name, change) in &alteration.changes {
        configs.change(name, *change).map_err(invalid)?;
    }
    if alteration.only_validate {
        return Ok(());
    }
    let put = broker.topics.put_broker_configs(&mut broker.journal, configs);
    put.map_err(|refused| (error_code(&refused), refused.to_string()))
}
