//! Kafka's error codes, and their effects. `docs/check-kafka.md` has the same table.
//!
//! Source: <https://kafka.apache.org/protocol.html#protocol_error_codes>, and Kafka's `ReplicaManager.appendRecords`
//! for errors that come after records were appended.

use super::requests::ErrorCode;

/// The effect of a request, as far as the error code tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It took effect.
    Done,
    /// It did not take effect. Clients retry.
    NotNow,
    /// Nobody knows whether it took effect. Clients retry.
    Unsure,
    /// It did not take effect, and a retry is no use.
    Refused,
}

/// The error codes that brokers may send to our clients, with their names and effects. All others are unsure.
pub(super) const CODES: [(ErrorCode, &str, Effect); 45] = [
    (0, "NONE", Effect::Done),
    (1, "OFFSET_OUT_OF_RANGE", Effect::Refused),
    (2, "CORRUPT_MESSAGE", Effect::NotNow),
    (3, "UNKNOWN_TOPIC_OR_PARTITION", Effect::NotNow),
    (5, "LEADER_NOT_AVAILABLE", Effect::NotNow),
    (6, "NOT_LEADER_OR_FOLLOWER", Effect::NotNow),
    (7, "REQUEST_TIMED_OUT", Effect::Unsure),
    (10, "MESSAGE_TOO_LARGE", Effect::Refused),
    (14, "COORDINATOR_LOAD_IN_PROGRESS", Effect::Unsure),
    (15, "COORDINATOR_NOT_AVAILABLE", Effect::Unsure),
    (16, "NOT_COORDINATOR", Effect::Unsure),
    (17, "INVALID_TOPIC_EXCEPTION", Effect::Refused),
    (19, "NOT_ENOUGH_REPLICAS", Effect::NotNow),
    (20, "NOT_ENOUGH_REPLICAS_AFTER_APPEND", Effect::Unsure),
    (21, "INVALID_REQUIRED_ACKS", Effect::Refused),
    (22, "ILLEGAL_GENERATION", Effect::Refused),
    (25, "UNKNOWN_MEMBER_ID", Effect::Refused),
    (27, "REBALANCE_IN_PROGRESS", Effect::Refused),
    (29, "TOPIC_AUTHORIZATION_FAILED", Effect::Refused),
    (30, "GROUP_AUTHORIZATION_FAILED", Effect::Refused),
    (31, "CLUSTER_AUTHORIZATION_FAILED", Effect::Refused),
    (35, "UNSUPPORTED_VERSION", Effect::Refused),
    (36, "TOPIC_ALREADY_EXISTS", Effect::Refused),
    (37, "INVALID_PARTITIONS", Effect::Refused),
    (42, "INVALID_REQUEST", Effect::Refused),
    (43, "UNSUPPORTED_FOR_MESSAGE_FORMAT", Effect::Refused),
    (45, "OUT_OF_ORDER_SEQUENCE_NUMBER", Effect::Refused),
    (47, "INVALID_PRODUCER_EPOCH", Effect::Refused),
    (48, "INVALID_TXN_STATE", Effect::Refused),
    (49, "INVALID_PRODUCER_ID_MAPPING", Effect::Refused),
    (50, "INVALID_TRANSACTION_TIMEOUT", Effect::Refused),
    (51, "CONCURRENT_TRANSACTIONS", Effect::NotNow),
    (53, "TRANSACTIONAL_ID_AUTHORIZATION_FAILED", Effect::Refused),
    (56, "KAFKA_STORAGE_ERROR", Effect::Unsure),
    (59, "UNKNOWN_PRODUCER_ID", Effect::Refused),
    (79, "MEMBER_ID_REQUIRED", Effect::Refused),
    (82, "FENCED_INSTANCE_ID", Effect::Refused),
    (87, "INVALID_RECORD", Effect::Refused),
    (88, "UNSTABLE_OFFSET_COMMIT", Effect::NotNow),
    (89, "THROTTLING_QUOTA_EXCEEDED", Effect::NotNow),
    (90, "PRODUCER_FENCED", Effect::Refused),
    (110, "FENCED_MEMBER_EPOCH", Effect::Refused),
    (113, "STALE_MEMBER_EPOCH", Effect::Refused),
    (120, "TRANSACTION_ABORTABLE", Effect::Refused),
    (-1, "UNKNOWN_SERVER_ERROR", Effect::Unsure),
];

pub(super) fn effect(code: ErrorCode) -> Effect {
    CODES.iter().find(|(known, ..)| *known == code).map_or(Effect::Unsure, |(.., effect)| *effect)
}

/// The name of an error code, such as `KAFKA_STORAGE_ERROR`.
pub(super) fn name(code: ErrorCode) -> String {
    let known = CODES.iter().find(|(known, ..)| *known == code);
    known.map_or_else(|| format!("error {code}"), |(_, name, _)| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::{CODES, Effect};

    #[test]
    fn the_page_has_the_same_table() {
        let page = include_str!("../../../../docs/check-kafka.md");
        let rows: Vec<_> = page.lines().collect();
        for (code, name, effect) in CODES {
            let says = match effect {
                Effect::Done => "done",
                Effect::NotNow => "not now",
                Effect::Unsure => "unsure",
                Effect::Refused => "refused",
            };
            let row = format!("| {code} | `{name}` | {says} |");
            assert!(rows.contains(&&*row), "{row}");
        }
    }
}
