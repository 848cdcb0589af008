//! Incremental message search in a topic, backward from the newest message or forward from a given
//! position.
//!
//! Each call scans for about half a second and returns a cursor, which the page sends back to
//! continue. The broker keeps no search state, so an abandoned search costs nothing.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;
use std::vec::IntoIter;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::console::client::{ConsoleError, ConsoleSession};
use crate::console::offsets::{OffsetSpec, list_partitions, resolve_offsets, saturating_sum};
use crate::console::records::{MatchedRecord, MatchesToKeep, PAGE_SIZE, RecordFilter, TopicReader};

/// The read size, in bytes, at which a backward scan stops increasing its step.
const TARGET_READ_BYTES: usize = 1024 * 1024;

/// The initial step of a backward scan, in offsets.
const INITIAL_STEP: i64 = 50;

/// The time after which a call starts no further reads.
const TIME_BUDGET: Duration = Duration::from_millis(400);

/// The maximum number of partitions that are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;

/// The number of bytes of a key or value shown in search results.
const PREVIEW_BYTES: usize = 4 * 1024;
/// The number of bytes of a key or value shown for a single message.
const DETAIL_BYTES: usize = 1024 * 1024;

#[derive(Deserialize)]
pub(super) struct SearchRequest {
    topic: String,
    partition: Option<i32>,
    key: Option<String>,
    text: Option<String>,
    /// The start position, or `None` to search newest first.
    from: Option<OffsetSpec>,
    /// The end position, or `None` for the last stable offset.
    until: Option<OffsetSpec>,
    /// The cursor from the previous response, or `None` to start a search.
    ranges: Option<Vec<ScanRange>>,
}

#[derive(Deserialize)]
pub(super) struct MessageQuery {
    topic: String,
    partition: i32,
    offset: i64,
}

/// The offsets of a partition that a search has not scanned yet.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ScanRange {
    partition: i32,
    start: i64,
    end: i64,
    /// The number of offsets in the range when the search started.
    total: i64,
}

impl ScanRange {
    fn has_remaining(&self) -> bool {
        self.start < self.end
    }

    /// Returns the number of offsets not scanned yet.
    fn remaining(&self) -> i64 {
        self.end.saturating_sub(self.start).max(0)
    }

    /// Returns the fraction of the range not scanned yet, in thousandths.
    fn remaining_permille(&self) -> i64 {
        self.remaining().saturating_mul(1_000) / self.total.max(1)
    }
}

/// Starts or continues a search.
pub(super) async fn search(
    session: &ConsoleSession,
    request: SearchRequest,
) -> Result<Value, ConsoleError> {
    let SearchRequest { topic, partition, key, text, from, until, ranges } = request;
    let mut ranges = match ranges {
        Some(ranges) => ranges,
        None => {
            initial_ranges(
                session,
                &topic,
                partition,
                (from.unwrap_or(OffsetSpec::Earliest), until),
            )
            .await?
        }
    };
    let filter = Arc::new(RecordFilter::new(key.filter(|key| !key.is_empty()), text.as_deref())?);
    let reader =
        TopicReader { session: session.clone(), topic, filter, max_display_bytes: PREVIEW_BYTES };
    let matches = match from {
        Some(_) => scan_forward(&reader, &mut ranges).await?,
        None => scan_backward(&reader, &mut ranges).await?,
    };
    let (remaining, total) = (
        saturating_sum(ranges.iter().map(ScanRange::remaining)),
        saturating_sum(ranges.iter().map(|range| range.total)),
    );
    let messages: Vec<_> = matches.into_iter().map(|message| message.json).collect();
    Ok(json!({ "messages": messages, "ranges": ranges, "remaining": remaining, "total": total }))
}

/// Resolves a search's start and end positions to one scan range per partition.
async fn initial_ranges(
    session: &ConsoleSession,
    topic: &str,
    partition: Option<i32>,
    (from, until): (OffsetSpec, Option<OffsetSpec>),
) -> Result<Vec<ScanRange>, ConsoleError> {
    let mut selected = list_partitions(session, topic).await?;
    selected.retain(|(_, index)| partition.is_none_or(|requested| requested == *index));
    let starts = resolve_offsets(session, &selected, from).await?;
    let mut ends = resolve_offsets(session, &selected, OffsetSpec::Stable).await?;
    if let Some(until) = until {
        for (partition, until) in resolve_offsets(session, &selected, until).await? {
            ends.entry(partition).and_modify(|end| *end = until.min(*end));
        }
    }
    let to_range = |(topic_partition, start): (&(String, i32), &i64)| {
        let end = ends.get(topic_partition).copied().unwrap_or(*start);
        ScanRange {
            partition: topic_partition.1,
            start: *start,
            end,
            total: end.saturating_sub(*start).max(0),
        }
    };
    Ok(starts.iter().map(to_range).collect())
}

