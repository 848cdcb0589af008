//! Deadlines, retries, hedging and metrics for every HTTP request to object storage. This layer is
//! beneath the provider's client, so it sees each list page and each part of a multipart upload.
//!
//! An *attempt* sends a request once. A *retry* is an attempt after a failure, and a *hedge* is an
//! attempt that runs beside a slow attempt.
//!
//! Any request may reach the storage more than once, even after it has returned. A conditional put
//! may therefore fail on the object that it has itself written.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use hyper::{Method, StatusCode};
use object_store::PutPayload;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use crate::metrics::{StorageMetrics, StoreRequestKind};

/// How long an attempt waits for the response, or for the next bytes of it.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an attempt waits while the storage copies an object or assembles it from parts.
const ASSEMBLY_TIMEOUT: Duration = Duration::from_mins(1);

/// The progress of an upload cannot be observed, so its deadline allows for this rate.
const MIN_BYTES_PER_SECOND: u64 = 16 << 10;

/// How long a request is retried after its first failure.
const RETRY_WINDOW: Duration = Duration::from_secs(10);

const MIN_BACKOFF: Duration = Duration::from_millis(50);

/// The longest backoff, which bounds the time to notice that an outage has ended.
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// After this many consecutive failures, all requests of a kind together get one retry or hedge
/// per [`MAX_BACKOFF`]. The journal repeats its requests too, and the two must not multiply.
const OUTAGE_FAILURES: u32 = 8;

/// The bounds of the delay before a hedge. The upper bound grows with the size of the transfer.
const MIN_HEDGE_DELAY: Duration = Duration::from_secs(1);
const MAX_HEDGE_DELAY: Duration = Duration::from_secs(3);

/// A request is hedged once it has taken this many times as long as similar requests.
const HEDGE_LATENCY_FACTOR: u32 = 3;

/// The rate that is assumed until a transfer of a similar size has been measured.
const INITIAL_BYTES_PER_SECOND: u64 = 4 << 20;

/// The maximum number of hedges in flight for one attempt.
const MAX_HEDGES: usize = 3;

/// The budget for hedges in flight. A hedge takes one permit, and one more per
/// [`BYTES_PER_HEDGE_PERMIT`], up to [`MAX_PERMITS_PER_HEDGE`].
const HEDGE_PERMITS: usize = 9;
const BYTES_PER_HEDGE_PERMIT: usize = 1 << 20;
const MAX_PERMITS_PER_HEDGE: u32 = 5;

// Only one large hedge runs at a time, and small hedges still fit beside it.
const _: () = assert!(2 * MAX_PERMITS_PER_HEDGE as usize > HEDGE_PERMITS);
const _: () = assert!((MAX_PERMITS_PER_HEDGE as usize) < HEDGE_PERMITS);

/// How often a pending request checks whether it needs a hedge.
const HEDGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Response bodies up to this size are part of the attempt. Larger ones are streamed, and the
/// provider's client resumes them after an error.
const MAX_BUFFERED_BYTES: u64 = 8 << 20;

/// The size of the frames of an upload, in bytes. An abandoned attempt still sends the frames that
/// the HTTP client has taken, and keeps the whole body in memory until then.
const UPLOAD_FRAME_BYTES: usize = 128 << 10;

/// Uploads larger than [`LARGE_UPLOAD_BYTES`] wait while abandoned ones keep this many bytes in
/// memory. A connection that hangs keeps its body until the kernel closes it, after 30 seconds.
const MAX_ABANDONED_BYTES: usize = 48 << 20;

/// More than a journal entry or a data object usually has, and less than a full segment.
const LARGE_UPLOAD_BYTES: usize = 5 << 20;

/// Transfers below this size in bytes all take about as long.
const SMALL_TRANSFER_BYTES: usize = 64 << 10;

/// An HTTP client that applies the request policy to another.
#[derive(Debug)]
pub struct RetryingClient {
    client: HttpClient,
    history: Mutex<HashMap<StoreRequestKind, History>>,
    hedge_budget: Semaphore,
    /// The bodies of uploads that have returned or were canceled.
    ended_uploads: Mutex<Vec<Weak<Bytes>>>,
    metrics: StorageMetrics,
}

