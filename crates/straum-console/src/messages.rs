//! Incremental message search in a topic, backward from the newest message or forward from a given
//! position. A live tail repeats a backward search that stops where the previous one started.
//!
//! Each call scans for about half a second and returns a cursor, which the page sends back to
//! continue. The broker keeps no search state, so an abandoned search costs nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use straum_client::TopicPartition;
use straum_client::offsets::OffsetSpec;
use straum_client::topics::Topic;
use tokio::time::Instant;

use crate::caller::Caller;
use crate::error::{ConsoleError, Result, Unknowns};
use crate::fields::RecordFilter;
use crate::records::{
    MAX_CONCURRENT_READS, MatchedRecord, MatchesToKeep, PAGE_SIZE, RecordReaders, TopicReader,
};

/// The read size, in bytes, at which a backward scan stops increasing its step.
const TARGET_READ_BYTES: usize = 1024 * 1024;

/// The initial step of a backward scan, in offsets.
const INITIAL_STEP: i64 = 50;

/// The factor by which a backward scan increases its step after a small read.
const STEP_GROWTH: i64 = 4;

/// The time after which a call starts no further reads.
const TIME_BUDGET: Duration = Duration::from_millis(400);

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
    /// For a live tail, the offset in each partition below which it has searched already.
    #[serde(default)]
    since: HashMap<i32, i64>,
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
    /// Whether the search has read the partition. Until then, its matches may belong on any page.
    is_visited: bool,
}

/// The priority of a range's next read: a first read, and then the larger fraction left.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_first_read: bool,
    remaining_per_mille: i64,
}

impl ScanRange {
    /// Returns the number of offsets not scanned yet.
    fn remaining(&self) -> i64 {
        self.end.saturating_sub(self.start).max(0)
    }

    fn urgency(&self) -> Urgency {
        Urgency {
            is_first_read: !self.is_visited,
            remaining_per_mille: self.remaining().saturating_mul(1_000) / self.total.max(1),
        }
    }
}

/// The progress of one call.
struct Search {
    is_forward: bool,
    ranges: BTreeMap<i32, ScanRange>,
    /// The matches to return, in order.
    page: Vec<MatchedRecord>,
    unknowns: Unknowns,
}

/// Starts or continues a search.
pub(super) async fn search(
    caller: &Caller,
    readers: &RecordReaders,
    mut request: SearchRequest,
) -> Result {
    let mut unknowns = Unknowns::default();
    let topic = caller.client.describe_topic(&request.topic).await?;
    let ranges = match request.ranges.take() {
        Some(ranges) => ranges,
        None => initial_ranges(caller, &topic, &request, &mut unknowns).await?,
    };
    // The response repeats the ranges, also those that need no read.
    for range in &ranges {
        topic.select_partitions(Some(range.partition))?;
    }

    let ends: BTreeMap<_, _> = ranges.iter().map(|range| (range.partition, range.end)).collect();
    let ranges = ranges.into_iter().map(|range| (range.partition, range)).collect();
    let mut search =
        Search { is_forward: request.from.is_some(), ranges, page: Vec::new(), unknowns };
    let mut reader = TopicReader::new(caller, readers, request.topic);
    reader.filter = Arc::new(RecordFilter::new(request.key, request.text.as_deref())?);
    if search.is_forward {
        search.scan_forward(&reader).await?;
    } else {
        search.scan_backward(&reader).await?;
    }

    let sum = |value: fn(&ScanRange) -> i64| {
        search.ranges.values().map(value).fold(0, i64::saturating_add)
    };
    let mut response = json!({
        "ranges": search.ranges.values().collect::<Vec<_>>(),
        "ends": ends,
        "remaining": sum(ScanRange::remaining),
        "unvisited_count": sum(|range| (range.remaining() > 0 && !range.is_visited).into()),
        "total": sum(|range| range.total),
        "unknowns": search.unknowns,
    });
    response["messages"] = search.page.iter().map(MatchedRecord::to_json).collect();
    Ok(response)
}

