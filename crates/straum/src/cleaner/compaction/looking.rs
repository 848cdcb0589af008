//! The first scan of a log, which decides which records are retained.

use std::io;
use std::path::PathBuf;

use straum_engine::{Offset, Record};

use super::keys::Keys;
use super::marks::Marks;
use crate::protocol::batch::{Header, base_offset, is_control, is_gap, read_header};
use crate::protocol::records::{Records, decompress};

/// The header and the record count of a stored batch. One with an unreadable header counts as one
/// record. A transaction marker counts as none: it is deleted with its transaction's records.
pub fn records_in(stored: &Record<'_>) -> (Option<Header>, u64) {
    if is_gap(stored.bytes) || is_control(stored.bytes) {
        return (None, 0);
    }
    let header = read_header(stored.bytes);
    (header, header.map_or(1, |header| header.count.into()))
}

/// The first scan. Records are numbered from 0.
#[derive(Debug)]
pub struct Looking {
    keys: Keys,
    marks: Marks,
    next_number: u64,
    /// Tombstones below this offset are deleted.
    deletes_before: Offset,
    /// The end of the previous compacted prefix.
    copies_end: Offset,
    last_copy: Option<u64>,
    keyless: u64,
    unreadable: u64,
}

/// The result of the first scan.
#[derive(Debug)]
pub struct Found {
    /// The retained records.
    pub marks: Marks,
    /// The number of scanned records.
    pub records: u64,
    /// How many have no key. They are deleted.
    pub keyless: u64,
    /// How many have an unknown codec. They are retained.
    pub unreadable: u64,
}

impl Looking {
    /// Starts a scan. The previous prefix ends at `copies_end`, or 0. `folder` is for temporary
    /// files.
    pub fn new(folder: PathBuf, deletes_before: Offset, copies_end: Offset) -> Self {
        Self {
            keys: Keys::new(folder),
            marks: Marks::default(),
            next_number: 0,
            deletes_before,
            copies_end,
            last_copy: None,
            keyless: 0,
            unreadable: 0,
        }
    }

    /// The number of the next record.
    pub fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Scans the next batch. Records of aborted transactions are deleted.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn look_at(&mut self, stored: &Record<'_>, is_aborted: bool) -> io::Result<()> {
        let (header, count) = records_in(stored);
        let (mut number, end) = (self.next_number, self.next_number + count);
        if is_aborted {
            self.next_number = end;
            return Ok(());
        }
        if let Some(header) = header
            && let Ok(body) = decompress(&header, stored.bytes)
        {
            let base = base_offset(stored);
            for record in Records::new(header, &body).take(header.count as usize) {
                match record.key {
                    Some(key) => {
                        let offset = base + u64::from(record.delta);
                        let goes = !record.has_value && offset < self.deletes_before;
                        self.keys.add(key, number, goes)?;
                    }
                    None => self.keyless += 1,
                }
                number += 1;
            }
        }
        if number < end {
            // It may hold an older value for any later tombstone.
            self.deletes_before = 0;
            self.unreadable += count;
            (self.next_number..end).for_each(|number| self.marks.set(number));
        }
        if count > 0 && stored.offset < self.copies_end {
            self.last_copy = Some(end - 1);
        }
        self.next_number = end;
        Ok(())
    }

    /// Determines the retained records. If all after the previous prefix are deleted, its last
    /// record is retained: the log start offset never decreases.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn finish(self) -> io::Result<Found> {
        let Self { keys, mut marks, next_number: records, last_copy, keyless, unreadable, .. } =
            self;
        keys.find_last(|number| marks.set(number))?;
        if let Some(last) = last_copy.filter(|last| marks.last() < Some(*last)) {
            marks.set(last);
        }
        Ok(Found { marks, records, keyless, unreadable })
    }
}
