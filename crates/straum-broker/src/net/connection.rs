//! A client connection: reads request frames and writes the responses in request order. Inspects
//! only the API key of a request.

use std::future::{pending, poll_fn};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;
use std::{io, iter, mem};

use buf_list::BufList;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use kafka_protocol::messages::ApiKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::{has_budget_remaining, unconstrained};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use zeroize::Zeroize;

use super::frame_reader::ResponseFrameReader;
use crate::api;
use crate::api::call::{CloseConnection, LENGTH_PREFIX_BYTES, Response};
use crate::api::in_flight::InFlight;
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::broker::jobs::RequestScope;
use crate::limits::memory::{
    Account, Blocked, BlockedOn, CONNECTION_BYTES, Reservation, TLS_CONNECTION_BYTES,
};

/// The maximum request size, in bytes, as in Kafka (`socket.request.max.bytes`).
const MAX_FRAME_BYTES: usize = 100 * 1024 * 1024;

/// The maximum request size on an unauthenticated connection, in bytes. It bounds the memory of
/// clients that never authenticate.
const MAX_UNAUTHENTICATED_FRAME_BYTES: usize = 32 * 1024;

/// The maximum size of the request with an OAuth token, in bytes. A token may list thousands of
/// groups.
const MAX_OAUTH_FRAME_BYTES: usize = 128 * 1024;

/// The size of the read that starts a request, in bytes. No memory is reserved for this read.
const FIRST_READ_BYTES: usize = 4 * 1024;

/// The size of that read while other requests wait for memory, in bytes: enough for a heartbeat.
const SCARCE_FIRST_READ_BYTES: usize = 256;

/// The maximum size of the responses that are coalesced into one write, in bytes.
const MAX_COALESCED_BYTES: usize = 64 * 1024;

/// An idle or muted connection whose producer history exceeds this, in bytes, may be evicted.
const MAX_IDLE_HISTORY_BYTES: usize = 8 * 1024;

/// The maximum number of in-flight requests per connection.
const MAX_IN_FLIGHT: usize = 32;

/// A request that waits for memory for longer than this is dropped if its client has disconnected.
const ABANDONED_TIMEOUT: Duration = Duration::from_millis(500);

/// The time after which an idle connection is closed, as in Kafka (`connections.max.idle.ms`).
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The time allowed for receiving a complete request, and for waiting for its memory.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The time after which a connection is closed if the client does not read any of a response.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a connection may have been busy before a late request closes it.
const MAX_LATE_BACKLOG: Duration = Duration::from_secs(1);

/// How long responses are still sent after the client has half-closed the connection.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The first two bytes of a TLS record: its content type (alert or handshake) and major version.
const TLS_ALERT_PREFIX: usize = 0x1503;
const TLS_HANDSHAKE_PREFIX: usize = 0x1603;

/// The first bytes of a `Produce` request.
const PRODUCE_PREFIX: [u8; 2] = (ApiKey::Produce as i16).to_be_bytes();

/// The reason for closing a connection that the memory budget has evicted.
const EVICTED: &str = "the broker needs the memory that this client holds: the client or the \
     storage is slow, or the broker's --memory is too small";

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

/// A request that has been read, and the memory that is reserved for it.
struct RequestFrame {
    frame: Bytes,
    memory: Reservation,
}

/// A request in flight.
struct PendingRequest {
    request: InFlight,
    /// Signals [`RequestReader::produce_barrier`] once the request has taken effect.
    completed: Option<oneshot::Sender<()>>,
}

/// The queue of in-flight requests from a connection's reader to its writer. The requests are
/// boxed, because the channel allocates space for 32 items even if the connection is idle.
type InFlightQueue = mpsc::Sender<Box<PendingRequest>>;

/// Who the client is, for the parts of a connection that cannot borrow its [`Session`].
struct Identity {
    user_hash: AtomicU64,
    /// Whether the client is another broker.
    is_peer: AtomicBool,
}

