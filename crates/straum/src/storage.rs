//! The object storage that a cluster shares: immutable objects, and a ring of the latest journal
//! entries. It never interprets an object.
//!
//! Entry *n* is stored in slot *n* modulo [`MAX_ENTRIES`], and starts with its position in 8 bytes.
//! It can only replace the entry one lap earlier, so a broker that was paused for a lap or more
//! finds its position taken.

pub mod backend;
mod cache;
#[cfg(feature = "cloud")]
mod cloud;
mod disk;
mod folder;
pub mod marked_read;
pub mod probe;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    Error, ObjectMeta, ObjectStore, ObjectStoreExt, ObjectStoreScheme, PutMode, PutPayload,
    UpdateVersion, WriteMultipart,
};
use straum_engine::shared::{Objects, PutAnswer, StorePlace};
use straum_engine::{Position, ReadError};
use tokio::runtime::Handle;
use url::Url;

use crate::metrics::{Metrics, StoreRequest};
use crate::storage::backend::{Backend, EntryLookup, MAX_ENTRIES};
use cache::BlockCache;
use disk::DiskCache;
use folder::ConditionalPutLock;

/// The error message for any other URL.
const KNOWN_URLS: &str = "a store is file:///FOLDER (three slashes), s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX";

#[cfg(not(feature = "cloud"))]
const WITHOUT_CLOUD: &str = "this program was built without cloud stores; \
    `cargo build --release -p straum --features cloud` builds one with them";

/// The part size of a segment's multipart upload, in bytes.
const PART_BYTES: usize = 8 * 1024 * 1024;

/// The number of objects per list request.
const LIST_PAGE: usize = 1_000;

/// The maximum number of concurrent requests for object sizes.
const SIZES_AT_ONCE: usize = 32;

/// A bucket, or a prefix in one.
pub struct Store {
    inner: Arc<dyn ObjectStore>,
    /// The prefix of all object keys.
    base: Path,
    /// The lock of a local directory, which has no conditional puts.
    lock: Option<ConditionalPutLock>,
    cache: BlockCache,
    /// The known versions of entries, by position modulo [`MAX_ENTRIES`].
    versions: Mutex<BTreeMap<u64, (Position, UpdateVersion)>>,
    runtime: Handle,
    metrics: Metrics,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.inner, self.base)
    }
}

fn version_of(meta: &ObjectMeta) -> UpdateVersion {
    UpdateVersion { e_tag: meta.e_tag.clone(), version: meta.version.clone() }
}

/// An object's last-modified time, in milliseconds since 1970.
fn written_ms(meta: &ObjectMeta) -> u64 {
    u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0)
}

impl Store {
    /// Opens a URL: `s3://`, `gs://` or `az://` with a bucket and a prefix, `file://` with a
    /// directory, or `memory://`. The endpoint and credentials come from each cloud's standard
    /// environment variables. Requests run on `runtime`.
    ///
    /// # Errors
    /// A message that says what is wrong with the URL or the environment.
    pub fn open(url: &str, runtime: Handle, metrics: Metrics) -> Result<Self, String> {
        let parsed = Url::parse(url).map_err(|error| format!("it is no URL: {error}"))?;
        let (scheme, mut base) = ObjectStoreScheme::parse(&parsed).map_err(|_| KNOWN_URLS)?;
        let mut lock = None;
        let inner: object_store::Result<Arc<dyn ObjectStore>> = match scheme {
            ObjectStoreScheme::Local => {
                let folder = parsed.to_file_path().map_err(|()| "it names no folder")?;
                std::fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
                lock = Some(ConditionalPutLock::of(&folder));
                base = Path::default(); // The directory is the root.
                LocalFileSystem::new_with_prefix(&folder)
                    .map(|store| Arc::new(store.with_fsync(true)) as _)
            }
            ObjectStoreScheme::Memory => Ok(Arc::new(InMemory::new())),
            ObjectStoreScheme::Http => {
                return Err(KNOWN_URLS.into());
            }
            #[cfg(feature = "cloud")]
            provider => cloud::open(&provider, url),
            #[cfg(not(feature = "cloud"))]
            _ => return Err(WITHOUT_CLOUD.into()),
        };
        let store = inner.map(|inner| Self::new(inner, base, lock, runtime, metrics));
        store.map_err(|error| error.to_string())
    }

