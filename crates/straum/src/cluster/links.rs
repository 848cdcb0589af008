//! Inter-broker connections, over the client listeners. A broker pushes new entries to the others,
//! and forwards proposals to them. Messages only reduce latency, and any may be lost. No broker
//! waits for another.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use straum_engine::shared::Peer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::{sleep, timeout};

use crate::cluster::handshake::{self, Answer, Binding, Link, Secret};
use crate::cluster::tls;
use crate::convert::lossless;
use crate::metadata::nodes::PeerAddress;

/// The API key of inter-broker messages. Kafka does not use it.
pub const PEER_MESSAGE: i16 = 0x5354;

/// The version of inter-broker messages. Earlier ones were unauthenticated.
pub const VERSION: i16 = 2;

/// The maximum number of messages queued for one broker.
const MAX_WAITING: usize = 64;

/// The maximum number of peers.
const MAX_PEERS: u32 = 1_000;

/// The timeout for the response to a hello.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The backoff before reconnecting. The peer may not have the newest secret yet.
const CALL_PAUSE: Duration = Duration::from_millis(100);

/// A message, shared by all connections that send it.
type Message = Arc<[u8]>;

/// The connections to the other brokers, by instance id.
#[derive(Default)]
pub(super) struct Links {
    /// The secret that authenticates all connections.
    secret: Option<Secret>,
    by_id: BTreeMap<i32, (Peer, Sender<Message>)>,
}

/// The peers that were added and removed.
pub(super) struct PeerChanges {
    pub(super) added: Vec<Peer>,
    pub(super) removed: Vec<Peer>,
}

impl Links {
    /// Connects this broker to exactly `others`. Connections with another secret are closed.
    /// Without a secret there are none.
    pub(super) fn update(
        &mut self,
        (own_id, own_address): (i32, &[u8]),
        secret: Option<Secret>,
        others: &[PeerAddress],
        runtime: &Handle,
    ) -> PeerChanges {
        let stays = |id: i32| secret == self.secret && others.iter().any(|other| other.id == id);
        let removed = self.by_id.extract_if(.., |id, _| !stays(*id));
        let removed = removed.map(|(_, (peer, _))| peer).collect();
        self.secret = secret;
        let mut added = Vec::new();
        let Some(secret) = secret else { return PeerChanges { added, removed } };
        for other in others {
            if self.by_id.contains_key(&other.id) {
                continue;
            }
            let is_free = |peer: &Peer| self.by_id.values().all(|(taken, _)| taken != peer);
            let Some(peer) = (0..MAX_PEERS).map(Peer).find(is_free) else { continue };
            let (messages, to_send) = channel(MAX_WAITING);
            let call = Call {
                ids: [own_id, other.id],
                own_address: own_address.into(),
                other: other.clone(),
                secret,
            };
            runtime.spawn(call.forward(to_send));
            self.by_id.insert(other.id, (peer, messages));
            added.push(peer);
        }
        PeerChanges { added, removed }
    }

    pub(super) fn peer(&self, id: i32) -> Option<Peer> {
        self.by_id.get(&id).map(|(peer, _)| *peer)
    }

    pub(super) fn send(&self, peer: Peer, message: Message) {
        let Some((_, messages)) = self.by_id.values().find(|(its, _)| *its == peer) else { return };
        messages.try_send(message).ok(); // Dropped if the queue is full.
    }
}

/// A connection, with TLS or without.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The parameters of a connection to a peer.
struct Call {
    /// The ids of this broker and the other one.
    ids: [i32; 2],
    own_address: Box<[u8]>,
    other: PeerAddress,
    secret: Secret,
}

impl Call {
    /// Sends messages until the channel is closed. Reconnects after an error.
    async fn forward(self, mut messages: Receiver<Message>) {
        while !messages.is_closed() {
            if let Ok(Ok((mut stream, mut link))) = timeout(ANSWER_TIMEOUT, self.connect()).await {
                while let Some(message) = messages.recv().await
                    && send(&mut stream, &link.sign(&message), &message).await.is_ok()
                {
                }
            }
            sleep(CALL_PAUSE).await;
        }
    }

