//! Applies the surviving entries of a journal to a state.
//!
//! Once an entry is lost, later commands may have other outcomes than they had originally. Each
//! entry is therefore checked against the effects that its successor recorded. If a log did not
//! grow exactly as recorded, the entry's payloads in it are discarded, and placeholders take the recorded
//! offsets. A payload thus keeps its offset or is reported as lost, but never moves.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use super::entries::{JournalItem, is_anchor};
use super::{AdminError, Damage, RecordFormat, Result};
use crate::chunk::PayloadLocation;
use crate::command::encoding::SEQUENCE_MODULUS;
use crate::command::partition_log::{owning_partition, partition_log, split_partition_log};
use crate::command::share::{ShareAction, ShareCommand};
use crate::command::write_batch::{Condition, DecodedWriteBatch};
use crate::command::{
    ABORTED_INDEX_SUFFIX, Append, COMPACTED_PREFIX, Command, Outcome, PayloadRef, ProducerEpoch,
    ProducerSequence, RegisterVersion, TOPIC_PREFIX,
};
use crate::offset::{Offset, Position};
use crate::predecessor::{EntryEffects, JournalEnd, LogEnd, log_name_crc};
use crate::replica::format::Entry;
use crate::state::State;
use crate::state::committed_offsets::{StoredOffset, split_offset_key};
use crate::state::compacted_prefix::CompactedPrefix;
use crate::state::log::{Log, LogId};
use crate::state::producers::{ProducerKey, ProducerState};

/// The problem with an anchor or a segment that no snapshot follows.
pub(super) const INTERRUPTED: &str = "was left by an interrupted copy or repair";
/// The problem with a file or an entry that does not continue the others.
pub(super) const FORKED: &str = "belongs to a different history";

/// The predecessor checksum of a repair's first anchor if the losses are unknown. That anchor hides
/// the evidence from the next run, in case this one is interrupted.
pub(super) const OPEN_END_CHECKSUM: u32 = u32::MAX - 1;
/// The predecessor checksum of the anchor between the two snapshots that complete a copy or a
/// repair. It shows that the run has completed, even if both are lost.
pub(super) const COMPLETED_RUN_CHECKSUM: u32 = u32::MAX - 2;

/// The maximum number of offsets that one placeholder occupies.
const MAX_PLACEHOLDER_OFFSETS: u32 = 1 << 31;

/// What is known to be wrong with a journal.
#[derive(Clone, Debug, Default)]
pub(super) struct Findings {
    pub(super) damage: Vec<Damage>,
    /// The offsets whose payloads are lost. The ranges of a log are sorted and disjoint.
    pub(super) holes: BTreeMap<LogId, Vec<Range<Offset>>>,
    /// The logs that may hold payloads of transactions whose outcome is not recorded.
    pub(super) undecided_logs: BTreeSet<LogId>,
    pub(super) lost_entries: Vec<Range<Position>>,
    pub(super) has_unknown_losses: bool,
    pub(super) may_have_forked: bool,
    pub(super) may_lack_compacted_records: bool,
    pub(super) doubtful_deletions: BTreeSet<String>,
    pub(super) recovered_topics: Vec<String>,
    /// The positions whose objects are corrupt or belong to another history.
    pub(super) unusable_entries: Vec<Position>,
}

impl Findings {
    /// Adds damage, unless its file is already reported.
    pub(super) fn add_damage(&mut self, damage: Damage) {
        if !self.damage.iter().rev().any(|known| known.file == damage.file) {
            self.damage.push(damage);
        }
    }

    pub(super) fn add_hole(&mut self, log: LogId, mut hole: Range<Offset>) {
        if hole.is_empty() {
            return;
        }
        let holes = self.holes.entry(log).or_default();
        let first = holes.partition_point(|other| other.end < hole.start);
        let end = holes.partition_point(|other| other.start <= hole.end);
        if first < end {
            hole = hole.start.min(holes[first].start)..hole.end.max(holes[end - 1].end);
        }
        holes.splice(first..end, [hole]);
    }

    /// Returns whether any of the offsets is lost.
    pub(super) fn overlaps_hole(&self, log: LogId, offsets: &Range<Offset>) -> bool {
        let holes = self.holes.get(&log).map_or(&[][..], Vec::as_slice);
        let after = holes.get(holes.partition_point(|hole| hole.end <= offsets.start));
        !offsets.is_empty() && after.is_some_and(|hole| hole.start < offsets.end)
    }

    /// Checks that offsets which a read has skipped are known to be lost.
    pub(super) fn check_lost(&self, log: LogId, offsets: Range<Offset>) -> Result<()> {
        let holes = self.holes.get(&log).map_or(&[][..], Vec::as_slice);
        let hole = holes.get(holes.partition_point(|hole| hole.end < offsets.end));
        let is_lost = offsets.is_empty() || hole.is_some_and(|hole| hole.start <= offsets.start);
        is_lost.then_some(()).ok_or(AdminError::Unstable)
    }

