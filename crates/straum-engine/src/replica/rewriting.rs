//! Rewrites sorted segments. It merges adjacent segments, omitting truncated payloads and deleted
//! logs, packs the payloads of each log together, and deletes the oldest segment once it has no
//! live data. The work runs on another thread and takes effect when the segment list is updated.
//!
//! A job steps over a segment whose live payloads it cannot read. Corruption that affects nothing
//! live is dropped unread (`sorted/inference.rs`).

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::Replica;
use super::format::CommitGroupId;
use super::merge_policy::{MERGE_FAN_IN, MergeCandidate, select_merge};
use super::packing::{MAX_OBJECT_RANGES, external_payloads, pack_segment};
use super::segments::{DataObjectRange, ListedSegment, SegmentList, SegmentListSize};
use crate::chunk::Chunk;
use crate::command::RegisterVersion;
use crate::errors::ReadError;
use crate::lock::lock;
use crate::objects::location::ObjectLocation;
use crate::objects::{BlockingObjectStore, DataObjectId, InMemorySegment, SegmentObjectDirectory};
use crate::offset::Position;
use crate::sorted::file::{NamedRow, Rows, SortedSegment};
use crate::sorted::inference::infer_dead_rows;
use crate::sorted::merging::{LogStart, LogStartLookup, SegmentMerge, SourcePosition};
use crate::sorted::writer::SegmentWriter;

/// The number of newest segments that are never rewritten, because a rewrite drops the snapshot.
/// Replicas start from the newest segment. If that one is lost, a repair starts from the other.
const KEPT_SNAPSHOTS: usize = 2;

/// The number of segments above which merging takes priority over packing.
const MERGE_PRIORITY_THRESHOLD: usize = 2 * MERGE_FAN_IN;

/// The segment list is long once it has this fraction of its limit.
const LONG_LIST_DIVISOR: usize = 8;

/// The maximum [`copied_bytes`] of a segment that is packed. Packing holds it in memory.
const MAX_PACKABLE_BYTES: u64 = 64 << 20;

/// The part size for uploading a segment, in bytes.
const PART_BYTES: usize = 8 << 20;

/// How far a merge reads ahead in each of its sources, and in what steps, in bytes.
const READAHEAD_BYTES: u64 = 3 << 20;
const READAHEAD_STEP_BYTES: u64 = 1 << 20;

/// One in this many jobs tries to merge the segments that earlier jobs could not read.
const RETRY_UNREADABLE_ONE_IN: u64 = 32;

/// Generations are chosen below this bound, because a repair needs room for higher generations.
pub(crate) const GENERATION_LIMIT: u32 = 1 << 31;

/// A rewrite job that can run on any thread.
#[derive(Debug)]
pub struct SegmentRewriteJob {
    object_store: Arc<dyn BlockingObjectStore>,
    list: SegmentList,
    /// Whether there are enough segments to merge some.
    may_merge: bool,
    list_size: SegmentListSize,
    /// The position after the last segment that this replica rewrote on its own.
    resume_at: Option<Position>,
    /// An instance dedicated to this job. It protects the job's objects from garbage collection as
    /// it would a replica's: once the instance is terminated, they can no longer be listed.
    instance: u64,
    /// The start of each log, keyed by slot and id.
    starts: HashMap<(u32, u64), LogStart>,
    /// The segments in `list`.
    segments: Vec<Arc<SortedSegment>>,
    /// The first error from each corrupt object that the job has met.
    corruption: RefCell<Vec<ReadError>>,
    /// The object keys of the segments that recent jobs could not rewrite.
    unreadable: Arc<Mutex<BTreeSet<String>>>,
}

/// The result of a [`SegmentRewriteJob`], to be applied to the segment list.
#[derive(Debug)]
pub struct RewrittenSegments {
    instance: u64,
    epoch: u64,
    /// The replaced segments, which are adjacent in the list.
    sources: Vec<ObjectLocation>,
    /// The segment that replaces them, if any.
    replacement: Option<ListedSegment>,
}

/// A finished rewrite whose segment list update has not been applied yet.
#[derive(Debug)]
pub(super) struct PendingRewrite {
    rewritten: RewrittenSegments,
    /// The list version that the last attempt was conditional on.
    version: RegisterVersion,
    /// The commit group number of the last attempt, or 0 before the first.
    number: u64,
}

