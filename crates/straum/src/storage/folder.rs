//! Conditional puts in a local directory. File systems have no compare-and-swap, so all processes
//! on the machine share a lock.

use std::fs::File;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutPayload, PutResult, UpdateVersion};
use rustix::fs::{FlockOperation, flock};
use tokio::runtime::Handle;

/// The lock of a directory.
#[derive(Clone, Debug)]
pub struct ConditionalPutLock(PathBuf);

impl ConditionalPutLock {
    pub(super) fn of(folder: &FilePath) -> Self {
        Self(folder.join("lock"))
    }

    /// Replaces a file if it has this version.
    pub(super) async fn replace(
        &self,
        store: &Arc<dyn ObjectStore>,
        path: &Path,
        payload: PutPayload,
        version: UpdateVersion,
        runtime: &Handle,
    ) -> object_store::Result<PutResult> {
        let (file, store, path) = (self.0.clone(), Arc::clone(store), path.clone());
        let of_store = |source| Error::Generic { store: "a folder", source };
        let handle = runtime.clone();
        let replace = move || {
            let file = File::create(file).map_err(|error| of_store(error.into()))?;
            flock(&file, FlockOperation::LockExclusive).map_err(|error| of_store(error.into()))?;
            handle.block_on(async {
                if store.head(&path).await?.e_tag != version.e_tag {
                    let source = "another entry is there".into();
                    return Err(Error::Precondition { path: path.to_string(), source });
                }
                store.put(&path, payload).await
            })
        };
        let replaced = runtime.spawn_blocking(replace).await;
        replaced.unwrap_or_else(|error| Err(of_store(error.into())))
    }
}
