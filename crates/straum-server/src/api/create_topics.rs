//! `CreateTopics`. Any replication factor is accepted, and reported as 1.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::{CreateTopicsRequest, CreateTopicsResponse, TopicName};

use super::describe_configs::source_number;
use super::{in_words, repeated, text};
use crate::broker::Broker;
use crate::metadata::acls::Resource;
use crate::metadata::config_defs::CONFIG_DEFS;
use crate::metadata::configs::{Configs, Given};
use crate::metadata::rules::Operation;
use crate::metadata::topics::{MAX_PARTITIONS, is_valid_name};
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &CreateTopicsRequest,
    context: &RequestContext,
) -> CreateTopicsResponse {
    let repeated = repeated(request.topics.iter().map(|topic| &topic.name));
    let once = request.topics.iter().filter(|topic| !repeated.contains(&topic.name));
    let created = once.map(|topic| {
        let access = context.access(&broker.topics);
        if let Err(error) = access.topic_name(&topic.name) {
            return refused(&topic.name, error, "you may not create it");
        }
        let shows = access.may(Operation::DescribeConfigs, Resource::Topic(&topic.name));
        let created = create(broker, topic, request.validate_only, context.version);
        if shows || created.error_code != 0 { created } else { without_configs(&created) }
    });
    let reason = "the topic is there more than once";
    let refused = repeated.iter().map(|name| refused(name, ResponseError::InvalidRequest, reason));
    CreateTopicsResponse::default().with_topics(created.chain(refused).collect())
}

fn refused(name: &TopicName, error: ResponseError, reason: &str) -> CreatableTopicResult {
    let result = CreatableTopicResult::default().with_name(name.clone());
    result.with_error_code(error.code()).with_error_message(Some(text(reason)))
}

/// A response for a client that may not know the configurations of its topic.
fn without_configs(created: &CreatableTopicResult) -> CreatableTopicResult {
    CreatableTopicResult::default()
        .with_name(created.name.clone())
        .with_topic_id(created.topic_id)
        .with_error_message(None)
        .with_configs(None)
        .with_topic_config_error_code(ResponseError::TopicAuthorizationFailed.code())
}

fn create(
    broker: &mut Broker,
    wanted: &CreatableTopic,
    only_validate: bool,
    version: i16,
) -> CreatableTopicResult {
    let result = CreatableTopicResult::default().with_name(wanted.name.clone());
    let result = result.with_error_message(None);
    let created = settings_of(broker, wanted).and_then(|(partitions, configs)| {
        if only_validate {
            return Ok((None, partitions, configs));
        }
        let created = broker.create_topic(&wanted.name, partitions, configs);
        let topic = created.map_err(in_words)?;
        Ok((Some(topic.id), partitions, topic.configs.clone()))
    });
    match created {
        Ok((id, partitions, configs)) => {
            let result = result.with_error_message(None).with_replication_factor(1);
            let result = result.with_topic_id(id.unwrap_or_default());
            let result = result.with_num_partitions(partitions.cast_signed());
            // The Java tools fail without them from version 5 on.
            if version < 5 { result } else { result.with_configs(Some(described(&configs))) }
        }
        Err((error, reason)) => refused(&wanted.name, error, &reason),
    }
}

/// The partitions and configurations of the new topic.
fn settings_of(
    broker: &Broker,
    wanted: &CreatableTopic,
) -> Result<(u32, Configs), (ResponseError, String)> {
    if !is_valid_name(&wanted.name) {
        let reason = "a topic's name has 1 to 249 letters, digits, dots, underscores and hyphens, and is not . or ..";
        return Err((ResponseError::InvalidTopicException, reason.into()));
    }
    if broker.topics.contains(&wanted.name) {
        let reason = format!("the topic {} exists", &*wanted.name);
        return Err((ResponseError::TopicAlreadyExists, reason));
    }
    let partitions = match (wanted.num_partitions, wanted.assignments.len()) {
        (-1, 0) => Some(broker.topics.broker_configs().partitions()),
        (-1, assigned) => u32::try_from(assigned).ok(),
        (partitions, _) => u32::try_from(partitions).ok(),
    };
    let partitions = partitions.filter(|partitions| (1..=MAX_PARTITIONS).contains(partitions));
    let partitions = partitions.ok_or_else(|| {
        let reason = format!("a topic has 1 to {MAX_PARTITIONS} partitions");
        (ResponseError::InvalidPartitions, reason)
    })?;
    let mut configs = Configs::new(Given::new(), Arc::clone(broker.topics.broker_configs()));
    let set = |config: &CreatableTopicConfig| configs.set(&config.name, config.value.as_deref());
    let set = wanted.configs.iter().try_for_each(set).and_then(|()| configs.check());
    set.map_err(|reason| (ResponseError::InvalidConfig, reason))?;
    Ok((partitions, configs))
}

fn described(configs: &Configs) -> Vec<CreatableTopicConfigs> {
    let described = CONFIG_DEFS.iter().filter_map(|def| {
        let (value, source) = configs.value(def);
        let described = CreatableTopicConfigs::default().with_name(text(def.topic?));
        Some(described.with_value(Some(text(&value))).with_config_source(source_number(source)))
    });
    described.collect()
}
