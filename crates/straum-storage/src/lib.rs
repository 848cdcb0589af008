//! The storage of a cluster: the latest entries of the cluster journal, and immutable objects (data
//! objects and segments). Each of the two is in a bucket or in PostgreSQL.
//!
//! Start at [`cluster_storage`], which opens both as the operator's URLs say.
//!
//! - Journal entries: [`journal_store`] is the interface. [`ring`] implements it in a bucket, and
//!   [`postgres`] in a table.
//! - Objects: [`Store`], in this file, reads them through `cache` and `disk_cache`. Beneath it is
//!   an [`ObjectStore`]: a client from `cloud`, whose HTTP requests pass through [`requests`]; a
//!   local directory (with `local_lock`) or memory, inside [`counted`]; or tables in [`postgres`].
//! - Checks before use: [`location`] checks what the storage holds, and [`probe`] checks that the
//!   storage gives the guarantees that the journal needs.
//! - [`bucket`] adapts the storage for `straum storage`, and [`metrics`] counts the requests.
//!
//! This crate never interprets an entry or an object, apart from verifying an entry's checksum. It
//! knows nothing of topics, and never decides what is written or which objects are in use. The
//! files of a standalone broker belong to `straum-engine`.

pub mod bucket;
mod cache;
mod cloud;
pub mod cluster_storage;
pub mod counted;
mod disk_cache;
pub mod journal_store;
mod local_lock;
pub mod location;
pub mod metrics;
pub mod postgres;
pub mod probe;
pub mod requests;
pub mod ring;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cache::{BlockCache, BlockId};
use counted::CountedStore;
use disk_cache::DiskCache;
use futures_util::{StreamExt, TryStreamExt, stream};
use local_lock::ConditionalPutLock;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    Error, ObjectMeta, ObjectStore, ObjectStoreExt, ObjectStoreScheme, PutMode, PutPayload,
    UpdateVersion, WriteMultipart,
};
use straum_engine::ReadError;
use straum_engine::files::real::create_dir_durably;
use straum_engine::replica::{BlockingObjectStore, ObjectLocation, PutResponse};
use tokio::runtime::Handle;
use url::Url;

use crate::metrics::StorageMetrics;

/// The part size of a segment's multipart upload, in bytes.
const PART_BYTES: usize = 8 * 1024 * 1024;

/// The parts of a segment that a broker has in flight: one is uploaded while the next is built.
const MAX_CONCURRENT_PARTS: usize = 2;

/// The number of cache blocks that one request prefetches (4 MiB).
const BLOCKS_PER_PREFETCH: u64 = 8;

/// The maximum number of concurrent requests for object sizes.
const MAX_CONCURRENT_HEADS: usize = 32;

/// The reason why a storage URL cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    /// The URL is malformed.
    #[error(
        "invalid URL: {0}; expected postgres://HOST/DATABASE, s3://BUCKET/PREFIX or \
         file:///DIRECTORY"
    )]
    InvalidUrl(#[from] url::ParseError),
    /// The URL does not name a supported kind of storage.
    #[error(
        "unsupported URL; expected postgres://HOST/DATABASE, s3://BUCKET/PREFIX, \
         gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY (three slashes) or memory:"
    )]
    UnsupportedUrl,
    /// The directory of a `file://` URL cannot be created.
    #[error("cannot create the directory: {0}")]
    Directory(#[from] io::Error),
    /// This environment variable selects an AWS profile, and there are no other credentials.
    #[error(
        "{0} is set, but AWS profiles are not supported; {hint}",
        hint = cloud::AWS_CREDENTIALS_HINT
    )]
    AwsProfile(&'static str),
    /// The provider's settings in the environment are invalid.
    #[error(transparent)]
    Client(#[from] Error),
}

/// A client for the objects in a bucket, in a prefix within one, or in a database.
pub struct Store {
    inner: Arc<dyn ObjectStore>,
    /// The prefix of all object keys.
    base: Path,
    /// The lock that emulates conditional puts in a local directory.
    lock: Option<ConditionalPutLock>,
    cache: BlockCache,
    /// If false, no two writers use the same key, and a repeated put overwrites the same bytes.
    uses_conditional_puts: bool,
    runtime: Handle,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.inner, self.base)
    }
}

