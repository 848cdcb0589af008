//! `AlterConfigs`: replaces all configs of a topic or group. Configs that the request omits revert
//! to their defaults. It can also set broker configs, but never resets one.

use kafka_protocol::messages::alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{AlterConfigsRequest, AlterConfigsResponse};

use super::incremental_alter_configs::{ConfigAlteration, alter_configs, require_value};
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::ErrorFields;
use crate::metadata::configs::ConfigChange;

pub(crate) async fn handle(
    call: ApiCall,
    request: AlterConfigsRequest,
) -> Result<AlterConfigsResponse, CloseConnection> {
    let alterations = request.resources.iter().map(|resource| {
        let changes = resource.configs.iter().map(|config| {
            let value = require_value(&config.name, config.value.as_deref())?;
            Ok((&*config.name, ConfigChange::Set(value)))
        });
        ConfigAlteration {
            resource_type: resource.resource_type,
            resource_name: &resource.resource_name,
            resets_others: true,
            changes: changes.collect(),
        }
    });
    let alterations: Vec<_> = alterations.collect();
    let results = alter_configs(&call, &alterations, request.validate_only).await?;
    let responses = request.resources.iter().zip(results).map(|(resource, result)| {
        let error = ErrorFields::from(result);
        AlterConfigsResourceResponse::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone())
            .with_error_code(error.code)
            .with_error_message(error.message)
    });
    Ok(AlterConfigsResponse::default().with_responses(responses.collect()))
}
