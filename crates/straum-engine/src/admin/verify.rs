//! Finds the damage in a storage, and the offsets that it costs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem;
use std::ops::Range;

use super::replay::{Findings, INTERRUPTED};
use super::storage::Storage;
use super::view::{Extent, Source, View};
use super::walk::{Depth, Item, Selection};
use super::{Damage, LogName, Progress, RecordFormat, Report, Result, TopicNames, TransactionRole};
use crate::bytes::ByteReader;
use crate::chunk::frames::Payload;
use crate::command::{ABORTED_INDEX_SUFFIX, COMPACTED_PREFIX, Command};
use crate::objects::location::ObjectLocation;
use crate::offset::Offset;
use crate::state::State;
use crate::state::log::{Log, LogId};

/// The maximum number of times that a storage is read because its damage keeps changing.
pub(super) const MAX_ROUNDS: usize = 8;

/// The problem with a journal that has lost the entries which deleted some payloads.
const LACKS_PAYLOADS: &str = "lacks payloads that its state refers to";

/// The result of [`verify`], from which a repair can proceed.
#[derive(Debug)]
pub struct Assessment {
    pub(super) view: View,
    pub(super) format: RecordFormat,
    pub(super) findings: Findings,
    /// The data objects that are corrupt or missing.
    pub(super) corrupt_objects: BTreeSet<ObjectLocation>,
    /// The indexed aborts of the logs with losses, by slot and the offset of the control record.
    pub(super) aborts: BTreeMap<(u32, Offset), IndexedAbort>,
    /// The logs whose compaction a repair completes, each with the end of its compacted prefix.
    compactions: BTreeMap<String, Offset>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedAbort {
    pub(super) producer: u64,
    first_offset: Offset,
}

/// Reads everything that a broker could need from a storage, and verifies its checksums. Writes
/// nothing, and may run while brokers use the storage.
///
/// # Errors
/// Fails if the storage is inaccessible, has no journal, has another format version, or changes
/// faster than it can be read. Damage is not an error.
pub fn verify(
    storage: &Storage,
    format: &RecordFormat,
    progress: Progress<'_>,
) -> Result<Assessment> {
    let (mut intact, mut previous) = (HashSet::new(), Findings::default());
    let mut assess = |extent| {
        let view = View::open(storage, format, extent)?;
        let (findings, corrupt_objects, aborts, compactions) = Default::default();
        let mut assessment = Assessment {
            view,
            format: format.clone(),
            findings,
            corrupt_objects,
            aborts,
            compactions,
        };
        assessment.scan(&mut intact, progress).map(|()| assessment)
    };
    // A running broker deletes files and appends to the journal, which can look like damage once.
    for round in 1.. {
        let mut assessment = assess(Extent::Complete)?;
        let Findings { damage, holes, .. } = &assessment.findings;
        let is_lasting = damage.iter().any(|damage| previous.damage.contains(damage));
        if round == MAX_ROUNDS && !damage.is_empty() && !is_lasting {
            return Err(super::AdminError::InUse);
        }
        let is_stable = *damage == previous.damage && *holes == previous.holes;
        if damage.is_empty() || is_stable || round == MAX_ROUNDS {
            if damage.iter().any(|damage| damage.problem == LACKS_PAYLOADS) {
                drop(assessment);
                assessment = assess(Extent::Truncated)?;
            }
            assessment.rebuild_from_journal(&mut intact)?;
            if assessment.may_lack_entries() {
                assessment.reconcile_truncations();
                assessment.attach_better_prefixes()?;
            }
            assessment.give_up_undecided_transactions()?;
            return Ok(assessment);
        }
        previous = assessment.findings;
    }
    unreachable!("the last round returns")
}

pub(super) fn retained_bytes(state: &State) -> u64 {
    state.logs.iter().map(|(_, log)| log.size_bytes()).sum()
}

impl Assessment {
    /// Returns the findings, in the terms of topics and partitions.
    pub fn report(&self) -> Report {
        let (state, findings) = (&self.view.state, &self.findings);
        let topics = TopicNames::new(state);
        let mut losses = Vec::new();
        for (name, log) in state.logs.iter() {
            let Some(holes) = findings.holes.get(&log.id) else { continue };
            let is_internal = name.ends_with(ABORTED_INDEX_SUFFIX)
                || name.contains(COMPACTED_PREFIX) && !state.is_attached_prefix(name);
            let retained = holes.iter().map(|hole| hole.start.max(log.start_offset())..hole.end);
            let name = LogName { hidden: None, ..topics.name_log(name) };
            losses.extend(
                retained
                    .filter(|hole| !is_internal && !hole.is_empty())
                    .map(|hole| (name.clone(), hole)),
            );
        }
        losses.sort_by(|(a, first), (b, second)| (a, first.start).cmp(&(b, second.start)));
        let compactions = self.compactions.iter().map(|(log, end)| (topics.name_log(log), 0..*end));
        Report {
            damage: findings.damage.clone(),
            losses,
            compactions: compactions.collect(),
            lost_entries: findings.lost_entries.clone(),
            has_unknown_losses: findings.has_unknown_losses,
            may_have_forked: findings.may_have_forked,
            may_lack_compacted_records: findings.may_lack_compacted_records,
            doubtful_deletions: findings.doubtful_deletions.iter().cloned().collect(),
            recovered_topics: findings.recovered_topics.clone(),
            size_bytes: retained_bytes(state),
        }
    }