fn object_version(meta: &ObjectMeta) -> UpdateVersion {
    UpdateVersion { e_tag: meta.e_tag.clone(), version: meta.version.clone() }
}

/// Returns an object's last-modified time, in milliseconds since the Unix epoch.
fn last_modified_ms(meta: &ObjectMeta) -> u64 {
    u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0)
}

impl Store {
    /// Opens a URL: `s3://`, `gs://` or `az://` with a bucket and a prefix, `file://` with a
    /// directory, or `memory:`. The endpoint and credentials come from each cloud's standard
    /// environment variables. Requests run on `runtime`.
    ///
    /// # Errors
    /// Fails if the URL or the environment is invalid.
    pub fn open(
        url: &str,
        runtime: Handle,
        metrics: StorageMetrics,
    ) -> Result<Self, StoreOpenError> {
        let parsed = Url::parse(url)?;
        let (scheme, mut base) =
            ObjectStoreScheme::parse(&parsed).map_err(|_| StoreOpenError::UnsupportedUrl)?;
        let mut lock = None;
        let inner: Arc<dyn ObjectStore> = match scheme {
            ObjectStoreScheme::Local => {
                let dir = parsed.to_file_path().map_err(|()| StoreOpenError::UnsupportedUrl)?;
                if !dir.is_dir() {
                    create_dir_durably(&dir)?;
                }
                lock = Some(ConditionalPutLock::new(&dir));
                base = Path::default(); // The directory is the root.
                let files = LocalFileSystem::new_with_prefix(&dir)?.with_fsync(true);
                Arc::new(CountedStore::new(files, metrics))
            }
            ObjectStoreScheme::Memory => Arc::new(CountedStore::new(InMemory::new(), metrics)),
            ObjectStoreScheme::Http => {
                return Err(StoreOpenError::UnsupportedUrl);
            }
            provider => cloud::open(&provider, url, &metrics)?,
        };
        Ok(Self::new(inner, base, lock, runtime))
    }

    /// Creates a client for the objects whose keys start with `base`.
    pub fn new(
        inner: Arc<dyn ObjectStore>,
        base: Path,
        lock: Option<ConditionalPutLock>,
        runtime: Handle,
    ) -> Self {
        Self {
            inner,
            base,
            lock,
            cache: BlockCache::new(cache::BUCKET_CACHE_BYTES),
            uses_conditional_puts: true,
            runtime,
        }
    }

    /// Limits the in-memory cache to `bytes`.
    pub fn limit_cache(&self, bytes: u64) {
        self.cache.limit_capacity(bytes);
    }

    /// Enables a disk cache of up to `bytes` bytes in a local directory. It lasts until the process
    /// exits.
    ///
    /// # Errors
    /// Fails if the cache file cannot be created.
    pub fn enable_disk_cache(&mut self, dir: &std::path::Path, bytes: u64) -> io::Result<()> {
        self.cache.disk = Some(Arc::new(DiskCache::new(dir, bytes)?));
        Ok(())
    }

    fn object_key(&self, location: ObjectLocation) -> Path {
        self.key_for_name(&location.object_key())
    }

    fn key_for_name(&self, name: &str) -> Path {
        name.split('/').fold(self.base.clone(), Path::join)
    }

    /// Creates a data object or a segment, unless it exists.
    pub async fn put(&self, location: ObjectLocation, bytes: Bytes) -> PutResponse {
        let result = self.put_immutable(location, bytes).await;
        result.unwrap_or_else(|error| {
            tracing::warn!(
                store = ?self,
                path = %location.object_key(),
                %error,
                "object storage write failed; produce requests are delayed"
            );
            PutResponse::Unknown
        })
    }

