//! The errors that handlers report to clients, and their form in a response.

use kafka_protocol::error::ResponseError;
use kafka_protocol::protocol::StrBytes;

use crate::api::wire::to_wire_message;

/// A Kafka error code, and the reason that the client is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiError {
    pub(super) error: ResponseError,
    pub(super) reason: String,
}

impl ApiError {
    pub(super) fn new(error: ResponseError, reason: impl Into<String>) -> Self {
        Self { error, reason: reason.into() }
    }
}

/// Gives Kafka's default message for the error as the reason.
impl From<ResponseError> for ApiError {
    fn from(error: ResponseError) -> Self {
        Self::new(error, error.to_string())
    }
}

/// The `error_code` and `error_message` fields of a response. The default means success.
#[derive(Clone, Debug, Default)]
pub(super) struct ErrorFields {
    pub(super) code: i16,
    pub(super) message: Option<StrBytes>,
}

impl ErrorFields {
    /// Replaces a null message with an empty one, which Kafka sends in a few APIs.
    pub(super) fn or_empty_message(self) -> Self {
        Self { code: self.code, message: Some(self.message.unwrap_or_default()) }
    }
}

impl From<ApiError> for ErrorFields {
    fn from(ApiError { error, reason }: ApiError) -> Self {
        Self { code: error.code(), message: Some(to_wire_message(&reason)) }
    }
}

impl From<Result<(), ApiError>> for ErrorFields {
    fn from(result: Result<(), ApiError>) -> Self {
        result.err().map(Self::from).unwrap_or_default()
    }
}

/// Returns the Kafka error code of a result, which is 0 for success.
pub(super) fn to_error_code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}
