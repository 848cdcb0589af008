//! `DescribeConfigs`: topic and broker configs, with their sources.

use std::collections::HashSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeConfigsResponse};

use super::{text, with_message};
use crate::api::call::RequestContext;
use crate::auth::access::Access;
use crate::broker::Broker;
use crate::metadata::config_defs::{CONFIG_DEFS, ConfigDef, Effect};
use crate::metadata::configs::{BrokerConfigs, Configs, Source};

/// Kafka's resource type for topics.
pub(crate) const TOPIC: i8 = 2;
/// Kafka's resource type for brokers. The name is a node id, or empty for all brokers.
pub(crate) const BROKER: i8 = 4;

/// Kafka's config type for strings.
const TEXT: i8 = 2;

/// A resource whose configurations are shown.
enum Resource<'a> {
    Topic(&'a Configs),
    /// This broker.
    Broker(&'a BrokerConfigs),
    /// The cluster-wide dynamic broker configs.
    AllBrokers(&'a BrokerConfigs),
}

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeConfigsRequest,
    context: &RequestContext,
) -> DescribeConfigsResponse {
    let describe = |resource: &DescribeConfigsResource| {
        let result = DescribeConfigsResult::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone());
        let found = match find(broker, &context.access(broker.image()), resource) {
            Ok(found) => found,
            Err((error, reason)) => {
                let result = result.with_error_code(error.code());
                return result.with_error_message(Some(text(&reason)));
            }
        };
        let mut all: Vec<_> =
            CONFIG_DEFS.iter().filter_map(|def| described(&found, def, request)).collect();
        if let Resource::Broker(_) = found {
            all.extend(facts(broker, context));
        }
        if let Some(keys) = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
            all.retain(|one| keys.contains(&one.name));
        }
        result.with_configs(all)
    };
    let mut seen = HashSet::new();
    let once = |resource: &&DescribeConfigsResource| {
        seen.insert((resource.resource_type, resource.resource_name.clone()))
    };
    let results = request.resources.iter().filter(once).map(describe).collect();
    DescribeConfigsResponse::default().with_results(results)
}

fn find<'a>(
    broker: &'a Broker,
    access: &Access<'a>,
    resource: &DescribeConfigsResource,
) -> Result<Resource<'a>, (ResponseError, String)> {
    let name = &*resource.resource_name;
    match resource.resource_type {
        TOPIC => Ok(Resource::Topic(&access.topic(name).map_err(with_message)?.configs)),
        BROKER => {
            access.cluster().map_err(with_message)?;
            if name.is_empty() {
                return Ok(Resource::AllBrokers(broker.image().broker_configs()));
            }
            check_broker(broker.node_id(), name)?;
            Ok(Resource::Broker(broker.image().broker_configs()))
        }
        _ => Err(no_configs()),
    }
}

/// Checks that a resource's name is this broker's id.
pub(super) fn check_broker(node_id: i32, name: &str) -> Result<(), (ResponseError, String)> {
    if name == node_id.to_string() {
        return Ok(());
    }
    let reason = format!("this is broker {node_id}, and not {name:?}");
    Err((ResponseError::InvalidRequest, reason))
}

/// The error for a resource that is neither a topic nor a broker.
pub(super) fn no_configs() -> (ResponseError, String) {
    (ResponseError::InvalidRequest, "only topics and brokers have configurations".into())
}

/// Kafka's code for a config source.
pub(super) fn source_number(source: Source) -> i8 {
    match source {
        Source::Topic => 1,
        Source::AllBrokers => 3,
        Source::Start => 4,
        Source::Default => 5,
    }
}

/// A configuration of a resource; `None` if the resource does not have it.
fn described(
    resource: &Resource<'_>,
    def: &ConfigDef,
    request: &DescribeConfigsRequest,
) -> Option<DescribeConfigsResourceResult> {
    let (name, (value, source)) = match resource {
        Resource::Topic(configs) => (def.topic?, configs.value(def)),
        Resource::Broker(configs) | Resource::AllBrokers(configs) => {
            (def.broker?, configs.value(def))
        }
    };
    let number = match (resource, source) {
        // Kafka's tools show only a broker's dynamic configs.
        (Resource::Broker(_), Source::AllBrokers) => 2,
        (Resource::AllBrokers(configs), _) if !configs.shared.contains_key(name) => return None,
        _ => source_number(source),
    };
    let mut described = DescribeConfigsResourceResult::default()
        .with_name(text(name))
        .with_value(Some(text(&value)))
        .with_read_only(matches!(def.effect, Effect::Fixed(_)))
        .with_config_source(number)
        .with_config_type(def.values.config_type());
    if request.include_synonyms {
        let synonym = |name, value: &str, source| {
            let synonym = DescribeConfigsSynonym::default().with_name(text(name));
            synonym.with_value(Some(text(value))).with_source(source)
        };
        described.synonyms.push(synonym(name, &value, number));
        if source != Source::Default {
            let name = def.broker.unwrap_or(name);
            described.synonyms.push(synonym(name, def.default, source_number(Source::Default)));
        }
    }
    described.documentation = request.include_documentation.then(|| text(&def.effect.in_words()));
    Some(described)
}

/// The configs that identify and locate this broker.
fn facts(broker: &Broker, context: &RequestContext) -> Vec<DescribeConfigsResourceResult> {
    let (node, protocol) = (&context.client.broker, context.client.protocol);
    let id = broker.node_id().to_string();
    let facts = [
        ("advertised.listeners", format!("{protocol}://{}:{}", &*node.host, node.port)),
        ("broker.id", id.clone()),
        ("log.dirs", broker.data_dir().display().to_string()),
        ("node.id", id),
    ];
    let described = facts.map(|(name, value)| {
        DescribeConfigsResourceResult::default()
            .with_name(text(name))
            .with_value(Some(text(&value)))
            .with_read_only(true)
            .with_config_source(source_number(Source::Start))
            .with_config_type(TEXT)
    });
    described.into()
}
