//! Golden test that replays recorded client requests, at least one per API, and compares the
//! responses byte for byte.
//!
//! `transcripts/session.txt` was captured from the Java client (kafka-clients 4.4.0) and others. A
//! `>` line is a request, and the following `<` line is its response, in which `..` matches any
//! byte. To regenerate the responses, run `STRAUM_RECORD=1 cargo test -p straum --test it
//! transcripts::` and review the diff.

use std::fmt::Write;

use straum_broker::api::APIS;

use crate::common::{Client, decode_hex, in_memory_server};

const TRANSCRIPT_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/transcripts/session.txt");

/// Sends the requests to a new broker and returns its responses.
async fn replay(requests: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut client = Client::new(&in_memory_server());
    let mut responses = Vec::new();
    for request in requests {
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send(request).await;
        responses.push(client.receive().await.unwrap().to_vec());
    }
    responses
}

#[tokio::test]
async fn responses_match_recorded_transcript() {
    let text = std::fs::read_to_string(TRANSCRIPT_PATH).unwrap();
    let requests: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("> ")).collect();
    let frames: Vec<_> = requests.iter().map(|hex| decode_hex(hex)).collect();
    let mut keys: Vec<_> = frames.iter().map(|frame| i16::from(frame[1])).collect();
    keys.sort_unstable();
    keys.dedup();
    let served: Vec<_> = APIS.iter().map(|api| api.key as i16).collect();
    assert_eq!(keys, served, "the transcript must cover every API");

    if std::env::var_os("STRAUM_RECORD").is_some() {
        let mut sessions = Vec::new();
        for _ in 0..20 {
            sessions.push(replay(&frames).await);
        }
        rewrite_transcript(&text, &sessions);
        return;
    }
    let expected = text.lines().filter_map(|line| line.strip_prefix("< "));
    for ((request, expected), response) in requests.iter().zip(expected).zip(replay(&frames).await)
    {
        let actual: String =
            response.iter().zip(0..).fold(String::new(), |mut hex, (byte, index)| {
                let is_wildcard = expected.get(2 * index..2 * index + 2) == Some("..");
                if is_wildcard {
                    hex.push_str("..");
                } else {
                    write!(hex, "{byte:02x}").unwrap();
                }
                hex
            });
        assert_eq!(actual, expected, "response to {request}");
    }
}

/// Rewrites the transcript with new responses. Bytes that differ between sessions become wildcards.
fn rewrite_transcript(text: &str, sessions: &[Vec<Vec<u8>>]) {
    let mut recorded = String::new();
    let mut number = 0;
    for line in text.lines().filter(|line| !line.starts_with("< ")) {
        writeln!(recorded, "{line}").unwrap();
        if line.starts_with("> ") {
            recorded.push_str("< ");
            for (index, byte) in sessions[0][number].iter().enumerate() {
                let is_same = sessions.iter().all(|responses| responses[number][index] == *byte);
                if is_same {
                    write!(recorded, "{byte:02x}").unwrap();
                } else {
                    recorded.push_str("..");
                }
            }
            recorded.push('\n');
            number += 1;
        }
    }
    std::fs::write(TRANSCRIPT_PATH, recorded).unwrap();
}
