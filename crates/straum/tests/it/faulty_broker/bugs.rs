//! The injectable bugs, how often each triggers, and the anomalies that the checker must report.

use kafka_protocol::messages::ApiKey;

/// An injectable broker bug. Bugs trigger on a counter, never on time or at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Fetches omit the first record of each multi-record batch whose base offset is a multiple of
    /// 16.
    DropRecord,
    /// Every 20th batch is acknowledged at the log end offset but never reaches the broker.
    SwallowProduce,
    /// Every 50th batch is rejected with `INVALID_RECORD`, but its producer's later batches are
    /// appended.
    RejectAndContinue,
    /// Every 50th batch is appended but rejected with `INVALID_RECORD`.
    RejectAppended,
    /// Every 20th batch is appended a second time, as if from another producer.
    AppendTwice,
    /// Every 50th batch is appended, but the connection is closed. The retry is acknowledged at the
    /// log end offset instead of its original offset.
    NewOffsetForDuplicate,
    /// Every 100th batch stalls its partition: connections that produce to it get no more
    /// responses.
    NeverRespond,
    /// In every 20th non-empty response, the first batch is replaced with one from another
    /// partition.
    WrongPartition,
    /// Every 3rd response with two or more batches for a partition omits the second-to-last batch.
    SkipBatch,
    /// Every 3rd response with two or more batches for a partition swaps the last two.
    ReorderBatches,
    /// Compaction removes the latest value of a key if its offset is a multiple of 8.
    RemoveNewest,
    /// Compaction removes tombstones immediately.
    RemoveTombstone,
    /// A value that compaction has removed reappears later if its offset is a multiple of 8.
    ResurrectRecord,
    /// Every 20th fetch at the log end offset fails with `OFFSET_OUT_OF_RANGE`.
    OutOfRange,
    /// Every 3rd nonzero latest offset is reported as 0.
    ZeroLatestOffset,
    /// A member is also assigned another member's partitions.
    AssignTwice,
    /// With broker-side assignment, members get another member's partitions before it revokes them.
    AssignBeforeRevoke,
    /// Only a group's first offset commit per partition is stored. Later ones are acknowledged but
    /// lost.
    LoseOffsetCommit,
    /// One member per generation is silently evicted, and its offset commits are still
    /// acknowledged.
    AcceptZombieCommit,
    /// A recreated topic contains the first batch of the deleted topic.
    LeakDeletedBatch,
    /// A deleted topic is recreated after two `ListOffsets` requests for it have failed.
    ResurrectTopic,
    /// A Release that ends a `ShareAcknowledge` request is applied as an Accept.
    AcceptReleased,
    /// An Accept that ends a `ShareAcknowledge` request is applied as a Release.
    ReleaseAccepted,
    /// A Reject that ends a `ShareAcknowledge` request is applied as an Accept.
    AcceptRejected,
    /// An Accept that ends a `ShareAcknowledge` request is applied as a Reject.
    RejectAccepted,
    /// Every delivery count is reported as 1.
    FreezeDeliveryCount,
    /// Every delivery raises the count by the delivery limit instead of by 1.
    InflateDeliveryCount,
    /// `read_committed` exposes open transactions: the last stable offset equals the high
    /// watermark.
    ExposeOpenTransactions,
    /// Fetch responses omit the list of aborted transactions.
    OmitAbortedList,
    /// For every 20th batch, its partition reports the transaction as aborted, whatever the real
    /// outcome.
    AbortInOnePartition,
    /// The transaction is committed after every 10th batch, as if a delayed `EndTxn` had arrived.
    CommitEarly,
    /// Transactional offsets are committed immediately, whatever the transaction's outcome. Every
    /// 5th transaction commit is turned into an abort and fails with `PRODUCER_FENCED`.
    CommitStagedOffsets,
    /// Transactional offsets are acknowledged but never committed.
    LoseStagedOffsets,
}

