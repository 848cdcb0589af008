//! The cluster's optional name, which keeps a broker from starting on another cluster's storage.

use straum_engine::Engine;

use crate::metadata::configs::alter_command;
use crate::metadata::registers::CLUSTER_NAME;

/// The broker config that names or renames an existing cluster. It is not stored with the other
/// configs, so that replacing all of them keeps the name.
pub(crate) const CLUSTER_NAME_CONFIG: &str = "cluster.name";

/// The maximum length of a cluster name, in bytes.
const MAX_NAME_BYTES: usize = 249;

/// The error for a name that is not valid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a cluster name has 1 to {} ASCII letters, digits, periods, underscores and hyphens",
    MAX_NAME_BYTES
)]
pub struct InvalidClusterName;

/// The error for a broker whose `--cluster-name` differs from the cluster's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterNameMismatch {
    /// Both have a name.
    #[error(
        "the cluster is named {cluster}, but this broker has --cluster-name {broker}; check the \
         storage location"
    )]
    Different {
        /// The cluster's name.
        cluster: String,
        /// The broker's option.
        broker: String,
    },
    /// Only the cluster has a name.
    #[error(
        "the cluster is named {0}, but this broker has no --cluster-name; check the storage \
         location, and add --cluster-name {0} if it is correct"
    )]
    UnnamedBroker(String),
    /// Only the broker has a name. Adopting it would let a misdirected broker claim the cluster.
    #[error(
        "the cluster has no name, but this broker has --cluster-name {0}; check the storage \
         location. To name the cluster, start without the option and run: {command}",
        command = alter_command(CLUSTER_NAME_CONFIG, .0)
    )]
    UnnamedCluster(String),
}

/// Returns a name if it is valid.
///
/// # Errors
/// Fails if the name is empty, too long, or has a character that a shell would need quoted.
pub fn parse(name: &str) -> Result<String, InvalidClusterName> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid.then(|| name.to_owned()).ok_or(InvalidClusterName)
}

/// Checks a broker's `--cluster-name` against an existing cluster.
///
/// # Errors
/// Fails unless both have the same name, or neither has one.
pub(crate) fn check(engine: &Engine, expected: Option<&str>) -> Result<(), ClusterNameMismatch> {
    let stored = engine.register(CLUSTER_NAME).map(|(_, name)| String::from_utf8_lossy(name));
    match (stored.map(String::from), expected.map(String::from)) {
        (Some(cluster), Some(broker)) if cluster != broker => {
            Err(ClusterNameMismatch::Different { cluster, broker })
        }
        (Some(cluster), None) => Err(ClusterNameMismatch::UnnamedBroker(cluster)),
        (None, Some(broker)) => Err(ClusterNameMismatch::UnnamedCluster(broker)),
        _ => Ok(()),
    }
}
