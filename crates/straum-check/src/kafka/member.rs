//! A member of a consumer group. It joins, resumes from committed offsets, polls and commits. Now and then it dies,
//! leaves, or is halted for longer than its session. With transactions it also copies all messages to other logs, in the
//! transaction that commits their offsets.
//!
//! `classic` and `consumer` are the two protocols by which it gets its partitions.

pub(super) mod classic;
pub(super) mod consumer;

use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::client::{Client, PATIENCE, Polled, error, outcome};
use super::consumer::advance;
use super::errors::{Effect, effect};
use super::groups::Group;
use super::requests::transactions::Committer;
use super::requests::{self, ErrorCode, Partition, PerPartition, Request, codes};
use super::run::{Caller, MISHAP, SESSION, SharedRun, back_off};
use super::transaction::TransactionalProducer;
use crate::history::{Action, Error, KeyId, Message, Offset, Outcome};

/// The interval of heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// One poll in so many is followed by a mishap before the commit.
const POLLS_PER_MISHAP: u32 = 150;

/// The mishaps of a member, as the history names them.
const MISHAPS: [&str; 3] = ["lost member", "leaving member", "halted member"];

/// Where a session is long, one halted member in so many is halted for all of it.
const HALTS_PER_SESSION: u32 = 4;

pub(super) const UNKNOWN_MEMBER_ID: ErrorCode = 25;

/// A protocol by which a member belongs to its group.
pub(super) trait GroupProtocol: Send {
    /// The member as the coordinator knows it.
    fn committer(&self) -> Committer<'_>;

    /// Joins the group, or only confirms what has changed if that is enough. Returns the member's partitions.
    fn join(&mut self, coordinator: &mut Client<'_>) -> Result<Vec<Partition>, Error>;

    /// Asks for the next offset of each partition; -1 if nothing is committed. `stable` refuses while a transaction may
    /// still change it.
    fn committed(
        &self,
        coordinator: &mut Client<'_>,
        of: &[Partition],
        stable: bool,
    ) -> Result<PerPartition<Offset>, Error>;

    /// The request that commits the next offsets.
    fn commit(&self, next: &[(Partition, Offset)]) -> Request<PerPartition<()>>;

    /// Sends a heartbeat if one is due.
    fn heartbeat(&mut self, coordinator: &mut Client<'_>) -> Membership;

    /// Notes that the coordinator has refused a request with this error.
    fn refused(&mut self, code: ErrorCode);

    /// The request by which the member leaves.
    fn leave(&self) -> Request<ErrorCode>;

    /// Continues as another member.
    fn forget(&mut self);

    /// The time after which the coordinator goes on without a silent member.
    fn session(&self) -> Duration;
}

/// Whether a member still has its partitions, or must join again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    Kept,
    Lost,
}

pub(super) struct Member<'r> {
    run: &'r SharedRun,
    rng: Rng,
    /// The client for fetches, of any broker.
    client: Client<'r>,
    coordinator: Client<'r>,
    group: &'r Group,
    protocol: Box<dyn GroupProtocol>,
    caller: Caller,
    /// The producer of copies, if it makes any.
    copier: Option<TransactionalProducer<'r>>,
    positions: Vec<(KeyId, Offset)>,
}

impl<'r> Member<'r> {
    pub(super) fn new(
        run: &'r SharedRun,
        group: &'r Group,
        copier: Option<TransactionalProducer<'r>>,
        seed: u64,
    ) -> Self {
        let caller = Caller {
            process: run.new_process(),
            group: Some(group.number),
            own_epoch: group.is_assigned_by_broker,
            committed: copier.is_some(),
            ..Caller::default()
        };
        Self {
            run,
            rng: Rng::with_seed(seed),
            client: Client::new(run),
            coordinator: Client::to_coordinator(run, &group.name),
            group,
            protocol: group.protocol(run),
            caller,
            copier,
            positions: Vec::new(),
        }
    }

    /// Works until the group has read all messages of a finished workload, or the run gives up.
    pub(super) fn work(mut self) {
        let mut next = Membership::Lost;
        while !self.run.gives_up() && !self.is_done() {
            if next == Membership::Lost {
                self.join();
            }
            next = self.step();
        }
        let _ = self.coordinator.call(&self.protocol.leave(), PATIENCE);
    }

    fn is_done(&self) -> bool {
        self.run.is_finishing() && self.run.has_read_all(self.group.number)
    }

