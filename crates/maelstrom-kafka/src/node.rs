//! A node as a state machine: lines and the time in, lines out. It never does I/O, never waits and never asks for the
//! time.

use std::fmt;

use straum_engine::shared::ReplicaFailure;
use straum_engine::{Engine, Now};

use crate::cluster::ClusterNode;
use crate::errors::{ErrorCode, RequestError};
use crate::json::fields::{Field, Fields};
use crate::json::templates::LineParser;
use crate::json::to_json;
use crate::logs::{commit_commands, committed, poll};
use crate::reply::Reply;
use crate::request::{Body, InvalidLine, NodeIds, Request};

/// A node of Maelstrom's `kafka` workload.
pub struct Node {
    max_poll_bytes: u64,
    instance: u64,
    parser: LineParser,
    /// None until the node has had its `init`.
    running: Option<Running>,
}

/// A node that knows its id.
struct Running {
    ids: NodeIds,
    /// The node's id as a JSON string: the `src` of all its messages.
    src: String,
    storage: Storage,
}

/// Where the logs are.
enum Storage {
    /// In the memory of a single node.
    Memory(Box<Engine>),
    /// In `lin-kv`, shared by several nodes.
    LinKv(Box<ClusterNode>),
}

/// Times are in nanoseconds since 1970, and never go back. What is appended to `out` are whole lines.
impl Node {
    /// A node that waits for its `init`.
    ///
    /// The messages in a poll's reply have at most `max_poll_bytes`, but there is at least one if the logs have any.
    /// `instance` is a number that no other process of any node has.
    pub fn new(max_poll_bytes: u64, instance: u64) -> Self {
        Self { max_poll_bytes, instance, parser: LineParser::default(), running: None }
    }

    /// Handles a line, given without its end.
    ///
    /// # Errors
    /// [`InvalidLine`]; the line has changed nothing.
    pub fn handle(
        &mut self,
        now_ns: u64,
        line: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), InvalidLine> {
        let mut fields = Fields::default();
        let parsed = self.parser.parse(line, &mut fields);
        parsed.map_err(|reason| InvalidLine::new(reason, line))?;
        let src = fields.get(Field::Src);
        if !self.cluster().is_some_and(|cluster| cluster.receive(now_ns, src, line)) {
            let request = Request::of(&fields).map_err(|reason| InvalidLine::new(reason, line))?;
            if let Err(error) = self.answer(now_ns, &request, out) {
                let src = self.running.as_ref().map(|running| running.src.as_bytes());
                Reply::to(&request, src).error(out, &error);
            }
        }
        if let Some(cluster) = self.cluster() {
            cluster.follow(now_ns, out);
        }
        Ok(())
    }

    /// Does what has become due.
    pub fn wake(&mut self, now_ns: u64, out: &mut Vec<u8>) {
        if let Some(cluster) = self.cluster() {
            cluster.wake(now_ns, out);
        }
    }

    /// The time at which [`wake`](Self::wake) is to be called, if no line comes before.
    pub fn wake_at_ns(&self) -> Option<u64> {
        match &self.running.as_ref()?.storage {
            Storage::Memory(_) => None,
            Storage::LinKv(cluster) => cluster.wake_at_ns(),
        }
    }

    /// Why the node can serve no longer, if it cannot.
    pub fn failure(&self) -> Option<&ReplicaFailure> {
        match &self.running.as_ref()?.storage {
            Storage::Memory(_) => None,
            Storage::LinKv(cluster) => cluster.failure(),
        }
    }

    fn cluster(&mut self) -> Option<&mut ClusterNode> {
        match &mut self.running.as_mut()?.storage {
            Storage::Memory(_) => None,
            Storage::LinKv(cluster) => Some(cluster),
        }
    }

    /// Carries out a request and appends the reply; in a cluster, the reply may come later.
    fn answer(
        &mut self,
        now_ns: u64,
        request: &Request<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let body = request.body()?;
        if let Body::Init(ids) = &body {
            self.init(now_ns, ids)?;
        }
        let Some(Running { src, storage, .. }) = &mut self.running else {
            let text = "this node has no name yet: send it an init request first";
            return Err(RequestError::new(ErrorCode::TemporarilyUnavailable, text));
        };
        let reply = Reply::to(request, Some(src.as_bytes()));
        match storage {
            Storage::Memory(engine) => answer(engine, &body, self.max_poll_bytes, reply, out),
            Storage::LinKv(cluster) => cluster.answer(now_ns, &body, reply, out),
        }
    }

