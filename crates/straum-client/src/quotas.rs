//! Client quotas (KIP-546).

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{AlterClientQuotasRequest, DescribeClientQuotasRequest};
use serde::Serialize;

use super::error::{Result, Subject, check};
use super::{Client, wire_string};

/// The clients that a quota applies to: a name for each entity type, such as `user` or `client-id`.
/// `None` is the default for that type.
pub type QuotaEntity = BTreeMap<String, Option<String>>;

/// The quotas of one entity.
#[derive(Clone, Debug, Serialize)]
pub struct Quota {
    /// The entity.
    pub entity: QuotaEntity,
    /// The limits, by keys such as `producer_byte_rate`.
    pub limits: BTreeMap<String, f64>,
}

fn subject() -> Subject {
    Subject::new("quotas")
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Returns all quotas, sorted by entity.
    pub async fn list_quotas(&self) -> Result<Vec<Quota>> {
        let response = self.send(&DescribeClientQuotasRequest::default()).await?;
        check(response.error_code, response.error_message.as_ref(), subject)?;
        let quotas = response.entries.iter().flatten().map(|entry| {
            let entity = entry.entity.iter().map(|part| {
                (part.entity_type.to_string(), part.entity_name.as_deref().map(str::to_owned))
            });
            let limits = entry.values.iter().map(|limit| (limit.key.to_string(), limit.value));
            Quota { entity: entity.collect(), limits: limits.collect() }
        });
        let mut quotas: Vec<_> = quotas.collect();
        quotas.sort_by(|a, b| a.entity.cmp(&b.entity));
        Ok(quotas)
    }

    /// Sets limits of an entity, or removes those whose value is `None`.
    pub async fn alter_quota(
        &self,
        entity: &QuotaEntity,
        changes: &[(String, Option<f64>)],
    ) -> Result<()> {
        let entity = entity.iter().map(|(entity_type, name)| {
            EntityData::default()
                .with_entity_type(wire_string(entity_type))
                .with_entity_name(name.as_deref().map(wire_string))
        });
        let changes = changes.iter().map(|(key, value)| {
            let change = OpData::default().with_key(wire_string(key));
            change.with_value(value.unwrap_or_default()).with_remove(value.is_none())
        });
        let entry = EntryData::default().with_entity(entity.collect()).with_ops(changes.collect());
        let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
        for result in self.send_once(&request).await?.entries {
            check(result.error_code, result.error_message.as_ref(), subject)?;
        }
        Ok(())
    }
}
