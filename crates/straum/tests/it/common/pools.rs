//! Fills and observes the memory pools of an in-process broker.

use straum_broker::api::server::ServerState;
use straum_broker::limits::memory::PoolKind;
use straum_broker::limits::pool::{ClientKey, Permit};

/// Makes every request beyond its connection's allowance wait for a pool, until the result is
/// dropped.
pub(crate) fn fill_pool(server: &ServerState, kind: PoolKind) -> [Permit; 2] {
    fill_pool_except(server, kind, 0)
}

/// Takes all but `room_bytes` of a pool. That takes two clients, since one client cannot fill a pool.
pub(crate) fn fill_pool_except(
    server: &ServerState,
    kind: PoolKind,
    room_bytes: usize,
) -> [Permit; 2] {
    let pool = server.broker.pools().get(kind);
    let bytes = pool.usage().capacity - room_bytes;
    [(ClientKey(1), bytes / 2), (ClientKey(2), bytes.div_ceil(2))].map(|(client, bytes)| {
        let mut permit = pool.empty_permit(client);
        permit.resize(bytes);
        permit
    })
}

/// Returns the number of requests that wait for a pool.
pub(crate) fn pool_waiters(server: &ServerState, kind: PoolKind) -> usize {
    server.broker.pools().get(kind).usage().waiters
}

/// Returns the memory that is held in all pools, in bytes.
pub(crate) fn pooled_bytes(server: &ServerState) -> usize {
    server.broker.pools().byte_pools().map(|pool| pool.usage().held).sum()
}
