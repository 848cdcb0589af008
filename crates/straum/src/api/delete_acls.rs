//! `DeleteAcls`: deletes the ACL bindings that match filters, all in one write.

use std::collections::BTreeSet;

use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::{DeleteAclsRequest, DeleteAclsResponse};
use straum_engine::WriteBatch;

use super::admin::{Admin, MAX_TIMEOUT_MS};
use super::call::{Call, CloseConnection};
use super::describe_acls::check;
use super::text;
use crate::metadata::acl_binding::{AclBinding, Filter};
use crate::metadata::{acls, registers};

pub(crate) async fn handle(
    call: Call,
    request: DeleteAclsRequest,
) -> Result<DeleteAclsResponse, CloseConnection> {
    let admin = Admin::begin(&call, MAX_TIMEOUT_MS).await?;
    let filters: Vec<_> = request.filters.iter().map(filter).collect();
    let deleted = admin.change(|image| {
        check(&call.context.access(image))?;
        let (mut batch, mut deleted) = (WriteBatch::default(), BTreeSet::new());
        let results = filters.iter().map(|filter| {
            let matching = image.acls().matching(filter).filter(|(it, _)| deleted.insert(*it));
            let matching = matching.map(|(binding, version)| {
                let register = acls::register(binding);
                batch.require(&register, version);
                batch.push(&registers::delete(&register));
                described(binding)
            });
            DeleteAclsFilterResult::default().with_matching_acls(matching.collect())
        });
        let results = results.collect();
        Ok((batch, results))
    });
    let results = deleted.await.unwrap_or_else(|(error, reason)| {
        let result = DeleteAclsFilterResult::default().with_error_code(error.code());
        vec![result.with_error_message(Some(text(&reason))); filters.len()]
    });
    Ok(DeleteAclsResponse::default().with_filter_results(results))
}

fn filter(filter: &DeleteAclsFilter) -> Filter {
    Filter {
        resource: filter.resource_type_filter,
        pattern: filter.pattern_type_filter,
        name: filter.resource_name_filter.clone(),
        principal: filter.principal_filter.clone(),
        host: filter.host_filter.clone(),
        operation: filter.operation,
        permission: filter.permission_type,
    }
}

fn described(AclBinding { resources, entry }: &AclBinding) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_resource_type(resources.resource as i8)
        .with_pattern_type(resources.pattern as i8)
        .with_resource_name(text(&resources.name))
        .with_principal(text(&entry.principal))
        .with_host(text(&entry.host))
        .with_operation(entry.operation as i8)
        .with_permission_type(entry.permission as i8)
}
