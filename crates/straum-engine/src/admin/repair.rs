//! Makes a corrupt journal usable again. Lost offsets get placeholders, so that every other payload
//! keeps its offset, and no offset is assigned twice.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::output::{Output, pipe};
use super::replay::{OPEN_END_CHECKSUM, placeholder_counts};
use super::storage::{Storage, segment_location};
use super::verify::Assessment;
use super::view::{Part, segment_id};
use super::walk::{Depth, Item, Selection};
use super::{AdminError, Progress, Result, io_error};
use crate::chunk::Chunk;
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::objects::ExternalPayload;
use crate::objects::location::ObjectLocation;
use crate::offset::Offset;
use crate::predecessor::JournalEnd;
use crate::replica::packing::external_payloads;
use crate::replica::segments::ListedSegment;

/// The register that holds the position at which the last repair began.
pub(super) const REPAIR_REGISTER: &str = "repair/position";

type Emit<'a> = &'a mut dyn FnMut(u32, Chunk) -> Result<()>;

impl Assessment {
    /// Gives up exactly what the [report](Self::report) lists. Rewrites the affected segments,
    /// and moves the files that they replace into a new directory within the storage, whose name
    /// it returns. Deletes nothing. If it is interrupted, verify and repair again.
    ///
    /// A directory must have been [locked](Storage::lock_directory) before it was verified. The
    /// brokers of a bucket must be stopped.
    ///
    /// # Errors
    /// Returns [`InUse`](AdminError::InUse) if a broker has written to the bucket since it
    /// was verified, [`Unstable`](AdminError::Unstable) rather than give up anything else, or a
    /// storage error.
    pub fn repair(mut self, progress: Progress<'_>) -> Result<String> {
        let view = &self.view;
        let storage = &view.storage.clone();
        // The first anchor breaks the chain, which stops any broker that was only paused.
        let is_open = self.findings.has_unknown_losses && view.end.checksum != OPEN_END_CHECKSUM;
        let checksum = if is_open { OPEN_END_CHECKSUM } else { !view.end.checksum };
        let end = JournalEnd { position: view.unused_position, checksum };
        let mut output = Output::new(storage, &view.listing, view.journal_id, end);
        output.append_anchor(view.state.time_ms)?;
        let selection = view.select_all();
        let sizes =
            view.parts.iter().map(|part| part.segment().map_or(0, |sorted| sorted.size_bytes()));
        let (mut done_bytes, total_bytes) = (0, sizes.clone().sum());
        for (index, size_bytes) in sizes.enumerate() {
            if !self.keep_part(index, &selection, &mut output)? {
                self.rewrite_part(index, &selection, &mut output)?;
            }
            done_bytes += size_bytes;
            progress(done_bytes, total_bytes);
        }
        // A second snapshot keeps the loss of one file from costing all metadata.
        let register = Some((REPAIR_REGISTER, &end.position.to_le_bytes()[..]));
        output.write_state(&mut self.view.state, register)?;
        output.mark_completed();
        output.write_state(&mut self.view.state, register)?;
        output.commit_atomically()?;
        let directory = format!("quarantine/{}", output.end.position);
        self.quarantine(&output.segments, &directory)?;
        Ok(directory)
    }

