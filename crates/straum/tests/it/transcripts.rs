//! Requests of real clients, byte for byte, and the answers to them: at least one request of each kind.
//!
//! `transcripts/session.txt` was captured while Java's client (kafka-clients 4.4.0) and others worked with a
//! broker. A line with `>` is a request, the one with `<` behind it the answer, in which `..` is a byte that is another each
//! time. `STRAUM_RECORD=1 cargo test -p straum --test it transcripts::` writes the answers anew; look at what changed.

use std::fmt::Write;

use crate::common::{Client, server, unhex};
use straum::api::APIS;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/transcripts/session.txt");

/// The answers of a new broker to all requests of a session.
async fn answers(requests: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut client = Client::new(&server());
    let mut answers = Vec::new();
    for request in requests {
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send(request).await;
        answers.push(client.receive().await.unwrap().to_vec());
    }
    answers
}

#[tokio::test]
async fn real_clients_are_answered_as_ever() {
    let text = std::fs::read_to_string(FILE).unwrap();
    let requests: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("> ")).collect();
    let frames: Vec<_> = requests.iter().map(|hex| unhex(hex)).collect();
    let mut keys: Vec<_> = frames.iter().map(|frame| i16::from(frame[1])).collect();
    keys.sort_unstable();
    keys.dedup();
    let served: Vec<_> = APIS.iter().map(|api| api.key as i16).collect();
    assert_eq!(keys, served, "there is a request of each kind");

    if std::env::var_os("STRAUM_RECORD").is_some() {
        let mut sessions = Vec::new();
        for _ in 0..20 {
            sessions.push(answers(&frames).await);
        }
        record(&text, &sessions);
        return;
    }
    let expected = text.lines().filter_map(|line| line.strip_prefix("< "));
    for ((request, expected), answer) in requests.iter().zip(expected).zip(answers(&frames).await) {
        let actual: String = answer.iter().zip(0..).fold(String::new(), |mut shown, (byte, at)| {
            let is_any = expected.get(2 * at..2 * at + 2) == Some("..");
            if is_any {
                shown.push_str("..");
            } else {
                write!(shown, "{byte:02x}").unwrap();
            }
            shown
        });
        assert_eq!(actual, expected, "the answer to {request}");
    }
}

/// Writes the answers behind their requests. Bytes that are not the same in all sessions are marked.
fn record(text: &str, sessions: &[Vec<Vec<u8>>]) {
    let mut recorded = String::new();
    let mut number = 0;
    for line in text.lines().filter(|line| !line.starts_with("< ")) {
        writeln!(recorded, "{line}").unwrap();
        if line.starts_with("> ") {
            recorded.push_str("< ");
            for (at, byte) in sessions[0][number].iter().enumerate() {
                let is_same = sessions.iter().all(|answers| answers[number][at] == *byte);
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
    std::fs::write(FILE, recorded).unwrap();
}