    /// The objects whose keys start with `base`.
    pub fn new(
        inner: Arc<dyn ObjectStore>,
        base: Path,
        lock: Option<ConditionalPutLock>,
        runtime: Handle,
        metrics: Metrics,
    ) -> Self {
        let (cache, versions) = (BlockCache::new(metrics.clone()), Mutex::default());
        Self { inner, base, lock, cache, versions, runtime, metrics }
    }

    /// Also caches up to `bytes` bytes in a local directory, until the process exits.
    ///
    /// # Errors
    /// File system errors.
    pub fn cache_on_disk(&mut self, folder: &std::path::Path, bytes: u64) -> io::Result<()> {
        self.cache.disk = Some(Arc::new(DiskCache::new(folder, bytes)?));
        Ok(())
    }

    fn path(&self, place: StorePlace) -> Path {
        let name = match place {
            StorePlace::Entry(position) => StorePlace::Entry(position % MAX_ENTRIES).name(),
            place => place.name(),
        };
        self.named(&name)
    }

    fn named(&self, name: &str) -> Path {
        name.split('/').fold(self.base.clone(), Path::join)
    }

    /// Creates an object unless it exists.
    pub async fn put(&self, place: StorePlace, bytes: Arc<[u8]>) -> PutAnswer {
        let bytes = Bytes::from_owner(bytes);
        let StorePlace::Entry(position) = place else {
            let answer =
                self.create(&self.path(place), bytes.clone().into(), PutMode::Create).await;
            if answer.is_ok() {
                self.cache.insert(place, &bytes);
            }
            return self.answer(place, answer).await;
        };
        let mode = match self.put_condition(position).await {
            Ok(mode) => mode,
            Err(answer) => return answer,
        };
        let position_first = Bytes::copy_from_slice(&position.to_le_bytes());
        let payload = PutPayload::from_iter([position_first, bytes]);
        let answer = self.create(&self.path(place), payload, mode).await;
        if let Ok(version) = &answer {
            self.note_version(position, version.clone());
        }
        self.answer(place, answer).await
    }