    /// Returns whether any register name starts with `prefix`.
    pub fn has_register(&self, prefix: &str) -> bool {
        let mut registers = self.view.state.registers.iter_from(prefix.into());
        registers.next().is_some_and(|(name, _)| name.starts_with(prefix))
    }

    /// Reads all parts, and finds the retained offsets without a payload. Of the segments named in
    /// `intact`, it reads only the rows.
    fn scan(&mut self, intact: &mut HashSet<String>, progress: Progress<'_>) -> Result<()> {
        let Self { view, findings, corrupt_objects, .. } = self;
        *findings = view.findings.clone();
        let (selection, total_bytes) = (view.select_all(), retained_bytes(&view.state));
        // The offsets of each log that are not accounted for yet.
        let (mut remaining, mut read_bytes) = (selection.clone(), 0);
        // The rows of a segment that is ahead of the state do not tell which payloads it has kept.
        let (mut corrupt, mut ahead) = (BTreeSet::new(), BTreeSet::new());
        let is_intact = |index: usize| {
            view.parts[index].segment().is_some_and(|sorted| intact.contains(&sorted.name()))
        };
        let groups = view.groups(0).into_iter().flat_map(|group| {
            let indexes: Vec<_> = group.collect();
            let runs = indexes.chunk_by(|a, b| is_intact(*a) == is_intact(*b));
            runs.map(|run| (run[0]..run[0] + run.len(), is_intact(run[0]))).collect::<Vec<_>>()
        });
        let (groups, prefetch): (Vec<_>, _) = (groups.collect(), view.prefetcher());
        for (number, (group, is_intact)) in groups.iter().enumerate() {
            let upcoming =
                &groups[if number == 0 { 0 } else { number + 1 }..groups.len().min(number + 2)];
            upcoming
                .iter()
                .filter(|(_, is_intact)| !is_intact)
                .for_each(|(group, _)| prefetch(group.clone()));
            let depth = if *is_intact { Depth::Rows } else { Depth::Everything };
            view.walk(group.clone(), &selection, depth, &mut |index, item| {
                let (slot, present) = match item {
                    Item::Chunk(slot, chunk) => {
                        read_bytes += u64::from(chunk.counts().bytes);
                        progress(read_bytes, total_bytes);
                        (slot, chunk.first_offset()..chunk.next_offset())
                    }
                    Item::Row(slot, first, summary) if *is_intact => {
                        (slot, first..summary.next_offset)
                    }
                    Item::Row(slot, _, summary) => {
                        ahead.extend(
                            (summary.start_offset > selection[&slot].start).then_some(index),
                        );
                        (slot, summary.next_offset..summary.next_offset)
                    }
                    Item::Damage(damage, object) => {
                        findings.add_damage(damage);
                        corrupt_objects.extend(object);
                        corrupt.insert(index);
                        return Ok(());
                    }
                };
                if let (Some(remaining), Some((_, log))) =
                    (remaining.get_mut(&slot), view.state.logs.get_by_slot(slot))
                {
                    findings.add_hole(log.id, remaining.start..present.start.min(remaining.end));
                    remaining.start = remaining.start.max(present.end);
                }
                Ok(())
            })?;
        }
        drop(prefetch);
        if findings.damage.is_empty() && findings.has_losses() {
            findings.add_damage(Damage::new("the journal", LACKS_PAYLOADS));
        }
        for (index, part) in view.parts.iter_mut().enumerate() {
            part.is_corrupt |= corrupt.contains(&index);
            let is_known = !part.is_corrupt && !ahead.contains(&index);
            intact.extend(part.segment().filter(|_| is_known).map(|sorted| sorted.name()));
        }
        Ok(())
    }

