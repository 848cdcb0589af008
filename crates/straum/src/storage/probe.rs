//! Checks that object storage gives the guarantees a shared journal needs: one of many concurrent
//! creates wins, conditional puts are enforced, and reads see the latest write. Without them,
//! records would be lost.

use std::fmt;

use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutMode, PutPayload, UpdateVersion};
use straum_engine::shared::{FormatError, StorePlace, check_version};

use super::{Store, version_of};
use crate::metrics::StoreRequest;

/// The number of competing requests.
const RIVALS: u8 = 32;

/// Why the object storage cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeError {
    /// The number of competing puts that succeeded, if it is not 1.
    Winners(usize),
    /// A read did not return the winner's object.
    Stale,
    /// A put ignored its condition.
    Overwritten,
    /// The bucket holds a journal that this build cannot read.
    Format(FormatError),
    /// A request failed, for this reason.
    Failed(String),
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Winners(count) => write!(
                f,
                "of {RIVALS} requests that created a value at once, or replaced one, {count} were told that they had: \
                 records would be lost. A newer version of the store may keep conditional puts"
            ),
            Self::Stale => f.write_str(
                "a value was read that is not the one that was created: records would be lost. A cache may be in the way",
            ),
            Self::Overwritten => f.write_str(
                "a condition was ignored when a value was put: records would be lost. A newer version of the store may keep \
                 conditional puts",
            ),
            Self::Format(error) => error.fmt(f),
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for ProbeError {}

impl From<Error> for ProbeError {
    fn from(error: Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Store {
    /// Checks that the bucket is empty or holds a journal of this build's format version. It only
    /// reads, so call it before anything that writes.
    ///
    /// # Errors
    /// [`ProbeError::Format`], or [`ProbeError::Failed`] if the request fails.
    pub async fn check_format(&self) -> Result<(), ProbeError> {
        // The first slot of the ring is never deleted. It holds a position of 8 bytes, and then the
        // entry.
        self.metrics.store_request(StoreRequest::Get, 0);
        match self.inner.get_range(&self.path(StorePlace::Entry(0)), 0..9).await {
            Ok(bytes) => {
                check_version(bytes.get(8..).unwrap_or_default()).map_err(ProbeError::Format)
            }
            Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the guarantees with a temporary object.
    ///
    /// # Errors
    /// [`ProbeError`].
    pub async fn probe(&self) -> Result<(), ProbeError> {
        let path = self.named(&format!("probe/{}", uuid::Uuid::new_v4().simple()));
        let checked = self.check_puts(&path).await;
        self.inner.delete(&path).await.or_else(|error| match error {
            Error::NotFound { .. } => Ok(()),
            error => Err(error),
        })?;
        checked
    }

    async fn check_puts(&self, path: &Path) -> Result<(), ProbeError> {
        let first = self.compete(path, &PutMode::Create).await?;
        self.compete(path, &PutMode::Update(first.clone())).await?;
        // Neither condition holds any more, so both puts must be rejected.
        for mode in [PutMode::Create, PutMode::Update(first)] {
            match self.create(path, PutPayload::from_static(b"late"), mode).await {
                Ok(_) => return Err(ProbeError::Overwritten),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Races many puts. Exactly one must win, and a read must return it.
    async fn compete(&self, path: &Path, mode: &PutMode) -> Result<UpdateVersion, ProbeError> {
        // All values differ, since versions may be derived from the content.
        let value = |rival: u8| [rival, u8::from(*mode == PutMode::Create)];
        let put = |rival| self.create(path, PutPayload::from(value(rival).to_vec()), mode.clone());
        let answers = join_all((0..RIVALS).map(put)).await;
        let mut winners = Vec::new();
        for (rival, answer) in (0_u8..).zip(answers) {
            match answer {
                Ok(_) => winners.push(rival),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let found = self.inner.get(path).await?;
        let version = version_of(&found.meta);
        let bytes = found.bytes().await?;
        match winners[..] {
            [winner] if bytes[..] == value(winner) => Ok(version),
            // The winner's response may have been lost, and its request retried by the library.
            [] if (0..RIVALS).any(|rival| bytes[..] == value(rival)) => Ok(version),
            [_] => Err(ProbeError::Stale),
            _ => Err(ProbeError::Winners(winners.len())),
        }
    }
}