    pub(super) fn has_losses(&self) -> bool {
        !self.holes.is_empty() || !self.lost_entries.is_empty() || self.has_unknown_losses
    }
}

impl RecordFormat {
    /// Returns the payload that stands in for lost payloads of a log.
    pub(super) fn placeholder_for(&self, log: &str) -> &[u8] {
        if log.ends_with(ABORTED_INDEX_SUFFIX) { &[] } else { &self.placeholder }
    }
}

/// Splits a range of offsets into the offset counts of its placeholders.
pub(super) fn placeholder_counts(offsets: Range<Offset>) -> impl Iterator<Item = u32> {
    let end = offsets.end;
    offsets.step_by(MAX_PLACEHOLDER_OFFSETS as usize).map(move |start| {
        u32::try_from(end - start).unwrap_or(u32::MAX).min(MAX_PLACEHOLDER_OFFSETS)
    })
}

fn deletes_records(command: &Command<'_>) -> bool {
    matches!(
        command,
        Command::Truncate { .. } | Command::Compact { .. } | Command::DeleteTopic { .. }
    )
}

/// The end of a transaction after a lost entry. It may have been rejected originally, so it counts
/// only if the next entry confirms its control records.
struct DoubtfulEnd {
    /// Whether the transaction is in [`Replay::interrupted`].
    is_interrupted: bool,
    logs: Vec<LogId>,
    /// The committed offsets that its staged ones replace, by key.
    replaced_offsets: Vec<(Box<[u8]>, Option<StoredOffset>)>,
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Replay<'a> {
    format: &'a RecordFormat,
    pub(super) state: State,
    pub(super) findings: Findings,
    pub(super) end: JournalEnd,
    /// Whether `end.checksum` is known.
    pub(super) has_checksum: bool,
    /// Whether `state.last_version` is known, rather than a lower bound.
    pub(super) has_last_version: bool,
    /// Whether the snapshot tells which id the next log got.
    pub(super) has_log_ids: bool,
    /// The position that the journal is known to have reached.
    pub(super) reached: Position,
    /// The first position whose entry was lost.
    pub(super) first_gap: Option<Position>,
    /// The position of the first anchor that breaks the chain.
    pub(super) first_fork: Option<Position>,
    /// The position of the last anchor with the [`COMPLETED_RUN_CHECKSUM`]. A snapshot ended there.
    pub(super) completed_run: Option<Position>,
    /// The position of the last entry with a `Compact` command, or an earlier one after a gap.
    pub(super) last_compaction: Option<Position>,
    /// Whether an entry other than an anchor was found.
    pub(super) has_commands: bool,
    /// Whether the state may differ from the one that the entries were first applied to.
    pub(super) is_degraded: bool,
    /// Whether the remaining entries belong to another history.
    is_forked: bool,
    /// Whether a command of the last entry was rejected, other than as a duplicate.
    has_rejection: bool,
    /// Whether the last entry has a command whose appends depend on the state.
    has_conditional_append: bool,
    /// The register versions that lost entries assigned, or that the replay has assigned differently.
    lost_versions: Vec<Range<RegisterVersion>>,
    /// The registers deleted since the first lost entry, each with the latest version at that time.
    deleted_registers: HashMap<Box<str>, RegisterVersion>,
    /// The latest register version before the last entry, until that is settled.
    version_before_entry: Option<RegisterVersion>,
    /// The latest register version before the last lost entry.
    stale_version: RegisterVersion,
    /// The transactions that a lost entry may have ended or fenced, with their producer and number:
    /// those that were open then, those whose first payload in a log has been discarded, and those
    /// whose end the replay has rejected.
    interrupted: BTreeMap<Box<str>, (ProducerEpoch, u64)>,
    /// The transactions that the last entry has ended, if the state is degraded.
    doubtful_ends: Vec<DoubtfulEnd>,
    /// The log names that existed or were possible when this was built, by checksum. `None` stands
    /// for several names.
    names: HashMap<u32, Option<String>>,
    /// The recorded next offsets of logs whose name is unknown, by name checksum.
    unnamed_ends: HashMap<u32, Offset>,
    /// The logs whose start offset may be the effect of a compaction that is yet to be replayed,
    /// each with the offset before which it is known to be truncated.
    doubtful_starts: HashMap<String, Offset>,
}

