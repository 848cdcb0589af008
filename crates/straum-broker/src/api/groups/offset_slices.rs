//! Splits a request that writes many offsets into slices, each of which is one short job and one
//! write batch. A request of up to 1,500 partitions is therefore atomic.

use std::mem;
use std::sync::Arc;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{OffsetCommitRequest, OffsetDeleteRequest, TxnOffsetCommitRequest};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::CoordinatorRequest;

/// The number of partitions and topics in a slice.
const SLICE_ITEMS: usize = 1_500;

/// A partition counts once more for each this many bytes of ids and metadata.
const BYTES_PER_ITEM: usize = 512;

/// Each partition's command repeats the group id and the transactional id. If they are longer than
/// [`BYTES_PER_ITEM`], this limits all their copies, in bytes.
const MAX_REPEATED_ID_BYTES: usize = 1024 * 1024;

/// Returns whether a write would repeat long ids for too many partitions.
pub(crate) fn repeats_long_ids(id_bytes: usize, partition_count: usize) -> bool {
    id_bytes > BYTES_PER_ITEM && id_bytes * partition_count > MAX_REPEATED_ID_BYTES
}

/// A request that commits or deletes offsets.
pub(crate) trait OffsetsRequest: CoordinatorRequest {
    /// Moves the request's topics into at least one slice. Returns `None`, and leaves them, if the
    /// request would repeat long ids too often.
    fn take_slices(&mut self) -> Option<Vec<Self>>;

    /// Adds the response to this slice to the `response` to all earlier slices.
    fn merge_response(&self, response: &mut Self::Response, own: Self::Response);
}

/// Writes the slices of a request one after the other, and returns the response to all.
pub(crate) async fn write_in_slices<Q, F>(
    mut request: Q,
    write: impl Fn(Arc<Q>) -> F,
) -> Q::Response
where
    Q: OffsetsRequest,
    F: Future<Output = Result<Q::Response, ResponseError>>,
{
    let mut merged = None;
    let mut failure = None;
    for slice in request.take_slices().into_iter().flatten().map(Arc::new) {
        // After one slice has failed or timed out, the rest are not tried.
        let result = match failure {
            Some(error) => Err(error),
            None => write(Arc::clone(&slice)).await,
        };
        failure = result.as_ref().err().copied();
        let own = result.unwrap_or_else(|error| slice.error_response(error));
        match &mut merged {
            Some(response) => slice.merge_response(response, own),
            None => merged = Some(own),
        }
    }
    merged.unwrap_or_else(|| request.error_response(ResponseError::InvalidCommitOffsetSize))
}

/// Splits `topics`. `partitions` returns a topic's partitions, and `metadata` a partition's
/// metadata.
fn split_topics<T: Clone, P>(
    topics: Vec<T>,
    id_bytes: usize,
    partitions: fn(&mut T) -> &mut Vec<P>,
    metadata: fn(&P) -> Option<&StrBytes>,
) -> Vec<Vec<T>> {
    let mut slices = Vec::new();
    let mut slice = Vec::new();
    let mut items = 0;
    for mut topic in topics {
        let mut taken = Vec::new();
        if items >= SLICE_ITEMS {
            slices.push(mem::take(&mut slice));
            items = 0;
        }
        for partition in mem::take(partitions(&mut topic)) {
            if items >= SLICE_ITEMS {
                let mut part = topic.clone();
                *partitions(&mut part) = mem::take(&mut taken);
                slice.push(part);
                slices.push(mem::take(&mut slice));
                items = 0;
            }
            let metadata_bytes = metadata(&partition).map_or(0, |text| text.len());
            items += 1 + (id_bytes + metadata_bytes) / BYTES_PER_ITEM;
            taken.push(partition);
        }
        items += usize::from(taken.is_empty());
        *partitions(&mut topic) = taken;
        slice.push(topic);
    }
    slices.push(slice);
    slices
}

/// The three requests have fields of the same names, but no trait for them.
macro_rules! take_slices {
    ($request:ident, $id_bytes:expr, $metadata:expr) => {{
        let id_bytes = $id_bytes;
        if repeats_long_ids(id_bytes, $request.partitions().count()) {
            return None;
        }
        let topics = mem::take(&mut $request.topics);
        let slices = split_topics(topics, id_bytes, |topic| &mut topic.partitions, $metadata);
        Some(slices.into_iter().map(|topics| $request.clone().with_topics(topics)).collect())
    }};
}

/// Appends topics to a response, and joins the two parts of a topic that was split.
macro_rules! append_topics {
    ($response:ident, $topics:expr) => {{
        let mut topics = $topics.into_iter().peekable();
        if let Some(last) = $response.topics.last_mut()
            && let Some(rest) = topics.next_if(|first| first.name == last.name)
        {
            last.partitions.extend(rest.partitions);
        }
        $response.topics.extend(topics);
    }};
}

impl OffsetsRequest for OffsetCommitRequest {
    fn take_slices(&mut self) -> Option<Vec<Self>> {
        take_slices!(self, self.group_id.len(), |partition| partition.committed_metadata.as_ref())
    }

    fn merge_response(&self, response: &mut Self::Response, own: Self::Response) {
        append_topics!(response, own.topics);
    }
}

impl OffsetsRequest for TxnOffsetCommitRequest {
    fn take_slices(&mut self) -> Option<Vec<Self>> {
        let id_bytes = self.group_id.len() + self.transactional_id.len();
        take_slices!(self, id_bytes, |partition| partition.committed_metadata.as_ref())
    }

    fn merge_response(&self, response: &mut Self::Response, own: Self::Response) {
        append_topics!(response, own.topics);
    }
}

impl OffsetsRequest for OffsetDeleteRequest {
    fn take_slices(&mut self) -> Option<Vec<Self>> {
        take_slices!(self, self.group_id.len(), |_| None)
    }

    fn merge_response(&self, response: &mut Self::Response, mut own: Self::Response) {
        // Earlier slices have deleted the group's last offset, so the rest are gone too.
        if own.error_code == ResponseError::GroupIdNotFound.code() {
            let topics = self.topics.iter().map(|topic| {
                let partitions = topic.partitions.iter().map(|partition| {
                    OffsetDeleteResponsePartition::default()
                        .with_partition_index(partition.partition_index)
                });
                let response = OffsetDeleteResponseTopic::default().with_name(topic.name.clone());
                response.with_partitions(partitions.collect())
            });
            own = own.with_error_code(0).with_topics(topics.collect());
        }
        if response.error_code == 0 {
            response.error_code = own.error_code;
            append_topics!(response, own.topics);
        }
    }
}