/// The live and total payload bytes of a segment. `live` is 0 only if no payload is live.
struct SegmentUtilization {
    live: f64,
    total: f64,
    /// Whether a row block without live payloads is corrupt.
    has_corrupt_rows: bool,
}

impl SegmentRewriteJob {
    /// Runs the job. Returns `None` if there was nothing to do. Blocks on object storage, possibly
    /// for minutes.
    ///
    /// # Errors
    /// [`ReadError`] if object storage fails. The segment list is unchanged.
    pub fn run(self) -> Result<Option<RewrittenSegments>, ReadError> {
        self.run_and_report(|_| ())
    }

    /// Like [`run`](Self::run), but passes the corruption that it steps over to `report`.
    ///
    /// # Errors
    /// Same as [`run`](Self::run).
    pub fn run_and_report(
        self,
        report: impl FnMut(&ReadError),
    ) -> Result<Option<RewrittenSegments>, ReadError> {
        let result = self.rewrite();
        self.corruption.into_inner().iter().for_each(report);
        result
    }

    fn rewrite(&self) -> Result<Option<RewrittenSegments>, ReadError> {
        let older = &self.segments[..self.rewritable_count()];
        if older.is_empty() {
            return Ok(None);
        }
        if self.step_over(self.estimate_live_bytes(0))?.is_some_and(|oldest| oldest.live == 0.0) {
            return Ok(Some(self.build_result(0..1, None)));
        }
        if let Some(range) = self.select_segments()
            && let Some(rewritten) = self.step_over(self.rewrite_range(range, false))?
        {
            return Ok(Some(rewritten));
        }
        // Check whether a segment is mostly dead. Payloads tend to expire in order, so the segment
        // after the last rewritten segment is the best guess.
        let next =
            older.iter().position(|sorted| Some(sorted.header.first_position) == self.resume_at);
        for index in next.into_iter().chain([self.random_index(older.len())]) {
            if let Some(segment) = self.step_over(self.estimate_live_bytes(index))?
                && (segment.live < segment.total / 2.0 || segment.has_corrupt_rows)
                && let Some(rewritten) =
                    self.step_over(self.rewrite_range(index..index + 1, true))?
            {
                return Ok(Some(rewritten));
            }
        }
        Ok(None)
    }

    /// Returns how many of the oldest segments may be rewritten or dropped.
    fn rewritable_count(&self) -> usize {
        self.segments.len().saturating_sub(KEPT_SNAPSHOTS)
    }

    /// Turns corruption into `None`. After any error, later jobs leave the segment out for a while.
    fn step_over<T>(&self, result: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
        let Err(error) = result else { return result.map(Some) };
        lock(&self.unreadable).insert(error.file().into());
        if !error.is_corruption() {
            return Err(error);
        }
        self.record_corruption(error);
        Ok(None)
    }

    fn record_corruption(&self, error: ReadError) {
        let mut corruption = self.corruption.borrow_mut();
        if corruption.iter().all(|recorded| recorded.file() != error.file()) {
            corruption.push(error);
        }
    }

    /// Returns the rows that replace an unreadable row block, or the error if it may be live.
    fn infer_rows(&self, index: usize, block: u32, error: ReadError) -> Result<Rows, ReadError> {
        let files = SegmentObjectDirectory(Arc::clone(&self.object_store));
        let starts = |slot, id| self.log_start(slot, id);
        let Some(rows) = infer_dead_rows(&files, &self.segments, index, block, &starts) else {
            return Err(error);
        };
        self.record_corruption(error);
        Ok(rows)
    }

    /// Picks a random index below `count`, so that a job that always fails does not block the
    /// others.
    fn random_index(&self, count: usize) -> usize {
        usize::try_from(self.instance % count.max(1) as u64).unwrap_or(0)
    }

