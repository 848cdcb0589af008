//! Opening a journal on disk.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::recovery::TornTail;
use crate::disk::{DiskSettings, DiskStorage, MAX_SEGMENT_BYTES};
use crate::engine::Engine;
use crate::files::FileSystem;
use crate::files::open_error::OpenError;
use crate::files::real::RealFileSystem;
use crate::identity::JournalId;
use crate::system;
use crate::time::Now;

/// The minimum segment size: enough for the segment header, an entry header and a few commands.
const MIN_SEGMENT_BYTES: u32 = 256;

const DEFAULT_SEGMENT_BYTES: u32 = 32 * 1024 * 1024;

/// Options for opening a journal on disk.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Options {
    create: bool,
    segment_bytes: u32,
}

/// A summary of what happened while a journal was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenReport {
    /// Whether the journal was newly created.
    pub created: bool,
    /// The torn tail that recovery truncated, if a crash left one. As far as recovery can tell,
    /// nothing in that tail was acknowledged.
    pub torn_tail: Option<TornTail>,
}

impl Default for Options {
    /// Opens only an existing journal, and uses 32 MiB segments.
    fn default() -> Self {
        Self { create: false, segment_bytes: DEFAULT_SEGMENT_BYTES }
    }
}

impl Options {
    /// Sets whether to create a journal if the directory is empty or missing. Defaults to `false`,
    /// so that the mount point of an unmounted disk is not mistaken for a new journal.
    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// Sets the segment size, from 256 bytes to 1 GiB. Defaults to 32 MiB. The payloads of up to
    /// two segments are held in memory. A segment exceeds this size if a single write requires it,
    /// or if the metadata of all logs would outweigh the payloads. A new journal's first segment has
    /// at most 1 MiB, so that a few records take little disk space.
    pub fn segment_bytes(self, segment_bytes: u32) -> Self {
        Self { segment_bytes, ..self }
    }

    /// Locks a directory and opens the journal in it, recovering everything that was acknowledged.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the journal cannot be opened. The attempt loses no data.
    pub fn open(&self, dir: impl AsRef<Path>) -> Result<(Engine, OpenReport), OpenError> {
        self.validate()?;
        let dir = dir.as_ref();
        let map_io_error = |error: io::Error| {
            let file = dir.display().to_string();
            match error.kind() {
                io::ErrorKind::NotFound if !self.create => OpenError::NoJournal,
                _ => OpenError::Io { file, error },
            }
        };
        if !self.create {
            std::fs::metadata(dir).map_err(map_io_error)?;
        }
        let files = RealFileSystem::open(dir).map_err(map_io_error)?;
        let journal_id = system::random_journal_id().map_err(map_io_error)?;
        self.open_with_file_system(files, journal_id, system::now())
    }

    /// Like [`open`](Self::open), but the caller supplies the file system, the id for a new
    /// journal, and the time.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the journal cannot be opened. The attempt loses no data.
    #[doc(hidden)]
    pub fn open_with_file_system<F: FileSystem>(
        &self,
        files: F,
        journal_id: JournalId,
        now: Now,
    ) -> Result<(Engine<F>, OpenReport), OpenError> {
        self.validate()?;
        let settings = DiskSettings {
            segment_bytes: self.segment_bytes,
            create_with_id: self.create.then_some(journal_id),
        };
        let opened = DiskStorage::open(Arc::new(files), settings)?;
        let report = OpenReport { created: opened.created, torn_tail: opened.torn_tail };
        let mut engine = Engine::on_disk(opened.state, opened.storage);
        engine.set_time(now);
        Ok((engine, report))
    }

    fn validate(self) -> Result<(), OpenError> {
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes) {
            return Err(OpenError::InvalidOptions(format!(
                "invalid segment size {}: must be {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES} bytes",
                self.segment_bytes
            )));
        }
        Ok(())
    }
}
