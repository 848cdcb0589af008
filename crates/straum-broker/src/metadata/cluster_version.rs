//! The cluster version, which makes rolling upgrades possible, as `metadata.version` does in Kafka
//! (KIP-778).
//!
//! A release that changes what brokers store or send each other supports a new version, and keeps
//! to the old formats until an operator raises the cluster to the new version. That is accepted
//! only once every registered broker supports the version. A broker that finds a version outside
//! its range stops.
//!
//! | Version | Since | What it adds |
//! |---|---|---|
//! | 1 | 0.2.0 | |
//! | 2 | 0.3.0 | Entries that request a segment; Poly1305 between brokers; data tables; home brokers; retry backoff; outboxes |
//! | 3 | 0.4.0 | A leader epoch above 0 |

use straum_engine::{Engine, RegisterVersion};

use crate::metadata::registers::{CLUSTER_VERSION, UnreadableRegister};

/// The cluster versions that a broker supports, inclusive. A new cluster gets the highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupportedVersions {
    /// The lowest version.
    pub min: u16,
    /// The highest version.
    pub max: u16,
}

/// The versions of this build.
impl Default for SupportedVersions {
    fn default() -> Self {
        Self { min: 1, max: 3 }
    }
}

impl SupportedVersions {
    /// Checks that a broker with these versions can serve an engine's state.
    ///
    /// # Errors
    /// Fails if the cluster version is unreadable or outside the range.
    pub(crate) fn check(self, engine: &Engine) -> Result<(), UnreadableRegister> {
        let Self { min, max } = self;
        let Some(ClusterVersion { level, .. }) = ClusterVersion::load(engine)? else {
            return Ok(());
        };
        let reason = if level > max {
            format!(
                "the cluster has version {level}, and this build at most {max}; upgrade this broker"
            )
        } else if level < min {
            format!(
                "the cluster has version {level}, and this build at least {min}; raise it with an \
                 earlier release first"
            )
        } else {
            return Ok(());
        };
        Err(UnreadableRegister::new(CLUSTER_VERSION, &reason))
    }
}

/// The highest cluster version that a broker supports. Limits sort by that version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VersionLimit {
    /// The version.
    pub(crate) max_level: u16,
    /// The broker's node id.
    pub(crate) node_id: i32,
}

/// The stored cluster version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterVersion {
    /// The version, from 1. It is 0 until the cluster has been created.
    pub level: u16,
    /// The version of its register.
    pub(crate) epoch: RegisterVersion,
}

impl ClusterVersion {
    /// The name of the feature whose level it is (KIP-584).
    pub const FEATURE: &str = straum_protocol::status::CLUSTER_VERSION_FEATURE;

    /// Returns whether all brokers freeze their state at an entry that requests it.
    pub(crate) fn has_freeze_requests(self) -> bool {
        self.level >= 2
    }

    /// Returns whether all brokers accept Poly1305 as the MAC of their messages.
    pub(crate) fn has_poly1305(self) -> bool {
        self.level >= 2
    }

    /// Returns whether all brokers can read records from the data tables of a database.
    pub(crate) fn has_data_tables(self) -> bool {
        self.level >= 2
    }

    /// Returns whether all brokers name the same home broker to a share consumer. A consumer whose
    /// leaders depend on the broker that it asks would discard its acknowledgements.
    pub(crate) fn has_home_brokers(self) -> bool {
        self.level >= 2
    }

    /// Returns whether all brokers can read the commands and the state of a retry backoff.
    pub(crate) fn has_retry_backoff(self) -> bool {
        self.level >= 2
    }

    /// Returns whether the journal may have the registers of outboxes.
    pub(crate) fn has_outboxes(self) -> bool {
        self.level >= 2
    }

    /// Returns whether all brokers accept a request with a leader epoch above 0.
    pub(crate) fn has_leader_epochs(self) -> bool {
        self.level >= 3
    }

    pub(super) fn load(engine: &Engine) -> Result<Option<Self>, UnreadableRegister> {
        let Some((epoch, value)) = engine.register(CLUSTER_VERSION) else { return Ok(None) };
        let level = serde_json::from_slice(value)
            .map_err(|error| UnreadableRegister::new(CLUSTER_VERSION, &error))?;
        Ok(Some(Self { level, epoch }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::registers::set_register;

    #[test]
    fn version_outside_the_range_is_rejected_with_advice() {
        let mut engine = Engine::in_memory();
        let check = |engine: &Engine, min, max| {
            SupportedVersions { min, max }.check(engine).map_err(|error| error.to_string())
        };
        assert_eq!(check(&engine, 1, 1), Ok(()));
        engine.apply(&set_register(CLUSTER_VERSION, b"2")).unwrap();
        assert_eq!(check(&engine, 2, 2), Ok(()));
        assert!(check(&engine, 1, 1).unwrap_err().ends_with("upgrade this broker"));
        assert!(check(&engine, 3, 4).unwrap_err().ends_with("with an earlier release first"));
    }
}
