//! Client quotas by user and client id (KIP-13, KIP-55, KIP-599), and Kafka's order of precedence.

use std::borrow::Cow;
use std::collections::BTreeMap;

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use straum_engine::{RegisterVersion, WriteBatch};

use crate::metadata::registers::{QUOTA_PREFIX, QUOTAS_VERSION, set_register, to_json};

/// The maximum total [size](QuotaEntity::size_bytes) of all entities, in bytes.
pub(crate) const MAX_QUOTAS_BYTES: usize = 3 * 1024 * 1024;

/// The size of an entity without its register name, in bytes.
const ENTITY_BYTES: usize = 200;

/// A kind of quota. Each is resolved and metered separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaKind {
    /// Bytes of `Produce` requests per second.
    ProducerByteRate,
    /// Bytes of `Fetch` responses per second.
    ConsumerByteRate,
    /// Partitions created or deleted per second.
    ControllerMutationRate,
}

impl QuotaKind {
    /// All kinds.
    pub(crate) const ALL: [Self; 3] =
        [Self::ProducerByteRate, Self::ConsumerByteRate, Self::ControllerMutationRate];

    /// Returns Kafka's configuration key.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::ProducerByteRate => "producer_byte_rate",
            Self::ConsumerByteRate => "consumer_byte_rate",
            Self::ControllerMutationRate => "controller_mutation_rate",
        }
    }
}

/// The rates of one entity. Each is finite and greater than 0.
pub type QuotaRates = BTreeMap<QuotaKind, f64>;

/// The user or the client id of an entity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EntityName<'a> {
    /// Every name that has no quota of its own. Each name is metered separately.
    Default,
    /// One name.
    Name(Cow<'a, str>),
}

/// The clients that a quota applies to. At least one component is present. Clients that differ only
/// in an absent component are metered together.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QuotaEntity<'a> {
    /// The principal's name, without `User:`.
    pub(crate) user: Option<EntityName<'a>>,
    /// The `client.id`.
    pub(crate) client_id: Option<EntityName<'a>>,
}

impl QuotaEntity<'_> {
    /// Returns the name of the entity's register.
    pub(crate) fn register_name(&self) -> String {
        format!("{QUOTA_PREFIX}{}", to_json(self))
    }

    /// Returns the size that counts toward [`MAX_QUOTAS_BYTES`]: the register name and a constant.
    pub(crate) fn size_bytes(&self) -> usize {
        self.register_name().len() + ENTITY_BYTES
    }
}

/// The quota that applies to a client.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ResolvedQuota<'a> {
    /// The rate, in bytes or partitions per second.
    pub(crate) rate: f64,
    /// The client's user, unless all users are metered together.
    pub(crate) user: Option<&'a str>,
    /// The client's id, unless all client ids are metered together.
    pub(crate) client_id: Option<&'a str>,
}

/// All client quotas.
#[derive(Clone, Debug, Default)]
pub struct ClientQuotas {
    entities: RedBlackTreeMapSync<QuotaEntity<'static>, QuotaRates>,
    size_bytes: usize,
    version: RegisterVersion,
}

impl ClientQuotas {
    /// Applies a change to an entity's register or to the version register.
    pub(super) fn apply_register_change(
        &mut self,
        register: &str,
        stored: Option<(RegisterVersion, &[u8])>,
    ) -> serde_json::Result<()> {
        let Some(json) = register.strip_prefix(QUOTA_PREFIX) else {
            self.version = stored.map_or(0, |(version, _)| version);
            return Ok(());
        };
        let rates = stored.map(|(_, value)| serde_json::from_slice(value)).transpose()?;
        self.set(serde_json::from_str(json)?, rates.unwrap_or_default());
        Ok(())
    }

    /// Replaces an entity's rates. Without rates, the entity is removed.
    pub(crate) fn set(&mut self, entity: QuotaEntity<'static>, rates: QuotaRates) {
        let size_bytes = entity.size_bytes();
        if self.entities.remove_mut(&entity) {
            self.size_bytes -= size_bytes;
        }
        if !rates.is_empty() {
            self.entities.insert_mut(entity, rates);
            self.size_bytes += size_bytes;
        }
    }

    /// Returns whether no quota is set.
    pub fn is_empty(&self) -> bool {
        self.entities.is_empty()
    }

    /// Returns whether one more entity fits within [`MAX_QUOTAS_BYTES`].
    pub(crate) fn has_capacity_for(&self, entity: &QuotaEntity<'_>) -> bool {
        self.size_bytes + entity.size_bytes() <= MAX_QUOTAS_BYTES
    }

    /// Returns the rates that are set for exactly this entity.
    pub(crate) fn rates<'a>(&'a self, entity: &QuotaEntity<'a>) -> Option<&'a QuotaRates> {
        let entities: &RedBlackTreeMapSync<QuotaEntity<'a>, _> = &self.entities;
        entities.get(entity)
    }

    /// Returns all entities and their rates.
    pub fn entities(&self) -> impl Iterator<Item = (&QuotaEntity<'static>, &QuotaRates)> {
        self.entities.iter()
    }

    /// Returns the most specific quota of a kind for a client. The user decides before the client
    /// id, and for each, a name precedes the default, which precedes absence.
    pub(crate) fn resolve<'a>(
        &self,
        kind: QuotaKind,
        user: &'a str,
        client_id: &'a str,
    ) -> Option<ResolvedQuota<'a>> {
        let levels =
            |name| [Some(EntityName::Name(Cow::Borrowed(name))), Some(EntityName::Default), None];
        let mut entities = levels(user).into_iter().flat_map(|user| {
            levels(client_id).map(|client_id| QuotaEntity { user: user.clone(), client_id })
        });
        entities.find_map(|entity| {
            Some(ResolvedQuota {
                rate: *self.rates(&entity)?.get(&kind)?,
                user: entity.user.map(|_| user),
                client_id: entity.client_id.map(|_| client_id),
            })
        })
    }

    /// Starts a write batch that changes quotas. It applies only if no other has been applied since
    /// this image, so concurrent changes cannot exceed the size limit together.
    pub(crate) fn start_change(&self) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.require_version(QUOTAS_VERSION, self.version);
        batch.push(&set_register(QUOTAS_VERSION, b""));
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn precedence_and_sharing_follow_kafka() {
        let name = |name: &'static str| Some(EntityName::Name(name.into()));
        let default = || Some(EntityName::Default);
        let levels = [
            (name("u"), name("c")),
            (name("u"), default()),
            (name("u"), None),
            (default(), name("c")),
            (default(), default()),
            (default(), None),
            (None, name("c")),
            (None, default()),
        ];
        let mut quotas = ClientQuotas::default();
        let kind = QuotaKind::ProducerByteRate;
        for (level, (user, client_id)) in (1..).zip(levels.into_iter().rev()) {
            let expected = ResolvedQuota {
                rate: level.into(),
                user: user.is_some().then_some("u"),
                client_id: client_id.is_some().then_some("c"),
            };
            quotas.set(QuotaEntity { user, client_id }, [(kind, expected.rate)].into());
            assert_eq!(quotas.resolve(kind, "u", "c"), Some(expected));
        }
        let rate = |user, client_id| quotas.resolve(kind, user, client_id).map(|quota| quota.rate);
        assert_eq!([rate("u", ""), rate("v", "c"), rate("v", "d")], [7.0, 5.0, 4.0].map(Some));
        assert_eq!(quotas.resolve(QuotaKind::ConsumerByteRate, "u", "c"), None);
    }
}
