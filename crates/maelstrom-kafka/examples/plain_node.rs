//! The plainest correct solution of challenge #5a, and the executable specification of
//! `maelstrom-kafka` on one node: `tests/it/specification.rs` gives both the same requests and
//! requires equal replies.
//!
//! Maelstrom writes requests to stdin and reads replies from stdout, one JSON object per line. The
//! node handles one request at a time, so it needs no lock, and every reply reflects all earlier
//! requests.
//!
//! `maelstrom-kafka` differs in three ways, none of which the challenge requires:
//!
//! - It limits sizes. A poll stops at `--max-poll-bytes` (4 MiB) instead of at the end of each log.
//!   It rejects a key or a message that is too large, and the few keys that its engine reserves.
//! - It survives invalid input, and rejects a request before `init`. This node trusts its clients.
//! - It returns each message byte for byte. This node may respell one, such as `1.10` as `1.1`.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};

use serde::Deserialize;
use serde_json::{Value, json};

/// One line of input.
#[derive(Deserialize)]
struct Envelope {
    src: String,
    dest: String,
    body: Body,
}

#[derive(Deserialize)]
struct Body {
    msg_id: i64,
    #[serde(flatten)]
    request: Request,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Request {
    Init,
    Send { key: String, msg: Value },
    Poll { offsets: BTreeMap<String, i64> },
    CommitOffsets { offsets: BTreeMap<String, i64> },
    ListCommittedOffsets { keys: Vec<String> },
}

#[derive(Default)]
struct Node {
    /// The messages of each key. A message's offset is its index. No log is empty.
    logs: BTreeMap<String, Vec<Value>>,
    /// For each key, the offset of the last message that a client has processed.
    committed: BTreeMap<String, usize>,
}

impl Node {
    /// Executes a request and returns the body of its reply.
    fn handle(&mut self, request: Request) -> Value {
        match request {
            Request::Init => json!({"type": "init_ok"}),

            Request::Send { key, msg } => {
                let log = self.logs.entry(key).or_default();
                let offset = log.len();
                log.push(msg);
                json!({"type": "send_ok", "offset": offset})
            }

            Request::Poll { offsets } => {
                let mut msgs = BTreeMap::new();
                for (key, from) in offsets {
                    let Some(log) = self.logs.get(&key) else { continue };
                    let from = usize::try_from(from).unwrap_or(0); // A negative offset means 0.
                    let tail: Vec<_> = log.iter().enumerate().skip(from).collect();
                    if !tail.is_empty() {
                        msgs.insert(key, tail);
                    }
                }
                json!({"type": "poll_ok", "msgs": msgs})
            }

            Request::CommitOffsets { offsets } => {
                for (key, offset) in offsets {
                    let Some(log) = self.logs.get(&key) else { continue };
                    // A negative offset means that the client has processed nothing.
                    let Ok(offset) = usize::try_from(offset) else { continue };
                    // A client that resumed beyond the last message would skip future messages.
                    let offset = offset.min(log.len() - 1);
                    // A slow client must not undo the progress of a faster client.
                    let committed = self.committed.entry(key).or_default();
                    *committed = offset.max(*committed);
                }
                json!({"type": "commit_offsets_ok"})
            }

            Request::ListCommittedOffsets { keys } => {
                let mut offsets = BTreeMap::new();
                for key in keys {
                    if let Some(offset) = self.committed.get(&key) {
                        offsets.insert(key, offset);
                    }
                }
                json!({"type": "list_committed_offsets_ok", "offsets": offsets})
            }
        }
    }
}

/// Writes a reply for each line of `input`.
pub(crate) fn serve(input: impl BufRead, mut output: impl Write) -> io::Result<()> {
    let mut node = Node::default();
    for line in input.lines() {
        let Envelope { src, dest, body } = serde_json::from_str(&line?)?;
        let mut reply = node.handle(body.request);
        reply["in_reply_to"] = body.msg_id.into();
        writeln!(output, "{}", json!({"src": dest, "dest": src, "body": reply}))?;
    }
    Ok(())
}

fn main() -> io::Result<()> {
    serve(io::stdin().lock(), io::stdout().lock()) // Rust flushes stdout at each newline.
}
