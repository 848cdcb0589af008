//! Standalone consumers, which belong to no group. One kind reads all logs, and occasionally seeks
//! backward or lists end offsets. The other repeatedly reads compacted logs from the beginning.

use std::thread;
use std::time::Duration;

use fastrand::Rng;

use crate::history::{KeyId, Offset};
use crate::kafka::client::{Client, PollResult};
use crate::kafka::state::{OperationContext, RECOVERY_TIMEOUT, SharedRunState};

/// The maximum number of logs in one poll.
const MAX_LOGS_PER_POLL: usize = 16;

/// The mean number of steps per `ListOffsets` request.
const STEPS_PER_LIST_OFFSETS: u32 = 10;

/// The mean number of steps per backward seek.
const STEPS_PER_SEEK: u32 = 50;

/// The maximum distance of a seek, in offsets.
const MAX_SEEK_DISTANCE: Offset = 200;

/// The delay per record after reading a compacted log. It bounds the read rate even if the broker
/// never compacts.
const DELAY_PER_RECORD: Duration = Duration::from_millis(1);

/// The number of consecutive empty polls that ends the final polls.
const MAX_EMPTY_POLLS: usize = 50;

/// The same for `read_committed` after faults, about 20 seconds. A new coordinator may give a
/// transaction's producer ten seconds to return before it aborts the transaction.
const MAX_EMPTY_POLLS_AFTER_FAILOVER: usize = 100;

/// Consumes all logs until the workload ends, optionally with `read_committed` isolation.
pub(crate) fn consume(run: &SharedRunState, read_committed: bool, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut client = Client::new(run);
    let caller = OperationContext { read_committed, ..run.new_caller() };
    let keys = run.topics.all_keys();
    let mut positions: Vec<(KeyId, Offset)> = keys.iter().map(|key| (*key, 0)).collect();
    while !run.is_workload_over() {
        if rng.u32(..STEPS_PER_LIST_OFFSETS) == 0 {
            client.list_end_offsets(caller, &keys);
        }
        if rng.u32(..STEPS_PER_SEEK) == 0 {
            let index = rng.usize(..positions.len());
            let (_, position) = &mut positions[index];
            *position = (*position - rng.i64(0..=MAX_SEEK_DISTANCE)).max(0);
        }
        // The broker fills a response in request order, so rotate the logs to avoid starving any.
        let first = rng.usize(..positions.len());
        positions.rotate_left(first);
        let polled = client.poll(caller, &positions[..positions.len().min(MAX_LOGS_PER_POLL)]);
        advance_positions(&mut positions, &polled);
    }
}

/// Repeatedly reads a random compacted log from beginning to end, until the workload ends.
pub(crate) fn consume_compacted(run: &SharedRunState, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut client = Client::new(run);
    let caller = run.new_caller();
    let keys: Vec<_> =
        run.topics.all_keys().into_iter().filter(|key| run.topics.is_compacted(*key)).collect();
    while let Some(key) = rng.choice(&keys).filter(|_| !run.is_workload_over()) {
        let end = run.known_end_offset(*key);
        let mut count = 1;
        let mut position = 0;
        while position < end {
            let polled = client.poll(caller, &[(*key, position)]);
            let Some(&(_, next_offset)) = polled.next_offsets.first() else { break };
            count += polled.records.iter().map(|(_, records)| records.len()).sum::<usize>();
            position = next_offset;
        }
        thread::sleep(DELAY_PER_RECORD * u32::try_from(count).unwrap_or(u32::MAX));
    }
}

/// Reads every log from the beginning to its known end. A transactional run then does so again with
/// `read_committed`. Returns `false` if the broker stops responding first.
pub(crate) fn run_final_polls(run: &SharedRunState) -> bool {
    run.set_deadline_in(RECOVERY_TIMEOUT);
    let caller = OperationContext { is_final: true, ..run.new_caller() };
    let ends = Client::new(run).list_end_offsets(caller, &run.surviving_log_keys());
    let committed_caller =
        OperationContext { process: run.next_process_number(), read_committed: true, ..caller };
    consume_to_end(run, caller, ends.clone())
        && (!run.topics.is_transactional || consume_to_end(run, committed_caller, ends))
}

fn consume_to_end(
    run: &SharedRunState,
    caller: OperationContext,
    mut ends: Vec<(KeyId, Offset)>,
) -> bool {
    let mut client = Client::new(run);
    let keys = run.surviving_log_keys().into_iter();
    let mut positions: Vec<(KeyId, Offset)> = keys.map(|key| (key, 0)).collect();
    let may_wait_for_abort = caller.read_committed && !run.state().history.faults.is_empty();
    let max_empty_polls =
        if may_wait_for_abort { MAX_EMPTY_POLLS_AFTER_FAILOVER } else { MAX_EMPTY_POLLS };

    let mut empty_polls = 0;
    while empty_polls < max_empty_polls {
        if run.is_past_deadline() {
            return false;
        }

        for (key, end) in &mut ends {
            *end = run.known_end_offset(*key).max(*end);
        }
        let is_caught_up = |(key, position): &(KeyId, Offset)| {
            ends.iter().any(|(end_key, end)| end_key == key && position >= end)
        };
        let lagging: Vec<_> =
            positions.iter().copied().filter(|position| !is_caught_up(position)).collect();
        if lagging.is_empty() {
            break;
        }

        let polled = client.poll(caller, &lagging);
        if polled.next_offsets.is_empty() {
            empty_polls += 1;
        } else {
            empty_polls = 0;
            run.set_deadline_in(RECOVERY_TIMEOUT);
        }
        advance_positions(&mut positions, &polled);
        if positions.len() > 1 {
            positions.rotate_left(1); // so that no log is starved
        }
    }
    true
}

/// Advances `positions` past the polled records.
pub(super) fn advance_positions(positions: &mut [(KeyId, Offset)], polled: &PollResult) {
    for (key, position) in positions {
        let next = polled.next_offsets.iter().find(|(polled_key, _)| polled_key == key);
        *position = next.map_or(*position, |(_, next)| *next);
    }
}
