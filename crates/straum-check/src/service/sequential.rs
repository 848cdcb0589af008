//! `seq-kv`: a sequentially consistent key-value store. A client may see stale states, but never
//! one older than it has already seen.
//!
//! As in Maelstrom's `service.clj`, an operation is first evaluated against a random recent state.
//! If it changes nothing there, it is ordered at that state. Otherwise it is applied to the latest
//! state.

use std::collections::{HashMap, VecDeque};

use fastrand::Rng;

use super::json::{CanonicalKey, JsonValue};
use super::request::{Evaluation, KvOperation, ServiceReply};
use crate::network::Address;

/// The number of readable states, including the latest.
const RETAINED_VERSIONS: u64 = 32;

#[derive(Debug)]
pub(super) struct SequentialStore {
    rng: Rng,
    latest: HashMap<CanonicalKey, JsonValue>,
    /// The version of the latest state, which is the number of writes so far.
    version: u64,
    /// The values that recent writes replaced, oldest first. Undoing writes reconstructs older
    /// states. Invariant: shorter than `RETAINED_VERSIONS`.
    undo_log: VecDeque<ReplacedValue>,
    /// The version that each client last observed.
    last_seen: HashMap<Address, u64>,
}

#[derive(Debug)]
struct ReplacedValue {
    key: CanonicalKey,
    /// `None` if the key did not exist.
    value: Option<JsonValue>,
}

impl SequentialStore {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            latest: HashMap::new(),
            version: 0,
            undo_log: VecDeque::new(),
            last_seen: HashMap::new(),
        }
    }

    pub(super) fn apply(
        &mut self,
        client: Address,
        key: CanonicalKey,
        operation: &KvOperation,
    ) -> ServiceReply {
        let version = self.choose_version(client);
        let current = self.value_at(version, &key);
        let Evaluation { reply, written } = operation.evaluate(current);
        if is_no_op(written.as_ref(), current) {
            self.last_seen.insert(client, version);
            return reply;
        }
        let Evaluation { reply, written } = operation.evaluate(self.latest.get(&key));
        if let Some(value) = written {
            self.write(key, value);
        }
        self.last_seen.insert(client, self.version);
        reply
    }

    /// Chooses the version that a client observes. As in Maelstrom, it is the latest only if the
    /// client has already seen that version, so a read-only client can stay one write behind
    /// forever.
    fn choose_version(&mut self, client: Address) -> u64 {
        let seen = self.last_seen.get(&client).copied().unwrap_or(0);
        let oldest = seen.max(self.version.saturating_sub(RETAINED_VERSIONS - 1));
        if oldest == self.version { oldest } else { self.rng.u64(oldest..self.version) }
    }

    fn value_at(&self, version: u64, key: &CanonicalKey) -> Option<&JsonValue> {
        let undone = usize::try_from(self.version - version).unwrap_or(usize::MAX);
        let first_undone = self.undo_log.len().saturating_sub(undone);
        let replaced = self.undo_log.range(first_undone..).find(|replaced| replaced.key == *key);
        replaced.map_or_else(|| self.latest.get(key), |replaced| replaced.value.as_ref())
    }

    fn write(&mut self, key: CanonicalKey, value: JsonValue) {
        let replaced = self.latest.insert(key.clone(), value);
        self.version += 1;
        self.undo_log.push_back(ReplacedValue { key, value: replaced });
        if self.undo_log.len() as u64 >= RETAINED_VERSIONS {
            self.undo_log.pop_front();
        }
        assert!((self.undo_log.len() as u64) < RETAINED_VERSIONS);
    }
}

fn is_no_op(written: Option<&JsonValue>, current: Option<&JsonValue>) -> bool {
    match (written, current) {
        (None, _) => true,
        (Some(written), Some(current)) => written.has_same_text(current),
        (Some(_), None) => false,
    }
}

#[cfg(test)]
mod tests {
    use straum_test_scale::scaled;

    use super::*;

    const WRITER: Address = Address::Node(0);
    const READER: Address = Address::Node(1);

    fn key() -> CanonicalKey {
        "\"x\"".into()
    }

    fn write(store: &mut SequentialStore, client: Address, value: u64) {
        store.apply(client, key(), &KvOperation::Write(JsonValue::new(&value.to_string())));
    }

    fn read(store: &mut SequentialStore, client: Address) -> Option<u64> {
        match store.apply(client, key(), &KvOperation::Read) {
            ServiceReply::ReadOk(value) => value.text().parse().ok(),
            _ => None,
        }
    }

    #[test]
    fn reads_are_stale_but_monotonic() {
        let mut store = SequentialStore::new(1);
        let mut last = None;
        let mut stale = 0;
        for value in 0..1000 {
            write(&mut store, WRITER, value);
            assert_eq!(read(&mut store, WRITER), Some(value), "client should read its own write");
            let seen = read(&mut store, READER);
            assert!(seen >= last, "{seen:?} after {last:?}");
            stale += u32::from(seen < Some(value));
            last = seen;
        }
        assert!(stale > 500, "{stale}");
    }

    #[test]
    fn idle_client_sees_recent_version() {
        for seed in 0..u64::from(scaled(100)) {
            let mut store = SequentialStore::new(seed);
            (0..1000).for_each(|value| write(&mut store, WRITER, value));
            assert!(read(&mut store, READER) >= Some(1000 - RETAINED_VERSIONS));
        }
    }

    #[test]
    fn write_to_any_key_makes_earlier_writes_visible() {
        let mut store = SequentialStore::new(1);
        (0..10).for_each(|value| write(&mut store, WRITER, value));
        store.apply(READER, "\"mine\"".into(), &KvOperation::Write(JsonValue::new("1")));
        assert_eq!(read(&mut store, READER), Some(9));
    }

    /// The example from Maelstrom's `doc/services.md`: the second write of 1 is ordered in the
    /// past.
    #[test]
    fn no_op_write_is_ordered_in_the_past() {
        let mut store = SequentialStore::new(1);
        write(&mut store, WRITER, 1);
        store.apply(READER, "\"mine\"".into(), &KvOperation::Write(JsonValue::new("1")));
        let from = JsonValue::new("1");
        let to = JsonValue::new("2");
        store.apply(READER, key(), &KvOperation::Cas { from, to, create_if_not_exists: false });
        write(&mut store, WRITER, 1);
        assert_eq!(read(&mut store, READER), Some(2));
    }

    #[test]
    fn cas_succeeds_only_on_latest_version() {
        let mut store = SequentialStore::new(1);
        for value in 0..200 {
            let client = Address::Node(u32::try_from(value % 3).unwrap());
            let from = JsonValue::new(&value.to_string());
            let to = JsonValue::new(&(value + 1).to_string());
            while !matches!(
                store.apply(
                    client,
                    key(),
                    &KvOperation::Cas {
                        from: from.clone(),
                        to: to.clone(),
                        create_if_not_exists: true
                    }
                ),
                ServiceReply::CasOk
            ) {
                store.apply(client, "\"latest\"".into(), &KvOperation::Write(to.clone()));
                store.apply(client, "\"latest\"".into(), &KvOperation::Write(from.clone()));
            }
        }
        assert_eq!(store.latest[&key()].text(), "200");
    }
}
