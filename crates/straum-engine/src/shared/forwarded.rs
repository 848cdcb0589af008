//! Batches that other replicas have forwarded, to be put into the next own entry. There is one of each instance at
//! most, since each has one under way.

use std::sync::Arc;

use super::applied::AppliedEntries;
use super::format::Batch;
use super::segments::SEGMENTS;
use crate::command::Command;
use crate::offset::Position;
use crate::state::instances::LAST_BATCH;

/// The largest entry, in bytes, unless its first batch alone is larger.
const ENTRY_BYTES: usize = 256 * 1024;

/// The largest size of all batches, in bytes (16 MiB), unless there is only one. The oldest is dropped first, and its
/// sender puts it after a while.
const KEPT_BYTES: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct ForwardedBatches {
    /// The batches, in the order in which they came.
    batches: Vec<ForwardedBatch>,
}

#[derive(Debug)]
struct ForwardedBatch {
    instance: u64,
    number: u64,
    bytes: Arc<[u8]>,
    /// Whether it only changes the list of segments.
    is_list: bool,
    /// Whether this replica has made it beside its clients' commands: a list of segments, or the end of an instance.
    is_own: bool,
}

impl ForwardedBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Whether there is a batch that nobody else would put if it got lost.
    pub(super) fn has_own(&self) -> bool {
        self.batches.iter().any(|one| one.is_own)
    }

    /// Takes all batches, to pass them on. If one gets lost, its sender puts it after a while.
    pub(super) fn take(&mut self) -> Vec<Arc<[u8]>> {
        std::mem::take(&mut self.batches).into_iter().map(|one| one.bytes).collect()
    }

    /// Whether there is a batch that changes the list of segments.
    pub(super) fn has_list(&self) -> bool {
        self.batches.iter().any(|one| one.is_list)
    }

    /// Adds a batch, unless it is known.
    pub(super) fn add(&mut self, batch: &Batch<'_>, applied: &AppliedEntries) {
        let Batch { instance, number, .. } = *batch;
        let known = |one: &ForwardedBatch| one.instance == instance && one.number >= number;
        if applied.has(instance, number) || self.batches.iter().any(known) {
            return;
        }
        self.batches.retain(|one| one.instance != instance);
        let bytes: Arc<[u8]> = batch.to_bytes().into();
        let mut size_bytes: usize = self.batches.iter().map(|one| one.bytes.len()).sum();
        while size_bytes + bytes.len() > KEPT_BYTES
            && let Some(oldest) = self.batches.iter().position(|one| !one.is_list)
        {
            size_bytes -= self.batches.remove(oldest).bytes.len();
        }
        let mut writes = batch.write_batches();
        let is_list = writes.next().is_some_and(|first| {
            matches!(first.commands[..], [Command::Set { name: SEGMENTS, .. }])
        }) && writes.next().is_none();
        let is_own = is_list || number == LAST_BATCH;
        self.batches.push(ForwardedBatch { instance, number, bytes, is_list, is_own });
    }

    /// Drops batches that have taken effect.
    pub(super) fn drop_applied(&mut self, applied: &AppliedEntries) {
        self.batches.retain(|one| !applied.has(one.instance, one.number));
    }

    /// The batches that change the list of segments, for an entry that has nothing else.
    pub(super) fn lists(&self) -> Vec<Arc<[u8]>> {
        let lists = self.batches.iter().filter(|one| one.is_list);
        lists.map(|one| Arc::clone(&one.bytes)).collect()
    }

    /// The batches of the entry at `position`: the forwarded ones, the oldest first, and the `own` one, as many as
    /// there is room for. The own batch comes first at every other position, so that each has its turn.
    pub(super) fn batches_of_entry(
        &self,
        position: Position,
        own: Option<Arc<[u8]>>,
    ) -> Vec<Arc<[u8]>> {
        let (first, last) = if position.is_multiple_of(2) { (own, None) } else { (None, own) };
        let others = self.batches.iter().map(|one| Arc::clone(&one.bytes));
        let mut size_bytes = 0;
        let all = first.into_iter().chain(others).chain(last);
        all.filter(|batch| {
            let fits = size_bytes == 0 || size_bytes + batch.len() <= ENTRY_BYTES;
            size_bytes += if fits { batch.len() } else { 0 };
            fits
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Append;
    use crate::command::bytes::put_command;

    fn payload(bytes: usize) -> Vec<u8> {
        let mut payload = Vec::new();
        put_command(&Command::Append(Append::record("k", &vec![0; bytes])), &mut payload);
        payload
    }

    /// A large batch that fits into no entry with others has its turn, however many small ones there are.
    #[test]
    fn a_large_batch_is_not_kept_waiting_by_small_ones() {
        let mut pool = ForwardedBatches::default();
        let small = payload(1);
        let batch = Batch { instance: 1, number: 1, payload: &small };
        pool.add(&batch, &AppliedEntries::default());
        let large: Arc<[u8]> = vec![0; ENTRY_BYTES + 1].into();
        let sizes = |position| -> Vec<usize> {
            let batches = pool.batches_of_entry(position, Some(Arc::clone(&large)));
            batches.iter().map(|batch| batch.len()).collect()
        };
        assert_eq!(sizes(0), [ENTRY_BYTES + 1]);
        assert_eq!(sizes(1), [batch.to_bytes().len()]);
    }

    #[test]
    fn what_is_kept_is_bounded_in_bytes() {
        let mut pool = ForwardedBatches::default();
        let payload = payload(KEPT_BYTES / 3);
        for instance in 0..10 {
            pool.add(&Batch { instance, number: 1, payload: &payload }, &AppliedEntries::default());
            assert!(pool.batches.iter().map(|one| one.bytes.len()).sum::<usize>() <= KEPT_BYTES);
        }
        let kept: Vec<_> = pool.batches.iter().map(|one| one.instance).collect();
        assert_eq!(kept, [8, 9]);
    }
}
