//! `DescribeQuorum`: describes the brokers as the voters of a metadata quorum (KIP-595). There is
//! no such quorum, but every live broker can change metadata, and none lags behind what it reports.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_quorum_response::{
    Listener, Node, PartitionData, ReplicaState, TopicData,
};
use kafka_protocol::messages::{
    BrokerId, DescribeQuorumRequest, DescribeQuorumResponse, describe_quorum_request,
};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::RequestContext;
use crate::api::read::ClusterView;
use crate::metadata::topics::METADATA_TOPIC;

/// The first version that lists the voters' addresses.
const FIRST_VERSION_WITH_NODES: i16 = 2;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &DescribeQuorumRequest,
    context: &RequestContext,
) -> DescribeQuorumResponse {
    let response = DescribeQuorumResponse::default();
    if let Err(error) = context.authorizer(view.image).authorize_cluster() {
        return response.with_error_code(error.code());
    }
    let ids = || view.nodes.iter().map(|node| BrokerId(node.id));
    let quorum = PartitionData::default()
        .with_leader_id(ids().min().unwrap_or(BrokerId(view.node_id)))
        .with_current_voters(ids().map(|id| ReplicaState::default().with_replica_id(id)).collect());
    // As in Kafka, a request must name the metadata log and nothing else.
    let is_only = |topic: &describe_quorum_request::TopicData| {
        request.topics.len() == 1 && topic.partitions.len() == 1
    };
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|requested| {
            let index = requested.partition_index;
            if is_only(topic) && topic.topic_name.as_str() == METADATA_TOPIC && index == 0 {
                return quorum.clone();
            }
            let unknown = PartitionData::default().with_partition_index(index);
            unknown.with_error_code(ResponseError::UnknownTopicOrPartition.code())
        });
        let described = TopicData::default().with_topic_name(topic.topic_name.clone());
        described.with_partitions(partitions.collect())
    });
    let nodes =
        view.nodes.iter().filter(|_| context.version >= FIRST_VERSION_WITH_NODES).map(|node| {
            let listener = Listener::default()
                .with_name(StrBytes::from_static_str(context.client.protocol.name()))
                .with_host(node.host.clone())
                .with_port(node.port.try_into().unwrap_or_default());
            Node::default().with_node_id(BrokerId(node.id)).with_listeners(vec![listener])
        });
    response.with_topics(topics.collect()).with_nodes(nodes.collect())
}
