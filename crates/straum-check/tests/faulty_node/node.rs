//! The node as a state machine. Its inputs are lines and the current time, and its outputs are
//! lines.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

use super::bugs::{Bug, BugInjector, BugSpec};
use super::lin_kv::{self, KvResponse, LinKvClient, PendingCall};
use super::memory::MemoryStore;
use super::message::{self, Body, Message};
use super::request::{CRASH, ErrorReply, Request, RequestKind, TEMPORARILY_UNAVAILABLE};
use super::task::RequestTask;

/// The request timeout. Maelstrom's clients time out after 5 s, and a later reply violates the
/// protocol.
const REQUEST_TIMEOUT_NS: u64 = 4_500_000_000;

/// The delay that `delay-reply` adds to a reply.
const REPLY_DELAY_NS: u64 = 6_000_000_000;

/// The storage mode for a node's documents, which are named JSON values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum StorageMode {
    /// In process memory: correct only for a single node that is never killed
    #[default]
    Memory,
    /// In Maelstrom's lin-kv service: correct for several nodes, even with partitions and kills
    LinKv,
}

/// A Maelstrom `kafka` node with injectable bugs.
pub(crate) struct FaultyNode {
    /// The id from `init`.
    id: Option<String>,
    bugs: BugInjector,
    store: DocumentStore,
    next_task: u64,
    /// The requests that are waiting for storage, keyed by task number, so the oldest comes first.
    pending: BTreeMap<u64, PendingRequest>,
    /// The deliberately delayed replies and their due times, earliest first.
    delayed_replies: VecDeque<(u64, Vec<u8>)>,
    request_count: u64,
    exit_reason: Option<String>,
}

enum DocumentStore {
    Memory(MemoryStore),
    LinKv(Option<LinKvClient>),
}

/// The addresses and message id needed to reply to a request.
struct ReplyAddress {
    /// The address of this node.
    node: String,
    /// The address of the client.
    address: String,
    msg_id: i64,
}

struct PendingRequest {
    client: ReplyAddress,
    task: RequestTask,
    /// The number of unfinished jobs.
    open_jobs: usize,
    deadline_ns: u64,
}

impl FaultyNode {
    /// Creates an empty node that has not received `init` yet.
    pub(crate) fn new(storage: StorageMode, bugs: Vec<BugSpec>) -> Self {
        let bugs = BugInjector::new(bugs);
        let store = match storage {
            StorageMode::LinKv if !bugs.is_enabled(Bug::LoseOnRestart) => {
                DocumentStore::LinKv(None)
            }
            _ => DocumentStore::Memory(MemoryStore::default()),
        };
        Self {
            id: None,
            bugs,
            store,
            next_task: 0,
            pending: BTreeMap::new(),
            delayed_replies: VecDeque::new(),
            request_count: 0,
            exit_reason: None,
        }
    }

    /// Handles one input line and appends the output lines to `out`. Lines have no trailing
    /// newline. Ignores a line that is not a message or that cannot be replied to.
    ///
    /// `now_ns` must never decrease, even across a restart of the node.
    pub(crate) fn receive(&mut self, now_ns: u64, line: &[u8], out: &mut Vec<Vec<u8>>) {
        if self.exit_reason.is_some() {
            return;
        }
        self.expire_requests(now_ns);
        let Some(message) = Message::parse(line) else { return };
        if let Some(in_reply_to) = message.integer_field("in_reply_to") {
            self.handle_kv_reply(now_ns, in_reply_to, message, out);
        } else if let Some(msg_id) = message.integer_field("msg_id") {
            self.handle_request(now_ns, msg_id, message, out);
        }
    }

    /// Returns the time at which to call [`on_timer`](Self::on_timer), in nanoseconds.
    pub(crate) fn next_timer(&self) -> Option<u64> {
        if self.exit_reason.is_some() {
            return None;
        }
        let request_deadline = self.pending.values().next().map(|request| request.deadline_ns);
        let reply_due = self.delayed_replies.front().map(|(due_ns, _)| *due_ns);
        request_deadline.into_iter().chain(reply_due).min()
    }

    /// Fires all due timers and appends the output lines to `out`.
    pub(crate) fn on_timer(&mut self, now_ns: u64, out: &mut Vec<Vec<u8>>) {
        self.expire_requests(now_ns);
        while self.delayed_replies.front().is_some_and(|(due_ns, _)| *due_ns <= now_ns) {
            out.extend(self.delayed_replies.pop_front().map(|(_, line)| line));
        }
    }

