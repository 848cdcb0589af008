//! Maelstrom's `lin-kv` as the store of a journal: a value is created by a `cas` that never finds what it compares with,
//! and read by a `read`. Never decides what is stored.
//!
//! Source: Maelstrom's `doc/services.md` and `doc/protocol.md`, "Errors".

use std::collections::BTreeMap;
use std::io::Write;

use straum_engine::shared::{GetAnswer, PutAnswer, Replica, StorePlace};

use super::messages::{LIN_KV, LinKvReply, encode};

/// `key-does-not-exist` and `precondition-failed`: the errors after which the outcome is known.
const ABSENT: i64 = 20;
const TAKEN: i64 = 22;

/// The largest number of open requests: the reply to an older one is ignored.
const MAX_OPEN_REQUESTS: usize = 4096;

/// The requests to `lin-kv` that have had no reply.
#[derive(Debug)]
pub(super) struct LinKv {
    last_msg_id: u64,
    /// By `msg_id`, the oldest first.
    open: BTreeMap<u64, OpenRequest>,
}

#[derive(Clone, Copy, Debug)]
enum OpenRequest {
    Put(StorePlace),
    Get { place: StorePlace, asked_at_ns: u64 },
}

impl LinKv {
    /// Each process of a node begins with another `msg_id`, so that it does not take replies to the process before it for
    /// its own. They stay below 2^53, which every JSON parser can read.
    pub(super) fn new(instance: u64) -> Self {
        Self { last_msg_id: instance >> 12, open: BTreeMap::new() }
    }

    /// Appends a request to create a value if there is none.
    pub(super) fn put(&mut self, src: &str, place: StorePlace, bytes: &[u8], out: &mut Vec<u8>) {
        let (key, value) = (key(place), encode(bytes));
        // No value is empty, so none is ever overwritten.
        let fields = format!(
            r#""type":"cas","key":"{key}","from":"","to":"{value}","create_if_not_exists":true"#
        );
        self.ask(src, OpenRequest::Put(place), &fields, out);
    }

    /// Appends a request to read a value.
    pub(super) fn get(&mut self, now_ns: u64, src: &str, place: StorePlace, out: &mut Vec<u8>) {
        let fields = format!(r#""type":"read","key":"{}""#, key(place));
        self.ask(src, OpenRequest::Get { place, asked_at_ns: now_ns }, &fields, out);
    }

    fn ask(&mut self, src: &str, request: OpenRequest, fields: &str, out: &mut Vec<u8>) {
        self.last_msg_id += 1;
        let msg_id = self.last_msg_id;
        self.open.insert(msg_id, request);
        if self.open.len() > MAX_OPEN_REQUESTS {
            self.open.pop_first();
        }
        // Nothing can fail here: a `Vec` takes every byte.
        writeln!(out, r#"{{"src":{src},"dest":"{LIN_KV}","body":{{{fields},"msg_id":{msg_id}}}}}"#)
            .ok();
    }

    /// Tells the replica the outcome of its request.
    pub(super) fn receive(&mut self, now_ns: u64, reply: &LinKvReply, replica: &mut Replica) {
        let Some(request) = self.open.remove(&reply.in_reply_to) else { return };
        match request {
            OpenRequest::Put(place) => {
                let outcome = match (reply.kind.as_str(), reply.code) {
                    ("cas_ok", _) => PutAnswer::Created,
                    ("error", Some(TAKEN)) => PutAnswer::Taken,
                    _ => PutAnswer::Unknown,
                };
                replica.handle_put(now_ns, place, outcome);
            }
            OpenRequest::Get { place, asked_at_ns } => {
                let found = match (reply.kind.as_str(), reply.code) {
                    ("read_ok", _) => GetAnswer::Found(&reply.value),
                    ("error", Some(ABSENT)) => GetAnswer::Absent,
                    _ => GetAnswer::Unknown,
                };
                replica.handle_get(now_ns, place, asked_at_ns, found);
            }
        }
    }
}

/// The key of a place, without anything that JSON would escape.
fn key(place: StorePlace) -> String {
    match place {
        StorePlace::Entry(position) => format!("straum/entry/{position}"),
        StorePlace::Run(run) => format!("straum/run/{run}"),
        other => format!("straum/{}", other.name()),
    }
}
