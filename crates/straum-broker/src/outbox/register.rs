//! The register of an outbox: the claim that was published last, and its rejected rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use straum_engine::{Engine, WriteBatch};
use straum_storage::postgres::outbox::{Published, RejectedRow};
use uuid::Uuid;

use crate::metadata::registers::{OUTBOX_PREFIX, UnreadableRegister, set_register, to_json};

/// The ids of rejected rows, by reason. Reasons are constants, which bounds the register's size.
pub(super) type Rejections = BTreeMap<&'static str, Vec<i64>>;

#[derive(Serialize, Deserialize)]
struct StoredClaim<R> {
    claim: Uuid,
    rejected: R,
}

/// The register of one outbox.
#[derive(Clone, Debug)]
pub(super) struct OutboxRegister {
    name: Arc<str>,
}

impl OutboxRegister {
    pub(super) fn new(outbox_id: &str) -> Self {
        Self { name: format!("{OUTBOX_PREFIX}{outbox_id}").into() }
    }

    pub(super) fn read(&self, engine: &Engine) -> Result<Published, UnreadableRegister> {
        let Some((version, value)) = engine.register(&self.name) else {
            return Ok(Published::default());
        };
        let stored: StoredClaim<BTreeMap<String, Vec<i64>>> = serde_json::from_slice(value)
            .map_err(|error| UnreadableRegister::new(&self.name, &error))?;
        let mut rejections = Vec::new();
        for (reason, ids) in stored.rejected {
            let reason = Arc::<str>::from(reason);
            rejections.extend(ids.into_iter().map(|id| RejectedRow { id, reason: reason.clone() }));
        }
        Ok(Published { version, claim_id: Some(stored.claim), rejections })
    }

    /// Makes a write batch record a claim as published. The write batch then applies only if the
    /// register still has `version`.
    pub(super) fn replace(
        &self,
        batch: &mut WriteBatch,
        version: u64,
        claim: Uuid,
        rejected: &Rejections,
    ) {
        batch.require_version(&self.name, version);
        batch.push(&set_register(&self.name, to_json(&StoredClaim { claim, rejected }).as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::Outcome;
    use straum_storage::postgres::outbox::MAX_CLAIM_ROWS;

    use super::*;

    fn replace(engine: &mut Engine, version: u64, rejected: &Rejections) -> Vec<Outcome> {
        let mut batch = WriteBatch::default();
        OutboxRegister::new("o").replace(&mut batch, version, Uuid::from_u128(1), rejected);
        engine.write(&batch).unwrap()
    }

    #[test]
    fn value_is_stable_across_releases() {
        let mut engine = Engine::in_memory();
        replace(&mut engine, 0, &[("why", vec![3, 5])].into());
        let expected =
            r#"{"claim":"00000000-0000-0000-0000-000000000001","rejected":{"why":[3,5]}}"#;
        assert_eq!(engine.register("outbox/o").unwrap().1, expected.as_bytes());
    }

    #[test]
    fn first_verdict_stands_even_if_it_rejects_a_whole_claim() {
        let mut engine = Engine::in_memory();
        let ids = (0..MAX_CLAIM_ROWS).map(|index| i64::MAX - i64::from(index));
        replace(&mut engine, 0, &[("why", ids.clone().collect())].into());
        assert_eq!(replace(&mut engine, 0, &Rejections::new()), [Outcome::Conflict]);

        let published = OutboxRegister::new("o").read(&engine).unwrap();
        assert!(published.rejections.iter().map(|row| row.id).eq(ids));
    }
}
