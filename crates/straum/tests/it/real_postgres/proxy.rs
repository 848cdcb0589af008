//! A proxy for PostgreSQL's wire protocol, which injects faults and switches safety rules off. It
//! needs a role without a password, and a client that sends one statement at a time.

use std::future::pending;
use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::server::{Server, url};
use super::wait_for;
use crate::broker_process::free_port;

/// Replacements in the text of statements, including those that create the schema, and of notices.
pub(super) type Edits = &'static [(&'static str, &'static str)];

const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();
const SYNC_BYTES: usize = 5;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// Delays the statement until [`Proxy::release`], even if its client has gone by then.
    HoldRequest,
    /// Delays only its Sync message.
    HoldSync,
    /// Delays only its response, until [`Proxy::release`] or another fault.
    HoldResponse,
    /// Closes the connection after the commit, once.
    LoseResponse,
    /// Closes the connection instead of relaying the statement.
    Disconnect,
}

#[derive(Default)]
struct State {
    /// The server's port. Connections are closed if it changes, or is 0.
    target: u16,
    /// The fault for the statements that contain a text, in their SQL or their parameters.
    fault: Option<(&'static str, Fault)>,
    /// The number of statements that have met a fault, and how many of them have ended.
    started: usize,
    ended: usize,
    /// A connection is silent if this has changed since it was opened.
    generation: usize,
}

pub(super) struct Proxy {
    pub(super) port: u16,
    state: watch::Sender<State>,
}

impl Proxy {
    pub(super) async fn start(server: &Server, edits: Edits) -> Self {
        let state = watch::Sender::new(State { target: server.port, ..State::default() });
        let proxy = Self { port: free_port(), state: state.clone() };
        let listener = TcpListener::bind(("127.0.0.1", proxy.port)).await.unwrap();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, state.clone(), edits));
            }
        });
        proxy
    }

    pub(super) fn url(&self) -> String {
        url(&[self.port])
    }

    pub(super) fn route_to(&self, server: Option<&Server>) {
        self.state.send_modify(|state| state.target = server.map_or(0, |server| server.port));
    }

    /// Makes the open connections drop all traffic, without closing either end.
    pub(super) fn silence(&self) {
        self.state.send_modify(|state| state.generation += 1);
    }

    pub(super) fn inject(&self, text: &'static str, fault: Fault) {
        self.state.send_modify(|state| state.fault = Some((text, fault)));
    }

    pub(super) async fn wait_for_fault(&self) {
        wait_for("the statement to arrive", async || self.state.borrow().started > 0).await;
    }

    pub(super) fn release(&self) {
        self.state.send_modify(|state| state.fault = None);
    }

    /// Waits until the server has finished the statements that were held.
    pub(super) async fn wait_for_outcome(&self) {
        let has_ended = |state: &State| state.ended == state.started;
        wait_for("the statement to end", async || has_ended(&self.state.borrow())).await;
    }
}

async fn read_body(stream: &mut BufReader<TcpStream>) -> io::Result<Vec<u8>> {
    let mut body = vec![0; stream.read_u32().await? as usize - 4];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len() + 4).unwrap().to_be_bytes(), body].concat()
}

fn find(bytes: &[u8], text: &str) -> Option<usize> {
    let first = text.as_bytes()[0];
    (0..bytes.len()).find(|&pos| bytes[pos] == first && bytes[pos..].starts_with(text.as_bytes()))
}

/// Reads and edits messages up to a Sync or Query from a client, or `ReadyForQuery` from a server.
/// Returns them, and whether the stream is still open.
async fn read_turn(
    stream: &mut BufReader<TcpStream>,
    last: &[u8],
    edits: Edits,
) -> (Vec<u8>, bool) {
    let mut messages = Vec::new();
    while let (Ok(kind), Ok(mut body)) = (stream.read_u8().await, read_body(stream).await) {
        for (old, new) in edits.iter().filter(|_| b"PQN".contains(&kind)) {
            if let Some(pos) = find(&body, old) {
                body.splice(pos..pos + old.len(), new.bytes());
            }
        }
        messages.push(kind);
        messages.append(&mut frame(&body));
        if last.contains(&kind) {
            return (messages, true);
        }
    }
    (messages, false)
}

async fn relay(client: TcpStream, state: watch::Sender<State>, edits: Edits) -> io::Result<()> {
    let target = state.borrow().target;
    let generation = state.borrow().generation;
    let server = TcpStream::connect(("127.0.0.1", target)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let mut client = BufReader::new(client);
    let mut server = BufReader::new(server);
    let mut startup = read_body(&mut client).await?;
    if startup == SSL_REQUEST {
        client.write_all(b"N").await?;
        startup = read_body(&mut client).await?;
    }
    let mut request = frame(&startup);
    let mut fault = None;
    loop {
        let held_from = match fault {
            Some(Fault::HoldRequest) => 0,
            Some(Fault::HoldSync) => request.len() - SYNC_BYTES,
            Some(Fault::Disconnect) => return Ok(()),
            _ => request.len(),
        };
        server.write_all(&request[..held_from]).await.ok();
        if held_from < request.len() {
            state.subscribe().wait_for(|state| state.fault.is_none()).await.ok();
            server.write_all(&request[held_from..]).await.ok();
        }
        let (response, _) = read_turn(&mut server, b"Z", edits).await;
        state.send_modify(|state| state.ended += usize::from(fault.is_some()));
        if fault == Some(Fault::LoseResponse) {
            return Ok(());
        }
        if fault == Some(Fault::HoldResponse) {
            let has_ended = |state: &State| !matches!(state.fault, Some((_, Fault::HoldResponse)));
            state.subscribe().wait_for(has_ended).await.ok();
        }
        client.write_all(&response).await?;
        let is_open;
        (request, is_open) = tokio::select! {
            turn = read_turn(&mut client, b"SQ", edits) => turn,
            _ = server.fill_buf() => return Ok(()),
        };
        if state.borrow().generation != generation {
            return pending().await;
        }
        if !is_open || state.borrow().target != target {
            return Ok(());
        }
        state.send_modify(|state| {
            fault = state.fault.and_then(|(text, fault)| find(&request, text).map(|_| fault));
            state.started += usize::from(fault.is_some());
            state.fault.take_if(|_| fault == Some(Fault::LoseResponse));
        });
    }
}
