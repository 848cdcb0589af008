//! `DescribeAcls`: the ACL bindings that match a filter.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{DescribeAclsRequest, DescribeAclsResponse};

use super::{error_fields, text, with_message};
use crate::api::call::RequestContext;
use crate::auth::access::Access;
use crate::broker::Broker;
use crate::metadata::acl_binding::{AclBinding, Entry, Filter};

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeAclsRequest,
    context: &RequestContext,
) -> DescribeAclsResponse {
    let allowed = check(&context.access(broker.image()));
    if allowed.is_err() {
        let (error_code, message) = error_fields(allowed);
        let response = DescribeAclsResponse::default().with_error_code(error_code);
        return response.with_error_message(message);
    }
    let filter = Filter {
        resource: request.resource_type_filter,
        pattern: request.pattern_type_filter,
        name: request.resource_name_filter.clone(),
        principal: request.principal_filter.clone(),
        host: request.host_filter.clone(),
        operation: request.operation,
        permission: request.permission_type,
    };
    let mut by_pattern = BTreeMap::<_, Vec<_>>::new();
    for (AclBinding { resources, entry }, _) in broker.image().acls().matching(&filter) {
        by_pattern.entry(resources).or_default().push(described(entry));
    }
    let resources = by_pattern.into_iter().map(|(resources, acls)| {
        DescribeAclsResource::default()
            .with_resource_type(resources.resource as i8)
            .with_pattern_type(resources.pattern as i8)
            .with_resource_name(text(&resources.name))
            .with_acls(acls)
    });
    DescribeAclsResponse::default().with_resources(resources.collect())
}

/// Checks whether a client may describe and alter ACLs.
pub(super) fn check(access: &Access<'_>) -> Result<(), (ResponseError, String)> {
    access.acls().map_err(|error| match error {
        ResponseError::SecurityDisabled => {
            let reason = "everybody may do everything here: rules count when a broker is started with --acls";
            (error, reason.into())
        }
        error => with_message(error),
    })
}

fn described(entry: &Entry) -> AclDescription {
    AclDescription::default()
        .with_principal(text(&entry.principal))
        .with_host(text(&entry.host))
        .with_operation(entry.operation as i8)
        .with_permission_type(entry.permission as i8)
}