    /// Selects adjacent segments to merge, or one segment to pack.
    fn select_segments(&self) -> Option<Range<usize>> {
        let segments = &self.list.segments[..self.rewritable_count()];
        let unreadable = lock(&self.unreadable);
        let to_candidate = |ListedSegment { sorted, .. }: &ListedSegment| MergeCandidate {
            size_bytes: sorted.size_bytes(),
            copied_bytes: copied_bytes(sorted),
            is_readable: !unreadable.contains(&segment_key(sorted)),
        };
        let candidates: Vec<_> = segments.iter().map(to_candidate).collect();
        let is_long = self.list_size.bytes > self.list_size.limit_bytes / LONG_LIST_DIVISOR;
        let merge = select_merge(&candidates, is_long).filter(|_| self.may_merge);

        // Packing adds data objects to the list, so a full or long list is merged first.
        if self.list_size.is_full() || merge.is_some() && segments.len() > MERGE_PRIORITY_THRESHOLD
        {
            return merge;
        }
        let needs_packing = |index: &usize| {
            let MergeCandidate { copied_bytes, is_readable, .. } = candidates[*index];
            !segments[*index].is_packed && copied_bytes <= MAX_PACKABLE_BYTES && is_readable
        };
        let packable: Vec<_> = (0..segments.len()).filter(needs_packing).collect();
        packable.get(self.random_index(packable.len())).map(|index| *index..index + 1).or(merge)
    }

    fn log_start(&self, slot: u32, id: u64) -> Option<LogStart> {
        self.starts.get(&(slot, id)).copied()
    }

    /// Estimates how many payload bytes of a segment are live.
    #[expect(
        clippy::cast_precision_loss,
        reason = "only an estimate of whether a rewrite is worthwhile"
    )]
    fn estimate_live_bytes(&self, index: usize) -> Result<SegmentUtilization, ReadError> {
        let sorted = &self.segments[index];
        let reader =
            sorted.open_without_wal(&SegmentObjectDirectory(Arc::clone(&self.object_store)))?;
        let mut total = 0.0;
        let mut live = 0.0;
        let mut has_corrupt_rows = false;
        for block in 0..sorted.trailer.block_count() {
            let rows = match reader.read_rows(block) {
                Err(error) if error.is_corruption() => {
                    has_corrupt_rows = true;
                    self.infer_rows(index, block, error)
                }
                rows => rows,
            };
            for NamedRow { slot, log: row, .. } in rows? {
                let first = row.first_offset;
                let next = row.summary.next_offset;
                if row.chunk_count == 0 || first >= next {
                    continue;
                }
                let bytes = row.estimated_payload_bytes() as f64;
                let start = self.log_start(slot, row.summary.id).map_or(next, |start| start.offset);
                total += bytes;
                live +=
                    bytes * next.saturating_sub(start.max(first)) as f64 / (next - first) as f64;
            }
        }
        Ok(SegmentUtilization { live, total, has_corrupt_rows })
    }

    fn build_result(
        &self,
        range: Range<usize>,
        replacement: Option<ListedSegment>,
    ) -> RewrittenSegments {
        assert!(range.end <= self.rewritable_count(), "the newest segments keep their snapshots");
        let sources = self.list.segments[range]
            .iter()
            .map(|listed| segment_location(&listed.sorted))
            .collect();
        RewrittenSegments { instance: self.instance, epoch: self.list.epoch, sources, replacement }
    }

    fn rewrite_range(
        &self,
        range: Range<usize>,
        is_mostly_dead: bool,
    ) -> Result<RewrittenSegments, ReadError> {
        let sources = &self.list.segments[range.clone()];
        let starts: &LogStartLookup<'_> = &|slot, id| self.log_start(slot, id);
        let mut builder = SegmentBuilder::new(self, range.clone())?;
        if let [listed] = sources
            && copied_bytes(&listed.sorted) <= MAX_PACKABLE_BYTES
        {
            let bytes = builder.next_part(usize::MAX)?.unwrap_or_default();
            let BuiltSegment { mut sorted, referenced_objects } = builder.finish()?;
            let mut data_objects =
                DataObjectRange::covering(&referenced_objects, MAX_OBJECT_RANGES);
            let mut segment = InMemorySegment { sorted, bytes: Arc::new(bytes) };
            // If a data object is corrupt, the segment's payloads stay where they are.
            let packed = pack_segment(&segment, starts, self.instance, &*self.object_store);
            if let Some(packed) = self.step_over(packed)?.flatten() {
                sorted = packed.segment.sorted;
                data_objects = packed.data_objects;
                segment = packed.segment;
            } else if !is_mostly_dead {
                let replacement = ListedSegment { is_packed: true, data_objects, ..listed.clone() };
                return Ok(self.build_result(range, Some(replacement)));
            }
            let mut bytes = Some(Arc::unwrap_or_clone(segment.bytes));
            self.object_store.create(segment_location(&sorted), &mut || Ok(bytes.take()))?;
            return Ok(self.build_result(
                range,
                Some(ListedSegment { sorted, data_objects, is_packed: true }),
            ));
        }

        let location = builder.location();
        self.object_store.create(location, &mut || builder.next_part(PART_BYTES))?;
        let BuiltSegment { sorted, referenced_objects } = builder.finish()?;
        // A mostly dead segment may have shrunk enough to be packed.
        let is_packed = !is_mostly_dead
            && sources.iter().all(|listed| listed.is_packed)
            && DataObjectRange::covering(&referenced_objects, usize::MAX).len()
                <= MAX_OBJECT_RANGES;
        let data_objects = DataObjectRange::covering(&referenced_objects, MAX_OBJECT_RANGES);
        Ok(self.build_result(range, Some(ListedSegment { sorted, data_objects, is_packed })))
    }

    /// Prefetches what follows byte `pos` of a segment, beyond what has been `prefetched`.
    /// Otherwise the storage's latency would limit merging to a fraction of the rate of writes.
    fn read_ahead(&self, index: usize, pos: u64, prefetched: &mut u64) {
        let sorted = &self.segments[index];
        let end = (pos - pos % READAHEAD_STEP_BYTES + READAHEAD_BYTES).min(copied_bytes(sorted));
        if end > *prefetched {
            self.object_store.prefetch(segment_location(sorted), pos.max(*prefetched)..end);
            *prefetched = end;
        }
    }

    /// Returns a generation that differs from those of listed segments and of other replicas'
    /// concurrent rewrites. It is never 0, which marks a snapshot.
    fn unused_generation(&self) -> u32 {
        let segments = &self.list.segments;
        // The instance is random. Its low bits already choose the segment.
        let mut generation = (self.instance >> 32) as u32 % GENERATION_LIMIT;
        while generation == 0
            || segments.iter().any(|listed| listed.sorted.trailer.generation == generation)
        {
            generation += 1;
        }
        generation
    }
}

