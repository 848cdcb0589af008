//! `ListConfigResources`: lists the resources that have configs (KIP-1142).

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use kafka_protocol::messages::{ListConfigResourcesRequest, ListConfigResourcesResponse};

use super::resources::{
    BROKER_LOGGER_RESOURCE, BROKER_RESOURCE, CLIENT_METRICS_RESOURCE, GROUP_RESOURCE,
    TOPIC_RESOURCE,
};
use crate::api::call::RequestContext;
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;

const ALL_TYPES: [i8; 5] = [
    TOPIC_RESOURCE,
    BROKER_RESOURCE,
    BROKER_LOGGER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    GROUP_RESOURCE,
];

pub(crate) fn handle(
    ClusterView { image, nodes, .. }: &ClusterView<'_>,
    request: &ListConfigResourcesRequest,
    context: &RequestContext,
) -> ListConfigResourcesResponse {
    let mut response = ListConfigResourcesResponse::default();
    let topics = match context.authorizer(image).all_topics() {
        Ok(topics) => topics,
        Err(error) => return response.with_error_code(error.code()),
    };
    let types = match &request.resource_types[..] {
        [] if context.version == 0 => &[CLIENT_METRICS_RESOURCE][..], // It knows no other type.
        [] => &ALL_TYPES,
        types => types,
    };
    if !types.iter().all(|requested| ALL_TYPES.contains(requested)) {
        return response.with_error_code(ResponseError::UnsupportedVersion.code());
    }
    let mut add = |resource_type, name: &str| {
        let resource = ConfigResource::default().with_resource_type(resource_type);
        response.config_resources.push(resource.with_resource_name(to_wire_string(name)));
    };
    if types.contains(&TOPIC_RESOURCE) {
        topics.for_each(|topic| add(TOPIC_RESOURCE, &topic.name));
    }
    for resource_type in [BROKER_RESOURCE, BROKER_LOGGER_RESOURCE] {
        for node in nodes.iter().filter(|_| types.contains(&resource_type)) {
            add(resource_type, &node.id.to_string());
        }
    }
    if types.contains(&GROUP_RESOURCE) {
        image.groups_with_configs().for_each(|id| add(GROUP_RESOURCE, id));
    }
    response
}
