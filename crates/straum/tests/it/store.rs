//! The object store below a shared journal: entries take the places of older ones, and a probe detects a store that ignores
//! conditions.

use std::sync::Arc;
use std::time::Duration;

use crate::faulty_store::FaultyStore;
use object_store::path::Path;
use straum::metrics::Metrics;
use straum::storage::Store;
use straum::storage::backend::{Backend, EntryLookup, MAX_ENTRIES};
use straum::storage::probe::ProbeError;
use straum_engine::shared::{Objects, PutAnswer, StorePlace};
use tempfile::TempDir;
use tokio::runtime::{Handle, Runtime};

fn probe(creates_again: bool, replaces_others: bool) -> Result<(), ProbeError> {
    let runtime = Runtime::new().unwrap();
    let inner = FaultyStore { creates_again, replaces_others, ..FaultyStore::default() };
    let handle = runtime.handle().clone();
    let store = Store::new(Arc::new(inner), Path::default(), None, handle, Metrics::default());
    runtime.block_on(store.probe())
}

#[test]
fn a_store_whose_conditions_mean_nothing_is_found_out() {
    assert_eq!(probe(false, false), Ok(()));
    assert_eq!(probe(true, false), Err(ProbeError::Winners(32)));
    assert_eq!(probe(false, true), Err(ProbeError::Winners(32)));
}

async fn put(store: &Store, position: u64, entry: &str) -> PutAnswer {
    store.put(StorePlace::Entry(position), entry.as_bytes().into()).await
}

async fn entry(store: &Store, position: u64) -> Option<String> {
    match store.get(position).await {
        EntryLookup::Found(entry) => Some(String::from_utf8(entry.to_vec()).unwrap()),
        _ => None,
    }
}

/// A broker is halted before it can put entry 0, and goes on when others are a lap ahead.
async fn a_lap(url: &str) {
    let open = || Store::open(url, Handle::current(), Metrics::default()).unwrap();
    let store = open();
    assert_eq!(store.probe().await, Ok(()), "{url}");
    assert!(matches!(store.get(0).await, EntryLookup::Absent));
    assert_eq!(put(&store, 0, "first").await, PutAnswer::Created);
    assert_eq!(put(&store, 0, "halted").await, PutAnswer::Taken);
    // Another broker has not seen the entry whose place it takes.
    let other = if url.starts_with("memory") { store } else { open() };
    assert!(matches!(other.get(MAX_ENTRIES).await, EntryLookup::Absent));
    assert_eq!(put(&other, MAX_ENTRIES, "a lap later").await, PutAnswer::Created);
    assert_eq!(put(&other, 0, "halted").await, PutAnswer::Taken);
    assert_eq!(put(&other, MAX_ENTRIES, "too late").await, PutAnswer::Taken);
    assert!(matches!(other.get(0).await, EntryLookup::Gone));
    assert_eq!(entry(&other, MAX_ENTRIES).await.unwrap(), "a lap later");
}

#[test]
fn an_entry_takes_the_place_of_the_one_a_lap_before_and_of_no_other() {
    let folder = TempDir::new().unwrap();
    let runtime = Runtime::new().unwrap();
    runtime.block_on(a_lap("memory:///"));
    runtime.block_on(a_lap(&format!("file://{}", folder.path().display())));
}

/// Else a broker whose clock is ahead would remove what others have just written, and take them for dead.
#[test]
fn an_object_is_as_old_as_the_store_says_whatever_the_clock_is_here() {
    const HOUR: Duration = Duration::from_hours(1);
    let runtime = Runtime::new().unwrap();
    let inner = FaultyStore { behind: 2 * HOUR, ..FaultyStore::default() };
    let handle = runtime.handle().clone();
    let store = Store::new(Arc::new(inner), Path::default(), None, handle, Metrics::default());
    let place = StorePlace::Data { instance: 1, number: 1 };
    runtime.block_on(async {
        assert_eq!(store.put(place, [7].into()).await, PutAnswer::Created);
        assert_eq!(store.older_than(HOUR).await.unwrap(), []);
        assert_eq!(store.older_than(Duration::ZERO).await.unwrap(), [place]);
    });
}

/// Else nobody could be alerted: the broker goes on, and consumers read on.
#[test]
fn monitoring_counts_what_a_store_does_not_take_but_not_what_another_broker_has_put_before() {
    let (runtime, metrics) = (Runtime::new().unwrap(), Metrics::default());
    let full = FaultyStore { is_read_only: true.into(), ..FaultyStore::default() };
    let failures = |inner: FaultyStore| {
        let handle = runtime.handle().clone();
        let store = Store::new(Arc::new(inner), Path::default(), None, handle, metrics.clone());
        for entry in ["first", "second"] {
            runtime.block_on(put(&store, 0, entry));
        }
        let text = metrics.text();
        let count = text.lines().find_map(|it| it.strip_prefix("straum_store_failures_total"));
        count.map(str::to_owned)
    };
    assert_eq!(failures(FaultyStore::default()), None);
    assert_eq!(failures(full).unwrap(), r#"{kind="Put"} 2"#);
}

#[test]
fn whoever_names_no_store_is_told_which_there_are() {
    let runtime = Runtime::new().unwrap();
    for (url, reason) in [
        ("bucket", "no URL"),
        ("file://tmp/store", "file:///FOLDER"),
        ("ftp://bucket/prefix", "s3://BUCKET/PREFIX"),
        ("https://example.org/", "s3://BUCKET/PREFIX"),
    ] {
        let error = Store::open(url, runtime.handle().clone(), Metrics::default()).unwrap_err();
        assert!(error.contains(reason), "{url}: {error}");
    }
}

#[test]
fn what_was_read_is_on_the_cache_s_disk_and_not_asked_for_again_however_much_it_is() {
    const OBJECTS: u64 = 20;
    let place = |number| StorePlace::Data { instance: 1, number };
    let (folder, runtime, metrics) =
        (TempDir::new().unwrap(), Runtime::new().unwrap(), Metrics::default());
    let mut store = Store::open("memory:///", runtime.handle().clone(), metrics.clone()).unwrap();
    store.cache_on_disk(folder.path(), 1 << 30).unwrap();
    for number in 0..OBJECTS {
        let object = vec![u8::try_from(number).unwrap(); 5 << 20].into();
        assert_eq!(runtime.block_on(store.put(place(number), object)), PutAnswer::Created);
    }
    assert_eq!(store.sizes(&[place(0), place(1)]).unwrap(), [5 << 20; 2]);
    let read_all = || {
        for number in 0..OBJECTS {
            let mut is_right = false;
            let byte = u8::try_from(number).unwrap();
            let mut take = |part: &[u8]| is_right = part == vec![byte; (5 << 20) - 1];
            store.read(&[(place(number), 1..5 << 20)], &mut take).unwrap();
            assert!(is_right);
        }
    };
    let asks_for_nothing = |_| {
        let before = metrics.text();
        read_all();
        metrics.text() == before
    };
    assert!((0..100).any(asks_for_nothing)); // What is read goes there while others read on.
    assert!(std::fs::read_dir(folder.path()).unwrap().next().is_none());
}
