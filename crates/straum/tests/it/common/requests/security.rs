//! Requests about authentication, SCRAM users, ACLs and quotas.

use bytes::Bytes;
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterUserScramCredentialsRequest, CreateAclsRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest,
};
use straum_protocol::acl::{Operation, PatternType, Permission, ResourceType};

use crate::common::str_bytes;

pub(crate) fn sasl_handshake_request(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest::default().with_mechanism(str_bytes(mechanism))
}

pub(crate) fn sasl_authenticate_request(auth_bytes: impl Into<Bytes>) -> SaslAuthenticateRequest {
    SaslAuthenticateRequest::default().with_auth_bytes(auth_bytes.into())
}

/// Builds a request that deletes `(user, mechanism)` credentials, and sets `(user, mechanism,
/// iterations)` credentials to a password that nobody knows.
pub(crate) fn alter_credentials_request(
    deletions: &[(&str, i8)],
    upsertions: &[(&str, i8, i32)],
) -> AlterUserScramCredentialsRequest {
    let deletion = |(name, mechanism): &(&str, i8)| {
        ScramCredentialDeletion::default().with_name(str_bytes(name)).with_mechanism(*mechanism)
    };
    let upsertion = |(name, mechanism, iterations): &(&str, i8, i32)| {
        let upsertion = ScramCredentialUpsertion::default().with_name(str_bytes(name));
        let upsertion = upsertion.with_mechanism(*mechanism).with_iterations(*iterations);
        let salted = vec![7; if *mechanism == 2 { 64 } else { 32 }];
        upsertion.with_salt(b"salt".as_slice().into()).with_salted_password(salted.into())
    };
    AlterUserScramCredentialsRequest::default()
        .with_deletions(deletions.iter().map(deletion).collect())
        .with_upsertions(upsertions.iter().map(upsertion).collect())
}

/// The resources that an ACL applies to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AclResource<'a> {
    resource_type: ResourceType,
    pattern_type: PatternType,
    name: &'a str,
}

impl<'a> AclResource<'a> {
    /// The resource with this name, or all resources of the type for `*`.
    pub(crate) fn literal(resource_type: ResourceType, name: &'a str) -> Self {
        Self { resource_type, pattern_type: PatternType::Literal, name }
    }

    /// The resources whose names start with `prefix`.
    pub(crate) fn prefixed(resource_type: ResourceType, prefix: &'a str) -> Self {
        Self { resource_type, pattern_type: PatternType::Prefixed, name: prefix }
    }
}

pub(crate) fn topic_resource(name: &str) -> AclResource<'_> {
    AclResource::literal(ResourceType::Topic, name)
}

/// Builds an ACL binding for all hosts.
pub(crate) fn acl(
    permission: Permission,
    principal: &str,
    operation: Operation,
    resource: AclResource<'_>,
) -> AclCreation {
    AclCreation::default()
        .with_resource_type(resource.resource_type as i8)
        .with_resource_pattern_type(resource.pattern_type as i8)
        .with_resource_name(str_bytes(resource.name))
        .with_principal(str_bytes(principal))
        .with_host(str_bytes("*"))
        .with_operation(operation as i8)
        .with_permission_type(permission as i8)
}

/// Builds a request for one ACL that allows an operation from all hosts.
pub(crate) fn allow_request(
    principal: &str,
    operation: Operation,
    resource: AclResource<'_>,
) -> CreateAclsRequest {
    let binding = acl(Permission::Allow, principal, operation, resource);
    CreateAclsRequest::default().with_creations(vec![binding])
}

/// Returns a filter that matches every ACL.
pub(crate) fn any_acl() -> DeleteAclsFilter {
    DeleteAclsFilter::default()
        .with_resource_type_filter(1)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(1)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(1)
        .with_permission_type(1)
}

/// Entity types and names. `None` is the default entity.
pub(crate) type QuotaEntity<'a> = &'a [(&'a str, Option<&'a str>)];

/// Quota keys and rates. `None` removes the quota.
pub(crate) type QuotaRates<'a> = &'a [(&'a str, Option<f64>)];

/// Builds a request that sets or removes the quotas of one entity.
pub(crate) fn alter_quotas_request(
    entity: QuotaEntity<'_>,
    rates: QuotaRates<'_>,
) -> AlterClientQuotasRequest {
    let component = |(entity_type, name): &(&str, Option<&str>)| {
        let component = EntityData::default().with_entity_type(str_bytes(entity_type));
        component.with_entity_name(name.map(str_bytes))
    };
    let operation = |(key, rate): &(&str, Option<f64>)| {
        let operation = OpData::default().with_key(str_bytes(key)).with_remove(rate.is_none());
        operation.with_value(rate.unwrap_or_default())
    };
    let entry = EntryData::default().with_entity(entity.iter().map(component).collect());
    let entry = entry.with_ops(rates.iter().map(operation).collect());
    AlterClientQuotasRequest::default().with_entries(vec![entry])
}