/// A bug, the APIs it intercepts, its trigger interval, and its expected anomalies. The checker
/// must report at least one of them.
type BugSpec = (Bug, &'static [ApiKey], u64, &'static [&'static str]);

const BUG_SPECS: [BugSpec; 33] = [
    (Bug::DropRecord, &[ApiKey::Fetch], 1, &["lost-write"]),
    (Bug::SwallowProduce, &[ApiKey::Produce], 20, &["lost-write", "unseen"]),
    (Bug::RejectAndContinue, &[ApiKey::Produce], 50, &["sequence-gap"]),
    (Bug::RejectAppended, &[ApiKey::Produce], 50, &["G1a"]),
    (Bug::AppendTwice, &[ApiKey::Produce], 20, &["duplicate-append"]),
    (Bug::NewOffsetForDuplicate, &[ApiKey::Produce], 50, &["wrong-duplicate-offset"]),
    (Bug::NeverRespond, &[ApiKey::Produce], 100, &["stuck"]),
    (Bug::WrongPartition, &[ApiKey::Fetch], 20, &["garbage-read"]),
    (Bug::SkipBatch, &[ApiKey::Fetch], 3, &["int-poll-skip", "poll-skip"]),
    (Bug::ReorderBatches, &[ApiKey::Fetch], 3, &["int-nonmonotonic-poll"]),
    (Bug::RemoveNewest, &[ApiKey::Fetch], 1, &["lost-latest-record"]),
    (Bug::RemoveTombstone, &[ApiKey::Fetch], 1, &["lost-latest-record"]),
    (Bug::ResurrectRecord, &[ApiKey::Fetch], 1, &["resurrected-record"]),
    (Bug::OutOfRange, &[ApiKey::Fetch], 20, &["spurious-out-of-range"]),
    (Bug::ZeroLatestOffset, &[ApiKey::ListOffsets], 3, &["nonmonotonic-end-offset"]),
    (Bug::AssignTwice, &[ApiKey::SyncGroup], 1, &["double-assignment"]),
    (
        Bug::AssignBeforeRevoke,
        &[ApiKey::ConsumerGroupHeartbeat],
        1,
        &["double-assignment", "stale-generation-commit"],
    ),
    (Bug::LoseOffsetCommit, &[ApiKey::OffsetCommit], 1, &["nonmonotonic-commit", "lost-commit"]),
    (
        Bug::AcceptZombieCommit,
        &[ApiKey::OffsetCommit, ApiKey::Heartbeat],
        1,
        &["stale-generation-commit"],
    ),
    (Bug::LeakDeletedBatch, &[ApiKey::Produce, ApiKey::CreateTopics], 1, &["resurrected-topic"]),
    (Bug::ResurrectTopic, &[ApiKey::ListOffsets], 2, &["resurrected-topic"]),
    (Bug::AcceptReleased, &[ApiKey::ShareAcknowledge], 1, &["share-lost"]),
    (Bug::ReleaseAccepted, &[ApiKey::ShareAcknowledge], 1, &["delivered-after-ack"]),
    (Bug::AcceptRejected, &[ApiKey::ShareAcknowledge], 1, &["dead-letter-lost"]),
    (Bug::RejectAccepted, &[ApiKey::ShareAcknowledge], 1, &["dead-letter-spurious"]),
    (Bug::FreezeDeliveryCount, &[ApiKey::ShareFetch], 1, &["duplicate-delivery-count"]),
    (Bug::InflateDeliveryCount, &[ApiKey::ShareFetch], 1, &["over-limit"]),
    (Bug::ExposeOpenTransactions, &[ApiKey::Fetch], 1, &["read-before-commit"]),
    (Bug::OmitAbortedList, &[ApiKey::Fetch], 1, &["G1a"]),
    (Bug::AbortInOnePartition, &[ApiKey::Produce, ApiKey::Fetch], 20, &["lost-write", "unseen"]),
    (Bug::CommitEarly, &[ApiKey::Produce], 10, &["G1a", "read-before-commit"]),
    (Bug::CommitStagedOffsets, &[ApiKey::TxnOffsetCommit, ApiKey::EndTxn], 5, &["missing-output"]),
    (Bug::LoseStagedOffsets, &[ApiKey::TxnOffsetCommit], 1, &["duplicate-output", "lost-commit"]),
];

impl Bug {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        BUG_SPECS.iter().map(|row| row.0)
    }

    /// Returns the expected anomalies. The checker must report at least one of them.
    pub(crate) fn expected_anomalies(self) -> &'static [&'static str] {
        self.spec().3
    }

    /// Returns whether only a transactional workload can expose the bug.
    pub(crate) fn needs_transactions(self) -> bool {
        self as usize >= Self::ExposeOpenTransactions as usize
    }

    /// Returns whether only the queue workload can expose the bug.
    pub(crate) fn needs_share_groups(self) -> bool {
        matches!(self.spec().1, [ApiKey::ShareFetch | ApiKey::ShareAcknowledge])
    }

    /// Returns the API with this key, if the bug intercepts it.
    pub(super) fn intercepted_api(self, key: i16) -> Option<ApiKey> {
        self.spec().1.iter().copied().find(|api| *api as i16 == key)
    }

    pub(super) fn trigger_interval(self) -> u64 {
        self.spec().2
    }

    fn spec(self) -> &'static BugSpec {
        BUG_SPECS.iter().find(|row| row.0 == self).unwrap()
    }
}