/// A part of an upload's body. Each frame of the part keeps the `Arc` alive, so a `Weak` shows when
/// the last frame has been dropped.
struct BodyPart(Arc<Bytes>);

impl AsRef<[u8]> for BodyPart {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Adds the parts of a body to [`RetryingClient::ended_uploads`] when it is dropped.
struct UploadGuard<'a> {
    client: &'a RetryingClient,
    parts: Vec<Weak<Bytes>>,
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        let mut ended = self.client.ended_uploads.lock().unwrap_or_else(PoisonError::into_inner);
        ended.retain(|part| part.strong_count() > 0);
        ended.append(&mut self.parts);
    }
}

/// The recent attempts of one kind of request.
#[derive(Debug, Default)]
struct History {
    /// The moving average of the duration, by [`size_class`].
    latency: HashMap<u32, Duration>,
    consecutive_failures: u32,
    /// When the last retry or hedge was admitted.
    repeated_at: Option<Instant>,
}

/// A request, and what its attempts have in common.
struct Request {
    http: HttpRequest,
    kind: StoreRequestKind,
    /// The size of the upload or, once it is known, of the download.
    bytes: AtomicUsize,
}

/// The reason why an attempt failed.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("{}", with_causes(.0))]
    Transport(#[from] HttpError),
    #[error("{0}: {1}")]
    Status(StatusCode, String),
}

impl RetryingClient {
    /// Wraps a client that makes one attempt per request.
    pub fn new(client: HttpClient, metrics: StorageMetrics) -> Self {
        let hedge_budget = Semaphore::new(HEDGE_PERMITS);
        Self {
            client,
            history: Mutex::default(),
            hedge_budget,
            ended_uploads: Mutex::default(),
            metrics,
        }
    }

    fn with_history<T>(&self, request: &Request, access: impl FnOnce(&mut History) -> T) -> T {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        access(history.entry(request.kind).or_default())
    }

    fn abandoned_bytes(&self) -> usize {
        let ended = self.ended_uploads.lock().unwrap_or_else(PoisonError::into_inner);
        ended.iter().filter_map(Weak::upgrade).map(|part| part.len()).sum()
    }

