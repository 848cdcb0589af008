//! The kinds of anomalies, with the names defined in `docs/checker/anomalies.md`.

use crate::history::ProtocolRule;

/// A kind of anomaly. Variants are in report order, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnomalyKind {
    LostWrite,
    Unseen,
    Vanished,
    LostLatestRecord,
    ResurrectedRecord,
    AbortedRead,
    ReadBeforeCommit,
    TornTransaction,
    DuplicateOutput,
    MissingOutput,
    GarbageRead,
    ResurrectedTopic,
    NonlinearizableTopic,
    InconsistentOffsets,
    Duplicate,
    DuplicateAppend,
    WrongDuplicateOffset,
    SequenceGap,
    Unprocessed,
    DoubleAssignment,
    LostCommit,
    NonmonotonicCommit,
    StaleGenerationCommit,
    ZombieCommit,
    PhantomCommit,
    ShareLost,
    DeliveredAfterAck,
    DoubleAck,
    DuplicateDeliveryCount,
    OverLimit,
    EarlyRetry,
    DeadLetterLost,
    DeadLetterDuplicate,
    DeadLetterSpurious,
    ShareStuck,
    EndNotReached,
    SpuriousOutOfRange,
    NonmonotonicEndOffset,
    IntPollSkip,
    PollSkip,
    IntNonmonotonicPoll,
    NonmonotonicPoll,
    NonmonotonicSend,
    NotJson,
    MalformedEnvelope,
    UnknownDestination,
    LateReply,
    MalformedReply,
    UnexpectedReply,
    NeverSucceeds,
    Stuck,
    Availability,
}

pub(super) struct AnomalyDefinition {
    pub(super) kind: AnomalyKind,
    pub(super) name: &'static str,
    pub(super) meaning: &'static str,
}

const fn define(kind: AnomalyKind, name: &'static str, meaning: &'static str) -> AnomalyDefinition {
    AnomalyDefinition { kind, name, meaning }
}

