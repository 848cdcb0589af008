//! `Metadata`: describes brokers, topics and partitions. A requested topic that does not exist is
//! auto-created, unless the request or the broker configs forbid it.

use std::collections::{HashMap, HashSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, MetadataResponse, TopicName};
use straum_engine::WriteBatch;
use straum_protocol::acl::Operation;
use uuid::Uuid;

use super::mutation_quota::MutationQuota;
use super::replicas::replica_ids;
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::errors::ApiError;
use crate::api::home_broker;
use crate::api::read::{ClusterView, ResponseTooLarge};
use crate::api::wire::to_wire_string;
use crate::api::write::{
    self, AdminOperation, MAX_TIMEOUT_MS, partition_limit_error, run_concurrently,
};
use crate::auth::authorizer::Authorizer;
use crate::metadata::acls::Resource;
use crate::metadata::configs::TopicConfigs;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::{self, ReplicaPlacement, Topic, is_valid_name};

/// Kafka's value for authorized operations that were not requested.
const NOT_REQUESTED: i32 = i32::MIN;

/// The first version that looks up topics by id. Versions 10 and 11 have the field, but not the
/// meaning.
const FIRST_VERSION_WITH_ID_LOOKUP: i16 = 12;

pub(crate) async fn handle(
    call: ApiCall,
    mut request: MetadataRequest,
) -> Result<MetadataResponse, CloseConnection> {
    // Before version 1, an empty list means all topics.
    request.topics.take_if(|topics| call.context.version == 0 && topics.is_empty());
    if let Some(topics) = &mut request.topics {
        let mut seen = HashSet::new();
        topics.retain_mut(|topic| {
            // The id takes precedence. Java sends an empty name with it, and librdkafka none.
            topic.name.take_if(|_| {
                call.context.version >= FIRST_VERSION_WITH_ID_LOOKUP && !topic.topic_id.is_nil()
            });
            seen.insert(topic.name.clone().ok_or(topic.topic_id))
        });
    }

    let needs_barrier = needs_barrier(&call, &request, &*call.fresh_image().await?);
    let errors = if needs_barrier {
        auto_create_topics(&call, &request).await? // This takes the read barrier.
    } else {
        HashMap::new()
    };
    call.read_published_metadata(move |view, context| {
        build_response(view, context, &request, &errors)
    })
    .await
}

fn needs_barrier(call: &ApiCall, request: &MetadataRequest, image: &MetadataImage) -> bool {
    if call.server.broker.health().is_too_slow_for_routing() {
        let authorizer = call.context.authorizer(image);
        return request
            .topics
            .iter()
            .flatten()
            .any(|topic| find_topic(&authorizer, topic).is_err());
    }
    // librdkafka first asks only for the brokers, and closes its bootstrap connection at the
    // response. A request that it has sent meanwhile is repeated only three seconds later.
    let is_for_brokers = request.topics.as_ref().is_some_and(Vec::is_empty);
    !is_for_brokers || request.include_cluster_authorized_operations
}

fn build_response(
    view @ ClusterView { image, nodes, .. }: &ClusterView<'_>,
    context: &RequestContext,
    request: &MetadataRequest,
    creation_errors: &HashMap<TopicName, ResponseError>,
) -> Result<MetadataResponse, ResponseTooLarge> {
    let authorizer = context.authorizer(image);
    let may_name_home = home_broker::may_be_named(context, request);
    let describe = |topic: &Topic| {
        let home = home_broker::for_topic(view, context, topic.id).filter(|_| may_name_home);
        describe_topic(view, topic, home)
    };
    let look_up = |requested: &MetadataRequestTopic| match find_topic(&authorizer, requested) {
        Ok(topic) => describe(topic),
        Err(error) => {
            let error = requested
                .name
                .as_ref()
                .and_then(|name| creation_errors.get(name))
                .unwrap_or(&error);
            let id = if requested.name.is_some() { Uuid::nil() } else { requested.topic_id };
            let failed = MetadataResponseTopic::default().with_error_code(error.code());
            let is_nullable = context.version >= FIRST_VERSION_WITH_ID_LOOKUP;
            let name = requested.name.clone().or_else(|| (!is_nullable).then(TopicName::default));
            failed.with_name(name).with_topic_id(id)
        }
    };

    let mut topics: Vec<_> = match &request.topics {
        Some(requested) => context.collect_entries(requested.iter().map(look_up))?,
        None => authorizer.topics_from("").map(describe).collect(),
    };
    for topic in topics.iter_mut().filter(|_| request.include_topic_authorized_operations) {
        if let Some(name) = &topic.name
            && topic.error_code != ResponseError::TopicAuthorizationFailed.code()
        {
            topic.topic_authorized_operations =
                authorizer.authorized_operations(Resource::Topic(name));
        }
    }

    let brokers = nodes.iter().map(|node| {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(node.id));
        broker.with_host(node.host.clone()).with_port(node.port).with_rack(node.rack.clone())
    });
    let includes_operations = request.include_cluster_authorized_operations;
    let operations = if includes_operations {
        authorizer.authorized_cluster_operations()
    } else {
        NOT_REQUESTED
    };
    Ok(MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(image.cluster_id().map(to_wire_string))
        .with_controller_id(view.controller_id())
        .with_topics(topics)
        .with_cluster_authorized_operations(operations))
}

