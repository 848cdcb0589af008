//! The node state machine, which takes lines and the current time and produces lines. It performs
//! no I/O, never blocks and has no clock.

use std::fmt;

use straum_engine::replica::ReplicaFailure;
use straum_engine::{Engine, Now};

use crate::cluster::ClusterNode;
use crate::errors::{ErrorCode, RequestError};
use crate::json::fields::{Field, FieldValues};
use crate::json::templates::LineParser;
use crate::json::to_json_string;
use crate::logs::{commit_commands, committed_offsets, poll_logs};
use crate::reply::ReplyWriter;
use crate::request::{InvalidLine, NodeIds, Request, RequestBody};

/// A node for Maelstrom's `kafka` workload.
pub struct Node {
    max_poll_bytes: u64,
    instance: u64,
    parser: LineParser,
    /// `None` until the node receives `init`.
    initialized: Option<InitializedNode>,
}

/// The state of a node after `init`.
struct InitializedNode {
    ids: NodeIds,
    /// The node's id as a JSON string, used as the `src` of all its messages.
    src: String,
    storage: StorageBackend,
}

/// The storage backend for the logs.
enum StorageBackend {
    /// The memory of a single node.
    Memory(Box<Engine>),
    /// `lin-kv`, shared by several nodes.
    LinKv(Box<ClusterNode>),
}

/// Times are in nanoseconds since the Unix epoch and never decrease. Only whole lines are appended
/// to `out`.
impl Node {
    /// Creates a node that waits for `init`.
    ///
    /// The messages in a poll reply total at most `max_poll_bytes`, but a reply includes at least
    /// one message if any is available. `instance` must be unique across all processes of all
    /// nodes.
    pub fn new(max_poll_bytes: u64, instance: u64) -> Self {
        Self { max_poll_bytes, instance, parser: LineParser::default(), initialized: None }
    }

    /// Handles one input line, without its newline.
    ///
    /// # Errors
    /// [`InvalidLine`]. The line has no effect.
    pub fn handle_line(
        &mut self,
        now_ns: u64,
        line: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), InvalidLine> {
        let mut fields = FieldValues::default();
        let parsed = self.parser.parse(line, &mut fields);
        parsed.map_err(|reason| InvalidLine::new(reason, line))?;

        let src = fields.get(Field::Src);
        let is_from_server = self
            .cluster_mut()
            .is_some_and(|cluster| cluster.handle_server_message(now_ns, src, line));
        if !is_from_server {
            let request =
                Request::from_fields(&fields).map_err(|reason| InvalidLine::new(reason, line))?;
            if let Err(error) = self.handle_request(now_ns, &request, out) {
                let src = self.initialized.as_ref().map(|node| node.src.as_bytes());
                ReplyWriter::for_request(&request, src).write_error(out, &error);
            }
        }

        if let Some(cluster) = self.cluster_mut() {
            cluster.drain_output(now_ns, out);
        }
        Ok(())
    }

    /// Handles expired timers.
    pub fn handle_timeout(&mut self, now_ns: u64, out: &mut Vec<u8>) {
        if let Some(cluster) = self.cluster_mut() {
            cluster.handle_timeout(now_ns, out);
        }
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout) if no line arrives first.
    pub fn next_timeout_ns(&self) -> Option<u64> {
        match &self.initialized.as_ref()?.storage {
            StorageBackend::Memory(_) => None,
            StorageBackend::LinKv(cluster) => cluster.next_timeout_ns(),
        }
    }

    /// Returns the fatal error that stopped the node, if any.
    pub fn failure(&self) -> Option<&ReplicaFailure> {
        match &self.initialized.as_ref()?.storage {
            StorageBackend::Memory(_) => None,
            StorageBackend::LinKv(cluster) => cluster.failure(),
        }
    }

    fn cluster_mut(&mut self) -> Option<&mut ClusterNode> {
        match &mut self.initialized.as_mut()?.storage {
            StorageBackend::Memory(_) => None,
            StorageBackend::LinKv(cluster) => Some(cluster),
        }
    }

    /// Executes a request and appends the reply. In a cluster, the reply may be deferred.
    fn handle_request(
        &mut self,
        now_ns: u64,
        request: &Request<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let body = request.parse_body()?;
        if let RequestBody::Init(ids) = &body {
            self.init(now_ns, ids)?;
        }
        let Some(InitializedNode { src, storage, .. }) = &mut self.initialized else {
            let text = "node is not initialized: send an init request first";
            return Err(RequestError::new(ErrorCode::TemporarilyUnavailable, text));
        };

        let reply = ReplyWriter::for_request(request, Some(src.as_bytes()));
        match storage {
            StorageBackend::Memory(engine) => {
                handle_single_node_request(engine, &body, self.max_poll_bytes, reply, out)
            }
            StorageBackend::LinKv(cluster) => cluster.handle_request(now_ns, &body, reply, out),
        }
    }

