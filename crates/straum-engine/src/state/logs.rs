//! All logs, by key.
//!
//! A log has a **slot**, a number that another log may have after it, and an **id**, which no other log ever has.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::hash::BuildHasher;
use std::mem;
use std::ops::Range;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::log::{Log, LogId, LogSummary};
use super::topics::ByTopic;
use super::transactions::UnstablePlaces;
use crate::chunk::RecordLocation;
use crate::command::{COPIES, MAX_NAME_BYTES};
use crate::offset::Offset;

#[derive(Debug, Default)]
pub(crate) struct Logs {
    slots: Vec<Option<Slot>>,
    /// The free slots. The lowest is taken first, so that slots follow from the commands alone: all replicas of a
    /// shared journal have the same, also after a restart.
    free: BinaryHeap<Reverse<u32>>,
    by_key: HashTable<KeyEntry>,
    /// The slots of the logs of partitions, hidden ones included.
    by_topic: ByTopic<u32>,
    /// The slots of the logs that hold copies, whether a log uses them or not.
    copies: BTreeSet<u32>,
    /// All keys, one behind the other, so that a short one needs no allocation. Keys of dropped logs may be among
    /// them.
    keys: String,
    hasher: RandomState,
    /// Invariant: higher than the id of any log.
    pub(crate) next_id: LogId,
    /// The number of freezes. A log of an older epoch is frozen whole.
    epoch: u32,
    /// The next id at the last freeze.
    frozen_next_id: LogId,
    /// The logs that were dropped while the frozen state was being written, by their slots at the freeze. What is written
    /// has them, too: a start repeats all commands since the freeze, and must find what these found.
    dropped: BTreeMap<u32, (Box<str>, LogSummary)>,
    /// The slots of the logs that have grown since the last sync began.
    appended: Vec<u32>,
    /// The number of syncs. By it a log with unsynced records knows whether it is in `appended`.
    sync: u32,
    /// The logs that grow by the syncs that have begun.
    growing: VecDeque<Growth>,
    /// The logs that grew by the last sync.
    grown: Vec<Growth>,
    /// The places from which on logs are not stable.
    pub(crate) unstable: UnstablePlaces,
    key_bytes: u64,
    /// The size of the records since the last freeze that lie in a segment of the write-ahead log, too, in bytes.
    in_segment_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Growth {
    /// The number of the sync.
    sync: u32,
    slot: u32,
    id: LogId,
    /// Its high watermark before the sync.
    from: Offset,
    high_watermark: Offset,
}

/// The logs that grew by a sync: the key of each, and the size of the records that can be read since then, in bytes.
#[derive(Clone, Debug)]
pub struct GrownLogs<'a> {
    logs: &'a Logs,
    growths: std::slice::Iter<'a, Growth>,
}

impl<'a> Iterator for GrownLogs<'a> {
    type Item = (&'a str, u64);

    fn next(&mut self) -> Option<Self::Item> {
        let logs = self.logs;
        self.growths.find_map(|growth| {
            let (key, log) = logs.at(growth.slot).filter(|(_, log)| log.id == growth.id)?;
            Some((key, log.bytes_between(growth.from, growth.high_watermark)))
        })
    }
}

/// The slot of a key. The hash is stored, so that the table grows without a look at any key.
#[derive(Clone, Copy, Debug)]
struct KeyEntry {
    hash: u32,
    slot: u32,
}

impl KeyEntry {
    /// A hash of 64 bits, from the stored half.
    fn spread(hash: u32) -> u64 {
        u64::from(hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }
}

#[derive(Debug)]
struct Slot {
    key: KeyPlace,
    log: Log,
}

/// The place of a key in `keys`: its beginning and, in the lowest 16 bits, its length.
#[derive(Clone, Copy, Debug)]
struct KeyPlace(u64);

const _: () = assert!(MAX_NAME_BYTES < 1 << 16, "a key's length has 16 bits");

impl KeyPlace {
    fn put(keys: &mut String, key: &str) -> Self {
        let place = (keys.len() as u64) << 16 | key.len() as u64;
        keys.push_str(key);
        Self(place)
    }

    fn range(self) -> Range<usize> {
        let at = (self.0 >> 16) as usize;
        at..at + (self.0 & 0xffff) as usize
    }
}

impl Logs {
    pub(crate) fn append(
        &mut self,
        key: &str,
        record: &[u8],
        count: u32,
        time_ms: u64,
        location: RecordLocation,
    ) -> Option<Offset> {
        let slot = self.slot(key).unwrap_or_else(|| self.create(key));
        self.append_at(slot, record, count, time_ms, location)
    }

    #[inline]
    pub(super) fn append_at(
        &mut self,
        slot: u32,
        record: &[u8],
        count: u32,
        time_ms: u64,
        location: RecordLocation,
    ) -> Option<Offset> {
        let epoch = self.epoch;
        let log = &mut self.slots.get_mut(slot as usize)?.as_mut()?.log;
        let is_noted = log.high_watermark != log.next_offset() && log.sync == self.sync;
        let offset = log.append(record, count, time_ms, epoch, location)?;
        if !is_noted {
            log.sync = self.sync;
            self.appended.push(slot);
        }
        if let RecordLocation::Segment(_) = location {
            self.in_segment_bytes += record.len() as u64;
        }
        Some(offset)
    }

