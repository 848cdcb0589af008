//! `CreateAcls`: adds ACL bindings.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::{CreateAclsRequest, CreateAclsResponse};
use straum_engine::WriteBatch;

use super::admin::{Admin, ApiError, MAX_TIMEOUT_MS};
use super::call::{Call, CloseConnection};
use super::describe_acls::check;
use super::error_fields;
use crate::metadata::acl_binding::{
    AclBinding, CLUSTER, Entry, Operation, Pattern, PatternType, Permission, ResourceType, host,
};
use crate::metadata::{acls, registers};

pub(crate) async fn handle(
    call: Call,
    request: CreateAclsRequest,
) -> Result<CreateAclsResponse, CloseConnection> {
    let admin = Admin::begin(&call, MAX_TIMEOUT_MS).await?;
    let allowed = check(&call.context.access(admin.image()));
    let bindings = request.creations.iter().map(|it| allowed.clone().and_then(|()| binding(it)));
    let bindings: Vec<_> = bindings.collect();
    // Creating a binding is idempotent and depends on nothing else, so there is no condition.
    let created = admin.change(|_| {
        let mut batch = WriteBatch::default();
        for binding in bindings.iter().flatten() {
            batch.push(&registers::set(&acls::register(binding), b""));
        }
        Ok((batch, ()))
    });
    let created = created.await;
    let results = bindings.into_iter().map(|binding| {
        let (error_code, message) = error_fields(binding.and_then(|_| created.clone()));
        AclCreationResult::default().with_error_code(error_code).with_error_message(message)
    });
    Ok(CreateAclsResponse::default().with_results(results.collect()))
}

fn binding(creation: &AclCreation) -> Result<AclBinding, ApiError> {
    let invalid = |reason: &str| (ResponseError::InvalidRequest, reason.to_owned());
    let resource = ResourceType::of(creation.resource_type);
    let resource = resource.ok_or_else(|| invalid("there is no such type of resource"))?;
    let pattern = PatternType::of(creation.resource_pattern_type);
    let pattern = pattern.ok_or_else(|| invalid("a pattern is literal or prefixed"))?;
    let operation = Operation::of(creation.operation);
    let operation = operation.ok_or_else(|| invalid("there is no such operation"))?;
    let permission = Permission::of(creation.permission_type);
    let permission = permission.ok_or_else(|| invalid("a rule allows or denies"))?;
    let name = creation.resource_name.to_string();
    if name.is_empty() {
        return Err(invalid("the resource has no name"));
    }
    if resource == ResourceType::Cluster && name != CLUSTER {
        return Err(invalid("the cluster's name is kafka-cluster"));
    }
    if !creation.principal.contains(':') {
        return Err(invalid("a principal is a type and a name, such as User:alice"));
    }
    let (principal, host) = (creation.principal.to_string(), host(&creation.host));
    Ok(AclBinding {
        resources: Pattern { resource, pattern, name },
        entry: Entry { principal, host, operation, permission },
    })
}
