//! Workers and their clients' pending requests. As with Jepsen's processes, a worker gets a new
//! client whenever its client crashes or times out.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use crate::history::{ABANDONED, Action, Operation, OperationError, Outcome, ProtocolRule};
use crate::measure::OutcomeCounts;
use crate::network::{Address, Envelope, ProtocolError};
use crate::run::offsets::HighestOffsets;
use crate::run::{REQUEST_TIMEOUT, index_to_id};
use crate::time::{MILLISECOND, Nanos, SECOND};
use crate::workload::client::{Client, ClientRequest, LastReadOffsets};
use crate::workload::reply::{self, DEFINITE_ERROR_CODES, Reply, RequestKind};

/// Grace period after a client's timeout, to allow for the reply's delivery time.
const LATE_REPLY_GRACE: Nanos = 100 * MILLISECOND;

pub(super) struct WorkerPool {
    workers: Vec<Worker>,
    /// The state of each client, indexed by client number.
    clients: Vec<ClientState>,
    /// Pending timeouts in deadline order.
    timeouts: VecDeque<RequestTimeout>,
    /// The time of the most recent timeout.
    pub(super) last_timeout: Option<Nanos>,
    /// The operations so far, for the history.
    pub(super) operations: Vec<Operation>,
    /// Whether new operations are part of the final polls.
    pub(super) in_final_polls: bool,
    /// Operation counts so far.
    pub(super) outcomes: OutcomeCounts,
    pub(super) highest_offsets: HighestOffsets,
}

pub(super) struct Worker {
    pub(super) role: WorkerRole,
    pub(super) client: Client,
    pending: Option<PendingRequest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkerRole {
    /// Invokes the generator's operations.
    Workload,
    /// Consumes for this group, and resumes from its committed offsets.
    Consumer(u32),
}

/// A request that is awaiting its reply.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    operation: usize,
    msg_id: u64,
    kind: RequestKind,
}

struct RequestTimeout {
    deadline: Nanos,
    client: u32,
    msg_id: u64,
}

#[derive(Clone, Copy, Debug)]
enum ClientState {
    /// `c0`, which sends `init` to the nodes.
    Initializer,
    /// The client belongs to this worker.
    Active(usize),
    /// The client crashed or timed out.
    Retired {
        /// The time of its last request.
        requested_at: Nanos,
    },
}

/// The result of a request.
pub(super) enum RequestCompletion {
    /// The request succeeded, and the client read these offsets.
    Ok(RequestKind, LastReadOffsets),
    /// The request definitely did not take effect.
    Fail,
    /// The outcome is indeterminate, so the client must be replaced.
    Info,
    /// Like `Info`, but caused by a malformed reply.
    Malformed(String),
}

pub(super) struct CompletedRequest {
    pub(super) worker: usize,
    pub(super) completion: RequestCompletion,
}

pub(super) struct ExpiredRequest {
    pub(super) worker: usize,
    pub(super) requested_at: Nanos,
}

impl Worker {
    pub(super) fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }
}

impl Index<usize> for WorkerPool {
    type Output = Worker;

    fn index(&self, worker: usize) -> &Worker {
        &self.workers[worker]
    }
}

impl IndexMut<usize> for WorkerPool {
    fn index_mut(&mut self, worker: usize) -> &mut Worker {
        &mut self.workers[worker]
    }
}