struct BuiltSegment {
    sorted: SortedSegment,
    referenced_objects: BTreeSet<DataObjectId>,
}

/// Builds a merged segment, one upload part at a time.
struct SegmentBuilder<'a> {
    merge: SegmentMerge<crate::objects::SegmentObject>,
    writer: SegmentWriter<()>,
    job: &'a SegmentRewriteJob,
    /// The index of the first source segment.
    first: usize,
    /// The byte position up to which each source has been prefetched.
    prefetched: Vec<u64>,
    /// The data objects that the merged segment references.
    referenced_objects: BTreeSet<DataObjectId>,
    finished: Option<SortedSegment>,
}

impl<'a> SegmentBuilder<'a> {
    fn new(job: &'a SegmentRewriteJob, range: Range<usize>) -> Result<Self, ReadError> {
        let files = SegmentObjectDirectory(Arc::clone(&job.object_store));
        let first = range.start;
        let prefetched = vec![0; range.len()];
        let merge = SegmentMerge::new(&files, &job.segments[range])?;
        let writer = SegmentWriter::in_memory(merge.header, job.unused_generation());
        let referenced_objects = BTreeSet::new();
        Ok(Self { merge, writer, job, first, prefetched, referenced_objects, finished: None })
    }

    fn location(&self) -> ObjectLocation {
        let first_position = self.merge.header.first_position;
        let generation = self.writer.generation;
        ObjectLocation::Segment { first_position, generation }
    }

