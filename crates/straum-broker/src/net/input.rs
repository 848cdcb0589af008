//! The bytes that a client sends. Reads at most a few kilobytes beyond what its caller asks for.

use std::future::poll_fn;
use std::io;
use std::mem::{self, MaybeUninit};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::task::coop::has_budget_remaining;
use tokio::time::timeout;

use crate::net::error::ConnectionError;
use crate::net::transfer::Transfer;

/// The size of a read whose memory is not reserved, in bytes. Such a read starts each request.
pub(super) const LOOKAHEAD_BYTES: usize = 4 * 1024;

/// The time after which an idle connection is closed, as in Kafka (`connections.max.idle.ms`).
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The receiving half of a connection.
pub(super) struct Input<R> {
    socket: R,
    /// The bytes that have been read, but not consumed.
    pub(super) buffer: BytesMut,
    /// Set whenever the client has had nothing more to send.
    pub(super) was_idle: bool,
}

impl<R: AsyncRead + Unpin> Input<R> {
    pub(super) fn new(socket: R) -> Self {
        Self { socket, buffer: BytesMut::new(), was_idle: true }
    }

    /// Reads until the buffer has `bytes` bytes. Returns `false` at end of stream.
    pub(super) async fn buffer_at_least(&mut self, bytes: usize) -> io::Result<bool> {
        while self.buffer.len() < bytes {
            if timeout(IDLE_TIMEOUT, self.read_ahead()).await?? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds up to [`LOOKAHEAD_BYTES`] to the buffer, and returns how many.
    fn read_ahead(&mut self) -> impl Future<Output = io::Result<usize>> {
        self.detach_buffer(); // An idle connection keeps no memory of its last request.
        poll_fn(|task| {
            let mut stack = [MaybeUninit::uninit(); LOOKAHEAD_BYTES];
            let mut read = ReadBuf::uninit(&mut stack);
            let polled = Pin::new(&mut self.socket).poll_read(task, &mut read);
            // A task that has used up Tokio's budget is pending although there is more to read.
            self.was_idle |=
                polled.is_pending() && self.buffer.is_empty() && has_budget_remaining();
            ready!(polled)?;
            self.buffer.extend_from_slice(read.filled());
            Poll::Ready(Ok(read.filled().len()))
        })
    }

    /// Moves the buffer to an allocation of its own, which no earlier frame shares.
    pub(super) fn detach_buffer(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
    }

    /// Reads a frame of `length` bytes.
    pub(super) async fn read_frame(
        &mut self,
        length: usize,
        transfer: &mut Transfer<'_>,
    ) -> Result<Bytes, ConnectionError> {
        if self.buffer.len() >= length {
            return Ok(self.buffer.split_to(length).freeze());
        }
        let mut frame = BytesMut::with_capacity(length);
        self.read_into(&mut frame, length, transfer).await?;
        Ok(frame.freeze())
    }

    /// Appends the next `length` bytes of a frame to `out`.
    pub(super) async fn read_into(
        &mut self,
        out: &mut BytesMut,
        length: usize,
        transfer: &mut Transfer<'_>,
    ) -> Result<(), ConnectionError> {
        if self.buffer.len() >= length {
            out.put_slice(&self.buffer[..length]);
            self.buffer.advance(length);
            return Ok(());
        }
        let missing_bytes = length - self.buffer.len();
        out.put(mem::take(&mut self.buffer));
        let mut rest = out.limit(missing_bytes);
        while rest.has_remaining_mut() {
            transfer.step(self.socket.read_buf(&mut rest)).await?;
        }
        Ok(())
    }

    /// Reads until the buffer has the next `length` bytes of a frame.
    pub(super) async fn buffer_field(
        &mut self,
        length: usize,
        transfer: &mut Transfer<'_>,
    ) -> Result<(), ConnectionError> {
        let was_idle = self.was_idle; // A pause within a frame is no idleness.
        while self.buffer.len() < length {
            transfer.step(self.read_ahead()).await?;
        }
        self.was_idle = was_idle;
        Ok(())
    }

    /// Discards the next `length` bytes of a frame.
    pub(super) async fn skip(
        &mut self,
        mut length: usize,
        transfer: &mut Transfer<'_>,
    ) -> Result<(), ConnectionError> {
        while length > 0 {
            self.buffer_field(1, transfer).await?;
            let skipped_bytes = length.min(self.buffer.len());
            self.buffer.advance(skipped_bytes);
            length -= skipped_bytes;
        }
        Ok(())
    }
}
