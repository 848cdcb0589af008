//! The queue workload: share groups (KIP-932) from their creation to the final drain. Group *n*
//! consumes topic *n*, and has its own dead-letter topic.

pub(crate) mod consumer;
mod dead_letters;
pub(crate) mod group;

use std::io;

use self::consumer::ShareConsumer;
use self::group::ShareGroup;
use super::topic_creation::CREATE_TOPICS_TIMEOUT;
use crate::history::share::ShareAction;
use crate::history::{Action, KeyId};
use crate::kafka::client::Client;
use crate::kafka::state::{OperationContext, RECOVERY_TIMEOUT, SharedRunState};
use crate::kafka::wire::requests::share::{self, PartitionLag};
use crate::time::Nanos;

/// Creates and configures the share groups of a run, each with `members` members.
pub(crate) fn create_groups(run: &SharedRunState, members: usize) -> io::Result<Vec<ShareGroup>> {
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    if !Client::new(run).supports_apis(&share::REQUIRED_APIS) {
        return Err(io::Error::other("the broker does not support share groups as of Kafka 4.2"));
    }
    let groups = (0..run.topics.groups).map(|number| ShareGroup::create(run, number, members));
    let groups = groups.collect();
    run.set_deadline_in(Nanos::MAX);
    groups
}

/// Drains every group and reads its dead letters. Returns `false` if a broker stops responding.
pub(crate) fn drain_groups(run: &SharedRunState, groups: &[ShareGroup]) -> bool {
    groups.iter().all(|group| {
        let caller = OperationContext { is_final: true, ..group.new_caller(run) };
        drain(run, group, caller) && dead_letters::read_all(run, group, caller)
    })
}

/// Accepts every record until the lag is 0 or stops falling, and records the last lag. Returns
/// `false` if the coordinator does not report it.
fn drain(run: &SharedRunState, group: &ShareGroup, caller: OperationContext) -> bool {
    let mut consumer = ShareConsumer::new(run, group, &group.members[0], 0).for_drain(caller);
    let mut coordinator = Client::for_group_coordinator(run, &group.name);
    let request = share::describe_lag(&group.name, &group.topic, run.topics.partitions);
    let mut lowest_lag = u64::MAX;
    run.set_deadline_in(RECOVERY_TIMEOUT);
    loop {
        consumer.accept_available();
        let Ok(response) = coordinator.call_with_retry(&request, |response| response.codes.clone())
        else {
            return false;
        };
        let lags = lag_by_key(run, group, &response.partitions);
        // Apache Kafka reports no lag for a partition that has never had a record.
        let pending = lags.iter().filter(|(key, _)| run.known_end_offset(*key) > 0);
        let lag = pending.map(|(_, lag)| lag.unsigned_abs()).fold(0, u64::saturating_add);
        if lag < lowest_lag {
            lowest_lag = lag;
            run.set_deadline_in(RECOVERY_TIMEOUT);
        }
        if lag == 0 || run.is_past_deadline() {
            run.record_local_operation(caller, Action::Share(ShareAction::Lag(lags)));
            return true;
        }
    }
}

fn lag_by_key(
    run: &SharedRunState,
    group: &ShareGroup,
    partitions: &[PartitionLag],
) -> Vec<(KeyId, i64)> {
    const UNKNOWN_LAG: i64 = -1;
    let lag_of = |index| {
        let partition = partitions.iter().find(|partition| partition.index == index);
        partition.map_or(UNKNOWN_LAG, |partition| partition.lag)
    };
    let keys = (0..).zip(run.topics.group_keys(group.number));
    keys.map(|(index, key)| (key, lag_of(index))).collect()
}
