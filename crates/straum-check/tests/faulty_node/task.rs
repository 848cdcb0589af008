//! Request execution: one job per document, then the reply.
//!
//! A log is an array of `[offset, message]` pairs. An `[offset]` element is an offset without a
//! message, which only a bug creates. A committed offset is an integer.

use serde_json::{Map, Value, json};

use super::bugs::{Bug, BugInjector};
use super::message::{self, Body};
use super::request::{ErrorReply, Request, RequestKind, TEMPORARILY_UNAVAILABLE};

/// The amount that `phantom-commit` adds to a listed offset. No log in a run grows this long.
const PHANTOM_COMMIT_DELTA: i64 = 1_000_000;
/// The amount that `commit-ahead` adds to a stored offset.
const COMMIT_AHEAD_DELTA: i64 = 5;
/// The base value of phantom messages, higher than any value that clients send.
const PHANTOM_MESSAGE_BASE: i64 = 900_000_000_000;

/// The bugs that affect `send`.
const SEND_BUGS: [Bug; 5] = [
    Bug::DropSend,
    Bug::ReuseOffsetKeepOld,
    Bug::ReuseOffsetKeepNew,
    Bug::FailStoredSend,
    Bug::DuplicateMessage,
];

/// The jobs that execute one request.
pub(crate) struct RequestTask {
    pub(crate) kind: RequestKind,
    pub(crate) jobs: Vec<DocumentJob>,
    /// The bug that this request triggered.
    bug: Option<Bug>,
}

/// An operation on one document.
pub(crate) struct DocumentJob {
    key: String,
    operation: JobOperation,
    /// The result to include in the reply, or null.
    result: Value,
}

enum JobOperation {
    Append { msg: Value, bug: Option<Bug> },
    Read { from: i64, add_phantom: bool },
    Commit { offset: i64 },
    ListCommitted,
}

impl RequestTask {
    /// Creates the task for a request. Returns `None` for `init`.
    pub(crate) fn new(request: Request, bugs: &mut BugInjector) -> Option<Self> {
        match request {
            Request::Init { .. } => None,
            Request::Send { key, msg } => Some(Self::send(key, msg, bugs)),
            Request::Poll { offsets } => Some(Self::poll(offsets, bugs)),
            Request::Commit { offsets } => Some(Self::commit(offsets, bugs)),
            Request::List { keys } => {
                let jobs = keys
                    .into_iter()
                    .map(|key| DocumentJob::new(key, JobOperation::ListCommitted))
                    .collect();
                Some(Self { kind: RequestKind::List, jobs, bug: None })
            }
        }
    }

    fn send(key: String, msg: Value, bugs: &mut BugInjector) -> Self {
        let bug = bugs.first_triggered(&SEND_BUGS);
        Self {
            kind: RequestKind::Send,
            jobs: vec![DocumentJob::new(key, JobOperation::Append { msg, bug })],
            bug,
        }
    }

    fn poll(offsets: Vec<(String, i64)>, bugs: &mut BugInjector) -> Self {
        let resumes = offsets.iter().any(|(_, from)| *from > 0);
        let from_beginning = resumes && bugs.should_trigger(Bug::PollFromBeginning);
        let mut add_phantom = !offsets.is_empty() && bugs.should_trigger(Bug::PhantomMessage);
        let read = |(key, from)| {
            let from = if from_beginning { 0 } else { from };
            DocumentJob::new(
                key,
                JobOperation::Read { from, add_phantom: std::mem::take(&mut add_phantom) },
            )
        };
        Self { kind: RequestKind::Poll, jobs: offsets.into_iter().map(read).collect(), bug: None }
    }

    /// Creates an offset commit. Negative offsets mean that no message was processed, so they are
    /// acknowledged but not stored.
    fn commit(offsets: Vec<(String, i64)>, bugs: &mut BugInjector) -> Self {
        let ahead = if bugs.is_enabled(Bug::CommitAhead) { COMMIT_AHEAD_DELTA } else { 0 };
        let should_store =
            |(_, offset): &(String, i64)| *offset >= 0 && !bugs.is_enabled(Bug::DropCommits);
        let commit_job = |(key, offset): (String, i64)| {
            DocumentJob::new(key, JobOperation::Commit { offset: offset.saturating_add(ahead) })
        };
        let jobs = offsets.into_iter().filter(should_store).map(commit_job).collect();
        Self { kind: RequestKind::Commit, jobs, bug: None }
    }

    /// Builds the reply after all jobs have run.
    pub(crate) fn into_reply(self, bugs: &mut BugInjector) -> Body {
        match self.kind {
            RequestKind::Send if self.bug == Some(Bug::FailStoredSend) => {
                ErrorReply::new(TEMPORARILY_UNAVAILABLE, "temporarily unavailable").into_body()
            }
            RequestKind::Send => {
                let offset = self.jobs.into_iter().next().map(|job| job.result);
                message::body("send_ok", [("offset", offset.unwrap_or_default())])
            }
            RequestKind::Poll => {
                let mut msgs = results_by_key(self.jobs);
                inject_poll_bugs(&mut msgs, bugs);
                message::body("poll_ok", [("msgs", msgs.into())])
            }
            RequestKind::Commit => {
                for (key, offset) in results_by_key(self.jobs) {
                    bugs.record_commit(&key, offset.as_i64().unwrap_or_default());
                }
                message::body("commit_offsets_ok", [])
            }
            RequestKind::List => {
                let mut offsets = results_by_key(self.jobs);
                inject_list_bugs(&mut offsets, bugs);
                message::body("list_committed_offsets_ok", [("offsets", offsets.into())])
            }
        }
    }
}

