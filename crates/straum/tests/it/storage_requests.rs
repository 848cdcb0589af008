//! Deadlines, retries, hedging and metrics of object storage requests. The real S3 client talks to
//! a fake server, in virtual time.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::{Method, Response};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt};
use straum_broker::metrics::Metrics;
use straum_engine::replica::{BlockingObjectStore, ObjectLocation};
use straum_storage::Store;
use straum_storage::bucket::AdminBucket;
use straum_storage::cluster_storage::ClusterStorage;
use straum_storage::probe::ProbeError;
use straum_storage::requests::RetryingClient;
use straum_storage::ring::Ring;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::broker_process::{Exit, run_to_exit, serve_command};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The connection is reset before the request takes effect.
    Reset,
    /// The connection is reset after the request has taken effect.
    LostResponse,
    /// A proxy responds in the place of the storage, with this body.
    ProxyNotFound(&'static str),
    ResetBody,
    Delay(Duration),
    /// The response body arrives one byte at a time, at this interval.
    SlowBody(Duration),
    Status(u16, &'static str),
}

const HANG: Duration = Duration::from_hours(1);
const SLOW_DOWN: Fault = Fault::Status(503, "SlowDown");

#[derive(Clone)]
struct FakeS3 {
    /// Chooses the fault for a request, given the number of earlier requests.
    fault: Arc<dyn Fn(usize) -> Option<Fault> + Send + Sync>,
    ignores_conditions: bool,
    requests: Arc<AtomicUsize>,
    objects: Arc<Mutex<HashMap<String, Bytes>>>,
    metrics: Metrics,
}

impl std::fmt::Debug for FakeS3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FakeS3")
    }
}

impl FakeS3 {
    fn new(fault: impl Fn(usize) -> Option<Fault> + Send + Sync + 'static) -> Self {
        let (requests, objects, metrics) = Default::default();
        Self { fault: Arc::new(fault), ignores_conditions: false, requests, objects, metrics }
    }

    fn failing_once(at: usize, fault: Fault) -> Self {
        Self::new(move |index| (index == at).then_some(fault))
    }

    fn client(&self) -> AmazonS3 {
        let builder = AmazonS3Builder::new().with_bucket_name("bucket").with_skip_signature(true);
        builder.with_http_connector(self.clone()).build().unwrap()
    }

    /// Makes the requests of a broker's start.
    async fn start(&self) -> Result<(), ProbeError> {
        let client = Arc::new(self.client());
        let store = Store::new(client, "p".into(), None, Handle::current());
        let store = ClusterStorage::in_bucket(store);
        store.list_segments().await?;
        Ring::new(Arc::clone(&store.objects)).check_format().await?;
        store.objects.read_clock_ms().await?;
        store.objects.probe().await
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns the sum of a counter over all kinds of requests.
    fn metric(&self, name: &str) -> usize {
        let text = self.metrics.to_open_metrics();
        let name = format!("straum_store_{name}_total");
        let lines = text.lines().filter(|line| line.starts_with(&name));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    }

    async fn execute(&self, request: HttpRequest) -> (u16, Bytes) {
        let (head, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let mut objects = self.objects.lock().unwrap();
        let stored = objects.get(head.uri.path()).cloned();
        let is_conflict = match (head.headers.get("if-match"), &stored) {
            (Some(expected), Some(stored)) => *expected != e_tag(stored),
            _ => stored.is_some() && head.headers.contains_key("if-none-match"),
        };
        match head.method {
            Method::POST => {
                (200, "<DeleteResult><Deleted><Key>k</Key></Deleted></DeleteResult>".into())
            }
            Method::PUT if is_conflict && !self.ignores_conditions => (412, Bytes::new()),
            Method::PUT => {
                objects.insert(head.uri.path().to_owned(), body.clone());
                (200, body.slice(..body.len().min(8)))
            }
            _ if head.uri.query().is_some() => (200, "<ListBucketResult/>".into()),
            _ => stored.map_or((404, "<Code>NoSuchKey</Code>".into()), |stored| (200, stored)),
        }
    }
}

fn e_tag(object: &[u8]) -> String {
    crc32c::crc32c(object).to_string()
}

fn connection_reset() -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, io::Error::from(io::ErrorKind::ConnectionReset))
}