impl WorkerPool {
    pub(super) fn new() -> Self {
        Self {
            workers: Vec::new(),
            clients: vec![ClientState::Initializer],
            timeouts: VecDeque::new(),
            last_timeout: None,
            operations: Vec::new(),
            in_final_polls: false,
            outcomes: OutcomeCounts::default(),
            highest_offsets: HighestOffsets::default(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.workers.len()
    }

    /// Adds a worker with a client bound to `node`.
    pub(super) fn add(&mut self, role: WorkerRole, node: usize) {
        let client = self.new_client(self.workers.len(), node);
        self.workers.push(Worker { role, client, pending: None });
    }

    fn new_client(&mut self, worker: usize, node: usize) -> Client {
        self.clients.push(ClientState::Active(worker));
        Client::new(index_to_id(self.clients.len() - 1), node)
    }

    fn worker_for_client(&self, client: u32) -> Option<usize> {
        match self.clients.get(client as usize)? {
            ClientState::Active(worker) => Some(*worker),
            ClientState::Initializer | ClientState::Retired { .. } => None,
        }
    }

    /// Replaces a worker's client. `requested_at` is the time of the old client's last request.
    pub(super) fn replace_client(&mut self, worker: usize, node: usize, requested_at: Nanos) {
        let old = self.workers[worker].client.number as usize;
        self.clients[old] = ClientState::Retired { requested_at };
        let client = self.new_client(worker, node);
        self.workers[worker] = Worker { role: self.workers[worker].role, client, pending: None };
    }

    /// Records an invocation and returns the message to send.
    pub(super) fn invoke(&mut self, now: Nanos, worker: usize, request: ClientRequest) -> Envelope {
        let operation = self.record_operation(now, worker, request.action);
        let Worker { client, pending, .. } = &mut self.workers[worker];
        *pending = Some(PendingRequest { operation, msg_id: request.msg_id, kind: request.kind });
        let deadline = now + REQUEST_TIMEOUT;
        debug_assert!(self.timeouts.back().is_none_or(|last| last.deadline <= deadline));
        self.timeouts.push_back(RequestTimeout {
            deadline,
            client: client.number,
            msg_id: request.msg_id,
        });
        Envelope {
            src: Address::Client(client.number),
            dest: Address::Node(index_to_id(client.node)),
            body: request.body.into(),
            incarnation: 0,
        }
    }

    /// Appends an operation to the history and returns its index. Its outcome is `Ok` until a
    /// completion overwrites it.
    pub(super) fn record_operation(&mut self, now: Nanos, worker: usize, action: Action) -> usize {
        let Worker { role, client, .. } = &self.workers[worker];
        let group = if let WorkerRole::Consumer(group) = role { Some(*group) } else { None };
        let operation = Operation::new(client.number, index_to_id(client.node), now, action);
        self.operations.push(Operation { group, is_final: self.in_final_polls, ..operation });
        self.operations.len() - 1
    }

    /// Returns whether a client accepts a message from a node. A retired client does not. That is a
    /// violation only if the client's timeout has passed, counted from the request or from
    /// `resumed_at`, since a node cannot know how long it was paused.
    ///
    /// # Errors
    /// Returns the violated rule and a description.
    pub(super) fn client_accepts(
        &self,
        now: Nanos,
        client: u32,
        resumed_at: Nanos,
    ) -> Result<bool, ProtocolError> {
        match self.clients.get(client as usize) {
            None => {
                let text = format!("unknown client c{client}");
                Err(ProtocolError { rule: ProtocolRule::UnknownDestination, text })
            }
            Some(ClientState::Initializer | ClientState::Active(_)) => Ok(true),
            Some(&ClientState::Retired { requested_at }) => {
                if now <= requested_at.max(resumed_at) + REQUEST_TIMEOUT + LATE_REPLY_GRACE {
                    return Ok(false);
                }
                let waited_s = (now - requested_at) / SECOND;
                let text =
                    format!("c{client} sent its request {waited_s} s ago and timed out after 5 s");
                Err(ProtocolError { rule: ProtocolRule::LateReply, text })
            }
        }
    }

    /// Handles a reply to a client, and returns the worker and the request's completion. Returns
    /// `None` if the client is retired.
    ///
    /// # Errors
    /// Returns a description if the client is not waiting for this reply.
    pub(super) fn handle_reply(
        &mut self,
        now: Nanos,
        client: u32,
        body: &str,
    ) -> Result<Option<CompletedRequest>, String> {
        let Some(worker) = self.worker_for_client(client) else { return Ok(None) };
        let reply_to =
            reply::in_reply_to(body).ok_or("in_reply_to is missing or not an integer")?;
        let pending = self.workers[worker].pending.take_if(|pending| pending.msg_id == reply_to);
        let Some(PendingRequest { operation, kind, .. }) = pending else {
            return Err(format!("c{client} has no pending request with msg_id {reply_to}"));
        };

        // The outer error is a malformed reply, and the inner error is an `error` reply.
        let reply = reply::parse_reply(kind, body).and_then(|reply| match reply {
            Reply::Error(error) => Ok(Err(error)),
            reply => self.workers[worker]
                .client
                .apply_reply(&mut self.operations[operation].action, reply)
                .map(Ok),
        });
        let (outcome, completion) = match reply {
            Ok(Ok(read)) => {
                self.highest_offsets.observe(&self.operations[operation].action);
                (Outcome::Ok, RequestCompletion::Ok(kind, read))
            }
            Ok(Err(error)) if DEFINITE_ERROR_CODES.contains(&error.code) => {
                (Outcome::Fail(error), RequestCompletion::Fail)
            }
            Ok(Err(error)) => (Outcome::Info(error), RequestCompletion::Info),
            Err(text) => {
                let error = OperationError { code: 0, text: format!("malformed reply: {text}") };
                (Outcome::Info(error), RequestCompletion::Malformed(text))
            }
        };
        self.complete_operation(now, operation, outcome);
        Ok(Some(CompletedRequest { worker, completion }))
    }

    fn complete_operation(&mut self, now: Nanos, operation: usize, outcome: Outcome) {
        self.outcomes.add(&outcome);
        let operation = &mut self.operations[operation];
        operation.completed_ns = now;
        operation.outcome = outcome;
    }

    /// Abandons a worker's pending request, if any. Its client will not see the reply.
    pub(super) fn abandon_request(&mut self, now: Nanos, worker: usize, text: &str) {
        self.complete_as_info(now, worker, ABANDONED, text);
    }

    /// Abandons all pending requests at the end of a run.
    pub(super) fn abandon_all(&mut self, now: Nanos) {
        (0..self.count()).for_each(|worker| self.abandon_request(now, worker, "the run ended"));
    }

    fn complete_as_info(&mut self, now: Nanos, worker: usize, code: i64, text: &str) {
        if let Some(PendingRequest { operation, .. }) = self.workers[worker].pending.take() {
            self.complete_operation(
                now,
                operation,
                Outcome::Info(OperationError { code, text: text.into() }),
            );
        }
    }

    /// Returns the next timeout deadline. Its request may already have completed.
    pub(super) fn next_timeout(&self) -> Option<Nanos> {
        self.timeouts.front().map(|timeout| timeout.deadline)
    }

    /// Completes the next timed-out request as `info`, and returns its worker and invocation time.
    pub(super) fn expire_next_request(&mut self, now: Nanos) -> Option<ExpiredRequest> {
        while let Some(RequestTimeout { deadline, client, msg_id }) =
            self.timeouts.pop_front_if(|next| next.deadline <= now)
        {
            let is_pending = |worker: &usize| {
                self.workers[*worker].pending.is_some_and(|pending| pending.msg_id == msg_id)
            };
            if let Some(worker) = self.worker_for_client(client).filter(is_pending) {
                self.last_timeout = Some(deadline);
                self.complete_as_info(now, worker, 0, "timed out after 5 s");
                return Some(ExpiredRequest { worker, requested_at: deadline - REQUEST_TIMEOUT });
            }
        }
        None
    }
}