    #[inline]
    pub(super) fn slot(&self, key: &str) -> Option<u32> {
        let hash = self.hash(key);
        let is_it = |entry: &KeyEntry| entry.hash == hash && self.has_key(entry.slot, key);
        self.by_key.find(KeyEntry::spread(hash), is_it).map(|entry| entry.slot)
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "half of the bits tell keys apart well enough"
    )]
    fn hash(&self, key: &str) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    fn has_key(&self, slot: u32, key: &str) -> bool {
        let slot = self.slots.get(slot as usize).and_then(Option::as_ref);
        slot.is_some_and(|slot| self.keys.as_bytes().get(slot.key.range()) == Some(key.as_bytes()))
    }

    #[cold]
    pub(super) fn create(&mut self, key: &str) -> u32 {
        let summary = LogSummary {
            id: self.next_id,
            start_offset: 0,
            start_bytes: 0,
            next_offset: 0,
            end_bytes: 0,
            max_time_ms: 0,
        };
        self.next_id += 1;
        #[expect(clippy::cast_possible_truncation, reason = "4 G logs do not fit into memory")]
        let slot = self.free.pop().map_or_else(
            || {
                self.slots.push(None);
                self.slots.len() as u32 - 1
            },
            |Reverse(slot)| slot,
        );
        self.put(slot, key, Log::new(summary, self.epoch));
        slot
    }

    fn put(&mut self, slot: u32, key: &str, log: Log) {
        let hash = self.hash(key);
        self.slots[slot as usize] = Some(Slot { key: KeyPlace::put(&mut self.keys, key), log });
        let spread = |entry: &KeyEntry| KeyEntry::spread(entry.hash);
        self.by_key.insert_unique(KeyEntry::spread(hash), KeyEntry { hash, slot }, spread);
        self.key_bytes += key.len() as u64;
        self.by_topic.insert(key, || slot);
        if key.contains(COPIES) {
            self.copies.insert(slot);
        }
    }