    async fn create(
        &self,
        path: &Path,
        payload: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<UpdateVersion> {
        self.metrics.store_request(StoreRequest::Put, payload.content_length());
        let put = match (&self.lock, mode) {
            (Some(lock), PutMode::Update(version)) => {
                lock.replace(&self.inner, path, payload, version, &self.runtime).await
            }
            (_, mode) => self.inner.put_opts(path, payload, mode.into()).await,
        };
        let put = put.map(Into::into);
        if !matches!(put, Ok(_) | Err(Error::AlreadyExists { .. } | Error::Precondition { .. })) {
            self.metrics.store_failed(StoreRequest::Put);
        }
        put
    }

    async fn answer(
        &self,
        place: StorePlace,
        put: object_store::Result<UpdateVersion>,
    ) -> PutAnswer {
        match put {
            Ok(_) => PutAnswer::Created,
            // S3 also reports this during a concurrent put, which may yet fail.
            Err(Error::AlreadyExists { .. })
                if self.inner.head(&self.path(place)).await.is_err() =>
            {
                PutAnswer::Unknown
            }
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => PutAnswer::Taken,
            Err(error) => {
                let name = place.name();
                tracing::warn!("{name} cannot be written to {self:?}, so producers wait: {error}");
                PutAnswer::Unknown
            }
        }
    }

    /// The condition for the put of an entry: it replaces the entry one lap before.
    async fn put_condition(&self, position: Position) -> Result<PutMode, PutAnswer> {
        let Some(before) = position.checked_sub(MAX_ENTRIES) else { return Ok(PutMode::Create) };
        if let Some(mode) = self.known_version(before) {
            return Ok(mode);
        }
        match self.get(before).await {
            EntryLookup::Found(_) => self.known_version(before).ok_or(PutAnswer::Unknown),
            EntryLookup::Gone => Err(PutAnswer::Taken),
            EntryLookup::Absent | EntryLookup::Unknown => Err(PutAnswer::Unknown),
        }
    }

    fn known_version(&self, position: Position) -> Option<PutMode> {
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        let (there, version) = versions.get(&(position % MAX_ENTRIES))?;
        (*there == position).then(|| PutMode::Update(version.clone()))
    }

    fn note_version(&self, position: Position, version: UpdateVersion) {
        let mut versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        versions.insert(position % MAX_ENTRIES, (position, version));
    }

    /// The entry at a position.
    pub async fn get(&self, position: Position) -> EntryLookup {
        let found = match self.inner.get(&self.path(StorePlace::Entry(position))).await {
            Ok(found) => found,
            Err(Error::NotFound { .. }) => {
                self.metrics.store_request(StoreRequest::Get, 0);
                return EntryLookup::Absent;
            }
            Err(error) => {
                self.metrics.store_failed(StoreRequest::Get);
                tracing::warn!("entry {position} cannot be read from {self:?}: {error}");
                return EntryLookup::Unknown;
            }
        };
        let version = version_of(&found.meta);
        let Ok(mut value) = found.bytes().await else {
            self.metrics.store_failed(StoreRequest::Get);
            return EntryLookup::Unknown;
        };
        self.metrics.store_request(StoreRequest::Get, value.len());
        let Some(there) = value.first_chunk().map(|there| u64::from_le_bytes(*there)) else {
            tracing::error!("what {self:?} holds in the place of entry {position} is none");
            return EntryLookup::Unknown;
        };
        self.note_version(there, version);
        match there.cmp(&position) {
            std::cmp::Ordering::Less => EntryLookup::Absent,
            std::cmp::Ordering::Equal => EntryLookup::Found(value.split_off(8)),
            std::cmp::Ordering::Greater => EntryLookup::Gone,
        }
    }

    /// Lists the wanted objects of a kind, with their sizes in bytes.
    async fn list(
        &self,
        kind: &str,
        is_wanted: impl Fn(&ObjectMeta) -> bool,
    ) -> object_store::Result<Vec<(StorePlace, u64)>> {
        let folder = self.named(kind);
        let mut all = self.inner.list(Some(&folder));
        let (mut wanted, mut count) = (Vec::new(), 0);
        let failed = |_: &Error| self.metrics.store_failed(StoreRequest::List);
        while let Some(meta) = all.try_next().await.inspect_err(failed)? {
            if count % LIST_PAGE == 0 {
                self.metrics.store_request(StoreRequest::List, 0);
            }
            count += 1;
            let Some(rest) = meta.location.prefix_match(&folder) else { continue };
            let rest: Vec<_> = rest.map(|part| part.as_ref().to_owned()).collect();
            let place = StorePlace::of_name(&format!("{kind}/{}", rest.join("/")));
            wanted.extend(place.filter(|_| is_wanted(&meta)).map(|place| (place, meta.size)));
        }
        Ok(wanted)
    }

    /// The object storage's clock, in milliseconds since 1970: the timestamp of an object written
    /// now. A broker whose own clock is ahead would mistake new objects for old.
    ///
    /// # Errors
    /// Object storage errors.
    pub async fn time_ms(&self) -> object_store::Result<u64> {
        let path = self.named("clock");
        self.create(&path, PutPayload::default(), PutMode::Overwrite).await?;
        self.metrics.store_request(StoreRequest::Get, 0);
        let failed = |_: &Error| self.metrics.store_failed(StoreRequest::Get);
        self.inner.head(&path).await.map(|meta| written_ms(&meta)).inspect_err(failed)
    }

    async fn part(&self, place: StorePlace, range: Range<u64>) -> io::Result<Bytes> {
        let path = self.path(place);
        self.cache.read(&self.inner, place, &path, range).await
    }
}

impl Backend for Store {
    fn put(&self, place: StorePlace, bytes: Arc<[u8]>) -> BoxFuture<'_, PutAnswer> {
        Box::pin(self.put(place, bytes))
    }

