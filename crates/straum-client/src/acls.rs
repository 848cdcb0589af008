//! ACL bindings (KIP-140).

use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest};
use straum_protocol::acl::{
    ANY, AccessControlEntry, AclBinding, Operation, PatternType, Permission, ResourcePattern,
    ResourceType,
};

use super::configs::ConfigResource;
use super::error::{Result, Subject, check};
use super::{Client, wire_string};

fn subject() -> Subject {
    Subject::new("ACLs")
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Returns whether the cluster enforces ACLs. This needs the `DescribeConfigs` permission on
    /// the cluster.
    pub async fn enforces_acls(&self) -> Result<bool> {
        let Some(broker) = self.describe_cluster().await?.brokers.pop() else { return Ok(true) };
        let configs = self.describe_configs(ConfigResource::Broker(&broker)).await?;
        let authorizer = configs.into_iter().find(|config| config.name == "authorizer.class.name");
        Ok(authorizer.is_none_or(|config| config.value.as_deref() != Some("")))
    }

    /// Returns all bindings, sorted by resource. Kafka fails with `SECURITY_DISABLED` if it has no
    /// authorizer.
    pub async fn list_acls(&self) -> Result<Vec<AclBinding>> {
        let request = DescribeAclsRequest::default()
            .with_resource_type_filter(ANY)
            .with_pattern_type_filter(ANY)
            .with_operation(ANY)
            .with_permission_type(ANY)
            .with_resource_name_filter(None)
            .with_principal_filter(None)
            .with_host_filter(None);
        let response = self.send(&request).await?;
        check(response.error_code, response.error_message.as_ref(), subject)?;
        let bindings = response.resources.iter().flat_map(|resource| {
            resource.acls.iter().filter_map(|acl| {
                let resources = ResourcePattern {
                    resource: ResourceType::from_code(resource.resource_type)?,
                    pattern: PatternType::from_code(resource.pattern_type)?,
                    name: resource.resource_name.to_string(),
                };
                let entry = AccessControlEntry {
                    principal: acl.principal.to_string(),
                    host: acl.host.to_string(),
                    operation: Operation::from_code(acl.operation)?,
                    permission: Permission::from_code(acl.permission_type)?,
                };
                Some(AclBinding { resources, entry })
            })
        });
        let mut bindings: Vec<_> = bindings.collect();
        bindings.sort();
        Ok(bindings)
    }

    /// Creates bindings. A binding that exists already is not an error.
    pub async fn create_acls(&self, bindings: &[AclBinding]) -> Result<()> {
        let creations = bindings.iter().map(|AclBinding { resources, entry }| {
            AclCreation::default()
                .with_resource_type(resources.resource as i8)
                .with_resource_pattern_type(resources.pattern as i8)
                .with_resource_name(wire_string(&resources.name))
                .with_principal(wire_string(&entry.principal))
                .with_host(wire_string(&entry.host))
                .with_operation(entry.operation as i8)
                .with_permission_type(entry.permission as i8)
        });
        let request = CreateAclsRequest::default().with_creations(creations.collect());
        for result in self.send_once(&request).await?.results {
            check(result.error_code, result.error_message.as_ref(), subject)?;
        }
        Ok(())
    }

    /// Deletes exactly these bindings. A binding that does not exist is not an error.
    pub async fn delete_acls(&self, bindings: &[AclBinding]) -> Result<()> {
        let filters = bindings.iter().map(|AclBinding { resources, entry }| {
            DeleteAclsFilter::default()
                .with_resource_type_filter(resources.resource as i8)
                .with_pattern_type_filter(resources.pattern as i8)
                .with_resource_name_filter(Some(wire_string(&resources.name)))
                .with_principal_filter(Some(wire_string(&entry.principal)))
                .with_host_filter(Some(wire_string(&entry.host)))
                .with_operation(entry.operation as i8)
                .with_permission_type(entry.permission as i8)
        });
        let request = DeleteAclsRequest::default().with_filters(filters.collect());
        for result in self.send_once(&request).await?.filter_results {
            check(result.error_code, result.error_message.as_ref(), subject)?;
            for acl in result.matching_acls {
                check(acl.error_code, acl.error_message.as_ref(), subject)?;
            }
        }
        Ok(())
    }
}
