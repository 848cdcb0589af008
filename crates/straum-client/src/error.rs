//! The errors of the client. Each is displayed as one line that says what failed, on what, and why.

use std::fmt;

use kafka_protocol::error::ResponseError;
use kafka_protocol::protocol::StrBytes;
use straum_protocol::names::error_name;

use super::TopicPartition;

/// The result of a client operation.
pub type Result<T> = std::result::Result<T, ClientError>;

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A broker could not be reached, or did not respond. A write may have taken effect.
    #[error("{0}")]
    Unreachable(String),
    /// A connector knows that a broker is down, so the operation is not retried.
    #[error("{0}")]
    Down(String),
    /// The TLS handshake or SASL authentication failed.
    #[error("{0}")]
    Authentication(String),
    /// The broker does not support a request that the operation needs.
    #[error("{address} does not support {api}")]
    Unsupported {
        /// The broker's address.
        address: String,
        /// The name and version of the API.
        api: String,
    },
    /// The broker responded with an error code.
    #[error("{subject}: {reason} ({})", error_name(*.code))]
    Rejected {
        /// What the error is about.
        subject: Subject,
        /// The error code.
        code: ResponseError,
        /// The broker's message, or else the meaning of the code.
        reason: String,
    },
    /// The result would take more memory than the caller allows.
    #[error("{0}")]
    TooLarge(String),
    /// The arguments or the broker's data are invalid.
    #[error("{0}")]
    Invalid(String),
}

impl ClientError {
    /// Returns the broker's error code, if it sent one.
    pub fn code(&self) -> Option<ResponseError> {
        match self {
            Self::Rejected { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether ACLs deny the operation.
    pub fn is_denied(&self) -> bool {
        self.code().is_some_and(|code| error_name(code).ends_with("_AUTHORIZATION_FAILED"))
    }

    /// Returns whether a topic, partition, group or user does not exist.
    pub fn is_not_found(&self) -> bool {
        use ResponseError::{GroupIdNotFound, ResourceNotFound, UnknownTopicOrPartition};
        matches!(self.code(), Some(UnknownTopicOrPartition | GroupIdNotFound | ResourceNotFound))
    }

    pub(super) fn is_retriable(&self) -> bool {
        matches!(self, Self::Unreachable(_))
            || self.code().is_some_and(|code| code.is_retriable()) && !self.is_not_found()
    }

    /// Returns whether another broker, or a later attempt, may succeed. A leader can be unaware of
    /// a new topic, so only metadata can tell that it does not exist.
    pub(super) fn may_be_misrouted(&self) -> bool {
        self.is_retriable() || self.code() == Some(ResponseError::UnknownTopicOrPartition)
    }
}

/// The resource that an error is about, such as `topic "orders"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject(String);

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Subject {
    pub(super) fn new(description: &str) -> Self {
        Self(description.to_owned())
    }

    pub(super) fn named(kind: &str, name: &str) -> Self {
        Self(format!("{kind} {name:?}"))
    }

    pub(super) fn topic(name: &str) -> Self {
        Self::named("topic", name)
    }

    pub(super) fn group(id: &str) -> Self {
        Self::named("group", id)
    }

    pub(super) fn partition(TopicPartition { topic, partition }: &TopicPartition) -> Self {
        Self(format!("partition {partition} of topic {topic:?}"))
    }

    pub(super) fn error(self, code: ResponseError) -> ClientError {
        ClientError::Rejected { subject: self, code, reason: describe(code).to_owned() }
    }
}

/// Converts a response's error code and message into a result.
pub(super) fn check(
    code: i16,
    message: Option<&StrBytes>,
    subject: impl FnOnce() -> Subject,
) -> Result<()> {
    let Some(code) = ResponseError::try_from_code(code) else { return Ok(()) };
    let mut error = subject().error(code);
    // Kafka's messages for denials and missing resources repeat the code, or the whole request.
    let is_informative = !error.is_denied() && !error.is_not_found();
    let message = message.filter(|text| !text.is_empty() && ***text != code.to_string());
    if is_informative
        && let Some(message) = message
        && let ClientError::Rejected { reason, .. } = &mut error
    {
        *reason = message.trim_end_matches('.').replace(char::is_control, " ");
    }
    Err(error)
}

fn describe(code: ResponseError) -> &'static str {
    use ResponseError as Code;
    match code {
        Code::UnknownTopicOrPartition | Code::GroupIdNotFound | Code::ResourceNotFound => {
            "does not exist"
        }
        Code::TopicAlreadyExists | Code::DuplicateResource => "already exists",
        Code::TopicAuthorizationFailed => "the topic's ACLs do not allow this operation",
        Code::GroupAuthorizationFailed => "the group's ACLs do not allow this operation",
        Code::ClusterAuthorizationFailed => "the cluster's ACLs do not allow this operation",
        Code::NonEmptyGroup => "has active members; stop its consumers first",
        Code::InvalidTopicException => "the name is invalid, or the topic is internal",
        Code::MessageTooLarge | Code::RecordListTooLarge => {
            "a record exceeds the topic's max.message.bytes"
        }
        Code::OffsetOutOfRange => "the offset is out of range",
        Code::PolicyViolation => "the topic's configuration does not allow this",
        Code::LeaderNotAvailable | Code::NotLeaderOrFollower => "its leader is not available",
        Code::CoordinatorNotAvailable | Code::CoordinatorLoadInProgress | Code::NotCoordinator => {
            "the coordinator is not available"
        }
        Code::KafkaStorageError => "the broker's storage is full, failing or corrupt; see its log",
        Code::RequestTimedOut => "the broker timed out; the request may still take effect",
        _ => "the broker rejected the request",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_one_line_with_the_best_available_reason() {
        let line = |code: ResponseError, message: &'static str| {
            let message = StrBytes::from_static_str(message);
            check(code.code(), Some(&message), || Subject::topic("t\n")).unwrap_err().to_string()
        };
        assert_eq!(
            line(ResponseError::InvalidConfig, "Bad\nvalue."),
            r#"topic "t\n": Bad value (INVALID_CONFIG)"#
        );
        assert_eq!(
            line(ResponseError::TopicAlreadyExists, "TopicAlreadyExists"),
            r#"topic "t\n": already exists (TOPIC_ALREADY_EXISTS)"#
        );
        let denied = line(ResponseError::TopicAuthorizationFailed, "Request(…)");
        assert!(denied.contains("the topic's ACLs do not allow"), "{denied}");
    }
}
