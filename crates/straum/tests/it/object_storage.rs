//! The object storage layer under the shared journal: reuse of entry slots, the conditional write
//! probe, metrics and the disk cache.

use std::sync::Arc;
use std::time::Duration;

use crate::faulty_store::FaultyStore;
use object_store::path::Path;
use straum::metrics::Metrics;
use straum::storage::Store;
use straum::storage::backend::{EntryLookup, RING_ENTRIES, StorageBackend};
use straum::storage::counted::CountedStore;
use straum::storage::probe::ProbeError;
use straum_engine::shared::{BlockingObjectStore, ObjectLocation, PutResponse};
use tempfile::TempDir;
use tokio::runtime::{Handle, Runtime};

fn probe_conditional_writes(
    ignores_if_none_match: bool,
    ignores_if_match: bool,
) -> Result<(), ProbeError> {
    let runtime = Runtime::new().unwrap();
    let inner = FaultyStore { ignores_if_none_match, ignores_if_match, ..FaultyStore::default() };
    let handle = runtime.handle().clone();
    let store = Store::new(Arc::new(inner), Path::default(), None, handle, Metrics::default());
    runtime.block_on(store.probe())
}

#[test]
fn probe_detects_ignored_write_preconditions() {
    probe_conditional_writes(false, false).unwrap();
    assert!(matches!(probe_conditional_writes(true, false), Err(ProbeError::WrongWinnerCount(32))));
    assert!(matches!(probe_conditional_writes(false, true), Err(ProbeError::WrongWinnerCount(32))));
}

async fn put_entry(store: &Store, position: u64, entry: &str) -> PutResponse {
    store.put(ObjectLocation::Entry(position), entry.as_bytes().into()).await
}

async fn get_entry(store: &Store, position: u64) -> Option<String> {
    match store.get(position).await {
        EntryLookup::Found(entry) => Some(String::from_utf8(entry.to_vec()).unwrap()),
        _ => None,
    }
}

/// Simulates a broker that pauses before it writes entry 0 and resumes after the ring of entry
/// slots has wrapped around.
async fn check_wraparound(url: &str) {
    let open = || Store::open(url, Handle::current(), Metrics::default()).unwrap();
    let store = open();
    store.probe().await.unwrap();
    assert!(matches!(store.get(0).await, EntryLookup::Absent));
    assert_eq!(put_entry(&store, 0, "first").await, PutResponse::Created);
    assert_eq!(put_entry(&store, 0, "paused").await, PutResponse::AlreadyExists);
    // The second broker has never read the entry whose slot it reuses.
    let other = if url.starts_with("memory") { store } else { open() };
    assert!(matches!(other.get(RING_ENTRIES).await, EntryLookup::Absent));
    assert_eq!(put_entry(&other, RING_ENTRIES, "a lap later").await, PutResponse::Created);
    assert_eq!(put_entry(&other, 0, "paused").await, PutResponse::AlreadyExists);
    assert_eq!(put_entry(&other, RING_ENTRIES, "too late").await, PutResponse::AlreadyExists);
    assert!(matches!(other.get(0).await, EntryLookup::Overwritten));
    assert_eq!(get_entry(&other, RING_ENTRIES).await.unwrap(), "a lap later");
}

#[test]
fn entry_overwrites_only_its_predecessor_in_same_slot() {
    let dir = TempDir::new().unwrap();
    let runtime = Runtime::new().unwrap();
    runtime.block_on(check_wraparound("memory:///"));
    runtime.block_on(check_wraparound(&format!("file://{}", dir.path().display())));
}

/// Otherwise a broker with a fast clock would delete objects that other brokers have just written,
/// and consider those brokers dead.
#[test]
fn object_age_uses_store_clock_not_local_clock() {
    const HOUR: Duration = Duration::from_hours(1);
    let runtime = Runtime::new().unwrap();
    let inner = FaultyStore { clock_lag: 2 * HOUR, ..FaultyStore::default() };
    let handle = runtime.handle().clone();
    let store = Store::new(Arc::new(inner), Path::default(), None, handle, Metrics::default());
    let location = ObjectLocation::Data { instance: 1, number: 1 };
    runtime.block_on(async {
        assert_eq!(store.put(location, [7].into()).await, PutResponse::Created);
        assert_eq!(store.list_older_than(HOUR).await.unwrap(), []);
        assert_eq!(store.list_older_than(Duration::ZERO).await.unwrap(), [location]);
    });
}

/// Alerts depend on this metric, because the broker stays up and keeps serving reads.
#[test]
fn failure_metric_counts_failed_puts_but_not_conflicts() {
    let (runtime, metrics) = (Runtime::new().unwrap(), Metrics::default());
    let full = FaultyStore { is_read_only: true.into(), ..FaultyStore::default() };
    let failures = |inner: FaultyStore| {
        let handle = runtime.handle().clone();
        let inner = CountedStore::new(inner, metrics.clone());
        let store = Store::new(Arc::new(inner), Path::default(), None, handle, metrics.clone());
        for entry in ["first", "second"] {
            runtime.block_on(put_entry(&store, 0, entry));
        }
        let text = metrics.to_open_metrics();
        let count = text.lines().find_map(|line| line.strip_prefix("straum_store_failures_total"));
        count.map(str::to_owned)
    };
    assert_eq!(failures(FaultyStore::default()), None);
    assert_eq!(failures(full).unwrap(), r#"{kind="Put"} 2"#);
}

#[test]
fn invalid_store_url_error_lists_supported_schemes() {
    let runtime = Runtime::new().unwrap();
    for (url, reason) in [
        ("bucket", "invalid URL"),
        ("file://tmp/store", "file:///DIRECTORY"),
        ("ftp://bucket/prefix", "s3://BUCKET/PREFIX"),
        ("https://example.org/", "s3://BUCKET/PREFIX"),
    ] {
        let error = Store::open(url, runtime.handle().clone(), Metrics::default()).unwrap_err();
        assert!(error.to_string().contains(reason), "{url}: {error}");
    }
}

#[test]
fn disk_cache_serves_repeated_reads_without_requests() {
    const OBJECTS: u64 = 20;
    let location = |number| ObjectLocation::Data { instance: 1, number };
    let (dir, runtime, metrics) =
        (TempDir::new().unwrap(), Runtime::new().unwrap(), Metrics::default());
    let mut store = Store::open("memory:///", runtime.handle().clone(), metrics.clone()).unwrap();
    store.enable_disk_cache(dir.path(), 1 << 30).unwrap();
    for number in 0..OBJECTS {
        let object = vec![u8::try_from(number).unwrap(); 5 << 20].into();
        assert_eq!(runtime.block_on(store.put(location(number), object)), PutResponse::Created);
    }
    assert_eq!(store.sizes(&[location(0), location(1)]).unwrap(), [5 << 20; 2]);
    let read_all = || {
        for number in 0..OBJECTS {
            let mut is_correct = false;
            let byte = u8::try_from(number).unwrap();
            let mut verify = |part: &[u8]| is_correct = part == vec![byte; (5 << 20) - 1];
            store.read(&[(location(number), 1..5 << 20)], &mut verify).unwrap();
            assert!(is_correct);
        }
    };
    let is_fully_cached = |_| {
        let before = metrics.to_open_metrics();
        read_all();
        metrics.to_open_metrics() == before
    };
    assert!((0..100).any(is_fully_cached)); // The cache is filled in the background.
    assert!(std::fs::read_dir(dir.path()).unwrap().next().is_none());
}
