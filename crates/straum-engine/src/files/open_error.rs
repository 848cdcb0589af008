//! Errors from opening a journal. No message claims that data was lost.

use std::fmt;
use std::io;

use crate::errors::ReadError;
use crate::files::header::UnsupportedVersion;

/// The reason why a journal could not be opened. The attempt loses no data, and modifies nothing
/// unless the variant says so.
#[derive(Debug)]
#[non_exhaustive]
pub enum OpenError {
    /// The options are invalid for the given reason.
    InvalidOptions(String),
    /// No journal exists, and creating one was not requested.
    NoJournal,
    /// The file system returned an error, and a retry may succeed. A torn tail may already have
    /// been truncated.
    Io {
        /// The file name, or "the data directory".
        file: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A file belongs to a different journal than the files before it.
    JournalIdMismatch {
        /// The file name.
        file: String,
    },
    /// A file has a format version that this build cannot read.
    UnsupportedVersion {
        /// The file name.
        file: String,
        /// The file's format version.
        version: u32,
    },
    /// A file is missing from the sequence of segments.
    Missing {
        /// The file name, or a description with the segment's first position.
        file: String,
    },
    /// A file does not continue the history of the files before it: one of them comes from a copy
    /// of the journal that has diverged.
    Forked {
        /// The file name.
        file: String,
    },
    /// A copy to this location, or a repair of it, was interrupted or is still running.
    Incomplete,
    /// A file is corrupt in a way that a crash cannot explain. Entries after the corruption may
    /// have been acknowledged.
    Corrupt {
        /// The file name.
        file: String,
        /// The byte position in the file at which corruption was first detected.
        byte: u64,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidOptions(reason) => f.write_str(reason),
            Self::NoJournal => f.write_str(
                "no existing data was found and creation is disabled; check that the disk is \
                 mounted",
            ),
            Self::Io { file, error } => write!(f, "cannot read or write {file}: {error}"),
            Self::JournalIdMismatch { file } => {
                write!(f, "{file} belongs to a different data directory")
            }
            Self::UnsupportedVersion { file, version } => {
                write!(f, "{file} {}", UnsupportedVersion(*version))
            }
            Self::Missing { file } => write!(f, "{file} is missing from the sequence of segments"),
            Self::Forked { file } => write!(
                f,
                "{file} does not continue the files before it: they are from different backups"
            ),
            Self::Incomplete => f.write_str(
                "a copy to this location, or a repair of it, was interrupted or is still running",
            ),
            Self::Corrupt { file, byte } => write!(
                f,
                "{file} is corrupt at byte {byte}, and a crash cannot have caused this; no file \
                 was modified"
            ),
        }
    }
}

impl std::error::Error for OpenError {}

impl From<ReadError> for OpenError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io { file, error } => Self::Io { file, error },
            ReadError::Corrupt { file, byte } => Self::Corrupt { file, byte },
        }
    }
}

impl OpenError {
    /// Returns a function that wraps an I/O error with the name of the file.
    pub(crate) fn io_error_mapper(file: &str) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { file: file.into(), error }
    }

    /// Wraps an I/O error that concerns the directory itself.
    pub(crate) fn from_dir_io_error(error: io::Error) -> Self {
        Self::Io { file: "the data directory".into(), error }
    }

    pub(crate) fn corrupt(file: &str, byte: usize) -> Self {
        Self::Corrupt { file: file.into(), byte: byte as u64 }
    }
}
