//! `DescribeAcls`: lists the ACL bindings that match a filter.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{DescribeAclsRequest, DescribeAclsResponse};
use straum_protocol::acl::{AccessControlEntry, AclBinding, AclBindingFilter};

use crate::api::call::RequestContext;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;
use crate::auth::authorizer::Authorizer;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &DescribeAclsRequest,
    context: &RequestContext,
) -> DescribeAclsResponse {
    let authorized = authorize_acl_request(&context.authorizer(view.image));
    if let Err(error) = authorized {
        let error = ErrorFields::from(error);
        let response = DescribeAclsResponse::default().with_error_code(error.code);
        return response.with_error_message(error.message);
    }
    let filter = AclBindingFilter {
        resource_type: request.resource_type_filter,
        pattern_type: request.pattern_type_filter,
        name: request.resource_name_filter.clone(),
        principal: request.principal_filter.clone(),
        host: request.host_filter.clone(),
        operation: request.operation,
        permission: request.permission_type,
    };
    let mut by_pattern = BTreeMap::<_, Vec<_>>::new();
    for (AclBinding { resources, entry }, _) in view.image.acls().matching_bindings(&filter) {
        by_pattern.entry(resources).or_default().push(to_acl_description(entry));
    }
    let resources = by_pattern.into_iter().map(|(resources, acls)| {
        DescribeAclsResource::default()
            .with_resource_type(resources.resource as i8)
            .with_pattern_type(resources.pattern as i8)
            .with_resource_name(to_wire_string(&resources.name))
            .with_acls(acls)
    });
    DescribeAclsResponse::default().with_resources(resources.collect())
}

/// Authorizes a request that describes or alters ACLs.
pub(crate) fn authorize_acl_request(authorizer: &Authorizer<'_>) -> Result<(), ApiError> {
    authorizer.authorize_acl_access().map_err(|error| match error {
        ResponseError::SecurityDisabled => {
            let reason = "ACLs are not enforced (--acls), so only a --super-user can manage them";
            ApiError::new(error, reason)
        }
        error => ApiError::from(error),
    })
}

fn to_acl_description(entry: &AccessControlEntry) -> AclDescription {
    AclDescription::default()
        .with_principal(to_wire_string(&entry.principal))
        .with_host(to_wire_string(&entry.host))
        .with_operation(entry.operation as i8)
        .with_permission_type(entry.permission as i8)
}
