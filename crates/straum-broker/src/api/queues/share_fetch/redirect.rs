//! Sends a share consumer to its [home broker](crate::groups::share_members).
//!
//! A consumer asks for metadata before it joins its group, and so first learns the ordinary leaders.
//! It keeps them until a fetch fails with `NOT_LEADER_OR_FOLLOWER`.

use super::messages::PartitionId;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::read::LiveBrokers;
use crate::metadata::nodes::leader;

/// Returns whether the client fetches these partitions here only because it has yet to learn of its
/// home broker. A client that also fetches a partition of another leader has chosen this broker,
/// perhaps while its home broker was down, and is served.
pub(super) async fn is_misdirected(
    call: &ApiCall,
    partitions: &[PartitionId],
) -> Result<bool, CloseConnection> {
    if !follows_ordinary_leaders(call, partitions).await? {
        return Ok(false);
    }
    if !call.server.broker.health().is_too_slow_for_routing() {
        call.catch_up().await?; // The client may have joined at another broker a moment ago.
    }
    let LiveBrokers { nodes, node_id, anchors } = call.live_brokers().await?;
    let image = call.server.broker.image();
    Ok(partitions.iter().all(|(topic, _)| {
        anchors.home_broker(*topic, &image, &nodes).is_some_and(|home| home != node_id)
    }))
}

/// Returns whether there are several brokers, and this one leads all of the partitions.
async fn follows_ordinary_leaders(
    call: &ApiCall,
    partitions: &[PartitionId],
) -> Result<bool, CloseConnection> {
    let LiveBrokers { nodes, node_id, .. } = call.live_brokers().await?;
    let image = call.server.broker.image();
    let is_led_here = |&(topic, index): &PartitionId| {
        image.topic_by_id(topic).and_then(|topic| leader(&nodes, topic, index)) == Some(node_id)
    };
    Ok(nodes.len() > 1 && partitions.iter().all(is_led_here))
}
