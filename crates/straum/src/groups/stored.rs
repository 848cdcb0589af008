//! The stored form of groups and members: JSON in the journal's registers. Fields may be added, but
//! an existing field must never change its meaning.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::metadata::registers::to_json;

/// The new values of registers, by name. `None` removes the register.
pub type RegisterChanges = BTreeMap<String, Option<Vec<u8>>>;

/// The stored form of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredGroup {
    /// Whether the broker assigns the partitions (KIP-848).
    pub(super) is_consumer: bool,
    /// The generation of a classic group, or the epoch of a consumer group.
    pub(super) generation: i32,
    /// When the group became empty, in milliseconds since the Unix epoch.
    pub(super) empty_since_ms: Option<u64>,
    /// Whether the group is in the `Stable` state. This and the following fields apply only to
    /// classic groups.
    pub(super) is_stable: bool,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) leader: String,
}

/// The stored form of a group member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredMember {
    pub(super) group: String,
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    pub(super) client_host: String,
    pub(super) principal: String,
    #[serde(rename = "session_ms")]
    pub(super) session_timeout_ms: u64,
    pub(super) rebalance_timeout_ms: u64,
    /// The assignment protocols of a classic member: their names, and their metadata in Base64.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) protocols: Vec<(String, String)>,
    /// The assignment of a member of a classic group, in Base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) assignment: String,
    /// The subscription of a member of a consumer group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) subscription: Option<StoredSubscription>,
}

/// The stored subscription and assignment of a member of a consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredSubscription {
    pub(super) rack_id: Option<String>,
    pub(super) names: BTreeSet<String>,
    pub(super) pattern: Option<String>,
    pub(super) assignor: Option<String>,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    /// The assigned partitions of each topic, each with the epoch in which it was assigned.
    pub(super) assigned: Vec<(Uuid, Vec<(i32, i32)>)>,
    pub(super) revoked: Vec<(Uuid, Vec<i32>)>,
    /// Whether a static member has left temporarily.
    #[serde(rename = "is_away")]
    pub(super) has_left_temporarily: bool,
}

/// Records the new value of a register.
pub(super) fn put_json(changes: &mut RegisterChanges, name: String, value: &impl Serialize) {
    changes.insert(name, Some(to_json(value).into_bytes()));
}

pub(super) fn to_str_bytes(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(super) fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes Base64. Errors are ignored: only [`to_base64`] writes these values, and the journal's
/// checksums protect them.
pub(super) fn from_base64(text: &str) -> Bytes {
    STANDARD.decode(text).unwrap_or_default().into()
}