    /// Returns the next part, or `None` after the last. Every part but the last has at least
    /// `min_bytes`.
    fn next_part(&mut self, min_bytes: usize) -> Result<Option<Vec<u8>>, ReadError> {
        let Self { merge, writer, job, first, prefetched, referenced_objects, finished } = self;
        let starts = &|slot, id| job.log_start(slot, id);
        let infer =
            &mut |source: usize, block, error| job.infer_rows(*first + source, block, error);
        let mut collect_objects = |chunk: Chunk| {
            referenced_objects
                .extend(external_payloads(&chunk).map(|payload| payload.pointer.object()));
            vec![chunk]
        };
        while finished.is_none() && writer.buffered_bytes() < min_bytes {
            if let Some(SourcePosition { source, pos }) = merge.next_read() {
                job.read_ahead(*first + source, pos, &mut prefetched[source]);
            }
            let header = merge.header;
            let trailer = merge.write_next_or_infer(starts, writer, &mut collect_objects, infer)?;
            *finished = trailer.map(|trailer| SortedSegment { header, trailer });
        }
        Ok(Some(writer.take_buffered()).filter(|part| !part.is_empty()))
    }

    fn finish(self) -> Result<BuiltSegment, ReadError> {
        let unfinished = ReadError::Corrupt { file: self.location().object_key(), byte: 0 };
        let sorted = self.finished.ok_or(unfinished)?;
        Ok(BuiltSegment { sorted, referenced_objects: self.referenced_objects })
    }
}

impl RewrittenSegments {
    /// Returns `list` with this rewrite applied, or `None` if it is already applied or no longer
    /// applicable.
    fn apply_to(&self, list: &SegmentList) -> Option<SegmentList> {
        let segments = &list.segments;
        let is_first_source = |listed: &ListedSegment| {
            Some(&segment_location(&listed.sorted)) == self.sources.first()
        };
        let start =
            segments.iter().position(is_first_source).filter(|_| list.epoch == self.epoch)?;
        let range = start..start + self.sources.len();
        let current =
            segments.get(range.clone())?.iter().map(|listed| segment_location(&listed.sorted));
        let is_new = self.replacement.as_ref().is_none_or(|replacement| {
            segments[start].is_packed != replacement.is_packed
                || segment_location(&replacement.sorted) != self.sources[0]
        });
        if !current.eq(self.sources.iter().copied()) || !is_new {
            return None;
        }
        let mut list = list.clone();
        list.segments.splice(range, self.replacement.clone());
        Some(list)
    }
}

impl Replica {
    /// Returns the next rewrite job, to be run on another thread. Pass its result to
    /// [`finish_rewrite`](Self::finish_rewrite). Returns `None` while a previous result is being
    /// journaled.
    pub fn next_rewrite(&mut self) -> Option<SegmentRewriteJob> {
        let segments = self.applied.segment_tracker().filter(|_| self.pending_rewrite.is_none())?;
        let instance = self.latency.rng.next();
        // Now and then, try the unreadable segments again: their corrupt payloads may have expired.
        // The shift keeps this choice independent of the job's choice of a segment.
        if (instance >> 16).is_multiple_of(RETRY_UNREADABLE_ONE_IN) {
            lock(&segments.unreadable).clear();
        }
        let unreadable = Arc::clone(&segments.unreadable);
        let object_store = Arc::clone(&segments.object_store);
        let list = segments.list.clone();
        let logs = &self.applied.state().logs;
        let starts = (0..u32::try_from(logs.slot_count()).ok()?).filter_map(|slot| {
            let (_, log) = logs.get_by_slot(slot)?;
            Some(((slot, log.id), LogStart::of(log)))
        });
        let starts = starts.collect();
        Some(SegmentRewriteJob {
            segments: list.segments.iter().map(|listed| Arc::new(listed.sorted)).collect(),
            object_store,
            may_merge: list.segments.len() > self.profile.unmerged_segments(),
            list_size: self.segment_list_size(),
            resume_at: self.last_rewritten_end,
            list,
            instance,
            starts,
            corruption: RefCell::default(),
            unreadable,
        })
    }

    /// Returns whether the result of a rewrite is being journaled.
    pub fn is_rewriting(&self) -> bool {
        self.pending_rewrite.is_some()
    }

    /// Submits the result of a rewrite. It takes effect once it is in the journal.
    pub fn finish_rewrite(&mut self, now_ns: u64, rewritten: RewrittenSegments) {
        if let ([_], Some(listed)) = (&rewritten.sources[..], &rewritten.replacement) {
            self.last_rewritten_end = Some(listed.sorted.trailer.end_position);
        }
        self.pending_rewrite =
            Some(PendingRewrite { rewritten, version: RegisterVersion::MAX, number: 0 });
        self.advance(now_ns);
    }

