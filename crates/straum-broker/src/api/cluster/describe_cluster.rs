//! `DescribeCluster`: lists the live brokers. None is ever fenced.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};

use crate::api::call::RequestContext;
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;

/// Kafka's endpoint types (KIP-919).
const BROKER_ENDPOINT_TYPE: i8 = 1;
const CONTROLLER_ENDPOINT_TYPE: i8 = 2;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &DescribeClusterRequest,
    context: &RequestContext,
) -> DescribeClusterResponse {
    let cluster_id = to_wire_string(view.image.cluster_id().unwrap_or_default());
    let response = DescribeClusterResponse::default().with_cluster_id(cluster_id);
    if request.endpoint_type != BROKER_ENDPOINT_TYPE {
        let error = match request.endpoint_type {
            CONTROLLER_ENDPOINT_TYPE => ResponseError::MismatchedEndpointType,
            _ => ResponseError::UnsupportedEndpointType,
        };
        return response.with_error_code(error.code()).with_error_message(Some(to_wire_string(
            "this is a broker, and the cluster has no controllers: use --bootstrap-server",
        )));
    }
    let nodes = view.nodes.iter().cloned().map(|node| {
        let broker = DescribeClusterBroker::default().with_broker_id(BrokerId(node.id));
        broker.with_host(node.host).with_port(node.port).with_rack(node.rack)
    });
    let response = response.with_controller_id(view.controller_id());
    let response = response.with_brokers(nodes.collect());
    if request.include_cluster_authorized_operations {
        response.with_cluster_authorized_operations(
            context.authorizer(view.image).authorized_cluster_operations(),
        )
    } else {
        response
    }
}
