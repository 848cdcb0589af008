//! When a cluster journal writes and rewrites its segments, and what errors call them. The replicas
//! have no peers, and their storage responds at once.

use std::sync::Arc;

use straum_engine::replica::{
    Effect, GetResponse, JournalProfile, MAX_SEGMENT_LIST_BYTES, ObjectLocation,
    ObjectStorageSettings, PacingSettings, Replica, ReplicaSettings, Snapshot,
};
use straum_engine::{Append, Command, JournalId};

use crate::common::{IDENTITY, read_from};
use crate::objects::store::{LookupResult, SimulatedStore};

const SEGMENT_BYTES: usize = 20_000;

fn object_settings(store: &SimulatedStore) -> ObjectStorageSettings {
    ObjectStorageSettings {
        object_store: Arc::new(store.clone()),
        profile: JournalProfile::DatabaseAndBucket,
        linger_ns: 0,
        retained_entries: 1 << 20,
        segment_bytes: SEGMENT_BYTES as u64,
        segment_list_bytes: MAX_SEGMENT_LIST_BYTES,
    }
}

struct Node {
    store: SimulatedStore,
    replica: Replica,
    now_ns: u64,
}

impl Node {
    /// Starts a replica from the newest snapshot, and applies the entries after the snapshot.
    fn start(store: &SimulatedStore, instance: u64) -> Self {
        let objects = object_settings(store);
        let snapshot = Snapshot::load_newest(&objects, store.segments()).unwrap();
        let settings = ReplicaSettings {
            instance,
            identity: JournalId::new(IDENTITY),
            peer_count: 0,
            seed: instance,
            pacing: PacingSettings { min_wait_ns: 0, max_wait_ns: 0, idle_timeout_ns: 0 },
            objects: Some(objects),
        };
        let replica = match snapshot {
            Some(snapshot) => Replica::from_snapshot(&settings, snapshot, 0),
            None => Replica::new(&settings, 0),
        };
        let mut node = Self { store: store.clone(), replica, now_ns: 0 };
        node.run_until_idle();
        node
    }

    fn run_until_idle(&mut self) {
        loop {
            let output = self.replica.poll();
            assert_eq!(output.failure, None);
            if output.effects.is_empty() {
                let Some(at_ns) = output.timeout_at_ns else { return };
                self.now_ns = self.now_ns.max(at_ns);
                self.replica.handle_timeout(self.now_ns);
            }
            output.effects.into_iter().for_each(|effect| self.perform(effect));
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Put { location, bytes } => {
                let response = self.store.put(location, (*bytes).into());
                self.replica.handle_put(self.now_ns, location, response);
            }
            Effect::Get { location } => {
                let found = self.store.get(location);
                let response = match &found {
                    LookupResult::Found(bytes) => GetResponse::Found(bytes),
                    LookupResult::NotFound => GetResponse::NotFound,
                    LookupResult::Overwritten => GetResponse::Overwritten,
                };
                self.replica.handle_get(self.now_ns, location, self.now_ns, response);
            }
            Effect::SendMessage { .. } => unreachable!("there are no peers"),
        }
    }

    fn propose(&mut self, command: Command<'_>) {
        self.replica.propose(self.now_ns, 0, &command.into()).unwrap();
        self.run_until_idle();
    }

    /// Appends `count` payloads to the log `a`, each of which fills a segment.
    fn fill_segments(&mut self, count: usize) {
        for _ in 0..count {
            self.propose(Command::Append(Append::new("a", &vec![7; SEGMENT_BYTES])));
        }
    }

    /// Runs rewrite jobs, and returns the objects that the jobs have reported as corrupt.
    fn rewrite(&mut self, job_count: usize) -> Vec<String> {
        let mut corrupt = Vec::new();
        for _ in 0..job_count {
            let job = self.replica.next_rewrite().unwrap();
            let result = job.run_and_report(|error| corrupt.push(error.file().to_owned()));
            if let Some(rewritten) = result.unwrap() {
                self.replica.finish_rewrite(self.now_ns, rewritten);
                self.run_until_idle();
            }
        }
        corrupt
    }

    fn listed_segments(&self) -> Vec<ObjectLocation> {
        self.replica.listed_segments().collect()
    }
}

/// Returns the new contents of an object, or `None` to delete the object.
type Damage = fn(&[u8]) -> Option<Vec<u8>>;

const DAMAGES: [Damage; 3] =
    [|_| None, |bytes| Some(bytes[..70].to_vec()), |bytes| Some(vec![0; bytes.len()])];

fn damage_object(store: &SimulatedStore, location: ObjectLocation, damage: Damage) {
    let objects = &mut store.contents().objects;
    let intact = objects.remove(&location).unwrap();
    objects.extend(damage(&intact).map(|bytes| (location, bytes.into())));
}

#[test]
fn reads_and_rewrites_name_a_damaged_segment_by_its_key_and_merges_go_around_it() {
    for damage in DAMAGES {
        let store = SimulatedStore::default();
        let mut node = Node::start(&store, 1);
        node.fill_segments(12);
        let damaged = node.listed_segments()[1];
        damage_object(&store, damaged, damage);

        let error = read_from(node.replica.engine(), "a", 1, u64::MAX).unwrap_err();
        assert_eq!(error.file(), damaged.object_key());
        let mut reported = node.rewrite(10);
        reported.dedup();
        assert_eq!(reported, [damaged.object_key()]);
        assert_eq!(node.listed_segments().len(), 5, "the eight after it are merged");
    }
}

#[test]
fn startup_names_a_damaged_snapshot_by_its_key() {
    let corrupt_rows: Damage = |bytes| {
        let mut bytes = bytes.to_vec();
        bytes[SEGMENT_BYTES..][..200].fill(0);
        Some(bytes)
    };
    for damage in DAMAGES.into_iter().chain([corrupt_rows]) {
        let store = SimulatedStore::default();
        Node::start(&store, 1).fill_segments(1);
        let listing = store.segments();
        let (damaged, _) = listing[0];
        damage_object(&store, damaged, damage);

        let error = Snapshot::load_newest(&object_settings(&store), listing).unwrap_err();
        assert!(error.to_string().contains(&damaged.object_key()), "{error}");
    }
}

#[test]
fn two_newest_segments_are_neither_merged_nor_dropped() {
    let store = SimulatedStore::default();
    let mut node = Node::start(&store, 1);
    node.fill_segments(9);
    let written = node.listed_segments();
    node.rewrite(10);
    assert_eq!(node.listed_segments(), written, "a merge takes eight segments");

    node.propose(Command::DeleteLog { log: "a" });
    node.rewrite(20);
    assert_eq!(node.listed_segments(), written[7..]);
}
