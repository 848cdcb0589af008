//! A broker in this process that answers the same request again and again: `asked REQUEST COUNT FOLDER`. The benchmark
//! `instructions` counts what one request costs.

#![allow(clippy::unwrap_used, clippy::panic, reason = "nobody but a benchmark starts it")]

#[path = "../../straum/tests/it/common.rs"]
mod common;

use std::path::Path;

use common::{ANYONE, Client, batch, fetch, frame, open, produce};

const SEGMENT_BYTES: u32 = 64 * 1024 * 1024;

/// Segments that are full soon, so that old records are read from sorted ones.
const SMALL_SEGMENT_BYTES: u32 = 256 * 1024;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [request, count, folder] = &arguments[..] else { panic!("asked REQUEST COUNT FOLDER") };
    let is_old = request == "fetch old records";
    let segment_bytes = if is_old { SMALL_SEGMENT_BYTES } else { SEGMENT_BYTES };
    let (server, _ended) = open(Path::new(folder), segment_bytes);
    let mut client = Client::new(&server);
    client.create("t", 2, &[]).await;
    // A usual size of the batches of Kafka's producers.
    let large = batch(ANYONE, &[(1, None, &*"x".repeat(1_000)); 16]);
    client.produce("t", large.clone()).await;
    if is_old {
        // Small batches are copied into a sorted segment, large ones stay in the segment to which they were written.
        let small = batch(ANYONE, &[(1, None, &*"x".repeat(300))]);
        for (partition, batch, count) in [(1, small, 700), (0, large.clone(), 40)] {
            for _ in 0..count {
                client.ask(&produce("t", vec![(partition, batch.clone())]), 9).await;
            }
        }
    }
    let request = match request.as_str() {
        "produce" => frame(&produce("t", vec![(0, large)]), 9, 1),
        "fetch" => frame(&fetch("t", &[0], 0), 11, 1),
        "fetch old records" => frame(&fetch("t", &[0, 1], 0), 11, 1),
        _ => panic!("the request {request} is not known"),
    };
    for _ in 0..count.parse().unwrap() {
        client.send(&request).await;
        client.receive().await.unwrap();
    }
}
