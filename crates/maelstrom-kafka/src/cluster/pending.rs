//! Tracks client requests that are waiting for `lin-kv`, and their deadlines.

use std::collections::BTreeMap;

use straum_engine::{Offset, RequestToken};

use crate::reply::ReplyWriter;

/// The time after which a reply is no longer sent, in nanoseconds. A Maelstrom client disappears
/// after 5 s, and Maelstrom stops reading from a node that writes to such a client.
pub const REPLY_DEADLINE_NS: u64 = 4_500_000_000;

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    last_token: RequestToken,
    /// Invariant: a later request has a larger token and a later deadline.
    requests: BTreeMap<RequestToken, PendingRequest>,
}

#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The `src` and the `msg_id` of the request, as raw JSON.
    src: Vec<u8>,
    msg_id: Vec<u8>,
    pub(super) operation: PendingOperation,
    deadline_ns: u64,
}

/// The parts of the request that its reply needs.
#[derive(Debug)]
pub(super) enum PendingOperation {
    Send,
    CommitOffsets,
    Poll(Vec<(String, Offset)>),
    ListCommittedOffsets(Vec<String>),
}

impl PendingRequest {
    pub(super) fn new(now_ns: u64, reply: ReplyWriter<'_>, operation: PendingOperation) -> Self {
        let deadline_ns = now_ns.saturating_add(REPLY_DEADLINE_NS);
        Self { src: reply.dest.into(), msg_id: reply.in_reply_to.into(), operation, deadline_ns }
    }

    pub(super) fn reply_writer<'a>(&'a self, our_src: &'a [u8]) -> ReplyWriter<'a> {
        ReplyWriter { src: our_src, dest: &self.src, in_reply_to: &self.msg_id }
    }
}

impl PendingRequests {
    pub(super) fn next_token(&mut self) -> RequestToken {
        self.last_token += 1;
        self.last_token
    }

    pub(super) fn insert(&mut self, token: RequestToken, request: PendingRequest) {
        let last = self.requests.last_key_value();
        debug_assert!(last.is_none_or(|(last_token, last)| {
            *last_token < token && last.deadline_ns <= request.deadline_ns
        }));
        self.requests.insert(token, request);
    }

    pub(super) fn remove(&mut self, token: RequestToken) -> Option<PendingRequest> {
        self.requests.remove(&token)
    }

    /// Removes the requests whose deadline has passed, and returns their tokens.
    pub(super) fn remove_expired(&mut self, now_ns: u64) -> Vec<RequestToken> {
        let mut expired = Vec::new();
        while let Some(oldest) = self.requests.first_entry()
            && oldest.get().deadline_ns <= now_ns
        {
            expired.push(*oldest.key());
            oldest.remove();
        }
        expired
    }
}