    fn lost_offsets(&self) -> u64 {
        self.findings.holes.values().flatten().map(|hole| hole.end - hole.start).sum()
    }

    /// Replaces each corrupt segment whose entries the journal still has, if that saves anything.
    fn rebuild_from_journal(&mut self, intact: &mut HashSet<String>) -> Result<()> {
        let mut has_replaced = false;
        for index in 0..self.view.parts.len() - 1 {
            let (part, lost_offsets) = (&self.view.parts[index], self.lost_offsets());
            if lost_offsets == 0 || !part.is_corrupt {
                continue;
            }
            let Some(state) = self.view.rebuild(&self.format, &part.positions)? else { continue };
            let rebuilt = Source::Rebuilt(Box::new(state));
            let source = mem::replace(&mut self.view.parts[index].source, rebuilt);
            let before = self.findings.clone();
            self.scan(intact, &|_, _| ())?;
            if self.lost_offsets() < lost_offsets {
                (self.findings.damage, has_replaced) = (before.damage, true);
            } else {
                // A copy's entries hold no payloads. Others can refer to data objects that were
                // deleted after they were packed.
                (self.findings, self.view.parts[index].source) = (before, source);
            }
        }
        if has_replaced {
            // The entries also have the transactions that an earlier repair gave up.
            self.findings.undecided_logs.extend(self.view.state.logs.iter().map(|(_, log)| log.id));
        }
        Ok(())
    }

    fn may_lack_entries(&self) -> bool {
        let Findings { damage, lost_entries, has_unknown_losses, .. } = &self.findings;
        // The anchor of an interrupted repair hides that the entries before it had no proper end.
        let is_interrupted = damage.iter().any(|damage| damage.problem == INTERRUPTED);
        !lost_entries.is_empty() || *has_unknown_losses || is_interrupted
    }

    /// A lost truncation or compaction may have left its mark on only some of a partition's logs:
    /// through a later entry, or through a segment that was written meanwhile.
    fn reconcile_truncations(&mut self) {
        // What an interrupted repair has put in place of a segment does not show why it was needed.
        let has_uncommitted_segment = matches!(self.view.storage, Storage::Bucket(_))
            && self.view.parts.iter().any(|part| {
                let is_listed = part.data_objects.is_some();
                !is_listed && part.segment().is_some_and(|sorted| sorted.trailer.is_incomplete)
            });
        // As after the rollback of a copy. All logs then reflect the same truncations.
        let is_intact_snapshot =
            !(self.view.has_commands || self.view.is_degraded || self.findings.has_losses());
        let (state, mut truncations) = (&mut self.view.state, Vec::new());
        for (name, log) in state.logs.iter() {
            let index = state.logs.get(&format!("{name}{ABORTED_INDEX_SUFFIX}"));
            if has_uncommitted_segment
                || !is_intact_snapshot && index.is_some_and(|index| index.start_offset() > 0)
            {
                self.findings.undecided_logs.insert(log.id);
            }
            let prefix = state.compacted_prefix(log.id);
            if prefix.is_some_and(|prefix| prefix.log.next_offset() < log.start_offset()) {
                truncations.push((name.to_owned(), log.start_offset()));
            }
        }
        for (log, before) in truncations {
            state.amend_frozen(&Command::Truncate { log: &log, before });
        }
    }

