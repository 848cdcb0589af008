//! The ways in which the attacker sends a request and reads the response.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::requests::PIECE_BYTES;

/// The address of all hostile connections, which are anonymous and therefore one client.
pub(super) const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The most that one case sends, over all its connections.
const MAX_TOTAL_BYTES: usize = 300 << 20;

/// The pause between two steps of a slow sender or reader.
const PAUSE: Duration = Duration::from_millis(500);

/// A pause within a request that is just short of the two seconds after which a transfer is slow.
const STALL: Duration = Duration::from_millis(1_900);

/// What a transfer must move between two stalls, in bytes. It is also a piece of empty partitions.
const TRICKLE_BYTES: usize = 80_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// One request on one connection.
    Once,
    /// Many requests on one connection, without waiting for responses.
    Pipeline,
    /// One request on each of dozens of connections.
    Parallel,
    /// One request on each of thousands of connections, which then stay open.
    Crowd,
    /// Most of the request at once, and the rest byte by byte.
    SlowSender,
    /// A stall after each piece of a `Produce`, on each of dozens of connections.
    Stalling,
    /// Just fast enough not to be closed as slow, on each of dozens of connections.
    Trickling,
    /// Pipelined requests, whose responses are read at 32 KiB per second.
    SlowReader,
    /// Pipelined requests, whose responses are never read.
    NonReader,
}

impl Delivery {
    /// All deliveries, with their relative frequencies.
    pub(super) const WEIGHTS: [(Self, usize); 9] = [
        (Self::Once, 150),
        (Self::Pipeline, 12),
        (Self::Parallel, 12),
        (Self::Crowd, 1),
        (Self::SlowSender, 4),
        (Self::Stalling, 1),
        (Self::Trickling, 3),
        (Self::SlowReader, 4),
        (Self::NonReader, 4),
    ];

    /// Returns the number of connections, and of requests on each.
    pub(super) fn counts(self, request_bytes: usize) -> (usize, usize) {
        let (connections, requests) = match self {
            Self::Once => (1, 1),
            Self::Pipeline => (1, 200),
            Self::Parallel | Self::SlowSender => (80, 1),
            Self::Stalling | Self::Trickling => return (80, 1), // Few of them get far.
            Self::Crowd => (3_000, 1),
            Self::SlowReader | Self::NonReader => (20, 40),
        };
        let affordable = (MAX_TOTAL_BYTES / request_bytes).max(1);
        let connections = affordable.min(connections);
        (connections, requests.min(affordable / connections))
    }

    /// Whether the connections stay open until the attacker drops them.
    pub(super) fn lingers(self) -> bool {
        !matches!(self, Self::Once | Self::Pipeline | Self::Parallel)
    }

    /// Returns how much of a request is sent between two stalls, in bytes, if the sender stalls.
    pub(super) fn bytes_between_stalls(self) -> Option<usize> {
        match self {
            Self::Stalling => Some(PIECE_BYTES),
            Self::Trickling => Some(TRICKLE_BYTES),
            _ => None,
        }
    }

    /// Sends frames on a new connection. Returns the size of the largest response.
    pub(super) async fn send(self, port: u16, frames: Vec<Bytes>) -> io::Result<u32> {
        let is_reading_late = matches!(self, Self::SlowReader | Self::NonReader);
        let mut stream = connect(ATTACKER, port, is_reading_late.then_some(16 << 10)).await?;
        let (mut input, mut output) = stream.split();
        let sending = async {
            for frame in &frames {
                let slow_bytes = if self == Self::SlowSender { frame.len().min(30) } else { 0 };
                let (fast, slow) = frame.split_at(frame.len() - slow_bytes);
                let parts = fast.chunks(self.bytes_between_stalls().unwrap_or(usize::MAX));
                for (index, part) in parts.enumerate() {
                    if index > 0 {
                        sleep(STALL).await;
                    }
                    output.write_all(part).await?;
                }
                for byte in slow {
                    sleep(PAUSE).await;
                    output.write_u8(*byte).await?;
                }
            }
            io::Result::Ok(())
        };
        let reading = async {
            #[expect(clippy::while_immutable_condition, reason = "it ends with the connection")]
            while is_reading_late {
                sleep(PAUSE).await;
                if self == Self::SlowReader {
                    input.read_exact(&mut vec![0; 16 << 10]).await?;
                }
            }
            let capacity = if self == Self::Crowd { 16 << 10 } else { 256 << 10 };
            let mut input = BufReader::with_capacity(capacity, input);
            let mut largest = 0;
            for _ in &frames {
                let bytes = input.read_u32().await?;
                tokio::io::copy_buf(&mut (&mut input).take(bytes.into()), &mut tokio::io::sink())
                    .await?;
                largest = largest.max(bytes);
            }
            if self == Self::Crowd {
                input.read_u8().await?;
            }
            Ok(largest)
        };
        Ok(tokio::try_join!(sending, reading)?.1)
    }
}

/// Connects to the broker from a loopback address.
pub(super) async fn connect(
    source: Ipv4Addr,
    port: u16,
    receive_buffer_bytes: Option<u32>,
) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    if let Some(bytes) = receive_buffer_bytes {
        socket.set_recv_buffer_size(bytes)?;
    }
    // A reset frees the port at once. The attacker would otherwise run out of ports.
    rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    socket.bind(SocketAddr::from((source, 0)))?;
    let stream = socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
