//! `DeleteAcls`: atomically deletes the ACL bindings that match the filters.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::{DeleteAclsRequest, DeleteAclsResponse};
use straum_engine::WriteBatch;
use straum_protocol::acl::{AclBinding, AclBindingFilter};

use super::create_acls::audit_binding;
use super::describe_acls::authorize_acl_request;
use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::errors::ApiError;
use crate::api::wire::{to_wire_message, to_wire_string};
use crate::api::write::{self, AdminOperation, MAX_TIMEOUT_MS, check_change_count};
use crate::api::write_batch::size_limited_write_batch;
use crate::audit::AuditedChange;
use crate::metadata::image::MetadataImage;
use crate::metadata::{acls, registers};

/// The maximum number of bindings that the filters of a request match, in total. Kafka allows
/// 10,000.
const MAX_DELETED_BINDINGS: usize = 2_000;

/// A binding counts once more toward that limit for each multiple of this size, in bytes.
const BINDING_BYTES: usize = 512;

/// Kafka's code `UNKNOWN`, which a filter has if its client left a field unset. As in Kafka, it
/// fails the whole request, whereas any other invalid code fails only its filter.
const UNSET_CODE: i8 = 0;

/// What a write batch deletes.
struct Deletion {
    /// The result of each filter.
    results: Vec<DeleteAclsFilterResult>,
    /// The distinct bindings that the filters match.
    bindings: Vec<AclBinding>,
}

pub(crate) async fn handle(
    call: ApiCall,
    request: DeleteAclsRequest,
) -> Result<DeleteAclsResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, MAX_TIMEOUT_MS).await?;
    let filters: Vec<_> = request.filters.iter().map(to_acl_filter).collect();
    let audits = Mutex::new(Vec::new());
    let start_audits = |deletion: &Deletion| {
        // Any events are from an earlier attempt, which met a conflict and deleted nothing.
        let mut audits = audits.lock().unwrap_or_else(PoisonError::into_inner);
        audits.drain(..).for_each(AuditedChange::cancel);
        audits.extend(deletion.bindings.iter().map(|binding| audit_binding(&call, binding)));
    };
    let deleted = admin
        .propose_in_slot(
            move |image, context| plan_deletion(image, context, &filters),
            start_audits,
        )
        .await;

    for audit in audits.into_inner().unwrap_or_else(PoisonError::into_inner) {
        audit.finish(write::error_code(&deleted));
    }
    let results = match deleted {
        Ok(deletion) => deletion.results,
        Err(ApiError { error, reason }) => {
            let result = DeleteAclsFilterResult::default().with_error_code(error.code());
            vec![result.with_error_message(Some(to_wire_message(&reason))); request.filters.len()]
        }
    };
    Ok(DeleteAclsResponse::default().with_filter_results(results))
}

fn plan_deletion(
    image: &MetadataImage,
    context: &RequestContext,
    filters: &[AclBindingFilter],
) -> Result<(WriteBatch, Deletion), ApiError> {
    authorize_acl_request(&context.authorizer(image))?;
    check_change_count(filters.len())?;
    let has_unset_code = |filter: &AclBindingFilter| {
        [filter.resource_type, filter.pattern_type, filter.operation, filter.permission]
            .contains(&UNSET_CODE)
    };
    if filters.iter().any(has_unset_code) {
        return Err(ApiError::new(ResponseError::InvalidRequest, "a filter has the code UNKNOWN"));
    }

    let mut batch = size_limited_write_batch();
    let mut deleted = BTreeSet::new();
    let mut match_count = 0;
    let results = filters.iter().map(|filter| {
        let result = DeleteAclsFilterResult::default().with_error_message(None);
        if filter.has_unknown_code() {
            return result
                .with_error_code(ResponseError::InvalidRequest.code())
                .with_error_message(Some(to_wire_string("the filter has an unknown code")));
        }
        let matching = image.acls().matching_bindings(filter);
        let matching = matching.take_while(|(AclBinding { resources, entry }, _)| {
            let bytes = resources.name.len() + entry.principal.len() + entry.host.len();
            match_count += 1 + bytes / BINDING_BYTES;
            match_count <= MAX_DELETED_BINDINGS
        });
        let matching = matching.map(|(binding, version)| {
            if deleted.insert(binding) {
                let register = acls::register_name(binding);
                batch.require_version(&register, version);
                batch.push(&registers::delete_register(&register));
            }
            to_matching_acl(binding)
        });
        result.with_matching_acls(matching.collect())
    });
    let results = results.collect();
    if match_count > MAX_DELETED_BINDINGS {
        let reason = format!(
            "the filters match more than {MAX_DELETED_BINDINGS} ACLs: use narrower filters"
        );
        return Err(ApiError::new(ResponseError::InvalidRequest, reason));
    }
    // Record a revocation even without a match. The creation of a matching binding may be
    // delayed at another broker, and must not take effect after this deletion.
    batch.push(&registers::set_register(registers::REVOCATIONS, b""));
    Ok((batch, Deletion { results, bindings: deleted.into_iter().cloned().collect() }))
}

fn to_acl_filter(requested: &DeleteAclsFilter) -> AclBindingFilter {
    AclBindingFilter {
        resource_type: requested.resource_type_filter,
        pattern_type: requested.pattern_type_filter,
        name: requested.resource_name_filter.clone(),
        principal: requested.principal_filter.clone(),
        host: requested.host_filter.clone(),
        operation: requested.operation,
        permission: requested.permission_type,
    }
}

fn to_matching_acl(AclBinding { resources, entry }: &AclBinding) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_message(None)
        .with_resource_type(resources.resource as i8)
        .with_pattern_type(resources.pattern as i8)
        .with_resource_name(to_wire_string(&resources.name))
        .with_principal(to_wire_string(&entry.principal))
        .with_host(to_wire_string(&entry.host))
        .with_operation(entry.operation as i8)
        .with_permission_type(entry.permission as i8)
}