    /// Adds a part to the output as it is, unless it has to be rewritten.
    fn keep_part(
        &self,
        index: usize,
        selection: &Selection,
        output: &mut Output<'_>,
    ) -> Result<bool> {
        let part = &self.view.parts[index];
        let is_listed =
            part.data_objects.is_some() || matches!(output.storage, Storage::Directory(_));
        let Some(sorted) = part.segment().filter(|_| !part.is_corrupt && is_listed) else {
            return Ok(false);
        };
        let data_objects = part.data_objects.clone().unwrap_or_default();
        let depth = if part.data_objects.is_some() { Depth::Chunks } else { Depth::Rows };
        let (mut rows, mut needs_rewrite) = (BTreeMap::new(), false);
        self.view.walk(index..index + 1, selection, depth, &mut |_, item| {
            needs_rewrite |= match item {
                Item::Row(slot, first, summary) => {
                    rows.insert(slot, summary);
                    let offsets = next_needed(slot, selection, output)..summary.next_offset;
                    offsets.start < first || self.findings.overlaps_hole(summary.id, &offsets)
                }
                // Garbage collection would delete a payload whose deletion is lost.
                Item::Chunk(_, chunk) => {
                    external_payloads(&chunk).any(|ExternalPayload { pointer, .. }| {
                        !data_objects.iter().any(|it| it.contains(pointer.instance, pointer.number))
                    })
                }
                Item::Damage(..) => return Err(AdminError::Unstable),
            };
            Ok(())
        })?;
        // A rewrite drops the rows of deleted logs, and that deletion may be lost. Reads would
        // take the missing row to mean that the earlier segments have nothing of the log either.
        needs_rewrite |= output.logs.iter().any(|(slot, written)| {
            selection[slot].start < written.next_offset && !rows.contains_key(slot)
        });
        if !needs_rewrite {
            output.logs.extend(rows);
            let is_packed = data_objects.is_empty();
            output.segments.push(ListedSegment { sorted: **sorted, data_objects, is_packed });
        }
        Ok(!needs_rewrite)
    }