impl<'a> Replay<'a> {
    /// Starts from the state after the entries before `end`.
    pub(super) fn new(format: &'a RecordFormat, state: State, end: JournalEnd) -> Self {
        Self {
            format,
            state,
            findings: Findings::default(),
            end,
            has_checksum: end.position > 0,
            has_last_version: true,
            has_log_ids: true,
            reached: end.position,
            first_gap: None,
            first_fork: None,
            completed_run: None,
            last_compaction: None,
            has_commands: false,
            is_degraded: false,
            is_forked: false,
            has_rejection: false,
            has_conditional_append: false,
            lost_versions: Vec::new(),
            deleted_registers: HashMap::new(),
            version_before_entry: None,
            stale_version: 0,
            interrupted: BTreeMap::new(),
            doubtful_ends: Vec::new(),
            names: HashMap::new(),
            unnamed_ends: HashMap::new(),
            doubtful_starts: HashMap::new(),
        }
    }

    /// Reports damage after which the extent of the journal is unknown.
    pub(super) fn lose_end(&mut self, damage: Damage) {
        self.handle(JournalItem::Damage(damage));
        self.handle(JournalItem::OpenEnd);
    }

    /// Declares that the state lacks the effects of some entries.
    pub(super) fn degrade(&mut self) {
        (self.is_degraded, self.stale_version) = (true, self.state.last_version);
        self.interrupt_transactions();
    }

    /// Declares that the start offsets of the logs may be from a later time than the rest of the
    /// state, like those in a rewritten segment.
    pub(super) fn doubt_start_offsets(&mut self) {
        for (name, log) in self.state.logs.iter() {
            let has_prefix = self.state.compacted_prefix(log.id).is_some();
            if split_partition_log(name).is_some() && log.start_offset() > 0 && !has_prefix {
                self.doubtful_starts.insert(name.to_owned(), 0);
            }
        }
    }

    fn interrupt_transactions(&mut self) {
        self.interrupt(self.state.open_transactions.iter().cloned().collect());
    }

    fn interrupt(&mut self, transactional_ids: Vec<Arc<str>>) {
        for id in transactional_ids {
            if let Some(open) = self.state.transactions.get(&id) {
                self.interrupted.insert(Box::from(&*id), (open.producer, open.number));
            }
        }
    }

    pub(super) fn handle(&mut self, item: JournalItem<'_>) {
        match item {
            JournalItem::Entry(position, entry, file) => self.handle_entry(position, &entry, file),
            JournalItem::Damage(damage) => self.findings.add_damage(damage),
            JournalItem::Unusable(position) => self.findings.unusable_entries.push(position),
            JournalItem::Reached(position) => self.reached = self.reached.max(position),
            JournalItem::OpenEnd => {
                self.findings.has_unknown_losses = true;
                self.interrupt_transactions();
            }
        }
    }

    fn handle_entry(&mut self, position: Position, entry: &Entry<'_>, file: &str) {
        let effects = EntryEffects::decode(entry.predecessor.effects);
        self.reached = self.reached.max(position + 1);
        self.has_commands |= !is_anchor(entry);
        if position == 0 && is_anchor(entry) {
            self.first_gap = Some(0); // A copy's entries do not hold its state.
        }
        match entry.predecessor.checksum {
            OPEN_END_CHECKSUM if is_anchor(entry) => self.handle(JournalItem::OpenEnd),
            COMPLETED_RUN_CHECKSUM if is_anchor(entry) => self.completed_run = Some(position),
            _ => {}
        }
        let is_chained = !self.has_checksum || entry.predecessor.checksum == self.end.checksum;
        if self.is_forked {
            // Only the offsets matter.
        } else if position > self.end.position {
            self.lose_entries(position, effects.is_some());
        } else if position == self.end.position
            && !is_chained
            && is_anchor(entry)
            && effects.is_none()
        {
            self.findings.add_damage(Damage::new(file, INTERRUPTED));
            self.first_fork.get_or_insert(position);
        } else if position < self.end.position || !is_chained {
            self.findings.add_damage(Damage::new(file, FORKED));
            self.lose_entries(self.end.position, false);
            self.is_forked = true;
        }
        self.settle(effects.as_ref());
        if self.is_forked {
            return self.findings.unusable_entries.push(position);
        }
        if !self.is_degraded && self.findings.has_losses() {
            self.findings.add_damage(Damage::new(file, "contradicts the entries before it"));
            self.degrade();
        }
        self.apply(entry);
        self.end = JournalEnd { position: position + 1, checksum: entry.checksum };
        self.has_checksum = true;
    }

    /// Skips the entries before `end`. `has_effects` is whether those of the last one are known.
    fn lose_entries(&mut self, end: Position, has_effects: bool) {
        self.settle(None);
        self.degrade();
        let lost = self.end.position..end;
        self.first_gap.get_or_insert(lost.start);
        self.findings.has_unknown_losses |= !has_effects || lost.end - lost.start > 1;
        self.findings.lost_entries.extend((!lost.is_empty()).then_some(lost));
    }

