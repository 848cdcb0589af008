//! A reference model of correct logs and their clients. Its histories are valid unless a message
//! loss is injected.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use straum_check::history::{
    Action, History, KeyId, Message, Offset, Operation, OperationError, Outcome,
};

/// Keys 0 and 1 are read by clients without a group, and the others by group 0.
pub(crate) const KEYS: [KeyId; 4] = [0, 1, 2, 3];
pub(crate) const GROUP: u32 = 0;
const CLIENTS: usize = 6;
/// The time between two steps. An operation is invoked before its step and completes after it.
const STEP_NS: u64 = 10;

/// The way in which a request succeeds or fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Delivery {
    Succeeded,
    ReplyLost,
    RequestLost,
    Rejected,
}

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Send { key: KeyId, gap: Offset },
    Poll { limit: usize },
    Commit,
    Assign { first: bool, second: bool, from_beginning: bool },
    Crash,
}

#[derive(Clone, Debug)]
pub(crate) struct Step {
    client: usize,
    delivery: Delivery,
    before_ns: u64,
    after_ns: u64,
    request: Request,
}

pub(crate) fn step_strategy() -> impl Strategy<Value = Step> {
    let delivery = prop_oneof![
        7 => Just(Delivery::Succeeded),
        1 => Just(Delivery::ReplyLost),
        1 => Just(Delivery::RequestLost),
        1 => Just(Delivery::Rejected),
    ];
    let gap = prop_oneof![3 => Just(0), 1 => 1..4_i64];
    let request = prop_oneof![
        8 => (0..4_u32, gap).prop_map(|(key, gap)| Request::Send { key, gap }),
        6 => (1..5_usize).prop_map(|limit| Request::Poll { limit }),
        3 => Just(Request::Commit),
        2 => any::<(bool, bool)>().prop_map(|(first, second)| Request::Assign {
            first,
            second,
            from_beginning: false
        }),
        1 => Just(Request::Assign { first: true, second: true, from_beginning: true }),
        1 => Just(Request::Crash),
    ];
    (0..CLIENTS, delivery, 0..25_u64, 0..25_u64, request).prop_map(
        |(client, delivery, before_ns, after_ns, request)| Step {
            client,
            delivery,
            before_ns,
            after_ns,
            request,
        },
    )
}

pub(crate) fn steps_strategy() -> impl Strategy<Value = Vec<Step>> {
    vec(step_strategy(), 0..150)
}

/// The loss of one message from a log, just before a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageLoss {
    pub(crate) step_index: usize,
    pub(crate) key: KeyId,
    pub(crate) message_index: usize,
}

/// Returns the history of clients that execute these steps and then read everything.
pub(crate) fn generate_history(steps: &[Step], loss: Option<MessageLoss>) -> History {
    let mut model = Model::new();
    for key in KEYS {
        model.step(&successful_step(0, Request::Send { key, gap: 0 }));
    }
    for (index, step) in steps.iter().enumerate() {
        if let Some(MessageLoss { key, message_index, .. }) =
            loss.filter(|loss| loss.step_index == index)
        {
            let log = &mut model.logs[key as usize];
            log.remove(message_index % log.len());
        }
        model.step(step);
    }
    model.run_final_reads()
}

fn successful_step(client: usize, request: Request) -> Step {
    Step { client, delivery: Delivery::Succeeded, before_ns: 0, after_ns: 5, request }
}

#[derive(Clone, Default)]
struct Client {
    process: u32,
    node: u32,
    group: Option<u32>,
    free_at: u64,
    positions: BTreeMap<KeyId, Offset>,
    read: BTreeMap<KeyId, Offset>,
}

struct Model {
    /// The offset and value of each key's messages, in order.
    logs: [Vec<(Offset, u64)>; KEYS.len()],
    next_offsets: [Offset; KEYS.len()],
    committed: BTreeMap<KeyId, Offset>,
    clients: Vec<Client>,
    processes: u32,
    sent: u64,
    now: u64,
    in_final_polls: bool,
    operations: Vec<Operation>,
}

impl Model {
    fn new() -> Self {
        let mut model = Self {
            logs: Default::default(),
            next_offsets: Default::default(),
            committed: BTreeMap::new(),
            clients: vec![Client::default(); CLIENTS],
            processes: 0,
            sent: 0,
            now: 1_000,
            in_final_polls: false,
            operations: Vec::new(),
        };
        (0..CLIENTS).for_each(|client| model.replace_client(client));
        model
    }

    /// Replaces a crashed client with a new process.
    fn replace_client(&mut self, client: usize) {
        let group = (client % 2 == 1).then_some(GROUP);
        let process = self.processes;
        let free_at = self.clients[client].free_at;
        let node = process % 3;
        self.clients[client] = Client { process, node, group, free_at, ..Client::default() };
        self.processes += 1;
    }

    fn step(&mut self, step: &Step) {
        self.now += STEP_NS;
        let client = &mut self.clients[step.client];
        if client.free_at > self.now {
            return;
        }
        let invoked_ns = client.free_at.max(self.now - step.before_ns);
        let completed_ns = self.now + step.after_ns;
        client.free_at = completed_ns + 1;
        let process = client.process;
        let node = client.node;
        let group = client.group;
        let (outcome, action) = match &step.request {
            Request::Send { key, gap } => self.send(step.delivery, *key, *gap),
            Request::Poll { limit } => self.poll(step.client, step.delivery, *limit),
            Request::Commit => self.commit(step.client, step.delivery),
            Request::Assign { first, second, from_beginning } => {
                self.assign(step.client, step.delivery, [*first, *second], *from_beginning)
            }
            Request::Crash => (Outcome::Ok, Action::Crash),
        };
        if matches!(outcome, Outcome::Info(_)) || action == Action::Crash {
            self.replace_client(step.client);
        }
        let is_final = self.in_final_polls;
        let operation = Operation::new(process, node, invoked_ns, action);
        self.operations.push(Operation { group, is_final, completed_ns, outcome, ..operation });
    }

