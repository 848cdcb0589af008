//! Sends the same request repeatedly to an in-process broker: `repeat_request REQUEST COUNT DIR`.
//! The `instructions` benchmark uses it to count instructions per request.

#![allow(clippy::unwrap_used, clippy::panic, reason = "only a benchmark runs this example")]

#[expect(dead_code, unused_imports, reason = "this example needs only a few of the test helpers")]
#[path = "../../straum/tests/it"]
mod it {
    pub(crate) mod common;
}

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use it::common;

use crate::common::{
    Client, NON_IDEMPOTENT, batch, encode_frame, fetch_request, open_broker, produce_request,
};

const SEGMENT_BYTES: u32 = 64 * 1024 * 1024;

/// Small enough that segments roll quickly, so that old records are read from sorted segments.
const SMALL_SEGMENT_BYTES: u32 = 256 * 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [request, count, dir] = &arguments[..] else {
        panic!("usage: repeat_request REQUEST COUNT DIR")
    };
    let fetches_old_records = request == "fetch old records";
    let segment_bytes = if fetches_old_records { SMALL_SEGMENT_BYTES } else { SEGMENT_BYTES };
    let (mut server, _broker_exit) = open_broker(Path::new(dir), segment_bytes);
    // The count must not depend on how slow Valgrind is.
    Arc::get_mut(&mut server).unwrap().limits.network_turns.length = Duration::MAX;
    let mut client = Client::new(&server);
    client.create_topic("t", 2, &[]).await;
    // A typical batch size for Kafka producers.
    let large = batch(NON_IDEMPOTENT, &[(1, None, &*"x".repeat(1_000)); 16]);
    client.produce("t", large.clone()).await;
    if fetches_old_records {
        // Small batches are copied into a sorted segment; large ones remain in their WAL segment.
        let small = batch(NON_IDEMPOTENT, &[(1, None, &*"x".repeat(300))]);
        for (partition, batch, count) in [(1, small, 700), (0, large.clone(), 40)] {
            for _ in 0..count {
                client.call(&produce_request("t", vec![(partition, batch.clone())]), 9).await;
            }
        }
    }
    let request = match request.as_str() {
        "produce" => encode_frame(&produce_request("t", vec![(0, large)]), 9, 1),
        "fetch" => encode_frame(&fetch_request("t", &[0], 0), 11, 1),
        "fetch old records" => encode_frame(&fetch_request("t", &[0, 1], 0), 11, 1),
        _ => panic!("unknown request {request}"),
    };
    for _ in 0..count.parse().unwrap() {
        client.send(&request).await;
        client.receive().await.unwrap();
    }
}
