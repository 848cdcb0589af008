//! Joins the responses to the pieces of a large `Produce`, which `net/produce_splitter.rs` reads.

use std::mem;
use std::sync::{Arc, Mutex, PoisonError};

use foldhash::HashMap;
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use tokio::time::Instant;

use crate::api::call::CloseConnection;
use crate::limits::memory::Account;
use crate::limits::pool::Permit;

/// The size of a piece, in bytes, unless one batch is larger. It is just below 4 MiB, from which
/// the allocator would map new memory for each piece.
pub(crate) const PIECE_BYTES: usize = 4_000_000;

/// Marks a frame as a piece of a larger request.
#[derive(Clone, Debug)]
pub(crate) struct Piece {
    /// The response that all pieces of the request contribute to.
    pub(crate) response: Arc<JoinedResponse>,
    /// When the first bytes of the request had been read.
    pub(crate) request_started_at: Instant,
    /// Whether this piece completes the request.
    pub(crate) is_last: bool,
}

/// The results of the pieces that have completed.
#[derive(Debug)]
pub(crate) struct JoinedResponse(Mutex<Results>);

#[derive(Debug)]
struct Results {
    topics: Vec<TopicProduceResponse>,
    /// The memory of `topics`, in the `producers` pool. Waiting for it could deadlock, because
    /// earlier results are released only when their request has been read to its end.
    memory: Permit,
}

impl JoinedResponse {
    pub(crate) fn new(account: &Account) -> Arc<Self> {
        let memory = account.pools().producers.empty_permit(account.client());
        Arc::new(Self(Mutex::new(Results { topics: Vec::new(), memory })))
    }
}

impl Piece {
    /// Adds the results of this piece. Returns those of the whole request if this piece is its
    /// last. They stay charged until the pieces are dropped.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if there is no memory to keep the results.
    pub(super) fn join(
        &self,
        mut topics: Vec<TopicProduceResponse>,
    ) -> Result<Option<Vec<TopicProduceResponse>>, CloseConnection> {
        let mut results = self.response.0.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = results.memory.amount() + topics.iter().map(memory_bytes).sum::<usize>();
        if !results.memory.try_resize(bytes) {
            return Err(CloseConnection::no_memory_for_producers());
        }
        results.topics.append(&mut topics);
        Ok(self.is_last.then(|| merge_topics(mem::take(&mut results.topics))))
    }
}

fn memory_bytes(topic: &TopicProduceResponse) -> usize {
    let partition_bytes = |partition: &PartitionProduceResponse| {
        size_of_val(partition)
            + partition.error_message.as_ref().map_or(0, |message| message.len())
            + partition.record_errors.len() * size_of::<BatchIndexAndErrorMessage>()
    };
    let listed_bytes: usize = topic.partition_responses.iter().map(partition_bytes).sum();
    size_of_val(topic) + topic.name.len() + listed_bytes
}

/// Merges the entries of each topic into its first, because clients expect one entry per topic.
pub(super) fn merge_topics(parts: Vec<TopicProduceResponse>) -> Vec<TopicProduceResponse> {
    let mut topics: Vec<TopicProduceResponse> = Vec::new();
    let mut positions = HashMap::default();
    for mut part in parts {
        let position = *positions.entry((part.name.clone(), part.topic_id)).or_insert(topics.len());
        match topics.get_mut(position) {
            Some(topic) => topic.partition_responses.append(&mut part.partition_responses),
            None => topics.push(part),
        }
    }
    topics
}
