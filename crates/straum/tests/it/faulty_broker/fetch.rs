//! Bugs in `Fetch`. They change the response, not the log: another fetch may get it whole.

use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};

use super::batch::Batch;
use super::bugs::Bug;
use super::connection::{Ask, NoResponse};
use super::memory::{Log, Memory, Planted};

/// The delay of a fetch that is to get more than one batch.
const SLOW: Duration = Duration::from_millis(200);

/// `Bug::DropRecord` strikes at offsets that are a multiple of this.
const DROPPED_EVERY: i64 = 16;

pub(crate) fn spoil(
    bug: Bug,
    planted: &Planted,
    request: &FetchRequest,
    ask: &mut Ask<FetchRequest>,
) -> Result<FetchResponse, NoResponse> {
    if matches!(bug, Bug::SkipBatch | Bug::Reorder) {
        thread::sleep(SLOW);
    }
    let at_end = if bug == Bug::OutOfRange { at_end(&planted.memory(), request) } else { vec![] };
    let mut response = ask(request)?;
    let mut memory = planted.memory();
    for topic in &mut response.responses {
        for partition in &mut topic.partitions {
            let log = (topic.topic.clone(), partition.partition_index);
            if partition.error_code != 0 {
                continue;
            }
            if bug == Bug::OutOfRange {
                memory.told(log.clone(), partition.high_watermark);
                if at_end.contains(&log) && memory.strikes(bug) {
                    refuse(partition);
                }
                continue;
            }
            let batches = Batch::all(partition.records.as_deref().unwrap_or_default());
            if let Some(batches) = spoil_batches(bug, &mut memory, &log, batches) {
                partition.records = Some(Batch::join(&batches));
            }
        }
    }
    Ok(response)
}

/// The logs of which the request wants what comes after the last record that clients know of.
fn at_end(memory: &Memory, request: &FetchRequest) -> Vec<Log> {
    let mut logs = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let log = (topic.topic.clone(), partition.partition);
            if memory.end(&log) > 0 && partition.fetch_offset >= memory.end(&log) {
                logs.push(log);
            }
        }
    }
    logs
}

fn refuse(partition: &mut PartitionData) {
    partition.error_code = ResponseError::OffsetOutOfRange.code();
    partition.high_watermark = -1;
    partition.last_stable_offset = -1;
    partition.log_start_offset = -1;
    partition.records = Some(Bytes::new());
}

/// Returns the batches to send in place of these, if the bug strikes.
fn spoil_batches(
    bug: Bug,
    memory: &mut Memory,
    log: &Log,
    mut batches: Vec<Batch>,
) -> Option<Vec<Batch>> {
    let last = batches.len().checked_sub(1)?;
    match bug {
        Bug::DropRecord => {
            let is_struck = |batch: &&mut Batch| batch.base_offset() % DROPPED_EVERY == 0;
            batches.iter_mut().filter(is_struck).for_each(Batch::drop_first);
        }
        Bug::OtherPartition => {
            let first = batches.first_mut()?;
            memory.read.insert(log.clone(), first.clone());
            // Of as many records, so that all else in the answer is right.
            let mut others = memory.read.iter().filter(|(other, _)| *other != log);
            let other = others.find(|(_, other)| other.count() == first.count());
            let mut other = other.map(|(_, other)| other.clone())?;
            if !memory.strikes(bug) {
                return None;
            }
            other.set_base_offset(first.base_offset());
            *first = other;
        }
        Bug::RemoveNewest | Bug::RemoveTombstone | Bug::BringBack => {
            memory.compacted.entry(log.clone()).or_default().compact(bug, &mut batches);
        }
        _ if last == 0 || !memory.strikes(bug) => return None,
        Bug::SkipBatch => drop(batches.remove(last - 1)),
        _ => batches.swap(last - 1, last),
    }
    Some(batches)
}
