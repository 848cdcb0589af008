//! Applies the entries of the journal in order.

use std::sync::Arc;

use super::format::Batch;
use super::segments::{FreezeLimits, Segments};
use crate::command::write_batch::DecodedBatch;
use crate::command::{Command, Outcome, RecordReference};
use crate::engine::Engine;
use crate::errors::Refused;
use crate::identity::Identity;
use crate::objects::{ObjectStorage, Objects, RecordPlace};
use crate::offset::Position;
use crate::state::State;
use crate::time::Now;

/// A prefix of the journal, applied.
#[derive(Debug, Default)]
pub(super) struct AppliedEntries {
    engine: Engine,
    /// The first position that is not applied.
    next: Position,
    /// The sorted segments, with older records. None if all records stay in memory.
    segments: Option<Segments>,
    /// The changes since they were taken last.
    changes: AppliedChanges,
}

/// The changes by entries that were applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedChanges {
    /// The keys of the logs that grew. One may be there more than once.
    pub logs: Vec<Box<str>>,
    /// The names of the registers that were set or removed, those of topics included. One may be there more than once.
    pub registers: Vec<Box<str>>,
}

impl AppliedEntries {
    /// Begins with an empty state, for a journal whose older records are in objects.
    pub(super) fn with_objects(objects: Arc<dyn Objects>, limits: FreezeLimits) -> Self {
        let stored = ObjectStorage::new(Arc::clone(&objects));
        let engine = Engine::shared(State::default(), stored);
        Self::restored(engine, 0, Segments::new(objects, limits))
    }

    /// Begins with a snapshot of everything before a position.
    pub(super) fn restored(engine: Engine, next: Position, segments: Segments) -> Self {
        Self { engine, next, segments: Some(segments), changes: AppliedChanges::default() }
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(super) fn state(&self) -> &State {
        self.engine.state()
    }

    pub(super) fn next(&self) -> Position {
        self.next
    }

    pub(super) fn segments(&self) -> Option<&Segments> {
        self.segments.as_ref()
    }

    /// The number of entries that are in no listed segment. 0 without segments.
    pub(super) fn unsorted_entries(&self) -> u64 {
        self.segments.as_ref().map_or(0, |segments| segments.unsorted_entries(self.next))
    }

    /// Takes the changes since the last call.
    pub(super) fn take_changes(&mut self) -> AppliedChanges {
        std::mem::take(&mut self.changes)
    }

    /// Whether a batch has taken effect, or never will.
    pub(super) fn has(&self, instance: u64, number: u64) -> bool {
        self.state().instances.has(instance, number)
    }

    /// Applies the batches of the entry at [`next`](Self::next). Gives each batch that takes effect to `decided`, with
    /// the outcomes of its commands.
    ///
    /// # Errors
    /// [`Refused`] if the engine refuses a command. This entry was made by a program with other limits then, and
    /// nothing may be applied after it.
    pub(super) fn apply(
        &mut self,
        identity: &Identity,
        time_ms: u64,
        batches: &[Batch<'_>],
        mut decided: impl FnMut(&Batch<'_>, &[Outcome]),
    ) -> Result<(), Refused> {
        let now = Now { time_ms, elapsed_ms: 0 };
        self.engine.set_time(now);
        let mut bytes = 0;
        for batch in batches {
            if self.has(batch.instance, batch.number) {
                continue;
            }
            bytes += batch.payload.len();
            let results = self.carry_out(batch)?;
            decided(batch, &results);
        }
        let grown = self.engine.sync(now)?;
        self.next += 1;
        let Some(segments) = &mut self.segments else { return Ok(()) };
        self.changes.logs.extend(grown.map(|(key, _)| key.into()));
        let changed = segments.applied(self.engine.state_mut(), identity, self.next, bytes);
        let unreadable = Refused::Malformed("the list of segments cannot be read");
        if let Some(stored) = changed.map_err(|()| unreadable)? {
            self.engine.store_at(stored);
        }
        Ok(())
    }

    fn carry_out(&mut self, batch: &Batch<'_>) -> Result<Vec<Outcome>, Refused> {
        let (mut results, mut data) = (Vec::new(), None);
        for DecodedBatch { conditions, commands } in batch.write_batches() {
            let runs = self.state().satisfies(&conditions);
            for command in &commands {
                let result =
                    if runs { self.engine.apply_from_entry(command)? } else { Outcome::Conflict };
                // Also after a conflict: an object is garbage collected only once its instance has referred to it.
                if let Command::AppendReference(RecordReference { append, .. }) = command
                    && let Some(RecordPlace { number, .. }) = RecordPlace::read(append.record)
                {
                    let (first, last) = data.unwrap_or((number, number));
                    data = Some((number.min(first), number.max(last)));
                }
                if matches!(result, Outcome::Set(_) | Outcome::Done) && self.segments.is_some() {
                    self.changes.registers.extend(command.register().map(Box::from));
                }
                results.push(result);
            }
        }
        self.engine.state_mut().instances.note(batch.instance, batch.number, data);
        Ok(results)
    }
}
