//! Client errors in Maelstrom's protocol. Every code except [`Crash`](ErrorCode::Crash) is
//! definite: the request had no effect.
//!
//! Source: Maelstrom's `doc/protocol.md`, "Errors".

use straum_engine::Rejection;

/// The Maelstrom error codes that this node uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    /// The node does not support this request.
    NotSupported = 10,
    /// The node cannot serve the request now. A retry may succeed.
    TemporarilyUnavailable = 11,
    /// The request does not match the schema of its type.
    MalformedRequest = 12,
    /// The outcome is unknown.
    Crash = 13,
    /// The request conflicts with the node's state.
    PreconditionFailed = 22,
}

/// An error reply to a client request.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub(crate) code: ErrorCode,
    /// A human-readable description of what is wrong and what was expected.
    pub(crate) text: String,
}

impl RequestError {
    pub(crate) fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    pub(crate) fn malformed(text: impl Into<String>) -> Self {
        Self::new(ErrorCode::MalformedRequest, text)
    }

    /// Converts the engine's rejection of a `send` or a `poll`.
    pub(crate) fn from_rejection(rejection: &Rejection) -> Self {
        let code = match rejection {
            Rejection::TooLarge { .. } | Rejection::Invalid(_) => ErrorCode::MalformedRequest,
            Rejection::NoCapacity(_) => ErrorCode::TemporarilyUnavailable,
            _ => ErrorCode::Crash,
        };
        Self::new(code, rejection.to_string())
    }

    /// Converts the engine's rejection of a `commit_offsets`. The error is always indefinite,
    /// because Maelstrom's checker would treat a definite error as a skipped message.
    pub(crate) fn from_commit_rejection(rejection: &Rejection) -> Self {
        Self::new(ErrorCode::Crash, rejection.to_string())
    }
}
