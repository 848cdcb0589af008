//! Checks that object storage provides the guarantees that a cluster journal needs: exactly one of
//! many concurrent creates wins, conditional puts are enforced, and reads see the latest write.
//! Without them, records would be lost. With a journal in PostgreSQL, only the last is needed.

use std::fmt;

use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutMode, PutPayload, UpdateVersion};
use straum_engine::replica::FormatError;

use super::{Store, object_version};

/// The number of concurrent puts in a race.
const CONCURRENT_PUTS: u8 = 32;

/// The reason the object storage cannot be used.
#[derive(Debug)]
pub enum ProbeError {
    /// The number of racing puts that succeeded, which should have been exactly 1.
    WrongWinnerCount(usize),
    /// A read did not return the winner's object.
    StaleRead,
    /// A put ignored its condition.
    ConditionIgnored,
    /// The bucket holds a journal that this build cannot read.
    Format(FormatError),
    /// A request failed, for this reason.
    Failed(Error),
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongWinnerCount(count) => write!(
                f,
                "conditional writes are not atomic: {count} of {CONCURRENT_PUTS} concurrent writes \
                 to one object succeeded, so records would be lost; a newer version of the object \
                 storage may support conditional writes"
            ),
            Self::StaleRead => f.write_str(
                "a read did not return the latest write, so records would be lost; check for a \
                 cache in front of the object storage",
            ),
            Self::ConditionIgnored => f.write_str(
                "the object storage ignored the precondition of a write, so records would be lost; \
                a newer version may support conditional writes",
            ),
            Self::Format(error) => error.fmt(f),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ProbeError {}

impl From<Error> for ProbeError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Store {
    /// Checks the guarantees with a temporary object.
    ///
    /// # Errors
    /// Fails if a guarantee is violated or a request fails.
    pub async fn probe(&self) -> Result<(), ProbeError> {
        let path = self.key_for_name(&format!("probe/{}", uuid::Uuid::new_v4().simple()));
        let checked = if self.uses_conditional_puts {
            self.check_puts(&path).await
        } else {
            self.check_read_after_write(&path).await
        };
        let deleted = self.delete_object(&path).await;
        checked.and(deleted.map_err(ProbeError::from))
    }

    async fn check_read_after_write(&self, path: &Path) -> Result<(), ProbeError> {
        self.put_object(path, PutPayload::from_static(b"probe"), PutMode::Overwrite).await?;
        let is_current = self.read_object(path).await?.is_some_and(|bytes| bytes == "probe");
        if is_current { Ok(()) } else { Err(ProbeError::StaleRead) }
    }

    async fn check_puts(&self, path: &Path) -> Result<(), ProbeError> {
        let first = self.race_puts(path, &PutMode::Create).await?;
        self.race_puts(path, &PutMode::Update(first.clone())).await?;
        // Neither precondition holds anymore, so both puts must be rejected.
        for mode in [PutMode::Create, PutMode::Update(first)] {
            match self.put_object(path, PutPayload::from_static(b"late"), mode).await {
                Ok(_) => return Err(ProbeError::ConditionIgnored),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Races many puts. Exactly one must win, and a read must return it.
    async fn race_puts(&self, path: &Path, mode: &PutMode) -> Result<UpdateVersion, ProbeError> {
        // All values differ, since versions may be derived from the content.
        let value = |writer: u8| [writer, u8::from(*mode == PutMode::Create)];
        let put =
            |writer| self.put_object(path, PutPayload::from(value(writer).to_vec()), mode.clone());
        let results = join_all((0..CONCURRENT_PUTS).map(put)).await;
        let mut winners = Vec::new();
        for (writer, result) in (0_u8..).zip(results) {
            match result {
                Ok(_) => winners.push(writer),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let found = self.inner.get(path).await?;
        let version = object_version(&found.meta);
        let bytes = found.bytes().await?;
        match winners[..] {
            [winner] if bytes[..] == value(winner) => Ok(version),
            // The winner's request may have been retried or hedged, and have lost against itself.
            [] if (0..CONCURRENT_PUTS).any(|writer| bytes[..] == value(writer)) => Ok(version),
            [_] => Err(ProbeError::StaleRead),
            _ => Err(ProbeError::WrongWinnerCount(winners.len())),
        }
    }
}
