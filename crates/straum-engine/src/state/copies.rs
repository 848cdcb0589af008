//! Logs whose first part was replaced by copies, with [`Command::Compact`]. The copies are a log, too: reads before the
//! offset at which the log itself begins go there.
//!
//! [`Command::Compact`]: crate::Command::Compact

use super::State;
use super::log::{Log, LogId};
use crate::command::{COPIES, Outcome};
use crate::offset::Offset;

/// The copies that a log has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Copies {
    /// The key of the log that holds them.
    pub(crate) key: Box<str>,
    pub(crate) note: Box<[u8]>,
}

impl State {
    /// The copies of a log, with the slot and the log that hold them.
    pub(crate) fn copies(&self, id: LogId) -> Option<(&Copies, u32, &Log)> {
        let copies = self.copies.get(&id)?;
        let (slot, log) = self.logs.find(&copies.key)?;
        Some((copies, slot, log))
    }

    /// The first offset of a log that is left, in its copies or in itself.
    pub(crate) fn start_offset(&self, log: &Log) -> Offset {
        self.copies(log.id).map_or(log.start_offset(), |(_, _, copies)| copies.start_offset())
    }

    pub(super) fn compact(
        &mut self,
        log: &str,
        id: LogId,
        copies: &str,
        end: Offset,
        note: &[u8],
    ) -> Outcome {
        let written = self.written_epoch();
        let Some(compacted) = self.logs.get(log).filter(|log| log.id == id) else {
            return Outcome::Absent;
        };
        let start = self.start_offset(compacted);
        let are_whole = self.logs.get(copies).is_some_and(|copies| copies.next_offset() == end);
        let are_needed =
            start < end && (compacted.start_offset()..=compacted.next_offset()).contains(&end);
        if !are_whole || !are_needed {
            return Outcome::Absent;
        }
        let old = self.copies.get(&id).map(|old| old.key.clone());
        self.copies.insert(id, Copies { key: copies.into(), note: note.into() });
        if let Some(old) = old.filter(|old| **old != *copies) {
            self.drop_log(&old);
        }
        // What was removed while the copies were made does not come back.
        for (key, before) in [(copies, start), (log, end)] {
            if let Some(log) = self.logs.get_mut(key) {
                log.cut(before, written);
            }
        }
        Outcome::Done
    }

    /// Cuts off the records of a log before an offset. When a start repeats this, the log may begin later already (see
    /// `disk.rs::allow_compaction`), so nothing else may depend on where it begins.
    pub(super) fn cut(&mut self, key: &str, before: Offset) -> Outcome {
        let written = self.written_epoch();
        let Some(id) = self.logs.get(key).map(|log| log.id) else { return Outcome::Absent };
        let copies = self.copies(id).map(|(its, _, log)| (its.key.clone(), log.next_offset()));
        let cut = match copies {
            Some((copies, end)) if before < end => self.logs.get_mut(&copies),
            Some(_) => {
                self.drop_copies(id);
                self.logs.get_mut(key)
            }
            None => self.logs.get_mut(key),
        };
        let Some(cut) = cut else { return Outcome::Absent };
        cut.cut(before, written);
        let start = cut.start_offset();
        self.cut_index(key, before);
        Outcome::Cut(start)
    }

    /// Removes the copies of a log, if it has any.
    pub(super) fn drop_copies(&mut self, id: LogId) {
        let Some(copies) = self.copies.get(&id).cloned() else { return };
        self.copies.remove(&id);
        self.drop_log(&copies.key);
    }

    pub(crate) fn unattached_copies(&self) -> impl Iterator<Item = &str> {
        self.logs.copies().filter(|key| !self.are_needed(key))
    }

    /// Whether a key is that of copies that a log has.
    pub(super) fn are_needed(&self, key: &str) -> bool {
        let log = key.split_once(COPIES).and_then(|(log, _)| self.logs.get(log));
        log.and_then(|log| self.copies.get(&log.id)).is_some_and(|copies| *copies.key == *key)
    }
}