    fn apply(&mut self, entry: &Entry<'_>) {
        self.state.set_time(entry.time_ms);
        self.version_before_entry = Some(self.state.last_version);
        for group in &entry.groups {
            if self.state.instances.is_applied(group.instance, group.number) {
                continue;
            }
            self.state.instances.mark_applied(group.instance, group.number, None);
            for DecodedWriteBatch { conditions, commands } in group.write_batches() {
                for command in &commands {
                    self.vacate_topic_name(command, &conditions);
                }
                if conditions.iter().all(|condition| self.may_hold(condition)) {
                    if self.is_degraded && commands.iter().any(deletes_records) {
                        self.doubt_deletion(&conditions);
                    }
                    for command in &commands {
                        self.apply_command(command);
                    }
                } else {
                    self.has_rejection = true;
                }
            }
        }
    }

    /// Reports a deletion that was conditional on a topic. A lost entry may have made the conditions
    /// fail, and no later entry records that. Skipping it would bring deleted records back.
    fn doubt_deletion(&mut self, conditions: &[Condition]) {
        let topics = conditions.iter().filter_map(|it| it.register.strip_prefix(TOPIC_PREFIX));
        self.findings.doubtful_deletions.extend(topics.map(str::to_owned));
    }

    /// If a command creates a topic whose name is taken since before a lost entry, that entry has
    /// deleted the old topic. It is only renamed here, in case this guess is wrong.
    fn vacate_topic_name(&mut self, command: &Command<'_>, conditions: &[Condition]) {
        let Command::PutTopic { register, id, .. } = *command else { return };
        let is_creation = conditions
            .iter()
            .all(|required| *required.register != *register || required.version == 0);
        let old = self
            .state
            .topic(register)
            .filter(|old| old.id != id && old.version <= self.stale_version);
        if let Some(old_id) = old.filter(|_| is_creation).map(|old| old.id)
            && let Some(value) = self.state.registers.get(register).cloned()
        {
            // The old topic may already have a recovered name, which it must not get again.
            let recovered = self.recovered_topic_register(old_id);
            let old_name = register.strip_prefix(TOPIC_PREFIX);
            self.findings.recovered_topics.retain(|name| Some(&**name) != old_name);
            self.state.registers.remove(&register.into());
            self.state.registers.insert(recovered.into(), value);
        }
    }

    fn recovered_topic_register(&mut self, id: u128) -> String {
        let (mut name, mut number) = (format!("recovered-{id:032x}"), 1);
        while self.state.topic(&format!("{TOPIC_PREFIX}{name}")).is_some() {
            number += 1;
            name = format!("recovered-{id:032x}-{number}");
        }
        let register = format!("{TOPIC_PREFIX}{name}");
        self.findings.recovered_topics.push(name);
        register
    }

    /// Returns whether a condition holds, or names a version that a lost entry assigned.
    fn may_hold(&self, Condition { register, version }: &Condition) -> bool {
        let current = self.state.registers.get(register).map_or(0, |register| register.version);
        let deleted = self.deleted_registers.get(&**register).copied().unwrap_or(0);
        current == *version
            || current.max(deleted) < *version
                && self.lost_versions.iter().any(|lost| lost.contains(version))
    }

    fn apply_command(&mut self, command: &Command<'_>) {
        let append = match command {
            Command::Append(append) | Command::AppendRef(PayloadRef { append, .. }) => Some(append),
            _ => None,
        };
        let assumed_producer = append.filter(|_| self.is_degraded).and_then(|append| {
            self.prepare_log(append.log);
            self.assume_earlier_append(append)
        });
        match *command {
            Command::Truncate { log, before } => {
                if self.findings.has_unknown_losses {
                    self.reserve_offsets(log, before);
                }
                self.confirm_truncation(log, before);
            }
            Command::DeleteTopic { register }
            | Command::SetRegister { name: register, value: None }
                if self.is_degraded =>
            {
                self.deleted_registers.insert(register.into(), self.state.last_version);
            }
            Command::Share(share) if self.is_degraded => return self.apply_share_command(share),
            Command::Compact { log, prefix, end, checkpoint, .. } => {
                self.last_compaction = Some(self.end.position);
                if self.is_degraded || !self.has_log_ids {
                    return self.compact_by_name(log, prefix, end, checkpoint);
                }
            }
            _ => {}
        }
        let doubtful_end = match command {
            Command::EndTransaction(end) if self.is_degraded => {
                self.doubtful_end(end.issuer.transactional_id)
            }
            _ => None,
        };
        let outcome = self.state.apply(command, PayloadLocation::Memory);
        if matches!(outcome, Outcome::ProducerAssigned(_)) {
            self.doubtful_ends.extend(doubtful_end);
        } else if let Command::EndTransaction(end) = command
            && self.is_degraded
            && let Some(open) = self.state.open_transactions.get(end.issuer.transactional_id)
        {
            self.interrupt(vec![Arc::clone(open)]);
        }
        if let Some(key) = assumed_producer.filter(|_| !matches!(outcome, Outcome::Appended(_))) {
            self.state.remove_producer(key);
        }
        self.has_conditional_append |= matches!(command, Command::EndTransaction(_))
            || append.is_some_and(|append| append.producer.is_some());
        self.has_rejection |= match command {
            Command::EndTransaction(_) => !matches!(outcome, Outcome::ProducerAssigned(_)),
            _ => append.is_some() && outcome.offset().is_none(),
        };
    }

