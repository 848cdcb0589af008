//! The leader epoch that clients see (KIP-320). All partitions share one epoch, which rises whenever
//! a broker has joined or left.
//!
//! No request is checked against the epoch, because any broker serves any partition and no log is
//! ever truncated. The epoch exists for the clients: librdkafka 2.4.0 to 2.6.1 accepts a new leader
//! only with a higher epoch, and most libraries ignore metadata whose epoch is lower than one that
//! they have seen. A leader that changes while the brokers stay the same, as by a reassignment,
//! needs no new epoch, since the previous leader still serves the partition.
//!
//! Until [cluster version](super::cluster_version) 3 the epoch is 0, because 0.3.0 rejects a fetch
//! with any higher epoch. A client that had seen a higher epoch could not survive a rollback.

use serde::{Deserialize, Serialize};
use straum_engine::{RegisterVersion, WriteBatch};

use crate::metadata::registers::{LEADER_EPOCH, set_register, to_json};

/// The epoch until it is first raised, and so that of a standalone broker. It exceeds the epochs in
/// the offsets that an application has kept from Kafka, because a Java consumer that is given such
/// an offset ignores all metadata with a lower epoch.
const INITIAL_EPOCH: i32 = 1_000_000;

/// The start of 2020, in seconds since the Unix epoch.
const CLOCK_ORIGIN_SECONDS: u64 = 1_577_836_800;

/// The highest epoch that is taken from the clock, so that a wrong clock leaves room to rise.
const MAX_CLOCK_EPOCH: i32 = i32::MAX / 2;

/// The contents of the register [`LEADER_EPOCH`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderEpoch {
    epoch: i32,
    /// The instance ids of the brokers that were registered when the epoch was raised.
    brokers: Vec<i32>,
    /// The version of the register.
    #[serde(skip)]
    version: RegisterVersion,
}

impl Default for LeaderEpoch {
    fn default() -> Self {
        Self { epoch: INITIAL_EPOCH, brokers: Vec::new(), version: 0 }
    }
}

impl LeaderEpoch {
    pub(super) fn decode(version: RegisterVersion, value: &[u8]) -> serde_json::Result<Self> {
        Ok(Self { version, ..serde_json::from_slice(value)? })
    }

    /// Returns the epoch.
    pub(crate) fn get(&self) -> i32 {
        self.epoch
    }

    /// Returns the epoch of a standalone broker. If its data is a copy of a cluster, it has replaced
    /// the cluster's brokers.
    pub(crate) fn of_standalone_broker(&self) -> i32 {
        if self.brokers.is_empty() { self.epoch } else { self.epoch.saturating_add(1) }
    }

    /// Returns whether the epoch will rise when the broker with this instance id is gone.
    pub(crate) fn covers(&self, instance_id: i32) -> bool {
        self.brokers.contains(&instance_id)
    }

    /// Returns the write that raises the epoch, unless it was last raised for the `registered`
    /// instance ids. `time_ms` is in milliseconds since the Unix epoch.
    ///
    /// The epoch rises at least to the seconds since 2020. A cluster that is restored from a backup
    /// thus overtakes the epochs that its clients have seen since the backup.
    pub(crate) fn plan_raise(&self, registered: &[i32], time_ms: u64) -> Option<WriteBatch> {
        if self.brokers == registered {
            return None;
        }
        let seconds = (time_ms / 1_000).saturating_sub(CLOCK_ORIGIN_SECONDS);
        let clock_epoch = i32::try_from(seconds).unwrap_or(i32::MAX).min(MAX_CLOCK_EPOCH);
        let epoch = self.epoch.saturating_add(1).max(clock_epoch);
        let raised = Self { epoch, brokers: registered.to_vec(), version: self.version };
        let mut batch = WriteBatch::from(set_register(LEADER_EPOCH, to_json(&raised).as_bytes()));
        batch.require_version(LEADER_EPOCH, self.version);
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::{Engine, Outcome};

    use super::*;

    const ORIGIN_MS: u64 = CLOCK_ORIGIN_SECONDS * 1_000;

    fn load(engine: &Engine) -> LeaderEpoch {
        let decode = |(version, value)| LeaderEpoch::decode(version, value).unwrap();
        engine.register(LEADER_EPOCH).map(decode).unwrap_or_default()
    }

    fn raise(engine: &mut Engine, registered: &[i32], time_ms: u64) -> i32 {
        if let Some(batch) = load(engine).plan_raise(registered, time_ms) {
            engine.write(&batch).unwrap();
        }
        load(engine).get()
    }

    #[test]
    fn epoch_rises_with_each_change_of_the_brokers_whatever_the_clock_does() {
        let engine = &mut Engine::in_memory();
        assert_eq!(raise(engine, &[7], 0), INITIAL_EPOCH + 1);
        assert_eq!(raise(engine, &[7, 8], ORIGIN_MS + 5_000_000_000), 5_000_000);
        assert_eq!(raise(engine, &[7, 8], ORIGIN_MS + 6_000_000_000), 5_000_000);
        assert_eq!(raise(engine, &[8], ORIGIN_MS), 5_000_001);
        assert_eq!(raise(engine, &[9], u64::MAX), MAX_CLOCK_EPOCH);
        assert_eq!(raise(engine, &[], u64::MAX), MAX_CLOCK_EPOCH + 1);
    }

    #[test]
    fn standalone_broker_overtakes_the_cluster_that_it_was_copied_from() {
        let engine = &mut Engine::in_memory();
        let cluster_epoch = raise(engine, &[7], 0);
        assert!(load(engine).of_standalone_broker() > cluster_epoch);
    }

    #[test]
    fn delayed_raise_cannot_lower_the_epoch() {
        let engine = &mut Engine::in_memory();
        let delayed = load(engine).plan_raise(&[7], 0).unwrap();
        raise(engine, &[7], 0);
        raise(engine, &[8], 0);
        assert_eq!(engine.write(&delayed).unwrap(), [Outcome::Conflict]);
    }

    #[test]
    fn register_is_stable_across_releases() {
        let json = r#"{"epoch":5,"brokers":[7,8]}"#;
        assert_eq!(to_json(&LeaderEpoch::decode(1, json.as_bytes()).unwrap()), json);
    }
}
