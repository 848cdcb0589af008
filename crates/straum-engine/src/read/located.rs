//! Records that were found, while large ones are still in their files: whoever sends them on can read each when its turn comes. So no
//! more of them is in memory than what is sent next.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::{Piece, Records};
use crate::chunk::Chunk;
use crate::errors::ReadError;
use crate::offset::Offset;

/// Records with no more than so many bytes between them are read from the disk together.
const GAP_BYTES: u64 = 4 * 1024;

/// A reader of so many bytes in a row is taken to read all of the file.
const SEQUENTIAL_BYTES: u64 = 2 * 1024 * 1024;

/// A file with large records.
pub(crate) trait RecordFile: fmt::Debug + Send + Sync {
    /// Reads a record from a byte of the file on, and verifies its checksum. Returns false if the record is not in the system's cache, and
    /// `may_wait` is false.
    fn read(&self, at: u64, crc: u32, may_wait: bool, record: &mut [u8])
    -> Result<bool, ReadError>;

    /// Has the system read a part of the file into its cache. It may wait for that.
    fn prefetch(&self, place: Range<u64>);
}

/// A large record in a file. It can be read until its segment is rewritten.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    /// The first offset that it takes.
    pub(crate) first_offset: Offset,
    /// The size of all records of the log before it, in bytes.
    pub(crate) start_bytes: u64,
    /// The record's time, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// How many offsets it takes, at least 1.
    pub(crate) count: u32,
    /// Its size, in bytes.
    pub(crate) size_bytes: u32,
    /// Its place in the file, in bytes.
    pub(crate) at: u64,
    pub(crate) crc: u32,
    pub(crate) file: Arc<dyn RecordFile>,
}

impl StoredRecord {
    /// The offset after it.
    pub fn next_offset(&self) -> Offset {
        self.first_offset + u64::from(self.count)
    }

    /// Its size, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes as usize
    }

    /// Reads the record into a buffer of its size, and verifies its checksum. Returns false if the disk would have to be waited for, and
    /// `may_wait` is false.
    ///
    /// # Errors
    /// [`ReadError`]. The buffer may have changed.
    pub fn read(&self, may_wait: bool, buffer: &mut [u8]) -> Result<bool, ReadError> {
        self.file.read(self.at, self.crc, may_wait, buffer)
    }

    /// Has the system read records into its cache, and may wait for that. Neighbours are read together, whatever their logs.
    ///
    /// A reader of very many neighbours is likely to want those behind them next. The returned function reads them, best on another thread.
    pub fn prefetch(mut records: Vec<Self>) -> Option<impl FnOnce() + Send> {
        records.sort_unstable_by_key(|record| (Arc::as_ptr(&record.file).addr(), record.at));
        let end = |record: &Self| record.at + u64::from(record.size_bytes);
        let are_neighbours = |one: &Self, next: &Self| {
            Arc::ptr_eq(&one.file, &next.file) && next.at <= end(one) + GAP_BYTES
        };
        let mut ahead = Vec::new();
        for run in records.chunk_by(are_neighbours) {
            if let (Some(first), Some(last)) = (run.first(), run.last()) {
                first.file.prefetch(first.at..end(last));
                let run_bytes = end(last) - first.at;
                if run_bytes >= SEQUENTIAL_BYTES {
                    ahead.push((Arc::clone(&first.file), end(last)..end(last) + 4 * run_bytes));
                }
            }
        }
        (!ahead.is_empty())
            .then_some(move || ahead.into_iter().for_each(|(file, place)| file.prefetch(place)))
    }

    /// The record in memory.
    pub(crate) fn chunk(&self) -> Result<Chunk, ReadError> {
        let Self { first_offset, start_bytes, time_ms, count, size_bytes, .. } = *self;
        let read = |buffer: &mut [u8]| self.read(true, buffer).map(drop);
        Chunk::of_one(first_offset, start_bytes, (count, time_ms), size_bytes, read)
    }
}

