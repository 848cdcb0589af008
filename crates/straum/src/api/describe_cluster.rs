//! `DescribeCluster`: the brokers of the cluster.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};

use super::text;
use crate::api::call::RequestContext;
use crate::broker::Broker;

/// Kafka's endpoint type for brokers, as opposed to controllers.
const BROKERS: i8 = 1;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeClusterRequest,
    context: &RequestContext,
) -> DescribeClusterResponse {
    let cluster_id = text(broker.image().cluster_id().unwrap_or_default());
    let response = DescribeClusterResponse::default().with_cluster_id(cluster_id);
    if request.endpoint_type != BROKERS {
        return response
            .with_error_code(ResponseError::UnsupportedEndpointType.code())
            .with_error_message(Some(text("there are no endpoints of controllers")));
    }
    let nodes = broker.nodes(&context.client).into_iter().map(|node| {
        let broker = DescribeClusterBroker::default().with_broker_id(BrokerId(node.id));
        broker.with_host(node.host).with_port(node.port).with_rack(node.rack)
    });
    let response = response.with_controller_id(BrokerId(broker.node_id()));
    let response = response.with_brokers(nodes.collect());
    if request.include_cluster_authorized_operations {
        response
            .with_cluster_authorized_operations(context.access(broker.image()).cluster_operations())
    } else {
        response
    }
}