/// Marks a connection as evicted if its future is dropped, as when another connection displaces it.
struct AbortGuard<'a>(&'a Account);

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        self.0.mark_evicted();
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
    let (queue, in_flight) = mpsc::channel(MAX_IN_FLIGHT);
    let identity = &Identity { user_hash: session.user_hash().into(), is_peer: false.into() };
    let idle_bytes =
        if session.client.protocol.has_tls() { TLS_CONNECTION_BYTES } else { CONNECTION_BYTES };
    let account = &server.limits.memory.open_account(session.client.account_name(), idle_bytes);
    let _evictable = account.blocked(BlockedOn::Broker);
    let abort_guard = AbortGuard(account);
    let (stop_writer, writer_stop) = oneshot::channel::<()>();

    // Each half stops the other: the writer stops when no requests remain, and the reader stops
    // when responses can no longer be written.
    let reading = async {
        let mut reader = RequestReader {
            input,
            buffer: BytesMut::new(),
            was_idle: true,
            was_delayed: false,
            identity,
            account,
            history_bytes: 0,
            produce_barrier: None,
        };
        // A connection from another broker stays open until this broker has left the cluster. The
        // last writes need that broker, which would also mistake a closed connection for a failure.
        let shutdown = async {
            server.wait_for_shutdown().await;
            if identity.is_peer.load(Ordering::Relaxed) {
                server.wait_until_left().await;
            }
        };
        let (read, is_disconnected) = tokio::select! {
            read = reader.read_requests(server, &mut session, &queue) => (read, true),
            () = shutdown => (Ok(()), false),
            () = queue.closed() => (Ok(()), false),
        };
        drop(queue);
        session.connection_state.disconnected.set(()).ok();
        let stops_at_once = match &read {
            // TLS has failed, and may hold ten times its usual memory.
            Err(ConnectionError::Io(error)) => error.kind() == io::ErrorKind::InvalidData,
            read => matches!(read, Err(ConnectionError::Revoked)),
        };
        if stops_at_once {
            stop_writer.send(()).ok();
            return (read, None);
        }
        // Dropping `stop_writer` starts the half-close timeout. Otherwise it is kept until the end.
        (read, (!is_disconnected).then_some(stop_writer))
    };

    let writing = async {
        tokio::select! {
            biased; // An evicted connection's requests must not allocate any more.
            () = account.evicted() => Err(CloseConnection(EVICTED.into()).into()),
            written = write_responses(server, output, in_flight, account) => written,
            () = wait_for_writer_stop(writer_stop) => Ok(()),
        }
    };

    let reading = pin!(reading);
    let writing = pin!(writing);
    let both = pin!(join_with_ordered_polling(reading, writing));
    let user = || identity.user_hash.load(Ordering::Relaxed);
    let ((read, _stop_writer), written) = server.limits.network_turns.run(user, both).await;
    mem::forget(abort_guard);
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
    let mut first_output = None;
    let mut second_output = None;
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
/// after a revocation or a TLS error, so that queued requests are not executed.
async fn wait_for_writer_stop(stop: oneshot::Receiver<()>) {
    if stop.await.is_err() {
        sleep(HALF_CLOSE_TIMEOUT).await;
    }
}

