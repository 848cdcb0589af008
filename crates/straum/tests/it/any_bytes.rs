//! Random requests, most of them broken somewhere: the broker never panics, and serves the next client. The fuzz target
//! `connection` looks for more of them.

use std::io::{self, Write};
use std::{panic, process, thread};

use crate::common::{ANYONE, Client, batch, server, unhex};
use straum::api::{APIS, Api};

const TRANSCRIPT: &str = include_str!("transcripts/session.txt");

/// A request of a real client with some bytes changed, and perhaps another key or version.
fn broken(random: &mut fastrand::Rng, real: &[Vec<u8>]) -> Vec<u8> {
    let mut request = real[random.usize(..real.len())].clone();
    if random.u8(..4) == 0 {
        let Api { key, versions, .. } = &APIS[random.usize(..APIS.len())];
        request[..2].copy_from_slice(&(*key as i16).to_be_bytes());
        request[2..4].copy_from_slice(&random.i16(versions.clone()).to_be_bytes());
    }
    for _ in 0..random.usize(1..4) {
        let at = random.usize(8..request.len());
        request[at] = [0, 1, 0x7f, 0x80, 0xff, random.u8(..)][random.usize(..6)];
    }
    request.truncate(request.len() - if random.bool() { 0 } else { random.usize(..4) });
    request
}

/// Ends all tests if the broker panics: only a connection would notice. Other tests may fail as usual: their threads have names
/// with colons.
fn abort_if_the_broker_panics() {
    let (own, report) = (thread::current().id(), panic::take_hook());
    panic::set_hook(Box::new(move |panic| {
        let thread = thread::current();
        if thread.id() != own && thread.name().is_some_and(|name| name.contains("::")) {
            return report(panic);
        }
        writeln!(io::stderr(), "{panic}").ok(); // `eprintln` would keep it until the test ends.
        process::abort();
    }));
}

#[tokio::test]
async fn whatever_comes_the_next_client_is_served() {
    abort_if_the_broker_panics();
    let mut random = fastrand::Rng::with_seed(11);
    let requests = TRANSCRIPT.lines().filter_map(|line| line.strip_prefix("> "));
    let real: Vec<_> = requests.map(unhex).collect();
    let server = server();
    for n in 0..3_000 {
        let mut client = Client::new(&server);
        let request = broken(&mut random, &real);
        client.send(&u32::try_from(request.len()).unwrap().to_be_bytes()).await;
        client.send_some(&request).await;
        if n % 50 == 0 {
            let produced =
                Client::new(&server).produce("t", batch(ANYONE, &[(1, None, "v")])).await;
            assert_eq!(produced.error_code, 0, "after request {n}: {request:02x?}");
        }
    }
}