/// The name and explanation of each anomaly, in the order of [`AnomalyKind`].
pub(super) const ANOMALY_TABLE: [AnomalyDefinition; 52] = [
    define(AnomalyKind::LostWrite, "lost-write", "An acknowledged message was lost."),
    define(AnomalyKind::Unseen, "unseen", "An acknowledged message never became readable."),
    define(
        AnomalyKind::Vanished,
        "vanished",
        "A message that had been read was missing from the final polls.",
    ),
    define(
        AnomalyKind::LostLatestRecord,
        "lost-latest-record",
        "Compaction removed the latest record for a key.",
    ),
    define(
        AnomalyKind::ResurrectedRecord,
        "resurrected-record",
        "A record removed by compaction reappeared.",
    ),
    define(
        AnomalyKind::AbortedRead,
        "G1a",
        "A poll returned a message from a failed send or an aborted transaction.",
    ),
    define(
        AnomalyKind::ReadBeforeCommit,
        "read-before-commit",
        "A read_committed poll returned a message from an open transaction.",
    ),
    define(
        AnomalyKind::TornTransaction,
        "torn-transaction",
        "Only part of a transaction became visible.",
    ),
    define(
        AnomalyKind::DuplicateOutput,
        "duplicate-output",
        "Two committed transactions processed the same input.",
    ),
    define(
        AnomalyKind::MissingOutput,
        "missing-output",
        "An input offset was committed without its output.",
    ),
    define(
        AnomalyKind::GarbageRead,
        "garbage-read",
        "A poll returned a message that no client had sent.",
    ),
    define(
        AnomalyKind::ResurrectedTopic,
        "resurrected-topic",
        "A deleted topic or its data reappeared.",
    ),
    define(
        AnomalyKind::NonlinearizableTopic,
        "nonlinearizable-topic",
        "The admin requests for a topic were not linearizable.",
    ),
    define(
        AnomalyKind::InconsistentOffsets,
        "inconsistent-offsets",
        "Two different messages had the same offset.",
    ),
    define(AnomalyKind::Duplicate, "duplicate", "A message appeared at two offsets."),
    define(
        AnomalyKind::DuplicateAppend,
        "duplicate-append",
        "An idempotent producer's message appeared at two offsets.",
    ),
    define(
        AnomalyKind::WrongDuplicateOffset,
        "wrong-duplicate-offset",
        "A message was acknowledged with the wrong offset.",
    ),
    define(
        AnomalyKind::SequenceGap,
        "sequence-gap",
        "An idempotent producer's message was missing, but a later one was written.",
    ),
    define(
        AnomalyKind::Unprocessed,
        "unprocessed",
        "A consumer group never received an acknowledged message.",
    ),
    define(
        AnomalyKind::DoubleAssignment,
        "double-assignment",
        "A partition was assigned to two group members in the same generation.",
    ),
    define(AnomalyKind::LostCommit, "lost-commit", "An acknowledged offset commit was lost."),
    define(
        AnomalyKind::NonmonotonicCommit,
        "nonmonotonic-commit",
        "A committed offset moved backward.",
    ),
    define(
        AnomalyKind::StaleGenerationCommit,
        "stale-generation-commit",
        "An offset commit from a stale generation was accepted.",
    ),
    define(
        AnomalyKind::ZombieCommit,
        "zombie-commit",
        "A replaced group member committed an offset.",
    ),
    define(
        AnomalyKind::PhantomCommit,
        "phantom-commit",
        "An offset fetch returned an offset that no client had committed.",
    ),
    define(AnomalyKind::ShareLost, "share-lost", "A share group lost a record."),
    define(
        AnomalyKind::DeliveredAfterAck,
        "delivered-after-ack",
        "A record was delivered after a successful Accept or Reject.",
    ),
    define(
        AnomalyKind::DoubleAck,
        "double-ack",
        "A record was successfully accepted or rejected twice.",
    ),
    define(
        AnomalyKind::DuplicateDeliveryCount,
        "duplicate-delivery-count",
        "Two deliveries of a record had the same delivery count.",
    ),
    define(
        AnomalyKind::OverLimit,
        "over-limit",
        "A delivery count was outside the delivery limit.",
    ),
    define(
        AnomalyKind::EarlyRetry,
        "early-retry",
        "A record was delivered again before its retry backoff had ended.",
    ),
    define(
        AnomalyKind::DeadLetterLost,
        "dead-letter-lost",
        "A rejected or exhausted record had no dead letter.",
    ),
    define(
        AnomalyKind::DeadLetterDuplicate,
        "dead-letter-duplicate",
        "A record had more than one dead letter.",
    ),
    define(
        AnomalyKind::DeadLetterSpurious,
        "dead-letter-spurious",
        "A record that was neither rejected nor exhausted had a dead letter.",
    ),
    define(
        AnomalyKind::ShareStuck,
        "share-stuck",
        "A share group's lag did not reach 0 after all faults were healed.",
    ),
    define(
        AnomalyKind::EndNotReached,
        "end-not-reached",
        "A consumer could not reach the reported end offset.",
    ),
    define(
        AnomalyKind::SpuriousOutOfRange,
        "spurious-out-of-range",
        "A poll at a valid offset was rejected as out of range.",
    ),
    define(
        AnomalyKind::NonmonotonicEndOffset,
        "nonmonotonic-end-offset",
        "A log's end offset moved backward.",
    ),
    define(
        AnomalyKind::IntPollSkip,
        "int-poll-skip",
        "A poll skipped a message in the middle of its response.",
    ),
    define(
        AnomalyKind::PollSkip,
        "poll-skip",
        "A poll skipped a message at the start of its response.",
    ),
    define(
        AnomalyKind::IntNonmonotonicPoll,
        "int-nonmonotonic-poll",
        "Offsets did not increase within a poll response.",
    ),
    define(
        AnomalyKind::NonmonotonicPoll,
        "nonmonotonic-poll",
        "A poll returned messages below the requested offset.",
    ),
    define(
        AnomalyKind::NonmonotonicSend,
        "nonmonotonic-send",
        "A client's later send did not get a higher offset.",
    ),
    define(
        AnomalyKind::NotJson,
        ProtocolRule::NotJson.name(),
        "A node wrote a line that is not a JSON object.",
    ),
    define(
        AnomalyKind::MalformedEnvelope,
        ProtocolRule::MalformedEnvelope.name(),
        "A node wrote a JSON object that is not a valid message envelope.",
    ),
    define(
        AnomalyKind::UnknownDestination,
        ProtocolRule::UnknownDestination.name(),
        "A node sent a message to an unknown destination.",
    ),
    define(
        AnomalyKind::LateReply,
        ProtocolRule::LateReply.name(),
        "A node replied after the client had timed out.",
    ),
    define(
        AnomalyKind::MalformedReply,
        ProtocolRule::MalformedReply.name(),
        "A reply had missing, invalid or unknown fields.",
    ),
    define(
        AnomalyKind::UnexpectedReply,
        ProtocolRule::UnexpectedReply.name(),
        "A node replied to an unknown request, or replied twice.",
    ),
    define(AnomalyKind::NeverSucceeds, "never-succeeds", "One type of operation never succeeded."),
    define(
        AnomalyKind::Stuck,
        "stuck",
        "A client was blocked for at least 10 s with no fault active.",
    ),
    define(
        AnomalyKind::Availability,
        "availability",
        "Fewer operations succeeded than --availability requires.",
    ),
];

impl From<ProtocolRule> for AnomalyKind {
    fn from(rule: ProtocolRule) -> Self {
        match rule {
            ProtocolRule::NotJson => Self::NotJson,
            ProtocolRule::MalformedEnvelope => Self::MalformedEnvelope,
            ProtocolRule::UnknownDestination => Self::UnknownDestination,
            ProtocolRule::LateReply => Self::LateReply,
            ProtocolRule::MalformedReply => Self::MalformedReply,
            ProtocolRule::UnexpectedReply => Self::UnexpectedReply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ANOMALY_TABLE, ProtocolRule};

    #[test]
    fn table_order_matches_enum_order() {
        for (index, definition) in ANOMALY_TABLE.into_iter().enumerate() {
            assert_eq!(definition.kind as usize, index);
        }
    }

    #[test]
    fn rule_names_match_serialized_names() {
        let names = ANOMALY_TABLE.iter().map(|definition| definition.name);
        let rules =
            names.filter_map(|name| serde_json::from_value::<ProtocolRule>(name.into()).ok());
        assert_eq!(rules.count(), 6);
    }

    #[test]
    fn docs_define_every_anomaly_in_order() {
        let page = include_str!("../../../../docs/checker/anomalies.md");
        let defined: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("## `")).collect();
        let names: Vec<_> =
            ANOMALY_TABLE.iter().map(|definition| format!("{}`", definition.name)).collect();
        assert_eq!(defined, names);
    }
}
