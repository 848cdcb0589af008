//! `Metadata`: the brokers, topics and partitions. A requested topic that does not exist is
//! auto-created, unless the request or the configs forbid it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::FutureExt;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, MetadataResponse, TopicName};
use straum_engine::WriteBatch;
use uuid::Uuid;

use super::admin::{Admin, ApiError, MAX_TIMEOUT_MS, concurrently, too_many_partitions};
use super::call::{Call, CloseConnection, RequestContext, ResponseResult};
use super::{text, with_message};
use crate::auth::access::Access;
use crate::broker::handle::run_blocking;
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::configs::Configs;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::{Node, replicas};
use crate::metadata::topics::{self, Topic, is_valid_name};

/// Kafka's value for authorized operations that were not requested.
const NOT_REQUESTED: i32 = i32::MIN;

/// A response with more partitions than this is built on a blocking thread.
const LARGE_PARTITIONS: usize = 1_000;

pub(crate) async fn handle(call: Call, mut request: MetadataRequest) -> ResponseResult {
    // Before version 1, an empty list means all topics.
    request.topics.take_if(|topics| call.context.version == 0 && topics.is_empty());
    if let Some(topics) = &mut request.topics {
        let mut seen = HashSet::new();
        topics.retain(|topic| seen.insert((topic.name.clone(), topic.topic_id)));
    }
    let errors = create_missing(&call, &request).await?;
    let client = Arc::clone(&call.context.client);
    let nodes = call.server.broker.read_local(move |it| (it.nodes(&client), it.node_id())).await?;
    let _permit = call.server.limits.respond_permits.acquire().await;
    let (image, context) = (call.server.broker.image(), call.context.clone());
    let partitions = |it| find(&context.access(&image), it).map_or(1, |topic| topic.logs.len());
    let partitions = request.topics.as_ref().map(|it| it.iter().map(partitions).sum::<usize>());
    let respond = move || respond(&image, &context, &request, &nodes, &errors);
    let is_small = partitions.is_some_and(|count| count <= LARGE_PARTITIONS);
    call.encode(if is_small { respond() } else { run_blocking(respond).await? }).await
}

fn respond(
    image: &MetadataImage,
    context: &RequestContext,
    request: &MetadataRequest,
    (nodes, node_id): &(Vec<Node>, i32),
    creation_errors: &HashMap<TopicName, ResponseError>,
) -> MetadataResponse {
    let access = context.access(image);
    let look_up = |wanted: &MetadataRequestTopic| match find(&access, wanted) {
        Ok(topic) => described(nodes, topic),
        Err(error) => {
            let error =
                wanted.name.as_ref().and_then(|it| creation_errors.get(it)).unwrap_or(&error);
            let id = if wanted.name.is_some() { Uuid::nil() } else { wanted.topic_id };
            let failed = MetadataResponseTopic::default().with_error_code(error.code());
            failed.with_name(wanted.name.clone()).with_topic_id(id)
        }
    };
    let mut topics: Vec<_> = match &request.topics {
        Some(wanted) => wanted.iter().map(look_up).collect(),
        None => access.topics_from("").map(|topic| described(nodes, topic)).collect(),
    };
    for topic in topics.iter_mut().filter(|_| request.include_topic_authorized_operations) {
        if let Some(name) = &topic.name
            && topic.error_code != ResponseError::TopicAuthorizationFailed.code()
        {
            topic.topic_authorized_operations = access.operations(Resource::Topic(name));
        }
    }
    let brokers = nodes.iter().map(|node| {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(node.id));
        broker.with_host(node.host.clone()).with_port(node.port).with_rack(node.rack.clone())
    });
    let is_requested = request.include_cluster_authorized_operations;
    let operations = if is_requested { access.cluster_operations() } else { NOT_REQUESTED };
    MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(image.cluster_id().map(text))
        .with_controller_id(BrokerId(*node_id))
        .with_topics(topics)
        .with_cluster_authorized_operations(operations)
}

/// Auto-creates the requested topics that do not exist. Returns the error of each that was not.
async fn create_missing(
    call: &Call,
    request: &MetadataRequest,
) -> Result<HashMap<TopicName, ResponseError>, CloseConnection> {
    let admin = &Admin::begin(call, MAX_TIMEOUT_MS).await?;
    let access = call.context.access(admin.image());
    let mut creations = Vec::new();
    for name in request.topics.iter().flatten().filter_map(|topic| topic.name.as_ref()) {
        if access.topic(name).err() == Some(ResponseError::UnknownTopicOrPartition) {
            let is_wanted = request.allow_auto_topic_creation;
            let plan = move |image: &_| plan_creation(call, image, name, is_wanted);
            creations.push(move || admin.change(plan).map(move |result| (name.clone(), result)));
        }
    }
    let results = concurrently(creations).await.into_iter();
    let errors = results.filter_map(|(name, result)| match result.err()?.0 {
        // Clients treat this error as transient, and the others as fatal.
        ResponseError::RequestTimedOut => Some((name, ResponseError::LeaderNotAvailable)),
        error => Some((name, error)),
    });
    Ok(errors.collect())
}

fn plan_creation(
    call: &Call,
    image: &MetadataImage,
    name: &str,
    is_wanted: bool,
) -> Result<(WriteBatch, ()), ApiError> {
    let access = call.context.access(image);
    if access.topic(name).is_ok() {
        return Ok(Default::default()); // Another client was faster.
    }
    let is_wanted = is_wanted && image.allows_auto_creation(name);
    let may_create = || {
        let mut resources = [Resource::Cluster, Resource::Topic(name)].into_iter();
        resources.any(|resource| access.may(Operation::Create, resource))
    };
    access.topic_name(name).map_err(with_message)?;
    if is_wanted && !may_create() {
        return Err(with_message(ResponseError::TopicAuthorizationFailed));
    }
    if !is_valid_name(name) {
        return Err(with_message(ResponseError::InvalidTopicException));
    }
    if !is_wanted {
        return Err(with_message(ResponseError::UnknownTopicOrPartition));
    }
    let partitions = image.broker_configs().partitions();
    if !image.has_capacity_for(partitions) {
        return Err(too_many_partitions());
    }
    let mut batch = image.if_topic_unchanged(name);
    topics::put(&mut batch, name, Uuid::new_v4(), partitions, &Configs::default());
    Ok((batch, ()))
}

fn find<'a>(
    access: &Access<'a>,
    wanted: &MetadataRequestTopic,
) -> Result<&'a Topic, ResponseError> {
    wanted.name.as_ref().map_or_else(|| access.topic_by_id(wanted.topic_id), |it| access.topic(it))
}

/// The ids of a partition's replicas, the leader first.
pub(super) fn replica_ids(nodes: &[Node], topic: Uuid, partition: i32) -> Vec<BrokerId> {
    replicas(nodes, topic, partition).iter().map(|node| BrokerId(node.id)).collect()
}

fn described(nodes: &[Node], topic: &Topic) -> MetadataResponseTopic {
    let partition = |(partition, _)| {
        let replicas = replica_ids(nodes, topic.id, partition);
        MetadataResponsePartition::default()
            .with_partition_index(partition)
            .with_leader_id(replicas.first().copied().unwrap_or(BrokerId(-1)))
            .with_leader_epoch(0)
            .with_replica_nodes(replicas.clone())
            .with_isr_nodes(replicas)
    };
    MetadataResponseTopic::default()
        .with_name(Some(TopicName(text(&topic.name))))
        .with_topic_id(topic.id)
        .with_partitions((0..).zip(topic.logs.iter()).map(partition).collect())
}
