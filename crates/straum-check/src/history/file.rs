//! Reads and writes `history.jsonl`, which has one JSON object per line.
//!
//! The first line identifies the format. It is followed by the operations in invocation order, the
//! faults, the violations, and a line that records whether the run finished.
//! `docs/checker/history.md` documents the fields.

use std::borrow::Cow;
use std::io::{self, BufRead, Write};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::history::{
    Action, Fault, History, KeyId, Message, NodeCrash, Offset, Operation, ProtocolViolation,
};

/// The format's name and version.
const FORMAT: &str = "straum-history-1";

/// The highest key accepted when reading. Keys are numbered from 0, so a higher one indicates a
/// corrupt file.
const MAX_KEY: KeyId = 10_000_000;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum HistoryLine<'a> {
    Format(Cow<'a, str>),
    /// The key names. Omitted if every key is named after its index.
    Keys(Cow<'a, [String]>),
    /// The start of the run, as Unix time in milliseconds.
    StartedMs(u64),
    Operation(Cow<'a, Operation>),
    Fault(Cow<'a, Fault>),
    Violation(Cow<'a, ProtocolViolation>),
    Finished(bool),
    Crash(Cow<'a, NodeCrash>),
}

/// Writes a history.
///
/// # Errors
/// Returns any error from writing to `output`.
pub fn write(history: &History, output: &mut impl Write) -> io::Result<()> {
    let mut line = |line: HistoryLine<'_>| -> io::Result<()> {
        serde_json::to_writer(&mut *output, &line)?;
        output.write_all(b"\n")
    };
    line(HistoryLine::Format(FORMAT.into()))?;
    if history.keys != default_key_names(history.keys.len()) {
        line(HistoryLine::Keys((&history.keys).into()))?;
    }
    if let Some(started_ms) = history.started_ms {
        line(HistoryLine::StartedMs(started_ms))?;
    }
    for operation in &history.operations {
        line(HistoryLine::Operation(Cow::Borrowed(operation)))?;
    }
    for fault in &history.faults {
        line(HistoryLine::Fault(Cow::Borrowed(fault)))?;
    }
    for violation in &history.violations {
        line(HistoryLine::Violation(Cow::Borrowed(violation)))?;
    }
    if let Some(crash) = &history.crash {
        line(HistoryLine::Crash(Cow::Borrowed(crash)))?;
    }
    line(HistoryLine::Finished(history.finished))
}

/// Reads a history. A file truncated at a line boundary is read as an unfinished run.
///
/// # Errors
/// Returns any error from reading `input`, or [`io::ErrorKind::InvalidData`] with the line number
/// if a line is invalid.
pub fn read(input: impl BufRead) -> io::Result<History> {
    let mut history = History::default();
    let mut last_key = None;
    for (number, text) in (1..).zip(input.lines()) {
        let text = text?;
        let line: HistoryLine<'_> = serde_json::from_str(&text)
            .map_err(|error| invalid_line_error(number, &format!("{error}")))?;
        match line {
            HistoryLine::Format(format) if number == 1 && format == FORMAT => {}
            _ if number == 1 => {
                return Err(invalid_line_error(1, &format!("expected format {FORMAT}")));
            }
            HistoryLine::Format(_) => {
                return Err(invalid_line_error(number, "duplicate format line"));
            }
            HistoryLine::Keys(names) => history.keys = names.into_owned(),
            HistoryLine::StartedMs(time) => history.started_ms = Some(time),
            HistoryLine::Operation(operation) => {
                let highest = operation.action.keys().into_iter().max();
                if highest.is_some_and(|key| key > MAX_KEY) {
                    return Err(invalid_line_error(number, &format!("key exceeds {MAX_KEY}")));
                }
                last_key = last_key.max(highest);
                history.operations.push(operation.into_owned());
            }
            HistoryLine::Fault(fault) => history.faults.push(fault.into_owned()),
            HistoryLine::Violation(violation) => history.violations.push(violation.into_owned()),
            HistoryLine::Finished(finished) => history.finished = finished,
            HistoryLine::Crash(crash) => history.crash = Some(crash.into_owned()),
        }
    }
    let key_count = last_key.map_or(0, |last| last as usize + 1);
    let named_count = history.keys.len().min(key_count);
    history.keys.extend(default_key_names(key_count).split_off(named_count));
    Ok(history)
}

/// Returns the default key names: `0`, `1`, and so on.
fn default_key_names(count: usize) -> Vec<String> {
    (0..count).map(|key| key.to_string()).collect()
}

fn invalid_line_error(number: u64, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {number}: {reason}"))
}

impl Action {
    /// Returns the keys in the request and the response, possibly with duplicates.
    pub(crate) fn keys(&self) -> Vec<KeyId> {
        let keys_of = |pairs: &[(KeyId, Offset)]| -> Vec<KeyId> {
            pairs.iter().map(|(key, _)| *key).collect()
        };
        match self {
            Self::Send { key, .. } => vec![*key],
            Self::Poll { from, messages } => {
                let returned = messages.iter().map(|(key, _)| *key);
                keys_of(from).into_iter().chain(returned).collect()
            }
            Self::Commit { offsets } => keys_of(offsets),
            Self::Assign { keys, committed, positions, .. } => {
                [&keys[..], &keys_of(committed), &keys_of(positions)].concat()
            }
            Self::ListEndOffsets { keys, ends } => [&keys[..], &keys_of(ends)].concat(),
            Self::Delete { keys } => keys.clone(),
            Self::Share(action) => action.keys(),
            Self::EndTransaction { .. }
            | Self::Admin { .. }
            | Self::ZombieCommit { .. }
            | Self::Crash => Vec::new(),
        }
    }
}

/// Serializes a message as the JSON it was received as.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(serializer),
            Self::Foreign(json) => RawValue::from_string(json.to_string())
                .map_err(serde::ser::Error::custom)?
                .serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        Ok(match raw.get().parse() {
            Ok(value) => Self::Value(value),
            Err(_) => Self::Foreign(raw.get().into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{KeyedRecord, OperationError, Outcome, ProtocolRule};

    fn operation(action: Action, outcome: Outcome) -> Operation {
        Operation { completed_ns: 20, outcome, ..Operation::new(3, 1, 10, action) }
    }

    fn example_history() -> History {
        let error = OperationError { code: 0, text: "timed out after 5 s".into() };
        let messages =
            vec![(0, vec![(0, Message::Value(5)), (2, Message::Foreign(r#"{"a": 1.50}"#.into()))])];
        let committed = vec![(1, 4)];
        History {
            keys: vec!["0".into(), "1".into()],
            started_ms: Some(1_766_570_400_000),
            operations: vec![
                operation(
                    Action::Send { key: 1, value: 7, offset: Some(0), record: None },
                    Outcome::Ok,
                ),
                operation(
                    Action::Send {
                        key: 1,
                        value: 8,
                        offset: None,
                        record: Some(KeyedRecord { key: 17, tombstone: true }),
                    },
                    Outcome::Info(error),
                ),
                operation(Action::Poll { from: vec![(0, 0)], messages }, Outcome::Ok),
                operation(Action::Commit { offsets: vec![(0, 2)] }, Outcome::Ok),
                operation(
                    Action::Assign {
                        keys: vec![1],
                        from_beginning: false,
                        positions: vec![(1, 5)],
                        committed,
                    },
                    Outcome::Ok,
                ),
                operation(
                    Action::ListEndOffsets { keys: vec![0], ends: vec![(0, 3)] },
                    Outcome::Ok,
                ),
                operation(Action::Delete { keys: vec![1] }, Outcome::Ok),
                Operation {
                    transaction: Some(3),
                    copy_of: Some(7),
                    read_committed: true,
                    ..operation(Action::EndTransaction { commits: true }, Outcome::Ok)
                },
                Operation {
                    group: Some(1),
                    generation: Some(4),
                    uses_member_epoch: true,
                    sequence: Some(2),
                    is_final: true,
                    ..operation(Action::Crash, Outcome::Ok)
                },
            ],
            faults: vec![Fault {
                kind: "kill".into(),
                detail: "n0".into(),
                from_ns: 1,
                until_ns: Some(2),
                group: Some(3),
            }],
            violations: vec![ProtocolViolation {
                at_ns: 5,
                node: 0,
                line_number: 9,
                rule: ProtocolRule::NotJson,
                text: "not a JSON object".into(),
                line: "starting…".into(),
            }],
            finished: true,
            crash: Some(NodeCrash { node: 0, text: "exited unexpectedly".into() }),
        }
    }

    fn to_bytes(history: &History) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(history, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn history_round_trips() {
        let history = example_history();
        assert_eq!(read(&to_bytes(&history)[..]).unwrap(), history);
    }

    #[test]
    fn truncated_history_is_unfinished() {
        let text = String::from_utf8(to_bytes(&example_history())).unwrap();
        let lines: Vec<&str> = text.lines().take(5).collect();
        let history = read(lines.join("\n").as_bytes()).unwrap();
        assert_eq!((history.operations.len(), history.finished), (3, false));
    }

    const KEY_TOO_HIGH: &str = r#"{"format":"straum-history-1"}
{"operation":{"process":1,"node":0,"invoked_ns":1,"completed_ns":2,"outcome":"ok","action":{"poll":{"from":[],"messages":[[4294967295,[]]]}}}}"#;

    #[test]
    fn error_reports_invalid_line_number() {
        for (text, expected) in [
            ("{\"format\":\"other\"}\n", "line 1: expected format straum-history-1"),
            ("{\"format\":\"straum-history-1\"}\n{\"operation\":{}}\n", "line 2: missing field"),
            ("{\"format\":\"straum-history-1\"}\n\n", "line 2"),
            (KEY_TOO_HIGH, "line 2: key exceeds 10000000"),
        ] {
            let error = read(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