/// Builds the error for an oversized frame. The length prefix may really be the start of a TLS
/// record.
fn frame_too_large_error(bytes: usize, limit: usize) -> CloseConnection {
    CloseConnection(match bytes >> 16 {
        TLS_ALERT_PREFIX | TLS_HANDSHAKE_PREFIX => {
"received a TLS handshake on a plaintext listener: check the client's security.protocol \
 and port".into()
}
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

struct RequestReader<'a, R> {
    input: R,
    /// The bytes that were read beyond the last request.
    buffer: BytesMut,
    /// Whether the client has had nothing more to send since the last request began.
    was_idle: bool,
    /// Whether a quota or a lack of memory has delayed a request since the connection was last
    /// idle.
    was_delayed: bool,
    identity: &'a Identity,
    account: &'a Arc<Account>,
    /// The memory of the connection's producer history.
    history_bytes: usize,
    /// The completion of the last request that the next `Produce` must not overtake.
    produce_barrier: Option<oneshot::Receiver<()>>,
}

impl<'a, R: AsyncRead + Unpin> RequestReader<'a, R> {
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
                is_open = self.dispatch_next(server, session, queue) => {
                    if !is_open? {
                        return Ok(());
                    }
                }
                () = &mut revoked => return Err(ConnectionError::Revoked),
                // A client can also stall its own requests by not reading responses.
                () = wait_for_deadline(deadline) => {
                    return Err(io::Error::from(io::ErrorKind::TimedOut).into());
                }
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
        let is_unauthenticated = session.authentication_deadline().is_some();
        let frame = if is_unauthenticated {
            Box::pin(self.read_unauthenticated_frame(server, session)).await?
        } else {
            self.read_authenticated_frame(server, session).await?
        };
        let Some(RequestFrame { frame, memory }) = frame else { return Ok(false) };
        server.metrics.record_bytes_received(frame.len() + LENGTH_PREFIX_BYTES);
        if self.is_abandoned(&frame, server) {
            return Ok(true);
        }

        let dispatched = api::dispatch(&frame, memory, server, session).await?;
        self.identity.user_hash.store(session.user_hash(), Ordering::Relaxed);
        self.identity.is_peer.store(session.peer.is_some(), Ordering::Relaxed);
        if is_unauthenticated {
            session.release_slot_after_auth();
            self.account.set_client(session.client.account_name());
            zeroize_frame(frame);
        } else {
            drop(frame);
        }

        let Some(request) = dispatched else { return Ok(false) };
        let api_key = request.scope.api_key;
        if api_key != ApiKey::Fetch as i16 {
            self.history_bytes = session.connection_state.producer_history.charge(self.account);
        }
        let (completed, barrier) =
            api::affects_later_produce(api_key).then(oneshot::channel).unzip();
        self.produce_barrier = barrier.or(self.produce_barrier.take());
        let request = Box::new(PendingRequest { request, completed });
        Ok(queue.send(request).await.is_ok() && !session.has_failed_authentication())
    }

    /// Reads the next frame on an unauthenticated connection, and reserves its memory. Returns
    /// `None` at end of stream.
    async fn read_unauthenticated_frame(
        &mut self,
        server: &ServerState,
        session: &mut Session,
    ) -> Result<Option<RequestFrame>, ConnectionError> {
        let deadline = session.authentication_deadline().unwrap_or_else(Instant::now);
        let has_sent_message = session.slot.as_ref().is_none_or(|slot| slot.has_sent_message);
        let max_bytes = match &session.sasl {
            Some(sasl) if sasl.expects_oauth_token() => MAX_OAUTH_FRAME_BYTES,
            _ => MAX_UNAUTHENTICATED_FRAME_BYTES,
        };
        let read = async {
            while self.buffer.len() < LENGTH_PREFIX_BYTES {
                if self.input.read_buf(&mut self.buffer).await? == 0 {
                    return Ok(None);
                }
            }
            let length = usize::try_from(self.buffer.get_i32()).unwrap_or(usize::MAX);
            if length > max_bytes {
                return Err(frame_too_large_error(length, max_bytes).into());
            }
            let memory = self.reserve_frame(length).await?;
            let frame = self.read_body(length).await?;
            // Copy what follows the frame, so that the frame owns its buffer and can be zeroed.
            self.buffer = BytesMut::from(&self.buffer[..]);
            Ok::<_, ConnectionError>(Some(RequestFrame { frame, memory }))
        };
        let frame = tokio::select! {
            biased;
            frame = read => frame?,
            () = server.auth.unauthenticated.wait_for_timeout(deadline, has_sent_message) => {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
        };
        session.record_message_received();
        Ok(frame)
    }

    /// Reads the next frame on an authenticated connection, and reserves its memory. Returns `None`
    /// at end of stream.
    async fn read_authenticated_frame(
        &mut self,
        server: &ServerState,
        session: &mut Session,
    ) -> Result<Option<RequestFrame>, ConnectionError> {
        if !self.buffer_at_least(LENGTH_PREFIX_BYTES, server).await? {
            return Ok(None);
        }
        if mem::take(&mut self.was_idle) {
            session.busy_since = Instant::now();
            self.was_delayed = false;
        }
        // Checked after the first bytes arrive: a response can mute a connection that is idle.
        let mute = &session.connection_state.mute;
        if mute.until().is_some() {
            let _blocked = self.allow_eviction_while_idle();
            Box::pin(mute.wait()).await;
            self.was_delayed = true;
        }

        let length = usize::try_from(self.buffer.get_i32()).unwrap_or(usize::MAX);
        if length > MAX_FRAME_BYTES {
            return Err(frame_too_large_error(length, MAX_FRAME_BYTES).into());
        }
        let memory = if session.is_broker() {
            // A broker's message does not wait for memory. The clients that hold all the memory may
            // themselves be waiting for this message.
            let memory = self.account.empty_reservation();
            memory.resize(api::frame_memory_bytes(length));
            memory
        } else if length > server.limits.memory.max_frame_bytes() {
            return Err(Box::pin(self.discard_frame(length, server)).await);
        } else {
            let is_produce = self.buffer_at_least(length.min(PRODUCE_PREFIX.len()), server).await?
                && self.buffer.starts_with(&PRODUCE_PREFIX);
            // The socket is not read meanwhile, so the client may be long gone.
            let _blocked = self.allow_eviction_while_idle();
            let started_at = Instant::now();
            if is_produce {
                if let Some(barrier) = self.produce_barrier.take()
                    && barrier.await.is_err()
                {
                    return Ok(None); // The writer has stopped.
                }
                let user = session.client.user_hash();
                server.limits.backlogs.get(user).wait_for_capacity(length).await;
            }
            let memory = timeout(REQUEST_TIMEOUT, self.reserve_frame(length)).await;
            self.was_delayed |= started_at.elapsed() > ABANDONED_TIMEOUT;
            memory.map_err(io::Error::from)??
        };
        let frame = self.read_body(length).await?;
        Ok(Some(RequestFrame { frame, memory }))
    }

    /// Returns whether a request was delayed until its client had disconnected. The client may
    /// since have repeated the request elsewhere, and moved on. A `Produce` never counts as
    /// abandoned, because a producer with `acks=0` disconnects without waiting for anything.
    fn is_abandoned(&mut self, frame: &[u8], server: &ServerState) -> bool {
        if !self.was_delayed || frame.starts_with(&PRODUCE_PREFIX) {
            return false;
        }
        let lookahead = unconstrained(self.buffer_at_least(FIRST_READ_BYTES, server));
        matches!(lookahead.now_or_never(), Some(Ok(false) | Err(_)))
    }

    /// Lets the connection be evicted until the guard is dropped, if its history is large.
    fn allow_eviction_while_idle(&self) -> Option<Blocked<'a>> {
        let is_large = self.history_bytes > MAX_IDLE_HISTORY_BYTES;
        is_large.then(|| self.account.blocked(BlockedOn::Client))
    }

    /// Reads until the buffer has `bytes` bytes. Returns `false` at end of stream.
    async fn buffer_at_least(&mut self, bytes: usize, server: &ServerState) -> io::Result<bool> {
        while self.buffer.len() < bytes {
            self.buffer = BytesMut::from(&self.buffer[..]); // An idle connection keeps no buffer.
            let _blocked = self.allow_eviction_while_idle();
            let read = poll_fn(|task| {
                let mut stack = [MaybeUninit::uninit(); FIRST_READ_BYTES];
                let is_scarce = server.limits.memory.has_waiters();
                let size = if is_scarce { SCARCE_FIRST_READ_BYTES } else { FIRST_READ_BYTES };
                let mut read = ReadBuf::uninit(&mut stack[..size]);
                let polled = Pin::new(&mut self.input).poll_read(task, &mut read);
                // A task that has used up Tokio's budget is pending although there is more to read.
                self.was_idle |=
                    polled.is_pending() && self.buffer.is_empty() && has_budget_remaining();
                ready!(polled)?;
                self.buffer.extend_from_slice(read.filled());
                Poll::Ready(io::Result::Ok(read.filled().len()))
            });
            if timeout(IDLE_TIMEOUT, read).await?? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn reserve_frame(&self, length: usize) -> Result<Reservation, CloseConnection> {
        Ok(self.account.reserve(api::frame_memory_bytes(length)).await?)
    }

    /// Reads the rest of a frame whose memory is reserved.
    async fn read_body(&mut self, length: usize) -> io::Result<Bytes> {
        if self.buffer.len() >= length {
            return Ok(self.buffer.split_to(length).freeze());
        }
        let mut frame = BytesMut::with_capacity(length);
        frame.put(mem::take(&mut self.buffer));
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut blocked = self.account.blocked(BlockedOn::Transfer);
        while frame.len() < length {
            match timeout_at(deadline, self.input.read_buf(&mut frame)).await?? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => blocked.record_progress(bytes),
            }
        }
        Ok(frame.freeze())
    }

    /// Skips a frame that does not fit the memory budget, and returns the reason for closing the
    /// connection. Closing it earlier would reset it, and the client would lose earlier responses.
    async fn discard_frame(&mut self, length: usize, server: &ServerState) -> ConnectionError {
        let skip = async {
            let mut remaining = length;
            while remaining > 0 && self.buffer_at_least(1, server).await.unwrap_or(false) {
                remaining = remaining.saturating_sub(mem::take(&mut self.buffer).len());
            }
        };
        timeout(REQUEST_TIMEOUT, skip).await.ok();
        let limit = server.limits.memory.max_frame_bytes();
        let CloseConnection(reason) = frame_too_large_error(length, limit);
        CloseConnection(format!("{reason}: send smaller requests, or raise the broker's --memory"))
            .into()
    }
}

/// Writes the responses in request order. Small responses that are ready together are coalesced
/// into one write.
async fn write_responses(
    server: &Arc<ServerState>,
    output: impl AsyncWrite + Unpin,
    mut in_flight: mpsc::Receiver<Box<PendingRequest>>,
    account: &Arc<Account>,
) -> Result<(), ConnectionError> {
    let mut writer = ResponseWriter { output, account, buffer: Vec::new(), buffered: None };
    loop {
        let Some(next) = writer.flush_while_waiting(pin!(in_flight.recv())).await? else {
            break;
        };
        let PendingRequest { request, completed } = *next;
        if request.scope.authorization.has_session_expired() {
            return Err(ConnectionError::Revoked); // An expired session's request must not start.
        }
        let scope = Arc::clone(&request.scope);
        let response = writer.flush_while_waiting(pin!(request.respond(server))).await??;
        if let Some(completed) = completed {
            completed.send(()).ok();
        }
        server.metrics.record_response(scope.api_key, scope.received_at.elapsed());
        // The retry of a late request would queue behind the same backlog, and be late again. A
        // throttled client may never drain that backlog, so the client is made to reconnect.
        if scope.is_late.load(Ordering::Relaxed)
            && scope.received_at > scope.waiting_since + MAX_LATE_BACKLOG
        {
            in_flight.close();
        }

        let Some(response) = response else { continue };
        server.metrics.record_bytes_sent(response.size_bytes);
        writer.write_response(response, scope, server).await?;
    }
    writer.flush_buffer().await?;
    Ok(writer.output.shutdown().await?)
}

struct ResponseWriter<'a, W> {
    output: W,
    account: &'a Arc<Account>,
    /// Small responses that have not been written yet.
    buffer: Vec<u8>,
    /// The last request in `buffer`, whose memory stands for all of it.
    buffered: Option<Arc<RequestScope>>,
}

impl<W: AsyncWrite + Unpin> ResponseWriter<'_, W> {
    /// Awaits a future, and meanwhile flushes the buffered responses if it is not ready. A client
    /// that does not read them must not suspend a request, which may hold locks and metadata.
    async fn flush_while_waiting<T>(
        &mut self,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> io::Result<T> {
        tokio::select! {
            biased;
            output = &mut future => return Ok(output),
            () = std::future::ready(()), if !self.buffer.is_empty() => {}
        }
        let ((), output) =
            tokio::try_join!(biased; self.flush_buffer(), async { Ok(future.await) })?;
        Ok(output)
    }

    async fn write_response(
        &mut self,
        Response { frame, size_bytes, .. }: Response,
        scope: Arc<RequestScope>,
        server: &ServerState,
    ) -> Result<(), ConnectionError> {
        let is_small = self.buffer.len() + size_bytes <= MAX_COALESCED_BYTES;
        if !is_small {
            self.flush_buffer().await?;
        }
        let mut reader = ResponseFrameReader::new(frame, server, self.account);
        let mut blocked = None;
        while !reader.is_empty() {
            let in_memory: BufList = iter::from_fn(|| reader.take_in_memory_part()).collect();
            let bytes = in_memory.chain(reader.read_next_from_disk().await?);
            if is_small {
                self.buffer.put(bytes);
            } else {
                write_all(&mut self.output, bytes, self.account, &mut blocked).await?;
            }
        }
        if is_small && self.buffered.replace(Arc::clone(&scope)).is_some() {
            scope.memory.resize(self.buffer.capacity());
        }
        Ok(())
    }

    async fn flush_buffer(&mut self) -> io::Result<()> {
        let buffer = mem::take(&mut self.buffer);
        let _memory = self.buffered.take();
        write_all(&mut self.output, &buffer[..], self.account, &mut None).await
    }
}

/// Writes all bytes, and times out if the client stops reading. Sets `blocked` once it has to wait
/// for the client.
async fn write_all<'a>(
    output: &mut (impl AsyncWrite + Unpin),
    mut bytes: impl Buf,
    account: &'a Account,
    blocked: &mut Option<Blocked<'a>>,
) -> io::Result<()> {
    while bytes.has_remaining() {
        let mut write = pin!(async {
            let written = output.write_buf(&mut bytes).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if !bytes.has_remaining() {
                output.flush().await?; // TLS may buffer the last bytes.
            }
            io::Result::Ok(written)
        });
        let written = if let Some(written) = write.as_mut().now_or_never() {
            written?
        } else {
            blocked.get_or_insert_with(|| account.blocked(BlockedOn::Transfer));
            timeout(WRITE_TIMEOUT, write).await??
        };
        if let Some(blocked) = blocked {
            blocked.record_progress(written);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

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
