//! Judges whether every promise was kept, and counts how much of all that can happen did.

use std::collections::{BTreeMap, BTreeSet};

use straum_engine::shared::StorePlace;
use straum_engine::{Budget, COPIES, Offset};

use super::compaction::{self, key};
use super::{LOGS, REPLICAS, World, count};
use crate::objects::store::KEPT_ENTRIES;

impl World {
    /// All records of all logs that a replica has.
    fn all(&self, seat: usize) -> BTreeMap<(&'static str, Offset), String> {
        let engine = self.seats[seat].replica.as_ref().unwrap().engine();
        let mut all = BTreeMap::new();
        for log in LOGS {
            let mut from = engine.bounds(log).map_or(0, |bounds| bounds.start_offset);
            while let Some(read) = engine.read(log, from, 1 << 20, &mut Budget::new(1 << 20, 0)) {
                let records = read.fetch().unwrap();
                assert!(!records.is_empty(), "replica {seat} has lost {log} {from}");
                for record in &records {
                    assert!(record.offset <= from, "{log} has a hole");
                    from = compaction::offset(&record) + 1;
                    all.insert((log, from - 1), String::from_utf8(record.bytes.to_vec()).unwrap());
                }
            }
            assert_eq!(from, engine.bounds(log).map_or(0, |bounds| bounds.high_watermark));
        }
        all
    }

    /// Whether everything is as was said.
    pub(crate) fn judge(&self) -> Result<(), String> {
        if let Some(contradiction) = &self.contradiction {
            return Err(contradiction.clone());
        }
        self.judge_transactions()?;
        self.check_topics()?;
        let truth = self.all(0);
        self.judge_compaction(&truth)?;
        for seat in 1..REPLICAS {
            if self.keys(0) != self.keys(seat) {
                return Err(format!("replicas 0 and {seat} have other logs"));
            }
            let other = self.all(seat);
            if let Some((place, _)) = truth.iter().find(|(place, it)| other.get(place) != Some(it))
            {
                let counts = (truth.len(), other.len());
                return Err(format!(
                    "replicas 0 and {seat} do not agree about {place:?}: {counts:?}"
                ));
            }
        }
        let newest: BTreeMap<_, _> =
            truth.iter().map(|((log, offset), it)| ((*log, key(it)), *offset)).collect();
        let of_all = self.acknowledged.iter().chain(&self.seen);
        for ((log, offset), message) in of_all {
            let may_be_cut = self.cut.get(log).is_some_and(|before| offset < before);
            let is_compacted = self.copies_end(log) > *offset
                && newest.get(&(*log, key(message))).is_some_and(|newest| newest > offset);
            if (may_be_cut || is_compacted) && !truth.contains_key(&(*log, *offset)) {
                continue;
            }
            if truth.get(&(*log, *offset)) != Some(message) {
                let message = &message[..message.len().min(20)];
                return Err(format!("{log} {offset} is not {message}"));
            }
        }
        let mut messages: Vec<_> = truth.values().collect();
        messages.sort_unstable();
        let all = messages.len();
        messages.dedup();
        if messages.len() < all {
            return Err("a message is there twice".into());
        }
        let (_, counted) = count(self.seats[0].replica.as_ref().unwrap().engine());
        if self.counted.last().is_some_and(|last| *last > counted) {
            return Err(format!("the counter is {counted}, and was {:?}", self.counted.last()));
        }
        if self.acknowledged.is_empty() {
            return Err("nothing was acknowledged".into());
        }
        Ok(())
    }

    /// Whether there is one record of each key before the end of copies.
    fn judge_compaction(
        &self,
        truth: &BTreeMap<(&'static str, Offset), String>,
    ) -> Result<(), String> {
        let mut keys = BTreeSet::new();
        for ((log, offset), message) in truth {
            if *offset < self.copies_end(log) && !keys.insert((log, key(message))) {
                return Err(format!("{log} has two copies of one key, the second one at {offset}"));
            }
        }
        Ok(())
    }

    /// The offset behind the copies that a log has.
    fn copies_end(&self, log: &str) -> Offset {
        let engine = self.seats[0].replica.as_ref().unwrap().engine();
        engine.copies(log).map_or(0, |copies| copies.end)
    }

    /// The keys of all logs that a replica has, each with that of its copies.
    fn keys(&self, seat: usize) -> BTreeMap<&str, Option<&str>> {
        let engine = self.seats[seat].replica.as_ref().unwrap().engine();
        engine.keys().map(|log| (log, engine.copies(log).map(|copies| copies.key))).collect()
    }

    /// The number of logs with copies, whether these count or not.
    pub(crate) fn copies(&self) -> usize {
        self.keys(0).keys().filter(|key| key.contains(COPIES)).count()
    }

    /// The numbers of the messages that a replica has of a log.
    pub(crate) fn messages(&self, seat: usize, log: &str) -> Vec<u64> {
        let all = self.all(seat).into_iter().filter(|((its, _), _)| *its == log);
        all.map(|(_, message)| message.split(':').next().unwrap().parse().unwrap()).collect()
    }

    /// The offset at which a message was acknowledged, if it was.
    pub(crate) fn acknowledged(&self, message: u64) -> Option<Offset> {
        let prefix = format!("{message}:");
        let mut all = self.acknowledged.iter();
        Some(all.find(|(_, its)| its.starts_with(&prefix))?.0.1)
    }

    /// How many data objects there are.
    pub(crate) fn data_objects(&self) -> usize {
        self.store.contents().objects.keys().filter_map(instance).count()
    }

    /// How many there ever were that had taken the place of others: no replica has their names.
    pub(crate) fn packed_objects(&self) -> usize {
        let contents = self.store.contents();
        let all = contents.objects.keys().chain(&contents.removed);
        all.filter_map(instance).filter(|instance| instance << 32 != 0).count()
    }

    /// The size of all objects beside the journal, in bytes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.store.contents().objects.values().map(|object| object.len() as u64).sum()
    }

    /// The size of the records that are left of all logs, in bytes.
    pub(crate) fn left_bytes(&self) -> u64 {
        let engine = self.seats[0].replica.as_ref().unwrap().engine();
        LOGS.iter().filter_map(|log| engine.bounds(log)).map(|bounds| bounds.size_bytes).sum()
    }

    pub(crate) fn segments(&self) -> usize {
        self.store.segments().len()
    }

    /// How many objects were removed that nobody needed.
    pub(crate) fn removed(&self) -> usize {
        self.store.contents().removed.len()
    }

    /// How often all entries were replaced by later ones.
    pub(crate) fn laps(&self) -> u64 {
        self.store.entries() / KEPT_ENTRIES
    }
}

/// The instance of a data object. None for other places.
fn instance(place: &StorePlace) -> Option<u64> {
    match place {
        StorePlace::Data { instance, .. } => Some(*instance),
        _ => None,
    }
}
