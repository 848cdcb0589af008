//! Conditional puts in a local directory. File systems have no compare-and-swap, so all processes
//! on the machine share a lock.

use std::fs::File;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutPayload, PutResult, UpdateVersion};
use rustix::fs::{FlockOperation, flock};
use tokio::runtime::Handle;

/// The lock file that serializes conditional puts in a directory.
#[derive(Clone, Debug)]
pub struct ConditionalPutLock(PathBuf);

impl ConditionalPutLock {
    pub(super) fn new(dir: &FilePath) -> Self {
        Self(dir.join("lock"))
    }

    /// Replaces a file if its version is `version`.
    pub(super) async fn compare_and_swap(
        &self,
        store: &Arc<dyn ObjectStore>,
        path: &Path,
        payload: PutPayload,
        version: UpdateVersion,
        runtime: &Handle,
    ) -> object_store::Result<PutResult> {
        let file = self.0.clone();
        let store = Arc::clone(store);
        let path = path.clone();
        let to_store_error = |source| Error::Generic { store: "local directory", source };
        let handle = runtime.clone();
        let replace = move || {
            let file = File::create(file).map_err(|error| to_store_error(error.into()))?;
            flock(&file, FlockOperation::LockExclusive)
                .map_err(|error| to_store_error(error.into()))?;
            handle.block_on(async {
                if store.head(&path).await?.e_tag != version.e_tag {
                    let source = "the object has a different version".into();
                    return Err(Error::Precondition { path: path.to_string(), source });
                }
                store.put(&path, payload).await
            })
        };
        let replaced = runtime.spawn_blocking(replace).await;
        replaced.unwrap_or_else(|error| Err(to_store_error(error.into())))
    }
}
