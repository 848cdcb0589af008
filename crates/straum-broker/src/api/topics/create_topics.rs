//! `CreateTopics`: creates topics.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::{CreateTopicsRequest, CreateTopicsResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use straum_engine::WriteBatch;
use straum_protocol::acl::Operation;
use uuid::Uuid;

use super::mutation_quota::MutationQuota;
use super::replicas::{validate_assignment, validate_factor};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::configs::incremental_alter_configs::{describe_change, require_value};
use crate::api::configs::resources::config_source_code;
use crate::api::duplicates::find_duplicates;
use crate::api::errors::ApiError;
use crate::api::wire::{to_wire_message, to_wire_string};
use crate::api::write::{AdminOperation, partition_limit_error, run_concurrently};
use crate::audit;
use crate::auth::authorizer::Authorizer;
use crate::metadata::acls::Resource;
use crate::metadata::batch_limit;
use crate::metadata::config_defs::CONFIG_DEFS;
use crate::metadata::configs::{ConfigChange, ConfigMap, ConfigSource, TopicConfigs};
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::Node;
use crate::metadata::topics::{self, MAX_PARTITIONS, ReplicaPlacement, is_valid_name};

/// The partition count or replication factor with which a request asks for the broker's default.
const DEFAULT_PARTITIONS: i32 = -1;
const DEFAULT_FACTOR: i16 = -1;

/// The first version whose response has the topic's configs (KIP-525).
const FIRST_VERSION_WITH_CONFIGS: i16 = 5;

/// The first version that can fail with `THROTTLING_QUOTA_EXCEEDED`.
const FIRST_VERSION_WITH_QUOTA_ERROR: i16 = 6;

pub(crate) async fn handle(
    call: ApiCall,
    request: CreateTopicsRequest,
) -> Result<CreateTopicsResponse, CloseConnection> {
    let admin = &AdminOperation::start(&call, request.timeout_ms).await?;
    let nodes = &call.live_brokers().await?.nodes;
    let duplicates = find_duplicates(request.topics.iter().map(|topic| &topic.name));
    let call = &call;
    let validate_only = request.validate_only;
    let is_strict = call.context.version >= FIRST_VERSION_WITH_QUOTA_ERROR;
    let quota = &MutationQuota::new(call, is_strict);

    let mut creations = Vec::new();
    for topic in request.topics.iter().filter(|topic| !duplicates.contains(&topic.name)) {
        creations.push(move || async move {
            let charge = quota.for_topic();
            let details = describe_for_audit(topic);
            let audit =
                call.context.audit(Resource::Topic(&topic.name), details).unless(validate_only);
            let created = admin
                .propose(|image| plan_creation(call, image, nodes, topic, validate_only, &charge))
                .await;
            let result = created.unwrap_or_else(|ApiError { error, reason }| {
                error_result(&topic.name, error, &reason)
            });
            audit.finish(result.error_code);
            if result.error_code == 0 && !validate_only {
                report_batch_limit(call, topic);
            }
            result
        });
    }
    let mut results = run_concurrently(creations).await;
    let reason = "duplicate topic name in request";
    results.extend(
        duplicates.iter().map(|name| error_result(name, ResponseError::InvalidRequest, reason)),
    );
    Ok(CreateTopicsResponse::default().with_topics(results).with_throttle_time_ms(quota.throttle()))
}

fn report_batch_limit(call: &ApiCall, topic: &CreatableTopic) {
    let memory = call.server.broker.memory();
    for CreatableTopicConfig { name, value, .. } in &topic.configs {
        let value = value.as_deref().unwrap_or_default();
        batch_limit::check_config(Resource::Topic(&topic.name), name, value, memory);
    }
}

fn describe_for_audit(topic: &CreatableTopic) -> String {
    let partitions = match (topic.num_partitions, topic.assignments.len()) {
        (DEFAULT_PARTITIONS, 0) => None,
        (count, 0) => Some(format!("partitions={count}")),
        (_, count) => Some(format!("partitions={count}")),
    };
    let configs = topic.configs.iter().map(|config| {
        describe_change(
            &config.name,
            ConfigChange::Set(config.value.as_deref().unwrap_or_default()),
        )
    });
    audit::list(partitions.into_iter().chain(configs))
}

fn error_result(name: &TopicName, error: ResponseError, reason: &str) -> CreatableTopicResult {
    let result = CreatableTopicResult::default().with_name(name.clone());
    result.with_error_code(error.code()).with_error_message(Some(to_wire_message(reason)))
}

