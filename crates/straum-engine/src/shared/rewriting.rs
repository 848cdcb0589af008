//! Rewrites sorted segments: merges neighbours without records that were cut off and logs that were dropped, brings
//! the records of each log together, and drops the oldest segment when nothing of it is left. Another thread does the
//! work, which counts when it is on the list of segments.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use super::Replica;
use super::packing::{MOST_RANGES, pack, places};
use super::segments::{DataObjects, ListedSegment, SegmentList};
use crate::chunk::Chunk;
use crate::command::RegisterVersion;
use crate::errors::ReadError;
use crate::objects::place::StorePlace;
use crate::objects::{ObjectFolder, Objects, SegmentInMemory};
use crate::offset::Offset;
use crate::sorted::file::SortedSegment;
use crate::sorted::merging::{LogStarts, SegmentMerge};
use crate::sorted::writer::SegmentWriter;

const MERGED: usize = 8;

/// The number of segments above which merging comes before packing.
const MANY: usize = 2 * MERGED;

/// The largest segment, in bytes, as on a disk.
const MOST_BYTES: u64 = 1 << 30;

/// The largest segment that is packed, in bytes: it is in memory meanwhile.
const MOST_HELD_BYTES: u64 = 64 << 20;

/// The size of the parts in which a segment is put, in bytes.
const PART_BYTES: usize = 8 << 20;

/// A piece of rewriting, for any thread.
#[derive(Debug)]
pub struct SegmentRewrite {
    objects: Arc<dyn Objects>,
    list: SegmentList,
    /// An instance for this work alone. Its objects are as safe from removal as those of a replica: if the instance is
    /// ended, they cannot get on the list.
    instance: u64,
    /// The start offset of each log, and the size of all records before it, by the log's slot and id.
    starts: HashMap<(u32, u64), (Offset, u64)>,
}

/// The result of a [`SegmentRewrite`], for the list of segments.
#[derive(Debug)]
pub struct RewrittenSegments {
    instance: u64,
    epoch: u64,
    /// The segments that are replaced: neighbours on the list.
    sources: Vec<StorePlace>,
    /// The segment that replaces them, if there is one.
    by: Option<ListedSegment>,
}

/// Rewritten segments on their way to the list.
#[derive(Debug)]
pub(super) struct PendingRewrite {
    kept: RewrittenSegments,
    /// The version of the list that the last attempt was to change.
    version: RegisterVersion,
    number: u64,
}

/// The size of a segment's records, of all and of those that are left. The latter is 0 only if none is left.
struct LiveBytes {
    left: f64,
    all: f64,
}

impl SegmentRewrite {
    /// Does the work. None if there was nothing to do. It waits for the store, perhaps for minutes.
    ///
    /// # Errors
    /// [`ReadError`]; nothing has changed.
    pub fn run(self) -> Result<Option<RewrittenSegments>, ReadError> {
        // The newest stays, since replicas start with it.
        let Some((_, [oldest, ..])) = self.list.segments.split_last() else { return Ok(None) };
        if self.left_of(oldest)?.left == 0.0 {
            return Ok(Some(self.kept(0..1, None)));
        }
        if let Some(run) = self.choose() {
            return self.make_one(run, false).map(Some);
        }
        // Much of one of them may be dead.
        let index = self.pick(self.list.segments.len() - 1);
        let LiveBytes { left, all } = self.left_of(&self.list.segments[index])?;
        if left < all / 2.0 {
            return self.make_one(index..index + 1, true).map(Some);
        }
        Ok(None)
    }

    /// Chooses any of `count`: a piece of work that always fails does not keep the others from being done.
    fn pick(&self, count: usize) -> usize {
        usize::try_from(self.instance % count.max(1) as u64).unwrap_or(0)
    }

    /// Chooses neighbours to merge, or a segment to pack.
    fn choose(&self) -> Option<Range<usize>> {
        let size = |listed: &ListedSegment| listed.sorted.size_bytes();
        let all = &self.list.segments[..self.list.segments.len() - 1];
        let is_small = |one: &ListedSegment| size(one) <= MOST_BYTES / MERGED as u64;
        // The largest is at most half of the result, so that no byte is written often.
        let grows = |run: &[ListedSegment]| {
            let sizes = run.iter().map(size);
            2 * sizes.clone().max().unwrap_or(0) <= sizes.sum()
        };
        let few = all.windows(MERGED).enumerate();
        let few = few.filter(|(_, run)| run.iter().all(is_small) && grows(run));
        let few: Vec<_> = few.map(|(index, _)| index..index + MERGED).collect();
        let is_apart = |one: &ListedSegment| !one.is_packed && size(one) <= MOST_HELD_BYTES;
        let apart = all.iter().enumerate().filter(|(_, one)| is_apart(one));
        let apart: Vec<_> = apart.map(|(index, _)| index..index + 1).collect();
        let is_first = apart.is_empty() || (all.len() > MANY && !few.is_empty());
        let first = if is_first { few } else { apart };
        first.get(self.pick(first.len())).cloned()
    }