/// Returns the results by key, omitting keys without a result.
fn results_by_key(jobs: Vec<DocumentJob>) -> Map<String, Value> {
    jobs.into_iter().filter(|job| !job.result.is_null()).map(|job| (job.key, job.result)).collect()
}

fn inject_poll_bugs(msgs: &mut Map<String, Value>, bugs: &mut BugInjector) {
    if let Some(messages) = first_messages_longer_than(msgs, 2)
        && bugs.should_trigger(Bug::SkipInPoll)
    {
        messages.remove(messages.len() / 2);
    }
    if let Some(messages) = first_messages_longer_than(msgs, 1)
        && bugs.should_trigger(Bug::ReorderInPoll)
    {
        let middle = messages.len() / 2;
        messages.swap(middle - 1, middle);
    }
}

/// Returns the messages of the first key that has more than `count` of them.
fn first_messages_longer_than(
    msgs: &mut Map<String, Value>,
    count: usize,
) -> Option<&mut Vec<Value>> {
    msgs.values_mut().filter_map(Value::as_array_mut).find(|messages| messages.len() > count)
}

fn inject_list_bugs(offsets: &mut Map<String, Value>, bugs: &mut BugInjector) {
    for (key, value) in offsets {
        let Some(offset) = value.as_i64() else { continue };
        if let Some(first) = bugs.first_commit(key)
            && first < offset
            && bugs.should_trigger(Bug::CommitBackwards)
        {
            *value = first.into();
        }
        if bugs.should_trigger(Bug::PhantomCommit) {
            *value = offset.saturating_add(PHANTOM_COMMIT_DELTA).into();
        }
    }
}

impl DocumentJob {
    fn new(key: String, operation: JobOperation) -> Self {
        Self { key, operation, result: Value::Null }
    }

    /// Returns the name of the job's document.
    pub(crate) fn document_name(&self) -> String {
        match self.operation {
            JobOperation::Append { .. } | JobOperation::Read { .. } => format!("log {}", self.key),
            JobOperation::Commit { .. } | JobOperation::ListCommitted => {
                format!("committed {}", self.key)
            }
        }
    }

    /// Runs the job on the document, which is null if it does not exist. Returns whether the
    /// document changed. After a write conflict, the job runs again on the new document.
    pub(crate) fn run(&mut self, document: &mut Value) -> bool {
        match &self.operation {
            JobOperation::Append { msg, bug } => {
                self.result = append(document, msg, *bug).into();
                true
            }
            JobOperation::Read { from, add_phantom } => {
                if *add_phantom {
                    append(document, &(PHANTOM_MESSAGE_BASE + next_offset(document)).into(), None);
                }
                self.result = read(document, *from);
                *add_phantom
            }
            JobOperation::Commit { offset } => {
                self.result = (*offset).into();
                advance_commit(document, *offset)
            }
            JobOperation::ListCommitted => {
                self.result = document.clone();
                false
            }
        }
    }
}

/// Appends a message to a log, and returns its offset.
fn append(log: &mut Value, msg: &Value, bug: Option<Bug>) -> i64 {
    let next = next_offset(log);
    let mut entries = match log.take() {
        Value::Array(entries) => entries,
        _ => Vec::new(),
    };
    let offset = match bug {
        Some(Bug::ReuseOffsetKeepOld | Bug::ReuseOffsetKeepNew) if next > 0 => next - 1,
        _ => next,
    };
    match bug {
        Some(Bug::DropSend) => entries.push(json!([offset])),
        Some(Bug::ReuseOffsetKeepOld) if offset < next => {}
        Some(Bug::ReuseOffsetKeepNew) if offset < next => {
            entries.pop();
            entries.push(json!([offset, msg]));
        }
        Some(Bug::DuplicateMessage) => {
            entries.push(json!([offset, msg]));
            entries.push(json!([offset + 1, msg]));
        }
        _ => entries.push(json!([offset, msg])),
    }
    *log = Value::Array(entries);
    offset
}

/// Returns the messages of a log from an offset on, or null if there are none.
fn read(log: &Value, from: i64) -> Value {
    let Value::Array(entries) = log else { return Value::Null };
    let start = entries.partition_point(|entry| offset_of(entry) < from);
    let has_message = |entry: &&Value| entry.get(1).is_some();
    let messages: Vec<Value> = entries.iter().skip(start).filter(has_message).cloned().collect();
    if messages.is_empty() { Value::Null } else { messages.into() }
}

fn next_offset(log: &Value) -> i64 {
    log.as_array().and_then(|entries| entries.last()).map_or(0, |last| offset_of(last) + 1)
}

fn offset_of(entry: &Value) -> i64 {
    entry.get(0).and_then(Value::as_i64).unwrap_or_default()
}

/// Advances a committed offset. Returns `false` if it is already at or past `offset`.
fn advance_commit(committed: &mut Value, offset: i64) -> bool {
    let advances = committed.as_i64().is_none_or(|before| before < offset);
    if advances {
        *committed = offset.into();
    }
    advances
}
