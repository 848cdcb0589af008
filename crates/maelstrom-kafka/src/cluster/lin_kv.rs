//! Adapts Maelstrom's `lin-kv` as the store of a journal. Put-if-absent is a `cas` whose comparison
//! never matches, and get is a `read`. This module does not interpret the stored values.
//!
//! Source: Maelstrom's `doc/services.md` and `doc/protocol.md`, "Errors".

use std::collections::BTreeMap;
use std::io::Write;

use straum_engine::replica::{GetResponse, ObjectLocation, PutResponse, Replica};

use super::messages::{LIN_KV, LinKvReply, encode_base64};

/// The `key-does-not-exist` and `precondition-failed` error codes, the only errors with a definite
/// result.
const KEY_DOES_NOT_EXIST: i64 = 20;
const PRECONDITION_FAILED: i64 = 22;

/// The maximum number of requests in flight. Replies to older requests are ignored.
const MAX_IN_FLIGHT: usize = 4096;

/// The size of a process's first `msg_id`. Ids then stay below 2^53, so that a JSON parser that
/// reads numbers as floats does not round them.
const FIRST_MSG_ID_BITS: u32 = 52;

/// A `lin-kv` client that tracks its requests in flight.
#[derive(Debug)]
pub(super) struct LinKvClient {
    last_msg_id: u64,
    /// Keyed by `msg_id`, oldest first.
    in_flight: BTreeMap<u64, LinKvRequest>,
}

#[derive(Clone, Copy, Debug)]
enum LinKvRequest {
    Put(ObjectLocation),
    Get { location: ObjectLocation, requested_at_ns: u64 },
}

impl LinKvClient {
    /// Creates a client. Each process starts at a different `msg_id`, so that it does not mistake
    /// replies to its predecessor for its own.
    pub(super) fn new(instance: u64) -> Self {
        Self {
            last_msg_id: instance >> (u64::BITS - FIRST_MSG_ID_BITS),
            in_flight: BTreeMap::new(),
        }
    }

    /// Appends a request that creates a value if it does not exist.
    pub(super) fn put(
        &mut self,
        src: &str,
        location: ObjectLocation,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) {
        debug_assert!(!bytes.is_empty());
        let key = storage_key(location);
        let value = encode_base64(bytes);
        // Stored values are never empty, so the comparison never matches and nothing is
        // overwritten.
        let fields = format!(
            r#""type":"cas","key":"{key}","from":"","to":"{value}","create_if_not_exists":true"#
        );
        self.send_request(src, LinKvRequest::Put(location), &fields, out);
    }

    /// Appends a request to read a value.
    pub(super) fn get(
        &mut self,
        now_ns: u64,
        src: &str,
        location: ObjectLocation,
        out: &mut Vec<u8>,
    ) {
        let fields = format!(r#""type":"read","key":"{}""#, storage_key(location));
        let request = LinKvRequest::Get { location, requested_at_ns: now_ns };
        self.send_request(src, request, &fields, out);
    }

    fn send_request(&mut self, src: &str, request: LinKvRequest, fields: &str, out: &mut Vec<u8>) {
        self.last_msg_id += 1;
        let msg_id = self.last_msg_id;
        self.in_flight.insert(msg_id, request);
        if self.in_flight.len() > MAX_IN_FLIGHT {
            self.in_flight.pop_first();
        }
        // Writing to a `Vec` cannot fail.
        writeln!(out, r#"{{"src":{src},"dest":"{LIN_KV}","body":{{{fields},"msg_id":{msg_id}}}}}"#)
            .ok();
    }

    /// Passes the result of a request to the replica.
    pub(super) fn handle_reply(&mut self, now_ns: u64, reply: &LinKvReply, replica: &mut Replica) {
        let Some(request) = self.in_flight.remove(&reply.in_reply_to) else { return };
        match request {
            LinKvRequest::Put(location) => {
                let response = match (reply.kind.as_str(), reply.code) {
                    ("cas_ok", _) => PutResponse::Created,
                    ("error", Some(PRECONDITION_FAILED)) => PutResponse::AlreadyExists,
                    _ => PutResponse::Unknown,
                };
                replica.handle_put(now_ns, location, response);
            }
            LinKvRequest::Get { location, requested_at_ns } => {
                let response = match (reply.kind.as_str(), reply.code) {
                    ("read_ok", _) => GetResponse::Found(&reply.value),
                    ("error", Some(KEY_DOES_NOT_EXIST)) => GetResponse::NotFound,
                    _ => GetResponse::Unknown,
                };
                replica.handle_get(now_ns, location, requested_at_ns, response);
            }
        }
    }
}

/// Returns the `lin-kv` key of a location. It needs no JSON escaping.
fn storage_key(location: ObjectLocation) -> String {
    match location {
        ObjectLocation::Entry(position) => format!("straum/entry/{position}"),
        ObjectLocation::Run(run) => format!("straum/run/{run}"),
        other => format!("straum/{}", other.object_key()),
    }
}