    /// Attaches the compacted prefixes that have lost less than what they would replace. If the
    /// command that attached one is lost, the payloads that it replaced may be gone already.
    fn attach_better_prefixes(&mut self) -> Result<()> {
        let (view, holes) = (&mut self.view, &self.findings.holes);
        let lost_before = |log: &Log, end: Offset| -> u64 {
            let holes = holes.get(&log.id).into_iter().flatten();
            holes
                .map(|hole| hole.end.min(end).saturating_sub(hole.start.max(log.start_offset())))
                .sum()
        };
        for prefix in &view.state.unattached_prefixes().map(str::to_owned).collect::<Vec<_>>() {
            let Some((name, _)) = prefix.split_once(COMPACTED_PREFIX) else { continue };
            let state = &view.state;
            let Some(((slot, log), new)) = state.logs.find(name).zip(state.logs.get(prefix)) else {
                continue;
            };
            let (id, end) = (log.id, new.next_offset());
            let old = state.compacted_prefix(id).map_or(0, |old| lost_before(old.log, end));
            if lost_before(new, end) >= old + lost_before(log, end) {
                continue;
            }
            // The prefix of an unfinished pass can end anywhere.
            let mut splits_payload = false;
            let is_retained = (log.start_offset()..log.next_offset()).contains(&end);
            let selection = is_retained.then_some((slot, end..end + 1)).into_iter().collect();
            for_each_payload(view, &self.findings, &selection, |_, payload| {
                splits_payload |= payload.offset < end;
            })?;
            if !splits_payload {
                let command = Command::Compact { log: name, id, prefix, end, checkpoint: b"" };
                view.state.amend_frozen(&command);
                self.compactions.insert(name.into(), end);
            }
        }
        Ok(())
    }

