//! Reads the live payloads of adjacent segments, and builds the segment that replaces them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::{SegmentRewriteJob, copied_bytes, segment_location};
use crate::chunk::Chunk;
use crate::chunk::frames::FramedPayload;
use crate::errors::ReadError;
use crate::objects::location::ObjectLocation;
use crate::objects::{
    DataObjectId, ExternalPayload, PayloadPointer, SegmentObject, SegmentObjectDirectory,
};
use crate::replica::packing::{
    ObjectTarget, OpenObject, PackingPlan, STEP_BYTES, external_payloads,
};
use crate::replica::profile::MIN_EXTERNAL_PAYLOAD_BYTES;
use crate::sorted::file::SortedSegment;
use crate::sorted::merging::{SegmentMerge, SourcePosition};
use crate::sorted::writer::SegmentWriter;

/// The part size for uploading a segment, in bytes.
const PART_BYTES: usize = 8 << 20;

/// How far a merge reads ahead in each of its sources, and in what steps, in bytes.
pub(super) const READAHEAD_BYTES: u64 = 3 << 20;
const READAHEAD_STEP_BYTES: u64 = 1 << 20;

/// One pass over the live payloads of adjacent segments. All passes of a job have the same order.
pub(super) struct SegmentScan<'a> {
    job: &'a SegmentRewriteJob,
    merge: SegmentMerge<SegmentObject>,
    writer: SegmentWriter<()>,
    /// The index of the first source segment.
    first: usize,
    /// The byte position up to which each source has been prefetched.
    prefetched: Vec<u64>,
    /// The merged segment, once the writer has all of it.
    finished: Option<SortedSegment>,
}

impl<'a> SegmentScan<'a> {
    pub(super) fn new(job: &'a SegmentRewriteJob, range: Range<usize>) -> Result<Self, ReadError> {
        let files = SegmentObjectDirectory(Arc::clone(&job.object_store));
        let first = range.start;
        let prefetched = vec![0; range.len()];
        let merge = SegmentMerge::new(&files, &job.segments[range])?;
        let writer = SegmentWriter::in_memory(merge.header, job.unused_generation());
        Ok(Self { job, merge, writer, first, prefetched, finished: None })
    }

    /// Calls `visit` with each payload that is in a data object, and with the slot of its log.
    pub(super) fn for_each_external_payload(
        mut self,
        mut visit: impl FnMut(u32, ExternalPayload),
    ) -> Result<(), ReadError> {
        while self.finished.is_none() {
            let slot = self.merge.next_slot().unwrap_or_default();
            self.step(&mut |chunk| {
                external_payloads(&chunk).for_each(|payload| visit(slot, payload));
                Vec::new()
            })?;
            self.writer.take_buffered();
        }
        Ok(())
    }

    /// Reads about one chunk, and writes the chunks that `transform` returns for it.
    fn step(&mut self, transform: &mut dyn FnMut(Chunk) -> Vec<Chunk>) -> Result<(), ReadError> {
        self.read_ahead();
        let Self { job, merge, writer, first, .. } = self;
        let starts = &|slot, id| job.log_start(slot, id);
        let infer =
            &mut |source: usize, block, error| job.infer_rows(*first + source, block, error);
        let trailer = merge.write_next_or_infer(starts, writer, transform, infer)?;
        self.finished = trailer.map(|trailer| SortedSegment { header: merge.header, trailer });
        Ok(())
    }

    /// Prefetches what follows the next read. Otherwise the storage's latency would limit merging
    /// to a fraction of the rate of writes.
    fn read_ahead(&mut self) {
        let Some(SourcePosition { source, pos }) = self.merge.next_read() else { return };
        let sorted = &self.job.segments[self.first + source];
        let prefetched = &mut self.prefetched[source];
        let end = (pos - pos % READAHEAD_STEP_BYTES + READAHEAD_BYTES).min(copied_bytes(sorted));
        if end > *prefetched {
            self.job.object_store.prefetch(segment_location(sorted), pos.max(*prefetched)..end);
            *prefetched = end;
        }
    }
}

/// Which payloads get a new place.
pub(super) enum Relocation<'a> {
    None,
    /// Those that this plan has written.
    Packed(PackingPlan),
    /// Those in the segments themselves, so that later merges copy only their pointers.
    Inline(ObjectTarget<'a>),
}

pub(super) struct BuiltSegment {
    pub(super) sorted: SortedSegment,
    pub(super) referenced_objects: BTreeSet<DataObjectId>,
}

