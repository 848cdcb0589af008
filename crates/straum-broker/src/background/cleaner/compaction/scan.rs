//! The first scan of a compaction pass, which decides which records are retained.

use std::io;
use std::path::PathBuf;

use roaring::RoaringTreemap;
use straum_engine::{Offset, Payload};
use straum_protocol::batch::{
    BatchHeader, base_offset, is_control, is_gap_placeholder, read_header,
};
use straum_protocol::records::RecordIter;

use super::key_map::KeyMap;
use super::pass::CompactableLog;

/// What both scans need to know about a stored batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchSummary {
    /// `None` if the header is unreadable, or the batch has no records of a producer.
    pub(super) header: Option<BatchHeader>,
    /// A batch with an unreadable header counts as one record. A transaction marker counts as zero
    /// records, so it is always deleted.
    pub(super) record_count: u64,
}

impl BatchSummary {
    pub(super) fn of(payload: &Payload<'_>) -> Self {
        if is_gap_placeholder(payload.bytes) || is_control(payload.bytes) {
            return Self { header: None, record_count: 0 };
        }
        let header = read_header(payload.bytes);
        Self { header, record_count: header.map_or(1, |header| header.count.into()) }
    }
}

/// The state of the first scan. Records are numbered from 0.
#[derive(Debug)]
pub(crate) struct KeyScanner {
    keys: KeyMap,
    retained: RoaringTreemap,
    next_number: u64,
    /// Tombstones below this offset are deleted.
    tombstone_horizon: Offset,
    first_tombstone: Option<Offset>,
    keyed_end: Offset,
    keyless: u64,
    unreadable: u64,
}

/// The result of the first scan.
#[derive(Debug)]
pub(crate) struct KeyScanResult {
    /// The retained records.
    pub(crate) retained: RoaringTreemap,
    /// The offset of the first tombstone that has not expired. It may be superseded.
    pub(crate) first_tombstone: Option<Offset>,
    /// The end of the last batch with a keyed or unreadable record, or 0 if there is none.
    pub(crate) keyed_end: Offset,
    /// The number of scanned records.
    pub(crate) records: u64,
    /// The number of records without a key. They are deleted.
    pub(crate) keyless: u64,
    /// The number of records in unreadable batches. They are retained.
    pub(crate) unreadable: u64,
}

impl KeyScanner {
    /// Starts a scan. Temporary files are created in `temp_dir`.
    pub(crate) fn new(temp_dir: PathBuf, tombstone_horizon: Offset) -> Self {
        Self {
            keys: KeyMap::new(temp_dir),
            retained: RoaringTreemap::default(),
            next_number: 0,
            tombstone_horizon,
            first_tombstone: None,
            keyed_end: 0,
            keyless: 0,
            unreadable: 0,
        }
    }

    /// Returns the number of the next record.
    pub(crate) fn next_record_number(&self) -> u64 {
        self.next_number
    }

    /// Scans the next batch. Records of aborted transactions are deleted.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be written, or `log` aborts the pass.
    pub(crate) fn scan_batch(
        &mut self,
        log: &impl CompactableLog,
        payload: &Payload<'_>,
        is_aborted: bool,
    ) -> io::Result<()> {
        let BatchSummary { header, record_count: count } = BatchSummary::of(payload);
        let mut number = self.next_number;
        let end = self.next_number + count;
        if is_aborted {
            self.next_number = end;
            return Ok(());
        }

        let keyless_before = self.keyless;
        if let Some(header) = header
            && let Some(body) = log.decompress(header, payload.bytes)?
        {
            let base = base_offset(payload);
            for record in RecordIter::new(header, &body).take(header.count as usize) {
                match record.key {
                    Some(key) => {
                        let offset = base + u64::from(record.offset_delta);
                        let is_expired = offset < self.tombstone_horizon;
                        if !record.has_value && !is_expired {
                            self.first_tombstone.get_or_insert(offset);
                        }
                        // An unreadable batch may hold an older value for any later tombstone.
                        let is_expired_tombstone =
                            !record.has_value && is_expired && self.unreadable == 0;
                        self.keys.insert(key, number, is_expired_tombstone)?;
                    }
                    None => self.keyless += 1,
                }
                number += 1;
            }
        }

        let is_unreadable = number < end;
        if is_unreadable {
            self.unreadable += count;
            self.retained.insert_range(self.next_number..end);
        }
        let has_only_keyless = count <= self.keyless - keyless_before;
        if !has_only_keyless {
            self.keyed_end = payload.offset + u64::from(payload.count);
        }
        self.next_number = end;
        Ok(())
    }

    /// Determines the retained records.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be read.
    pub(crate) fn finish(self) -> io::Result<KeyScanResult> {
        let Self {
            keys,
            mut retained,
            next_number: records,
            first_tombstone,
            keyed_end,
            keyless,
            unreadable,
            ..
        } = self;
        keys.for_each_retained(|number| _ = retained.insert(number))?;
        Ok(KeyScanResult { retained, first_tombstone, keyed_end, records, keyless, unreadable })
    }
}
