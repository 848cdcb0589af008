//! Fetches, filters and renders the records of one partition. Each read is limited to a few MiB and
//! is scanned on the blocking thread pool.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use regex::bytes::{Regex, RegexBuilder};
use serde_json::{Value, json};
use straum_engine::{AbortedTransaction, Payload};

use crate::api::decompression::run_decompression;
use crate::cleaner::compaction::aborted::AbortedBatchFilter;
use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::console::offsets::{READ_COMMITTED, topic_name};
use crate::protocol::batch::{is_control, read_header, split_batches};
use crate::protocol::record_content::RecordContent;
use crate::protocol::records::{Decompressor, RecordIter};

/// The maximum number of matches per read and per response.
pub(super) const PAGE_SIZE: usize = 50;

/// The fetch size limit, in bytes. The first batch may exceed it.
const MAX_FETCH_BYTES: i32 = 4 * 1024 * 1024;

/// The limit on decompressed bytes per read. The last batch may exceed it.
const MAX_DECOMPRESSED_BYTES: usize = 32 * 1024 * 1024;

/// The maximum number of headers shown per message.
const MAX_HEADERS: usize = 100;

/// The maximum number of bytes of binary data shown as hex.
const MAX_HEX_BYTES: usize = 256;

/// The criteria that a record must meet to match a search.
#[derive(Debug, Default)]
pub(super) struct RecordFilter {
    key: Option<Vec<u8>>,
    text: Option<Regex>,
}

impl RecordFilter {
    /// Creates a filter for records that have exactly this key and contain this text in their key,
    /// value or headers, ignoring ASCII case.
    pub(super) fn new(key: Option<String>, text: Option<&str>) -> Result<Self, ConsoleError> {
        let text = text.filter(|text| !text.is_empty()).map(|text| {
            let pattern = RegexBuilder::new(&regex::escape(text))
                .unicode(false)
                .case_insensitive(true)
                .build();
            pattern.map_err(|_| ConsoleError::bad_request("The search text is too long."))
        });
        Ok(Self { key: key.map(String::into_bytes), text: text.transpose()? })
    }

    fn matches(&self, content: &RecordContent<'_>) -> bool {
        let has_text = |text: &Regex| {
            let headers = content.headers.clone().flat_map(|(name, value)| [Some(name), value]);
            let fields = [content.key, content.value].into_iter().chain(headers);
            fields.flatten().any(|bytes| text.is_match(bytes))
        };
        self.key.as_deref().is_none_or(|key| content.key == Some(key))
            && self.text.as_ref().is_none_or(has_text)
    }
}

/// A record that matched the filter, rendered as JSON.
#[derive(Debug)]
pub(super) struct MatchedRecord {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) time_ms: i64,
    pub(super) json: Value,
}

/// The result of scanning one fetch response.
#[derive(Default)]
pub(super) struct ScanResult {
    pub(super) matches: VecDeque<MatchedRecord>,
    /// The offset after the last one scanned.
    pub(super) next_offset: i64,
    /// The total size of the scanned batches, as fetched.
    pub(super) scanned_bytes: usize,
    decompressed_bytes: usize,
}

/// The matches to keep when a read finds more than [`PAGE_SIZE`].
#[derive(Clone, Copy, Debug)]
pub(super) enum MatchesToKeep {
    First,
    Last,
}

/// A filtering reader for one topic.
pub(super) struct TopicReader {
    pub(super) session: ConsoleSession,
    pub(super) topic: String,
    pub(super) filter: Arc<RecordFilter>,
    /// The number of bytes at which keys and values are truncated.
    pub(super) max_display_bytes: usize,
}