    fn send(&mut self, delivery: Delivery, key: KeyId, gap: Offset) -> (Outcome, Action) {
        let value = self.sent;
        self.sent += 1;
        let mut stored = None;
        if takes_effect(delivery) {
            let next = &mut self.next_offsets[key as usize];
            let offset = *next + gap;
            *next = offset + 1;
            self.logs[key as usize].push((offset, value));
            stored = Some(offset);
        }
        let offset = stored.filter(|_| delivery == Delivery::Succeeded);
        (outcome(delivery), Action::Send { key, value, offset, record: None })
    }

    fn poll(&mut self, client: usize, delivery: Delivery, limit: usize) -> (Outcome, Action) {
        let client = &mut self.clients[client];
        let from: Vec<_> = client.positions.clone().into_iter().collect();
        let mut messages = Vec::new();
        for &(key, position) in from.iter().filter(|_| delivery == Delivery::Succeeded) {
            let polled = self.logs[key as usize].iter().filter(|(offset, _)| *offset >= position);
            let polled =
                polled.take(limit).map(|(offset, value)| (*offset, Message::Value(*value)));
            let polled: Vec<_> = polled.collect();
            if let Some((offset, _)) = polled.last() {
                client.positions.insert(key, offset + 1);
                client.read.insert(key, *offset);
                messages.push((key, polled));
            }
        }
        (outcome(delivery), Action::Poll { from, messages })
    }

    fn commit(&mut self, client: usize, delivery: Delivery) -> (Outcome, Action) {
        let offsets: Vec<_> = self.clients[client].read.clone().into_iter().collect();
        for (key, offset) in offsets.iter().filter(|_| takes_effect(delivery)) {
            let committed = self.committed.entry(*key).or_insert(*offset);
            *committed = (*committed).max(*offset);
        }
        (outcome(delivery), Action::Commit { offsets })
    }

    fn assign(
        &mut self,
        client: usize,
        delivery: Delivery,
        selected: [bool; 2],
        from_beginning: bool,
    ) -> (Outcome, Action) {
        let client = &mut self.clients[client];
        let delivery = if from_beginning { Delivery::Succeeded } else { delivery };
        let own_keys = if client.group.is_some() { [2, 3] } else { [0, 1] };
        let own_keys = own_keys.into_iter().zip(selected).filter(|(_, is_selected)| *is_selected);
        let mut keys: Vec<_> = own_keys.map(|(key, _)| key).collect();
        if self.in_final_polls && client.group.is_none() {
            keys = KEYS.to_vec();
        }
        // Restarting from the beginning would also be correct, but group clients always resume.
        let from_beginning = from_beginning && client.group.is_none();
        if delivery != Delivery::Succeeded {
            let committed = Vec::new();
            let positions = Vec::new();
            return (
                outcome(delivery),
                Action::Assign { keys, from_beginning, committed, positions },
            );
        }
        let listed = |key: &KeyId| Some((*key, *self.committed.get(key)?));
        let committed: Vec<_> =
            keys.iter().filter_map(listed).filter(|_| !from_beginning).collect();
        let positions = keys.iter().map(|key| {
            let current = client.positions.get(key).filter(|_| !from_beginning).copied();
            let resumed = committed
                .iter()
                .find(|(other_key, _)| other_key == key)
                .map(|(_, offset)| offset + 1);
            (*key, current.or(resumed).unwrap_or(0))
        });
        let positions: Vec<_> = positions.collect();
        client.positions = positions.iter().copied().collect();
        client.read.retain(|key, _| keys.contains(key));
        (Outcome::Ok, Action::Assign { keys, from_beginning, committed, positions })
    }

    /// Lets two new clients, one in the group and one outside it, read everything. The latter then
    /// lists the committed offsets.
    fn run_final_reads(mut self) -> History {
        self.now += 1_000;
        self.in_final_polls = true;
        // The group reads first, because the other client's commits are not the group's.
        for client in [1, 0] {
            self.replace_client(client);
            let from_beginning = client == 0;
            self.step(&successful_step(
                client,
                Request::Assign { first: true, second: true, from_beginning },
            ));
            for _ in 0..3 {
                self.step(&successful_step(client, Request::Poll { limit: 100 }));
                self.step(&successful_step(client, Request::Commit));
            }
        }
        let list_offsets = Request::Assign { first: true, second: true, from_beginning: false };
        self.step(&successful_step(0, list_offsets));
        self.operations.sort_by_key(|operation| operation.invoked_ns);
        let keys = KEYS.iter().map(ToString::to_string).collect();
        History { keys, operations: self.operations, finished: true, ..History::default() }
    }
}

fn takes_effect(delivery: Delivery) -> bool {
    matches!(delivery, Delivery::Succeeded | Delivery::ReplyLost)
}

fn outcome(delivery: Delivery) -> Outcome {
    let text = String::new();
    match delivery {
        Delivery::Succeeded => Outcome::Ok,
        Delivery::ReplyLost | Delivery::RequestLost => {
            Outcome::Info(OperationError { code: 0, text })
        }
        Delivery::Rejected => Outcome::Fail(OperationError { code: 11, text }),
    }
}
