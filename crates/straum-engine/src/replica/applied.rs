//! Applies journal entries in order.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::format::{CommitGroup, Entry};
use super::segments::{
    EntrySummary, FREEZE_REQUEST, FreezeThresholds, SEGMENT_LIST_REGISTER, SegmentTracker,
};
use crate::command::write_batch::DecodedWriteBatch;
use crate::command::{Command, Outcome, PayloadRef};
use crate::engine::Engine;
use crate::errors::Rejection;
use crate::identity::JournalId;
use crate::objects::{BlockingObjectStore, ObjectColdStorage, PayloadPointer};
use crate::offset::Position;
use crate::predecessor::JournalEnd;
use crate::state::State;
use crate::time::Now;

/// The state after applying a prefix of the journal.
#[derive(Debug, Default)]
pub(super) struct AppliedState {
    engine: Engine,
    /// The end of the applied entries.
    end: JournalEnd,
    /// Whether the last entry was applied here, rather than loaded as part of a snapshot.
    is_end_applied: bool,
    /// The sorted segments, which hold older payloads. `None` if all payloads stay in memory.
    segments: Option<SegmentTracker>,
    /// The changes since the last call to `take_changes`.
    changes: AppliedChanges,
    /// See [`Replica::set_transient_registers`](super::Replica::set_transient_registers).
    pub(super) transient_prefixes: &'static [&'static str],
}

/// What applied entries have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedChanges {
    /// The names of the logs that grew. May contain duplicates.
    pub logs: Vec<Box<str>>,
    /// The names of the registers that were set or deleted, including topic registers. May contain
    /// duplicates.
    pub registers: Vec<Box<str>>,
    /// The names of the logs in which a share group may have more to acquire. May contain
    /// duplicates.
    pub share_logs: Vec<Box<str>>,
    /// The ids of the producers that were initialized or ended a transaction. May contain
    /// duplicates.
    pub producers: Vec<u64>,
}

impl AppliedState {
    /// Creates the empty state of a journal that keeps older payloads in object storage.
    pub(super) fn new_with_object_store(
        object_store: Arc<dyn BlockingObjectStore>,
        limits: FreezeThresholds,
    ) -> Self {
        let cold_storage = ObjectColdStorage::new(Arc::clone(&object_store));
        let engine = Engine::in_cluster(State::default(), cold_storage);
        Self::from_snapshot(
            engine,
            JournalEnd::default(),
            SegmentTracker::new(object_store, limits),
        )
    }

