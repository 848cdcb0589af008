//! The errors of opening a journal, each with a way out. None says that something was lost.

use std::fmt;
use std::io;

use crate::errors::ReadError;
use crate::files::header::UnsupportedVersion;

/// A journal cannot be opened. Nothing was lost, and nothing was changed unless it says so.
#[derive(Debug)]
#[non_exhaustive]
pub enum OpenError {
    /// The options are invalid, as said here.
    Options(String),
    /// There is no journal, and none was to be created.
    NoJournal,
    /// The file system failed; a later try may succeed. A torn end may have been cut off already.
    Io {
        /// The file's name, or "the folder".
        file: String,
        /// The system's error.
        error: io::Error,
    },
    /// A file is there that is no part of a journal.
    Foreign {
        /// Its name.
        file: String,
    },
    /// A file is part of another journal than those before it.
    OtherJournal {
        /// Its name.
        file: String,
    },
    /// A file has a format version that this build does not read.
    Version {
        /// Its name.
        file: String,
        /// The version.
        version: u32,
    },
    /// A file is not there, though one before or after it is.
    Missing {
        /// Its name, or what it begins with.
        file: String,
    },
    /// A file is damaged, and no crash does that. Entries after the damage may have been acknowledged.
    Damaged {
        /// The file's name.
        file: String,
        /// The first damaged place, in bytes from the beginning of the file.
        byte: u64,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Options(reason) => f.write_str(reason),
            Self::NoJournal => f.write_str(
                "there is no journal, and none was to be created: is the disk mounted that has it?",
            ),
            Self::Io { file, error } => write!(f, "cannot read or write {file}: {error}"),
            Self::Foreign { file } => {
                write!(f, "{file} does not belong to a journal: move it out of the folder")
            }
            Self::OtherJournal { file } => {
                write!(f, "{file} belongs to another journal: put the right one back from a copy")
            }
            Self::Version { file, version } => write!(f, "{file} {}", UnsupportedVersion(*version)),
            Self::Missing { file } => write!(
                f,
                "{file} is missing, though files before or after it are there: put it back from a copy"
            ),
            Self::Damaged { file, byte } => write!(
                f,
                "{file} is damaged at byte {byte}, as no crash leaves it; nothing was changed. Work on a \
                 copy of the folder: docs/format.md, \"Recovery\""
            ),
        }
    }
}

impl std::error::Error for OpenError {}

impl From<ReadError> for OpenError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io { file, error } => Self::Io { file, error },
            ReadError::Damaged { file, byte } => Self::Damaged { file, byte },
        }
    }
}

impl OpenError {
    /// Turns an error of the file system into one that names the file.
    pub(crate) fn at(file: &str) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { file: file.into(), error }
    }

    /// Turns an error of the file system into one that names the folder.
    pub(crate) fn at_folder(error: io::Error) -> Self {
        Self::Io { file: "the folder".into(), error }
    }

    pub(crate) fn damaged(file: &str, byte: usize) -> Self {
        Self::Damaged { file: file.into(), byte: byte as u64 }
    }
}
