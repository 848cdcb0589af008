//! The bug in `ListOffsets`.

use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::bugs::Bug;
use super::connection::{Ask, NoResponse};
use super::memory::Planted;

/// The time that stands for the end of the log.
const LATEST: i64 = -1;

pub(crate) fn lower_latest(
    planted: &Planted,
    request: &ListOffsetsRequest,
    ask: &mut Ask<ListOffsetsRequest>,
) -> Result<ListOffsetsResponse, NoResponse> {
    let mut response = ask(request)?;
    let mut asked = request.topics.iter().flat_map(|topic| &topic.partitions);
    if asked.all(|partition| partition.timestamp == LATEST) {
        for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.offset > 0 && planted.memory().strikes(Bug::LowerLatest) {
                partition.offset = 0;
            }
        }
    }
    Ok(response)
}
