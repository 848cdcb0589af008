//! Encodes `Fetch` responses by hand instead of with `kafka-protocol`, so that large record batches
//! are shared rather than copied. A test checks every version against `kafka-protocol`'s decoder.

use std::cell::LazyCell;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::{FIRST_WITH_IDS, Partition, Topic};
use crate::api::call::{FramePart, ResponseFrame, ResponseResult};
use crate::protocol::batch;
use straum_engine::{Located, LocatedRecords, Record, RecordsIter, SharedBytes};

/// The first version with varints for lengths, and with tagged fields.
const FLEXIBLE: i16 = 12;

/// The maximum size of a partition without its records, in bytes.
const PARTITION_BYTES: usize = 64;

/// The size of an aborted transaction, in bytes.
const ABORTED_BYTES: usize = 17;

/// A smaller batch is copied: sharing it could keep a much larger buffer alive.
const SHARED_BYTES: usize = 8 * 1024;

/// Writes a response, in one piece or around the batches that are shared.
struct Writer {
    version: i16,
    /// The bytes since the last shared batch.
    out: BytesMut,
    /// The first piece of the response, once it is complete, and the pieces after it.
    parts: Option<(BytesMut, Vec<FramePart>)>,
}

impl Writer {
    /// Appends a part without copying it.
    fn share(&mut self, part: FramePart) {
        let before = self.out.split();
        match &mut self.parts {
            Some((_, parts)) if before.is_empty() => parts.push(part),
            Some((_, parts)) => parts.extend([FramePart::Bytes(before.freeze()), part]),
            none => *none = Some((before, vec![part])),
        }
    }

    fn end(self) -> ResponseResult {
        match self.parts {
            Some((first, mut parts)) => {
                parts.push(FramePart::Bytes(self.out.freeze()));
                ResponseFrame::end(first, parts)
            }
            None => ResponseFrame::end(self.out, Vec::new()),
        }
    }

    /// Writes a length or a count, with this width if the version is not flexible.
    fn length(&mut self, length: usize, bytes: usize) {
        if self.version < FLEXIBLE {
            self.out.put_uint(length as u64, bytes);
            return;
        }
        let mut rest = length as u64 + 1;
        while rest >= 0x80 {
            self.out.put_u8(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        self.out.put_u8(rest.to_le_bytes()[0]);
    }

    fn no_tagged_fields(&mut self) {
        if self.version >= FLEXIBLE {
            self.out.put_u8(0);
        }
    }

    fn topic(&mut self, topic: Topic<LocatedRecords>) {
        if self.version < FIRST_WITH_IDS {
            self.length(topic.name.len(), 2);
            self.out.put_slice(topic.name.as_bytes());
        } else {
            self.out.put_slice(topic.id.as_bytes());
        }
        self.length(topic.partitions.len(), 4);
        for partition in topic.partitions {
            self.partition(partition);
        }
        self.no_tagged_fields();
    }

    fn partition(&mut self, partition: Partition<LocatedRecords>) {
        self.out.put_i32(partition.index);
        self.out.put_i16(partition.error.map_or(0, |error| error.code()));
        self.out.put_i64(partition.high_watermark);
        self.out.put_i64(partition.last_stable);
        if self.version >= 5 {
            self.out.put_i64(partition.log_start_offset);
        }
        self.length(partition.aborted.len(), 4);
        for aborted in &partition.aborted {
            self.out.put_u64(aborted.producer);
            self.out.put_u64(aborted.first_offset);
            self.no_tagged_fields();
        }
        if self.version >= 11 {
            self.out.put_i32(partition.preferred_replica.unwrap_or(-1));
        }
        self.length(parts(&partition).map(part_bytes).sum(), 4);
        for part in partition.records.into_iter().flat_map(LocatedRecords::into_parts) {
            match part {
                Located::InFile(batch) => self.share(FramePart::Stored(batch)),
                Located::InMemory(records) => {
                    for (memory, records) in Arc::new(records).shared() {
                        self.records(memory, records);
                    }
                }
            }
        }
        self.no_tagged_fields();
    }

    fn records(&mut self, memory: SharedBytes, records: RecordsIter<'_>) {
        let memory = LazyCell::new(|| Bytes::from_owner(memory));
        for record in records {
            let offset = batch::base_offset(&record);
            let rest = batch::put_prefix(record.bytes, offset, &mut self.out);
            if record.bytes.len() < SHARED_BYTES {
                self.out.put_slice(rest);
            } else {
                self.share(FramePart::Bytes(memory.slice_ref(rest)));
            }
        }
    }
}

fn part_bytes(part: &Located) -> usize {
    match part {
        Located::InMemory(records) => records.iter().map(|record| record.bytes.len()).sum(),
        Located::InFile(batch) => batch.size_bytes(),
    }
}

/// An upper bound on the bytes that are copied for a partition.
fn copied_bytes(partition: &Partition<LocatedRecords>) -> usize {
    let copied = |record: Record<'_>| match record.bytes.len() {
        SHARED_BYTES.. => batch::PREFIX_BYTES,
        bytes => bytes,
    };
    let copied = |part: &Located| match part {
        Located::InMemory(records) => records.iter().map(copied).sum(),
        Located::InFile(_) => 0,
    };
    PARTITION_BYTES
        + ABORTED_BYTES * partition.aborted.len()
        + parts(partition).map(copied).sum::<usize>()
}

fn parts(partition: &Partition<LocatedRecords>) -> impl Iterator<Item = &Located> {
    partition.records.iter().flat_map(LocatedRecords::parts)
}

/// A response with these topics, or with an error for the whole request.
pub(crate) fn write(
    frame: ResponseFrame,
    error_code: i16,
    topics: Vec<Topic<LocatedRecords>>,
) -> ResponseResult {
    let partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let out = frame.begin(frame.version >= FLEXIBLE, partitions.map(copied_bytes).sum());
    let mut writer = Writer { version: frame.version, out, parts: None };
    writer.out.put_i32(0); // The throttle time.
    if frame.version >= 7 {
        writer.out.put_i16(error_code);
        writer.out.put_i32(0); // No session.
    }
    writer.length(topics.len(), 4);
    for topic in topics {
        writer.topic(topic);
    }
    writer.no_tagged_fields();
    writer.end()
}