/// Builds the write batch that creates a topic, and the result to return once it is applied.
fn plan_creation(
    call: &ApiCall,
    image: &MetadataImage,
    nodes: &[Node],
    requested: &CreatableTopic,
    validate_only: bool,
    charge: &impl Fn(u32) -> Result<(), ApiError>,
) -> Result<(WriteBatch, CreatableTopicResult), ApiError> {
    let authorizer = call.context.authorizer(image);
    authorizer
        .authorize_topic(&requested.name)
        .map_err(|error| ApiError::new(error, "authorization failed"))?;
    let NewTopic { partitions, configs } = validate_new_topic(&authorizer, image, requested)?;
    let replicas = validate_replicas(image, nodes, requested)?;

    let mut batch = image.require_topic_unchanged(&requested.name);
    let mut result =
        CreatableTopicResult::default().with_name(requested.name.clone()).with_error_message(None);
    if !validate_only {
        charge(partitions)?;
        result.topic_id = Uuid::new_v4();
        topics::push_upsert_command(
            &mut batch,
            &requested.name,
            result.topic_id,
            partitions,
            &configs,
            &replicas,
        );
    }

    if !authorizer.is_allowed(Operation::DescribeConfigs, Resource::Topic(&requested.name)) {
        let error = ResponseError::TopicAuthorizationFailed.code();
        return Ok((batch, result.with_configs(None).with_topic_config_error_code(error)));
    }
    if call.context.version >= FIRST_VERSION_WITH_CONFIGS {
        result.configs = Some(describe_configs(&configs)); // Kafka's tools fail without them.
    }
    let racks = || nodes.iter().map(|node| &node.rack).collect::<HashSet<_>>().len();
    let factor = i16::try_from(replicas.count(0).unwrap_or_else(racks)).unwrap_or(i16::MAX);
    Ok((
        batch,
        result.with_replication_factor(factor).with_num_partitions(partitions.cast_signed()),
    ))
}

/// The valid settings of a new topic.
struct NewTopic {
    partitions: u32,
    configs: TopicConfigs,
}

fn validate_new_topic(
    authorizer: &Authorizer<'_>,
    image: &MetadataImage,
    requested: &CreatableTopic,
) -> Result<NewTopic, ApiError> {
    if !is_valid_name(&requested.name) {
        let reason = "topic name must be 1 to 249 ASCII letters, digits, '.', '_' or '-', and \
             cannot be '.' or '..'";
        return Err(ApiError::new(ResponseError::InvalidTopicException, reason));
    }
    if authorizer.topic(&requested.name).is_ok() {
        let reason = format!("topic '{}' already exists", &*requested.name);
        return Err(ApiError::new(ResponseError::TopicAlreadyExists, reason));
    }

    let partitions = match (requested.num_partitions, requested.assignments.len()) {
        (DEFAULT_PARTITIONS, 0) => Some(image.broker_configs().default_partition_count()),
        (partitions, 0) => u32::try_from(partitions).ok(),
        (DEFAULT_PARTITIONS, assigned) if requested.replication_factor == DEFAULT_FACTOR => {
            u32::try_from(assigned).ok()
        }
        _ => {
            let reason = "with a manual assignment, the number of partitions and the replication \
                 factor must be -1";
            return Err(ApiError::new(ResponseError::InvalidRequest, reason));
        }
    };
    let partitions = partitions.filter(|partitions| (1..=MAX_PARTITIONS).contains(partitions));
    let partitions = partitions.ok_or_else(|| {
        let reason = format!("number of partitions must be between 1 and {MAX_PARTITIONS}");
        ApiError::new(ResponseError::InvalidPartitions, reason)
    })?;

    let mut configs = TopicConfigs::new(ConfigMap::new(), Arc::clone(image.broker_configs()));
    let invalid = |reason: String| ApiError::new(ResponseError::InvalidConfig, reason);
    for CreatableTopicConfig { name, value, .. } in &requested.configs {
        let value =
            require_value(name, value.as_deref()).map_err(|failure| invalid(failure.reason))?;
        configs
            .alter(name, ConfigChange::Set(value))
            .map_err(|error| invalid(error.to_string()))?;
    }
    configs.validate().map_err(|error| invalid(error.to_string()))?;
    if !image.has_capacity_for(partitions) {
        return Err(partition_limit_error());
    }
    Ok(NewTopic { partitions, configs })
}

/// Validates a new topic's replication factor or manual assignment.
fn validate_replicas(
    image: &MetadataImage,
    nodes: &[Node],
    requested: &CreatableTopic,
) -> Result<ReplicaPlacement, ApiError> {
    let Some(first) = requested.assignments.first() else {
        let factor = match requested.replication_factor {
            DEFAULT_FACTOR => image.broker_configs().default_replication_factor(),
            factor => Some(validate_factor(factor, nodes)?),
        };
        return Ok(ReplicaPlacement { factor, ..ReplicaPlacement::default() });
    };
    let mut assignments = BTreeMap::new();
    for assigned in &requested.assignments {
        let ids = validate_assignment(&assigned.broker_ids, nodes, 0)?;
        let is_in_range = usize::try_from(assigned.partition_index)
            .is_ok_and(|index| index < requested.assignments.len());
        if !is_in_range
            || ids.len() != first.broker_ids.len()
            || assignments.insert(assigned.partition_index, ids).is_some()
        {
            let reason = "a manual assignment must list each partition from 0 up once, all with \
                 the same number of replicas";
            return Err(ApiError::new(ResponseError::InvalidReplicaAssignment, reason));
        }
    }
    Ok(ReplicaPlacement { factor: u16::try_from(first.broker_ids.len()).ok(), assignments })
}

fn describe_configs(configs: &TopicConfigs) -> Vec<CreatableTopicConfigs> {
    let described = CONFIG_DEFS.iter().filter_map(|def| {
        let (value, source) = configs.value(def);
        if source == ConfigSource::Default && def.is_hidden() {
            return None;
        }
        let described =
            CreatableTopicConfigs::default().with_name(StrBytes::from_static_str(def.topic?));
        Some(
            described
                .with_value(Some(to_wire_string(&value)))
                .with_config_source(config_source_code(source)),
        )
    });
    described.collect()
}
