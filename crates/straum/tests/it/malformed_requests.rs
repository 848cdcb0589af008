//! Sends randomly mutated requests. The broker must never panic and must keep serving other
//! clients. The `connection` fuzz target explores more inputs.

use std::io::{self, Write};
use std::{panic, process, thread};

use straum_broker::api::{APIS, ApiSpec};
use straum_test_scale::scaled;

use crate::common::{Client, NON_IDEMPOTENT, batch, decode_hex, in_memory_server};

const TRANSCRIPT: &str = include_str!("transcripts/session.txt");

/// Returns a recorded client request with a few bytes changed and, sometimes, another API key or
/// version.
fn mutate_request(rng: &mut fastrand::Rng, recorded: &[Vec<u8>]) -> Vec<u8> {
    let mut request = recorded[rng.usize(..recorded.len())].clone();
    if rng.u8(..4) == 0 {
        let ApiSpec { key, versions, .. } = &APIS[rng.usize(..APIS.len())];
        request[..2].copy_from_slice(&(*key as i16).to_be_bytes());
        request[2..4].copy_from_slice(&rng.i16(versions.clone()).to_be_bytes());
    }
    for _ in 0..rng.usize(1..4) {
        let index = rng.usize(8..request.len());
        request[index] = [0, 1, 0x7f, 0x80, 0xff, rng.u8(..)][rng.usize(..6)];
    }
    request.truncate(request.len() - if rng.bool() { 0 } else { rng.usize(..4) });
    request
}

/// Aborts the test binary if the broker panics, which would otherwise only close one connection.
/// Other tests fail as usual; their threads are recognized by the `::` in their names.
pub(crate) fn abort_on_broker_panic() {
    let test_thread = thread::current().id();
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let thread = thread::current();
        if thread.id() != test_thread && thread.name().is_some_and(|name| name.contains("::")) {
            return default_hook(panic);
        }
        writeln!(io::stderr(), "{panic}").ok(); // `eprintln!` output is captured until the test ends.
        process::abort();
    }));
}

#[tokio::test]
async fn broker_keeps_serving_after_malformed_requests() {
    abort_on_broker_panic();
    let mut rng = fastrand::Rng::with_seed(11);
    let requests = TRANSCRIPT.lines().filter_map(|line| line.strip_prefix("> "));
    let recorded: Vec<_> = requests.map(decode_hex).collect();
    let server = in_memory_server();
    for n in 0..scaled(3_000) {
        let mut client = Client::new(&server);
        let request = mutate_request(&mut rng, &recorded);
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send_ignoring_errors(&request).await;
        if n % 50 == 0 {
            let produced =
                Client::new(&server).produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
            assert_eq!(produced.error_code, 0, "after request {n}: {request:02x?}");
        }
    }
}