    /// Applies `Compact` to a log that may have had another id originally. The name of a partition's
    /// log is never reused either.
    fn compact_by_name(&mut self, log: &str, prefix: &str, end: Offset, checkpoint: &[u8]) {
        if self.findings.has_unknown_losses {
            self.reserve_offsets(log, end);
        }
        let is_unnamed = self.unnamed_ends.remove(&log_name_crc(prefix)).is_some();
        let logs = &self.state.logs;
        let Some((id, start)) = logs.get(log).map(|it| (it.id, it.start_offset())) else { return };
        let has_holes = logs.get(prefix).is_some_and(|it| self.findings.holes.contains_key(&it.id));
        // The log may still have payloads that an incomplete prefix would replace.
        if is_unnamed || has_holes && start < end {
            return;
        }
        self.restore_prefix(log, prefix, end);
        let command = Command::Compact { log, id, prefix, end, checkpoint };
        self.state.apply(&command, PayloadLocation::Memory);
    }

    fn doubtful_end(&self, id: &str) -> Option<DoubtfulEnd> {
        let open = self.state.transaction(id)?;
        let committed = |key: &[u8]| (key.into(), self.state.committed_offsets.get(key).cloned());
        Some(DoubtfulEnd {
            is_interrupted: self.interrupted.get(id) == Some(&(open.producer, open.number)),
            logs: open.logs.values().map(|written| written.log_id).collect(),
            replaced_offsets: open.staged.keys().map(|key| committed(key)).collect(),
        })
    }

    /// Undoes the doubtful ends whose control records are all in `discarded` logs. The end of an
    /// interrupted transaction stands only if it has control records, and none is discarded.
    fn undo_doubtful_ends(&mut self, discarded: &BTreeSet<LogId>) {
        for end in std::mem::take(&mut self.doubtful_ends).into_iter().rev() {
            let DoubtfulEnd { is_interrupted, logs, replaced_offsets } = end;
            let confirmed = logs.iter().filter(|log| !discarded.contains(log)).count();
            let stands = if is_interrupted {
                confirmed > 0 && confirmed == logs.len()
            } else {
                confirmed > 0 || logs.is_empty()
            };
            if stands {
                continue;
            }
            self.has_rejection = true;
            self.findings.undecided_logs.extend(logs);
            for (key, replaced) in replaced_offsets {
                match replaced {
                    Some(replaced) => self.state.put_committed_offset(key, replaced),
                    None => _ = self.state.remove_committed_offset(&key),
                }
            }
        }
    }

    fn confirm_truncation(&mut self, name: &str, before: Offset) {
        let Some(truncated) = self.doubtful_starts.get_mut(name) else { return };
        *truncated = before.max(*truncated);
        if self.state.logs.get(name).is_none_or(|log| log.start_offset() <= before) {
            self.doubtful_starts.remove(name);
        }
    }

    /// Attaches a prefix that ends at `end` to a log whose start offset is doubtful. `Compact` alone
    /// would take the payloads before that offset for truncated, and delete them from the prefix.
    fn restore_prefix(&mut self, name: &str, prefix_name: &str, end: Offset) {
        let logs = &mut self.state.logs;
        let log =
            logs.get(name).filter(|log| (log.start_offset()..=log.next_offset()).contains(&end));
        if let Some(id) = log.map(|log| log.id)
            && let Some(prefix) = logs.get_mut(prefix_name).filter(|it| it.next_offset() == end)
            && let Some(truncated) = self.doubtful_starts.remove(name)
        {
            prefix.truncate(truncated, None);
            let prefix = CompactedPrefix { log_name: prefix_name.into(), checkpoint: [].into() };
            self.state.compacted_prefixes.insert(id, prefix);
        }
    }

    /// Attaches the prefixes whose `Compact` command is lost or was rejected in the replay, and
    /// notes if some may be lost too.
    fn restore_remaining_prefixes(&mut self) {
        for prefix in self.state.unattached_prefixes().map(str::to_owned).collect::<Vec<_>>() {
            if let Some((name, _)) = prefix.split_once(COMPACTED_PREFIX)
                && let Some(start) = self.state.logs.get(name).map(Log::start_offset)
            {
                self.restore_prefix(name, &prefix, start);
            }
        }
        self.findings.may_lack_compacted_records |=
            self.doubtful_starts.keys().any(|name| self.state.logs.get(name).is_some());
    }