    /// Returns the reason why the node exited, if it did. An exited node ignores all input.
    pub(crate) fn exit_reason(&self) -> Option<&str> {
        self.exit_reason.as_deref()
    }

    fn expire_requests(&mut self, now_ns: u64) {
        while let Some(oldest) = self.pending.first_entry()
            && oldest.get().deadline_ns <= now_ns
        {
            let task = *oldest.key();
            oldest.remove();
            self.cancel_calls(task);
        }
    }

    fn cancel_calls(&mut self, task: u64) {
        if let DocumentStore::LinKv(Some(lin_kv)) = &mut self.store {
            lin_kv.cancel_task(task);
        }
    }

    fn handle_request(
        &mut self,
        now_ns: u64,
        msg_id: i64,
        message: Message,
        out: &mut Vec<Vec<u8>>,
    ) {
        let node = self.id.clone().unwrap_or(message.dest);
        let client = ReplyAddress { node, address: message.src, msg_id };
        match Request::parse(message.body) {
            Ok(Request::Init { node_id }) => self.handle_init(now_ns, &client, node_id, out),
            request => {
                self.inject_stdout_garbage(out);
                let request = request.and_then(|request| self.require_init(request));
                match request.map(|request| RequestTask::new(request, &mut self.bugs)) {
                    Ok(Some(task)) => self.start_task(now_ns, client, task, out),
                    Ok(None) => {}
                    Err(error) => self.reply(now_ns, &client, None, error.into_body(), out),
                }
                self.exit_if_due();
            }
        }
    }

    fn handle_init(
        &mut self,
        now_ns: u64,
        client: &ReplyAddress,
        node_id: String,
        out: &mut Vec<Vec<u8>>,
    ) {
        let id = self.id.get_or_insert(node_id).clone();
        if let DocumentStore::LinKv(lin_kv) = &mut self.store {
            lin_kv.get_or_insert_with(|| LinKvClient::new(now_ns));
        }
        let mut body = message::body("init_ok", []);
        body.insert("in_reply_to".into(), client.msg_id.into());
        out.push(message::encode(&id, &client.address, &body));
    }

    fn require_init(&self, request: Request) -> Result<Request, ErrorReply> {
        let not_initialized =
            || ErrorReply::new(TEMPORARILY_UNAVAILABLE, "node is not initialized");
        self.id.is_some().then_some(request).ok_or_else(not_initialized)
    }

    fn inject_stdout_garbage(&mut self, out: &mut Vec<Vec<u8>>) {
        self.request_count += 1;
        if self.bugs.should_trigger(Bug::GarbageOnStdout) {
            out.push(format!("INFO {} requests so far", self.request_count).into_bytes());
        }
        if self.bugs.should_trigger(Bug::BlankLine) {
            out.push(Vec::new());
        }
    }

    fn exit_if_due(&mut self) {
        if self.bugs.should_trigger(Bug::ExitAfter) {
            self.exit_reason =
                Some(format!("exiting after {} requests (--bug exit-after)", self.request_count));
        }
    }

    fn start_task(
        &mut self,
        now_ns: u64,
        client: ReplyAddress,
        mut task: RequestTask,
        out: &mut Vec<Vec<u8>>,
    ) {
        match &mut self.store {
            DocumentStore::Memory(memory) => {
                task.jobs.iter_mut().for_each(|job| memory.run_job(job));
                self.finish_task(now_ns, &client, task, out);
            }
            DocumentStore::LinKv(_) if task.jobs.is_empty() => {
                self.finish_task(now_ns, &client, task, out);
            }
            DocumentStore::LinKv(_) => {
                let deadline_ns = now_ns.saturating_add(REQUEST_TIMEOUT_NS);
                let open_jobs = task.jobs.len();
                let number = self.next_task;
                self.next_task += 1;
                self.pending
                    .insert(number, PendingRequest { client, task, open_jobs, deadline_ns });
                (0..open_jobs).for_each(|job| self.read_document(number, job, out));
            }
        }
    }