    /// Joins the group, and records the assigned logs and positions.
    fn join(&mut self) {
        let run = self.run;
        let action = |keys, committed, positions| Action::Assign {
            keys,
            from_beginning: false,
            committed,
            positions,
        };
        let index = run.invoke(self.caller, action(Vec::new(), Vec::new(), Vec::new()));
        self.positions.clear();
        loop {
            match self.try_to_join() {
                Ok(committed) => {
                    let keys = committed.iter().map(|(key, _)| *key).collect();
                    let start = |(key, next): &(KeyId, Offset)| (*key, (*next).max(0));
                    self.positions = committed.iter().map(start).collect();
                    let committed = committed.into_iter().filter(|(_, next)| *next >= 0);
                    let committed = committed.map(|(key, next)| (key, next - 1)).collect();
                    let (generation, positions) =
                        (self.caller().generation, self.positions.clone());
                    return run.complete(index, Outcome::Ok, |operation| {
                        operation.generation = generation;
                        operation.action = action(keys, committed, positions);
                    });
                }
                Err(error) if run.gives_up() => {
                    return run.complete(index, Outcome::Info(error), |_| ());
                }
                Err(error) => {
                    self.protocol.refused(ErrorCode::try_from(error.code).unwrap_or(0));
                    self.coordinator.look_again(&error);
                    back_off();
                }
            }
        }
    }

    /// Joins the group. Returns the next offset of each assigned log; -1 if nothing was committed.
    fn try_to_join(&mut self) -> Result<Vec<(KeyId, Offset)>, Error> {
        let owned = self.protocol.join(&mut self.coordinator)?;
        if owned.is_empty() {
            return Ok(Vec::new());
        }
        let is_stable = self.copier.is_some();
        let committed = self.protocol.committed(&mut self.coordinator, &owned, is_stable)?;
        let known = committed.into_iter();
        Ok(known.filter_map(|(of, (_, next))| Some((self.run.topics.key(&of)?, next))).collect())
    }

    /// Continues as another client.
    fn forget_id(&mut self) {
        self.protocol.forget();
        self.caller.process = self.run.new_process();
    }

    /// Polls once, and commits.
    fn step(&mut self) -> Membership {
        if self.positions.is_empty() {
            thread::sleep(HEARTBEAT / 5);
        } else {
            let polled = self.client.poll(self.caller(), &self.positions);
            advance(&mut self.positions, &polled);
            let read: Vec<_> = polled
                .records
                .iter()
                .filter_map(|(key, read)| Some((*key, read.last()?.0)))
                .collect();
            if !read.is_empty() {
                self.copy(&polled);
                let is_mishap = !self.run.is_finishing() && self.rng.u32(..POLLS_PER_MISHAP) == 0;
                if is_mishap && self.mishap() == Membership::Lost {
                    if let Some(copier) = &mut self.copier {
                        copier.end(false);
                    }
                    return Membership::Lost;
                }
                if self.commit(read) == Membership::Lost {
                    return Membership::Lost;
                }
            }
            if self.copier.is_some() {
                self.run.state().processed(&self.positions);
            }
        }
        self.protocol.heartbeat(&mut self.coordinator)
    }

    /// Begins a transaction that writes a copy of each message, if it is to make copies.
    fn copy(&mut self, polled: &Polled) {
        let Some(copier) = &mut self.copier else { return };
        if !copier.begin() {
            return;
        }
        for (key, records) in &polled.records {
            let value = |(_, message): &(Offset, Message)| match message {
                Message::Value(value) => Some(*value),
                Message::Foreign(_) => None,
            };
            let values: Vec<_> = records.iter().map(value).collect();
            copier.send(self.run.topics.for_copies(*key), &values);
        }
    }

    fn caller(&self) -> Caller {
        Caller { generation: Some(self.protocol.committer().generation), ..self.caller }
    }

    fn mishap(&mut self) -> Membership {
        let mishap = self.rng.usize(..MISHAPS.len());
        let what = (MISHAPS[mishap], format!("of group {}", self.group.number));
        let fault = self.run.begin_fault(self.run.now(), what, Some(self.group.number));
        self.run.end_fault_in(fault, MISHAP);
        match mishap {
            0 => {
                // The group notices it by the missing heartbeats, if that does not take too long.
                self.run.record(self.caller, Action::Crash);
                self.client = Client::new(self.run);
                self.coordinator = Client::to_coordinator(self.run, &self.group.name);
                if let Some(copier) = &mut self.copier {
                    copier.crash(None);
                }
                if self.has_long_session() {
                    thread::sleep(HEARTBEAT);
                    self.put_out();
                }
                self.forget_id();
                Membership::Lost
            }
            1 => {
                self.leave();
                Membership::Lost
            }
            _ => {
                // The group continues without it, and it does not know.
                if !self.has_long_session() {
                    thread::sleep(Duration::from_nanos(SESSION + SESSION / 3));
                } else if self.rng.u32(..HALTS_PER_SESSION) == 0 {
                    self.run.sleep(self.protocol.session() + self.protocol.session() / 3);
                } else {
                    self.put_out();
                    thread::sleep(3 * HEARTBEAT);
                }
                Membership::Kept
            }
        }
    }

