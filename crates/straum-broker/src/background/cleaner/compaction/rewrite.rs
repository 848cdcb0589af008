//! The second scan of a compaction pass. It rewrites the retained records, keeping their original
//! batches or merging them into new batches.

use std::ops::{Range, RangeInclusive};
use std::{io, mem};

use roaring::RoaringTreemap;
use straum_engine::{Offset, Payload};
use straum_protocol::batch::{self, BatchHeader, base_offset, encode_header, rebuild_with_records};
use straum_protocol::compression::Codec;
use straum_protocol::records::{self, RecordIter, put_record};

use super::pass::CompactableLog;
use super::scan::BatchSummary;

/// A batch of at least this many bytes is copied unchanged if all its records are retained.
const MIN_VERBATIM_BATCH_BYTES: usize = 8 * 1024;

/// The maximum uncompressed size of a merged batch, in bytes. A single record may exceed it.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// The same limit for the records of a single compressed batch. They must fit in one write, even if
/// their producer compressed them far better than the broker does.
const MAX_PIECE_BYTES: usize = 4 * 1024 * 1024;

/// The maximum number of offsets that a batch spans.
const MAX_OFFSET_SPAN: u32 = 1 << 31;

/// Retention deletes a batch only when its newest record has expired. The timestamps of a batch
/// therefore rise by at most this fraction of the retention time.
const RETENTION_DIVISOR: u64 = 8;

/// A batch to append to the compacted prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactedBatch {
    /// The encoded batch.
    pub bytes: Vec<u8>,
    /// The number of offsets from the end of the previous batch through this batch's last record.
    pub count: u32,
    /// The maximum time, in Unix milliseconds. A record without a timestamp has its source batch's.
    pub time_ms: u64,
}

/// A batch that is being built.
#[derive(Debug)]
struct OpenBatch {
    header: BatchHeader,
    first_offset: Offset,
    last_offset: Offset,
    /// The time of the first record, in Unix milliseconds. A record without a timestamp has its
    /// append time.
    first_time_ms: u64,
    /// The maximum of the records' times, in Unix milliseconds.
    max_time_ms: u64,
    /// Whether the records come from batches with timestamps.
    has_timestamps: bool,
    body: Vec<u8>,
}

/// Builds the compacted prefix, in offset order.
#[derive(Debug)]
pub(crate) struct BatchRewriter {
    /// The times within the topic's retention, in Unix milliseconds; `None` if the topic has no
    /// retention time.
    retained_times: Option<RangeInclusive<u64>>,
    end: Offset,
    open: Option<OpenBatch>,
    finished: Vec<CompactedBatch>,
    finished_bytes: usize,
}

impl BatchRewriter {
    /// Creates a rewriter for a topic that retains records with these times, in Unix milliseconds.
    pub(crate) fn new(retained_times: Option<RangeInclusive<u64>>) -> Self {
        Self { retained_times, end: 0, open: None, finished: Vec::new(), finished_bytes: 0 }
    }

    /// Returns whether a record at `later_ms` would keep a record at `first_ms` beyond its
    /// retention. All expired records count as having the same time, and so do all future records.
    /// Timestamps can therefore split a batch only about [`RETENTION_DIVISOR`] times.
    fn delays_expiry(&self, first_ms: u64, later_ms: u64) -> bool {
        let Some(times) = &self.retained_times else { return false };
        let oldest_ms = *times.start();
        let now_ms = *times.end();
        if first_ms < oldest_ms {
            return later_ms >= oldest_ms;
        }
        later_ms.min(now_ms).saturating_sub(first_ms) > (now_ms - oldest_ms) / RETENTION_DIVISOR
    }

    /// Rewrites the retained records of a batch. `first` is the number of its first record in the
    /// pass.
    ///
    /// # Errors
    /// Fails if the records cannot be compressed, or `log` aborts the pass.
    pub(crate) fn rewrite_batch(
        &mut self,
        log: &impl CompactableLog,
        payload: &Payload<'_>,
        retained: &RoaringTreemap,
        first: u64,
    ) -> io::Result<()> {
        let BatchSummary { header, record_count: count } = BatchSummary::of(payload);
        let numbers = first..first + count;
        let retained_count =
            numbers.clone().filter(|number| retained.contains(*number)).count() as u64;
        if retained_count == 0 {
            return Ok(());
        }

        let first_ms = |header: &BatchHeader| match header.base_time_ms.try_into() {
            Ok(time_ms) if !header.has_append_time => time_ms,
            _ => payload.time_ms,
        };
        let needs_rewrite = |header: &BatchHeader| {
            retained_count < count
                || payload.bytes.len() < MIN_VERBATIM_BATCH_BYTES
                || self.delays_expiry(first_ms(header), payload.time_ms)
        };
        // An unreadable batch is retained whole, like a batch that needs no change.
        let Some(header) = header.filter(needs_rewrite) else { return self.copy_verbatim(payload) };
        let Some(body) = log.decompress(header, payload.bytes)? else {
            return self.copy_verbatim(payload);
        };

        let records = numbers
            .zip(RecordIter::new(header, &body))
            .filter_map(|(number, record)| retained.contains(number).then_some(record));
        // Compressed in small pieces, similar records could take hundreds of times more space.
        let stays_together = header.compression != 0
            && records.clone().map(|record| record.content.len()).sum::<usize>() > MAX_BATCH_BYTES;
        if !stays_together {
            return self.add_records(&header, payload, records, MAX_BATCH_BYTES);
        }
        self.close_batch()?;
        self.add_records(&header, payload, records, MAX_PIECE_BYTES)?;
        self.close_batch()
    }

