//! Read-only checks of what a storage location holds, made before anything is written to it.

use std::path::Path;

use futures_util::TryStreamExt;
use object_store::ObjectMeta;
use url::Url;

use super::Store;

/// The kinds of objects of which every cluster has at least one.
const JOURNAL_OBJECT_KINDS: [&str; 2] = ["entry", "segment"];

/// The object that holds the id of a bucket's journal, if that is in PostgreSQL.
pub(super) const JOURNAL_MARKER: &str = "journal-id";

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
        "it holds the files of a data directory, such as {0}, which --store cannot read; name it \
         by its path (for `straum serve`, with --data-dir), or copy it to an empty location with \
         `straum storage copy FROM TO`"
    )]
    DataDirectory(String),
    /// A `--data-dir` holds the objects of a cluster.
    #[error(
        "it holds the objects of a cluster, and is not a data directory; name it as \
         file:///DIRECTORY (for `straum serve`, with --store), or convert it with \
         `straum storage copy FROM TO`"
    )]
    ClusterObjects,
    /// The bucket's journal is in a database, and none was given.
    #[error(
        "this cluster's journal is in PostgreSQL; name that database with --journal. If it is lost \
         for good, run `straum storage repair` with the URL of an empty one"
    )]
    JournalRequired,
    /// The bucket has its own journal, and a database was given.
    #[error(
        "this cluster's journal is in the bucket; omit --journal, or move the cluster with \
         `straum storage copy`"
    )]
    JournalInBucket,
    /// The database holds no journal, or that of another bucket.
    #[error(
        "the bucket belongs to the journal with id {0}, which is not in this database and schema; \
         check --journal. If that database is lost for good, run `straum storage repair` with the \
         URL of an empty one"
    )]
    ForeignJournal(String),
    /// The database holds the journal of a bucket, which is not the one that was given.
    #[error(
        "this schema holds the journal of the bucket {0}; name that bucket and pass the database \
         as --journal, or choose an empty schema with ?schema=NAME"
    )]
    OtherBucket(String),
    /// The database holds a whole cluster, and a bucket was given.
    #[error(
        "this schema holds a whole cluster; use its URL without a bucket, or choose an empty \
         schema with ?schema=NAME"
    )]
    NoBucket,
    /// The bucket that the journal with this id has used lacks its marker.
    #[error(
        "the bucket lacks the object {JOURNAL_MARKER}, so it was emptied or is another one; check \
         the endpoint. If it is the right bucket, create that object with the content {0}, and \
         run `straum storage verify`"
    )]
    MissingMarker(String),
    /// A broker has stopped the cluster, for this reason.
    #[error("the cluster is stopped for repair because {0}; run `straum storage verify`")]
    NeedsRepair(String),
    /// A request failed.
    #[error(transparent)]
    Failed(#[from] object_store::Error),
}

/// Checks that the directory of a `file://` URL exists, since [`Store::open`] would create it.
///
/// # Errors
/// Returns [`LocationError::NoCluster`] if it does not.
pub(crate) fn check_directory_exists(url: &str) -> Result<(), LocationError> {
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
    let has_objects = JOURNAL_OBJECT_KINDS.iter().any(|kind| dir.join(kind).is_dir())
        || dir.join(JOURNAL_MARKER).exists();
    if has_objects { Err(LocationError::ClusterObjects) } else { Ok(()) }
}

impl Store {
    /// Checks that the location is not a data directory.
    pub(super) async fn check_not_data_dir(&self) -> Result<(), LocationError> {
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
        Ok(())
    }

    /// Returns whether there is an object of this kind.
    pub(super) async fn has_any(&self, kind: &str) -> object_store::Result<bool> {
        Ok(self.inner.list(Some(&self.key_for_name(kind))).try_next().await?.is_some())
    }

    /// Returns the id in the [`JOURNAL_MARKER`], if there is one.
    pub(super) async fn read_journal_marker(&self) -> object_store::Result<Option<String>> {
        let marker = self.read_object(&self.key_for_name(JOURNAL_MARKER)).await?;
        Ok(marker.map(|id| String::from_utf8_lossy(&id).trim().to_owned()))
    }
}