    /// Restores a log from a file. False if its key or its slot is taken.
    pub(crate) fn restore(&mut self, slot: u32, key: &str, summary: LogSummary) -> bool {
        let index = slot as usize;
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, || None);
        }
        let is_new = self.slots[index].is_none() && self.slot(key).is_none();
        if is_new {
            self.put(slot, key, Log::new(summary, self.epoch));
        }
        is_new
    }

    pub(crate) fn restored(&mut self, next_id: LogId) {
        self.next_id = next_id;
        let slots = (0_u32..).zip(&self.slots);
        self.free =
            slots.filter(|(_, slot)| slot.is_none()).map(|(slot, _)| Reverse(slot)).collect();
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Log> {
        Some(self.find(key)?.1)
    }

    pub(crate) fn find(&self, key: &str) -> Option<(u32, &Log)> {
        let slot = self.slot(key)?;
        Some((slot, self.at(slot)?.1))
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Log> {
        let slot = self.slot(key)?;
        Some(&mut self.slots.get_mut(slot as usize)?.as_mut()?.log)
    }

    pub(crate) fn at(&self, slot: u32) -> Option<(&str, &Log)> {
        let slot = self.slots.get(slot as usize)?.as_ref()?;
        Some((&self.keys[slot.key.range()], &slot.log))
    }

    pub(crate) fn at_mut(&mut self, slot: u32) -> Option<&mut Log> {
        Some(&mut self.slots.get_mut(slot as usize)?.as_mut()?.log)
    }

    /// All logs with their keys, in the order of their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Log)> {
        self.slots.iter().flatten().map(|slot| (&self.keys[slot.key.range()], &slot.log))
    }

    /// The logs of a topic's partitions, hidden ones included.
    pub(crate) fn of_topic(&self, id: u128) -> impl Iterator<Item = (&str, &Log)> {
        self.by_topic.of(id).filter_map(|slot| self.at(*slot))
    }

    /// The keys of all logs that hold copies.
    pub(super) fn copies(&self) -> impl Iterator<Item = &str> {
        self.copies.iter().filter_map(|slot| Some(self.at(*slot)?.0))
    }

    pub(crate) fn count(&self) -> usize {
        self.by_key.len()
    }

    /// The number of slots, free ones included.
    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(crate) fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// Removes a log. `written` is the epoch whose frozen state is being written, if one is.
    pub(crate) fn drop_log(&mut self, key: &str, written: Option<u32>) -> Option<LogId> {
        let slot = self.slot(key)?;
        let spread = KeyEntry::spread(self.hash(key));
        if let Ok(entry) = self.by_key.find_entry(spread, |entry| entry.slot == slot) {
            entry.remove();
        }
        let dropped = self.slots.get_mut(slot as usize)?.take()?;
        if let Some(epoch) = written
            && dropped.log.id < self.frozen_next_id
        {
            self.dropped.insert(slot, (key.into(), dropped.log.summary(epoch)));
        }
        self.free.push(Reverse(slot));
        self.by_topic.remove(key, || slot);
        self.copies.remove(&slot);
        self.key_bytes -= key.len() as u64;
        self.forget_dropped_keys();
        Some(dropped.log.id)
    }

    /// Removes the keys of dropped logs from memory when they outweigh the others and a look at every slot.
    fn forget_dropped_keys(&mut self) {
        let dropped_bytes = self.keys.len() as u64 - self.key_bytes;
        if dropped_bytes <= self.key_bytes + self.slots.len() as u64 {
            return;
        }
        let keys = mem::take(&mut self.keys);
        for slot in self.slots.iter_mut().flatten() {
            slot.key = KeyPlace::put(&mut self.keys, &keys[slot.key.range()]);
        }
    }

    /// The log that had a slot at the last freeze, if it was dropped since then.
    pub(crate) fn dropped(&self, slot: u32) -> Option<(&str, LogSummary)> {
        self.dropped.get(&slot).map(|(key, summary)| (&**key, *summary))
    }

    /// Forgets the logs that were dropped since the last freeze: the frozen state is written.
    pub(crate) fn forget_dropped(&mut self) {
        self.dropped.clear();
    }

    /// Freezes all records. Returns the size of those that lie in a segment of the write-ahead log, too, in bytes.
    pub(crate) fn freeze(&mut self) -> u64 {
        self.epoch += 1;
        self.frozen_next_id = self.next_id;
        mem::take(&mut self.in_segment_bytes)
    }

    /// Notes that a transaction with records in a log has ended. Readers hear of that when it is durable.
    pub(crate) fn end_transaction(&mut self, slot: u32, first: Offset) {
        self.unstable.end(slot, first, self.sync);
    }

    /// The offset up to which a log can be read without records of open transactions (Kafka: last stable offset).
    pub(crate) fn last_stable(&self, slot: u32, log: &Log) -> Offset {
        let first = self.unstable.first(slot).unwrap_or(Offset::MAX);
        first.max(log.start_offset()).min(log.high_watermark)
    }

    /// Begins a sync: when it is finished, everything so far is as durable as the journal promises. Returns its number.
    pub(crate) fn begin_sync(&mut self) -> u32 {
        self.sync = self.sync.wrapping_add(1);
        let sync = self.sync;
        let slots = self.appended.drain(..);
        self.growing.extend(slots.filter_map(|slot| {
            let log = &self.slots.get(slot as usize)?.as_ref()?.log;
            let (from, high_watermark) = (log.high_watermark, log.next_offset());
            Some(Growth { sync, slot, id: log.id, from, high_watermark })
        }));
        sync
    }

    /// The number of the sync that was begun last.
    pub(crate) fn last_sync(&self) -> u32 {
        self.sync
    }

    /// Finishes a sync and those before it, and returns the logs that grew by them.
    pub(crate) fn finish_sync(&mut self, sync: u32) -> GrownLogs<'_> {
        self.unstable.finish_sync(sync);
        self.grown.clear();
        let is_later = |growth: &Growth| growth.sync.wrapping_sub(sync).cast_signed() > 0;
        let end = self.growing.iter().position(is_later).unwrap_or(self.growing.len());
        self.grown.extend(self.growing.drain(..end));
        for growth in &mut self.grown {
            if let Some(Some(slot)) = self.slots.get_mut(growth.slot as usize)
                && slot.log.id == growth.id
            {
                growth.from = mem::replace(&mut slot.log.high_watermark, growth.high_watermark);
            }
        }
        GrownLogs { logs: self, growths: self.grown.iter() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory of a log without its key and its records. `docs/operating.md` has the figure with records.
    #[test]
    fn a_log_is_small() {
        assert!(size_of::<Option<Slot>>() <= 152);
    }

    #[test]
    fn the_keys_of_dropped_logs_go_and_those_of_others_stay() {
        let mut logs = Logs::default();
        let key = |n: u32| format!("{}{n}", "k".repeat((n % 7) as usize));
        for n in 0..10_000 {
            assert_eq!(logs.append(&key(n), b"m", 1, 0, RecordLocation::Memory), Some(0));
            if n >= 100 {
                assert!(logs.drop_log(&key(n - 100), None).is_some());
                assert!(logs.drop_log(&key(n - 100), None).is_none());
            }
            assert!(logs.keys.len() < 3_000);
        }
        let mut left: Vec<_> = logs.iter().map(|(key, _)| key.to_owned()).collect();
        left.sort_unstable();
        let mut expected: Vec<_> = (9_900..10_000).map(key).collect();
        expected.sort_unstable();
        assert_eq!(left, expected);
        assert!(expected.iter().all(|key| logs.get(key).is_some()));
    }
}