/// Returns the next page of matches, oldest first, and advances the ranges.
async fn scan_forward(
    reader: &TopicReader,
    ranges: &mut [ScanRange],
) -> Result<Vec<MatchedRecord>, ConsoleError> {
    let deadline = Instant::now() + TIME_BUDGET;
    let mut matches: BTreeMap<i32, Vec<MatchedRecord>> = BTreeMap::new();
    while Instant::now() < deadline {
        // Advance all partitions proportionally, so that a page holds messages from about the same
        // time.
        let is_full = |range: &ScanRange| {
            matches.get(&range.partition).is_some_and(|records| records.len() >= PAGE_SIZE)
        };
        let candidates = ranges.iter_mut().filter(|range| range.has_remaining() && !is_full(range));
        let Some(range) = candidates.max_by_key(|range| range.remaining_permille()) else { break };
        let scan =
            reader.read(range.partition, range.start..range.end, MatchesToKeep::First).await?;
        range.start = if scan.next_offset > range.start { scan.next_offset } else { range.end };
        matches.entry(range.partition).or_default().extend(scan.matches);
    }
    let (merged, next_unreturned) =
        merge_partitions(matches.into_values().collect(), |message| message.time_ms);
    for message in next_unreturned {
        if let Some(range) = ranges.iter_mut().find(|range| range.partition == message.partition) {
            range.start = message.offset;
        }
    }
    Ok(merged)
}

/// Returns the next page of matches, newest first, and shrinks the ranges.
async fn scan_backward(
    reader: &TopicReader,
    ranges: &mut [ScanRange],
) -> Result<Vec<MatchedRecord>, ConsoleError> {
    let deadline = Instant::now() + TIME_BUDGET;
    let reads = ranges.iter().copied().map(|range| scan_range_tail(reader, range, deadline));
    let results: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_READS).try_collect().await?;
    let (ends, matches): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    let (merged, next_unreturned) = merge_partitions(matches, |message| Reverse(message.time_ms));
    for (range, end) in ranges.iter_mut().zip(ends) {
        let next = next_unreturned.iter().find(|message| message.partition == range.partition);
        range.end = next.map_or(end, |message| message.offset + 1);
    }
    Ok(merged)
}

/// Scans a range from its end. Returns the range's new end offset and the matches, newest first.
///
/// The number and size of the records between two offsets are unknown, so each step is sized from
/// the result of the previous one.
async fn scan_range_tail(
    reader: &TopicReader,
    range: ScanRange,
    deadline: Instant,
) -> Result<(i64, Vec<MatchedRecord>), ConsoleError> {
    let (mut matches, mut end, mut step) = (Vec::new(), range.end, INITIAL_STEP);
    let is_retrying_first_step = |end, step| end == range.end && step < INITIAL_STEP; // Ignores the deadline, to guarantee progress.
    while matches.len() < PAGE_SIZE
        && end > range.start
        && (is_retrying_first_step(end, step) || Instant::now() < deadline)
    {
        let start = end.saturating_sub(step).max(range.start);
        let scan = reader.read(range.partition, start..end, MatchesToKeep::Last).await?;
        if scan.next_offset < end && step > 1 {
            step = (scan.next_offset.saturating_sub(start) / 2).clamp(1, step / 2); // The step exceeded one read.
            continue;
        }
        if scan.scanned_bytes < TARGET_READ_BYTES {
            step = step.saturating_mul(4);
        }
        // A full page may have dropped matches, but only ones before its first offset.
        let is_full = scan.matches.len() == PAGE_SIZE;
        end = scan.matches.front().filter(|_| is_full).map_or(start, |first| first.offset);
        matches.extend(scan.matches.into_iter().rev());
    }
    Ok((end, matches))
}

/// Returns a single message, truncated only at [`DETAIL_BYTES`].
pub(super) async fn get_message(
    session: &ConsoleSession,
    query: MessageQuery,
) -> Result<Value, ConsoleError> {
    let MessageQuery { topic, partition, offset } = query;
    let (session, filter) = (session.clone(), Arc::default());
    let reader = TopicReader { session, topic, filter, max_display_bytes: DETAIL_BYTES };
    let scan =
        reader.read(partition, offset..offset.saturating_add(1), MatchesToKeep::First).await?;
    let not_found = || ConsoleError::bad_request("This message no longer exists.");
    Ok(scan.matches.into_iter().next().ok_or_else(not_found)?.json)
}

/// Merges the matches of all partitions by `sort_key` into one page, preserving the order within
/// each partition. Also returns the first leftover match of each partition that has one.
fn merge_partitions<T: Ord>(
    partitions: Vec<Vec<MatchedRecord>>,
    sort_key: impl Fn(&MatchedRecord) -> T,
) -> (Vec<MatchedRecord>, Vec<MatchedRecord>) {
    let iterators = partitions.into_iter().map(|messages| messages.into_iter().peekable());
    let mut iterators: Vec<Peekable<IntoIter<MatchedRecord>>> = iterators.collect();
    let mut merged = Vec::new();
    while merged.len() < PAGE_SIZE {
        let next = iterators
            .iter_mut()
            .filter_map(|messages| Some((sort_key(messages.peek()?), messages)));
        let next = next.min_by(|a, b| a.0.cmp(&b.0)).and_then(|(_, messages)| messages.next());
        let Some(next) = next else { break };
        merged.push(next);
    }
    (merged, iterators.into_iter().filter_map(|mut messages| messages.next()).collect())
}