    /// Gives up the transactional payloads whose outcome is no longer recorded. A `read_committed`
    /// consumer would otherwise take them for committed.
    fn give_up_undecided_transactions(&mut self) -> Result<()> {
        let Self { view, findings, aborts, format, .. } = self;
        let (mut indexes, mut owners, mut undecided) =
            (Selection::new(), BTreeMap::new(), Selection::new());
        for (slot, name, log) in view.state.logs.iter_slots() {
            let index = view.state.logs.find(&format!("{name}{ABORTED_INDEX_SUFFIX}"));
            let is_hidden = name.ends_with(ABORTED_INDEX_SUFFIX) || name.contains(COMPACTED_PREFIX);
            if !is_hidden && findings.undecided_logs.contains(&log.id)
                || index.is_some_and(|(_, index)| findings.holes.contains_key(&index.id))
            {
                undecided.insert(slot, log.start_offset()..log.next_offset());
            }
            if let Some((index_slot, index)) = index
                && (undecided.contains_key(&slot) || findings.holes.contains_key(&log.id))
            {
                indexes.insert(index_slot, index.start_offset()..index.next_offset());
                owners.insert(index_slot, slot);
            }
        }
        for_each_payload(view, findings, &indexes, |slot, entry| {
            let mut reader = ByteReader(entry.bytes);
            if let (Some(producer), Some(first_offset)) = (reader.varint(), reader.varint()) {
                // An entry's timestamp field holds the offset of the control record.
                aborts.insert(
                    (owners[&slot], entry.time_ms),
                    IndexedAbort { producer, first_offset },
                );
            }
        })?;

        let mut scans = BTreeMap::new();
        for_each_payload(view, findings, &undecided, |slot, payload| {
            let Some((_, log)) = view.state.logs.get_by_slot(slot) else { return };
            let scan = scans.entry(slot).or_insert_with(|| TransactionScan::new(log.id));
            let offsets = payload.offset..payload.offset + u64::from(payload.count);
            // An earlier repair may have replaced a control record.
            if payload.bytes == format.placeholder
                || findings.overlaps_hole(log.id, &(scan.next..offsets.end))
            {
                scan.undecided.extend(mem::take(&mut scan.open));
            }
            scan.next = offsets.end;
            match (format.transaction_role)(payload.bytes) {
                None => {}
                Some((producer, TransactionRole::Data)) => {
                    scan.open.entry(producer).or_default().push(offsets);
                }
                Some((producer, TransactionRole::Commit)) => _ = scan.open.remove(&producer),
                Some((producer, TransactionRole::Abort)) => {
                    let mut data = scan.open.remove(&producer).unwrap_or_default();
                    let abort = aborts.get(&(slot, payload.offset));
                    data.retain(|offsets| {
                        abort.is_none_or(|abort| offsets.start < abort.first_offset)
                    });
                    scan.undecided.push((producer, data));
                }
            }
        })?;
        let transactions = view.state.transactions.range(..);
        let open: BTreeMap<_, _> =
            transactions.map(|(_, open)| (open.producer.id, &open.logs)).collect();
        for (slot, scan) in scans {
            for (producer, data) in scan.undecided.into_iter().chain(scan.open) {
                let open_from = open.get(&producer).and_then(|logs| logs.get(&slot));
                for offsets in data {
                    if open_from.is_none_or(|written| offsets.start < written.first_offset) {
                        findings.add_hole(scan.log, offsets);
                    }
                }
            }
        }
        Ok(())
    }
}

/// The transactions of one log, as far as its payloads have been read.
struct TransactionScan {
    log: LogId,
    next: Offset,
    /// The offsets of each producer's payloads since its last control record.
    open: BTreeMap<u64, Vec<Range<Offset>>>,
    /// The payloads whose control record or index entry may be lost, with their producer.
    undecided: Vec<(u64, Vec<Range<Offset>>)>,
}

impl TransactionScan {
    fn new(log: LogId) -> Self {
        Self { log, next: 0, open: BTreeMap::new(), undecided: Vec::new() }
    }
}

/// Visits exactly those payloads of the selected logs that are not lost, each with the slot of its
/// log.
fn for_each_payload(
    view: &View,
    findings: &Findings,
    selection: &Selection,
    mut visit: impl FnMut(u32, Payload<'_>),
) -> Result<()> {
    if selection.is_empty() {
        return Ok(());
    }
    let mut remaining = selection.clone();
    let log_id = |slot| view.state.logs.get_by_slot(slot).map_or(0, |(_, log)| log.id);
    for group in view.groups(0) {
        view.walk(group, selection, Depth::Payloads, &mut |_, item| {
            let Item::Chunk(slot, chunk) = item else { return Ok(()) };
            let (id, next) = (log_id(slot), &mut remaining.entry(slot).or_default().start);
            findings.check_lost(id, *next..chunk.first_offset())?;
            *next = chunk.next_offset().max(*next);
            for payload in chunk.payloads(&chunk.start_cursor(), &chunk.end_cursor()) {
                let offsets = payload.offset..payload.offset + u64::from(payload.count);
                if !findings.overlaps_hole(id, &offsets) {
                    visit(slot, payload);
                }
            }
            Ok(())
        })?;
    }
    remaining.into_iter().try_for_each(|(slot, offsets)| findings.check_lost(log_id(slot), offsets))
}
