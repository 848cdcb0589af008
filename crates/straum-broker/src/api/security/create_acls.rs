//! `CreateAcls`: adds ACL bindings.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::{CreateAclsRequest, CreateAclsResponse};
use straum_protocol::acl::{
    AccessControlEntry, AclBinding, CLUSTER_RESOURCE_NAME, Operation, PatternType, Permission,
    ResourcePattern, ResourceType, is_valid_host,
};

use super::describe_acls::authorize_acl_request;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::{self, AdminOperation, MAX_CHANGES_PER_WRITE, MAX_TIMEOUT_MS};
use crate::api::write_batch::size_limited_write_batch;
use crate::audit::AuditedChange;
use crate::metadata::{acls, registers};

pub(crate) async fn handle(
    call: ApiCall,
    request: CreateAclsRequest,
) -> Result<CreateAclsResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, MAX_TIMEOUT_MS).await?;
    let authorized = authorize_acl_request(&call.context.authorizer(&call.server.broker.image()));
    let bindings = request
        .creations
        .iter()
        .map(|creation| authorized.clone().and_then(|()| parse_binding(creation)));
    let bindings: Vec<_> = bindings.collect();
    let mut results = Vec::new();
    for bindings in bindings.chunks(MAX_CHANGES_PER_WRITE) {
        let audits: Vec<_> =
            bindings.iter().flatten().map(|binding| audit_binding(&call, binding)).collect();
        let created = admin.propose(|image| {
            authorized.clone()?;
            // Authorize again, because a revocation is what causes a retry.
            authorize_acl_request(&call.context.authorizer(image))?;
            let mut batch = size_limited_write_batch();
            for binding in bindings.iter().flatten() {
                batch.push(&registers::set_register(&acls::register_name(binding), b""));
            }
            // A new binding can end a permission too, and must then stop the writes in flight.
            let may_revoke = |binding: &AclBinding| {
                binding.entry.permission == Permission::Deny
                    || image.acls().allows_if_no_acl_found()
            };
            if bindings.iter().flatten().any(may_revoke) {
                batch.push(&registers::set_register(registers::REVOCATIONS, b""));
            }
            Ok((batch, ()))
        });
        let created = created.await;
        for audit in audits {
            audit.finish(write::error_code(&created));
        }
        results.extend(bindings.iter().map(|binding| {
            let result = binding.as_ref().and(created.as_ref()).copied().map_err(Clone::clone);
            let error = ErrorFields::from(result).or_empty_message();
            AclCreationResult::default()
                .with_error_code(error.code)
                .with_error_message(error.message)
        }));
    }
    Ok(CreateAclsResponse::default().with_results(results))
}

/// Starts the audit event for the creation or deletion of a binding.
pub(crate) fn audit_binding(call: &ApiCall, binding: &AclBinding) -> AuditedChange {
    let ResourcePattern { resource, name, .. } = &binding.resources;
    call.context.audit(format_args!("{resource:?}:{name}"), binding.describe_entry())
}

fn parse_binding(creation: &AclCreation) -> Result<AclBinding, ApiError> {
    let invalid = |reason: &str| ApiError::new(ResponseError::InvalidRequest, reason);
    let resource = ResourceType::from_code(creation.resource_type);
    let resource = resource.ok_or_else(|| invalid("invalid resource type"))?;
    let pattern = PatternType::from_code(creation.resource_pattern_type);
    let pattern = pattern.ok_or_else(|| invalid("pattern type must be LITERAL or PREFIXED"))?;
    let operation = Operation::from_code(creation.operation);
    let operation = operation.ok_or_else(|| invalid("invalid ACL operation"))?;
    let permission = Permission::from_code(creation.permission_type);
    let permission = permission.ok_or_else(|| invalid("permission type must be ALLOW or DENY"))?;

    let name = creation.resource_name.to_string();
    if name.is_empty() {
        return Err(invalid("resource name must not be empty"));
    }
    if resource == ResourceType::Cluster && name != CLUSTER_RESOURCE_NAME {
        return Err(invalid("the only valid name for the CLUSTER resource is kafka-cluster"));
    }
    if !creation.principal.contains(':') {
        return Err(invalid("principal must have the form type:name, such as User:alice"));
    }
    if !is_valid_host(&creation.host) {
        return Err(invalid("host must be *, an IP address, or a subnet such as 10.0.0.0/8"));
    }
    let principal = creation.principal.to_string();
    let host = creation.host.to_string();
    Ok(AclBinding {
        resources: ResourcePattern { resource, pattern, name },
        entry: AccessControlEntry { principal, host, operation, permission },
    })
}