#[async_trait]
impl HttpService for FakeS3 {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let fault = (self.fault)(self.requests.fetch_add(1, Ordering::Relaxed));
        let (status, bytes) = match fault {
            Some(Fault::ProxyNotFound(body)) => (404, body.into()),
            Some(Fault::Reset) => return Err(connection_reset()),
            Some(Fault::Status(status, code)) => (status, format!("<Code>{code}</Code>").into()),
            _ => self.execute(request).await,
        };
        let response = Response::builder()
            .status(status)
            .header("etag", e_tag(&bytes))
            .header("content-length", bytes.len())
            .header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
        let body = match fault {
            Some(Fault::LostResponse) => return Err(connection_reset()),
            Some(Fault::ResetBody) => {
                HttpResponseBody::new(StreamBody::new(stream::iter([Err(connection_reset())])))
            }
            Some(Fault::SlowBody(interval)) => {
                let frames = stream::iter(bytes).then(move |byte| async move {
                    sleep(interval).await;
                    Ok(Frame::data(Bytes::from(vec![byte])))
                });
                HttpResponseBody::new(StreamBody::new(frames))
            }
            Some(Fault::Delay(delay)) => {
                sleep(delay).await;
                bytes.into()
            }
            _ => bytes.into(),
        };
        Ok(response.body(body).unwrap())
    }
}

