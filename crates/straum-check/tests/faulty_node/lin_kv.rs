//! A client for Maelstrom's `lin-kv` service (see its `doc/services.md`). It never retries, because
//! a request without a reply may have taken effect.

use std::collections::BTreeMap;

use serde_json::Value;

use super::message::{self, Body};

/// The address of the service.
pub(crate) const ADDRESS: &str = "lin-kv";

const KEY_DOES_NOT_EXIST: i64 = 20;
const PRECONDITION_FAILED: i64 = 22;

/// A `lin-kv` client, which tracks the requests that await a reply.
pub(crate) struct LinKvClient {
    next_msg_id: i64,
    calls: BTreeMap<i64, PendingCall>,
}

/// A pending request, and the job that issued it.
#[derive(Clone, Copy)]
pub(crate) struct PendingCall {
    pub(crate) task: u64,
    /// The index of the job in its task.
    pub(crate) job: usize,
    operation: KvOperation,
}

#[derive(Clone, Copy)]
enum KvOperation {
    Read,
    Cas,
}

/// A reply from the service.
pub(crate) enum KvResponse {
    /// The value of the document, or null if it does not exist.
    Document(Value),
    /// The compare-and-set succeeded.
    Replaced,
    /// The compare-and-set failed because the document has changed.
    Conflict,
    /// Any other reply. The outcome is unknown.
    Unknown(String),
}

impl LinKvClient {
    /// Creates a client whose message IDs start at the current time in microseconds, so that a
    /// reply to a request from before a kill cannot match a new request.
    pub(crate) fn new(now_ns: u64) -> Self {
        Self { next_msg_id: (now_ns / 1_000).cast_signed(), calls: BTreeMap::new() }
    }

    /// Registers a read of a document, and returns the request body.
    pub(crate) fn read(&mut self, task: u64, job: usize, document: &str) -> Body {
        let msg_id = self.register(PendingCall { task, job, operation: KvOperation::Read });
        message::body("read", [("msg_id", msg_id.into()), ("key", document.into())])
    }

    /// Registers a compare-and-set of a document, and returns the request body.
    pub(crate) fn cas(
        &mut self,
        call: PendingCall,
        document: &str,
        from: Value,
        to: Value,
    ) -> Body {
        let msg_id = self.register(PendingCall { operation: KvOperation::Cas, ..call });
        let create = from.is_null();
        let fields = [
            ("msg_id", msg_id.into()),
            ("key", document.into()),
            ("from", from),
            ("to", to),
            ("create_if_not_exists", create.into()),
        ];
        message::body("cas", fields)
    }

    fn register(&mut self, call: PendingCall) -> i64 {
        let msg_id = self.next_msg_id;
        self.next_msg_id += 1;
        self.calls.insert(msg_id, call);
        msg_id
    }

    /// Matches a reply to its request. Returns `None` if no task is waiting for it.
    pub(crate) fn match_reply(
        &mut self,
        in_reply_to: i64,
        mut body: Body,
    ) -> Option<(PendingCall, KvResponse)> {
        let call = self.calls.remove(&in_reply_to)?;
        let kind = body.get("type").and_then(Value::as_str);
        let code = body.get("code").and_then(Value::as_i64);
        let response = match (call.operation, kind, code) {
            (KvOperation::Read, Some("read_ok"), _) => {
                KvResponse::Document(body.remove("value").unwrap_or_default())
            }
            (KvOperation::Read, Some("error"), Some(KEY_DOES_NOT_EXIST)) => {
                KvResponse::Document(Value::Null)
            }
            (KvOperation::Cas, Some("cas_ok"), _) => KvResponse::Replaced,
            (KvOperation::Cas, Some("error"), Some(KEY_DOES_NOT_EXIST | PRECONDITION_FAILED)) => {
                KvResponse::Conflict
            }
            _ => KvResponse::Unknown(Value::Object(body).to_string()),
        };
        Some((call, response))
    }

    /// Drops the pending requests of a task.
    pub(crate) fn cancel_task(&mut self, task: u64) {
        self.calls.retain(|_, call| call.task != task);
    }
}