    /// Creates the state from a snapshot of all entries before `end`.
    pub(super) fn from_snapshot(engine: Engine, end: JournalEnd, segments: SegmentTracker) -> Self {
        Self { engine, end, segments: Some(segments), ..Self::default() }
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(super) fn state(&self) -> &State {
        self.engine.state()
    }

    pub(super) fn next_position(&self) -> Position {
        self.end.position
    }

    pub(super) fn end(&self) -> JournalEnd {
        self.end
    }

    /// Returns the encoded effects of the last entry, for the next entry to record. They are empty
    /// if they are unknown, or if the journal has no segments and therefore cannot be repaired.
    pub(super) fn last_entry_effects(&self) -> Vec<u8> {
        let mut effects = Vec::new();
        if self.is_end_applied && self.segments.is_some() {
            self.state().encode_entry_effects(&mut effects);
        }
        effects
    }

    pub(super) fn segment_tracker(&self) -> Option<&SegmentTracker> {
        self.segments.as_ref()
    }

    pub(super) fn segment_tracker_mut(&mut self) -> Option<&mut SegmentTracker> {
        self.segments.as_mut()
    }

    /// Returns the number of entries that are not in a listed segment, or 0 if segments are not
    /// used.
    pub(super) fn unsorted_entry_count(&self) -> u64 {
        self.segments
            .as_ref()
            .map_or(0, |segments| segments.unsorted_entry_count(self.end.position))
    }

    /// Takes the changes since the last call.
    pub(super) fn take_changes(&mut self) -> AppliedChanges {
        std::mem::take(&mut self.changes)
    }

    /// Returns whether a commit group has taken effect or never can.
    pub(super) fn is_commit_group_settled(&self, instance: u64, number: u64) -> bool {
        self.state().instances.is_applied(instance, number)
    }

    /// Applies the commit groups of the entry at [`next_position`](Self::next_position). Calls
    /// `on_applied` with each group that takes effect and the outcomes of its commands.
    ///
    /// # Errors
    /// [`Rejection`] if the engine rejects a command. That means a build with different limits
    /// wrote the entry, and no later entry may be applied.
    pub(super) fn apply(
        &mut self,
        identity: &JournalId,
        entry: &Entry<'_>,
        mut on_applied: impl FnMut(&CommitGroup<'_>, &[Outcome]),
    ) -> Result<(), Rejection> {
        let now = Now { time_ms: entry.time_ms, elapsed_ms: 0 };
        self.engine.state_mut().logs.forget_last_appended();
        self.engine.set_time(now);
        let mut summary = EntrySummary::default();
        for group in &entry.groups {
            if self.is_commit_group_settled(group.instance, group.number) {
                continue;
            }
            let outcomes = self.apply_commit_group(group, &mut summary)?;
            on_applied(group, &outcomes);
        }

        let grown = self.engine.sync(now)?;
        self.end = JournalEnd { position: self.end.position + 1, checksum: entry.checksum };
        self.is_end_applied = true;
        let Some(segments) = &mut self.segments else { return Ok(()) };
        self.changes.logs.extend(grown.map(|(log_name, _)| log_name.into()));
        let changed = segments.handle_applied(self.engine.state_mut(), identity, self.end, summary);
        let unreadable = Rejection::Invalid("the segment list is corrupt");
        if let Some(cold_storage) = changed.map_err(|()| unreadable)? {
            self.engine.set_object_storage(cold_storage);
        }
        Ok(())
    }

    /// Applies a commit group, adds it to `summary`, and returns the outcome of each command.
    fn apply_commit_group(
        &mut self,
        group: &CommitGroup<'_>,
        summary: &mut EntrySummary,
    ) -> Result<Vec<Outcome>, Rejection> {
        let mut outcomes = Vec::new();
        let mut objects: Option<RangeInclusive<u64>> = None;
        let mut has_appends = false;
        for DecodedWriteBatch { conditions, commands } in group.write_batches() {
            let conditions_hold = self.state().satisfies_conditions(&conditions);
            for command in &commands {
                let outcome = if conditions_hold {
                    self.engine.apply_from_entry(command)?
                } else {
                    Outcome::Conflict
                };
                // A reference counts even on a conflict: an object is garbage collected only after
                // its instance has referenced it.
                if let Command::AppendRef(PayloadRef { append, size_bytes }) = command
                    && let Some(PayloadPointer { number, .. }) =
                        PayloadPointer::decode(append.payload)
                {
                    summary.external_bytes += u64::from(*size_bytes);
                    let known = objects.unwrap_or(number..=number);
                    objects = Some(number.min(*known.start())..=number.max(*known.end()));
                }
                self.record_changes(command, outcome);
                has_appends |= command.appended_log().is_some();
                if conditions_hold {
                    summary.has_changes |= !self.is_maintenance(command);
                    summary.requests_freeze |= *command == FREEZE_REQUEST;
                }
                outcomes.push(outcome);
            }
        }
        self.engine.state_mut().instances.mark_applied(group.instance, group.number, objects);
        summary.bytes.all += group.body.len() as u64;
        if !has_appends {
            summary.bytes.without_payloads += group.body.len() as u64;
        }
        Ok(outcomes)
    }

    /// Returns whether a command only keeps the journal running, so that its loss costs nothing.
    fn is_maintenance(&self, command: &Command<'_>) -> bool {
        match *command {
            Command::SetRegister { name, .. } => {
                name == SEGMENT_LIST_REGISTER
                    || *command == FREEZE_REQUEST
                    || self.transient_prefixes.iter().any(|prefix| name.starts_with(prefix))
            }
            _ => *command == Command::NO_OP,
        }
    }

    /// Records what a command has changed, apart from the logs that grew.
    fn record_changes(&mut self, command: &Command<'_>, outcome: Outcome) {
        match outcome {
            Outcome::RegisterSet(_) | Outcome::Done | Outcome::RecordsChanged { .. }
                if self.segments.is_some() =>
            {
                self.changes.share_logs.extend(command.target_share_log().map(Box::from));
                self.changes.registers.extend(command.target_register().map(Box::from));
            }
            Outcome::ProducerAssigned(producer) => self.changes.producers.push(producer.id),
            _ => {}
        }
    }
}