    /// Applies a command to a share-partition that may lack the effects of lost entries. Dead letters
    /// are appended regardless: that is the likely outcome, and the next entry confirms it.
    fn apply_share_command(&mut self, mut command: ShareCommand<'_>) {
        self.state.bridge_share_gap(&command);
        if let ShareAction::Archive { dead_letters, .. } = &mut command.action
            && let Some(dead_letters) = dead_letters.take()
        {
            self.has_conditional_append = true;
            self.prepare_log(dead_letters.log);
            self.state.append_dead_letters(dead_letters);
        }
        self.state.apply(&Command::Share(command), PayloadLocation::Memory);
    }

    /// Restores the partition and the offsets that a lost entry may have given a log.
    fn prepare_log(&mut self, name: &str) {
        if self.findings.has_losses() {
            self.ensure_partition(name);
        }
        if let Some(end) = self.unnamed_ends.remove(&log_name_crc(name)) {
            self.fill(name, end);
        }
    }

    /// Gives an unknown producer the state in which its append is next in sequence, since a lost entry
    /// may have held the one before. Returns the key of that state.
    fn assume_earlier_append(&mut self, append: &Append<'_>) -> Option<ProducerKey> {
        let (producer, log) = (append.producer?, self.state.logs.get(append.log)?);
        let key = Some(ProducerKey { log_id: log.id, producer_id: producer.id })
            .filter(|key| self.state.producers.get(key).is_none())?;
        let first_sequence = producer.first_sequence.checked_sub(1)? % SEQUENCE_MODULUS;
        let sequence = ProducerSequence { first_sequence, ..producer };
        let mut assumed = ProducerState::default();
        assumed.track_append(sequence, 1, log.next_offset().saturating_sub(1), self.state.time_ms);
        self.state.update_producer(key, |state| *state = assumed);
        Some(key)
    }

    /// Creates or grows the topic that a log belongs to, if it lacks the log's partition.
    pub(super) fn ensure_partition(&mut self, log: &str) {
        let Some((id, partition)) =
            owning_partition(log).filter(|_| !self.state.has_partition(log))
        else {
            return;
        };
        let existing = self.state.topics().find(|(_, topic)| topic.id == id);
        let existing =
            existing.map(|(register, topic)| (register.to_owned(), topic.metadata.to_vec()));
        let (register, metadata) = existing.unwrap_or_else(|| {
            (self.recovered_topic_register(id), self.format.topic_metadata.clone())
        });
        let command = Command::PutTopic {
            register: &register,
            id,
            partitions: partition.saturating_add(1),
            max_total_partitions: u32::MAX,
            metadata: &metadata,
        };
        // Later conditions name the versions that were assigned originally.
        let last_version = self.state.last_version;
        self.state.last_version =
            self.state.registers.get(&*register).map_or(1, |old| old.version) - 1;
        self.state.apply(&command, PayloadLocation::Memory);
        self.state.last_version = last_version;
    }