    fn copy_verbatim(&mut self, payload: &Payload<'_>) -> io::Result<()> {
        self.close_batch()?;
        let end = payload.offset + u64::from(payload.count);
        self.push_batch(payload.bytes.to_vec(), base_offset(payload)..end, payload.time_ms)
    }

    /// Adds records of `payload` to batches of up to `max_bytes` before compression.
    fn add_records<'a>(
        &mut self,
        source: &BatchHeader,
        payload: &Payload<'_>,
        records: impl Iterator<Item = records::Record<'a>>,
        max_bytes: usize,
    ) -> io::Result<()> {
        let base = base_offset(payload);
        for record in records {
            let offset = base + u64::from(record.offset_delta);
            let time_ms = record.time_ms.try_into().unwrap_or(payload.time_ms);
            if self.open.as_ref().is_some_and(|open| {
                !open.can_append(source, offset)
                    || open.body.len() + record.content.len() > max_bytes
                    || self.delays_expiry(open.first_time_ms, time_ms)
            }) {
                self.close_batch()?;
            }
            self.add_record(source, offset, time_ms, &record);
        }
        Ok(())
    }

    /// Adds a record to the open batch, or to a new batch if none is open.
    fn add_record(
        &mut self,
        source: &BatchHeader,
        offset: Offset,
        time_ms: u64,
        record: &records::Record<'_>,
    ) {
        let open = self.open.get_or_insert_with(|| OpenBatch {
            header: BatchHeader {
                count: 0,
                base_time_ms: record.time_ms,
                max_time_ms: record.time_ms,
                producer: None,
                ..*source
            },
            first_offset: offset,
            last_offset: offset,
            first_time_ms: time_ms,
            max_time_ms: time_ms,
            has_timestamps: source.max_time_ms >= 0,
            body: Vec::new(),
        });
        open.last_offset = offset;
        open.max_time_ms = open.max_time_ms.max(time_ms);
        open.header.count += 1;
        open.header.max_time_ms = open.header.max_time_ms.max(record.time_ms);
        let time_delta = record.time_ms.wrapping_sub(open.header.base_time_ms);
        put_record(time_delta, open.last_offset_delta(), record.content, &mut open.body);
    }

    /// Closes the open batch, if there is one.
    fn close_batch(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let codec = Codec::from_id(open.header.compression).ok_or(io::ErrorKind::Unsupported)?;
        let batch =
            codec.recompress(&encode_header(&open.header, open.last_offset_delta()), &open.body)?;
        self.push_batch(batch, open.first_offset..open.last_offset + 1, open.max_time_ms)
    }

    /// Appends a batch that spans `offsets`, and also covers the gap before them. A gap that is too
    /// long is filled with empty batches.
    fn push_batch(
        &mut self,
        bytes: Vec<u8>,
        offsets: Range<Offset>,
        time_ms: u64,
    ) -> io::Result<()> {
        let Range { start, end } = offsets;
        while end - self.end > MAX_OFFSET_SPAN.into() && self.end < start {
            let count = u32::try_from(start - self.end).unwrap_or(u32::MAX).min(MAX_OFFSET_SPAN);
            let bytes =
                rebuild_with_records(&encode_header(&batch::EMPTY_HEADER, count - 1), 0, &[])?;
            self.finished.push(CompactedBatch { bytes, count, time_ms: 0 });
            self.end += u64::from(count);
        }
        let count = u32::try_from(end - self.end).map_err(io::Error::other)?;
        self.finished_bytes += bytes.len();
        self.finished.push(CompactedBatch { bytes, count, time_ms });
        self.end = end;
        Ok(())
    }

    /// Returns the size of the finished batches that have not been taken, in bytes.
    pub(crate) fn finished_bytes(&self) -> usize {
        self.finished_bytes
    }

    /// Takes the batches finished since the last call.
    pub(crate) fn take_batches(&mut self) -> Vec<CompactedBatch> {
        self.finished_bytes = 0;
        mem::take(&mut self.finished)
    }

    /// Ends the prefix at offset `end`. If deleted records precede that offset, adds an empty
    /// batch, as Kafka does, from which consumers learn that they are past the deleted records.
    /// Returns where that gap begins.
    ///
    /// # Errors
    /// Fails if the records cannot be compressed.
    pub(crate) fn finish(&mut self, end: Offset) -> io::Result<Option<Offset>> {
        self.close_batch()?;
        let gap = (self.end < end).then_some(self.end);
        if gap.is_some() {
            self.push_batch(batch::empty_batch(), end - 1..end, 0)?;
        }
        Ok(gap)
    }
}

impl OpenBatch {
    /// Returns whether this batch's header can describe a record of `source` at `offset`.
    fn can_append(&self, source: &BatchHeader, offset: Offset) -> bool {
        let header = &self.header;
        let is_same_time = !source.has_append_time || source.max_time_ms == header.max_time_ms;
        is_same_time
            && (source.max_time_ms >= 0) == self.has_timestamps
            && source.has_append_time == header.has_append_time
            && source.compression == header.compression
            && offset - self.first_offset < MAX_OFFSET_SPAN.into()
    }

    /// Returns the offset delta of the last record.
    #[expect(clippy::cast_possible_truncation, reason = "a batch spans at most 2³¹ offsets")]
    fn last_offset_delta(&self) -> u32 {
        (self.last_offset - self.first_offset) as u32
    }
}