    /// Waits until a put may start, and splits its payload into frames without copying it.
    async fn start_upload(&self, body: &mut HttpRequestBody) -> Result<UploadGuard<'_>, HttpError> {
        let mut guard = UploadGuard { client: self, parts: Vec::new() };
        // A contiguous body is not the payload of a put. It has no `Content-Length` header yet, so
        // it must stay as it is.
        if body.as_bytes().is_some() {
            return Ok(guard);
        }
        while body.content_length() > LARGE_UPLOAD_BYTES
            && self.abandoned_bytes() > MAX_ABANDONED_BYTES
        {
            sleep(HEDGE_CHECK_INTERVAL).await;
        }

        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            let part = Arc::new(frame?.into_data().unwrap_or_default());
            guard.parts.push(Arc::downgrade(&part));
            let data = Bytes::from_owner(BodyPart(part));
            frames.extend(data.chunks(UPLOAD_FRAME_BYTES).map(|frame| data.slice_ref(frame)));
        }
        *body = PutPayload::from_iter(frames).into();
        Ok(guard)
    }

    async fn send_with_retries(&self, request: &Request) -> Result<HttpResponse, AttemptError> {
        let mut deadline = None;
        let mut backoff = MIN_BACKOFF;
        loop {
            let error = match self.send_with_hedges(request).await {
                Err(error) if error.is_transient() => error,
                result => return result,
            };

            let kind = request.kind;
            let url = request.url();
            if error.is_throttling() {
                warn!(?kind, url, %error, "object storage is throttling requests; backing off");
            } else if deadline.is_some() {
                warn!(?kind, url, %error, "object storage request failed repeatedly; retrying");
            } else {
                // Healthy servers close pooled connections.
                debug!(?kind, url, %error, "object storage request failed; retrying");
            }

            let deadline = *deadline.get_or_insert(Instant::now() + RETRY_WINDOW);
            loop {
                let jitter = 0.5 + fastrand::f64() / 2.0;
                sleep(backoff.mul_f64(jitter)).await;
                backoff = (2 * backoff).min(MAX_BACKOFF);
                if Instant::now() >= deadline {
                    return Err(error);
                }
                if self.with_history(request, History::admit_repeat) {
                    break;
                }
            }
        }
    }

    /// Sends a request, and sends it again while the first attempt is overdue. Returns the first
    /// response, or the last error. The first attempt continues, so a slow transfer is not
    /// restarted.
    async fn send_with_hedges(&self, request: &Request) -> Result<HttpResponse, AttemptError> {
        let started_at = Instant::now();
        let attempt = |permit: Option<_>| async move {
            // A hedge that hangs must make way for another hedge. Its upload may take as long as
            // the request has taken so far, so each hedge gets about twice the time of the last.
            let is_hedge = permit.is_some();
            let max_upload_time = if is_hedge { started_at.elapsed() } else { Duration::MAX };
            (is_hedge, self.attempt(request, max_upload_time, permit).await)
        };

        let mut attempts = FuturesUnordered::from_iter([attempt(None)]);
        let mut sent_at = started_at;
        let mut may_hedge = !request.is_assembly();
        loop {
            match timeout(HEDGE_CHECK_INTERVAL, attempts.next()).await {
                // Once the first attempt has failed, only the running hedges are awaited.
                Ok(Some((is_hedge, Err(_)))) if !attempts.is_empty() => may_hedge &= is_hedge,
                Ok(Some((_, result))) => return result,
                _ if may_hedge && attempts.len() <= MAX_HEDGES => {
                    let Some(permit) = self.admit_hedge(request, sent_at) else { continue };
                    if sent_at > started_at {
                        let kind = request.kind;
                        let url = request.url();
                        warn!(?kind, url, "waiting for object storage, which is slow to respond");
                    }
                    self.metrics.record_store_hedge(request.kind);
                    attempts.push(attempt(Some(permit)));
                    sent_at = Instant::now();
                }
                _ => {}
            }
        }
    }

    fn admit_hedge(&self, request: &Request, sent_at: Instant) -> Option<SemaphorePermit<'_>> {
        let bytes = request.bytes.load(Ordering::Relaxed);
        let permits = u32::try_from(1 + bytes / BYTES_PER_HEDGE_PERMIT).unwrap_or(u32::MAX);
        self.with_history(request, |history| {
            if sent_at.elapsed() < history.hedge_delay(bytes) {
                return None;
            }
            let permit = self.hedge_budget.try_acquire_many(permits.min(MAX_PERMITS_PER_HEDGE));
            permit.ok().filter(|_| history.admit_repeat())
        })
    }

    /// Sends a request once, and records the outcome.
    async fn attempt(
        &self,
        request: &Request,
        max_upload_time: Duration,
        _hedge_permit: Option<SemaphorePermit<'_>>,
    ) -> Result<HttpResponse, AttemptError> {
        self.metrics.record_store_request(request.kind, request.http.body().content_length());
        let sent_at = Instant::now();
        let result = self.send(request, max_upload_time).await;
        self.metrics.record_store_latency(request.kind, sent_at.elapsed());
        if let Err(error) = &result {
            self.metrics.record_store_failure(request.kind);
            if error.is_throttling() {
                self.metrics.record_store_throttling(request.kind);
            }
        }
        self.with_history(request, |history| match &result {
            Ok(_) => {
                history.record_success(request.bytes.load(Ordering::Relaxed), sent_at.elapsed());
            }
            Err(_) => history.consecutive_failures = history.consecutive_failures.saturating_add(1),
        });
        result
    }

    async fn send(
        &self,
        request: &Request,
        max_upload_time: Duration,
    ) -> Result<HttpResponse, AttemptError> {
        let stall_timeout = if request.is_assembly() { ASSEMBLY_TIMEOUT } else { STALL_TIMEOUT };
        let upload_time = transfer_time(request.http.body().content_length(), MIN_BYTES_PER_SECOND);
        let response = self.client.execute(request.http.clone());
        let limit = stall_timeout + upload_time.min(max_upload_time);
        let (head, body) = within(limit, response).await?.into_parts();

        let size = body.size_hint().lower();
        let body = watch_body(body, stall_timeout, request.kind, self.metrics.clone());
        if is_failure(head.status) {
            let text = body.bytes().await.unwrap_or_default();
            return Err(AttemptError::Status(head.status, String::from_utf8_lossy(&text).into()));
        }
        if size > MAX_BUFFERED_BYTES {
            return Ok(HttpResponse::from_parts(head, body));
        }

        request.bytes.fetch_max(usize::try_from(size).unwrap_or(usize::MAX), Ordering::Relaxed);
        let bytes = body.collect().await?.to_bytes();
        let needs_code = request.http.method() == Method::GET || !bytes.is_empty();
        if head.status == StatusCode::NOT_FOUND && needs_code {
            // A proxy without a backend also responds with 404, but without the provider's error
            // code. Taking that for a missing object would stop the broker.
            let text = String::from_utf8_lossy(&bytes);
            if !["<Code>", "NoSuchKey"].iter().any(|code| text.contains(code)) {
                return Err(AttemptError::Status(head.status, text.into()));
            }
        }
        Ok(HttpResponse::from_parts(head, bytes.into()))
    }
}