    /// Compares the logs with the recorded effects of the last entry, and makes them agree.
    fn settle(&mut self, effects: Option<&EntryEffects>) {
        let recorded: BTreeSet<_> =
            effects.iter().flat_map(|effects| effects.log_ends.iter().copied()).collect();
        // A command that is rejected only now has appended payloads that nothing records. So has the
        // end of a transaction whose only write to a log is lost.
        let may_fall_short = self.has_rejection || !self.doubtful_ends.is_empty();
        self.findings.has_unknown_losses |= effects.is_none() && self.is_degraded && may_fall_short;
        let is_plausible = !self.findings.has_unknown_losses && !self.has_conditional_append;
        let (mut discarded, mut unconfirmed) = (BTreeMap::new(), recorded.clone());
        for (name, log, end) in self.state.logs.last_appended() {
            let is_confirmed = match effects {
                Some(_) => recorded.contains(&end),
                None => {
                    !self.is_degraded || is_plausible && !self.findings.holes.contains_key(&log.id)
                }
            };
            if is_confirmed {
                unconfirmed.remove(&end);
            } else {
                discarded.insert(name.to_owned(), log.next_offset());
                // An aborted transaction must not be indexed without its control record.
                let index = format!("{name}{ABORTED_INDEX_SUFFIX}");
                discarded.extend(
                    self.state.logs.get(&index).map(|log| (index.clone(), log.next_offset())),
                );
            }
        }
        let logs = discarded.keys().filter_map(|name| Some(self.state.logs.get(name)?.id));
        self.undo_doubtful_ends(&logs.collect());
        // Without producer states, even an intact entry can have other effects than it had.
        let Findings { lost_entries, has_unknown_losses, .. } = &mut self.findings;
        let is_altered = self.is_degraded && (self.has_rejection || !discarded.is_empty());
        if is_altered && lost_entries.is_empty() && !*has_unknown_losses {
            lost_entries.push(self.end.position.saturating_sub(1)..self.end.position);
        }
        for (name, end) in discarded {
            if let Some((slot, _)) = self.state.logs.find(&name)
                && let Some(log) = self.state.logs.get_by_slot_mut(slot)
            {
                let (id, confirmed_end) = (log.id, log.high_watermark);
                log.rewind(confirmed_end);
                let rewound = self.state.rewind_transactions(slot, confirmed_end);
                self.interrupt(rewound);
                self.forget_producers(id);
            }
            if effects.is_none() || name.ends_with(ABORTED_INDEX_SUFFIX) {
                self.fill(&name, end);
            }
        }
        for LogEnd { name_crc, next_offset, .. } in unconfirmed {
            match self.log_name(name_crc) {
                Some(name) => self.fill(&name, next_offset),
                None => _ = self.unnamed_ends.insert(name_crc, next_offset),
            }
        }
        let version_before = self.version_before_entry.take().unwrap_or(self.state.last_version);
        if let Some(effects) = effects.filter(|_| self.is_degraded && !self.is_forked) {
            // A write with another outcome now shifts the versions of the entry's later writes.
            if self.state.last_version != effects.last_version {
                self.lose_versions(version_before + 1..effects.last_version + 1);
            }
            self.state.last_version = effects.last_version;
        }
        if let Some(effects) = effects.filter(|_| !self.is_degraded) {
            // Conditions would otherwise fail, and their write batches be dropped without a trace.
            self.findings.has_unknown_losses |=
                self.has_last_version && effects.last_version != self.state.last_version;
            (self.state.last_version, self.has_last_version) = (effects.last_version, true);
        }
        (self.has_rejection, self.has_conditional_append) = (false, false);
        self.publish();
    }

