//! `CreateAcls`: adds rules for who may do what.

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::{CreateAclsRequest, CreateAclsResponse};

use super::describe_acls::check;
use super::error_fields;
use crate::broker::{Broker, error_code};
use crate::metadata::rules::{
    CLUSTER, Entry, Operation, Pattern, PatternType, Permission, ResourceType, Rule, host,
};
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &CreateAclsRequest,
    context: &RequestContext,
) -> CreateAclsResponse {
    let allowed = check(&context.access(&broker.topics));
    let rules: Vec<_> =
        request.creations.iter().map(|it| allowed.clone().and_then(|()| rule(it))).collect();
    let valid: BTreeSet<_> = rules.iter().flatten().cloned().collect();
    let put = if valid.is_empty() {
        Ok(())
    } else {
        broker.topics.change_acls().put(&mut broker.journal, &valid, true)
    };
    let put = put.map_err(|refused| (error_code(&refused), refused.to_string()));
    let results = rules.into_iter().map(|rule| {
        let (error_code, message) = error_fields(rule.and_then(|_| put.clone()));
        AclCreationResult::default().with_error_code(error_code).with_error_message(message)
    });
    CreateAclsResponse::default().with_results(results.collect())
}

fn rule(creation: &AclCreation) -> Result<Rule, (ResponseError, String)> {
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
    Ok(Rule {
        resources: Pattern { resource, pattern, name },
        entry: Entry { principal, host, operation, permission },
    })
}
