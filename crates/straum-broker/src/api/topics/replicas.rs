//! The replicas that the broker advertises: lists them, and validates the replication factors and
//! manual assignments in admin requests.

use std::collections::HashSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::BrokerId;

use crate::api::errors::ApiError;
use crate::metadata::nodes::{Node, advertised_replicas};
use crate::metadata::topics::Topic;

/// The replication factor that is accepted however few brokers there are. It is the default of
/// Kafka Connect and of most deployment templates.
const ALWAYS_ACCEPTED_FACTOR: usize = 3;

/// Checks a replication factor against the live brokers.
pub(crate) fn validate_factor(factor: i16, nodes: &[Node]) -> Result<u16, ApiError> {
    let max = nodes.len().max(ALWAYS_ACCEPTED_FACTOR);
    u16::try_from(factor)
        .ok()
        .filter(|factor| (1..=max).contains(&usize::from(*factor)))
        .ok_or_else(|| {
            let reason = format!(
                "replication factor {factor} is not between 1 and {max}, the greater of the number \
             of brokers and {ALWAYS_ACCEPTED_FACTOR}"
            );
            ApiError::new(ResponseError::InvalidReplicationFactor, reason)
        })
}

/// Checks that an assignment lists distinct live brokers. A partition with more replicas than there
/// are brokers reports repeated ids, so an assignment of up to `current_count` replicas may too.
pub(crate) fn validate_assignment(
    ids: &[BrokerId],
    nodes: &[Node],
    current_count: usize,
) -> Result<Box<[i32]>, ApiError> {
    let distinct: HashSet<_> = ids.iter().collect();
    let may_repeat = ids.len() <= current_count && distinct.len() == nodes.len();
    let is_live = |id: &&BrokerId| nodes.iter().any(|node| node.id == id.0);
    let reason = match ids.iter().find(|id| !is_live(id)) {
        Some(BrokerId(id)) => format!("the assignment includes broker {id}, which is not running"),
        None if ids.is_empty() => "the assignment has no replicas".into(),
        None if distinct.len() < ids.len() && !may_repeat => {
            "the assignment includes a broker more than once".into()
        }
        None => return Ok(ids.iter().map(|id| id.0).collect()),
    };
    Err(ApiError::new(ResponseError::InvalidReplicaAssignment, reason))
}

/// Returns the broker ids of a partition's replicas, leader first.
pub(crate) fn replica_ids(nodes: &[Node], topic: &Topic, partition: i32) -> Vec<BrokerId> {
    advertised_replicas(nodes, topic, partition).iter().map(|node| BrokerId(node.id)).collect()
}