    /// Connects to the peer, authenticates it, and sends this broker's address. The journal may not
    /// have it yet, and on slow storage a broker that is pushed no entries can hardly write while
    /// others do.
    async fn connect(&self) -> io::Result<(Box<dyn Stream>, Link)> {
        let stream = TcpStream::connect((&*self.other.host, self.other.port)).await?;
        stream.set_nodelay(true)?;
        let (mut stream, binding): (Box<dyn Stream>, _) = if self.other.has_tls {
            let stream = tls::connect(stream).await?;
            let binding = tls::binding(stream.get_ref().1);
            (Box::new(stream), binding)
        } else {
            (Box::new(stream), Binding::default())
        };
        let hello = handshake::hello(self.ids[0], self.ids[1]);
        send(&mut stream, &[], &hello).await?;
        stream.read_u64().await?; // The length, and correlation id 0.
        let mut answer: Answer = [0; 64];
        stream.read_exact(&mut answer).await?;
        let link = handshake::check(&self.secret, &hello, &answer, &binding);
        let mut link = link.ok_or(io::ErrorKind::PermissionDenied)?;
        send(&mut stream, &link.sign(&self.own_address), &self.own_address).await?;
        Ok((stream, link))
    }
}

/// Sends a message framed as a Kafka request: length, API key, version, correlation id 0 and no
/// client id, followed by the MAC and the message.
async fn send(stream: &mut impl Stream, code: &[u8], message: &[u8]) -> io::Result<()> {
    let mut head = BytesMut::with_capacity(46);
    head.put_u32(lossless(10 + code.len() + message.len()));
    head.put_i16(PEER_MESSAGE);
    head.put_i16(VERSION);
    head.put_i32(0);
    head.put_i16(-1);
    head.put_slice(code);
    stream.write_all_buf(&mut head.chain(message)).await?;
    stream.flush().await // TLS may buffer the end.
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::net::TcpListener;

    use super::*;

    const SECRET: Secret = [7; 32];

    /// The bytes behind the header of the next message.
    async fn receive(stream: &mut TcpStream) -> Bytes {
        let length = stream.read_u32().await.unwrap();
        let mut frame = vec![0; length.try_into().unwrap()];
        stream.read_exact(&mut frame).await.unwrap();
        Bytes::from(frame).slice(10..)
    }

    /// Answers a call to broker 3.
    async fn answer(stream: &mut TcpStream, secret: Secret) -> Link {
        let hello = receive(stream).await;
        let (answer, link) = handshake::answer(&secret, 3, &hello, &Binding::default()).unwrap();
        stream.write_all(&[&[0; 8], &answer[..]].concat()).await.unwrap();
        link
    }

    #[tokio::test]
    async fn who_does_not_know_the_secret_is_told_nothing_and_who_does_is_told_all() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let others = [PeerAddress { id: 3, host: "127.0.0.1".into(), port, has_tls: false }];
        let mut links = Links::default();
        let own = (2, &b"here"[..]);
        assert!(links.update(own, None, &others, &Handle::current()).added.is_empty());
        let changed = links.update(own, Some(SECRET), &others, &Handle::current());
        links.send(changed.added[0], b"news"[..].into());

        let (mut impostor, _) = listener.accept().await.unwrap();
        answer(&mut impostor, [8; 32]).await;
        assert_eq!(impostor.read(&mut [0]).await.unwrap(), 0);

        let (mut broker, _) = listener.accept().await.unwrap();
        let mut link = answer(&mut broker, SECRET).await;
        assert_eq!(link.open(&receive(&mut broker).await).unwrap(), "here");
        assert_eq!(link.open(&receive(&mut broker).await).unwrap(), "news");

        let changed = links.update(own, Some([9; 32]), &others, &Handle::current());
        assert_eq!((changed.removed.len(), changed.added.len()), (1, 1));
        assert_eq!(broker.read(&mut [0]).await.unwrap(), 0);
    }
}
