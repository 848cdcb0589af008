//! Request metrics for a local directory and for memory, which have no HTTP requests to count. Each
//! call counts as the requests that it would take on S3, and a listing as one. Streamed listings
//! and deletions are not timed.

use std::fmt;
use std::time::Instant;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use straum_protocol::convert::lossless_cast;

use crate::metrics::StorageMetrics;
use crate::metrics::StoreRequestKind::{self, Delete, Get, List, Put};

/// An object store, or a multipart upload to it, whose requests are counted.
#[derive(Debug)]
pub struct CountedStore<T> {
    inner: T,
    metrics: StorageMetrics,
}

impl<T> CountedStore<T> {
    /// Counts the requests to `inner` in `metrics`.
    pub fn new(inner: T, metrics: StorageMetrics) -> Self {
        Self { inner, metrics }
    }
}

/// Returns whether an error is more than an absent object or a lost race.
fn is_failure(error: &Error) -> bool {
    !matches!(
        error,
        Error::NotFound { .. } | Error::AlreadyExists { .. } | Error::Precondition { .. }
    )
}

/// Counts a request that has transferred `bytes`, and passes its result on.
fn count<T>(
    metrics: &StorageMetrics,
    kind: StoreRequestKind,
    bytes: usize,
    result: Result<T>,
) -> Result<T> {
    metrics.record_store_request(kind, bytes);
    if result.as_ref().is_err_and(is_failure) {
        metrics.record_store_failure(kind);
    }
    result
}

/// Runs a request, and records its duration.
async fn time<T>(
    metrics: &StorageMetrics,
    kind: StoreRequestKind,
    request: impl Future<Output = T>,
) -> T {
    let started_at = Instant::now();
    let result = request.await;
    metrics.record_store_latency(kind, started_at.elapsed());
    result
}

impl<T: fmt::Display> fmt::Display for CountedStore<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl<T: ObjectStore> ObjectStore for CountedStore<T> {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let bytes = payload.content_length();
        let result = time(&self.metrics, Put, self.inner.put_opts(path, payload, options)).await;
        count(&self.metrics, Put, bytes, result)
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let upload = self.inner.put_multipart_opts(path, options).await;
        let upload = count(&self.metrics, Put, 0, upload)?;
        Ok(Box::new(CountedStore::new(upload, self.metrics.clone())))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let has_body = !options.head;
        let result = time(&self.metrics, Get, self.inner.get_opts(path, options)).await;
        let bytes = match &result {
            Ok(found) if has_body => found.range.end - found.range.start,
            _ => 0,
        };
        count(&self.metrics, Get, lossless_cast(bytes), result)
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let metrics = self.metrics.clone();
        self.inner.delete_stream(paths).map(move |path| count(&metrics, Delete, 0, path)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let metrics = self.metrics.clone();
        metrics.record_store_request(List, 0);
        self.inner.list(prefix).inspect_err(move |_| metrics.record_store_failure(List)).boxed()
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let metrics = self.metrics.clone();
        metrics.record_store_request(List, 0);
        let listing = self.inner.list_with_offset(prefix, offset);
        listing.inspect_err(move |_| metrics.record_store_failure(List)).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let result = time(&self.metrics, List, self.inner.list_with_delimiter(prefix)).await;
        count(&self.metrics, List, 0, result)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        count(&self.metrics, Put, 0, self.inner.copy_opts(from, to, options).await)
    }
}

#[async_trait]
impl MultipartUpload for CountedStore<Box<dyn MultipartUpload>> {
    fn put_part(&mut self, part: PutPayload) -> UploadPart {
        let metrics = self.metrics.clone();
        let bytes = part.content_length();
        let upload = self.inner.put_part(part);
        async move { count(&metrics, Put, bytes, time(&metrics, Put, upload).await) }.boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let result = self.inner.complete().await;
        count(&self.metrics, Put, 0, result)
    }

    async fn abort(&mut self) -> Result<()> {
        let result = self.inner.abort().await;
        count(&self.metrics, Delete, 0, result)
    }
}
