//! The names of the anomalies, as `docs/anomalies.md` defines them.

use crate::history::Rule;

/// The name of an anomaly. The order is that of the report, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnomalyName {
    LostWrite,
    Unseen,
    Vanished,
    NewestGone,
    CameBack,
    AbortedRead,
    ReadBeforeCommit,
    Torn,
    CopiedTwice,
    NotCopied,
    Invented,
    Undeleted,
    NonlinearizableTopic,
    InconsistentOffsets,
    Duplicate,
    DuplicateAppend,
    WrongDuplicateOffset,
    SequenceGap,
    Unprocessed,
    OwnedTwice,
    CommitMissing,
    CommitWentBack,
    CommitOfOldGeneration,
    ZombieCommit,
    CommitNeverAsked,
    EndNotReached,
    UnreadAfterRestart,
    LatestWentBack,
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

/// The names as text, each with its meaning, in the order of [`AnomalyName`].
pub(super) const NAMES: [(AnomalyName, &str, &str); 42] = [
    (AnomalyName::LostWrite, "lost-write", "An acknowledged message is gone."),
    (AnomalyName::Unseen, "unseen", "An acknowledged message was never there to be read."),
    (AnomalyName::Vanished, "vanished", "A message that was read is not there at the end."),
    (AnomalyName::NewestGone, "newest-gone", "A compacted log lacks the newest record of a key."),
    (AnomalyName::CameBack, "came-back", "A record is there again that compaction had removed."),
    (AnomalyName::AbortedRead, "G1a", "A poll returned what a failed send wrote."),
    (
        AnomalyName::ReadBeforeCommit,
        "read-before-commit",
        "A poll returned what was not committed yet.",
    ),
    (AnomalyName::Torn, "torn", "A part of a transaction is there, another part is not."),
    (AnomalyName::CopiedTwice, "copied-twice", "A transaction that took effect was done again."),
    (AnomalyName::NotCopied, "not-copied", "Offsets were committed without their transaction."),
    (AnomalyName::Invented, "invented", "A poll returned what nobody had sent."),
    (AnomalyName::Undeleted, "undeleted", "A deleted topic is there again, or something of it."),
    (
        AnomalyName::NonlinearizableTopic,
        "nonlinearizable-topic",
        "No order of the changes of a topic explains their responses.",
    ),
    (AnomalyName::InconsistentOffsets, "inconsistent-offsets", "Two messages stand at one offset."),
    (AnomalyName::Duplicate, "duplicate", "A message stands at two offsets."),
    (
        AnomalyName::DuplicateAppend,
        "duplicate-append",
        "An idempotent producer's message stands at two offsets.",
    ),
    (
        AnomalyName::WrongDuplicateOffset,
        "wrong-duplicate-offset",
        "A message was acknowledged at an offset where it does not stand.",
    ),
    (
        AnomalyName::SequenceGap,
        "sequence-gap",
        "An idempotent producer's message is missing before a later one.",
    ),
    (
        AnomalyName::Unprocessed,
        "unprocessed",
        "A consumer group never got an acknowledged message.",
    ),
    (
        AnomalyName::OwnedTwice,
        "owned-twice",
        "Two members of a group own one partition in one generation.",
    ),
    (AnomalyName::CommitMissing, "commit-missing", "An acknowledged commit is gone at the end."),
    (AnomalyName::CommitWentBack, "commit-went-back", "A client saw a committed offset go back."),
    (
        AnomalyName::CommitOfOldGeneration,
        "commit-of-old-generation",
        "A commit counted though its generation was over.",
    ),
    (
        AnomalyName::ZombieCommit,
        "zombie-commit",
        "A member that had been replaced committed an offset.",
    ),
    (
        AnomalyName::CommitNeverAsked,
        "commit-never-asked",
        "An offset is committed that nobody committed.",
    ),
    (AnomalyName::EndNotReached, "end-not-reached", "A reader never gets to the end of a log."),
    (
        AnomalyName::UnreadAfterRestart,
        "unread-after-restart",
        "A poll was out of range where the log had been.",
    ),
    (
        AnomalyName::LatestWentBack,
        "latest-went-back",
        "A log was said to end before where it had been.",
    ),
    (
        AnomalyName::IntPollSkip,
        "int-poll-skip",
        "A poll left out a message in the middle of its answer.",
    ),
    (
        AnomalyName::PollSkip,
        "poll-skip",
        "A poll began beyond a message it should have begun with.",
    ),
    (
        AnomalyName::IntNonmonotonicPoll,
        "int-nonmonotonic-poll",
        "Offsets go back within an answer.",
    ),
    (
        AnomalyName::NonmonotonicPoll,
        "nonmonotonic-poll",
        "A poll began below where it should have.",
    ),
    (
        AnomalyName::NonmonotonicSend,
        "nonmonotonic-send",
        "A client's later send got a lower offset.",
    ),
    (AnomalyName::NotJson, Rule::NotJson.name(), "A node wrote a line that is not a JSON object."),
    (
        AnomalyName::MalformedEnvelope,
        Rule::MalformedEnvelope.name(),
        "A node wrote an object that is no envelope.",
    ),
    (
        AnomalyName::UnknownDestination,
        Rule::UnknownDestination.name(),
        "A node wrote to somebody who never was.",
    ),
    (
        AnomalyName::LateReply,
        Rule::LateReply.name(),
        "A node replied to a client that had given up.",
    ),
    (
        AnomalyName::MalformedReply,
        Rule::MalformedReply.name(),
        "A reply does not have the fields that it must have.",
    ),
    (
        AnomalyName::UnexpectedReply,
        Rule::UnexpectedReply.name(),
        "A node replied to what was not asked, or twice.",
    ),
    (
        AnomalyName::NeverSucceeds,
        "never-succeeds",
        "A kind of operation was tried and never succeeded.",
    ),
    (AnomalyName::Stuck, "stuck", "A client waited for 10 s though nothing was wrong any more."),
    (AnomalyName::Availability, "availability", "Fewer operations succeeded than were demanded."),
];

impl From<Rule> for AnomalyName {
    fn from(rule: Rule) -> Self {
        match rule {
            Rule::NotJson => Self::NotJson,
            Rule::MalformedEnvelope => Self::MalformedEnvelope,
            Rule::UnknownDestination => Self::UnknownDestination,
            Rule::LateReply => Self::LateReply,
            Rule::MalformedReply => Self::MalformedReply,
            Rule::UnexpectedReply => Self::UnexpectedReply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{NAMES, Rule};

    #[test]
    fn the_table_is_in_the_order_of_the_kinds() {
        for (index, (kind, ..)) in NAMES.into_iter().enumerate() {
            assert_eq!(kind as usize, index);
        }
    }

    #[test]
    fn a_rule_has_the_same_name_in_a_stored_history() {
        let names = NAMES.iter().map(|(_, name, _)| *name);
        let rules = names.filter_map(|name| serde_json::from_value::<Rule>(name.into()).ok());
        assert_eq!(rules.count(), 6);
    }

    #[test]
    fn the_page_defines_each_in_the_same_order() {
        let page = include_str!("../../../../docs/anomalies.md");
        let defined: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("## `")).collect();
        let names: Vec<_> = NAMES.iter().map(|(_, name, _)| format!("{name}`")).collect();
        assert_eq!(defined, names);
    }
}
