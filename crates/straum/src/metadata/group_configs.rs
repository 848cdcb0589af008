//! Group configs (KIP-848): a group's overrides, backed by the broker's group configs. As in Kafka,
//! overrides are independent of the group: they may precede it, and they outlive it.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use straum_engine::{RegisterVersion, WriteBatch};

use super::config_defs::{CONFIG_DEFS, ConfigDef};
use super::configs::{
    BrokerConfigs, ConfigChange, ConfigError, ConfigMap, ConfigSource, apply_change,
    find_writable_def,
};
use super::registers::{GROUP_CONFIGS_PREFIX, delete_register, set_register, to_json};

const SESSION_TIMEOUT: &str = "consumer.session.timeout.ms";
const HEARTBEAT_INTERVAL: &str = "consumer.heartbeat.interval.ms";

/// The configs that a group's coordinator applies, parsed once per change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// The session timeouts that a classic member may request, in milliseconds.
    pub classic_session_timeouts_ms: RangeInclusive<u64>,
    /// How long a classic group's first rebalance waits after each new member, in milliseconds.
    pub initial_rebalance_delay_ms: u64,
    /// The maximum number of members of a classic group.
    pub max_classic_members: usize,
    /// The maximum number of members of a consumer group.
    pub max_consumer_members: usize,
    /// The session timeout of the consumer protocol, in milliseconds.
    pub session_timeout_ms: u64,
    /// The heartbeat interval of the consumer protocol, in milliseconds. It is less than the
    /// session timeout.
    pub heartbeat_interval_ms: u64,
    /// The maximum length of a committed offset's metadata, in UTF-16 code units.
    pub max_offset_metadata_len: usize,
}

/// The configs of one group.
#[derive(Clone, Debug)]
pub struct GroupConfigs<'a> {
    overrides: Cow<'a, ConfigMap>,
    broker: &'a BrokerConfigs,
}

impl<'a> GroupConfigs<'a> {
    /// Creates the configs of a group with these overrides, or with none.
    pub fn new(overrides: Option<&'a ConfigMap>, broker: &'a BrokerConfigs) -> Self {
        Self { overrides: overrides.map(Cow::Borrowed).unwrap_or_default(), broker }
    }

    /// Returns the broker configs, which apply unless the group overrides them.
    pub fn broker_defaults(&self) -> &'a BrokerConfigs {
        self.broker
    }

    /// Returns the value of a config, and its source.
    pub fn value(&self, def: &ConfigDef) -> (Cow<'_, str>, ConfigSource) {
        match def.group.and_then(|name| self.overrides.get(name)) {
            Some(value) => (value.into(), ConfigSource::Group),
            None => self.broker.value(def),
        }
    }

    /// Changes a config.
    ///
    /// # Errors
    /// Fails if the name or the value is invalid, or if the value is outside the broker's bounds.
    pub fn alter(&mut self, name: &str, change: ConfigChange<'_>) -> Result<(), ConfigError> {
        if let ConfigChange::Reset = change {
            self.overrides.to_mut().remove(name);
            return Ok(());
        }
        let Some(def) = find_writable_def(name, change, |def| def.group)? else { return Ok(()) };
        let value = self.value(def).0.into_owned();
        apply_change(self.overrides.to_mut(), def, name, &value, change)?;
        match (self.bounds(name), self.number(name)) {
            (Some([min, max]), value) if value < min || value > max => {
                Err(ConfigError::OutOfBounds { name: name.to_owned(), min, max })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the configs do not conflict.
    ///
    /// # Errors
    /// Fails unless the heartbeat interval is less than the session timeout.
    pub fn validate(&self) -> Result<(), ConfigError> {
        match [HEARTBEAT_INTERVAL, SESSION_TIMEOUT].map(|name| self.effective_number(name)) {
            [interval, timeout] if interval < timeout => Ok(()),
            [interval, timeout] => Err(ConfigError::InfrequentHeartbeats(interval, timeout)),
        }
    }

    /// Returns the values of the broker configs that bound a config, if there are any.
    /// Those of `PROTOCOL.NAME` are `group.PROTOCOL.min.NAME` and `group.PROTOCOL.max.NAME`.
    fn bounds(&self, name: &str) -> Option<[u64; 2]> {
        let (protocol, name) = name.split_once('.')?;
        let bound = |end| {
            let name = format!("group.{protocol}.{end}.{name}");
            let name = CONFIG_DEFS.iter().filter_map(|def| def.broker).find(|it| *it == name)?;
            Some(self.broker.parse_u64(name))
        };
        Some([bound("min")?, bound("max")?])
    }

    fn number(&self, name: &str) -> u64 {
        let def = CONFIG_DEFS.iter().find(|def| def.group == Some(name));
        def.and_then(|def| self.value(def).0.trim().parse().ok()).unwrap_or(0)
    }

    /// Returns a number, limited to the bounds if it is an override. They may have changed since it
    /// was set.
    fn effective_number(&self, name: &str) -> u64 {
        match self.overrides.get(name).and_then(|_| self.bounds(name)) {
            Some([min, max]) => self.number(name).max(min).min(max),
            None => self.number(name),
        }
    }

    /// Parses the configs.
    pub(super) fn settings(&self) -> GroupSettings {
        let number = |name| self.broker.parse_u64(name);
        let count = |name| usize::try_from(number(name)).unwrap_or(usize::MAX);
        let [interval_ms, timeout_ms] =
            [HEARTBEAT_INTERVAL, SESSION_TIMEOUT].map(|name| self.effective_number(name));
        GroupSettings {
            classic_session_timeouts_ms: number("group.min.session.timeout.ms")
                ..=number("group.max.session.timeout.ms"),
            initial_rebalance_delay_ms: number("group.initial.rebalance.delay.ms"),
            max_classic_members: count("group.max.size"),
            max_consumer_members: count("group.consumer.max.size"),
            session_timeout_ms: timeout_ms,
            // A change of the broker's configs can conflict with a group's override.
            heartbeat_interval_ms: if interval_ms < timeout_ms {
                interval_ms
            } else {
                timeout_ms / 3
            },
            max_offset_metadata_len: count("offset.metadata.max.bytes"),
        }
    }

    /// Adds the command that stores the overrides, and the condition that the group's register
    /// still has this version.
    pub(super) fn push_write(&self, batch: &mut WriteBatch, id: &str, version: RegisterVersion) {
        let register = format!("{GROUP_CONFIGS_PREFIX}{id}");
        batch.require_version(&register, version);
        if self.overrides.is_empty() {
            batch.push(&delete_register(&register));
        } else {
            batch.push(&set_register(&register, to_json(&self.overrides).as_bytes()));
        }
    }
}
