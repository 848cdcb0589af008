//! Deterministic simulation of consumer groups. Members join, leave, pause, crash and restart on a
//! simulated clock. The tests drive the group state machines directly, without a broker or sockets.
//!
//! To run more seeds: `STRAUM_TEST_SCALE=200 cargo test --release -p straum --test it groups::`

mod classic;
mod consumer;
mod limits;
mod mixed;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum_broker::groups::{ClientInfo, Groups};
use straum_broker::metadata::acls::AclOptions;
use straum_broker::metadata::image::MetadataImage;
use straum_broker::metadata::shards::Shard;
use straum_engine::{Engine, Now};
use straum_test_scale::scaled;
use uuid::Uuid;

use crate::common::str_bytes;

const MEMORY_BYTES: usize = 32 << 20;

fn seeds_to_run() -> Range<u64> {
    0..scaled(100).into()
}

fn empty_image() -> Arc<MetadataImage> {
    MetadataImage::load(&Engine::in_memory(), AclOptions::default()).unwrap()
}

fn client_info() -> ClientInfo {
    ClientInfo { id: str_bytes("client"), host: str_bytes("/127.0.0.1"), ..ClientInfo::default() }
}

/// Returns an unused instance id for a static member.
fn unused_instance_id<'a>(prefix: &str, taken: impl Iterator<Item = &'a StrBytes>) -> StrBytes {
    let taken: Vec<_> = taken.collect();
    let mut candidates = (0..).map(|number| str_bytes(&format!("{prefix}{number}")));
    candidates.find(|instance| !taken.contains(&instance)).unwrap()
}

fn now_at(elapsed_ms: u64) -> Now {
    Now { time_ms: 1_700_000_000_000 + elapsed_ms, elapsed_ms }
}

/// The group state, and the registers from which it is restored after a restart.
struct DurableGroups {
    groups: Groups,
    id: GroupId,
    registers: BTreeMap<String, Vec<u8>>,
    restarts: u128,
}

impl DurableGroups {
    fn new(seed: u64) -> Self {
        let groups = Groups::new(Uuid::from_u128(seed.into()), MEMORY_BYTES);
        Self { groups, id: GroupId(str_bytes("g")), registers: BTreeMap::new(), restarts: 0 }
    }

    /// Persists all changes, as a broker does before it responds.
    fn save(&mut self) {
        for (name, value) in self.groups.take_unsaved().into_values().flatten() {
            match value {
                Some(value) => _ = self.registers.insert(name, value),
                None => _ = self.registers.remove(&name),
            }
        }
        let stored = self.registers.keys().filter(|name| name.ends_with("/a")).count();
        let members = self.groups.get(&self.id).map_or(0, |group| group.member_count());
        assert!(stored <= members, "a restart would resurrect a member");
    }

    /// Advances the clock to `next_ms` or to the next group timer, whichever is earlier. Returns
    /// the new time.
    fn advance_to_next_timer(&mut self, topics: &MetadataImage, now_ms: u64, next_ms: u64) -> u64 {
        let deadline_ms = self.groups.next_deadline_ms().unwrap_or(next_ms);
        let now_ms = next_ms.min(deadline_ms).max(now_ms);
        self.groups.tick(topics, now_at(now_ms));
        self.save();
        now_ms
    }

    fn restart(&mut self, now_ms: u64) {
        self.restarts += 1;
        self.groups = Groups::new(Uuid::from_u128(self.restarts << 64), MEMORY_BYTES);
        let registers = self.registers.iter().map(|(name, value)| (name.as_str(), value.into()));
        let mut registers = registers.peekable();
        while registers.peek().is_some() {
            self.groups.restore_next(&mut registers, now_at(now_ms)).unwrap();
        }
        Shard::all().for_each(|shard| self.groups.finish_restore(shard));
    }
}
