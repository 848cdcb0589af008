//! `AlterConfigs`: gives a topic or the brokers these configurations and no others. All others get their defaults again.

use kafka_protocol::messages::alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{AlterConfigsRequest, AlterConfigsResponse};

use super::error_fields;
use super::incremental_alter_configs::{Alteration, alter};
use crate::broker::Broker;
use crate::metadata::configs::Change;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &AlterConfigsRequest,
    context: &RequestContext,
) -> AlterConfigsResponse {
    let one = |resource: &AlterConfigsResource| {
        let (kind, name) = (resource.resource_type, resource.resource_name.clone());
        let changes = resource.configs.iter().map(|config| {
            (&*config.name, config.value.as_deref().map_or(Change::Reset, Change::Set))
        });
        let altered = alter(
            broker,
            context,
            &Alteration {
                resource: (kind, &name),
                only_validate: request.validate_only,
                resets_others: true,
                changes: changes.collect(),
            },
        );
        let (error_code, message) = error_fields(altered);
        let response = AlterConfigsResourceResponse::default().with_resource_type(kind);
        let response = response.with_resource_name(name).with_error_code(error_code);
        response.with_error_message(message)
    };
    AlterConfigsResponse::default().with_responses(request.resources.iter().map(one).collect())
}
