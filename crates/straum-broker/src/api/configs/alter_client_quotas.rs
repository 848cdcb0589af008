//! `AlterClientQuotas`: sets and removes quotas (KIP-546). Each entity succeeds or fails as a
//! whole.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::error::ResponseError::{InvalidRequest, PolicyViolation};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, alter_client_quotas_response as response,
};
use straum_engine::WriteBatch;

use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::{
    AdminOperation, MAX_CHANGES_PER_WRITE, MAX_TIMEOUT_MS, check_change_count,
};
use crate::audit::{self, AuditedChange};
use crate::metadata::client_quotas::{
    ClientQuotas, EntityName, MAX_QUOTAS_BYTES, QuotaEntity, QuotaKind,
};
use crate::metadata::registers::{delete_register, set_register, to_json};

/// The maximum length of a user name or client id, in bytes.
const MAX_NAME_BYTES: usize = 1_000;

/// The largest byte rate: Java's `Long.MAX_VALUE`, as a double.
const MAX_BYTE_RATE: f64 = 9_223_372_036_854_775_808.0;

/// How far a byte rate may be from a whole number, because it is sent as a double.
const ROUNDING_TOLERANCE: f64 = 1e-6;

/// The new rates of an entity. `None` removes a rate.
type RateChanges = BTreeMap<QuotaKind, Option<f64>>;

pub(crate) async fn handle(
    call: ApiCall,
    request: AlterClientQuotasRequest,
) -> Result<AlterClientQuotasResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, MAX_TIMEOUT_MS).await?;
    let audited = request.entries.iter().take(MAX_CHANGES_PER_WRITE);
    let audits = audited.map(|entry| start_audit(&call, entry).unless(request.validate_only));
    let mut audits = audits.collect::<Vec<_>>().into_iter();
    let results = admin.propose(|image| {
        call.context.authorizer(image).authorize_cluster()?;
        check_change_count(request.entries.len())?;
        let (batch, results) = plan_changes(image.client_quotas(), &request.entries);
        Ok((if request.validate_only { WriteBatch::default() } else { batch }, results))
    });
    let mut results = results.await.map(Vec::into_iter).map_err(ErrorFields::from);

    let entries = request.entries.into_iter().map(|entry| {
        let error = match &mut results {
            Ok(results) => results.next().map(ErrorFields::from).unwrap_or_default(),
            Err(error) => error.clone(),
        };
        if let Some(audit) = audits.next() {
            audit.finish(error.code);
        }
        let entity = entry.entity.into_iter().map(|component| {
            let echoed = response::EntityData::default().with_entity_type(component.entity_type);
            echoed.with_entity_name(component.entity_name)
        });
        let entry = response::EntryData::default().with_entity(entity.collect());
        entry.with_error_code(error.code).with_error_message(error.message)
    });
    Ok(AlterClientQuotasResponse::default().with_entries(entries.collect()))
}

fn start_audit(call: &ApiCall, entry: &EntryData) -> AuditedChange {
    let entity = entry.entity.iter().map(|EntityData { entity_type, entity_name, .. }| {
        format!("{entity_type}={}", entity_name.as_deref().unwrap_or("(default)"))
    });
    let changes = entry.ops.iter().map(|OpData { key, value, remove, .. }| {
        if *remove { format!("{key}=(removed)") } else { format!("{key}={value}") }
    });
    call.context.audit(format_args!("Quota:{}", audit::list(entity)), audit::list(changes))
}

/// Returns the write batch for the valid entries, and the result of each entry.
fn plan_changes(
    current: &ClientQuotas,
    entries: &[EntryData],
) -> (WriteBatch, Vec<Result<(), ApiError>>) {
    let mut quotas = current.clone();
    let mut batch = None;
    let mut seen = BTreeSet::new();
    let plan = |entry: &EntryData| {
        let entity = parse_entity(&entry.entity)?;
        if !seen.insert(entity.clone()) {
            return Err(ApiError::new(InvalidRequest, "duplicate entity in request"));
        }
        let previous = quotas.rates(&entity).cloned().unwrap_or_default();
        let mut rates = previous.clone();
        for (kind, rate) in parse_changes(&entry.ops)? {
            match rate {
                Some(rate) => rates.insert(kind, rate),
                None => rates.remove(&kind),
            };
        }
        if rates == previous {
            return Ok(());
        }
        if previous.is_empty() && !quotas.has_capacity_for(&entity) {
            let mib = MAX_QUOTAS_BYTES >> 20;
            let reason = format!("client quotas would exceed {mib} MiB: use default quotas");
            return Err(ApiError::new(PolicyViolation, reason));
        }

        let register = entity.register_name();
        let value = to_json(&rates);
        batch.get_or_insert_with(|| current.start_change()).push(&if rates.is_empty() {
            delete_register(&register)
        } else {
            set_register(&register, value.as_bytes())
        });
        quotas.set(entity, rates);
        Ok(())
    };
    let results = entries.iter().map(plan).collect();
    (batch.unwrap_or_default(), results)
}

fn parse_entity(components: &[EntityData]) -> Result<QuotaEntity<'static>, ApiError> {
    let invalid = |reason: String| Err(ApiError::new(InvalidRequest, reason));
    if components.is_empty() {
        return invalid("a client quota entity must not be empty".into());
    }
    let mut entity = QuotaEntity::default();
    for EntityData { entity_type, entity_name, .. } in components {
        let component = match &**entity_type {
            "user" => &mut entity.user,
            "client-id" => &mut entity.client_id,
            "ip" => {
                return invalid("IP quotas are not supported: see max.connections.per.ip".into());
            }
            _ => return invalid("the entity type must be user or client-id".into()),
        };
        let name = match entity_name.as_deref() {
            None => EntityName::Default,
            Some(name) if (1..=MAX_NAME_BYTES).contains(&name.len()) => {
                EntityName::Name(name.to_owned().into())
            }
            Some(_) => {
                return invalid(format!("a {entity_type} must be 1 to {MAX_NAME_BYTES} bytes"));
            }
        };
        if component.replace(name).is_some() {
            return invalid(format!("duplicate entity type {entity_type}"));
        }
    }
    Ok(entity)
}

fn parse_changes(operations: &[OpData]) -> Result<RateChanges, ApiError> {
    let mut changes = RateChanges::new();
    for OpData { key, value, remove, .. } in operations {
        let invalid = |reason| Err(ApiError::new(InvalidRequest, format!("quota {key} {reason}")));
        let Some(kind) = QuotaKind::ALL.into_iter().find(|kind| kind.key() == &**key) else {
            if *remove {
                continue; // As in Kafka, removing a quota that is not set succeeds.
            }
            let supported = QuotaKind::ALL.map(QuotaKind::key).join(", ");
            return invalid(format!("is not supported: use one of {supported}"));
        };
        let is_whole = (value - value.round()).abs() <= ROUNDING_TOLERANCE
            && (0.5..=MAX_BYTE_RATE).contains(value);
        if !remove && (!value.is_finite() || *value <= 0.0) {
            return invalid("must be a finite number greater than 0".into());
        }
        if !remove && kind != QuotaKind::ControllerMutationRate && !is_whole {
            return invalid("must be a whole number that fits in 64 bits".into());
        }
        if changes.insert(kind, (!remove).then_some(*value)).is_some() {
            return invalid("occurs twice for one entity".into());
        }
    }
    Ok(changes)
}