#[async_trait]
impl HttpService for RetryingClient {
    async fn call(&self, mut http: HttpRequest) -> Result<HttpResponse, HttpError> {
        let _upload = self.start_upload(http.body_mut()).await?;
        let kind = request_kind(&http);
        let bytes = http.body().content_length().into();
        let request = Request { http, kind, bytes };
        let error = match self.send_with_retries(&request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        warn!(?kind, url = request.url(), %error, "object storage request failed");
        match error {
            // The provider's client gives these a type, such as `PermissionDenied`.
            AttemptError::Status(status, text) if !is_transient(status, &text) => {
                let mut response = HttpResponse::new(text.into());
                *response.status_mut() = status;
                Ok(response)
            }
            // The provider's client does not retry this kind.
            error => Err(HttpError::new(HttpErrorKind::Unknown, error)),
        }
    }
}

impl History {
    fn record_success(&mut self, bytes: usize, elapsed: Duration) {
        self.consecutive_failures = 0;
        let mean = self.latency.entry(size_class(bytes)).or_insert(elapsed);
        // An exponential moving average, in which the newest duration counts a quarter.
        *mean = (3 * *mean + elapsed) / 4;
    }

    fn hedge_delay(&self, bytes: usize) -> Duration {
        let delay = match self.latency.get(&size_class(bytes)) {
            Some(mean) => HEDGE_LATENCY_FACTOR * *mean,
            None => MIN_HEDGE_DELAY + transfer_time(bytes, INITIAL_BYTES_PER_SECOND),
        };
        delay.clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY + transfer_time(bytes, MIN_BYTES_PER_SECOND))
    }

    /// Returns whether a retry or hedge may be sent now.
    fn admit_repeat(&mut self) -> bool {
        let is_admitted = self.consecutive_failures < OUTAGE_FAILURES
            || self.repeated_at.is_none_or(|at| at.elapsed() >= MAX_BACKOFF);
        if is_admitted {
            self.repeated_at = Some(Instant::now());
        }
        is_admitted
    }
}

impl Request {
    /// Returns the URL without its query, which may hold credentials.
    fn url(&self) -> String {
        let uri = self.http.uri();
        let port = uri.port().map(|port| format!(":{port}")).unwrap_or_default();
        format!("{}{port}{}", uri.host().unwrap_or_default(), uri.path())
    }

    /// Returns whether this copies an object or completes a multipart upload. Its size does not
    /// predict its duration, so it is not hedged.
    fn is_assembly(&self) -> bool {
        (self.http.method() == Method::POST && has_parameter(&self.http, "uploadId="))
            || self.http.headers().keys().any(|name| name.as_str().ends_with("-copy-source"))
    }
}

impl AttemptError {
    fn is_transient(&self) -> bool {
        match self {
            // An `http://` endpoint that is not allowed, for example.
            Self::Transport(error) => !error
                .source()
                .and_then(|source| source.downcast_ref())
                .is_some_and(reqwest::Error::is_builder),
            Self::Status(status, text) => is_transient(*status, text),
        }
    }

