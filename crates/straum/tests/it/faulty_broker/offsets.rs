//! The bug in `ListOffsets`.

use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::bugs::Bug;
use super::connection::{ForwardFn, NoResponseReason};
use super::state::BugInjector;

/// The sentinel timestamp for the end of the log.
const LATEST: i64 = -1;

pub(crate) fn zero_latest_offset(
    injector: &BugInjector,
    request: &ListOffsetsRequest,
    forward: &mut ForwardFn<ListOffsetsRequest>,
) -> Result<ListOffsetsResponse, NoResponseReason> {
    let mut response = forward(request)?;
    let mut requested = request.topics.iter().flat_map(|topic| &topic.partitions);
    if requested.all(|partition| partition.timestamp == LATEST) {
        for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.offset > 0 && injector.state().should_trigger(Bug::ZeroLatestOffset) {
                partition.offset = 0;
            }
        }
    }
    Ok(response)
}