    /// Lets a condition on any of the latest versions hold, whichever the replay has assigned.
    fn lose_versions(&mut self, lost: Range<RegisterVersion>) {
        let registers = self.state.registers.iter_from(Box::default());
        let shifted = registers.filter(|(_, register)| register.version > lost.start);
        for name in shifted.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            if let Some(register) = self.state.registers.get_mut(&name) {
                register.version = lost.start;
            }
        }
        self.lost_versions.push(lost);
    }

    fn publish(&mut self) {
        let sync = self.state.logs.begin_sync();
        self.state.logs.finish_sync(sync);
        self.state.logs.forget_last_appended();
    }

    /// Returns the only log name with this checksum, among the logs that exist or could.
    fn log_name(&mut self, crc: u32) -> Option<String> {
        if !self.names.contains_key(&crc) && !self.unnamed_ends.contains_key(&crc) {
            let partitions = self.state.topics().flat_map(|(_, topic)| {
                (0..topic.partitions).map(move |partition| partition_log(topic.id, partition))
            });
            let possible = partitions.flat_map(|log| [format!("{log}{ABORTED_INDEX_SUFFIX}"), log]);
            for name in possible.chain(self.state.logs.iter().map(|(name, _)| name.to_owned())) {
                let known =
                    self.names.entry(log_name_crc(&name)).or_insert_with(|| Some(name.clone()));
                known.take_if(|known| *known != name);
            }
        }
        self.names.get(&crc).cloned().flatten()
    }

    /// Appends placeholders to a log until it reaches `end`.
    fn fill(&mut self, name: &str, end: Offset) {
        let hole = self.state.logs.get(name).map_or(0, Log::next_offset)..end;
        if hole.is_empty() || owning_partition(name).is_some() && !self.state.has_partition(name) {
            return;
        }
        for count in placeholder_counts(hole.clone()) {
            let placeholder = self.format.placeholder_for(name);
            self.state.logs.append(name, placeholder, count, 0, PayloadLocation::Memory);
        }
        let Some(id) = self.state.logs.get(name).map(|log| log.id) else { return };
        self.findings.add_hole(id, hole);
        self.forget_producers(id);
    }

    fn forget_producers(&mut self, id: LogId) {
        let producers = self.state.producers.range(ProducerKey::all_of_log(id));
        for key in producers.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.state.remove_producer(key);
        }
    }

    /// Ends the replay, and freezes the state.
    pub(super) fn finish(&mut self) {
        if self.reached > self.end.position {
            self.lose_entries(self.reached, false);
        }
        self.settle(None);
        self.findings.has_unknown_losses |= self.is_degraded && !self.unnamed_ends.is_empty();
        if self.findings.has_unknown_losses {
            self.reserve_known_offsets();
        }
        if self.findings.has_unknown_losses || !self.findings.lost_entries.is_empty() {
            self.rewind_groups();
        }
        self.restore_remaining_prefixes();
        self.forget_undecided_transactions();
        self.state.last_version = self.state.last_version.max(self.state.max_version_in_use());
        if self.is_degraded {
            self.delete_session_registers();
        }
        self.state.freeze();
    }

    fn delete_session_registers(&mut self) {
        let names = self.state.registers.iter_from(Box::default()).map(|(name, _)| name);
        let names = names.filter(|name| (self.format.is_session_register)(name));
        for name in names.cloned().collect::<Vec<_>>() {
            self.state.registers.remove(&name);
        }
    }

    /// Extends a log that a command refers to an offset beyond. An implausibly distant offset is
    /// ignored, since a client may commit any number.
    fn reserve_offsets(&mut self, name: &str, end: Offset) {
        if end < self.state.logs.get(name).map_or(0, Log::next_offset) + u64::from(u32::MAX) {
            self.fill(name, end);
        }
    }

    /// Moves the groups that are beyond the end of a partition back, or they would skip new records.
    /// A topic whose deletion is lost, for example, returns with its groups but without its logs.
    fn rewind_groups(&mut self) {
        let exceeded_end = |key: &[u8], offset| {
            let (_, log) =
                split_offset_key(key).filter(|(_, log)| owning_partition(log).is_some())?;
            Some(self.state.logs.get(log).map_or(0, Log::next_offset)).filter(|end| *end < offset)
        };
        let commits =
            self.state.committed_offsets.iter_from(Box::default()).filter_map(|(key, stored)| {
                i64::try_from(stored.offset).ok()?; // Kafka's -1 means that there is no offset.
                let offset = exceeded_end(key, stored.offset)?;
                Some((key.clone(), StoredOffset { offset, ..stored.clone() }))
            });
        let shares = self.state.shares.range(..).filter_map(|(key, share)| {
            let end = exceeded_end(key, share.next_offset())?;
            Some((key.clone(), share.start_offset(0).min(end)))
        });
        let (commits, shares): (Vec<_>, Vec<_>) = (commits.collect(), shares.collect());
        for (key, stored) in commits {
            self.state.put_committed_offset(key, stored);
        }
        for (key, offset) in shares {
            let Some((group, log)) = split_offset_key(&key) else { continue };
            let action = ShareAction::Seek { offset, if_absent: false };
            self.state.apply(
                &Command::Share(ShareCommand { group, log, action }),
                PayloadLocation::Memory,
            );
        }
    }

    /// Extends the logs to what consumers have reached, to what is reported as lost, to their last
    /// indexed abort, and to what was compacted.
    fn reserve_known_offsets(&mut self) {
        let commits = self.state.committed_offsets.iter_from(Box::default());
        let commits = commits.map(|(key, stored)| (key, stored.offset));
        let shares = self.state.shares.range(..).map(|(key, share)| (key, share.next_offset()));
        let ends = commits
            .chain(shares)
            .filter_map(|(key, end)| Some((split_offset_key(key)?.1.to_owned(), end)));
        let lost = self.state.logs.iter().filter_map(|(name, log)| {
            Some((name.to_owned(), self.findings.holes.get(&log.id)?.last()?.end))
        });
        let aborts = self.state.logs.iter().filter_map(|(name, index)| {
            // An entry's timestamp field holds the offset of the control record.
            Some((name.strip_suffix(ABORTED_INDEX_SUFFIX)?.to_owned(), index.max_time_ms() + 1))
        });
        for (name, end) in ends.chain(lost).chain(aborts).collect::<Vec<_>>() {
            self.reserve_offsets(&name, end);
        }
        let prefixes = self.state.logs.iter().filter_map(|(name, prefix)| {
            Some((name.split_once(COMPACTED_PREFIX)?.0.to_owned(), prefix.next_offset()))
        });
        for (name, end) in prefixes.collect::<Vec<_>>() {
            self.fill(&name, end);
        }
        self.publish();
    }

    /// Removes the transactions that are still open, although a lost entry may have ended them.
    /// Their timeout would otherwise silently abort records that were committed.
    fn forget_undecided_transactions(&mut self) {
        for (id, identity) in std::mem::take(&mut self.interrupted) {
            let Some(open) = self.state.transactions.get(&*id) else { continue };
            let logs: Vec<_> = open.logs.values().map(|written| written.log_id).collect();
            let may_have_ended = self.findings.has_unknown_losses
                || logs.iter().any(|log| self.findings.holes.contains_key(log));
            if (open.producer, open.number) == identity && may_have_ended {
                self.findings.undecided_logs.extend(logs);
                self.state.transactions.remove(&id.into());
            }
        }
    }
}