    async fn put_immutable(
        &self,
        location: ObjectLocation,
        bytes: Bytes,
    ) -> object_store::Result<PutResponse> {
        let path = self.object_key(location);
        let mode = if self.uses_conditional_puts { PutMode::Create } else { PutMode::Overwrite };
        match self.put_object(&path, bytes.clone().into(), mode).await {
            Ok(_) => {
                // With a database (no conditional puts), a new segment is not worth caching:
                // consumers have usually read its records from memory already.
                if self.uses_conditional_puts || matches!(location, ObjectLocation::Data { .. }) {
                    self.cache.insert(location, &bytes);
                }
                Ok(PutResponse::Created)
            }
            // S3 also reports this during a concurrent put, which may yet fail.
            Err(Error::AlreadyExists { .. }) if self.inner.head(&path).await.is_err() => {
                Ok(PutResponse::Unknown)
            }
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {
                Ok(PutResponse::AlreadyExists)
            }
            Err(error) => Err(error),
        }
    }

    async fn put_object(
        &self,
        path: &Path,
        payload: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<UpdateVersion> {
        let put = match (&self.lock, mode) {
            (Some(lock), PutMode::Update(version)) => {
                lock.compare_and_swap(&self.inner, path, payload, version, &self.runtime).await
            }
            (_, mode) => self.inner.put_opts(path, payload, mode.into()).await,
        };
        put.map(Into::into)
    }

    /// Reads a whole object, or returns `None` if it does not exist.
    async fn read_object(&self, path: &Path) -> object_store::Result<Option<Bytes>> {
        match self.inner.get(path).await {
            Err(Error::NotFound { .. }) => Ok(None),
            found => found?.bytes().await.map(Some),
        }
    }

    /// Deletes an object, if it exists.
    async fn delete_object(&self, path: &Path) -> object_store::Result<()> {
        match self.inner.delete(path).await {
            Err(Error::NotFound { .. }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Returns the size of an object in bytes, or `None` if it does not exist.
    async fn size(&self, location: ObjectLocation) -> object_store::Result<Option<u64>> {
        match self.inner.head(&self.object_key(location)).await {
            Err(Error::NotFound { .. }) => Ok(None),
            found => found.map(|meta| Some(meta.size)),
        }
    }

    /// Lists the objects of a kind that satisfy `filter`, with their sizes in bytes.
    async fn list(
        &self,
        kind: &str,
        filter: impl Fn(ObjectLocation, &ObjectMeta) -> bool,
    ) -> object_store::Result<Vec<(ObjectLocation, u64)>> {
        let prefix = self.key_for_name(kind);
        let mut listing = self.inner.list(Some(&prefix));
        let mut selected = Vec::new();
        while let Some(meta) = listing.try_next().await? {
            let Some(rest) = meta.location.prefix_match(&prefix) else { continue };
            let rest: Vec<_> = rest.map(|part| part.as_ref().to_owned()).collect();
            let location = ObjectLocation::from_object_key(&format!("{kind}/{}", rest.join("/")));
            let location = location.filter(|location| filter(*location, &meta));
            selected.extend(location.map(|location| (location, meta.size)));
        }
        Ok(selected)
    }

    /// Returns the object storage's clock, in milliseconds since the Unix epoch, by writing an
    /// object and reading its timestamp. A broker whose own clock is ahead would mistake new
    /// objects for old ones.
    ///
    /// # Errors
    /// Fails if a request to object storage fails.
    pub async fn read_clock_ms(&self) -> object_store::Result<u64> {
        let path = self.key_for_name("clock");
        self.put_object(&path, PutPayload::default(), PutMode::Overwrite).await?;
        self.inner.head(&path).await.map(|meta| last_modified_ms(&meta))
    }

    /// Creates an object from the parts that `next` yields, uploading up to `max_parts` at once.
    fn upload(
        &self,
        location: ObjectLocation,
        max_parts: usize,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        let failed =
            |error: Error| ReadError::Io { file: location.object_key(), error: error.into() };
        let path = self.object_key(location);
        let _in_runtime = self.runtime.enter();
        let upload = self.runtime.block_on(self.inner.put_multipart(&path)).map_err(failed)?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);

        let mut put_all = || {
            while let Some(part) = next()? {
                upload.put(part.into());
                self.runtime.block_on(upload.wait_for_capacity(max_parts)).map_err(failed)?;
            }
            Ok(())
        };
        if let Err(error) = put_all() {
            // If the abort fails, the parts are left to expire.
            self.runtime.block_on(upload.abort()).ok();
            return Err(error);
        }
        self.runtime.block_on(upload.finish()).map(|_| ()).map_err(failed)
    }

    async fn read_range(&self, location: ObjectLocation, range: Range<u64>) -> io::Result<Bytes> {
        let path = self.object_key(location);
        self.cache.read(&self.inner, location, &path, range).await
    }

    /// Returns those of the objects that do not exist.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn find_missing(
        &self,
        locations: Vec<ObjectLocation>,
    ) -> object_store::Result<Vec<ObjectLocation>> {
        let check =
            |location| async move { Ok(self.size(location).await?.is_none().then_some(location)) };
        let checks = stream::iter(locations).map(check).buffered(MAX_CONCURRENT_HEADS);
        checks.try_filter_map(|missing| std::future::ready(Ok(missing))).try_collect().await
    }

    /// Lists the data objects and segments that are older than `age` by the storage's clock.
    /// Omits the objects that are known to be in use, of which there may be millions.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn list_older_than(
        &self,
        age: Duration,
        is_in_use: impl Fn(ObjectLocation) -> bool,
    ) -> object_store::Result<Vec<ObjectLocation>> {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let now_ms = self.read_clock_ms().await?;
        let is_selected = |location, meta: &ObjectMeta| {
            now_ms.saturating_sub(last_modified_ms(meta)) >= age_ms && !is_in_use(location)
        };

        let mut old = Vec::new();
        for kind in ["data", "segment"] {
            let found = self.list(kind, is_selected).await?;
            old.extend(found.into_iter().map(|(location, _)| location));
        }
        Ok(old)
    }

    /// Deletes objects. Errors are only logged, because [`list_older_than`](Self::list_older_than)
    /// finds the objects again.
    pub async fn delete(&self, locations: Vec<ObjectLocation>) {
        for location in locations {
            if let Err(error) = self.delete_object(&self.object_key(location)).await {
                tracing::warn!(
                    store = ?self,
                    path = %location.object_key(),
                    %error,
                    "failed to delete an object"
                );
            }
        }
    }
}

impl BlockingObjectStore for Store {
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        consume: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        // The parts that start in one block are read together, before the block can be evicted.
        let mut results = vec![Bytes::new(); parts.len()];
        let mut blocks = BTreeMap::<_, Vec<_>>::new();
        for ((location, range), result) in parts.iter().zip(&mut results) {
            let block = BlockId { location: *location, index: range.start / cache::BLOCK_BYTES };
            blocks.entry(block).or_default().push((range, result));
        }

