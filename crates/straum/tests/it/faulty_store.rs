//! A store in memory that ignores conditions, cannot be reached, or has a clock of its own.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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

/// A broker's connection to a store, which other brokers may share.
#[derive(Debug, Default)]
pub(crate) struct FaultyStore {
    pub(crate) inner: Arc<InMemory>,
    /// The store creates a value again that exists.
    pub(crate) creates_again: bool,
    /// The store replaces a value that another client has changed.
    pub(crate) replaces_others: bool,
    /// The store takes nothing.
    pub(crate) is_read_only: AtomicBool,
    /// All requests fail.
    pub(crate) is_cut: AtomicBool,
    /// The store's clock is so far behind.
    pub(crate) behind: Duration,
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a faulty store")
    }
}

impl FaultyStore {
    async fn check_cut(&self) -> Result<()> {
        if self.is_cut.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(20)).await;
            return Err(Error::Generic { store: "a way", source: "it is cut".into() });
        }
        Ok(())
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, at: &Path, value: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.check_cut().await?;
        if self.is_read_only.load(Ordering::Relaxed) {
            return Err(Error::Generic { store: "a store", source: "it takes nothing".into() });
        }
        let ignores = match how.mode {
            PutMode::Create => self.creates_again,
            PutMode::Update(_) => self.replaces_others,
            PutMode::Overwrite => false,
        };
        let mode = if ignores { PutMode::Overwrite } else { how.mode.clone() };
        self.inner.put_opts(at, value, PutOptions { mode, ..how }).await
    }

    async fn put_multipart_opts(
        &self,
        at: &Path,
        how: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(at, how).await
    }

    async fn get_opts(&self, at: &Path, how: GetOptions) -> Result<GetResult> {
        self.check_cut().await?;
        let mut found = self.inner.get_opts(at, how).await?;
        found.meta.last_modified -= self.behind;
        Ok(found)
    }

    fn delete_stream(
        &self,
        all: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(all)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let behind = self.behind;
        let all = self.inner.list(prefix).map_ok(move |mut meta| {
            meta.last_modified -= behind;
            meta
        });
        all.boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, how: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, how).await
    }
}
