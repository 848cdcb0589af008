//! The second scan of a log, which copies the retained records in their original batches or new
//! ones.

use std::{io, mem};

use straum_engine::{Offset, Record};

use super::looking::records_in;
use super::marks::Marks;
use crate::protocol::batch::{self, Header, base_offset, new_header, with_records};
use crate::protocol::compression::Codec;
use crate::protocol::records::{self, Records, decompress, put_record};

/// A batch of at least this many bytes is copied unchanged if all its records are retained.
const LARGE_BYTES: usize = 8 * 1024;

/// The maximum uncompressed size of a merged batch, in bytes. A single record may exceed it.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// The maximum number of offsets that a batch spans.
const MAX_COUNT: u32 = 1 << 31;

/// A batch to append to the compacted prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchCopy {
    /// Its bytes.
    pub bytes: Vec<u8>,
    /// The number of offsets from the end of the batch before it to its own last record.
    pub count: u32,
    /// Its maximum timestamp, in milliseconds since 1970.
    pub time_ms: u64,
}

/// A batch that is being built.
#[derive(Debug)]
struct Open {
    header: Header,
    /// The offsets of its first and of its last record.
    offsets: [Offset; 2],
    /// The log's timestamp for records without one.
    stored_ms: u64,
    body: Vec<u8>,
}

/// Builds the compacted prefix, in offset order.
#[derive(Debug, Default)]
pub struct Copying {
    end: Offset,
    open: Option<Open>,
    done: Vec<BatchCopy>,
}

impl Copying {
    /// Copies the marked records of a batch whose first record has the number `first`.
    ///
    /// # Errors
    /// The records cannot be compressed.
    pub fn copy(&mut self, stored: &Record<'_>, marks: &Marks, first: u64) -> io::Result<()> {
        let (header, count) = records_in(stored);
        let stay = marks.count(first..first + count);
        if stay == 0 {
            return Ok(());
        }
        let body = match header {
            Some(header) if stay < count || stored.bytes.len() < LARGE_BYTES => {
                decompress(&header, stored.bytes).ok().map(|body| (header, body))
            }
            _ => None,
        };
        // An unreadable batch is retained whole.
        let Some((header, body)) = body else { return self.copy_whole(stored) };
        let base = base_offset(stored);
        for (number, record) in (first..first + count).zip(Records::new(header, &body)) {
            if marks.has(number) {
                let offset = base + u64::from(record.delta);
                self.add(&header, stored.time_ms, offset, &record)?;
            }
        }
        Ok(())
    }

    fn copy_whole(&mut self, stored: &Record<'_>) -> io::Result<()> {
        self.close()?;
        let end = stored.offset + u64::from(stored.count);
        self.put(stored.bytes.to_vec(), end, stored.time_ms)
    }

    /// Adds a record to the open batch, or to a new one.
    fn add(
        &mut self,
        from: &Header,
        stored_ms: u64,
        offset: Offset,
        record: &records::Record<'_>,
    ) -> io::Result<()> {
        if self.open.as_ref().is_some_and(|open| !open.takes(from, offset, record)) {
            self.close()?;
        }
        let open = self.open.get_or_insert_with(|| Open {
            header: Header {
                count: 0,
                base_time_ms: record.time_ms,
                max_time_ms: record.time_ms,
                producer: None,
                ..*from
            },
            offsets: [offset; 2],
            stored_ms,
            body: Vec::new(),
        });
        let Open { header, offsets, .. } = open;
        header.count += 1;
        header.max_time_ms = header.max_time_ms.max(record.time_ms);
        offsets[1] = offset;
        let time = record.time_ms.saturating_sub(header.base_time_ms);
        put_record(time, open.last_delta(), record.content, &mut open.body);
        Ok(())
    }

    /// Closes the open batch, if there is one.
    ///
    /// # Errors
    /// The records cannot be compressed.
    pub fn close(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let codec = Codec::of_number(open.header.compression).ok_or(io::ErrorKind::Unsupported)?;
        let batch = codec.repack(&new_header(&open.header, open.last_delta()), &open.body)?;
        let time_ms = open.header.max_time_ms.try_into().unwrap_or(open.stored_ms);
        self.put(batch, open.offsets[1] + 1, time_ms)
    }

    /// Appends a batch. It spans the offset gap before it, unless the gap is too long.
    fn put(&mut self, bytes: Vec<u8>, end: Offset, time_ms: u64) -> io::Result<()> {
        while end - self.end > MAX_COUNT.into() {
            let bytes = with_records(&new_header(&batch::NO_RECORDS, MAX_COUNT - 1), 0, &[])?;
            self.done.push(BatchCopy { bytes, count: MAX_COUNT, time_ms: 0 });
            self.end += u64::from(MAX_COUNT);
        }
        let count = u32::try_from(end - self.end).map_err(io::Error::other)?;
        self.done.push(BatchCopy { bytes, count, time_ms });
        self.end = end;
        Ok(())
    }

    /// The batches since the last call.
    pub fn take(&mut self) -> Vec<BatchCopy> {
        mem::take(&mut self.done)
    }

    /// The offset after the last record of the last batch.
    pub fn end(&self) -> Offset {
        self.end
    }
}

impl Open {
    /// Whether a record can be added to this batch.
    fn takes(&self, from: &Header, offset: Offset, record: &records::Record<'_>) -> bool {
        let Self { header, offsets, body, .. } = self;
        let is_same_time = !from.has_append_time || from.max_time_ms == header.max_time_ms;
        is_same_time
            && from.has_append_time == header.has_append_time
            && from.compression == header.compression
            && offset - offsets[0] < MAX_COUNT.into()
            && body.len() + record.content.len() <= MAX_BATCH_BYTES
    }

    /// The offset delta of the last record.
    #[expect(clippy::cast_possible_truncation, reason = "a batch takes at most 2³¹ offsets")]
    fn last_delta(&self) -> u32 {
        (self.offsets[1] - self.offsets[0]) as u32
    }
}
