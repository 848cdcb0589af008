//! The connection of one client. Requests come in frames, and responses go out in the order of the requests. Never
//! looks into a request, but for its kind.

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

use super::parts_left::PartsLeft;
use crate::api;
use crate::api::call::{CloseConnection, PendingResponse, Response};
use crate::api::server::Server;
use crate::api::session::Session;
use crate::limits::memory::{MemoryPool, Reservation, SCARCE_TIMEOUT, SMALL_BYTES};

/// The largest request, in bytes, as in Kafka (`socket.request.max.bytes`).
const MAX_FRAME_BYTES: usize = 100 * 1024 * 1024;

/// The largest request on an unauthenticated connection, in bytes. It fits all common tokens, and
/// bounds the memory of clients that never authenticate.
const MAX_UNAUTHENTICATED_FRAME_BYTES: usize = 32 * 1024;

/// The size of the read buffer of an idle connection, in bytes.
const READ_BYTES: usize = 4 * 1024;

/// The largest number of requests in flight per connection.
const MAX_IN_FLIGHT: usize = 32;

/// A connection without requests is closed after this time. Kafka's default (`connections.max.idle.ms`) is the same.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The time within which a request must arrive whole.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// A connection is closed when its client takes nothing of a response for this time.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// A client that has closed its side still gets the responses that are ready within this time.
const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why the server ends a connection.
#[derive(Debug)]
pub enum Error {
    /// The client is gone, or too slow.
    Io(io::Error),
    /// The client sent something that has no response.
    CloseConnection(CloseConnection),
    /// The client may do nothing more: its user was removed, or its time is over.
    Revoked,
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<CloseConnection> for Error {
    fn from(closed: CloseConnection) -> Self {
        Self::CloseConnection(closed)
    }
}

/// A request in flight.
struct PendingRequest {
    key: i16,
    since: Instant,
    response: PendingResponse,
    /// The end of the time in which the client may do this, if its login has one.
    until: Option<Instant>,
    /// The memory that a large request takes until it is answered.
    memory: Reservation,
}

/// The way of requests from the reader of a connection to its writer.
struct Queue {
    begun: mpsc::Sender<PendingRequest>,
    /// The number of large requests in it.
    large: Arc<AtomicUsize>,
}

impl Queue {
    /// Returns false if the writer has ended.
    async fn send(&self, request: PendingRequest) -> bool {
        self.large.fetch_add(usize::from(request.memory.is_some()), Ordering::Relaxed);
        self.begun.send(request).await.is_ok()
    }
}

/// Serves a client until it is gone, or the server ends.
///
/// # Errors
/// [`Error`].
pub async fn serve(
    server: &Arc<Server>,
    (input, output): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    mut session: Session,
) -> Result<(), Error> {
    let (begun, in_flight) = mpsc::channel(MAX_IN_FLIGHT);
    let queue = Queue { begun, large: Arc::default() };
    let large = Arc::clone(&queue.large);
    let (end, ended) = oneshot::channel::<()>();
    // Each side ends the other: the writer when no request is left, the reader when the client takes no responses.
    let reading = async {
        let mut reader = RequestReader { input, buffer: BytesMut::new() };
        let (read, is_gone) = tokio::select! {
            read = reader.read(server, &mut session, &queue) => (read, true),
            () = server.stopped() => (Ok(()), false),
            () = queue.begun.closed() => (Ok(()), false),
        };
        drop(queue);
        if matches!(read, Err(Error::Revoked)) {
            end.send(()).ok();
            return (read, None);
        }
        (read, (!is_gone).then_some(end))
    };
    let writing = async {
        tokio::select! {
            written = write_responses(server, output, in_flight, &large) => written,
            () = client_ended(ended) => Ok(()),
        }
    };
    let ((read, _end), written) = join_in_order(pin!(reading), pin!(writing)).await;
    written.and(read)
}

/// Runs two futures to completion, always polling `second` right after `first`.
///
/// So when `first` wakes `second`, the task need not be woken. That matters because the reader wakes
/// the writer for each request, and a task that wakes itself also wakes another worker thread.
async fn join_in_order<A, B>(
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

/// The waker of a future. It wakes the task unless the future is about to be polled anyway.
#[derive(Default)]
struct WakeFilter {
    /// Only accessed by read-modify-write, so the poll sees all that preceded a filtered wake.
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

/// Returns when the client has closed its side, and had time for its last responses; or at once when it was told that it may do nothing
/// more. Else requests that wait for their turn would still be carried out.
async fn client_ended(ended: oneshot::Receiver<()>) {
    if ended.await.is_err() {
        sleep(LAST_RESPONSES_TIMEOUT).await;
    }
}

/// The reason why a request is not read. Its first bytes may be a greeting of TLS or an alert: the kind 22 or 21,
/// the version 3, and the length.
fn too_large(bytes: usize, limit: usize) -> CloseConnection {
    CloseConnection(match bytes >> 16 {
        0x1503 | 0x1603 => "it begins with TLS, and this port has none: the client needs another security.protocol, or another port".into(),
        _ => format!("a request of {bytes} bytes is larger than {limit}"),
    })
}

/// Returns when a deadline has passed. Never returns if there is none.
async fn passed(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Overwrites a request that may have had a password in it.
fn wipe(frame: Bytes) {
    if let Ok(mut frame) = frame.try_into_mut() {
        frame[..].zeroize();
    }
}

/// The bytes that a client has moved lately.
struct Pace {
    since: Instant,
    bytes: usize,
}

impl Pace {
    fn begin() -> Self {
        Self { since: Instant::now(), bytes: 0 }
    }

    /// Adds bytes. Returns whether the client is too slow to keep memory that others wait for.
    fn is_slow(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        if self.since.elapsed() < SCARCE_TIMEOUT {
            return false;
        }
        mem::replace(self, Self::begin()).bytes < SMALL_BYTES
    }
}

struct RequestReader<R> {
    input: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> RequestReader<R> {
    async fn read(
        &mut self,
        server: &Arc<Server>,
        session: &mut Session,
        queue: &Queue,
    ) -> Result<(), Error> {
        let mut revoked: BoxFuture<'_, ()> = Box::pin(pending());
        loop {
            let deadline = session.login_deadline();
            tokio::select! {
                goes_on = self.begin_next(server, session, queue) => if !goes_on? { return Ok(()) },
                () = &mut revoked => return Err(Error::Revoked),
                // It may also hold up its own requests, by taking no answers.
                () = passed(deadline) => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            }
            if let Some(user) = session.take_new_user() {
                revoked = Box::pin(user.removed(&server.auth));
            }
        }
    }

    /// Reads a request and begins it. Returns false if no other one can follow.
    async fn begin_next(
        &mut self,
        server: &Arc<Server>,
        session: &mut Session,
        queue: &Queue,
    ) -> Result<bool, Error> {
        let Some((frame, memory)) = self.next(server, session).await? else { return Ok(false) };
        server.metrics.received(frame.len() + 4);
        let since = Instant::now();
        let is_unauthenticated = session.login_deadline().is_some();
        let begun_request = api::begin(&frame, server, session).await?;
        if is_unauthenticated {
            session.release_slot();
            wipe(frame);
        }
        let Some((key, response)) = begun_request else { return Ok(false) };
        let is_login =
            [ApiKey::SaslHandshake as i16, ApiKey::SaslAuthenticate as i16].contains(&key);
        let until = session.until().filter(|until| since < *until && !is_login);
        let request = PendingRequest { key, since, response, until, memory };
        Ok(queue.send(request).await && !session.is_over())
    }

    /// The next request, with its memory; `None` if the client has closed its side.
    async fn next(
        &mut self,
        server: &Server,
        session: &mut Session,
    ) -> Result<Option<(Bytes, Reservation)>, Error> {
        if let Some(deadline) = session.login_deadline() {
            let has_spoken = session.slot.as_ref().is_none_or(|slot| slot.has_spoken);
            let timed_out = server.auth.unauthenticated.timed_out(deadline, has_spoken);
            let frame = self.unauthenticated_frame(timed_out).await?;
            session.has_spoken();
            return Ok(frame.map(|frame| (frame, Reservation::default())));
        }
        self.frame(server).await
    }

    /// The next request on an unauthenticated connection; `None` if the client has closed its side.
    async fn unauthenticated_frame(
        &mut self,
        timed_out: impl Future<Output = ()>,
    ) -> Result<Option<Bytes>, Error> {
        let mut timed_out = pin!(timed_out);
        loop {
            if let Some((length, sent)) = self.buffer.split_first_chunk() {
                let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                if length > MAX_UNAUTHENTICATED_FRAME_BYTES {
                    return Err(too_large(length, MAX_UNAUTHENTICATED_FRAME_BYTES).into());
                }
                if let Some((_, rest)) = sent.split_at_checked(length) {
                    // The frame does not share its memory, so it can be wiped.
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

    /// The next request, with its memory; `None` if the client has closed its side.
    async fn frame(&mut self, server: &Server) -> Result<Option<(Bytes, Reservation)>, Error> {
        let memory = &server.limits.request_memory;
        if self.buffer.is_empty() {
            self.buffer = BytesMut::with_capacity(READ_BYTES); // An idle connection keeps no large buffer.
            let read = timeout(IDLE_TIMEOUT, self.input.read_buf(&mut self.buffer)).await;
            if read.map_err(io::Error::from)?? == 0 {
                return Ok(None);
            }
        }
        let mut deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut held = Reservation::default();
        while self.buffer.len() < 4 {
            self.read_more(memory, &held, deadline).await?;
        }
        let length = usize::try_from(self.buffer.get_i32()).unwrap_or(usize::MAX);
        if length > MAX_FRAME_BYTES {
            return Err(too_large(length, MAX_FRAME_BYTES).into());
        }
        let produce = (ApiKey::Produce as i16).to_be_bytes();
        while self.buffer.len() < length.min(produce.len()) {
            self.read_more(memory, &held, deadline).await?;
        }
        if self.buffer.starts_with(&produce) {
            server.limits.backlog.room(length).await;
            deadline = Instant::now() + REQUEST_TIMEOUT;
        }
        // A client must send this much before it gets memory for the rest. Announcing a large request is not enough.
        let small_bytes = length.min(SMALL_BYTES);
        while self.buffer.len() < small_bytes {
            self.buffer.reserve(small_bytes - self.buffer.len());
            self.read_more(memory, &held, deadline).await?;
        }
        if self.buffer.len() < length {
            held = memory.reserve(length).await;
            deadline = Instant::now() + REQUEST_TIMEOUT; // The time so far was not the client's.
            self.buffer.reserve(length - self.buffer.len());
        }
        let mut pace = Pace::begin();
        while self.buffer.len() < length {
            let before_bytes = self.buffer.len();
            self.read_more(memory, &held, deadline).await?;
            if pace.is_slow(self.buffer.len() - before_bytes) && memory.is_scarce() {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
        }
        Ok(Some((self.buffer.split_to(length).freeze(), held)))
    }

    /// Reads more bytes of a request that has begun.
    async fn read_more(
        &mut self,
        memory: &MemoryPool,
        held: &Reservation,
        deadline: Instant,
    ) -> io::Result<()> {
        loop {
            let patience = deadline.min(Instant::now() + SCARCE_TIMEOUT);
            match timeout_at(patience, self.input.read_buf(&mut self.buffer)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => return read.map(|_| ()),
                Err(_) if held.is_some() && memory.is_scarce() => {}
                Err(_) if Instant::now() < deadline => continue,
                Err(_) => {}
            }
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// Writes the responses in the order of the requests. Small ones that are ready at the same time share a write.
async fn write_responses(
    server: &Server,
    output: impl AsyncWrite + Unpin,
    mut in_flight: mpsc::Receiver<PendingRequest>,
    large: &AtomicUsize,
) -> Result<(), Error> {
    let mut writer = ResponseWriter { output, small: Vec::new() };
    loop {
        let Some(mut next) = writer.write_while_waiting(in_flight.recv()).await? else {
            break;
        };
        if next.until.is_some_and(|until| Instant::now() >= until) {
            return Err(Error::Revoked); // It may not even have begun.
        }
        large.fetch_sub(usize::from(next.memory.is_some()), Ordering::Relaxed);
        let response = wait(&mut next.response, || {
            large.load(Ordering::Relaxed) > 0 && server.limits.request_memory.is_scarce()
        });
        let Some(response) = writer.write_while_waiting(response).await?? else {
            continue;
        };
        server.metrics.answered(next.key, next.since.elapsed());
        server.metrics.sent(response.size_bytes);
        writer.put(response, server).await?;
    }
    writer.write_small().await?;
    Ok(writer.output.shutdown().await?)
}

/// Waits for a response, unless large requests behind it keep the memory that others need (`is_in_the_way`).
async fn wait(
    response: &mut PendingResponse,
    is_in_the_way: impl Fn() -> bool,
) -> Result<Option<Response>, Error> {
    loop {
        match timeout(SCARCE_TIMEOUT, &mut *response).await {
            Ok(response) => return Ok(response?),
            Err(_) if is_in_the_way() => {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            Err(_) => {}
        }
    }
}

struct ResponseWriter<W> {
    output: W,
    /// Small responses that are not written yet.
    small: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> ResponseWriter<W> {
    /// Waits for a future. If it is not ready, the small responses are written first.
    async fn write_while_waiting<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        let mut future = pin!(future);
        tokio::select! {
            biased;
            output = &mut future => return Ok(output),
            () = std::future::ready(()), if !self.small.is_empty() => {}
        }
        self.write_small().await?;
        Ok(future.await)
    }

    async fn put(&mut self, response: Response, server: &Server) -> Result<(), Error> {
        let Response { frame, size_bytes, memory: held } = response;
        let is_needed = || held.is_some() && server.limits.response_memory.is_scarce();
        let is_small = self.small.len() + size_bytes <= SMALL_BYTES;
        if !is_small {
            self.write_small().await?;
        }
        let mut left = PartsLeft::new(frame, server);
        loop {
            let ready: BufList = iter::from_fn(|| left.next_ready()).collect();
            let read = left.read_next().await?;
            if is_small {
                self.small.put(ready.chain(read));
            } else {
                write(&mut self.output, ready.chain(read), is_needed).await?;
            }
            if left.is_empty() {
                return Ok(());
            }
        }
    }

    async fn write_small(&mut self) -> io::Result<()> {
        write(&mut self.output, &mem::take(&mut self.small)[..], || false).await
    }
}

/// Writes all bytes, unless the client takes nothing for too long, or is slow while others wait for the memory (`is_needed`).
async fn write(
    output: &mut (impl AsyncWrite + Unpin),
    mut left: impl Buf,
    is_needed: impl Fn() -> bool,
) -> io::Result<()> {
    let (mut moved, mut pace) = (Instant::now(), Pace::begin());
    let mut is_flushed = !left.has_remaining();
    while !is_flushed {
        let left_before = left.remaining();
        let written = async {
            if left.has_remaining() && output.write_buf(&mut left).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if !left.has_remaining() {
                output.flush().await?; // TLS may hold the end back.
                is_flushed = true;
            }
            Ok::<_, io::Error>(())
        };
        let is_done = match timeout(SCARCE_TIMEOUT, written).await {
            Ok(written) => written.map(|()| true)?,
            Err(_) => false,
        };
        let taken_bytes = left_before - left.remaining();
        if is_done || taken_bytes > 0 {
            moved = Instant::now();
        }
        if moved.elapsed() >= WRITE_TIMEOUT || pace.is_slow(taken_bytes) && is_needed() {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_second_future_wakes_the_task_unless_the_first_one_woke_it() {
        let (start, started) = oneshot::channel();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let first = pin!(async { sender.send(started.await.unwrap()).unwrap() });
        let second = pin!(async { [receiver.recv().await, receiver.recv().await] });
        let mut both = pin!(join_in_order(first, second));
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut poll = || both.as_mut().poll(&mut Context::from_waker(&waker));
        let times_woken = || count.0.load(Ordering::Relaxed);

        assert!(poll().is_pending());
        start.send(1).unwrap();
        assert!(poll().is_pending());
        assert_eq!(times_woken(), 1, "only for the start");
        sender.send(2).unwrap();
        assert_eq!(times_woken(), 2);
        assert_eq!(poll(), Poll::Ready(((), [Some(1), Some(2)])));
    }
}