    /// Requests a job's document from `lin-kv`.
    fn read_document(&mut self, task: u64, job: usize, out: &mut Vec<Vec<u8>>) {
        let DocumentStore::LinKv(Some(lin_kv)) = &mut self.store else { return };
        let Some(request) = self.pending.get(&task) else { return };
        let body = lin_kv.read(task, job, &request.task.jobs[job].document_name());
        out.push(message::encode(&request.client.node, lin_kv::ADDRESS, &body));
    }

    /// Handles a reply from `lin-kv`.
    fn handle_kv_reply(
        &mut self,
        now_ns: u64,
        in_reply_to: i64,
        message: Message,
        out: &mut Vec<Vec<u8>>,
    ) {
        let DocumentStore::LinKv(Some(lin_kv)) = &mut self.store else { return };
        if message.src != lin_kv::ADDRESS {
            return;
        }
        match lin_kv.match_reply(in_reply_to, message.body) {
            Some((call, KvResponse::Document(document))) => {
                self.run_job(now_ns, call, document, out);
            }
            Some((call, KvResponse::Replaced)) => self.complete_job(now_ns, call.task, out),
            Some((call, KvResponse::Conflict)) => self.read_document(call.task, call.job, out),
            Some((call, KvResponse::Unknown(text))) => {
                self.reply_indefinite_error(now_ns, call.task, text, out);
            }
            None => {}
        }
    }

    /// Runs a job on its document, and writes the document back if it changed.
    fn run_job(&mut self, now_ns: u64, call: PendingCall, document: Value, out: &mut Vec<Vec<u8>>) {
        let DocumentStore::LinKv(Some(lin_kv)) = &mut self.store else { return };
        let Some(request) = self.pending.get_mut(&call.task) else { return };
        let job = &mut request.task.jobs[call.job];
        let mut changed = document.clone();
        if job.run(&mut changed) {
            let body = lin_kv.cas(call, &job.document_name(), document, changed);
            out.push(message::encode(&request.client.node, lin_kv::ADDRESS, &body));
        } else {
            self.complete_job(now_ns, call.task, out);
        }
    }

    fn complete_job(&mut self, now_ns: u64, task: u64, out: &mut Vec<Vec<u8>>) {
        let Some(request) = self.pending.get_mut(&task) else { return };
        request.open_jobs -= 1;
        if request.open_jobs == 0
            && let Some(PendingRequest { client, task, .. }) = self.pending.remove(&task)
        {
            self.finish_task(now_ns, &client, task, out);
        }
    }

    /// Replies with an indefinite error, because the request may or may not have taken effect.
    fn reply_indefinite_error(
        &mut self,
        now_ns: u64,
        task: u64,
        text: String,
        out: &mut Vec<Vec<u8>>,
    ) {
        let Some(PendingRequest { client, task: RequestTask { kind, .. }, .. }) =
            self.pending.remove(&task)
        else {
            return;
        };
        self.cancel_calls(task);
        self.reply(now_ns, &client, Some(kind), ErrorReply::new(CRASH, text).into_body(), out);
    }

    fn finish_task(
        &mut self,
        now_ns: u64,
        client: &ReplyAddress,
        task: RequestTask,
        out: &mut Vec<Vec<u8>>,
    ) {
        let kind = task.kind;
        let body = task.into_reply(&mut self.bugs);
        self.reply(now_ns, client, Some(kind), body, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        client: &ReplyAddress,
        kind: Option<RequestKind>,
        mut body: Body,
        out: &mut Vec<Vec<u8>>,
    ) {
        if kind.is_some_and(|kind| self.bugs.drops_replies_to(kind)) {
            return;
        }
        self.inject_reply_bugs(&mut body);
        body.insert("in_reply_to".into(), client.msg_id.into());
        if self.bugs.should_trigger(Bug::WrongDestination) {
            out.push(message::encode(&client.node, "c99999", &body));
        }
        let line = message::encode(&client.node, &client.address, &body);
        if self.bugs.should_trigger(Bug::DelayReply) {
            self.delayed_replies.push_back((now_ns.saturating_add(REPLY_DELAY_NS), line));
        } else {
            out.push(line);
        }
    }

    fn inject_reply_bugs(&mut self, body: &mut Body) {
        if let Some(offset) = body.get_mut("offset")
            && self.bugs.should_trigger(Bug::StringOffset)
        {
            *offset = offset.to_string().into();
        }
        if !body.contains_key("code") && self.bugs.should_trigger(Bug::ExtraField) {
            body.insert("extra".into(), true.into());
        }
    }
}