    fn rewrite_part(
        &self,
        index: usize,
        selection: &Selection,
        output: &mut Output<'_>,
    ) -> Result<()> {
        let view = &self.view;
        let Part { positions, .. } = &view.parts[index];
        let mut cursors = vec![(0, 0); view.state.logs.slot_count()];
        for slot in selection.keys() {
            let end_bytes = output.logs.get(slot).map_or(0, |written| written.end_bytes);
            cursors[*slot as usize] = (next_needed(*slot, selection, output), end_bytes);
        }
        let produce = |emit: Emit<'_>| {
            view.walk(index..index + 1, selection, Depth::Chunks, &mut |_, item| match item {
                Item::Chunk(slot, chunk) => {
                    self.emit_chunk(slot, chunk, &mut cursors[slot as usize], emit)
                }
                Item::Row(slot, _, summary) => {
                    let end = summary.next_offset.min(selection[&slot].end);
                    self.emit_placeholders(slot, end, &mut cursors[slot as usize], emit)
                }
                Item::Damage(..) => Ok(()),
            })
        };
        pipe(produce, |chunks| {
            if let Some(next) = view.parts.get(index + 1) {
                let own = view.parts[index].segment().map(|sorted| sorted.trailer.last_checksum);
                let expected = next.segment().map(|sorted| sorted.header.previous_checksum);
                let checksum = expected.or(own).unwrap_or(0);
                let end = JournalEnd { position: positions.end, checksum };
                return output.write_payloads(&view.state, (positions.start, end), None, chunks);
            }
            output.write_payloads(&view.state, (positions.start, output.end), None, chunks)?;
            while chunks.peek().is_some() {
                let start = output.end.position;
                output.append_anchor(view.state.time_ms)?;
                output.write_payloads(&view.state, (start, output.end), None, chunks)?;
            }
            Ok(())
        })
    }

    /// Emits the payloads of a chunk that are not given up. `cursor` is the log's next offset and
    /// the size of its payloads so far.
    fn emit_chunk(
        &self,
        slot: u32,
        chunk: Chunk,
        cursor: &mut (Offset, u64),
        emit: Emit<'_>,
    ) -> Result<()> {
        let Some((_, log)) = self.view.state.logs.get_by_slot(slot) else { return Ok(()) };
        let is_lost = |offsets: Range<Offset>| self.findings.overlaps_hole(log.id, &offsets);
        let (mut from, mut pieces) = (chunk.seek(cursor.0), Vec::new());
        if from.pos == 0 && !is_lost(chunk.first_offset()..chunk.next_offset()) {
            pieces.push(chunk);
        } else {
            let mut to = from;
            while let (end, payload) = (to, chunk.next_payload(&mut to))
                && from.pos < chunk.end_cursor().pos
            {
                if payload.is_none_or(|payload| is_lost(payload.offset..chunk.offset_at(&to))) {
                    pieces.extend((from.pos < end.pos).then(|| chunk.copy_to_chunk(from, end)));
                    from = if payload.is_some() { to } else { chunk.end_cursor() };
                }
            }
        }
        for piece in pieces {
            self.emit_placeholders(slot, piece.first_offset(), cursor, emit)?;
            *cursor = (piece.next_offset(), piece.log_byte_range().end);
            emit(slot, piece)?;
        }
        Ok(())
    }

    /// Emits placeholders up to offset `end`. Lost control records of aborts are restored, because
    /// consumers would otherwise also skip the producer's next transaction. A placeholder ends where
    /// an open transaction starts, because they cannot read past one that spans the last stable offset.
    fn emit_placeholders(
        &self,
        slot: u32,
        end: Offset,
        cursor: &mut (Offset, u64),
        emit: Emit<'_>,
    ) -> Result<()> {
        let Some((name, log)) = self.view.state.logs.get_by_slot(slot).filter(|_| cursor.0 < end)
        else {
            return Ok(());
        };
        self.findings.check_lost(log.id, cursor.0..end)?;
        let aborts = self.aborts.range((slot, cursor.0)..(slot, end));
        let markers = aborts.map(|((_, offset), abort)| (*offset, Some(abort.producer)));
        let starts = self.view.state.logs.unstable.open_starts(slot, cursor.0..end);
        let boundaries = starts.chain([end]).map(|offset| (offset, None)).chain(markers);
        for (offset, producer) in boundaries.collect::<BTreeMap<_, _>>() {
            let placeholder = self.format.placeholder_for(name);
            let marker = producer.map(self.format.abort_marker);
            let placeholders =
                placeholder_counts(cursor.0..offset).map(|count| (placeholder, count));
            for (payload, count) in placeholders.chain(marker.as_deref().map(|marker| (marker, 1)))
            {
                let mut chunk = Chunk::new(cursor.0, cursor.1);
                chunk.push(payload, None, count, 0);
                *cursor = (chunk.next_offset(), chunk.log_byte_range().end);
                emit(slot, chunk)?;
            }
        }
        Ok(())
    }

    /// Moves the files that the repaired journal no longer uses into `directory`.
    fn quarantine(&self, segments: &[ListedSegment], directory: &str) -> Result<()> {
        let view = &self.view;
        let kept: BTreeSet<_> = segments.iter().map(|listed| segment_id(&listed.sorted)).collect();
        let replaced =
            view.listing.segments.iter().map(|(id, _)| *id).filter(|id| !kept.contains(id));
        match &view.storage {
            Storage::Directory(files) => {
                let retained: BTreeSet<_> = segments
                    .iter()
                    .filter_map(|listed| listed.sorted.retained_wal_name())
                    .collect();
                let wal_segments =
                    view.listing.wal_segments.iter().map(|first| wal_segment_name(*first));
                let names =
                    replaced.map(|(first, generation)| sorted_segment_name(first, generation));
                for name in names.chain(wal_segments.filter(|name| !retained.contains(name))) {
                    files.move_into(&name, directory).map_err(io_error(&name))?;
                }
            }
            Storage::Bucket(bucket) => {
                // Segments that were replaced earlier are left to garbage collection.
                let rewritten: BTreeSet<_> = segments
                    .iter()
                    .map(|listed| segment_id(&listed.sorted))
                    .filter(|id| {
                        view.listing.segments.binary_search_by_key(id, |(id, _)| *id).is_err()
                    })
                    .map(|(first, _)| first)
                    .collect();
                let tail_start = view.parts.last().map_or(0, |tail| tail.positions.start);
                let replaced =
                    replaced.filter(|(first, _)| rewritten.contains(first) || *first >= tail_start);
                let entries =
                    self.findings.unusable_entries.iter().copied().map(ObjectLocation::Entry);
                for location in replaced.map(segment_location).chain(entries) {
                    let moved = bucket
                        .copy_into(location, directory)
                        .and_then(|()| bucket.delete(location));
                    moved.map_err(io_error(&bucket.object_key(location)))?;
                }
                // These stay in place too, since they may hold intact payloads.
                for location in &self.corrupt_objects {
                    bucket
                        .copy_into(*location, directory)
                        .map_err(io_error(&bucket.object_key(*location)))?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the first retained offset of a log that the output does not have yet.
fn next_needed(slot: u32, selection: &Selection, output: &Output<'_>) -> Offset {
    let written = output.logs.get(&slot).map_or(0, |written| written.next_offset);
    written.max(selection[&slot].start)
}
