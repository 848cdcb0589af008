//! `DescribeCluster`: lists the brokers in the cluster.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};

use super::to_wire_string;
use crate::api::call::{ClusterView, RequestContext};

/// Kafka's endpoint type for brokers, as opposed to controllers.
const BROKER_ENDPOINT_TYPE: i8 = 1;

pub(crate) fn handle(
    view: &ClusterView,
    request: &DescribeClusterRequest,
    context: &RequestContext,
) -> DescribeClusterResponse {
    let cluster_id = to_wire_string(view.image.cluster_id().unwrap_or_default());
    let response = DescribeClusterResponse::default().with_cluster_id(cluster_id);
    if request.endpoint_type != BROKER_ENDPOINT_TYPE {
        return response
            .with_error_code(ResponseError::UnsupportedEndpointType.code())
            .with_error_message(Some(to_wire_string(
                "only the broker endpoint type is supported",
            )));
    }
    let nodes = view.nodes.iter().cloned().map(|node| {
        let broker = DescribeClusterBroker::default().with_broker_id(BrokerId(node.id));
        broker.with_host(node.host).with_port(node.port).with_rack(node.rack)
    });
    let response = response.with_controller_id(BrokerId(view.node_id));
    let response = response.with_brokers(nodes.collect());
    if request.include_cluster_authorized_operations {
        response.with_cluster_authorized_operations(
            context.authorizer(&view.image).authorized_cluster_operations(),
        )
    } else {
        response
    }
}
