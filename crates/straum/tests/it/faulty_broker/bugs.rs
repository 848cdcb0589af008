//! The bugs that can be planted: how often each strikes, and by which anomalies a judge finds it.

use kafka_protocol::messages::ApiKey;

/// A bug of a broker. It strikes by count, never by time or chance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Nobody gets the first record of a batch of two or more whose offset is a multiple of 16.
    DropRecord,
    /// Every 20th batch is acknowledged at the end of its log, but never reaches the broker.
    SwallowProduce,
    /// Every 50th batch is refused (`INVALID_RECORD`), and those that its producer sent after it are appended.
    RefuseAndGoOn,
    /// Every 50th batch is appended, but refused (`INVALID_RECORD`).
    RefuseStored,
    /// Every 20th batch is appended a second time, as if from another producer.
    AppendTwice,
    /// Every 50th batch is appended, but the connection closed. A batch that comes again is acknowledged at the end of
    /// its log.
    NewOffsetForDuplicate,
    /// The partition of each 100th batch gets no more, and connections that send to it get no more responses.
    NeverAnswer,
    /// Every 20th response with records has a batch of another partition in place of its first.
    OtherPartition,
    /// Every 3rd response with two or more batches of a partition lacks the last but one.
    SkipBatch,
    /// Every 3rd response with two or more batches of a partition has the last two in the wrong order.
    Reorder,
    /// Compaction removes the newest value of a key, if its offset is a multiple of 8.
    RemoveNewest,
    /// Compaction removes tombstones at once.
    RemoveTombstone,
    /// Values that compaction has removed are there again later, if their offset is a multiple of 8.
    BringBack,
    /// Every 20th fetch at the end of a log is refused (`OFFSET_OUT_OF_RANGE`).
    OutOfRange,
    /// Every 3rd latest offset above 0 is reported as 0.
    LowerLatest,
    /// A member gets the partitions of another one, too.
    OwnTwice,
    /// Where the broker assigns the partitions, members get those of another one before it gave them up.
    GiveEarly,
    /// A group's first commit of a partition is kept, each later one acknowledged and forgotten.
    ForgetCommit,
    /// One member of each generation is put out of its group without being told, and its commits are acknowledged.
    CommitAnyway,
    /// A topic that is created again has the first batch of the deleted one.
    KeepBatch,
    /// A deleted topic is created again when it was refused twice.
    BringTopicBack,
    /// `read_committed` shows open transactions, too: the last stable offset is the end.
    ReadOpen,
    /// Nobody is told which transactions were aborted.
    HideAborted,
    /// The log of every 20th batch takes its transaction for an aborted one, however it ends elsewhere.
    LeaveOut,
    /// After every 10th batch its transaction is committed, as by a commit that comes late.
    CommitEarly,
    /// Offsets are committed at once, whatever comes of their transaction. Every 5th commit of a transaction is refused
    /// (`PRODUCER_FENCED`), and it is aborted.
    CommitStaged,
    /// Offsets are not committed with their transaction.
    ForgetStaged,
}

/// A bug, the kinds of requests that it touches, at every how many occasions it strikes, and the anomalies of which a
/// judge must find one.
type Row = (Bug, &'static [ApiKey], u64, &'static [&'static str]);

const TABLE: [Row; 27] = [
    (Bug::DropRecord, &[ApiKey::Fetch], 1, &["lost-write"]),
    (Bug::SwallowProduce, &[ApiKey::Produce], 20, &["lost-write", "unseen"]),
    (Bug::RefuseAndGoOn, &[ApiKey::Produce], 50, &["sequence-gap"]),
    (Bug::RefuseStored, &[ApiKey::Produce], 50, &["G1a"]),
    (Bug::AppendTwice, &[ApiKey::Produce], 20, &["duplicate-append"]),
    (Bug::NewOffsetForDuplicate, &[ApiKey::Produce], 50, &["wrong-duplicate-offset"]),
    (Bug::NeverAnswer, &[ApiKey::Produce], 100, &["stuck"]),
    (Bug::OtherPartition, &[ApiKey::Fetch], 20, &["invented"]),
    (Bug::SkipBatch, &[ApiKey::Fetch], 3, &["int-poll-skip", "poll-skip"]),
    (Bug::Reorder, &[ApiKey::Fetch], 3, &["int-nonmonotonic-poll"]),
    (Bug::RemoveNewest, &[ApiKey::Fetch], 1, &["newest-gone"]),
    (Bug::RemoveTombstone, &[ApiKey::Fetch], 1, &["newest-gone"]),
    (Bug::BringBack, &[ApiKey::Fetch], 1, &["came-back"]),
    (Bug::OutOfRange, &[ApiKey::Fetch], 20, &["unread-after-restart"]),
    (Bug::LowerLatest, &[ApiKey::ListOffsets], 3, &["latest-went-back"]),
    (Bug::OwnTwice, &[ApiKey::SyncGroup], 1, &["owned-twice"]),
    (
        Bug::GiveEarly,
        &[ApiKey::ConsumerGroupHeartbeat],
        1,
        &["owned-twice", "commit-of-old-generation"],
    ),
    (Bug::ForgetCommit, &[ApiKey::OffsetCommit], 1, &["commit-went-back", "commit-missing"]),
    (
        Bug::CommitAnyway,
        &[ApiKey::OffsetCommit, ApiKey::Heartbeat],
        1,
        &["commit-of-old-generation"],
    ),
    (Bug::KeepBatch, &[ApiKey::Produce, ApiKey::CreateTopics], 1, &["undeleted"]),
    (Bug::BringTopicBack, &[ApiKey::ListOffsets], 2, &["undeleted"]),
    (Bug::ReadOpen, &[ApiKey::Fetch], 1, &["read-before-commit"]),
    (Bug::HideAborted, &[ApiKey::Fetch], 1, &["G1a"]),
    (Bug::LeaveOut, &[ApiKey::Produce, ApiKey::Fetch], 20, &["lost-write", "unseen"]),
    (Bug::CommitEarly, &[ApiKey::Produce], 10, &["G1a", "read-before-commit"]),
    (Bug::CommitStaged, &[ApiKey::TxnOffsetCommit, ApiKey::EndTxn], 5, &["not-copied"]),
    (Bug::ForgetStaged, &[ApiKey::TxnOffsetCommit], 1, &["copied-twice", "commit-missing"]),
];

impl Bug {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().map(|row| row.0)
    }

    /// The anomalies of which a judge must find one.
    pub(crate) fn anomalies(self) -> &'static [&'static str] {
        self.row().3
    }

    /// Whether only transactions show it.
    pub(crate) fn is_of_transactions(self) -> bool {
        self as usize >= Self::ReadOpen as usize
    }

    /// The kind of request with this number, if the bug touches it.
    pub(super) fn touched(self, key: i16) -> Option<ApiKey> {
        self.row().1.iter().copied().find(|touched| *touched as i16 == key)
    }

    pub(super) fn every(self) -> u64 {
        self.row().2
    }

    fn row(self) -> &'static Row {
        TABLE.iter().find(|row| row.0 == self).unwrap()
    }
}