    fn start(&self, slot: u32, id: u64) -> Option<(Offset, u64)> {
        self.starts.get(&(slot, id)).copied()
    }

    /// Estimates how many records of a segment are left.
    #[expect(clippy::cast_precision_loss, reason = "it is a guess about whether work pays")]
    fn left_of(&self, listed: &ListedSegment) -> Result<LiveBytes, ReadError> {
        let open = listed.sorted.open_rows(&ObjectFolder(Arc::clone(&self.objects)))?;
        let (mut all, mut left) = (0.0, 0.0);
        for number in 0..listed.sorted.trailer.blocks() {
            let Some(block) = open.block(number)? else { break };
            for (_, slot, located) in open.rows(&block)? {
                let (first, next) = (located.first_offset, located.summary.next_offset);
                if located.chunks == 0 || first >= next {
                    continue;
                }
                let bytes = located.record_bytes() as f64;
                let start = self.start(slot, located.summary.id).map_or(next, |(start, _)| start);
                all += bytes;
                left +=
                    bytes * next.saturating_sub(start.max(first)) as f64 / (next - first) as f64;
            }
        }
        Ok(LiveBytes { left, all })
    }

    fn kept(&self, run: Range<usize>, by: Option<ListedSegment>) -> RewrittenSegments {
        let sources = self.list.segments[run].iter().map(|one| place_of(&one.sorted)).collect();
        RewrittenSegments { instance: self.instance, epoch: self.list.epoch, sources, by }
    }

    fn make_one(
        &self,
        run: Range<usize>,
        much_is_gone: bool,
    ) -> Result<RewrittenSegments, ReadError> {
        let sources = &self.list.segments[run.clone()];
        let starts: &LogStarts<'_> = &|slot, id| self.start(slot, id);
        let mut making = SegmentBuilder::begin(sources, &self.objects, self.generation(), starts)?;
        if let [one] = sources
            && one.sorted.size_bytes() <= MOST_HELD_BYTES
        {
            let bytes = making.next_part(usize::MAX)?.unwrap_or_default();
            let (mut sorted, objects) = making.made()?;
            let mut data = DataObjects::ranges(&objects, MOST_RANGES);
            let mut segment = SegmentInMemory { sorted, bytes: Arc::new(bytes) };
            if let Some(packed) = pack(&segment, starts, self.instance, &*self.objects)? {
                (sorted, data) = (packed.segment.sorted, packed.data);
                segment = packed.segment;
            } else if !much_is_gone {
                let by = ListedSegment { is_packed: true, data, ..one.clone() };
                return Ok(self.kept(run, Some(by)));
            }
            let mut bytes = Some(Arc::unwrap_or_clone(segment.bytes));
            self.objects.create(place_of(&sorted), &mut || Ok(bytes.take()))?;
            return Ok(self.kept(run, Some(ListedSegment { sorted, data, is_packed: true })));
        }
        let place = making.place();
        self.objects.create(place, &mut || making.next_part(PART_BYTES))?;
        let (sorted, objects) = making.made()?;
        // If much is gone, what is left may have become small enough to be packed.
        let is_packed = !much_is_gone
            && sources.iter().all(|one| one.is_packed)
            && DataObjects::ranges(&objects, usize::MAX).len() <= MOST_RANGES;
        let data = DataObjects::ranges(&objects, MOST_RANGES);
        Ok(self.kept(run, Some(ListedSegment { sorted, data, is_packed })))
    }

    /// A generation that no segment on the list has, nor one that another replica makes now.
    fn generation(&self) -> u32 {
        let all = &self.list.segments;
        let mut generation = (self.instance >> 32) as u32;
        while all.iter().any(|one| one.sorted.trailer.generation == generation) {
            generation = generation.wrapping_add(1);
        }
        generation
    }
}

/// Builds a segment of others, a part at a time.
struct SegmentBuilder<'a> {
    merging: SegmentMerge<crate::objects::SegmentObject>,
    writer: SegmentWriter<()>,
    starts: &'a LogStarts<'a>,
    /// The objects that it refers to, by instance and number.
    objects: BTreeSet<(u64, u64)>,
    made: Option<SortedSegment>,
}

impl<'a> SegmentBuilder<'a> {
    fn begin(
        sources: &[ListedSegment],
        objects: &Arc<dyn Objects>,
        generation: u32,
        starts: &'a LogStarts<'a>,
    ) -> Result<Self, ReadError> {
        let sources: Vec<_> = sources.iter().map(|it| Arc::new(it.sorted)).collect();
        let merging = SegmentMerge::begin(&ObjectFolder(Arc::clone(objects)), &sources)?;
        let writer = SegmentWriter::in_memory(merging.header, generation);
        Ok(Self { merging, writer, starts, objects: BTreeSet::new(), made: None })
    }

