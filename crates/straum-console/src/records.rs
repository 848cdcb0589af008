//! Fetches and filters the records of one partition. Each read is limited to a few MiB and is
//! scanned on the blocking thread pool.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use serde_json::Value;
use straum_broker::broker::handle::run_blocking;
use straum_client::consumer::{Fetched, Record, UnreadableBatch};
use straum_client::offsets::{IsolationLevel, OffsetSpec};
use straum_client::{TopicPartition, require_all};
use straum_decode::SchemaRegistry;
use straum_protocol::batch::BatchHeader;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::caller::Caller;
use crate::error::{ConsoleError, Result};
use crate::fields::{Decoder, RecordFilter};

/// The maximum number of matches per read and per response.
pub(super) const PAGE_SIZE: usize = 50;

/// The maximum number of concurrent reads by all users. Each holds one decompressed batch.
pub(super) const MAX_CONCURRENT_READS: usize = 4;

/// The limit on decompressed bytes per read. The last record may exceed it.
const MAX_DECOMPRESSED_BYTES: usize = 32 * 1024 * 1024;

/// The time after which a read visits no further record. One small record can take long to decode,
/// or wait for the schema registry.
const MAX_SCAN_TIME: Duration = Duration::from_secs(1);

/// The number of bytes of a key or value shown in search results.
const PREVIEW_BYTES: usize = 4 * 1024;

/// A record that matched the filter, rendered as JSON.
#[derive(Debug)]
pub(super) struct MatchedRecord {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) time_ms: i64,
    /// Serialized, since a tree takes over a kilobyte for each header.
    json: String,
}

impl MatchedRecord {
    pub(super) fn to_json(&self) -> Value {
        serde_json::from_str(&self.json).unwrap_or_default()
    }
}

/// The result of scanning one fetch response.
#[derive(Default)]
pub(super) struct ScanResult {
    pub(super) matches: VecDeque<MatchedRecord>,
    /// The offset after the last one scanned.
    pub(super) next_offset: i64,
    /// The total size of the scanned records, in bytes.
    pub(super) scanned_bytes: usize,
    /// The reason why some records could not be searched.
    pub(super) problem: Option<String>,
}

/// The matches to keep when a read finds many.
#[derive(Clone, Copy, Debug)]
pub(super) enum MatchesToKeep {
    /// This many from the start.
    First(usize),
    /// [`PAGE_SIZE`] from the end.
    Last,
}

/// The resources that are common to the readers of all users.
pub(super) struct RecordReaders {
    registry: Option<SchemaRegistry>,
    turns: Arc<Semaphore>,
}

impl RecordReaders {
    pub(super) fn new(registry: Option<SchemaRegistry>) -> Self {
        Self { registry, turns: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)) }
    }
}

/// A filtering reader for one topic.
pub(super) struct TopicReader<'a> {
    caller: &'a Caller,
    readers: &'a RecordReaders,
    topic: String,
    pub(super) filter: Arc<RecordFilter>,
    /// The number of bytes at which keys and values are truncated.
    pub(super) max_display_bytes: usize,
    pub(super) isolation: IsolationLevel,
}

impl<'a> TopicReader<'a> {
    /// Creates a reader of the previews of all committed records.
    pub(super) fn new(caller: &'a Caller, readers: &'a RecordReaders, topic: String) -> Self {
        Self {
            caller,
            readers,
            topic,
            filter: Arc::default(),
            max_display_bytes: PREVIEW_BYTES,
            isolation: IsolationLevel::ReadCommitted,
        }
    }

    /// Returns the first match in a range.
    pub(super) async fn find_first(
        &self,
        partition: i32,
        mut range: Range<i64>,
    ) -> Result<Option<MatchedRecord>> {
        while !range.is_empty() {
            let mut scan = self.read(partition, range.clone(), MatchesToKeep::First(1)).await?;
            if !scan.matches.is_empty() || scan.next_offset <= range.start {
                return Ok(scan.matches.pop_front());
            }
            if let Some(problem) = scan.problem {
                return Err(ConsoleError::bad_request(problem));
            }
            range.start = scan.next_offset;
        }
        Ok(None)
    }

    /// Fetches once from a partition and returns some matches.
    pub(super) async fn read(
        &self,
        partition: i32,
        range: Range<i64>,
        selection: MatchesToKeep,
    ) -> Result<ScanResult> {
        let turn = Arc::clone(&self.readers.turns).acquire_owned().await;
        let client = &self.caller.client;
        let key = TopicPartition::new(&self.topic, partition);
        let offsets = [(key.clone(), range.start)].into();
        let fetched = match require_all(client.fetch(&offsets, self.isolation).await) {
            // The records were deleted after the search started.
            Err(error) if error.code() == Some(ResponseError::OffsetOutOfRange) => {
                let starts =
                    require_all(client.resolve_offsets(&[key], OffsetSpec::Earliest).await)?;
                let next_offset = starts.into_values().fold(range.start, i64::max);
                return Ok(ScanResult { next_offset, ..ScanResult::default() });
            }
            fetched => fetched?.remove(&key),
        };
        let Some(fetched) = fetched else { return Ok(ScanResult::default()) };

        let caller = Arc::new(()); // Dropped if the HTTP request is canceled.
        let scanner = Scanner {
            filter: Arc::clone(&self.filter),
            registry: self.readers.registry.clone(),
            max_display_bytes: self.max_display_bytes,
            end: range.end,
            selection,
            caller: Arc::downgrade(&caller),
        };
        // The scan can wait for the schema registry, so only its decompression takes a work slot.
        let decompressor = self.caller.broker().decompressor(self.caller.identity());
        let scan = move || {
            let _turn = turn; // A canceled scan keeps its turn until it has stopped.
            let decompress =
                |header, batch| decompressor.decompress(header, batch).map_err(io::Error::other)?;
            scanner.scan(&fetched, decompress, Instant::now() + MAX_SCAN_TIME)
        };
        Ok(run_blocking(scan).await?)
    }
}

