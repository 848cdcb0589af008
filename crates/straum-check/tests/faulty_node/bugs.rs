//! The bugs that can be injected into the node, and when each one triggers.

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::str::FromStr;

use super::request::RequestKind;

/// A bug that can be injected. `BUG_TABLE` describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    DropSend,
    ReuseOffsetKeepOld,
    ReuseOffsetKeepNew,
    FailStoredSend,
    DuplicateMessage,
    SkipInPoll,
    PollFromBeginning,
    ReorderInPoll,
    PhantomMessage,
    DropCommits,
    CommitBackwards,
    PhantomCommit,
    CommitAhead,
    LoseOnRestart,
    DelayReply,
    ExtraField,
    StringOffset,
    GarbageOnStdout,
    BlankLine,
    WrongDestination,
    DropReply,
    ExitAfter,
}

/// The default period: a bug triggers once in this many opportunities.
const DEFAULT_PERIOD: u64 = 10;

/// The kind of value that a bug takes on the command line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ParameterKind {
    NoValue,
    Period,
    RequestKind,
}

/// The name, parameter kind and description of each bug.
#[rustfmt::skip]
const BUG_TABLE: [(Bug, &str, ParameterKind, &str); 22] = [
    (Bug::DropSend, "drop-send", ParameterKind::Period, "every Nth send is assigned an offset and acknowledged, but not stored"),
    (Bug::ReuseOffsetKeepOld, "reuse-offset-keep-old", ParameterKind::Period, "every Nth send reuses the last offset of its log and is discarded"),
    (Bug::ReuseOffsetKeepNew, "reuse-offset-keep-new", ParameterKind::Period, "every Nth send reuses the last offset of its log and overwrites that message"),
    (Bug::FailStoredSend, "fail-stored-send", ParameterKind::Period, "every Nth send is stored, but fails with definite error 11"),
    (Bug::DuplicateMessage, "duplicate-message", ParameterKind::Period, "every Nth send is stored at two offsets, and acknowledged with the first"),
    (Bug::SkipInPoll, "skip-in-poll", ParameterKind::Period, "every Nth poll with 3 or more messages for a key omits the middle one"),
    (Bug::PollFromBeginning, "poll-from-beginning", ParameterKind::Period, "every Nth poll from a nonzero offset reads from offset 0"),
    (Bug::ReorderInPoll, "reorder-in-poll", ParameterKind::Period, "every Nth poll with 2 or more messages for a key swaps two adjacent ones"),
    (Bug::PhantomMessage, "phantom-message", ParameterKind::Period, "every Nth poll appends a message that was never sent to the first log it reads"),
    (Bug::DropCommits, "drop-commits", ParameterKind::NoValue, "offset commits are acknowledged, but never stored"),
    (Bug::CommitBackwards, "commit-backwards", ParameterKind::Period, "every Nth listed offset reverts to the key's first committed offset, if that is lower"),
    (Bug::PhantomCommit, "phantom-commit", ParameterKind::Period, "every Nth listed offset is 1000000 too high, a value that no client committed"),
    (Bug::CommitAhead, "commit-ahead", ParameterKind::NoValue, "committed offsets are stored 5 too high, so a resuming consumer skips messages"),
    (Bug::LoseOnRestart, "lose-on-restart", ParameterKind::NoValue, "state is kept in memory despite --storage lin-kv"),
    (Bug::DelayReply, "delay-reply", ParameterKind::Period, "every Nth reply is delayed by 6 s"),
    (Bug::ExtraField, "extra-field", ParameterKind::Period, "every Nth successful reply has an unknown field"),
    (Bug::StringOffset, "string-offset", ParameterKind::Period, "every Nth send_ok encodes its offset as a string"),
    (Bug::GarbageOnStdout, "garbage-on-stdout", ParameterKind::Period, "every Nth request prints a log line to stdout"),
    (Bug::BlankLine, "blank-line", ParameterKind::Period, "every Nth request prints a blank line to stdout"),
    (Bug::WrongDestination, "wrong-destination", ParameterKind::Period, "every Nth reply is also sent to the nonexistent client c99999"),
    (Bug::DropReply, "drop-reply", ParameterKind::RequestKind, "requests of this type take effect, but get no reply"),
    (Bug::ExitAfter, "exit-after", ParameterKind::Period, "the node exits with code 3 after N requests"),
];

/// Formats the bug's command-line name.
impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = BUG_TABLE.iter().find(|row| row.0 == *self);
        f.write_str(row.map_or("", |row| row.1))
    }
}

impl Bug {
    /// Returns all bugs.
    pub(crate) fn iter() -> impl Iterator<Item = Self> {
        BUG_TABLE.iter().map(|row| row.0)
    }
}