impl TopicReader {
    /// Fetches once from a partition and returns up to [`PAGE_SIZE`] matches, either the first or
    /// the last ones. Skips records of open and aborted transactions.
    pub(super) async fn read(
        &self,
        partition: i32,
        range: Range<i64>,
        selection: MatchesToKeep,
    ) -> Result<ScanResult, ConsoleError> {
        let fetch_partition = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(range.start)
            .with_partition_max_bytes(MAX_FETCH_BYTES);
        let topic = FetchTopic::default().with_topic(topic_name(&self.topic));
        let request = FetchRequest::default()
            .with_max_bytes(MAX_FETCH_BYTES)
            .with_isolation_level(READ_COMMITTED)
            .with_topics(vec![topic.with_partitions(vec![fetch_partition])]);
        let mut response = self.session.send(12, &request).await?;
        while response.throttle_time_ms > 0 {
            response = self.session.send(12, &request).await?; // A throttled response is empty.
        }
        check_error_code(response.error_code)?;
        let topic = response.responses.pop();
        let Some(data) = topic.and_then(|mut topic| topic.partitions.pop()) else {
            return Ok(ScanResult { next_offset: range.end, ..ScanResult::default() });
        };
        if data.error_code == ResponseError::OffsetOutOfRange.code() {
            // The records were deleted after the search started.
            let next_offset = data.log_start_offset.max(range.start);
            return Ok(ScanResult { next_offset, ..ScanResult::default() });
        }
        check_error_code(data.error_code)?;
        let aborted =
            data.aborted_transactions.unwrap_or_default().into_iter().map(|transaction| {
                let (producer, first_offset) = (
                    transaction.producer_id.cast_unsigned(),
                    transaction.first_offset.cast_unsigned(),
                );
                AbortedTransaction { producer, first_offset }
            });
        let (aborted, bytes): (Vec<_>, _) = (aborted.collect(), data.records.unwrap_or_default());
        let caller = Arc::new(()); // Dropped if the HTTP request is canceled.
        let scanner = BatchScanner {
            filter: Arc::clone(&self.filter),
            max_display_bytes: self.max_display_bytes,
            partition,
            range,
            selection,
            caller: Arc::downgrade(&caller),
        };
        let memory = self.session.open_account().await.empty_reservation();
        memory.resize(bytes.len());
        let scan = move |decompressor: &_| {
            scanner.scan(&bytes, AbortedBatchFilter::new(aborted.clone()), decompressor)
        };
        Ok(run_decompression(&memory, 0, scan).await?)
    }
}

/// A scanner that finds the records matching a filter in fetched batches.
struct BatchScanner {
    filter: Arc<RecordFilter>,
    max_display_bytes: usize,
    partition: i32,
    range: Range<i64>,
    selection: MatchesToKeep,
    /// A weak reference to the caller. The scan is canceled once the caller is dropped.
    caller: Weak<()>,
}

impl BatchScanner {
    fn scan(
        &self,
        bytes: &[u8],
        mut aborted: AbortedBatchFilter,
        decompressor: &Decompressor,
    ) -> ScanResult {
        let mut result = ScanResult { next_offset: self.range.start, ..ScanResult::default() };
        for (offsets, bytes) in split_batches(bytes) {
            if offsets.start.cast_signed() >= self.range.end {
                result.next_offset = result.next_offset.max(self.range.end);
                break;
            }
            if result.decompressed_bytes >= MAX_DECOMPRESSED_BYTES {
                break;
            }
            result.scanned_bytes += bytes.len();
            let count = u32::try_from(offsets.end - offsets.start).unwrap_or(u32::MAX);
            let is_aborted =
                aborted.is_aborted(&Payload { offset: offsets.start, count, time_ms: 0, bytes });
            if !is_aborted
                && !is_control(bytes)
                && !self.scan_batch((offsets.start, bytes), decompressor, &mut result)
            {
                break;
            }
            result.next_offset = offsets.end.cast_signed().max(result.next_offset);
        }
        result
    }

    /// Scans one batch. Returns `false` if the page is full or the scan was canceled.
    fn scan_batch(
        &self,
        (base_offset, batch): (u64, &[u8]),
        decompressor: &Decompressor,
        result: &mut ScanResult,
    ) -> bool {
        let Some(header) = read_header(batch) else { return true };
        let Ok(body) = decompressor.decompress(&header, batch) else { return true };
        result.decompressed_bytes += body.len();
        let producer = header.producer.map(|producer| producer.id);
        for record in RecordIter::new(header, &body) {
            if self.caller.strong_count() == 0 {
                return false;
            }
            let offset = (base_offset + u64::from(record.offset_delta)).cast_signed();
            let content =
                RecordContent::parse(record.content).filter(|_| self.range.contains(&offset));
            let Some(content) = content.filter(|content| self.filter.matches(content)) else {
                continue;
            };
            let json = self.record_to_json(content, (offset, record.time_ms), producer);
            let partition = self.partition;
            result.matches.push_back(MatchedRecord {
                partition,
                offset,
                time_ms: record.time_ms,
                json,
            });
            match self.selection {
                MatchesToKeep::First if result.matches.len() == PAGE_SIZE => {
                    result.next_offset = offset + 1;
                    return false;
                }
                MatchesToKeep::Last if result.matches.len() > PAGE_SIZE => {
                    _ = result.matches.pop_front();
                }
                _ => {}
            }
        }
        true
    }