    /// Leaves the group, so that none of its earlier requests takes effect any more.
    fn leave(&mut self) {
        let _ = self.coordinator.retry(&self.protocol.leave(), |code| vec![*code]);
        self.forget_id();
    }

    fn has_long_session(&self) -> bool {
        self.protocol.session() > Duration::from_nanos(SESSION)
    }

    /// Leaves in the name of a silent member, so that its group need not wait for the end of a long session.
    fn put_out(&self) {
        let mut coordinator = Client::to_coordinator(self.run, &self.group.name);
        let _ = coordinator.retry(&self.protocol.leave(), |code| vec![*code]);
    }

    fn commit(&mut self, offsets: Vec<(KeyId, Offset)>) -> Membership {
        let caller = self.caller();
        if let Some(copier) = &mut self.copier {
            copier.commit_offsets(caller, self.protocol.committer(), offsets);
            // Else it goes on from what is committed.
            return if copier.end(true) { Membership::Kept } else { Membership::Lost };
        }
        let topics = &self.run.topics;
        let next = offsets.iter().map(|(key, offset)| (topics.partition(*key), offset + 1));
        let next: Vec<_> = next.collect();
        let commit = self.protocol.commit(&next);
        let index = self.run.invoke(caller, Action::Commit { offsets });
        match self.coordinator.call(&commit, PATIENCE) {
            Ok(response) => {
                let code = first_error(&response);
                self.run.complete(index, outcome(code), |_| ());
                if effect(code) != Effect::Refused {
                    return Membership::Kept;
                }
                self.protocol.refused(code);
                Membership::Lost
            }
            Err(error) => {
                self.run.complete(index, Outcome::Info(error.into()), |_| ());
                // The commit may still be on its way, and must not overtake a later one.
                self.leave();
                Membership::Lost
            }
        }
    }
}

/// Sends a request once. A response to `JoinGroup` may take as long as a session.
fn ask<A>(
    coordinator: &mut Client<'_>,
    request: &Request<A>,
    code: impl Fn(&A) -> ErrorCode,
) -> Result<A, Error> {
    let response = coordinator.call(request, PATIENCE + Duration::from_nanos(SESSION))?;
    match code(&response) {
        0 => Ok(response),
        code => Err(error(code)),
    }
}

/// The first error in a response. 0 if there is none.
pub(super) fn first_error<T>(response: &PerPartition<T>) -> ErrorCode {
    codes(response).into_iter().find(|code| *code != 0).unwrap_or(0)
}

/// Asks for the committed offsets of all groups at the end of a run.
pub(super) fn list_committed(run: &SharedRun, groups: &[Group]) {
    let caller = Caller { process: run.new_process(), last: true, ..Caller::default() };
    let groups = groups.iter().map(|group| (run.topics.of_group(group.number), &group.name));
    let groups: Vec<_> = groups.collect();
    let all: Vec<KeyId> = groups.iter().flat_map(|(keys, _)| keys.clone()).collect();
    let assign = |committed| Action::Assign {
        keys: all.clone(),
        from_beginning: false,
        committed,
        positions: Vec::new(),
    };
    let index = run.invoke(caller, assign(Vec::new()));
    let mut committed_offsets = Vec::new();
    for (keys, name) in groups {
        let request = requests::offset_fetch(name, &run.topics.partitions(&keys));
        match Client::to_coordinator(run, name).retry(&request, codes) {
            Err(error) => return run.complete(index, Outcome::Info(error), |_| ()),
            Ok(response) => {
                let committed = response.into_iter().filter(|(_, (_, next))| *next >= 0);
                committed_offsets.extend(
                    committed.filter_map(|(of, (_, next))| Some((run.topics.key(&of)?, next - 1))),
                );
            }
        }
    }
    run.complete(index, Outcome::Ok, |operation| operation.action = assign(committed_offsets));
}