impl HttpConnector for FakeS3 {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let server = HttpClient::new(self.clone());
        Ok(HttpClient::new(RetryingClient::new(server, self.metrics.storage().clone())))
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn start_survives_a_fault_at_each_request_and_counts_every_attempt() {
    let healthy = FakeS3::new(|_| None);
    healthy.start().await.unwrap();
    assert_eq!(healthy.metric("failures"), 0);
    let resets = [
        Fault::Reset,
        Fault::LostResponse,
        Fault::ResetBody,
        Fault::ProxyNotFound("404 page not found"),
    ];
    for fault in resets.into_iter().chain([Fault::Delay(HANG), SLOW_DOWN]) {
        for at in 0..healthy.requests() {
            let s3 = FakeS3::failing_once(at, fault);
            let started = timeout(2 * SECOND, s3.start()).await;
            assert!(matches!(started, Ok(Ok(()))), "{fault:?} at request {at}: {started:?}");
            assert_eq!([s3.requests(), s3.metric("requests")], [healthy.requests() + 1; 2]);
            let expected = match fault {
                Fault::Delay(_) => [0, 0, 1],
                Fault::Status(..) => [1, 1, 0],
                _ => [1, 0, 0],
            };
            assert_eq!(["failures", "throttled", "hedges"].map(|name| s3.metric(name)), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn not_found_without_an_error_code_is_not_believed() {
    for page in ["", "<p><code>/object</code> was not found", r#"{"code":404}"#] {
        let s3 = FakeS3::failing_once(1, Fault::ProxyNotFound(page));
        let client = s3.client();
        let path = Path::from("object");
        client.put(&path, "contents".into()).await.unwrap();
        client.get(&path).await.unwrap();
    }
}

/// The response to a HEAD request has no body, so nothing shows that a 404 is from a proxy.
#[test]
fn failed_read_does_not_pass_for_a_lost_object_although_head_finds_none() {
    let faults = [Fault::Status(403, "AccessDenied"), Fault::ProxyNotFound("")];
    let s3 = FakeS3::new(move |index| Some(faults[index.min(1)]));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let store = Store::new(Arc::new(s3.client()), "p".into(), None, runtime.handle().clone());
    let bucket = AdminBucket::from(ClusterStorage::in_bucket(store));

    let part = (ObjectLocation::Data { instance: 1, number: 1 }, 0..1);
    let error = bucket.read(&[part], &mut |_| ()).unwrap_err();

    assert!(error.to_string().contains("AccessDenied"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn retries_do_not_hide_ignored_preconditions() {
    let flaky = FakeS3::new(|index| (index % 3 == 0).then_some(Fault::LostResponse));
    let s3 = FakeS3 { ignores_conditions: true, ..flaky };
    assert!(matches!(s3.start().await, Err(ProbeError::WrongWinnerCount(32))));
}

#[tokio::test(start_paused = true)]
async fn start_gives_up_and_names_the_cause() {
    for (fault, cause, seconds) in [
        (Fault::Reset, "connection reset", 12),
        (Fault::Delay(HANG), "no response", 30),
        (SLOW_DOWN, "SlowDown", 12),
        (Fault::Status(400, "ExpiredToken"), "ExpiredToken", 1),
    ] {
        let s3 = FakeS3::new(move |_| Some(fault));
        let error = timeout(seconds * SECOND, s3.start()).await.unwrap().unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_download_is_hedged_and_slow_download_completes() {
    let path = Path::from("object");
    let stalled = FakeS3::failing_once(1, Fault::SlowBody(HANG));
    let slow = FakeS3::new(|index| (index > 0).then_some(Fault::SlowBody(5 * SECOND)));
    for (s3, seconds) in [(stalled, 2), (slow, 101)] {
        let client = s3.client();
        client.put(&path, vec![7; 20].into()).await.unwrap();
        let read = async { client.get(&path).await?.bytes().await };
        assert_eq!(timeout(seconds * SECOND, read).await.unwrap().unwrap(), vec![7; 20]);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_link_is_not_flooded_with_hedges() {
    let s3 = FakeS3::new(|_| Some(Fault::Delay(60 * SECOND)));
    let client = s3.client();
    let path = Path::from("object");
    let object = Bytes::from(vec![0; 4 << 20]);
    for _ in 0..3 {
        let puts = join_all((0..4).map(|_| client.put(&path, object.clone().into()))).await;
        assert!(puts.iter().all(Result::is_ok));
    }
    // The budget allows one hedge at a time in the first round. After that, the latency is known.
    assert_eq!([s3.metric("hedges"), s3.metric("failures")], [3, 2]);
}

#[tokio::test(start_paused = true)]
async fn large_upload_recovers_from_hedges_that_hang_too() {
    for (hanging, seconds) in [(1, 4), (2, 20), (4, 120)] {
        let s3 = FakeS3::new(move |index| (index < hanging).then_some(Fault::Delay(HANG)));
        let client = s3.client();
        let path = Path::from("object");
        let put = client.put(&path, vec![0; 8 << 20].into());
        timeout(seconds * SECOND, put).await.unwrap().unwrap();
    }
}

/// The journal repeats a request about once per second, without cancelling the earlier ones.
#[tokio::test(start_paused = true)]
async fn retries_do_not_multiply_during_an_outage() {
    let outage_end = Instant::now() + 30 * SECOND;
    let s3 = FakeS3::new(move |_| (Instant::now() < outage_end).then_some(SLOW_DOWN));
    let client = s3.client();
    let mut last_put = None;
    for _ in 0..30 {
        let client = client.clone();
        last_put = Some(tokio::spawn(async move { client.put(&"key".into(), "".into()).await }));
        sleep(SECOND).await;
    }
    assert!(s3.requests() <= 70, "{}", s3.requests());
    timeout(3 * SECOND, last_put.unwrap()).await.unwrap().unwrap().unwrap();
}

#[test]
fn aws_profile_is_rejected_with_instructions() {
    let mut command = serve_command();
    command.env_clear().env("AWS_PROFILE", "logs");
    command.args(["--listen=127.0.0.1:0", "--store=s3://bucket/p"]);
    let Exit { code, log } = run_to_exit(&mut command);
    assert!(log.contains("AWS_PROFILE is set") && log.contains("export-credentials"), "{log}");
    assert_eq!(code, Some(2));
}
