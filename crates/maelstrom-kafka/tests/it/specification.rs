//! Compares the real binary with its specification, `examples/plain_node.rs`. Both get the same
//! random requests, and each pair of replies must be equal as JSON.
//!
//! The specification lists where the nodes differ. The requests avoid those cases: they are valid,
//! and all their messages together are far smaller than the limit of a poll.

#[path = "../../examples/plain_node.rs"]
#[allow(dead_code, reason = "the test calls `serve` instead of `main`")]
mod plain_node;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::binary::{init_request, run_node, split_lines};
use crate::seeds::seeds_to_run;

const REQUESTS_PER_SEED: usize = 500;

/// Some of these keys need the real node's slow JSON parser.
const KEYS: [&str; 8] = ["0", "1", "k2", "", "é", "two words", "\"quoted\"", "line\nbreak"];

/// The length limit of a long message. A few long messages fill one of the engine's 32 KiB chunks.
const LONG_MESSAGE_BYTES: usize = 20_000;

#[test]
fn real_node_replies_like_plain_node() {
    for seed in seeds_to_run(20) {
        let mut generator = RequestGenerator::new(seed);
        let mut requests = vec![init_request()];
        requests.extend((1..=REQUESTS_PER_SEED).map(|msg_id| generator.request(msg_id)));
        let input = requests.join("\n");

        let mut plain_output = Vec::new();
        plain_node::serve(input.as_bytes(), &mut plain_output).unwrap();
        let plain_replies = parse_replies(&plain_output);
        let real_replies = parse_replies(&run_node(&[], input.as_bytes()).stdout);

        assert_eq!(plain_replies.len(), requests.len(), "STRAUM_SEED={seed}");
        assert_eq!(real_replies.len(), requests.len(), "STRAUM_SEED={seed}");
        for ((request, real), plain) in requests.iter().zip(real_replies).zip(plain_replies) {
            assert!(
                real == plain,
                "STRAUM_SEED={seed}\nrequest: {request}\n   real: {real}\n  plain: {plain}"
            );
        }
    }
}

fn parse_replies(output: &[u8]) -> Vec<Value> {
    split_lines(output).into_iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

struct RequestGenerator {
    rng: fastrand::Rng,
    /// The number of messages sent to each key, so that offsets can be chosen around a log's end.
    log_lengths: BTreeMap<&'static str, i64>,
}

impl RequestGenerator {
    fn new(seed: u64) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), log_lengths: BTreeMap::new() }
    }

    fn request(&mut self, msg_id: usize) -> String {
        let mut body = match self.rng.u32(..10) {
            0..4 => {
                let key = self.key();
                *self.log_lengths.entry(key).or_default() += 1;
                json!({"type": "send", "key": key, "msg": self.message()})
            }
            4..6 => json!({"type": "poll", "offsets": self.offsets()}),
            6..8 => json!({"type": "commit_offsets", "offsets": self.offsets()}),
            _ => json!({"type": "list_committed_offsets", "keys": self.keys()}),
        };
        body["msg_id"] = msg_id.into();
        let client = format!("c{}", self.rng.u32(1..=3));
        json!({"id": msg_id, "src": client, "dest": "n0", "body": body}).to_string()
    }

    /// Prefers the first keys, so that some logs grow long while others do not exist yet.
    fn key(&mut self) -> &'static str {
        let last_candidate = self.rng.usize(..KEYS.len());
        KEYS[self.rng.usize(..=last_candidate)]
    }

    /// Returns up to four keys, possibly with duplicates.
    fn keys(&mut self) -> Vec<&'static str> {
        (0..self.rng.usize(..=4)).map(|_| self.key()).collect()
    }

    fn offsets(&mut self) -> BTreeMap<&'static str, i64> {
        self.keys().into_iter().map(|key| (key, self.offset(key))).collect()
    }

    fn offset(&mut self, key: &str) -> i64 {
        let length = self.log_lengths.get(key).copied().unwrap_or(0);
        match self.rng.u32(..10) {
            0 => self.rng.choice([i64::MIN, -1, 0, i64::MAX]).unwrap(),
            1..5 => length + self.rng.i64(-2..=2),
            _ => self.rng.i64(0..=length),
        }
    }

    fn message(&mut self) -> Value {
        let number = self.rng.i64(-1_000..1_000);
        match self.rng.u32(..10) {
            0 => json!("x".repeat(self.rng.usize(..LONG_MESSAGE_BYTES))),
            1 => json!({"nested": [number, 0.5, true, {}], "text": "\"é\"\n"}),
            2 => Value::Null,
            _ => json!(number),
        }
    }
}