/// Consecutive records of a log, in memory or not.
#[derive(Debug)]
pub enum Located {
    /// Records in memory.
    InMemory(Records),
    /// A large record that is not read yet.
    InFile(StoredRecord),
}

/// Consecutive records of one log, of which large ones may not be read yet.
#[derive(Debug, Default)]
pub struct LocatedRecords(Vec<Located>);

impl From<Records> for LocatedRecords {
    fn from(records: Records) -> Self {
        Self(vec![Located::InMemory(records)])
    }
}

impl LocatedRecords {
    pub(crate) fn push(&mut self, piece: Piece) {
        if let Some(Located::InMemory(records)) = self.0.last_mut() {
            return records.push(piece);
        }
        let mut records = Records::default();
        records.push(piece);
        self.0.push(Located::InMemory(records));
    }

    pub(crate) fn push_stored(&mut self, record: StoredRecord) {
        self.0.push(Located::InFile(record));
    }

    /// The offset after the last record; none if there is no record.
    pub fn next_offset(&self) -> Option<Offset> {
        match self.0.last()? {
            Located::InMemory(records) => records.next_offset(),
            Located::InFile(record) => Some(record.next_offset()),
        }
    }

    /// Removes all records at or after an offset.
    pub(crate) fn end_before(&mut self, end: Offset) {
        while let Some(last) = self.0.last_mut() {
            match last {
                Located::InMemory(records) => records.end_before(end),
                Located::InFile(record) if record.next_offset() <= end => return,
                Located::InFile(_) => {}
            }
            match last {
                Located::InMemory(records) if !records.is_empty() => return,
                _ => _ = self.0.pop(),
            }
        }
    }

    /// The records, in their order.
    pub fn parts(&self) -> &[Located] {
        &self.0
    }

    /// The records, in their order.
    pub fn into_parts(self) -> impl Iterator<Item = Located> {
        self.0.into_iter()
    }

    /// Reads all of them.
    ///
    /// # Errors
    /// [`ReadError`]; another try may succeed.
    pub(crate) fn read(self) -> Result<Records, ReadError> {
        let mut all = Records::default();
        for part in self.0 {
            match part {
                Located::InMemory(records) => all.append(records),
                Located::InFile(record) => all.push(Piece::whole(record.chunk()?)),
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Debug, Default)]
    struct Prefetched(Mutex<Vec<(u64, u64)>>);

    impl RecordFile for Prefetched {
        fn read(&self, _: u64, _: u32, _: bool, _: &mut [u8]) -> Result<bool, ReadError> {
            Ok(false)
        }

        fn prefetch(&self, place: Range<u64>) {
            self.0.lock().unwrap().push((place.start, place.end));
        }
    }

    #[test]
    fn neighbours_in_a_file_are_prefetched_together_and_what_lies_between_others_is_not() {
        let files = [(); 2].map(|()| Arc::new(Prefetched::default()));
        let record = |(file, at): (usize, u64)| StoredRecord {
            first_offset: 0,
            start_bytes: 0,
            time_ms: 0,
            count: 1,
            size_bytes: 9_000,
            at,
            crc: 0,
            file: Arc::clone(&files[file]) as _,
        };
        let places = [(0, 20_000), (1, 30_000), (0, 0), (0, 40_000), (0, 10_000)];
        assert!(StoredRecord::prefetch(places.map(record).into()).is_none());
        assert_eq!(*files[0].0.lock().unwrap(), [(0, 29_000), (40_000, 49_000)]);
        assert_eq!(*files[1].0.lock().unwrap(), [(30_000, 39_000)]);

        let many = (0..1_000).map(|n| record((1, n * 9_000))).collect();
        StoredRecord::prefetch(many).unwrap()();
        assert_eq!(files[1].0.lock().unwrap()[1..], [(0, 9_000_000), (9_000_000, 45_000_000)]);
    }
}
