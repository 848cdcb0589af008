//! Bugs in `Fetch`. They alter the response, not the log, so another fetch may return correct data.

use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};

use super::batch::RawBatch;
use super::bugs::Bug;
use super::connection::{ForwardFn, NoResponseReason};
use super::state::{BugInjector, InjectorState, PartitionKey};

/// The delay that lets several batches accumulate for one fetch.
const FETCH_DELAY: Duration = Duration::from_millis(200);

/// `Bug::DropRecord` affects offsets that are a multiple of this.
const DROPPED_OFFSET_INTERVAL: i64 = 16;

pub(crate) fn handle_fetch(
    bug: Bug,
    injector: &BugInjector,
    request: &FetchRequest,
    forward: &mut ForwardFn<FetchRequest>,
) -> Result<FetchResponse, NoResponseReason> {
    if matches!(bug, Bug::SkipBatch | Bug::ReorderBatches) {
        thread::sleep(FETCH_DELAY);
    }
    let at_end =
        if bug == Bug::OutOfRange { partitions_at_end(&injector.state(), request) } else { vec![] };
    let mut response = forward(request)?;
    let mut state = injector.state();
    for topic in &mut response.responses {
        for partition in &mut topic.partitions {
            let key = (topic.topic.clone(), partition.partition_index);
            if partition.error_code != 0 {
                continue;
            }
            if bug == Bug::OutOfRange {
                state.record_end_offset(key.clone(), partition.high_watermark);
                if at_end.contains(&key) && state.should_trigger(bug) {
                    reject_out_of_range(partition);
                }
                continue;
            }
            let batches = RawBatch::parse_all(partition.records.as_deref().unwrap_or_default());
            if let Some(batches) = tamper_with_batches(bug, &mut state, &key, batches) {
                partition.records = Some(RawBatch::concat(&batches));
            }
        }
    }
    Ok(response)
}

/// Returns the partitions that the request fetches at or beyond their known end offset.
fn partitions_at_end(state: &InjectorState, request: &FetchRequest) -> Vec<PartitionKey> {
    let mut keys = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let key = (topic.topic.clone(), partition.partition);
            if state.end_offset(&key) > 0 && partition.fetch_offset >= state.end_offset(&key) {
                keys.push(key);
            }
        }
    }
    keys
}

fn reject_out_of_range(partition: &mut PartitionData) {
    partition.error_code = ResponseError::OffsetOutOfRange.code();
    partition.high_watermark = -1;
    partition.last_stable_offset = -1;
    partition.log_start_offset = -1;
    partition.records = Some(Bytes::new());
}

/// Returns the batches to send instead, if the bug triggers.
fn tamper_with_batches(
    bug: Bug,
    state: &mut InjectorState,
    key: &PartitionKey,
    mut batches: Vec<RawBatch>,
) -> Option<Vec<RawBatch>> {
    let last = batches.len().checked_sub(1)?;
    match bug {
        Bug::DropRecord => {
            let is_affected =
                |batch: &&mut RawBatch| batch.base_offset() % DROPPED_OFFSET_INTERVAL == 0;
            batches.iter_mut().filter(is_affected).for_each(RawBatch::remove_first_record);
        }
        Bug::WrongPartition => {
            let first = batches.first_mut()?;
            state.last_fetched.insert(key.clone(), first.clone());
            // Pick a batch with the same record count, so that the rest of the response stays
            // valid.
            let mut others = state.last_fetched.iter().filter(|(other, _)| *other != key);
            let other = others.find(|(_, other)| other.record_count() == first.record_count());
            let mut other = other.map(|(_, other)| other.clone())?;
            if !state.should_trigger(bug) {
                return None;
            }
            other.set_base_offset(first.base_offset());
            *first = other;
        }
        Bug::RemoveNewest | Bug::RemoveTombstone | Bug::ResurrectRecord => {
            state.compacted.entry(key.clone()).or_default().compact(bug, &mut batches);
        }
        _ if last == 0 || !state.should_trigger(bug) => return None,
        Bug::SkipBatch => drop(batches.remove(last - 1)),
        _ => batches.swap(last - 1, last),
    }
    Some(batches)
}
