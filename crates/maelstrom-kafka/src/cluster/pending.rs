//! The requests of clients that wait for `lin-kv`, and until when. Never replies.

use std::collections::BTreeMap;

use straum_engine::{Offset, Token};

use crate::reply::Reply;

/// The time after which a reply is not sent any more, in nanoseconds: a client of Maelstrom is gone after 5 s, and a node
/// that writes to one that is gone is not heard any more.
pub const REPLY_DEADLINE_NS: u64 = 4_500_000_000;

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    last_token: Token,
    /// Invariant: a later request has a larger token and a later deadline.
    requests: BTreeMap<Token, PendingRequest>,
}

#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The `src` and the `msg_id` of the request, as the JSON they came as.
    src: Vec<u8>,
    msg_id: Vec<u8>,
    pub(super) body: PendingBody,
    deadline_ns: u64,
}

/// The parts of the request that its reply needs.
#[derive(Debug)]
pub(super) enum PendingBody {
    Send,
    CommitOffsets,
    Poll(Vec<(String, Offset)>),
    ListCommittedOffsets(Vec<String>),
}

impl PendingRequest {
    pub(super) fn new(now_ns: u64, reply: Reply<'_>, body: PendingBody) -> Self {
        let deadline_ns = now_ns.saturating_add(REPLY_DEADLINE_NS);
        Self { src: reply.dest.into(), msg_id: reply.in_reply_to.into(), body, deadline_ns }
    }

    pub(super) fn reply<'a>(&'a self, our_src: &'a [u8]) -> Reply<'a> {
        Reply { src: our_src, dest: &self.src, in_reply_to: &self.msg_id }
    }
}

impl PendingRequests {
    pub(super) fn next_token(&mut self) -> Token {
        self.last_token += 1;
        self.last_token
    }

    pub(super) fn insert(&mut self, token: Token, request: PendingRequest) {
        let last = self.requests.last_key_value();
        debug_assert!(last.is_none_or(|(last_token, last)| {
            *last_token < token && last.deadline_ns <= request.deadline_ns
        }));
        self.requests.insert(token, request);
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<PendingRequest> {
        self.requests.remove(&token)
    }

    /// Removes the requests whose deadline has come.
    pub(super) fn remove_late(&mut self, now_ns: u64) -> Vec<Token> {
        let mut late = Vec::new();
        while let Some(oldest) = self.requests.first_entry()
            && oldest.get().deadline_ns <= now_ns
        {
            late.push(*oldest.key());
            oldest.remove();
        }
        late
    }
}
