//! Compacted prefixes. [`Command::Compact`] replaces the beginning of a log with a compacted
//! prefix, which is itself a log. Reads below the main log's start offset are served from the
//! prefix.
//!
//! [`Command::Compact`]: crate::Command::Compact

use super::State;
use super::log::{Log, LogId};
use crate::command::{COMPACTED_PREFIX, Outcome};
use crate::offset::Offset;

/// The compacted prefix that is attached to a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompactedPrefix {
    /// The name of the log that holds the prefix.
    pub(crate) log_name: Box<str>,
    pub(crate) checkpoint: Box<[u8]>,
}

/// A compacted prefix, together with the log that holds its payloads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrefixLog<'a> {
    pub(crate) attached: &'a CompactedPrefix,
    pub(crate) slot: u32,
    pub(crate) log: &'a Log,
}

impl State {
    /// Returns the compacted prefix of the log with this id.
    pub(crate) fn compacted_prefix(&self, id: LogId) -> Option<PrefixLog<'_>> {
        let attached = self.compacted_prefixes.get(&id)?;
        let (slot, log) = self.logs.find(&attached.log_name)?;
        Some(PrefixLog { attached, slot, log })
    }

    /// Returns the first retained offset of a log, including its compacted prefix.
    pub(crate) fn start_offset(&self, log: &Log) -> Offset {
        self.compacted_prefix(log.id).map_or(log.start_offset(), |prefix| prefix.log.start_offset())
    }

    pub(super) fn attach_compacted_prefix(
        &mut self,
        log: &str,
        id: LogId,
        prefix: &str,
        end: Offset,
        checkpoint: &[u8],
    ) -> Outcome {
        let flushing_epoch = self.flushing_epoch();
        let Some(compacted) = self.logs.get(log).filter(|log| log.id == id) else {
            return Outcome::NotFound;
        };
        let start = self.start_offset(compacted);
        let is_complete = self.logs.get(prefix).is_some_and(|prefix| prefix.next_offset() == end);
        let is_needed =
            start < end && (compacted.start_offset()..=compacted.next_offset()).contains(&end);
        if !is_complete || !is_needed {
            return Outcome::NotFound;
        }

        let old = self.compacted_prefixes.get(&id).map(|old| old.log_name.clone());
        self.compacted_prefixes
            .insert(id, CompactedPrefix { log_name: prefix.into(), checkpoint: checkpoint.into() });
        self.logs.mark_attached(prefix);
        if let Some(old) = old.filter(|old| **old != *prefix) {
            self.delete_log(&old);
        }
        // Do not resurrect data that was truncated while the prefix was being built.
        if let Some(prefix) = self.logs.get_mut(prefix) {
            prefix.truncate_gap(start, flushing_epoch);
        }
        if let Some(log) = self.logs.get_mut(log) {
            log.truncate(end, flushing_epoch);
        }
        Outcome::Done
    }

    /// Deletes the payloads of a log before offset `before`. When recovery replays this command,
    /// the start offset may already be higher (see `check_compaction_allowed` in `disk.rs`), so no
    /// other effect may depend on the start offset.
    pub(super) fn truncate(&mut self, log_name: &str, before: Offset) -> Outcome {
        let flushing_epoch = self.flushing_epoch();
        let Some(id) = self.logs.get(log_name).map(|log| log.id) else { return Outcome::NotFound };
        let prefix = self
            .compacted_prefix(id)
            .map(|prefix| (prefix.attached.log_name.clone(), prefix.log.next_offset()));
        let target = match prefix {
            Some((prefix, end)) if before < end => self.logs.get_mut(&prefix),
            Some(_) => {
                self.delete_compacted_prefix(id);
                self.logs.get_mut(log_name)
            }
            None => self.logs.get_mut(log_name),
        };
        let Some(target) = target else { return Outcome::NotFound };
        target.truncate(before, flushing_epoch);
        let start = target.start_offset();
        self.truncate_aborted_index(log_name, before);
        Outcome::Truncated(start)
    }

    /// Deletes a log's compacted prefix, if it has one.
    pub(super) fn delete_compacted_prefix(&mut self, id: LogId) {
        let Some(prefix) = self.compacted_prefixes.get(&id).cloned() else { return };
        self.compacted_prefixes.remove(&id);
        self.delete_log(&prefix.log_name);
    }

    pub(crate) fn unattached_prefixes(&self) -> impl Iterator<Item = &str> {
        self.logs.unattached_prefix_names().filter(|log_name| !self.is_attached_prefix(log_name))
    }

    /// Returns whether `log_name` is a compacted prefix that is attached to a log.
    pub(crate) fn is_attached_prefix(&self, log_name: &str) -> bool {
        let log = log_name.split_once(COMPACTED_PREFIX).and_then(|(log, _)| self.logs.get(log));
        log.and_then(|log| self.compacted_prefixes.get(&log.id))
            .is_some_and(|prefix| *prefix.log_name == *log_name)
    }
}