/// Builds and uploads a segment, one part at a time.
pub(super) struct SegmentBuilder<'a> {
    scan: SegmentScan<'a>,
    relocation: Relocation<'a>,
    /// The object that inline payloads are moving to.
    open_object: Option<OpenObject>,
    referenced_objects: BTreeSet<DataObjectId>,
}

impl<'a> SegmentBuilder<'a> {
    pub(super) fn new(scan: SegmentScan<'a>, relocation: Relocation<'a>) -> Self {
        Self { scan, relocation, open_object: None, referenced_objects: BTreeSet::new() }
    }

    /// Creates the segment. It exists only after all of its new data objects do.
    pub(super) fn upload(mut self) -> Result<BuiltSegment, ReadError> {
        let location = ObjectLocation::Segment {
            first_position: self.scan.merge.header.first_position,
            generation: self.scan.writer.generation,
        };
        self.scan.job.object_store.create(location, &mut || self.next_segment_part())?;
        let unfinished = ReadError::Corrupt { file: location.object_key(), byte: 0 };
        let sorted = self.scan.finished.ok_or(unfinished)?;
        Ok(BuiltSegment { sorted, referenced_objects: self.referenced_objects })
    }

    fn has_segment_part(&self) -> bool {
        self.scan.finished.is_some() || self.scan.writer.buffered_bytes() >= PART_BYTES
    }

    /// Returns the next part of the segment, or `None` after the last.
    fn next_segment_part(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        while !self.has_segment_part() {
            self.step()?;
            if let Some(object) = &self.open_object
                && let Relocation::Inline(target) = self.relocation
            {
                let location = object.id.location();
                target.object_store.create(location, &mut || self.next_object_part(target))?;
                self.open_object = None;
            }
        }
        Ok(Some(self.scan.writer.take_buffered()).filter(|part| !part.is_empty()))
    }

    /// Returns the next part of the open object, or `None` after the last. The object ends with the
    /// segment's part at the latest, since that part stays in memory meanwhile.
    fn next_object_part(&mut self, target: ObjectTarget<'_>) -> Result<Option<Vec<u8>>, ReadError> {
        let has_room = |object: &OpenObject| {
            object.size_bytes < target.object_bytes && (object.unwritten.len() as u64) < STEP_BYTES
        };
        while !self.has_segment_part() && self.open_object.as_ref().is_some_and(has_room) {
            self.step()?;
        }
        Ok(self.open_object.as_mut().and_then(OpenObject::take_part))
    }

    fn step(&mut self) -> Result<(), ReadError> {
        let Self { scan, relocation, open_object, referenced_objects } = self;
        scan.step(&mut |chunk| {
            let chunks = match relocation {
                Relocation::None => vec![chunk],
                Relocation::Packed(plan) => {
                    relocate_payloads(&chunk, |framed| plan.relocate(ExternalPayload::of(framed)?))
                }
                Relocation::Inline(target) => relocate_payloads(&chunk, |framed| {
                    let bytes = framed.payload.bytes;
                    if framed.object_size.is_some() || bytes.len() < MIN_EXTERNAL_PAYLOAD_BYTES {
                        return None;
                    }
                    Some(open_object.get_or_insert_with(|| target.start_object()).push(bytes))
                }),
            };
            let payloads = chunks.iter().flat_map(external_payloads);
            referenced_objects.extend(payloads.map(|payload| payload.pointer.object()));
            chunks
        })
    }
}

/// Replaces each payload of `chunk` for which `relocate` returns a pointer with that pointer.
#[expect(clippy::cast_possible_truncation, reason = "a payload is at most 1 GiB")]
fn relocate_payloads(
    chunk: &Chunk,
    mut relocate: impl FnMut(&FramedPayload<'_>) -> Option<PayloadPointer>,
) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    let mut open = Chunk::new(chunk.first_offset(), chunk.log_byte_range().start);
    let mut payloads = chunk.payloads(&chunk.start_cursor(), &chunk.end_cursor());
    let mut encoded_pointer = Vec::new();
    while let Some(mut framed) = payloads.next_framed() {
        if let Some(pointer) = relocate(&framed) {
            encoded_pointer.clear();
            pointer.encode(&mut encoded_pointer);
            framed.object_size.get_or_insert(framed.payload.bytes.len() as u32);
            framed.payload.bytes = &encoded_pointer;
        }
        chunks.extend(open.push_or_roll(&framed));
    }
    chunks.push(open);
    chunks
}
