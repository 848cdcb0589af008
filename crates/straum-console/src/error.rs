//! The errors of the console's API.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use straum_broker::broker::handle::BrokerError;
use straum_client::error::ClientError;

/// The maximum number of reasons that a response gives for its unknown values.
const MAX_UNKNOWNS: usize = 5;

/// A failed API call.
#[derive(Debug)]
pub(super) struct ConsoleError {
    pub(super) status: StatusCode,
    /// A line to show to the user.
    pub(super) message: String,
}

/// The outcome of an API call, or of a step of one.
pub(super) type Result<T = serde_json::Value> = std::result::Result<T, ConsoleError>;

impl ConsoleError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(super) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }
}

impl From<ClientError> for ConsoleError {
    fn from(error: ClientError) -> Self {
        let status = match &error {
            ClientError::Unreachable(_) | ClientError::Down(_) => StatusCode::SERVICE_UNAVAILABLE,
            error if error.is_denied() => StatusCode::FORBIDDEN,
            error if error.is_not_found() => StatusCode::NOT_FOUND,
            _ => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

impl From<BrokerError> for ConsoleError {
    fn from(error: BrokerError) -> Self {
        Self::unavailable(format!("The broker did not respond: {error}"))
    }
}

/// The distinct reasons why some values in a response are unknown.
#[derive(Debug, Default, serde::Serialize)]
pub(super) struct Unknowns(BTreeSet<String>);

impl Unknowns {
    pub(super) fn add(&mut self, reason: &(impl ToString + ?Sized)) {
        if self.0.len() < MAX_UNKNOWNS {
            self.0.insert(reason.to_string());
        }
    }

    /// Returns a result's value, or else records why it is unknown.
    pub(super) fn check<T>(&mut self, result: std::result::Result<T, ClientError>) -> Option<T> {
        result.inspect_err(|error| self.add(error)).ok()
    }
}