/// A scanner that finds the records matching a filter in fetched batches.
struct Scanner {
    filter: Arc<RecordFilter>,
    registry: Option<SchemaRegistry>,
    max_display_bytes: usize,
    /// The offset at which to stop.
    end: i64,
    selection: MatchesToKeep,
    /// A weak reference to the caller. The scan is canceled once the caller is dropped.
    caller: Weak<()>,
}

impl Scanner {
    /// Scans until the deadline, but at least one record.
    fn scan<'a>(
        &self,
        fetched: &'a Fetched,
        decompress: impl Fn(BatchHeader, &'a [u8]) -> io::Result<Cow<'a, [u8]>>,
        deadline: Instant,
    ) -> ScanResult {
        let mut result = ScanResult { next_offset: fetched.fetch_offset, ..ScanResult::default() };
        let mut decoder = Decoder { registry: self.registry.clone(), outage: None };
        let partition = fetched.partition.partition;
        let visited = fetched.visit_records_with(decompress, |record| {
            if record.offset >= self.end || self.must_stop(&result, deadline) {
                return ControlFlow::Break(());
            }
            self.visit(partition, record, &mut decoder, &mut result);
            ControlFlow::Continue(())
        });
        result.problem = decoder.outage.map(|error| error.to_string());
        match visited {
            Ok(next_offset) => result.next_offset = next_offset,
            // The next read starts at the batch that failed, and reports it.
            Err(_) if result.next_offset > fetched.fetch_offset => {}
            Err(UnreadableBatch { offsets, error }) => {
                result.next_offset = offsets.end;
                result.problem = Some(error.to_string());
            }
        }
        result
    }

    fn must_stop(&self, result: &ScanResult, deadline: Instant) -> bool {
        matches!(self.selection, MatchesToKeep::First(limit) if result.matches.len() >= limit)
            || result.scanned_bytes >= MAX_DECOMPRESSED_BYTES
            || result.scanned_bytes > 0 && Instant::now() >= deadline
            || self.caller.strong_count() == 0
    }

    fn visit(
        &self,
        partition: i32,
        record: Record<'_>,
        decoder: &mut Decoder,
        result: &mut ScanResult,
    ) {
        let offset = record.offset;
        let time_ms = record.timestamp_ms;
        result.next_offset = offset.saturating_add(1);
        result.scanned_bytes += record.size_bytes;
        if self.filter.matches(&record.content, decoder) {
            if result.matches.len() == PAGE_SIZE {
                result.matches.pop_front();
            }
            let json = decoder.render(partition, record, self.max_display_bytes).to_string();
            result.matches.push_back(MatchedRecord { partition, offset, time_ms, json });
            debug_assert!(result.matches.len() <= PAGE_SIZE);
        }
    }
}

#[cfg(test)]
mod tests {
    use straum_protocol::batch::{EMPTY_HEADER, encode_header, put_prefix, rebuild_with_records};
    use straum_protocol::record_content::encode_content;
    use straum_protocol::records::{decompress, put_record};

    use super::*;

    /// Builds a fetch response with one batch per value.
    fn fetched(values: &[&[u8]]) -> Fetched {
        let mut batches = Vec::new();
        for (offset, value) in (0..).zip(values) {
            let mut record = Vec::new();
            put_record(0, 0, &encode_content(None, Some(value), &[]), &mut record);
            let header = encode_header(&BatchHeader { count: 1, ..EMPTY_HEADER }, 0);
            let batch = rebuild_with_records(&header, 0, &record).unwrap();
            let rest = put_prefix(&batch, offset, &mut batches).to_vec();
            batches.extend(rest);
        }
        let partition = TopicPartition::new("t", 0);
        Fetched { partition, fetch_offset: 0, batches: batches.into(), aborted: Vec::new() }
    }

    fn scan(fetched: &Fetched, caller: Weak<()>) -> ScanResult {
        scan_until(fetched, caller, Instant::now() + Duration::from_hours(1))
    }

    fn scan_until(fetched: &Fetched, caller: Weak<()>, deadline: Instant) -> ScanResult {
        let filter = Arc::default();
        let selection = MatchesToKeep::Last;
        let scanner =
            Scanner { filter, registry: None, max_display_bytes: 1, end: 9, selection, caller };
        scanner.scan(fetched, |header, batch| decompress(&header, batch), deadline)
    }

    #[test]
    fn scan_stops_at_decompression_limit_and_on_cancellation() {
        let large = vec![0; MAX_DECOMPRESSED_BYTES / 2];
        let fetched = fetched(&[&large, &large, &large]);
        let caller = Arc::new(());
        assert_eq!(scan(&fetched, Arc::downgrade(&caller)).next_offset, 2);
        assert_eq!(scan(&fetched, Weak::new()).next_offset, 0);
    }

    #[test]
    fn scan_that_is_out_of_time_visits_one_record() {
        let fetched = fetched(&[b"a", b"b"]);
        let caller = Arc::new(());
        assert_eq!(scan_until(&fetched, Arc::downgrade(&caller), Instant::now()).next_offset, 1);
    }

    #[test]
    fn corrupt_batch_is_reported_and_skipped() {
        let mut fetched = fetched(&[b"a"]);
        let caller = Arc::new(());
        let mut bytes = fetched.batches.to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        fetched.batches = bytes.into();
        let result = scan(&fetched, Arc::downgrade(&caller));
        assert_eq!(result.next_offset, 1);
        assert!(result.problem.unwrap().contains("corrupt"));
    }
}
