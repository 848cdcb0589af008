//! The engine's error types. An error claims only what is known for certain.

use std::fmt;
use std::io;

use crate::offset::Offset;

/// The reason why a command was rejected. A rejected command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// Part of the command exceeds a size limit.
    TooLarge {
        /// The part that is too large, such as the log name, the payload or the whole request.
        part: &'static str,
        /// The size of that part.
        size_bytes: usize,
        /// The maximum allowed size.
        limit_bytes: usize,
    },
    /// The command is invalid for the given reason.
    Invalid(&'static str),
    /// The command cannot be accepted while a segment is being sorted. Retry after a later sync.
    Busy,
    /// The disk or a write queue is full, for the given reason. Reads still work, and a later retry
    /// may succeed.
    NoCapacity(String),
    /// The journal has failed for the given reason. The process must exit and recover on restart.
    JournalFailed(String),
}

impl Rejection {
    /// Rejects `part` if its size exceeds the limit.
    pub(crate) fn check_size(
        part: &'static str,
        size_bytes: usize,
        limit_bytes: usize,
    ) -> Result<(), Self> {
        if size_bytes > limit_bytes {
            return Err(Self::TooLarge { part, size_bytes, limit_bytes });
        }
        Ok(())
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge { part, size_bytes, limit_bytes } => {
                write!(f, "the {part} is too large: {size_bytes} bytes, the limit is {limit_bytes}")
            }
            Self::Invalid(reason) => f.write_str(reason),
            Self::Busy => f.write_str("the storage is busy sorting a segment; retry later"),
            Self::NoCapacity(reason) => {
                write!(f, "cannot accept writes: {reason}")
            }
            Self::JournalFailed(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for Rejection {}

/// A fatal failure to write or fsync the journal. Acknowledged commands are safe, but commands
/// since the last sync may or may not be durable. The process must exit and recover on restart.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalFailure {
    /// The operation that failed.
    pub operation: &'static str,
    /// The kind of the underlying I/O error.
    pub kind: io::ErrorKind,
    /// The message of the underlying I/O error.
    pub reason: String,
}

impl JournalFailure {
    pub(crate) const VERIFY_END: &str = "continue the write-ahead log";

    /// Returns whether the data directory has lost acknowledged commands. This is the only failure
    /// after which those are not safe. See [`Engine::verify_end`](crate::Engine::verify_end).
    pub fn is_data_loss(&self) -> bool {
        self.operation == Self::VERIFY_END
    }

    pub(crate) fn new(operation: &'static str, error: &io::Error) -> Self {
        Self { operation, kind: error.kind(), reason: error.to_string() }
    }
}

impl fmt::Display for JournalFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.operation, self.reason)
    }
}

impl std::error::Error for JournalFailure {}

impl From<JournalFailure> for Rejection {
    fn from(failure: JournalFailure) -> Self {
        Self::JournalFailed(failure.to_string())
    }
}

/// A failure to read payloads. It changes nothing and does not affect other logs.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadError {
    /// The file system or object storage returned an error. A retry may succeed.
    Io {
        /// The file name or object key.
        file: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The data read differs from the data written.
    Corrupt {
        /// The file name or object key.
        file: String,
        /// The byte position in the file at which corruption was first detected.
        byte: u64,
    },
}

impl ReadError {
    pub(crate) fn missing(file: String) -> Self {
        Self::Io { file, error: io::ErrorKind::NotFound.into() }
    }

    /// Returns whether the payloads were deleted before they could be read.
    pub fn is_deleted(&self) -> bool {
        matches!(self, Self::Io { error, .. } if error.kind() == io::ErrorKind::NotFound)
    }

    /// Returns whether the file is corrupt, truncated, missing or on a bad sector, so that a retry
    /// is unlikely to succeed.
    pub fn is_corruption(&self) -> bool {
        const EIO: i32 = 5;
        let Self::Io { error, .. } = self else { return true };
        matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
            || error.raw_os_error() == Some(EIO)
    }

    /// Returns the name of the file or object that could not be read.
    pub fn file(&self) -> &str {
        let (Self::Io { file, .. } | Self::Corrupt { file, .. }) = self;
        file
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { file, error } => write!(f, "cannot read {file}: {error}"),
            Self::Corrupt { file, byte } => write!(f, "{file} is corrupt at byte {byte}"),
        }
    }
}

impl std::error::Error for ReadError {}

/// A search that failed partway.
#[derive(Debug)]
pub struct SearchError {
    /// The read that failed.
    pub error: ReadError,
    /// No payload before this offset matches.
    pub searched_to: Offset,
}

impl From<SearchError> for ReadError {
    fn from(failed: SearchError) -> Self {
        failed.error
    }
}
