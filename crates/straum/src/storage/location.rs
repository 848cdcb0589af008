//! Read-only checks of what a storage location holds, made before anything is written to it.

use std::path::Path;

use futures_util::TryStreamExt;
use object_store::ObjectMeta;
use url::Url;

use super::Store;

/// The kinds of objects of which every cluster has at least one.
const JOURNAL_OBJECT_KINDS: [&str; 2] = ["entry", "segment"];

/// The reason why a location is not the one that the operator meant.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    /// A cluster must exist, and none does.
    #[error(
        "no existing data was found and creation is disabled; check the URL, or omit --existing \
         to create a cluster"
    )]
    NoCluster,
    /// A `--store` location holds this file of a standalone broker.
    #[error(
        "it holds the files of a data directory, such as {0}, which --store cannot read; use \
         --data-dir, or copy the data directory to an empty location with \
         `straum storage copy FROM TO`"
    )]
    DataDirectory(String),
    /// A `--data-dir` holds the objects of a cluster.
    #[error(
        "it holds the objects of a cluster, which --data-dir cannot read; use --store \
         file:///DIRECTORY, or copy it to an empty directory with `straum storage copy FROM TO`"
    )]
    ClusterObjects,
    /// A request failed.
    #[error(transparent)]
    Failed(#[from] object_store::Error),
}

/// Checks that the directory of a `file://` URL exists, since [`Store::open`] would create it.
///
/// # Errors
/// Returns [`LocationError::NoCluster`] if it does not.
pub fn check_directory_exists(url: &str) -> Result<(), LocationError> {
    let url = Url::parse(url).ok().filter(|url| url.scheme() == "file");
    match url.and_then(|url| url.to_file_path().ok()) {
        Some(dir) if matches!(dir.try_exists(), Ok(false)) => Err(LocationError::NoCluster),
        _ => Ok(()),
    }
}

/// Checks that a standalone broker's directory is not the storage of a cluster.
///
/// # Errors
/// Returns [`LocationError::ClusterObjects`] if it is.
pub fn check_data_dir(dir: &Path) -> Result<(), LocationError> {
    let has_objects = JOURNAL_OBJECT_KINDS.iter().any(|kind| dir.join(kind).is_dir());
    if has_objects { Err(LocationError::ClusterObjects) } else { Ok(()) }
}

impl Store {
    /// Checks that the location is not a data directory, and that it holds a cluster if
    /// `must_exist`.
    ///
    /// # Errors
    /// Fails if either is violated, or a request fails.
    pub async fn check_location(&self, must_exist: bool) -> Result<(), LocationError> {
        let top_level = match self.inner.list_with_delimiter(Some(&self.base)).await {
            // A foreign object with an unparsable name must not prevent a start.
            Err(object_store::Error::InvalidPath { .. }) => Vec::new(),
            listing => listing?.objects,
        };
        let is_segment_file =
            |meta: &&ObjectMeta| matches!(meta.location.extension(), Some("wal" | "sorted"));
        if let Some(name) =
            top_level.iter().find(is_segment_file).and_then(|meta| meta.location.filename())
        {
            return Err(LocationError::DataDirectory(name.to_owned()));
        }
        if !must_exist {
            return Ok(());
        }
        for kind in JOURNAL_OBJECT_KINDS {
            if self.inner.list(Some(&self.key_for_name(kind))).try_next().await?.is_some() {
                return Ok(());
            }
        }
        Err(LocationError::NoCluster)
    }
}