    /// Renders a record as JSON. All headers together share the size limit of one value.
    fn record_to_json(
        &self,
        content: RecordContent<'_>,
        (offset, time_ms): (i64, i64),
        producer: Option<u64>,
    ) -> Value {
        let render_field =
            |bytes: Option<&[u8]>| bytes.map(|bytes| bytes_to_json(bytes, self.max_display_bytes));
        let mut header_budget = self.max_display_bytes;
        let mut render_header_part = |bytes: &[u8]| {
            let rendered = bytes_to_json(bytes, header_budget);
            header_budget = header_budget.saturating_sub(bytes.len());
            rendered
        };
        let mut rest = content.headers;
        let headers = rest.by_ref().take(MAX_HEADERS);
        let headers: Vec<_> = headers
            .map(|(name, value)| {
                json!([render_header_part(name), value.map(&mut render_header_part)])
            })
            .collect();
        json!({
            "partition": self.partition, "offset": offset, "time": time_ms, "producer": producer,
            "key": render_field(content.key), "value": render_field(content.value), "headers": headers, "moreHeaders": rest.count(),
        })
    }
}

/// Renders up to `max_bytes` bytes as text if they are printable UTF-8, and as hex otherwise.
/// `size` is the length before truncation.
fn bytes_to_json(bytes: &[u8], max_bytes: usize) -> Value {
    let prefix = &bytes[..bytes.len().min(max_bytes)];
    let text = match str::from_utf8(prefix) {
        Ok(text) => Some(text),
        // Truncation may have split a multi-byte character.
        Err(error) if error.error_len().is_none() && prefix.len() < bytes.len() => {
            str::from_utf8(&prefix[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let is_binary = |c: char| c.is_control() && !"\n\r\t".contains(c);
    if let Some(text) = text.filter(|text| !text.contains(is_binary)) {
        return json!({ "size": bytes.len(), "text": text });
    }
    let digits = prefix.iter().take(MAX_HEX_BYTES).map(|byte| format!("{byte:02x}"));
    json!({ "size": bytes.len(), "hex": digits.collect::<String>() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::batch::{
        BatchHeader, EMPTY_HEADER, encode_header, put_prefix, rebuild_with_records,
    };
    use crate::protocol::record_content::encode_content;
    use crate::protocol::records::put_record;

    /// Builds the records of a fetch response, with one batch per value.
    fn encode_fetched_batches(values: &[&[u8]]) -> Vec<u8> {
        let mut batches = Vec::new();
        for (offset, value) in (0..).zip(values) {
            let mut record = Vec::new();
            put_record(0, 0, &encode_content(None, Some(value), &[]), &mut record);
            let header = encode_header(&BatchHeader { count: 1, ..EMPTY_HEADER }, 0);
            let batch = rebuild_with_records(&header, 0, &record).unwrap();
            let rest = put_prefix(&batch, offset, &mut batches).to_vec();
            batches.extend(rest);
        }
        batches
    }

    fn scanner(caller: &Arc<()>) -> BatchScanner {
        BatchScanner {
            filter: Arc::default(),
            max_display_bytes: 1,
            partition: 0,
            range: 0..9,
            selection: MatchesToKeep::Last,
            caller: Arc::downgrade(caller),
        }
    }

    #[test]
    fn scan_stops_at_decompression_limit_and_on_cancellation() {
        let large = vec![0; MAX_DECOMPRESSED_BYTES / 2];
        let bytes = encode_fetched_batches(&[&large, &large, &large]);
        let decompressor = Decompressor::new(MAX_DECOMPRESSED_BYTES);
        let (caller, no_aborts) = (Arc::new(()), || AbortedBatchFilter::new(Vec::new()));
        assert_eq!(scanner(&caller).scan(&bytes, no_aborts(), &decompressor).next_offset, 2);
        let abandoned = scanner(&Arc::new(()));
        assert_eq!(abandoned.scan(&bytes, no_aborts(), &decompressor).next_offset, 0);
    }
}