/// Returns the table of bugs for `--help`.
pub(crate) fn help_text() -> String {
    let mut text = String::from("Bugs (N defaults to 10):\n");
    for (_, name, parameter, description) in BUG_TABLE {
        let name = match parameter {
            ParameterKind::NoValue => name.to_owned(),
            ParameterKind::Period => format!("{name}=N"),
            ParameterKind::RequestKind => format!("{name}=REQUEST"),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {name:<25} {description}");
    }
    let kinds = RequestKind::ALL.map(RequestKind::name).join(", ");
    let _ = writeln!(text, "\nREQUEST is one of: {kinds}.");
    text.push_str("With two or more nodes, --storage memory is itself a bug: split brain.");
    text
}

/// An injected bug, written as `drop-send`, `drop-send=5` or `drop-reply=poll`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BugSpec {
    bug: Bug,
    /// The bug triggers once in this many opportunities. At least 1.
    period: u64,
    request: Option<RequestKind>,
}

impl FromStr for BugSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) =
            text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let Some(&(bug, _, parameter, _)) = BUG_TABLE.iter().find(|row| row.1 == name) else {
            return Err(format!("unknown bug {name}; see --help"));
        };
        let spec = Self { bug, period: DEFAULT_PERIOD, request: None };
        match (parameter, value) {
            (ParameterKind::NoValue | ParameterKind::Period, None) => Ok(spec),
            (ParameterKind::Period, Some(value)) => {
                Ok(Self { period: parse_period(value)?, ..spec })
            }
            (ParameterKind::RequestKind, Some(value)) => {
                Ok(Self { request: Some(value.parse()?), ..spec })
            }
            (ParameterKind::NoValue, Some(_)) => Err(format!("{name} takes no value")),
            (ParameterKind::RequestKind, None) => Err(format!("{name} requires a request type")),
        }
    }
}

fn parse_period(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(format!("{text} is not a positive integer")),
    }
}

/// The bugs injected into a node, each with a count of its opportunities so far.
pub(crate) struct BugInjector {
    injected: Vec<(BugSpec, u64)>,
    /// The first committed offset of each key, for `commit-backwards`.
    first_commits: BTreeMap<String, i64>,
}

impl BugInjector {
    pub(crate) fn new(bugs: Vec<BugSpec>) -> Self {
        let injected = bugs.into_iter().map(|bug| (bug, 0)).collect();
        Self { injected, first_commits: BTreeMap::new() }
    }

    /// Returns whether the bug is injected.
    pub(crate) fn is_enabled(&self, bug: Bug) -> bool {
        self.injected.iter().any(|(spec, _)| spec.bug == bug)
    }

    /// Counts an opportunity for the bug, and returns whether it triggers.
    pub(crate) fn should_trigger(&mut self, bug: Bug) -> bool {
        let mut triggers = false;
        for (spec, opportunities) in &mut self.injected {
            if spec.bug == bug {
                *opportunities += 1;
                triggers |= opportunities.is_multiple_of(spec.period);
            }
        }
        triggers
    }

    /// Returns the first of `bugs` that triggers.
    pub(crate) fn first_triggered(&mut self, bugs: &[Bug]) -> Option<Bug> {
        bugs.iter().copied().find(|&bug| self.should_trigger(bug))
    }

    /// Returns whether requests of this kind get no reply.
    pub(crate) fn drops_replies_to(&self, kind: RequestKind) -> bool {
        self.injected.iter().any(|(spec, _)| spec.request == Some(kind))
    }

    /// Records a committed offset for `commit-backwards`.
    pub(crate) fn record_commit(&mut self, key: &str, offset: i64) {
        if self.is_enabled(Bug::CommitBackwards) && !self.first_commits.contains_key(key) {
            self.first_commits.insert(key.to_owned(), offset);
        }
    }

    /// Returns the first committed offset of a key.
    pub(crate) fn first_commit(&self, key: &str) -> Option<i64> {
        self.first_commits.get(key).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_lists_each_bug_once() {
        for bug in Bug::iter() {
            assert_eq!(BUG_TABLE.iter().filter(|row| row.0 == bug).count(), 1, "{bug:?}");
        }
    }

    #[test]
    fn bug_spec_parses_name_and_parameter() {
        let parse = |text: &str| text.parse::<BugSpec>().unwrap();
        assert_eq!(parse("drop-send").period, 10);
        assert_eq!(parse("drop-send=3").period, 3);
        assert_eq!(parse("drop-commits").bug, Bug::DropCommits);
        assert_eq!(parse("drop-reply=commit_offsets").request, Some(RequestKind::Commit));
    }

    #[test]
    fn invalid_bug_spec_is_rejected() {
        for text in [
            "no-such-bug",
            "",
            "drop-send=",
            "drop-send=0",
            "drop-send=-1",
            "drop-send=two",
            "drop-commits=3",
            "drop-reply",
            "drop-reply=init",
        ] {
            assert!(text.parse::<BugSpec>().is_err(), "{text}");
        }
    }

    #[test]
    fn bug_triggers_at_every_nth_opportunity() {
        let mut bugs = BugInjector::new(vec!["drop-send=3".parse().unwrap()]);
        let triggered: Vec<bool> = (0..7).map(|_| bugs.should_trigger(Bug::DropSend)).collect();
        assert_eq!(triggered, [false, false, true, false, false, true, false]);
        assert!(!bugs.should_trigger(Bug::BlankLine));
    }
}
