//! Classifies Kafka error codes by their effect. `docs/checker/kafka.md` has the same table.
//!
//! Source: <https://kafka.apache.org/protocol.html#protocol_error_codes>, and Kafka's
//! `ReplicaManager.appendRecords` for errors that can occur after the append.

/// A Kafka error code. 0 means success.
pub(crate) type ErrorCode = i16;

// The codes that clients react to. `history` defines the codes that the checker also needs.
pub(crate) const UNKNOWN_SERVER_ERROR: ErrorCode = -1;
pub(crate) const OFFSET_OUT_OF_RANGE: ErrorCode = 1;
pub(crate) const NOT_LEADER_OR_FOLLOWER: ErrorCode = 6;
pub(crate) const NOT_COORDINATOR: ErrorCode = 16;
pub(crate) const UNKNOWN_MEMBER_ID: ErrorCode = 25;
pub(crate) const INVALID_CONFIG: ErrorCode = 40;
pub(crate) const OUT_OF_ORDER_SEQUENCE_NUMBER: ErrorCode = 45;
pub(crate) const DUPLICATE_SEQUENCE_NUMBER: ErrorCode = 46;
pub(crate) const MEMBER_ID_REQUIRED: ErrorCode = 79;
/// The error Apache Kafka returns from `DeleteTopics` if a concurrent request deletes the topic
/// after its name is resolved.
pub(crate) const UNKNOWN_TOPIC_ID: ErrorCode = 100;
pub(crate) const FENCED_MEMBER_EPOCH: ErrorCode = 110;

/// The implication of an error code: whether the request took effect, and whether to retry it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The request took effect.
    Success,
    /// The request had no effect. Clients retry.
    Retriable,
    /// The request may or may not have taken effect. Clients retry.
    Indeterminate,
    /// The request had no effect, and retrying will not help.
    Rejected,
}

struct KnownError {
    code: ErrorCode,
    name: &'static str,
    class: ErrorClass,
}

const fn known(code: ErrorCode, name: &'static str, class: ErrorClass) -> KnownError {
    KnownError { code, name, class }
}

