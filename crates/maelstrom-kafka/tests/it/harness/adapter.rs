//! Adapts a node to the simulator, and injects store bugs to show that each protocol assumption is
//! needed.

use maelstrom_kafka::Node;
use straum_check::cluster::simulated;
use straum_check::time::Nanos;

/// A guarantee that the store violates. One rule in `internals/journal-protocol.md` depends on
/// each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreBug {
    /// A put reports that it created a value that already existed.
    ReportsExistingAsCreated,
    /// A put overwrites an existing value.
    Overwrites,
    /// Half of the reads miss an existing value.
    MissesExistingValues,
}

pub(crate) struct NodeAdapter {
    node: Node,
    bug: Option<StoreBug>,
    /// The number of successful reads so far.
    read_count: u64,
}

impl NodeAdapter {
    pub(crate) fn new(node: Node, bug: Option<StoreBug>) -> Self {
        Self { node, bug, read_count: 0 }
    }

    /// Applies the injected bug to a reply from `lin-kv`.
    fn tamper_with_reply(&mut self, line: &[u8]) -> Vec<u8> {
        let text = String::from_utf8(line.to_vec()).unwrap();
        if !text.contains(r#""src":"lin-kv""#) {
            return line.to_vec();
        }
        let mut message: serde_json::Value = serde_json::from_str(&text).unwrap();
        let body = message["body"].as_object_mut().unwrap();
        match self.bug {
            Some(StoreBug::ReportsExistingAsCreated) if body.get("code") == Some(&22.into()) => {
                body.insert("type".into(), "cas_ok".into());
            }
            Some(StoreBug::Overwrites) if body["type"] == "write_ok" => {
                body.insert("type".into(), "cas_ok".into());
            }
            Some(StoreBug::MissesExistingValues) if body["type"] == "read_ok" => {
                self.read_count += 1;
                if self.read_count.is_multiple_of(2) {
                    body.insert("type".into(), "error".into());
                    body.insert("code".into(), 20.into());
                }
            }
            _ => {}
        }
        message.to_string().into_bytes()
    }

    /// Applies the injected bug to a request to `lin-kv`.
    fn tamper_with_request(&self, line: &[u8]) -> Vec<u8> {
        let text = std::str::from_utf8(line).unwrap();
        if self.bug != Some(StoreBug::Overwrites) || !text.contains(r#""type":"cas""#) {
            return line.to_vec();
        }
        let mut message: serde_json::Value = serde_json::from_str(text).unwrap();
        let body = message["body"].as_object_mut().unwrap();
        body.insert("type".into(), "write".into());
        let value = body.remove("to").unwrap();
        body.insert("value".into(), value);
        message.to_string().into_bytes()
    }

    fn emit_lines(&self, bytes: &[u8], out: &mut Vec<Vec<u8>>) {
        assert!(self.bug.is_some() || self.node.failure().is_none());
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        out.extend(lines.map(|line| self.tamper_with_request(line.strip_suffix(b"\n").unwrap())));
    }
}

impl simulated::Node for NodeAdapter {
    fn receive(&mut self, now: Nanos, line: &[u8], out: &mut Vec<Vec<u8>>) {
        let mut bytes = Vec::new();
        let line = self.tamper_with_reply(line);
        self.node.handle_line(now, &line, &mut bytes).ok();
        self.emit_lines(&bytes, out);
    }

    fn next_timer(&self) -> Option<Nanos> {
        self.node.next_timeout_ns()
    }

    fn on_timer(&mut self, now: Nanos, out: &mut Vec<Vec<u8>>) {
        let mut bytes = Vec::new();
        self.node.handle_timeout(now, &mut bytes);
        self.emit_lines(&bytes, out);
    }
}