/// Resolves a search's start and end positions to a scan range for each available partition.
async fn initial_ranges(
    caller: &Caller,
    topic: &Topic,
    request: &SearchRequest,
    unknowns: &mut Unknowns,
) -> Result<Vec<ScanRange>> {
    let partitions = topic.select_partitions(request.partition)?;
    let resolve = |spec| caller.client.resolve_offsets(&partitions, spec);
    let starts = resolve(request.from.unwrap_or(OffsetSpec::Earliest)).await;
    let mut ends = resolve(OffsetSpec::Stable).await;
    if let Some(until) = request.until {
        for (end, until) in ends.values_mut().zip(resolve(until).await.into_values()) {
            *end = end.clone().and_then(|end| Ok(end.min(until?)));
        }
    }
    let ranges = starts.into_iter().zip(ends.into_values()).filter_map(|((key, start), end)| {
        let TopicPartition { partition, .. } = key;
        let start = unknowns.check(start)?;
        let end = unknowns.check(end)?;
        // If a live tail is past the end, it has followed a deleted topic of the same name, and its
        // position is ignored.
        let since = request.since.get(&partition).filter(|since| **since <= end);
        let start = since.map_or(start, |since| start.max(*since));
        let total = end.saturating_sub(start).max(0);
        Some(ScanRange { partition, start, end, total, is_visited: false })
    });
    Ok(ranges.collect())
}

impl Search {
    /// Finds the next page of matches, oldest first.
    async fn scan_forward(&mut self, reader: &TopicReader<'_>) -> Result<()> {
        let deadline = Instant::now() + TIME_BUDGET;
        let mut candidates = self.ranges.clone();
        candidates.retain(|_, range| range.remaining() > 0);
        // Advance all partitions proportionally, so that a page holds messages from about the same
        // time.
        while Instant::now() < deadline
            && let Some(mut range) = candidates.values().copied().max_by_key(ScanRange::urgency)
        {
            let offsets = range.start..range.end;
            let selection = MatchesToKeep::First(PAGE_SIZE);
            let scan = reader.read(range.partition, offsets, selection).await;
            let scan = self.tolerate_outage(scan)?.unwrap_or_default();
            scan.problem.inspect(|problem| self.unknowns.add(problem));
            range.start = if scan.next_offset > range.start { scan.next_offset } else { range.end };
            range.is_visited = true;
            self.ranges.insert(range.partition, range);
            if range.remaining() > 0 {
                candidates.insert(range.partition, range);
            } else {
                candidates.remove(&range.partition);
            }
            for partition in self.add_matches(scan.matches.into()) {
                candidates.remove(&partition);
            }
        }
        Ok(())
    }

    /// Finds the next page of matches, newest first.
    async fn scan_backward(&mut self, reader: &TopicReader<'_>) -> Result<()> {
        let deadline = Instant::now() + TIME_BUDGET;
        let mut ranges: Vec<_> = self.ranges.values().copied().collect();
        // The most urgent ranges are read first, so that no partition starves.
        ranges.sort_by_key(|range| Reverse(range.urgency()));
        let scan = |range| async move { (range, scan_range_tail(reader, range, deadline).await) };
        let mut scans = stream::iter(ranges).map(scan).buffer_unordered(MAX_CONCURRENT_READS);
        while let Some((range, scan)) = scans.next().await {
            let skipped = TailScan { end: range.start, matches: Vec::new(), problem: None };
            let TailScan { end, matches, problem } = self.tolerate_outage(scan)?.unwrap_or(skipped);
            problem.inspect(|problem| self.unknowns.add(problem));
            let is_visited = range.is_visited || end < range.end;
            self.ranges.insert(range.partition, ScanRange { end, is_visited, ..range });
            self.add_matches(matches);
        }
        Ok(())
    }