    fn get(&self, position: Position) -> BoxFuture<'_, EntryLookup> {
        Box::pin(self.get(position))
    }

    fn segments(&self) -> BoxFuture<'_, Result<Vec<(StorePlace, u64)>, String>> {
        Box::pin(async { self.list("segment", |_| true).await.map_err(|error| error.to_string()) })
    }

    fn older_than(&self, age: Duration) -> BoxFuture<'_, Result<Vec<StorePlace>, String>> {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Box::pin(async move {
            let now_ms = self.time_ms().await.map_err(|error| error.to_string())?;
            let is_old = |meta: &ObjectMeta| now_ms.saturating_sub(written_ms(meta)) >= age_ms;
            let mut old = Vec::new();
            for kind in ["data", "segment"] {
                let found = self.list(kind, is_old).await.map_err(|error| error.to_string())?;
                old.extend(found.into_iter().map(|(place, _)| place));
            }
            Ok(old)
        })
    }

    fn remove(&self, places: Vec<StorePlace>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for place in places {
                self.metrics.store_request(StoreRequest::Delete, 0);
                match self.inner.delete(&self.path(place)).await {
                    Ok(()) | Err(Error::NotFound { .. }) => {}
                    Err(error) => {
                        self.metrics.store_failed(StoreRequest::Delete);
                        tracing::warn!("{} stays in {self:?}: {error}", place.name());
                    }
                }
            }
        })
    }
}

impl Objects for Store {
    fn read(
        &self,
        parts: &[(StorePlace, Range<u64>)],
        take: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let parts = parts.iter().map(|(place, range)| self.part(*place, range.clone()));
        let parts = self.runtime.block_on(try_join_all(parts))?;
        for part in parts {
            take(&part);
        }
        Ok(())
    }

    fn sizes(&self, places: &[StorePlace]) -> io::Result<Vec<u64>> {
        let size = |place| async move {
            self.metrics.store_request(StoreRequest::Get, 0);
            let found = self.inner.head(&self.path(place)).await;
            Ok(found.inspect_err(|_| self.metrics.store_failed(StoreRequest::Get))?.size)
        };
        let sizes = stream::iter(places).map(|place| size(*place)).buffered(SIZES_AT_ONCE);
        self.runtime.block_on(sizes.try_collect())
    }

    fn create(
        &self,
        place: StorePlace,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        let failed = |error: Error| {
            self.metrics.store_failed(StoreRequest::Put);
            ReadError::Io { file: place.name(), error: error.into() }
        };
        let (path, _in_runtime) = (self.path(place), self.runtime.enter());
        let upload = self.runtime.block_on(self.inner.put_multipart(&path)).map_err(failed)?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        let mut bytes = 0;
        let mut put_all = || {
            while let Some(part) = next()? {
                bytes += part.len();
                upload.put(part.into());
                self.runtime.block_on(upload.wait_for_capacity(1)).map_err(failed)?;
            }
            Ok(())
        };
        if let Err(error) = put_all() {
            self.runtime.block_on(upload.abort()).ok(); // On failure, the parts are left to expire.
            return Err(error);
        }
        // The requests that start and complete the upload cost as much as a part.
        (0..=bytes / PART_BYTES + 1).for_each(|_| self.metrics.store_request(StoreRequest::Put, 0));
        self.metrics.store_request(StoreRequest::Put, bytes);
        self.runtime.block_on(upload.finish()).map(|_| ()).map_err(failed)
    }
}
