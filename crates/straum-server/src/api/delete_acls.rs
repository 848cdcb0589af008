//! `DeleteAcls`: removes the rules that filters choose.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::{DeleteAclsRequest, DeleteAclsResponse};

use super::describe_acls::check;
use super::text;
use crate::broker::{Broker, error_code};
use crate::metadata::rules::{Filter, Rule};
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DeleteAclsRequest,
    context: &RequestContext,
) -> DeleteAclsResponse {
    let allowed = check(&context.access(&broker.topics));
    let result = |filter: &DeleteAclsFilter| {
        let result = DeleteAclsFilterResult::default();
        match allowed.clone().and_then(|()| delete(broker, filter)) {
            Ok(deleted) => result.with_matching_acls(deleted),
            Err((error, reason)) => {
                result.with_error_code(error.code()).with_error_message(Some(text(&reason)))
            }
        }
    };
    let results = request.filters.iter().map(result).collect();
    DeleteAclsResponse::default().with_filter_results(results)
}

fn delete(
    broker: &mut Broker,
    filter: &DeleteAclsFilter,
) -> Result<Vec<DeleteAclsMatchingAcl>, (ResponseError, String)> {
    let filter = Filter {
        resource: filter.resource_type_filter,
        pattern: filter.pattern_type_filter,
        name: filter.resource_name_filter.clone(),
        principal: filter.principal_filter.clone(),
        host: filter.host_filter.clone(),
        operation: filter.operation,
        permission: filter.permission_type,
    };
    let chosen = broker.topics.acls().chosen(&filter);
    let deleted = broker.topics.change_acls().put(&mut broker.journal, &chosen, false);
    deleted.map_err(|refused| (error_code(&refused), refused.to_string()))?;
    let described = chosen.iter().map(|Rule { resources, entry }| {
        DeleteAclsMatchingAcl::default()
            .with_resource_type(resources.resource as i8)
            .with_pattern_type(resources.pattern as i8)
            .with_resource_name(text(&resources.name))
            .with_principal(text(&entry.principal))
            .with_host(text(&entry.host))
            .with_operation(entry.operation as i8)
            .with_permission_type(entry.permission as i8)
    });
    Ok(described.collect())
}