    /// Returns `None` for a read whose broker is down, so that other partitions are still searched.
    fn tolerate_outage<T>(&mut self, read: Result<T>) -> Result<Option<T>> {
        match read {
            Err(ConsoleError { status: StatusCode::SERVICE_UNAVAILABLE, message }) => {
                self.unknowns.add(&message);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Merges a partition's next matches into the page by timestamp, preserving the order within
    /// each partition. The matches that do not fit go back into the ranges, to be found again.
    /// Returns the partitions of those matches.
    fn add_matches(&mut self, matches: Vec<MatchedRecord>) -> Vec<i32> {
        let mut index = 0;
        if let Some(first) = matches.first() {
            let last_own = self.page.iter().rposition(|other| other.partition == first.partition);
            index = last_own.map_or(0, |last| last + 1);
        }
        for record in matches {
            let precedes =
                |other: &&MatchedRecord| (other.time_ms <= record.time_ms) == self.is_forward;
            index += self.page[index..].iter().take_while(precedes).count();
            self.page.insert(index, record);
            index += 1;
        }

        let overflow = self.page.split_off(self.page.len().min(PAGE_SIZE));
        for record in &overflow {
            let Some(range) = self.ranges.get_mut(&record.partition) else { continue };
            if self.is_forward {
                range.start = range.start.min(record.offset);
            } else {
                range.end = range.end.max(record.offset + 1);
            }
        }
        overflow.iter().map(|record| record.partition).collect()
    }
}

/// The result of scanning a range from its end.
struct TailScan {
    /// The range's new end offset.
    end: i64,
    /// The matches, newest first.
    matches: Vec<MatchedRecord>,
    problem: Option<String>,
}

/// Scans a range from its end. The number and size of the records between two offsets are unknown,
/// so each step is sized from the result of the previous one.
async fn scan_range_tail(
    reader: &TopicReader<'_>,
    range: ScanRange,
    deadline: Instant,
) -> Result<TailScan> {
    let mut matches = Vec::new();
    let mut end = range.end;
    let mut step = INITIAL_STEP;
    let mut problem = None;
    // If the first step was too large, it is retried even after the deadline, to guarantee
    // progress.
    let is_retrying_first_step = |end, step| end == range.end && step < INITIAL_STEP;
    while matches.len() < PAGE_SIZE
        && end > range.start
        && (is_retrying_first_step(end, step) || Instant::now() < deadline)
    {
        let start = end.saturating_sub(step).max(range.start);
        let scan = reader.read(range.partition, start..end, MatchesToKeep::Last).await?;
        problem = scan.problem.or(problem);
        if scan.next_offset < end && step > 1 {
            // One read did not cover the step, so it missed the newest records. Retry a smaller
            // step.
            step = (scan.next_offset.saturating_sub(start) / 2).clamp(1, step / 2);
            continue;
        }
        if scan.scanned_bytes < TARGET_READ_BYTES {
            step = step.saturating_mul(STEP_GROWTH);
        }
        // A full page may have dropped older matches, so the next step ends at its first match.
        let is_full = scan.matches.len() == PAGE_SIZE;
        end = scan.matches.front().filter(|_| is_full).map_or(start, |first| first.offset);
        matches.extend(scan.matches.into_iter().rev());
    }
    Ok(TailScan { end, matches, problem })
}

/// Returns a single message, truncated only at [`DETAIL_BYTES`].
pub(super) async fn get_message(
    caller: &Caller,
    readers: &RecordReaders,
    query: MessageQuery,
) -> Result {
    let MessageQuery { topic, partition, offset } = query;
    let mut reader = TopicReader::new(caller, readers, topic);
    reader.max_display_bytes = DETAIL_BYTES;
    let record = reader.find_first(partition, offset..offset.saturating_add(1)).await?;
    let not_found = || ConsoleError::new(StatusCode::NOT_FOUND, "This message no longer exists.");
    Ok(record.ok_or_else(not_found)?.to_json())
}
