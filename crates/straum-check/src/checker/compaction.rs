//! Checks compacted logs: `lost-latest-record`, `resurrected-record`.

use std::collections::{BTreeMap, HashMap};

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message};
use super::log::ObservedLog;
use crate::history::{Action, DELETE_RETENTION, History, KeyId, Message, Offset, Outcome};
use crate::time::Nanos;

/// Time allowed for a compaction to finish and become visible on all brokers. Faults extend it.
const COMPACTION_GRACE: Nanos = DELETE_RETENTION / 2;

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let compacted = (0..).zip(logs).filter(|(_, log)| log.is_compacted);
    let mut checkers: HashMap<KeyId, CompactionChecker<'_, 'h>> =
        compacted.map(|(key, log)| (key, CompactionChecker::new(history, key, log))).collect();
    let mut polls: Vec<_> = history.operations.iter().enumerate().collect();
    polls.retain(|(_, operation)| operation.outcome == Outcome::Ok);
    polls.sort_by_key(|(_, operation)| operation.completed_ns);
    for (poll, operation) in polls {
        let Action::Poll { from, messages } = &operation.action else { continue };
        for (key, messages) in messages {
            let requested = from.iter().find(|(log_key, _)| log_key == key);
            if let (Some(checker), Some((_, requested))) = (checkers.get_mut(key), requested) {
                checker.check_poll(poll, *requested, messages, findings);
            }
        }
    }
}

/// Checks the polls of one compacted log, in completion order.
struct CompactionChecker<'a, 'h> {
    history: &'h History,
    key: KeyId,
    log: &'a ObservedLog<'h>,
    /// For each placement, the first poll that skipped it.
    skipped_by: Vec<Option<usize>>,
    /// For each record key, maps an offset to the invocation time of the latest poll that returned
    /// a record at or below it. Times increase with offsets.
    last_reads: HashMap<u32, BTreeMap<Offset, Nanos>>,
}

impl<'a, 'h> CompactionChecker<'a, 'h> {
    fn new(history: &'h History, key: KeyId, log: &'a ObservedLog<'h>) -> Self {
        let skipped_by = vec![None; log.placements.len()];
        Self { history, key, log, skipped_by, last_reads: HashMap::new() }
    }

    /// Checks every message that the poll returned or skipped.
    fn check_poll(
        &mut self,
        poll: usize,
        requested: Offset,
        messages: &[(Offset, Message)],
        findings: &mut AnomalyCollector<'h>,
    ) {
        let Some((last, _)) = messages.last() else { return };
        if !messages.is_sorted_by_key(|(offset, _)| *offset) {
            return; // reported separately as `int-nonmonotonic-poll`
        }
        let mut returned = messages.iter().map(|(offset, _)| *offset).peekable();
        let first = self.log.placements.partition_point(|placement| placement.offset < requested);
        for index in first..self.log.placements.len() {
            let offset = self.log.placements[index].offset;
            if offset > *last {
                break;
            }
            while returned.next_if(|returned| *returned < offset).is_some() {}
            if returned.peek() == Some(&offset) {
                self.check_returned_message(poll, index, findings);
            } else {
                self.check_skipped_message(poll, index, findings);
            }
        }
    }

    fn check_returned_message(
        &mut self,
        poll: usize,
        index: usize,
        findings: &mut AnomalyCollector<'h>,
    ) {
        let placement = &self.log.placements[index];
        let message = &self.log.messages[placement.message];
        let invoked_ns = self.history.operations[poll].invoked_ns;
        if let Some(record) = message.record {
            // This read replaces the reads at higher offsets that are no later, so that times keep
            // increasing with offsets.
            let reads = self.last_reads.entry(record.key).or_default();
            let last_read = reads.range(..=placement.offset).next_back();
            if last_read.is_none_or(|(_, last)| *last < invoked_ns) {
                let later = reads.split_off(&placement.offset);
                reads.extend(later.into_iter().filter(|(_, last)| *last > invoked_ns));
                reads.insert(placement.offset, invoked_ns);
            }
        }

        let Some(skipping_poll) = self.skipped_by[index] else { return };
        let removed_ns = self.history.operations[skipping_poll].completed_ns;
        let visible_everywhere_ns = removed_ns + COMPACTION_GRACE;
        if invoked_ns <= visible_everywhere_ns
            || invoked_ns <= visible_everywhere_ns + self.fault_duration(removed_ns, invoked_ns)
        {
            return;
        }
        findings.add(AnomalyKind::ResurrectedRecord, Some(self.key), &[skipping_poll, poll], || {
            let labels = HistoryLabels(self.history);
            format!(
                "{}: a poll returned {} at offset {} ({}), but an earlier poll showed that it had \
                 been compacted away ({})",
                labels.format_key(self.key),
                format_message(message.content),
                placement.offset,
                labels.format_operation(poll),
                labels.format_operation(skipping_poll)
            )
        });
    }

    fn check_skipped_message(
        &mut self,
        poll: usize,
        index: usize,
        findings: &mut AnomalyCollector<'h>,
    ) {
        self.skipped_by[index].get_or_insert(poll);
        let placement = &self.log.placements[index];
        let message = &self.log.messages[placement.message];
        let completed_ns = self.history.operations[poll].completed_ns;
        let Some(record) = message.record else { return };
        let is_superseded =
            message.superseded_ns.is_some_and(|superseded_ns| superseded_ns <= completed_ns);
        let has_expired =
            || record.tombstone && completed_ns >= self.tombstone_retained_until(index);
        if is_superseded || has_expired() {
            return;
        }

        let record_kind = if record.tombstone { "tombstone" } else { "value" };
        findings.add(
            AnomalyKind::LostLatestRecord,
            Some(self.key),
            &[placement.observed_by, poll],
            || {
                let labels = HistoryLabels(self.history);
                format!(
                    "{}: the latest {record_kind} for record key {} is missing: {} at offset {}, \
                     {}, was skipped by a poll ({})",
                    labels.format_key(self.key),
                    record.key,
                    format_message(message.content),
                    placement.offset,
                    labels.format_observation(placement.observed_by),
                    labels.format_operation(poll)
                )
            },
        );
    }

    /// Returns the time until which a tombstone must be retained. It cannot have been compacted
    /// before it was sent, or before an older record with its key was last read.
    fn tombstone_retained_until(&self, index: usize) -> Nanos {
        let placement = &self.log.placements[index];
        let message = &self.log.messages[placement.message];
        let sent_ns = message.send.map_or(0, |send| self.history.operations[send].invoked_ns);
        let read = message.record.and_then(|record| self.last_reads.get(&record.key));
        let older = read.and_then(|read| read.range(..placement.offset).next_back());
        let since = older.map_or(sent_ns, |(_, read)| sent_ns.max(*read));
        let faults = self.fault_duration(since.saturating_sub(DELETE_RETENTION), since);
        since + (DELETE_RETENTION - COMPACTION_GRACE).saturating_sub(faults)
    }

    /// Returns the total time in this interval during which faults may have delayed compaction.
    fn fault_duration(&self, from: Nanos, until: Nanos) -> Nanos {
        let faults = self.history.faults.iter().filter(|fault| fault.group.is_none());
        let overlaps = faults.map(|fault| {
            let end = fault.until_ns.unwrap_or(Nanos::MAX).min(until);
            end.saturating_sub(fault.from_ns.max(from))
        });
        overlaps.sum()
    }
}