    fn place(&self) -> StorePlace {
        let (first_position, generation) =
            (self.merging.header.first_position, self.writer.generation);
        StorePlace::Segment { first_position, generation }
    }

    /// The next part, with at least `least_bytes`, unless it is the last one. None after that.
    fn next_part(&mut self, least_bytes: usize) -> Result<Option<Vec<u8>>, ReadError> {
        let Self { merging, writer, starts, objects, made } = self;
        let mut note = |chunk: Chunk| {
            objects.extend(places(&chunk).map(|(place, _)| (place.instance, place.number)));
            vec![chunk]
        };
        while made.is_none() && writer.waiting_bytes() < least_bytes {
            let header = merging.header;
            let trailer = merging.put_next_as(starts, writer, &mut note)?;
            *made = trailer.map(|trailer| SortedSegment { header, trailer });
        }
        Ok(Some(writer.take()).filter(|part| !part.is_empty()))
    }

    /// The finished segment, with the objects that it refers to.
    fn made(self) -> Result<(SortedSegment, BTreeSet<(u64, u64)>), ReadError> {
        let unfinished = ReadError::Damaged { file: self.place().name(), byte: 0 };
        Ok((self.made.ok_or(unfinished)?, self.objects))
    }
}

impl RewrittenSegments {
    /// The list with these changes. None if it has them already, or cannot have them any more.
    fn put_into(&self, list: &SegmentList) -> Option<SegmentList> {
        let all = &list.segments;
        let begins = |one: &ListedSegment| Some(&place_of(&one.sorted)) == self.sources.first();
        let start = all.iter().position(begins).filter(|_| list.epoch == self.epoch)?;
        let run = start..start + self.sources.len();
        let are_there = all.get(run.clone())?.iter().map(|one| place_of(&one.sorted));
        let is_new = self.by.as_ref().is_none_or(|by| {
            all[start].is_packed != by.is_packed || place_of(&by.sorted) != self.sources[0]
        });
        if !are_there.eq(self.sources.iter().copied()) || !is_new {
            return None;
        }
        let mut list = list.clone();
        list.segments.splice(run, self.by.clone());
        Some(list)
    }
}

impl Replica {
    /// The next piece of rewriting, for another thread. Give its result to [`finish_rewrite`](Self::finish_rewrite).
    /// None while one is on its way to the journal.
    pub fn next_rewrite(&mut self) -> Option<SegmentRewrite> {
        let segments = self.applied.segments().filter(|_| self.rewrite.is_none())?;
        let instance = self.store.random.next();
        let (objects, list) = (Arc::clone(&segments.objects), segments.list.clone());
        let logs = &self.applied.state().logs;
        let starts = (0..u32::try_from(logs.slots()).ok()?).filter_map(|slot| {
            let (_, log) = logs.at(slot)?;
            Some(((slot, log.id), (log.start_offset(), log.start_bytes())))
        });
        let starts = starts.collect();
        Some(SegmentRewrite { objects, list, instance, starts })
    }

    /// Whether rewritten segments are on their way to the journal.
    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Takes in rewritten segments. They count when they are in the journal.
    pub fn finish_rewrite(&mut self, now_ns: u64, kept: RewrittenSegments) {
        self.rewrite = Some(PendingRewrite { kept, version: RegisterVersion::MAX, number: 0 });
        self.advance(now_ns);
    }

    /// Puts rewritten segments on the list, and does so again if the list has changed meanwhile.
    pub(super) fn advance_rewrite(&mut self) {
        let version = self.list_version();
        let Some(rewrite) = self.rewrite.as_ref().filter(|one| one.version != version) else {
            return;
        };
        let list = self.applied.segments().map(|segments| &segments.list);
        let list = list.and_then(|list| rewrite.kept.put_into(list));
        let batch = (rewrite.kept.instance, rewrite.number + 1);
        // If the batch has taken effect, others have taken this work for abandoned, and its objects go.
        let is_over = self.applied.has(batch.0, batch.1);
        if let Some(list) = list.filter(|_| !is_over)
            && self.put_list(&list, batch)
            && let Some(rewrite) = &mut self.rewrite
        {
            (rewrite.version, rewrite.number) = (version, batch.1);
        } else {
            self.rewrite = None;
        }
    }
}

pub(super) fn place_of(sorted: &SortedSegment) -> StorePlace {
    let (first_position, generation) = (sorted.header.first_position, sorted.trailer.generation);
    StorePlace::Segment { first_position, generation }
}
