//! `Metadata`: the brokers, topics and partitions. A topic that is asked for is created if it does not exist, unless
//! the request or the settings forbid that.

use std::collections::HashSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, MetadataResponse, TopicName};
use uuid::Uuid;

use super::text;
use crate::broker::Broker;
use crate::metadata::acls::Resource;
use crate::metadata::configs::Configs;
use crate::metadata::nodes::{Node, replicas};
use crate::metadata::rules::Operation;
use crate::metadata::topics::{Topic, is_valid_name};
use crate::server::call::RequestContext;

/// Kafka's number for operations that were not asked for.
const NOT_ASKED: i32 = i32::MIN;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &MetadataRequest,
    context: &RequestContext,
) -> MetadataResponse {
    let nodes = &broker.nodes(&context.client)[..];
    let topics: Vec<_> = match &request.topics {
        // Before version 1, an empty list stood for all topics.
        Some(wanted) if context.version > 0 || !wanted.is_empty() => {
            let mut seen = HashSet::new();
            let wanted = wanted.iter().filter(|one| seen.insert((&one.name, one.topic_id)));
            let may_create = request.allow_auto_topic_creation;
            wanted.map(|wanted| one(broker, context, nodes, wanted, may_create)).collect()
        }
        _ => {
            let topics = context.access(&broker.topics).topics_from("");
            topics.map(|(name, topic)| described(nodes, name, topic)).collect()
        }
    };
    let access = context.access(&broker.topics);
    let topics = topics.into_iter().map(|topic| match &topic.name {
        Some(name)
            if request.include_topic_authorized_operations
                && topic.error_code != ResponseError::TopicAuthorizationFailed.code() =>
        {
            let may = access.operations(Resource::Topic(name));
            topic.with_topic_authorized_operations(may)
        }
        _ => topic,
    });
    let brokers = nodes.iter().map(|node| {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(node.id));
        broker.with_host(node.host.clone()).with_port(node.port).with_rack(node.rack.clone())
    });
    let is_asked = request.include_cluster_authorized_operations;
    let may = if is_asked { access.cluster_operations() } else { NOT_ASKED };
    MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(Some(text(&broker.cluster_id)))
        .with_controller_id(BrokerId(broker.node_id()))
        .with_topics(topics.collect())
        .with_cluster_authorized_operations(may)
}

fn one(
    broker: &mut Broker,
    context: &RequestContext,
    nodes: &[Node],
    wanted: &MetadataRequestTopic,
    may_create: bool,
) -> MetadataResponseTopic {
    let access = context.access(&broker.topics);
    let refused = |error: ResponseError| {
        MetadataResponseTopic::default().with_error_code(error.code()).with_name(None)
    };
    let Some(name) = &wanted.name else {
        return match access.topic_by_id(wanted.topic_id) {
            Ok((name, topic)) => described(nodes, name, topic),
            Err(error) => refused(error).with_topic_id(wanted.topic_id),
        };
    };
    let found = match access.topic(name) {
        Err(ResponseError::UnknownTopicOrPartition) => create(broker, context, name, may_create),
        found => found.map(|_| ()),
    };
    match found.and_then(|()| context.access(&broker.topics).topic(name)) {
        Ok(topic) => described(nodes, name, topic),
        Err(error) => refused(error).with_name(Some(name.clone())),
    }
}

/// Creates a topic that does not exist, if that is wanted and allowed.
fn create(
    broker: &mut Broker,
    context: &RequestContext,
    name: &str,
    is_wanted: bool,
) -> Result<(), ResponseError> {
    let is_wanted = is_wanted && broker.creates_on_demand(name);
    let access = context.access(&broker.topics);
    let may_create = || {
        let mut resources = [Resource::Cluster, Resource::Topic(name)].into_iter();
        resources.any(|resource| access.may(Operation::Create, resource))
    };
    if is_wanted && !may_create() {
        return Err(ResponseError::TopicAuthorizationFailed);
    }
    if !is_valid_name(name) {
        return Err(ResponseError::InvalidTopicException);
    }
    if !is_wanted {
        return Err(ResponseError::UnknownTopicOrPartition);
    }
    let partitions = broker.topics.broker_configs().partitions();
    broker.create_topic(name, partitions, Configs::default()).map(|_| ())
}

/// The ids of a partition's replicas, the leader first.
pub(super) fn replica_ids(nodes: &[Node], topic: Uuid, partition: i32) -> Vec<BrokerId> {
    replicas(nodes, topic, partition).iter().map(|node| BrokerId(node.id)).collect()
}

fn described(nodes: &[Node], name: &str, topic: &Topic) -> MetadataResponseTopic {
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
        .with_name(Some(TopicName(text(name))))
        .with_topic_id(topic.id)
        .with_partitions((0..).zip(&topic.logs).map(partition).collect())
}