        let reads = stream::iter(blocks).map(|(block, parts)| async move {
            // Only the last part is likely to extend into the next block. Reading that part first
            // requests both blocks at once.
            for (range, result) in parts.into_iter().rev() {
                *result = self.read_range(block.location, range.clone()).await?;
            }
            io::Result::Ok(())
        });
        self.runtime.block_on(reads.buffer_unordered(cache::MAX_REQUESTS).try_collect::<()>())?;

        for part in results {
            consume(&part);
        }
        Ok(())
    }

    fn prefetch(&self, location: ObjectLocation, range: Range<u64>) {
        if !self.cache.is_large_enough_to_prefetch() {
            return;
        }
        let end = range.end.div_ceil(cache::BLOCK_BYTES);
        let mut first = range.start / cache::BLOCK_BYTES;
        while first < end && !range.is_empty() {
            let blocks = first..end.min((first + 1).next_multiple_of(BLOCKS_PER_PREFETCH));
            first = blocks.end;
            let cache = self.cache.clone();
            let store = Arc::clone(&self.inner);
            let path = self.object_key(location);
            self.runtime.spawn(async move { cache.load(&store, location, &path, blocks).await });
        }
    }

    fn sizes(&self, locations: &[ObjectLocation]) -> io::Result<Vec<u64>> {
        let size =
            |location| async move { Ok(self.inner.head(&self.object_key(location)).await?.size) };
        let sizes =
            stream::iter(locations).map(|location| size(*location)).buffered(MAX_CONCURRENT_HEADS);
        self.runtime.block_on(sizes.try_collect())
    }

    fn create(
        &self,
        location: ObjectLocation,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        self.upload(location, MAX_CONCURRENT_PARTS, next)
    }
}
