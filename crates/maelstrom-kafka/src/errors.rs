//! Errors for clients, in the words of Maelstrom's protocol. Every code here but [`Crash`](ErrorCode::Crash) is definite:
//! nothing happened.
//!
//! Source: Maelstrom's `doc/protocol.md`, "Errors".

use straum_engine::Refused;

/// The error codes of Maelstrom that this node uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    /// The node does not support this request.
    NotSupported = 10,
    /// The node cannot do it now; a later try may succeed.
    TemporarilyUnavailable = 11,
    /// The request does not have the form that its type demands.
    MalformedRequest = 12,
    /// The outcome is unknown.
    Crash = 13,
    /// The request contradicts what the node already is.
    PreconditionFailed = 22,
}

/// An error for the client: the request was not carried out.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub(crate) code: ErrorCode,
    /// For a person: what is wrong, and what was expected.
    pub(crate) text: String,
}

impl RequestError {
    pub(crate) fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    pub(crate) fn malformed(text: impl Into<String>) -> Self {
        Self::new(ErrorCode::MalformedRequest, text)
    }

    /// The error for a `send` or a `poll` that the engine refuses.
    pub(crate) fn refused(why: &Refused) -> Self {
        let code = match why {
            Refused::TooLarge { .. } | Refused::Malformed(_) => ErrorCode::MalformedRequest,
            Refused::Full(_) => ErrorCode::TemporarilyUnavailable,
            _ => ErrorCode::Crash,
        };
        Self::new(code, why.to_string())
    }

    /// The error for a `commit_offsets` that the engine refuses. It is never a definite one: Maelstrom's checker takes that
    /// for a message that was skipped.
    pub(crate) fn refused_commit(why: &Refused) -> Self {
        Self::new(ErrorCode::Crash, why.to_string())
    }
}
