//! Simulated consumer groups, each a function of its seed: members join, leave, pause, die and come back, on a clock of the
//! test's own. There is no broker and no socket: only the groups themselves. `STRAUM_SEEDS=20000 cargo test --release
//! -p straum --test it groups::` runs more of them.

mod classic;
mod consumer;
mod mixed;

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::StrBytes;
use straum::groups::{ClientInfo, Groups};
use straum::metadata::configs::Given;
use straum::metadata::image::MetadataImage;
use straum::metadata::registers::MEMBER_PREFIX;
use straum_engine::{Engine, Now};
use uuid::Uuid;

use crate::common::text;

/// The seeds to run.
fn seeds() -> Range<u64> {
    let seeds = std::env::var("STRAUM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    0..seeds.unwrap_or(100)
}

fn empty_image() -> Arc<MetadataImage> {
    MetadataImage::load(&Engine::in_memory(), Given::new(), HashSet::new()).unwrap()
}

fn client() -> ClientInfo {
    ClientInfo { id: text("client"), host: text("/127.0.0.1"), ..ClientInfo::default() }
}

/// An instance id for a static member, which no other member has.
fn free_instance<'a>(prefix: &str, taken: impl Iterator<Item = &'a StrBytes>) -> StrBytes {
    let taken: Vec<_> = taken.collect();
    let mut all = (0..).map(|number| text(&format!("{prefix}{number}")));
    all.find(|instance| !taken.contains(&instance)).unwrap()
}

fn at(elapsed_ms: u64) -> Now {
    Now { time_ms: 1_700_000_000_000 + elapsed_ms, elapsed_ms }
}

/// Groups, and the registers from which a restart reads them.
struct Durable {
    groups: Groups,
    id: GroupId,
    registers: BTreeMap<String, Vec<u8>>,
    restarts: u128,
}

impl Durable {
    fn new(seed: u64) -> Self {
        let groups = Groups::new(Uuid::from_u128(seed.into()));
        Self { groups, id: GroupId(text("g")), registers: BTreeMap::new(), restarts: 0 }
    }

    /// Saves all changes, as a broker does before it answers.
    fn save(&mut self) {
        for (name, value) in self.groups.take_unsaved() {
            match value {
                Some(value) => _ = self.registers.insert(name, value),
                None => _ = self.registers.remove(&name),
            }
        }
        for name in self.registers.keys().filter(|name| name.starts_with(MEMBER_PREFIX)) {
            let (_, member) = name.rsplit_once("/g/").unwrap();
            let group = self.groups.get(&self.id).unwrap();
            assert!(group.has_member(&text(member)), "{member} would come back as a ghost");
        }
    }

    /// Goes on to the next step of a member, or of the groups if that comes first. Returns its time.
    fn tick(&mut self, topics: &MetadataImage, now_ms: u64, next_ms: u64) -> u64 {
        let alarm_ms = self.groups.alarm_ms().unwrap_or(next_ms);
        let now_ms = next_ms.min(alarm_ms).max(now_ms);
        self.groups.tick(topics, at(now_ms));
        self.save();
        now_ms
    }

    fn restart(&mut self, now_ms: u64) {
        self.restarts += 1;
        self.groups = Groups::new(Uuid::from_u128(self.restarts << 64));
        let registers =
            self.registers.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
        self.groups.restore(registers, at(now_ms)).unwrap();
    }
}