    /// Proposes the segment list update of a pending rewrite, and retries whenever the list
    /// changes.
    pub(super) fn advance_rewrite(&mut self) {
        let version = self.segment_list_version();
        let Some(rewrite) =
            self.pending_rewrite.as_ref().filter(|pending| pending.version != version)
        else {
            return;
        };
        let list = self.applied.segment_tracker().map(|segments| &segments.list);
        let list = list.and_then(|list| rewrite.rewritten.apply_to(list));
        let id = CommitGroupId { instance: rewrite.rewritten.instance, number: rewrite.number + 1 };
        // If the id is already settled, peers have terminated this job's instance and will delete
        // its objects.
        let is_terminated = self.applied.is_commit_group_settled(id.instance, id.number);
        if let Some(list) = list.filter(|_| !is_terminated)
            && self.propose_segment_list_with_id(&list, id)
            && let Some(rewrite) = &mut self.pending_rewrite
        {
            rewrite.version = version;
            rewrite.number = id.number;
        } else {
            self.pending_rewrite = None;
        }
    }
}

/// Returns the size of what a rewrite copies at most: everything before the snapshot.
fn copied_bytes(sorted: &SortedSegment) -> u64 {
    sorted.trailer.state_pos
}

pub(super) fn segment_location(sorted: &SortedSegment) -> ObjectLocation {
    let first_position = sorted.header.first_position;
    let generation = sorted.trailer.generation;
    ObjectLocation::Segment { first_position, generation }
}

pub(super) fn segment_key(sorted: &SortedSegment) -> String {
    segment_location(sorted).object_key()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::PayloadLocation;
    use crate::command::{Append, Command};
    use crate::identity::JournalId;
    use crate::objects::InMemoryObjectStore;
    use crate::predecessor::JournalEnd;
    use crate::replica::segments::encode_segment;
    use crate::sorted::format::SortedHeader;
    use crate::state::State;

    #[test]
    fn merge_prefetches_the_payloads_that_it_copies() {
        let mut state = State::default();
        let payload = vec![7; 100_000];
        for log in ["a", "b", "c"].repeat(50) {
            state.apply(&Command::Append(Append::new(log, &payload)), PayloadLocation::Memory);
        }
        let sync = state.logs.begin_sync();
        state.logs.finish_sync(sync);
        state.freeze();
        let header = SortedHeader {
            journal_id: JournalId::new([1; 16]),
            retained_wal_bytes: 0,
            base: None,
            first_position: 0,
            base_time_ms: 0,
            previous_checksum: 0,
        };
        let end = JournalEnd { position: 1, checksum: 0 };
        let (sorted, bytes) = encode_segment(&state, header, end);
        let store = Arc::new(InMemoryObjectStore::default());
        lock(&store.objects).insert(segment_location(&sorted), bytes);
        let logs = state.logs.iter_slots().map(|(slot, _, log)| (slot, log.id));
        let job = SegmentRewriteJob {
            object_store: Arc::clone(&store) as _,
            list: SegmentList::default(),
            may_merge: true,
            list_size: SegmentListSize { bytes: 0, limit_bytes: 1 },
            resume_at: None,
            instance: 1,
            starts: logs.map(|log| (log, LogStart::default())).collect(),
            segments: vec![Arc::new(sorted)],
            corruption: RefCell::default(),
            unreadable: Arc::default(),
        };

        let merged = SegmentBuilder::new(&job, 0..1).unwrap().next_part(usize::MAX).unwrap();

        assert!(merged.unwrap().len() > 150 * payload.len());
        let prefetched = lock(&store.prefetched);
        assert!(prefetched.iter().all(|range| range.end - range.start <= READAHEAD_BYTES));
        assert!(prefetched.is_sorted_by(|a, b| a.end <= b.start), "nothing is prefetched twice");
        let missed_bytes = *lock(&store.max_missed_bytes);
        assert!(missed_bytes < payload.len() as u64, "only rows may be missed");
    }
}
