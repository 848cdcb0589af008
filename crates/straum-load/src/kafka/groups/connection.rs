//! An async broker connection, so that thousands of members can share one thread.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kafka_protocol::protocol::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::kafka::connection::FrameCodec;

/// The connection timeout, matching the Java client's default.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct AsyncConnection {
    pub(super) address: String,
    stream: TcpStream,
    codec: FrameCodec,
}

impl AsyncConnection {
    pub(super) async fn open(address: String) -> Result<Self> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
        stream.set_nodelay(true)?;
        Ok(Self { address, stream, codec: FrameCodec::default() })
    }

    /// Sends a request and waits up to `response_timeout` for the response. The connection is
    /// unusable after an error.
    pub(super) async fn send_and_receive<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
        response_timeout: Duration,
    ) -> Result<Q::Response> {
        self.stream.write_all(self.codec.encode_request(request, version)?).await?;
        let frame = timeout(response_timeout, read_frame(&mut self.stream)).await??;
        self.codec.decode_response::<Q>(frame, version).context("failed to decode the response")
    }
}

async fn read_frame(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}