/// Auto-creates the requested topics that do not exist. Returns the error for each topic that was
/// not created.
async fn auto_create_topics(
    call: &ApiCall,
    request: &MetadataRequest,
) -> Result<HashMap<TopicName, ResponseError>, CloseConnection> {
    let admin = &AdminOperation::start(call, MAX_TIMEOUT_MS).await?;
    let quota = MutationQuota::new(call, true);
    let mut creations = Vec::new();
    for name in request.topics.iter().flatten().filter_map(|topic| topic.name.as_ref()) {
        let image = call.server.broker.image();
        let error = call.context.authorizer(&image).topic(name).err();
        if error == Some(ResponseError::UnknownTopicOrPartition) {
            let allows_creation = request.allow_auto_topic_creation;
            let charge = quota.for_topic();
            let plan = move |image: &_| {
                plan_topic_auto_creation(call, image, name, allows_creation, &charge)
            };
            let may_create = allows_creation && image.allows_auto_creation(name);
            creations.push(move || async move {
                let audit =
                    call.context.audit(Resource::Topic(name), "auto-creation").unless(!may_create);
                let created = admin.propose(plan).await;
                audit.unless(created == Ok(false)).finish(write::error_code(&created));
                (name.clone(), created)
            });
        }
    }

    let results = run_concurrently(creations).await.into_iter();
    quota.record_throttle();
    let errors = results.filter_map(|(name, result)| match result.err()?.error {
        // Clients treat this error as transient, and the others as fatal.
        ResponseError::RequestTimedOut => Some((name, ResponseError::LeaderNotAvailable)),
        // As in Kafka, the topic stays unknown, and the client asks again.
        ResponseError::ThrottlingQuotaExceeded => None,
        error => Some((name, error)),
    });
    Ok(errors.collect())
}

/// Builds the write batch that creates a topic, and returns whether that is still necessary.
fn plan_topic_auto_creation(
    call: &ApiCall,
    image: &MetadataImage,
    name: &str,
    allows_creation: bool,
    charge: &impl Fn(u32) -> Result<(), ApiError>,
) -> Result<(WriteBatch, bool), ApiError> {
    let authorizer = call.context.authorizer(image);
    if authorizer.topic(name).is_ok() {
        return Ok((WriteBatch::default(), false)); // Another client created it first.
    }
    let should_create = allows_creation && image.allows_auto_creation(name);
    let may_create = || {
        let mut resources = [Resource::Cluster, Resource::Topic(name)].into_iter();
        resources.any(|resource| authorizer.is_allowed(Operation::Create, resource))
    };
    authorizer.authorize_topic(name)?;
    if should_create && !may_create() {
        return Err(ApiError::from(ResponseError::TopicAuthorizationFailed));
    }
    if !is_valid_name(name) {
        return Err(ApiError::from(ResponseError::InvalidTopicException));
    }
    if !should_create {
        return Err(ApiError::from(ResponseError::UnknownTopicOrPartition));
    }
    let partitions = image.broker_configs().default_partition_count();
    if !image.has_capacity_for(partitions) {
        return Err(partition_limit_error());
    }
    charge(partitions)?;
    let factor = image.broker_configs().default_replication_factor();
    let mut batch = image.require_topic_unchanged(name);
    topics::push_upsert_command(
        &mut batch,
        name,
        Uuid::new_v4(),
        partitions,
        &TopicConfigs::default(),
        &ReplicaPlacement { factor, ..ReplicaPlacement::default() },
    );
    Ok((batch, true))
}

fn find_topic<'a>(
    authorizer: &Authorizer<'a>,
    requested: &MetadataRequestTopic,
) -> Result<&'a Topic, ResponseError> {
    requested
        .name
        .as_ref()
        .map_or_else(|| authorizer.topic_by_id(requested.topic_id), |name| authorizer.topic(name))
}

/// Makes a broker the first of a partition's replicas, without changing their number.
fn make_leader(replicas: &mut [BrokerId], leader: BrokerId) {
    if let Some(position) = replicas.iter().position(|id| *id == leader) {
        replicas.swap(0, position);
    } else if let Some(first) = replicas.first_mut() {
        *first = leader;
    }
}

fn describe_topic(
    view: &ClusterView<'_>,
    topic: &Topic,
    home_broker: Option<i32>,
) -> MetadataResponseTopic {
    let partition = |(partition, _)| {
        let mut replicas = replica_ids(view.nodes, topic, partition);
        if let Some(id) = home_broker {
            make_leader(&mut replicas, BrokerId(id));
        }
        MetadataResponsePartition::default()
            .with_partition_index(partition)
            .with_leader_id(replicas.first().copied().unwrap_or(BrokerId(-1)))
            .with_leader_epoch(view.leader_epoch)
            .with_replica_nodes(replicas.clone())
            .with_isr_nodes(replicas)
    };
    MetadataResponseTopic::default()
        .with_name(Some(TopicName(to_wire_string(&topic.name))))
        .with_topic_id(topic.id)
        .with_partitions((0..).zip(topic.logs.iter()).map(partition).collect())
}
