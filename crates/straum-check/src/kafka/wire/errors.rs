//! Classifies Kafka error codes by their effect. `docs/checker/kafka.md` has the same table.
//!
//! Source: <https://kafka.apache.org/protocol.html#protocol_error_codes>, and Kafka's
//! `ReplicaManager.appendRecords` for errors that can occur after the append.

/// A Kafka error code. 0 means success.
pub(crate) type ErrorCode = i16;

// The codes that clients react to. `history` defines those that the checker also needs.
pub(crate) const OFFSET_OUT_OF_RANGE: ErrorCode = 1;
pub(crate) const NOT_LEADER_OR_FOLLOWER: ErrorCode = 6;
pub(crate) const NOT_COORDINATOR: ErrorCode = 16;
pub(crate) const UNKNOWN_MEMBER_ID: ErrorCode = 25;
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

/// The error codes that the clients expect, with their names and classes. Any other code is
/// indeterminate.
pub(crate) const ERROR_CODES: [(ErrorCode, &str, ErrorClass); 50] = [
    (0, "NONE", ErrorClass::Success),
    (1, "OFFSET_OUT_OF_RANGE", ErrorClass::Rejected),
    (2, "CORRUPT_MESSAGE", ErrorClass::Retriable),
    (3, "UNKNOWN_TOPIC_OR_PARTITION", ErrorClass::Retriable),
    (5, "LEADER_NOT_AVAILABLE", ErrorClass::Retriable),
    (6, "NOT_LEADER_OR_FOLLOWER", ErrorClass::Retriable),
    (7, "REQUEST_TIMED_OUT", ErrorClass::Indeterminate),
    (10, "MESSAGE_TOO_LARGE", ErrorClass::Rejected),
    (14, "COORDINATOR_LOAD_IN_PROGRESS", ErrorClass::Indeterminate),
    (15, "COORDINATOR_NOT_AVAILABLE", ErrorClass::Indeterminate),
    (16, "NOT_COORDINATOR", ErrorClass::Indeterminate),
    (17, "INVALID_TOPIC_EXCEPTION", ErrorClass::Rejected),
    (19, "NOT_ENOUGH_REPLICAS", ErrorClass::Retriable),
    (20, "NOT_ENOUGH_REPLICAS_AFTER_APPEND", ErrorClass::Indeterminate),
    (21, "INVALID_REQUIRED_ACKS", ErrorClass::Rejected),
    (22, "ILLEGAL_GENERATION", ErrorClass::Rejected),
    (25, "UNKNOWN_MEMBER_ID", ErrorClass::Rejected),
    (27, "REBALANCE_IN_PROGRESS", ErrorClass::Rejected),
    (29, "TOPIC_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    (30, "GROUP_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    (31, "CLUSTER_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    (35, "UNSUPPORTED_VERSION", ErrorClass::Rejected),
    (36, "TOPIC_ALREADY_EXISTS", ErrorClass::Rejected),
    (37, "INVALID_PARTITIONS", ErrorClass::Rejected),
    (40, "INVALID_CONFIG", ErrorClass::Rejected),
    (42, "INVALID_REQUEST", ErrorClass::Rejected),
    (43, "UNSUPPORTED_FOR_MESSAGE_FORMAT", ErrorClass::Rejected),
    (45, "OUT_OF_ORDER_SEQUENCE_NUMBER", ErrorClass::Rejected),
    (47, "INVALID_PRODUCER_EPOCH", ErrorClass::Rejected),
    (48, "INVALID_TXN_STATE", ErrorClass::Rejected),
    (49, "INVALID_PRODUCER_ID_MAPPING", ErrorClass::Rejected),
    (50, "INVALID_TRANSACTION_TIMEOUT", ErrorClass::Rejected),
    (51, "CONCURRENT_TRANSACTIONS", ErrorClass::Retriable),
    (53, "TRANSACTIONAL_ID_AUTHORIZATION_FAILED", ErrorClass::Rejected),
    (56, "KAFKA_STORAGE_ERROR", ErrorClass::Indeterminate),
    (59, "UNKNOWN_PRODUCER_ID", ErrorClass::Rejected),
    (79, "MEMBER_ID_REQUIRED", ErrorClass::Rejected),
    (82, "FENCED_INSTANCE_ID", ErrorClass::Rejected),
    (87, "INVALID_RECORD", ErrorClass::Rejected),
    (88, "UNSTABLE_OFFSET_COMMIT", ErrorClass::Retriable),
    (89, "THROTTLING_QUOTA_EXCEEDED", ErrorClass::Retriable),
    (90, "PRODUCER_FENCED", ErrorClass::Rejected),
    (110, "FENCED_MEMBER_EPOCH", ErrorClass::Rejected),
    (113, "STALE_MEMBER_EPOCH", ErrorClass::Rejected),
    (120, "TRANSACTION_ABORTABLE", ErrorClass::Rejected),
    (121, "INVALID_RECORD_STATE", ErrorClass::Rejected),
    (122, "SHARE_SESSION_NOT_FOUND", ErrorClass::Rejected),
    (123, "INVALID_SHARE_SESSION_EPOCH", ErrorClass::Rejected),
    (133, "SHARE_SESSION_LIMIT_REACHED", ErrorClass::Rejected),
    (-1, "UNKNOWN_SERVER_ERROR", ErrorClass::Indeterminate),
];

pub(crate) fn classify_error(code: ErrorCode) -> ErrorClass {
    ERROR_CODES
        .iter()
        .find(|(candidate, ..)| *candidate == code)
        .map_or(ErrorClass::Indeterminate, |(.., class)| *class)
}

/// Returns the name of an error code, such as `KAFKA_STORAGE_ERROR`.
pub(crate) fn error_name(code: ErrorCode) -> String {
    let entry = ERROR_CODES.iter().find(|(candidate, ..)| *candidate == code);
    entry.map_or_else(|| format!("error {code}"), |(_, name, _)| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::{ERROR_CODES, ErrorClass};

    #[test]
    fn documented_table_matches_error_codes() {
        let page = include_str!("../../../../../docs/checker/kafka.md");
        let rows: Vec<_> = page.lines().collect();
        for (code, name, class) in ERROR_CODES {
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
