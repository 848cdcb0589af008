//! Opening a journal on disk.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::{DiskSettings, DiskStorage, MOST_SEGMENT_BYTES};
use crate::engine::Engine;
use crate::files::Files;
use crate::files::open_error::OpenError;
use crate::files::real::RealFiles;
use crate::identity::Identity;
use crate::system;
use crate::time::Now;

/// The smallest segment, in bytes: with room for its header, an entry's header, and some commands.
const LEAST_SEGMENT_BYTES: u32 = 256;

/// Options for opening a journal on disk.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Options {
    create: bool,
    segment_bytes: u32,
}

/// A report on how a journal was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenReport {
    /// Whether the journal was begun now.
    pub created: bool,
    /// The file and the byte from which on a torn end was cut off, if a crash left one. Nothing in it was
    /// acknowledged, as far as can be told.
    pub cut: Option<(String, u64)>,
}

impl Default for Options {
    /// An existing journal, and segments of 32 MiB.
    fn default() -> Self {
        Self { create: false, segment_bytes: 32 * 1024 * 1024 }
    }
}

impl Options {
    /// Whether to begin a journal if the folder is empty or does not exist. The default is no, so that the folder of a
    /// disk that is not mounted is not taken for a new journal.
    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// The size of a segment, in bytes, from 256 to 1 GiB; 32 MiB by default. The records of up to two segments are in
    /// memory. Segments get larger where more is appended at once, and where there are so many logs that their metadata
    /// would outweigh the records.
    pub fn segment_bytes(self, segment_bytes: u32) -> Self {
        Self { segment_bytes, ..self }
    }

    /// Opens the journal in a folder, and locks the folder. Everything that was acknowledged is there.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was lost.
    pub fn open(&self, folder: impl AsRef<Path>) -> Result<(Engine, OpenReport), OpenError> {
        self.check()?;
        let folder = folder.as_ref();
        let at_folder = |error: io::Error| {
            let file = folder.display().to_string();
            match error.kind() {
                io::ErrorKind::NotFound if !self.create => OpenError::NoJournal,
                _ => OpenError::Io { file, error },
            }
        };
        if !self.create {
            std::fs::metadata(folder).map_err(at_folder)?;
        }
        let files = RealFiles::open(folder).map_err(at_folder)?;
        let identity = system::random_identity().map_err(at_folder)?;
        self.open_files(files, identity, system::now())
    }

    /// Opens the journal like [`open`](Self::open), but in any files, with the identity that a new journal gets, and
    /// the time.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was lost.
    #[doc(hidden)]
    pub fn open_files<F: Files>(
        &self,
        files: F,
        identity: Identity,
        now: Now,
    ) -> Result<(Engine<F>, OpenReport), OpenError> {
        self.check()?;
        let settings = DiskSettings {
            segment_bytes: self.segment_bytes,
            create: self.create.then_some(identity),
        };
        let opened = DiskStorage::open(Arc::new(files), settings)?;
        let report = OpenReport { created: opened.created, cut: opened.cut };
        let mut engine = Engine::on_disk(opened.state, opened.storage);
        engine.set_time(now);
        Ok((engine, report))
    }

    fn check(self) -> Result<(), OpenError> {
        if !(LEAST_SEGMENT_BYTES..=MOST_SEGMENT_BYTES).contains(&self.segment_bytes) {
            return Err(OpenError::Options(format!(
                "a segment has {LEAST_SEGMENT_BYTES} to {MOST_SEGMENT_BYTES} bytes, not {}",
                self.segment_bytes
            )));
        }
        Ok(())
    }
}