    /// Initializes the node. Repeating `init` with the same ids succeeds, and different ids are an
    /// error.
    fn init(&mut self, now_ns: u64, ids: &NodeIds) -> Result<(), RequestError> {
        if let Some(InitializedNode { ids: current, .. }) = &self.initialized {
            if current == ids {
                return Ok(());
            }
            let node_ids: Vec<_> = current.node_ids.iter().map(String::as_str).collect();
            let text = format!(
                "node is already initialized as {} of [{}]; start a new process for another node",
                current.node_id,
                node_ids.join(", ")
            );
            return Err(RequestError::new(ErrorCode::PreconditionFailed, text));
        }

        let storage = if ids.node_ids.len() == 1 {
            StorageBackend::Memory(Box::new(Engine::in_memory()))
        } else {
            let cluster = ClusterNode::new(ids, self.instance, self.max_poll_bytes, now_ns);
            StorageBackend::LinKv(Box::new(cluster))
        };
        self.initialized =
            Some(InitializedNode { ids: ids.clone(), src: to_json_string(&ids.node_id), storage });
        Ok(())
    }
}

/// Executes a request on a single node and appends the reply. This is the solution of challenge
/// #5a, and corresponds to `Node::handle` in `examples/plain_node.rs`.
fn handle_single_node_request(
    engine: &mut Engine,
    body: &RequestBody<'_>,
    max_poll_bytes: u64,
    reply: ReplyWriter<'_>,
    out: &mut Vec<u8>,
) -> Result<(), RequestError> {
    match body {
        RequestBody::Init(_) => reply.write_init_ok(out),
        RequestBody::Send { key, msg } => {
            let offset =
                engine.append(key, msg).map_err(|error| RequestError::from_rejection(&error))?;
            reply.write_send_ok(out, offset);
        }
        RequestBody::Poll(offsets) => {
            // Only synced data is readable. In memory, a sync is free and cannot fail.
            engine
                .sync(Now::default())
                .map_err(|error| RequestError::from_rejection(&error.into()))?;
            reply.write_poll_ok(out, poll_logs(engine, offsets, max_poll_bytes));
        }
        RequestBody::CommitOffsets(offsets) => {
            let result = engine.apply_all(&commit_commands(offsets), |_| {});
            result.map_err(|error| RequestError::from_commit_rejection(&error))?;
            reply.write_commit_offsets_ok(out);
        }
        RequestBody::ListCommittedOffsets(keys) => {
            reply.write_list_committed_offsets_ok(out, committed_offsets(engine, keys));
        }
    }
    Ok(())
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = self.initialized.as_ref().map(|node| &node.ids);
        f.debug_struct("Node").field("ids", &ids).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INIT: &str = r#"{"src":"c0","dest":"n0","body":{"type":"init","node_id":"n0","node_ids":["n0"],"msg_id":1}}"#;

    fn send_line(node: &mut Node, line: &str) -> String {
        let mut out = Vec::new();
        node.handle_line(0, line.as_bytes(), &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn send_request(node: &mut Node, body: &str) -> String {
        send_line(node, &format!(r#"{{"src":"c1","dest":"n0","body":{body}}}"#))
    }

    #[test]
    fn failed_request_has_no_effect() {
        let mut node = Node::new(1_000, 0);
        send_line(&mut node, INIT);
        for msg in [r#""key":5,"msg":1"#, r#""key":"k""#] {
            let reply = send_request(&mut node, &format!(r#"{{"type":"send","msg_id":1,{msg}}}"#));
            assert!(reply.contains(r#""code":12"#), "{reply}");
        }
        let reply = send_request(&mut node, r#"{"type":"poll","msg_id":2,"offsets":{"k":0}}"#);
        assert!(reply.contains(r#""msgs":{}"#), "{reply}");
    }

    #[test]
    fn poll_is_bounded_and_fair() {
        let mut node = Node::new(1_000, 0);
        send_line(&mut node, INIT);
        for n in 0..100 {
            for key in ["a", "b"] {
                let msg = "x".repeat(n);
                send_request(
                    &mut node,
                    &format!(r#"{{"type":"send","key":"{key}","msg":"{msg}","msg_id":1}}"#),
                );
            }
        }
        let reply =
            send_request(&mut node, r#"{"type":"poll","msg_id":2,"offsets":{"a":0,"b":98,"c":0}}"#);
        assert!(reply.len() < 1_100, "{}", reply.len());
        assert!(reply.contains(r#""b":[[98,"#) && reply.contains("],[99,"), "{reply}");
        assert!(reply.contains(r#""a":[[0,""],[1,"x"],[2,"xx"]"#), "{reply}");
    }

    #[test]
    fn node_ids_are_escaped_in_replies() {
        let mut node = Node::new(1_000, 0);
        let init = INIT.replace("\"n0\"", r#""n\"\u0030""#).replace("\"c0\"", r#""c\u0030\n""#);
        let reply = send_line(&mut node, &init);
        assert!(reply.starts_with(r#"{"src":"n\"0","dest":"c\u0030\n","#), "{reply}");
    }
}
