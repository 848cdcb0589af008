//! Errors that a program can match on. None says more than is certain.

use std::fmt;
use std::io;

/// A command was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refused {
    /// Something is larger than any journal takes.
    TooLarge {
        /// The part that is too large: the key, the record, or all that must be in one entry.
        what: &'static str,
        /// The size of that part, in bytes.
        size_bytes: usize,
        /// The largest size that is taken, in bytes.
        limit_bytes: usize,
    },
    /// The command is invalid, as said here.
    Malformed(&'static str),
    /// A segment is being sorted, and the command cannot be taken meanwhile. It can after one of the next syncs.
    Busy,
    /// The disk is full. The command may be taken later, and records can be read meanwhile.
    Full(String),
    /// The journal has failed, as said here. The process must end, and recover when it starts again.
    Failed(String),
}

impl Refused {
    /// Refuses `what` if it is larger than the limit.
    pub(crate) fn at_most(
        what: &'static str,
        size_bytes: usize,
        limit_bytes: usize,
    ) -> Result<(), Self> {
        if size_bytes > limit_bytes {
            return Err(Self::TooLarge { what, size_bytes, limit_bytes });
        }
        Ok(())
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge { what, size_bytes, limit_bytes } => {
                write!(f, "the {what} has {size_bytes} bytes, the limit is {limit_bytes}")
            }
            Self::Malformed(reason) => f.write_str(reason),
            Self::Busy => f.write_str("a segment is being sorted: this works again after that"),
            Self::Full(reason) => {
                write!(f, "there is no room ({reason}): this works again when there is")
            }
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for Refused {}

/// The journal could not be written or synced. What was acknowledged before is safe; whether commands since the last
/// sync are durable is unknown. The process must end, and recover when it starts again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalFailure {
    /// The step that failed.
    pub doing: &'static str,
    /// The kind of the system's error.
    pub kind: io::ErrorKind,
    /// The system's message.
    pub reason: String,
}

impl JournalFailure {
    pub(crate) fn new(doing: &'static str, error: &io::Error) -> Self {
        Self { doing, kind: error.kind(), reason: error.to_string() }
    }
}

impl fmt::Display for JournalFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.doing, self.reason)
    }
}

impl std::error::Error for JournalFailure {}

impl From<JournalFailure> for Refused {
    fn from(failed: JournalFailure) -> Self {
        Self::Failed(failed.to_string())
    }
}

/// Records could not be read. Nothing was changed by that, and other logs can be read.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadError {
    /// The file system or the object store failed. Another try may succeed.
    Io {
        /// The file's name.
        file: String,
        /// The system's error.
        error: io::Error,
    },
    /// The bytes are not those that were written.
    Damaged {
        /// The file's name.
        file: String,
        /// The first damaged place, in bytes from the beginning of the file.
        byte: u64,
    },
}

impl ReadError {
    /// Whether the records were removed before they were read.
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Io { error, .. } if error.kind() == io::ErrorKind::NotFound)
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { file, error } => write!(f, "cannot read {file}: {error}"),
            Self::Damaged { file, byte } => write!(f, "{file} is damaged at byte {byte}"),
        }
    }
}

impl std::error::Error for ReadError {}
