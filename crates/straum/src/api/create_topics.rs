//! `CreateTopics`. Any replication factor is accepted, and reported as 1.

use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::{CreateTopicsRequest, CreateTopicsResponse, TopicName};
use straum_engine::WriteBatch;
use uuid::Uuid;

use super::admin::{Admin, ApiError, concurrently, too_many_partitions};
use super::call::{Call, CloseConnection};
use super::describe_configs::source_number;
use super::{repeated, text};
use crate::auth::access::Access;
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::config_defs::CONFIG_DEFS;
use crate::metadata::configs::{Configs, Given};
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::{self, MAX_PARTITIONS, is_valid_name};

pub(crate) async fn handle(
    call: Call,
    request: CreateTopicsRequest,
) -> Result<CreateTopicsResponse, CloseConnection> {
    let admin = &Admin::begin(&call, request.timeout_ms).await?;
    let repeated = repeated(request.topics.iter().map(|topic| &topic.name));
    let (call, validate_only) = (&call, request.validate_only);
    let mut creations = Vec::new();
    for topic in request.topics.iter().filter(|topic| !repeated.contains(&topic.name)) {
        creations.push(move || async move {
            let created = admin.change(|image| plan(call, image, topic, validate_only)).await;
            created.unwrap_or_else(|(error, reason)| refused(&topic.name, error, &reason))
        });
    }
    let mut results = concurrently(creations).await;
    let reason = "the request names the topic more than once";
    results
        .extend(repeated.iter().map(|name| refused(name, ResponseError::InvalidRequest, reason)));
    Ok(CreateTopicsResponse::default().with_topics(results))
}

fn refused(name: &TopicName, error: ResponseError, reason: &str) -> CreatableTopicResult {
    let result = CreatableTopicResult::default().with_name(name.clone());
    result.with_error_code(error.code()).with_error_message(Some(text(reason)))
}

/// The batch that creates a topic, and the result if it is applied.
fn plan(
    call: &Call,
    image: &MetadataImage,
    wanted: &CreatableTopic,
    validate_only: bool,
) -> Result<(WriteBatch, CreatableTopicResult), ApiError> {
    let access = call.context.access(image);
    access.topic_name(&wanted.name).map_err(|error| (error, "authorization failed".into()))?;
    let (partitions, configs) = settings_of(&access, image, wanted)?;
    let mut batch = image.if_topic_unchanged(&wanted.name);
    let mut result =
        CreatableTopicResult::default().with_name(wanted.name.clone()).with_error_message(None);
    if !validate_only {
        result.topic_id = Uuid::new_v4();
        topics::put(&mut batch, &wanted.name, result.topic_id, partitions, &configs);
    }
    if !access.may(Operation::DescribeConfigs, Resource::Topic(&wanted.name)) {
        let error = ResponseError::TopicAuthorizationFailed.code();
        return Ok((batch, result.with_configs(None).with_topic_config_error_code(error)));
    }
    if call.context.version >= 5 {
        result.configs = Some(described(&configs)); // Kafka's tools fail without them.
    }
    Ok((batch, result.with_replication_factor(1).with_num_partitions(partitions.cast_signed())))
}

/// The partition count and the configs of a new topic.
fn settings_of(
    access: &Access<'_>,
    image: &MetadataImage,
    wanted: &CreatableTopic,
) -> Result<(u32, Configs), ApiError> {
    if !is_valid_name(&wanted.name) {
        let reason = "a topic's name has 1 to 249 letters, digits, dots, underscores and hyphens, and is not . or ..";
        return Err((ResponseError::InvalidTopicException, reason.into()));
    }
    if access.topic(&wanted.name).is_ok() {
        let reason = format!("the topic {} exists", &*wanted.name);
        return Err((ResponseError::TopicAlreadyExists, reason));
    }
    let partitions = match (wanted.num_partitions, wanted.assignments.len()) {
        (-1, 0) => Some(image.broker_configs().partitions()),
        (-1, assigned) => u32::try_from(assigned).ok(),
        (partitions, _) => u32::try_from(partitions).ok(),
    };
    let partitions = partitions.filter(|partitions| (1..=MAX_PARTITIONS).contains(partitions));
    let partitions = partitions.ok_or_else(|| {
        let reason = format!("a topic has 1 to {MAX_PARTITIONS} partitions");
        (ResponseError::InvalidPartitions, reason)
    })?;
    let mut configs = Configs::new(Given::new(), Arc::clone(image.broker_configs()));
    let set = |config: &CreatableTopicConfig| configs.set(&config.name, config.value.as_deref());
    let set = wanted.configs.iter().try_for_each(set).and_then(|()| configs.check());
    set.map_err(|reason| (ResponseError::InvalidConfig, reason))?;
    if !image.has_capacity_for(partitions) {
        return Err(too_many_partitions());
    }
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