    /// Takes on these ids. The same ones again are welcome, others are an error.
    fn init(&mut self, now_ns: u64, ids: &NodeIds) -> Result<(), RequestError> {
        if let Some(Running { ids: known, .. }) = &self.running {
            if known == ids {
                return Ok(());
            }
            let all: Vec<_> = known.all.iter().map(String::as_str).collect();
            let text = format!(
                "this node is already {} of [{}]; start another process for another node",
                known.own,
                all.join(", ")
            );
            return Err(RequestError::new(ErrorCode::PreconditionFailed, text));
        }
        let storage = if ids.all.len() == 1 {
            Storage::Memory(Box::new(Engine::in_memory()))
        } else {
            let cluster = ClusterNode::new(ids, self.instance, self.max_poll_bytes, now_ns);
            Storage::LinKv(Box::new(cluster))
        };
        self.running = Some(Running { ids: ids.clone(), src: to_json(&ids.own), storage });
        Ok(())
    }
}

/// Carries out a request to a single node and appends the reply.
fn answer(
    engine: &mut Engine,
    body: &Body<'_>,
    max_poll_bytes: u64,
    reply: Reply<'_>,
    out: &mut Vec<u8>,
) -> Result<(), RequestError> {
    match body {
        Body::Init(_) => reply.init_ok(out),
        Body::Send { key, msg } => {
            let offset = engine.append(key, msg).map_err(|why| RequestError::refused(&why))?;
            reply.send_ok(out, offset);
        }
        Body::Poll(offsets) => {
            // Only what was synced can be read. That is free in memory, and cannot fail.
            engine.sync(Now::default()).map_err(|why| RequestError::refused(&why.into()))?;
            reply.poll_ok(out, poll(engine, offsets, max_poll_bytes));
        }
        Body::CommitOffsets(offsets) => {
            let done = engine.apply_all(&commit_commands(offsets), |_| {});
            done.map_err(|why| RequestError::refused_commit(&why))?;
            reply.commit_offsets_ok(out);
        }
        Body::ListCommittedOffsets(keys) => {
            reply.list_committed_offsets_ok(out, committed(engine, keys));
        }
    }
    Ok(())
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = self.running.as_ref().map(|running| &running.ids);
        f.debug_struct("Node").field("ids", &ids).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INIT: &str = r#"{"src":"c0","dest":"n0","body":{"type":"init","node_id":"n0","node_ids":["n0"],"msg_id":1}}"#;

    fn ask(node: &mut Node, line: &str) -> String {
        let mut out = Vec::new();
        node.handle(0, line.as_bytes(), &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn ask_body(node: &mut Node, body: &str) -> String {
        ask(node, &format!(r#"{{"src":"c1","dest":"n0","body":{body}}}"#))
    }

    #[test]
    fn a_request_with_an_error_changes_nothing() {
        let mut node = Node::new(1_000, 0);
        ask(&mut node, INIT);
        for msg in [r#""key":5,"msg":1"#, r#""key":"k""#] {
            let reply = ask_body(&mut node, &format!(r#"{{"type":"send","msg_id":1,{msg}}}"#));
            assert!(reply.contains(r#""code":12"#), "{reply}");
        }
        let reply = ask_body(&mut node, r#"{"type":"poll","msg_id":2,"offsets":{"k":0}}"#);
        assert!(reply.contains(r#""msgs":{}"#), "{reply}");
    }

    #[test]
    fn a_poll_stays_within_its_bound_and_is_fair() {
        let mut node = Node::new(1_000, 0);
        ask(&mut node, INIT);
        for n in 0..100 {
            for key in ["a", "b"] {
                let msg = "x".repeat(n);
                ask_body(
                    &mut node,
                    &format!(r#"{{"type":"send","key":"{key}","msg":"{msg}","msg_id":1}}"#),
                );
            }
        }
        let reply =
            ask_body(&mut node, r#"{"type":"poll","msg_id":2,"offsets":{"a":0,"b":98,"c":0}}"#);
        assert!(reply.len() < 1_100, "{}", reply.len());
        assert!(reply.contains(r#""b":[[98,"#) && reply.contains("],[99,"), "{reply}");
        assert!(reply.contains(r#""a":[[0,""],[1,"x"],[2,"xx"]"#), "{reply}");
    }

    #[test]
    fn an_id_that_needs_escapes_comes_back_escaped() {
        let mut node = Node::new(1_000, 0);
        let init = INIT.replace("\"n0\"", r#""n\"\u0030""#).replace("\"c0\"", r#""c\u0030\n""#);
        let reply = ask(&mut node, &init);
        assert!(reply.starts_with(r#"{"src":"n\"0","dest":"c\u0030\n","#), "{reply}");
    }
}