    fn is_throttling(&self) -> bool {
        matches!(
            self,
            Self::Status(StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE, _)
        )
    }
}

/// Returns whether a status is an error, other than an absent object or range, or a lost race.
fn is_failure(status: StatusCode) -> bool {
    let is_absent = matches!(status, StatusCode::NOT_FOUND | StatusCode::RANGE_NOT_SATISFIABLE);
    let is_lost_race = matches!(status, StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED);
    status >= StatusCode::BAD_REQUEST && !is_absent && !is_lost_race
}

/// Returns whether an attempt that failed with this status and body is worth a retry.
fn is_transient(status: StatusCode, text: &str) -> bool {
    match status {
        StatusCode::BAD_REQUEST => text.contains("<Code>RequestTimeout</Code>"), // S3's 408.
        StatusCode::NOT_IMPLEMENTED => false,
        // A 404 fails an attempt only if it seems to come from a proxy.
        StatusCode::NOT_FOUND | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
        _ => status >= StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn request_kind(http: &HttpRequest) -> StoreRequestKind {
    let has_any = |parameters: [&str; 2]| parameters.iter().any(|name| has_parameter(http, name));
    match *http.method() {
        Method::GET if has_any(["list-type=", "comp=list"]) => StoreRequestKind::List,
        Method::GET | Method::HEAD => StoreRequestKind::Get,
        Method::POST if has_any(["delete", "comp=batch"]) => StoreRequestKind::Delete,
        Method::DELETE => StoreRequestKind::Delete,
        _ => StoreRequestKind::Put,
    }
}

fn has_parameter(http: &HttpRequest, prefix: &str) -> bool {
    http.uri().query().unwrap_or_default().split('&').any(|pair| pair.starts_with(prefix))
}

/// Groups sizes that differ by less than a factor of two. All small transfers are in class 0.
fn size_class(bytes: usize) -> u32 {
    (bytes / SMALL_TRANSFER_BYTES).checked_ilog2().map_or(0, |doublings| doublings + 1)
}

fn transfer_time(bytes: usize, bytes_per_second: u64) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / bytes_per_second)
}

async fn within<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    timeout(limit, future).await.unwrap_or_else(|_| {
        let error = io::Error::other(format!("no response for {} s", limit.as_secs()));
        Err(HttpError::new(HttpErrorKind::Timeout, error))
    })
}

/// Counts the bytes of a response body, and fails it if it stalls.
fn watch_body(
    body: HttpResponseBody,
    stall_timeout: Duration,
    kind: StoreRequestKind,
    metrics: StorageMetrics,
) -> HttpResponseBody {
    let frames = stream::try_unfold((body, metrics), move |(mut body, metrics)| async move {
        let frame = within(stall_timeout, async { body.frame().await.transpose() }).await?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        metrics.record_store_bytes(kind, data.map_or(0, Bytes::len));
        Ok::<_, HttpError>(frame.map(|frame| (frame, (body, metrics))))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// Formats an error's causes. Only the innermost says more than "error sending request".
fn with_causes(error: &HttpError) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn abandoned_upload_is_not_completed_and_delays_the_next_until_its_memory_is_free() {
        const UPLOAD_BYTES: usize = 64 << 20;
        Arc::unwrap_or_clone(straum_protocol::tls::provider()).install_default().ok();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let client = RetryingClient::new(HttpClient::new(http), StorageMetrics::default());
        let request = hyper::Request::put(format!("http://{}/", listener.local_addr().unwrap()));
        let request = request.body(PutPayload::from(vec![0; UPLOAD_BYTES]).into()).unwrap();
        let receive_first_bytes = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut [0; 1_000]).await.unwrap();
            socket
        };
        let mut socket = tokio::select! {
            result = client.call(request) => panic!("{:?}", result.err()),
            socket = receive_first_bytes => socket,
        };

        let large = || PutPayload::from(vec![0; LARGE_UPLOAD_BYTES + 1]).into();
        assert!(client.start_upload(&mut large()).now_or_never().is_none());
        let received_bytes = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.unwrap();

        assert!(received_bytes < UPLOAD_BYTES as u64 / 2, "{received_bytes}");
        client.start_upload(&mut large()).await.unwrap();
    }
}
