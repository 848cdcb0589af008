//! A client connection: reads request frames and writes the responses in request order. Inspects
//! only the API key of a request.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{io, iter, mem};

use buf_list::BufList;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use kafka_protocol::messages::ApiKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use zeroize::Zeroize;

use super::frame_reader::ResponseFrameReader;
use crate::api;
use crate::api::call::{CloseConnection, PendingResponse, Response};
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::limits::memory::{MemoryPool, MemoryReservation, SMALL_FRAME_BYTES, STALL_TIMEOUT};
use crate::limits::rate_meters::Mute;

/// The maximum request size, in bytes, as in Kafka (`socket.request.max.bytes`).
const MAX_FRAME_BYTES: usize = 100 * 1024 * 1024;

/// The maximum request size on an unauthenticated connection, in bytes. It fits all common tokens,
/// and bounds the memory of clients that never authenticate.
const MAX_UNAUTHENTICATED_FRAME_BYTES: usize = 32 * 1024;

/// The size of the read buffer of an idle connection, in bytes.
const IDLE_BUFFER_BYTES: usize = 4 * 1024;

/// The maximum number of in-flight requests per connection.
const MAX_IN_FLIGHT: usize = 32;

/// The time after which an idle connection is closed, as in Kafka (`connections.max.idle.ms`).
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The time allowed for receiving a complete request.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The time after which a connection is closed if the client does not read any of a response.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long responses are still sent after the client has half-closed the connection.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason a connection was closed.
#[derive(Debug)]
pub enum ConnectionError {
    /// The client disconnected or timed out.
    Io(io::Error),
    /// The client sent a request that cannot get a response.
    CloseConnection(CloseConnection),
    /// The client's user was deleted, or its SASL session expired.
    Revoked,
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<CloseConnection> for ConnectionError {
    fn from(error: CloseConnection) -> Self {
        Self::CloseConnection(error)
    }
}

/// A request in flight.
struct PendingRequest {
    api_key: i16,
    received_at: Instant,
    response: PendingResponse,
    /// When the SASL session that admitted the request expires, if ever.
    session_expires_at: Option<Instant>,
    /// The memory reserved for a large request until its response is written.
    memory: MemoryReservation,
}

/// The queue of in-flight requests from a connection's reader to its writer.
struct InFlightQueue {
    sender: mpsc::Sender<PendingRequest>,
    /// The number of queued requests that hold reserved memory.
    large_requests: Arc<AtomicUsize>,
    /// Whether the client is another broker.
    is_peer: AtomicBool,
}

impl InFlightQueue {
    /// Enqueues a request. Returns `false` if the writer has stopped.
    async fn send(&self, request: PendingRequest) -> bool {
        self.large_requests
            .fetch_add(usize::from(request.memory.holds_memory()), Ordering::Relaxed);
        self.sender.send(request).await.is_ok()
    }
}

/// Serves a client until it disconnects or the broker shuts down.
///
/// # Errors
/// Returns a [`ConnectionError`] if the connection ends abnormally.
pub async fn serve(
    server: &Arc<ServerState>,
    (input, output): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    mut session: Session,
) -> Result<(), ConnectionError> {
    let (sender, in_flight) = mpsc::channel(MAX_IN_FLIGHT);
    let queue = InFlightQueue { sender, large_requests: Arc::default(), is_peer: false.into() };
    let large_requests = Arc::clone(&queue.large_requests);
    let (stop_writer, writer_stop) = oneshot::channel::<()>();
    // Each half stops the other: the writer stops when no requests remain, and the reader stops
    // when responses can no longer be written.
    let reading = async {
        let mut reader = RequestReader { input, buffer: BytesMut::new() };
        // The last writes need the peers, which would also take a closed connection for a failure.
        let shutdown = async {
            server.wait_for_shutdown().await;
            if queue.is_peer.load(Ordering::Relaxed) {
                server.wait_until_left().await;
            }
        };
        let (read, is_disconnected) = tokio::select! {
            read = reader.read_requests(server, &mut session, &queue) => (read, true),
            () = shutdown => (Ok(()), false),
            () = queue.sender.closed() => (Ok(()), false),
        };
        drop(queue);
        if matches!(read, Err(ConnectionError::Revoked)) {
            stop_writer.send(()).ok();
            return (read, None);
        }
        (read, (!is_disconnected).then_some(stop_writer))
    };
    let writing = async {
        tokio::select! {
            written = write_responses(server, output, in_flight, &large_requests) => written,
            () = wait_for_writer_stop(writer_stop) => Ok(()),
        }
    };
    let ((read, _stop_writer), written) =
        join_with_ordered_polling(pin!(reading), pin!(writing)).await;
    written.and(read)
}

/// Runs two futures to completion, always polling `second` right after `first`.
///
/// When `first` wakes `second`, the task therefore does not need to be woken. This matters because
/// the reader wakes the writer for each request, and a task that wakes itself also wakes another
/// worker thread.
async fn join_with_ordered_polling<A, B>(
    mut first: Pin<&mut impl Future<Output = A>>,
    mut second: Pin<&mut impl Future<Output = B>>,
) -> (A, B) {
    let filter = Arc::new(WakeFilter::default());
    let waker = Waker::from(Arc::clone(&filter));
    let (mut first_output, mut second_output) = (None, None);
    poll_fn(|task| {
        filter.task.register(task.waker());
        if first_output.is_none() {
            filter.is_poll_due.swap(true, Ordering::AcqRel);
            if let Poll::Ready(output) = first.as_mut().poll(task) {
                first_output = Some(output);
            }
            filter.is_poll_due.swap(false, Ordering::AcqRel);
        }
        if second_output.is_none()
            && let Poll::Ready(output) = second.as_mut().poll(&mut Context::from_waker(&waker))
        {
            second_output = Some(output);
        }
        let is_done = first_output.is_some() && second_output.is_some();
        let outputs = is_done.then(|| first_output.take().zip(second_output.take()));
        outputs.flatten().map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

/// A waker that wakes the task unless the future is about to be polled anyway.
#[derive(Default)]
struct WakeFilter {
    /// Accessed only by read-modify-write, so that the poll sees everything that happened before a
    /// suppressed wakeup.
    is_poll_due: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeFilter {
    fn wake(self: Arc<Self>) {
        if !self.is_poll_due.fetch_or(false, Ordering::AcqRel) {
            self.task.wake();
        }
    }
}

/// Resolves when the writer must stop: [`HALF_CLOSE_TIMEOUT`] after a half-close, or immediately
/// after a revocation, so that queued requests are not executed.
async fn wait_for_writer_stop(stop: oneshot::Receiver<()>) {
    if stop.await.is_err() {
        sleep(HALF_CLOSE_TIMEOUT).await;
    }
}

/// Builds the error for an oversized frame. The length prefix may really be the start of a TLS
/// record: content type 22 (handshake) or 21 (alert), then major version 3.
fn frame_too_large_error(bytes: usize, limit: usize) -> CloseConnection {
    CloseConnection(match bytes >> 16 {
        0x1503 | 0x1603 => "received a TLS handshake on a plaintext listener: check the client's security.protocol and port".into(),
        _ => format!("request size of {bytes} bytes exceeds the limit of {limit} bytes"),
    })
}

/// Resolves at the deadline, or never for `None`.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Zeroes a request frame that may contain a password.
fn zeroize_frame(frame: Bytes) {
    if let Ok(mut frame) = frame.try_into_mut() {
        frame[..].zeroize();
    }
}

/// A counter of the bytes that a client has transferred in the current time window.
struct TransferRateMonitor {
    window_start: Instant,
    bytes: usize,
}

impl TransferRateMonitor {
    fn new() -> Self {
        Self { window_start: Instant::now(), bytes: 0 }
    }

    /// Records transferred bytes. Returns whether the client is too slow to keep memory that others
    /// are waiting for.
    fn record_and_check_slow(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        if self.window_start.elapsed() < STALL_TIMEOUT {
            return false;
        }
        mem::replace(self, Self::new()).bytes < SMALL_FRAME_BYTES
    }
}

struct RequestReader<R> {
    input: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> RequestReader<R> {
    async fn read_requests(
        &mut self,
        server: &Arc<ServerState>,
        session: &mut Session,
        queue: &InFlightQueue,
    ) -> Result<(), ConnectionError> {
        let mut revoked: BoxFuture<'_, ()> = Box::pin(pending());
        loop {
            let deadline = session.authentication_deadline();
            tokio::select! {
                is_open = self.dispatch_next(server, session, queue) => if !is_open? { return Ok(()) },
                () = &mut revoked => return Err(ConnectionError::Revoked),
                // A client can also stall its own requests by not reading responses.
                () = wait_for_deadline(deadline) => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            }
            if let Some(user) = session.take_newly_authenticated_user() {
                revoked = Box::pin(user.wait_until_deleted(&server.auth));
            }
        }
    }

    /// Reads the next request and dispatches it. Returns `false` if no further request can follow.
    async fn dispatch_next(
        &mut self,
        server: &Arc<ServerState>,
        session: &mut Session,
        queue: &InFlightQueue,
    ) -> Result<bool, ConnectionError> {
        let Some((frame, memory)) = self.read_frame(server, session).await? else {
            return Ok(false);
        };
        server.metrics.record_bytes_received(frame.len() + 4);
        let received_at = Instant::now();
        let is_unauthenticated = session.authentication_deadline().is_some();
        let dispatched = api::dispatch(&frame, server, session).await?;
        queue.is_peer.store(session.peer.is_some(), Ordering::Relaxed);
        if is_unauthenticated {
            session.release_slot_after_auth();
            zeroize_frame(frame);
        }
        let Some((api_key, response)) = dispatched else { return Ok(false) };
        let is_sasl_request =
            [ApiKey::SaslHandshake as i16, ApiKey::SaslAuthenticate as i16].contains(&api_key);
        let session_expires_at =
            session.expires_at().filter(|expiry| received_at < *expiry && !is_sasl_request);
        let request = PendingRequest { api_key, received_at, response, session_expires_at, memory };
        Ok(queue.send(request).await && !session.has_failed_authentication())
    }

    /// Reads the next request frame and reserves its memory. Returns `None` at end of stream.
    async fn read_frame(
        &mut self,
        server: &ServerState,
        session: &mut Session,
    ) -> Result<Option<(Bytes, MemoryReservation)>, ConnectionError> {
        if let Some(deadline) = session.authentication_deadline() {
            let has_sent_message = session.slot.as_ref().is_none_or(|slot| slot.has_sent_message);
            let timed_out =
                server.auth.unauthenticated.wait_for_timeout(deadline, has_sent_message);
            let frame = self.read_unauthenticated_frame(timed_out).await?;
            session.record_message_received();
            return Ok(frame.map(|frame| (frame, MemoryReservation::default())));
        }
        self.read_authenticated_frame(server, &session.producer_history.mute).await
    }

    /// Reads the next frame on an unauthenticated connection. Returns `None` at end of stream.
    async fn read_unauthenticated_frame(
        &mut self,
        timed_out: impl Future<Output = ()>,
    ) -> Result<Option<Bytes>, ConnectionError> {
        let mut timed_out = pin!(timed_out);
        loop {
            if let Some((length, received)) = self.buffer.split_first_chunk() {
                let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if length > MAX_UNAUTHENTICATED_FRAME_BYTES {
                    return Err(
                        frame_too_large_error(length, MAX_UNAUTHENTICATED_FRAME_BYTES).into()
                    );
                }
                if let Some((_, rest)) = received.split_at_checked(length) {
                    // Give the frame its own allocation, so that it can be zeroed.
                    let rest = BytesMut::from(rest);
                    let mut frame = mem::replace(&mut self.buffer, rest);
                    frame.truncate(4 + length);
                    frame.advance(4);
                    return Ok(Some(frame.freeze()));
                }
            }
            let read = tokio::select! {
                biased;
                read = self.input.read_buf(&mut self.buffer) => read?,
                () = &mut timed_out => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            };
            if read == 0 {
                return Ok(None);
            }
        }
    }

    /// Reads the next frame on an authenticated connection and reserves its memory. Returns `None`
    /// at end of stream.
    async fn read_authenticated_frame(
        &mut self,
        server: &ServerState,
        mute: &Mute,
    ) -> Result<Option<(Bytes, MemoryReservation)>, ConnectionError> {
        let memory = &server.limits.request_memory;
        if self.buffer.is_empty() {
            self.buffer = BytesMut::with_capacity(IDLE_BUFFER_BYTES); // An idle connection keeps no large buffer.
            let read = timeout(IDLE_TIMEOUT, self.input.read_buf(&mut self.buffer)).await;
            if read.map_err(io::Error::from)?? == 0 {
                return Ok(None);
            }
        }
        // Checked after the first bytes arrive: a response can mute a connection that is idle.
        if mute.until().is_some() {
            self.buffer = BytesMut::from(&self.buffer[..]); // Frees the previous request's buffer.
            mute.wait().await;
        }
        let mut deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut reservation = MemoryReservation::default();
        while self.buffer.len() < 4 {
            self.read_more(memory, &reservation, deadline).await?;
        }
        let length = usize::try_from(self.buffer.get_i32()).unwrap_or(usize::MAX);
        if length > MAX_FRAME_BYTES {
            return Err(frame_too_large_error(length, MAX_FRAME_BYTES).into());
        }
        let produce = (ApiKey::Produce as i16).to_be_bytes();
        while self.buffer.len() < length.min(produce.len()) {
            self.read_more(memory, &reservation, deadline).await?;
        }
        if self.buffer.starts_with(&produce) {
            server.limits.backlog.wait_for_capacity(length).await;
            deadline = Instant::now() + REQUEST_TIMEOUT;
        }
        // A client must send this much before memory is reserved for the rest. Announcing a large
        // request is not enough.
        let small_bytes = length.min(SMALL_FRAME_BYTES);
        while self.buffer.len() < small_bytes {
            self.buffer.reserve(small_bytes - self.buffer.len());
            self.read_more(memory, &reservation, deadline).await?;
        }
        if self.buffer.len() < length {
            reservation = memory.reserve(length).await;
            deadline = Instant::now() + REQUEST_TIMEOUT; // Waiting for memory does not count against the client.
            self.buffer.reserve(length - self.buffer.len());
        }
        let mut rate = TransferRateMonitor::new();
        while self.buffer.len() < length {
            let before_bytes = self.buffer.len();
            self.read_more(memory, &reservation, deadline).await?;
            if rate.record_and_check_slow(self.buffer.len() - before_bytes) && memory.has_waiters()
            {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
        }
        Ok(Some((self.buffer.split_to(length).freeze(), reservation)))
    }

    /// Reads more bytes of a partially received request.
    async fn read_more(
        &mut self,
        memory: &MemoryPool,
        reservation: &MemoryReservation,
        deadline: Instant,
    ) -> io::Result<()> {
        loop {
            let next_check = deadline.min(Instant::now() + STALL_TIMEOUT);
            match timeout_at(next_check, self.input.read_buf(&mut self.buffer)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => return read.map(|_| ()),
                Err(_) if reservation.holds_memory() && memory.has_waiters() => {}
                Err(_) if Instant::now() < deadline => continue,
                Err(_) => {}
            }
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// Writes the responses in request order. Small responses that are ready together are coalesced
/// into one write.
async fn write_responses(
    server: &ServerState,
    output: impl AsyncWrite + Unpin,
    mut in_flight: mpsc::Receiver<PendingRequest>,
    large_requests: &AtomicUsize,
) -> Result<(), ConnectionError> {
    let mut writer = ResponseWriter { output, buffer: Vec::new() };
    loop {
        let Some(mut next) = writer.flush_while_waiting(in_flight.recv()).await? else {
            break;
        };
        if next.session_expires_at.is_some_and(|expiry| Instant::now() >= expiry) {
            return Err(ConnectionError::Revoked); // An expired session's request must not start.
        }
        large_requests.fetch_sub(usize::from(next.memory.holds_memory()), Ordering::Relaxed);
        let response = wait_for_response(&mut next.response, || {
            large_requests.load(Ordering::Relaxed) > 0 && server.limits.request_memory.has_waiters()
        });
        let Some(response) = writer.flush_while_waiting(response).await?? else {
            continue;
        };
        server.metrics.record_response(next.api_key, next.received_at.elapsed());
        server.metrics.record_bytes_sent(response.size_bytes);
        writer.write_response(response, server).await?;
    }
    writer.flush_buffer().await?;
    Ok(writer.output.shutdown().await?)
}

/// Waits for a response. Times out if large requests queued behind it hold memory that other
/// clients need (`blocks_others`).
async fn wait_for_response(
    response: &mut PendingResponse,
    blocks_others: impl Fn() -> bool,
) -> Result<Option<Response>, ConnectionError> {
    loop {
        match timeout(STALL_TIMEOUT, &mut *response).await {
            Ok(response) => return Ok(response?),
            Err(_) if blocks_others() => {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            Err(_) => {}
        }
    }
}

struct ResponseWriter<W> {
    output: W,
    /// Small responses that have not been written yet.
    buffer: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> ResponseWriter<W> {
    /// Awaits a future, flushing the buffered responses first if it is not ready.
    async fn flush_while_waiting<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        let mut future = pin!(future);
        tokio::select! {
            biased;
            output = &mut future => return Ok(output),
            () = std::future::ready(()), if !self.buffer.is_empty() => {}
        }
        self.flush_buffer().await?;
        Ok(future.await)
    }

    async fn write_response(
        &mut self,
        response: Response,
        server: &ServerState,
    ) -> Result<(), ConnectionError> {
        let Response { frame, size_bytes, memory: reservation } = response;
        let blocks_others =
            || reservation.holds_memory() && server.limits.response_memory.has_waiters();
        let is_small = self.buffer.len() + size_bytes <= SMALL_FRAME_BYTES;
        if !is_small {
            self.flush_buffer().await?;
        }
        let mut reader = ResponseFrameReader::new(frame, server);
        loop {
            let in_memory: BufList = iter::from_fn(|| reader.take_in_memory_part()).collect();
            let from_disk = reader.read_next_from_disk().await?;
            if is_small {
                self.buffer.put(in_memory.chain(from_disk));
            } else {
                write_with_timeout(&mut self.output, in_memory.chain(from_disk), blocks_others)
                    .await?;
            }
            if reader.is_empty() {
                return Ok(());
            }
        }
    }

    async fn flush_buffer(&mut self) -> io::Result<()> {
        write_with_timeout(&mut self.output, &mem::take(&mut self.buffer)[..], || false).await
    }
}

/// Writes all bytes. Times out if the client stops reading, or reads slowly while other clients
/// wait for its memory (`blocks_others`).
async fn write_with_timeout(
    output: &mut (impl AsyncWrite + Unpin),
    mut bytes: impl Buf,
    blocks_others: impl Fn() -> bool,
) -> io::Result<()> {
    let (mut last_progress_at, mut rate) = (Instant::now(), TransferRateMonitor::new());
    let mut is_flushed = !bytes.has_remaining();
    while !is_flushed {
        let remaining_before = bytes.remaining();
        let written = async {
            if bytes.has_remaining() && output.write_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if !bytes.has_remaining() {
                output.flush().await?; // TLS may buffer the last bytes.
                is_flushed = true;
            }
            Ok::<_, io::Error>(())
        };
        let is_done = match timeout(STALL_TIMEOUT, written).await {
            Ok(written) => written.map(|()| true)?,
            Err(_) => false,
        };
        let written_bytes = remaining_before - bytes.remaining();
        if is_done || written_bytes > 0 {
            last_progress_at = Instant::now();
        }
        if last_progress_at.elapsed() >= WRITE_TIMEOUT
            || rate.record_and_check_slow(written_bytes) && blocks_others()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn join_in_order_suppresses_only_wakeups_from_first_future() {
        let (start, started) = oneshot::channel();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let first = pin!(async { sender.send(started.await.unwrap()).unwrap() });
        let second = pin!(async { [receiver.recv().await, receiver.recv().await] });
        let mut both = pin!(join_with_ordered_polling(first, second));
        let count = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut poll = || both.as_mut().poll(&mut Context::from_waker(&waker));
        let times_woken = || count.0.load(Ordering::Relaxed);

        assert!(poll().is_pending());
        start.send(1).unwrap();
        assert!(poll().is_pending());
        assert_eq!(times_woken(), 1, "only `start` wakes the task");
        sender.send(2).unwrap();
        assert_eq!(times_woken(), 2);
        assert_eq!(poll(), Poll::Ready(((), [Some(1), Some(2)])));
    }
}
