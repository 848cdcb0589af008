//! An in-memory object store that can ignore write preconditions, become unreachable, or skew its
//! clock.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tokio::time::sleep;

/// One broker's view of a bucket that other brokers may share.
#[derive(Debug, Default)]
pub(crate) struct FaultyStore {
    pub(crate) inner: Arc<InMemory>,
    /// Whether a create-only put overwrites an existing object.
    pub(crate) ignores_if_none_match: bool,
    /// Whether a conditional update overwrites an object that another client has changed.
    pub(crate) ignores_if_match: bool,
    /// Whether every put fails.
    pub(crate) is_read_only: AtomicBool,
    /// Whether every put hangs. Each holds a clone of `hanging_puts` meanwhile.
    pub(crate) hangs_on_put: AtomicBool,
    pub(crate) hanging_puts: Arc<()>,
    /// Whether gets hang until this is cleared. Each holds a clone of `hanging_gets` meanwhile.
    pub(crate) hangs_on_get: AtomicBool,
    pub(crate) hanging_gets: Arc<()>,
    pub(crate) gets: AtomicU64,
    pub(crate) listed_keys: Arc<AtomicU64>,
    pub(crate) largest_get_bytes: AtomicU64,
    /// Whether every put succeeds without storing anything.
    pub(crate) loses_puts: AtomicBool,
    /// Whether every put and get fails.
    pub(crate) is_unreachable: AtomicBool,
    /// How far the store's clock lags behind real time.
    pub(crate) clock_lag: Duration,
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a faulty store")
    }
}

impl FaultyStore {
    async fn check_reachable(&self) -> Result<()> {
        if self.is_unreachable.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(20)).await;
            return Err(Error::Generic { store: "FaultyStore", source: "unreachable".into() });
        }
        Ok(())
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.check_reachable().await?;
        if self.is_read_only.load(Ordering::Relaxed) {
            return Err(Error::Generic { store: "FaultyStore", source: "read-only".into() });
        }
        if self.hangs_on_put.load(Ordering::Relaxed) {
            let _counted = Arc::clone(&self.hanging_puts);
            std::future::pending::<()>().await;
        }
        if self.loses_puts.load(Ordering::Relaxed) {
            return InMemory::new().put_opts(path, payload, options).await;
        }
        let ignores_precondition = match options.mode {
            PutMode::Create => self.ignores_if_none_match,
            PutMode::Update(_) => self.ignores_if_match,
            PutMode::Overwrite => false,
        };
        let mode = if ignores_precondition { PutMode::Overwrite } else { options.mode.clone() };
        self.inner.put_opts(path, payload, PutOptions { mode, ..options }).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.check_reachable().await?;
        let _counted = Arc::clone(&self.hanging_gets);
        while self.hangs_on_get.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(100)).await;
        }
        let mut object = self.inner.get_opts(path, options).await?;
        self.gets.fetch_add(1, Ordering::Relaxed);
        self.largest_get_bytes.fetch_max(object.range.end - object.range.start, Ordering::Relaxed);
        object.meta.last_modified -= self.clock_lag;
        Ok(object)
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let clock_lag = self.clock_lag;
        let listed_keys = Arc::clone(&self.listed_keys);
        let objects = self.inner.list_with_offset(prefix, offset).map_ok(move |mut meta| {
            listed_keys.fetch_add(1, Ordering::Relaxed);
            meta.last_modified -= clock_lag;
            meta
        });
        objects.boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