/// The error codes that the clients expect, with their names and classes. Any other code is
/// indeterminate.
static ERROR_CODES: [KnownError; 50] = [
    known(0, "NONE", ErrorClass::Success),
    known(1, "OFFSET_OUT_OF_RANGE", ErrorClass::Rejected),
    known(2, "CORRUPT_MESSAGE", ErrorClass::Retriable),
    known(3, "UNKNOWN_TOPIC_OR_PARTITION", ErrorClass::Retriable),
    known(5, "LEADER_NOT_AVAILABLE", ErrorClass::Retriable),
    known(6, "NOT_LEADER_OR_FOLLOWER", ErrorClass::Retriable),
    known(7, "REQUEST_TIMED_OUT", ErrorClass::Indeterminate),
    known(10, "MESSAGE_TOO_LARGE", ErrorClass::Rejected),
    known(14, "COORDINATOR_LOAD_IN_PROGRESS", ErrorClass::Indeterminate),
    known(15, "COORDINATOR_NOT_AVAILABLE", ErrorClass::Indeterminate),
    known(16, "NOT_COORDINATOR", ErrorClass::Indeterminate),
    known(17, "INVALID_TOPIC_EXCEPTION", ErrorClass::Rejected),
    known(19, "NOT_ENOUGH_REPLICAS", ErrorClass::Retriable),
    known(20, "NOT_ENOUGH_REPLICAS_AFTER_APPEND", ErrorClass::Indeterminate),
    known(21, "INVALID_REQUIRED_ACKS", ErrorClass::Rejected),
    known(22, "ILLEGAL_GENERATION", ErrorClass::Rejected),
    known(25, "UNKNOWN_MEMBER_ID", ErrorClass::Rejected),
    known(27, "REBALANCE_IN_PROGRESS", ErrorClass::Rejected),
    known(29, "TOPIC_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    known(30, "GROUP_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    known(31, "CLUSTER_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    known(35, "UNSUPPORTED_VERSION", ErrorClass::Rejected),
    known(36, "TOPIC_ALREADY_EXISTS", ErrorClass::Rejected),
    known(37, "INVALID_PARTITIONS", ErrorClass::Rejected),
    known(INVALID_CONFIG, "INVALID_CONFIG", ErrorClass::Rejected),
    known(42, "INVALID_REQUEST", ErrorClass::Rejected),
    known(43, "UNSUPPORTED_FOR_MESSAGE_FORMAT", ErrorClass::Rejected),
    known(45, "OUT_OF_ORDER_SEQUENCE_NUMBER", ErrorClass::Rejected),
    known(47, "INVALID_PRODUCER_EPOCH", ErrorClass::Rejected),
    known(48, "INVALID_TXN_STATE", ErrorClass::Rejected),
    known(49, "INVALID_PRODUCER_ID_MAPPING", ErrorClass::Rejected),
    known(50, "INVALID_TRANSACTION_TIMEOUT", ErrorClass::Rejected),
    known(51, "CONCURRENT_TRANSACTIONS", ErrorClass::Retriable),
    known(53, "TRANSACTIONAL_ID_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    known(56, "KAFKA_STORAGE_ERROR", ErrorClass::Indeterminate),
    known(59, "UNKNOWN_PRODUCER_ID", ErrorClass::Rejected),
    known(79, "MEMBER_ID_REQUIRED", ErrorClass::Rejected),
    known(82, "FENCED_INSTANCE_ID", ErrorClass::Rejected),
    known(87, "INVALID_RECORD", ErrorClass::Rejected),
    known(88, "UNSTABLE_OFFSET_COMMIT", ErrorClass::Retriable),
    known(89, "THROTTLING_QUOTA_EXCEEDED", ErrorClass::Retriable),
    known(90, "PRODUCER_FENCED", ErrorClass::Rejected),
    known(110, "FENCED_MEMBER_EPOCH", ErrorClass::Rejected),
    known(113, "STALE_MEMBER_EPOCH", ErrorClass::Rejected),
    known(120, "TRANSACTION_ABORTABLE", ErrorClass::Rejected),
    known(121, "INVALID_RECORD_STATE", ErrorClass::Rejected),
    known(122, "SHARE_SESSION_NOT_FOUND", ErrorClass::Rejected),
    known(123, "INVALID_SHARE_SESSION_EPOCH", ErrorClass::Rejected),
    known(133, "SHARE_SESSION_LIMIT_REACHED", ErrorClass::Rejected),
    known(-1, "UNKNOWN_SERVER_ERROR", ErrorClass::Indeterminate),
];

fn find_error(code: ErrorCode) -> Option<&'static KnownError> {
    ERROR_CODES.iter().find(|error| error.code == code)
}

pub(crate) fn classify_error(code: ErrorCode) -> ErrorClass {
    find_error(code).map_or(ErrorClass::Indeterminate, |error| error.class)
}

/// Returns the name of an error code, such as `KAFKA_STORAGE_ERROR`.
pub(crate) fn error_name(code: ErrorCode) -> String {
    find_error(code).map_or_else(|| format!("error {code}"), |error| error.name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{ERROR_CODES, ErrorClass, KnownError};

    #[test]
    fn documented_table_matches_error_codes() {
        let page = include_str!("../../../../../docs/checker/kafka.md");
        let rows: Vec<_> = page.lines().collect();
        for KnownError { code, name, class } in &ERROR_CODES {
            let label = match class {
                ErrorClass::Success => "success",
                ErrorClass::Retriable => "retriable",
                ErrorClass::Indeterminate => "indeterminate",
                ErrorClass::Rejected => "rejected",
            };
            let row = format!("| {code} | `{name}` | {label} |");
            assert!(rows.contains(&&*row), "{row}");
        }
    }
}
