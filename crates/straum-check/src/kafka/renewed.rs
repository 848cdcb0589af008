//! A topic that is deleted and created again under the same name, all the while clients write to it, read it and commit
//! offsets. In the history each life of the topic has logs of its own.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::batch::{self, Sequence};
use super::client::{Client, PATIENCE, error, outcome};
use super::connection::{Connection, RequestError, read};
use super::consumer::advance;
use super::create_timeout_ms;
use super::member::first_error;
use super::producer::{DUPLICATE_SEQUENCE_NUMBER, time_ms};
use super::requests::{self, ErrorCode, PerPartition, Request, codes, topics};
use super::run::{Caller, SharedRun, back_off};
use crate::history::{
    Action, Error, KeyId, Offset, Outcome, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};

/// The longest life of the topic.
const LIFE: Duration = Duration::from_secs(4);

/// The time for which the topic mostly stays away, and every fourth time: a broker may be killed and started meanwhile.
const ABSENCE: Duration = Duration::from_millis(300);
const LONG_ABSENCE: Duration = Duration::from_secs(4);

/// The longest pause of a client between two steps.
const PAUSE_MS: u64 = 40;

/// The largest number of messages in a batch.
const MAX_MESSAGES: usize = 4;

/// One step in so many commits offsets, and one in so many asks for the ends of the logs.
const STEPS_PER_COMMIT: u32 = 8;
const STEPS_PER_LATEST: u32 = 10;

/// The state of the topic, with the number of its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Renewed {
    #[default]
    Absent,
    There(u32),
    /// Its deletion has begun. From then on, an operation may meet this life or the next one, and proves nothing.
    Going(u32),
}

/// Creates the topic and deletes it again and again. It is there when the workload is over.
pub(super) fn renew(run: &SharedRun, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let caller = Caller { process: run.new_process(), ..Caller::default() };
    for life in 0.. {
        if !create(run, caller, life) {
            return;
        }
        wait(run, LIFE.mul_f64(rng.f64()), back_off);
        if run.is_finishing() || !delete(run, caller, life) {
            return;
        }
        let absence = if rng.u32(..4) == 0 { LONG_ABSENCE } else { ABSENCE };
        let mut client = Client::of_renewed(run, Renewed::Absent);
        wait(run, absence, || {
            client.latest(caller, &run.topics.of_life(life));
            back_off();
        });
    }
}

/// Does something until the time or the workload is over.
fn wait(run: &SharedRun, span: Duration, mut work: impl FnMut()) {
    let begun = Instant::now();
    while begun.elapsed() < span && !run.is_finishing() {
        work();
    }
}

/// Creates the topic. False if the run gives up before that.
fn create(run: &SharedRun, caller: Caller, life: u32) -> bool {
    let names = [run.topics.renewed.clone()];
    let shape = (run.topics.partitions, run.replicas());
    let request = requests::create_topics(&names, shape, &[], create_timeout_ms());
    let is_created = |created: &Vec<(String, ErrorCode)>| {
        created.iter().all(|(_, code)| matches!(*code, 0 | TOPIC_ALREADY_EXISTS))
    };
    if !settle(run, &request, is_created) || !is_everywhere(run, 0) {
        return false;
    }
    let keys = run.topics.of_life(life);
    let names = keys.iter().map(|key| run.topics.partition(*key));
    let names = names.map(|(topic, partition)| format!("{topic}/{partition}"));
    run.state().history.keys.extend(names);
    Client::new(run).latest(caller, &keys);
    run.state().renewed = Renewed::There(life);
    true
}

/// Deletes the topic, and waits until no broker has it any more. False if the run gives up before that.
fn delete(run: &SharedRun, caller: Caller, life: u32) -> bool {
    run.state().renewed = Renewed::Going(life);
    let index = run.invoke(caller, Action::Delete { keys: run.topics.of_life(life) });
    let request = topics::delete(&run.topics.renewed, create_timeout_ms());
    let is_gone = settle(run, &request, |code| matches!(*code, 0 | UNKNOWN_TOPIC_OR_PARTITION))
        && is_everywhere(run, UNKNOWN_TOPIC_OR_PARTITION)
        && is_refused_everywhere(run, life);
    run.state().renewed = Renewed::Absent;
    let gave_up = || Outcome::Info(Error { code: 0, text: "no good answer".into() });
    run.complete(index, if is_gone { Outcome::Ok } else { gave_up() }, |_| ());
    is_gone
}

/// Waits until each broker answers a request for the topic with this code.
fn is_everywhere(run: &SharedRun, code: ErrorCode) -> bool {
    let request = topics::find(&run.topics.renewed);
    run.listeners().all(|address| settle_at(run, address, &request, |found| found.code == code))
}

/// Waits until no broker serves the logs of this life. Apache Kafka does so for a moment after its `Metadata` lacks the topic.
fn is_refused_everywhere(run: &SharedRun, life: u32) -> bool {
    let partitions = run.topics.partitions(&run.topics.of_life(life));
    let request = requests::list_offsets(&partitions, false);
    let is_refused = |ends: &PerPartition<Offset>| codes(ends).iter().all(|code| *code != 0);
    run.listeners().all(|address| settle_at(run, address, &request, is_refused))
}

/// Sends a request until a broker gives a good answer. False if the run gives up before that.
fn settle<A>(run: &SharedRun, request: &Request<A>, is_good: impl Fn(&A) -> bool) -> bool {
    let mut brokers = run.listeners().cycle();
    brokers.any(|address| {
        run.gives_up() || ask(run, address, request).is_ok_and(|answer| is_good(&answer)) || {
            back_off();
            false
        }
    }) && !run.gives_up()
}

fn settle_at<A>(
    run: &SharedRun,
    address: SocketAddr,
    request: &Request<A>,
    is_good: impl Fn(&A) -> bool,
) -> bool {
    while !run.gives_up() {
        if ask(run, address, request).is_ok_and(|answer| is_good(&answer)) {
            return true;
        }
        back_off();
    }
    false
}

/// Sends a request once, past the faulty network, and waits for as long as it takes. So it never takes effect later, when the
/// topic is another one.
fn ask<A>(run: &SharedRun, address: SocketAddr, request: &Request<A>) -> Result<A, RequestError> {
    let mut connection = Connection::open(address)?;
    let number = connection.send(request)?;
    while !run.gives_up() {
        if let Some(response) = connection.receive(number, Instant::now() + PATIENCE)? {
            return read(request, &response);
        }
    }
    Err(io::Error::from(io::ErrorKind::TimedOut).into())
}

/// A client that writes to the topic, reads it and commits offsets. It tries each request once.
pub(super) struct User<'r> {
    run: &'r SharedRun,
    rng: Rng,
    /// Whether it goes on while the topic is deleted. Others stop, so that they come into the next life as they were.
    goes_on: bool,
    life: Option<u32>,
    client: Client<'r>,
    caller: Caller,
    /// The producer id and its epoch.
    identity: Option<(i64, i16)>,
    /// The next sequence number of each log.
    sequences: HashMap<KeyId, i32>,
    positions: Vec<(KeyId, Offset)>,
}

impl<'r> User<'r> {
    pub(super) fn new(run: &'r SharedRun, goes_on: bool, seed: u64) -> Self {
        Self {
            run,
            rng: Rng::with_seed(seed),
            goes_on,
            life: None,
            client: Client::new(run),
            caller: Caller { process: run.new_process(), ..Caller::default() },
            identity: None,
            sequences: HashMap::new(),
            positions: Vec::new(),
        }
    }

    /// Works until the workload is over.
    pub(super) fn work(mut self) {
        while !self.run.is_finishing() {
            let renewed = self.run.state().renewed;
            match renewed {
                Renewed::There(life) => self.step(life),
                Renewed::Going(life) if self.goes_on => self.step(life),
                _ => {}
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..PAUSE_MS)));
        }
    }

    fn step(&mut self, life: u32) {
        if self.life != Some(life) {
            self.life = Some(life);
            self.client = Client::of_renewed(self.run, Renewed::There(life));
            self.sequences.clear();
            self.positions =
                self.run.topics.of_life(life).into_iter().map(|key| (key, 0)).collect();
            self.list_committed();
        }
        if !self.send() {
            return self.start_over();
        }
        let polled = self.client.poll(self.caller, &self.positions);
        advance(&mut self.positions, &polled);
        if self.rng.u32(..STEPS_PER_LATEST) == 0 {
            self.client.latest(self.caller, &self.run.topics.of_life(life));
        }
        if self.rng.u32(..STEPS_PER_COMMIT) == 0 && !self.commit() {
            self.start_over();
        }
    }

    /// Continues as another client. A request that got no good answer may still come.
    fn start_over(&mut self) {
        self.caller.process = self.run.new_process();
        self.identity = None;
        self.sequences.clear();
    }

    /// Sends a batch. True if it was acknowledged while the topic was there.
    fn send(&mut self) -> bool {
        if self.identity.is_none() {
            let response = Client::new(self.run).call(&requests::init_producer_id(), PATIENCE);
            self.identity =
                response.ok().and_then(|(code, id, epoch)| (code == 0).then_some((id, epoch)));
        }
        let (Some((producer_id, epoch)), Some((key, _))) =
            (self.identity, self.rng.choice(&self.positions).copied())
        else {
            return false;
        };
        let values: Vec<u64> =
            (0..self.rng.usize(1..=MAX_MESSAGES)).map(|_| self.run.next_value()).collect();
        let next = self.sequences.entry(key).or_default();
        let first = *next;
        *next += i32::try_from(values.len()).unwrap_or(0);
        let sequence = Sequence { producer_id, epoch, first, in_transaction: false };
        let records = batch::write(sequence, time_ms(), &values, false);
        let timeout_ms = i32::try_from(PATIENCE.as_millis()).unwrap_or(i32::MAX);
        let request = requests::produce(&self.run.topics.partition(key), &records, timeout_ms);
        let invoke = |(sequence, &value)| {
            let caller = Caller { sequence: Some(sequence), ..self.caller };
            self.run.invoke(caller, Action::Send { key, value, offset: None, record: None })
        };
        let operations: Vec<usize> = (first..).zip(&values).map(invoke).collect();
        self.client.turn_to(&self.run.topics.partition(key));
        let (outcome, offset) = match self.client.call(&request, PATIENCE) {
            Ok((0, offset)) if offset >= 0 => (Outcome::Ok, offset),
            // It is there, and the broker has forgotten where.
            Ok((code @ (0 | DUPLICATE_SEQUENCE_NUMBER), _)) => (Outcome::Info(error(code)), -1),
            Ok((code, _)) => (outcome(code), -1),
            Err(error) => (Outcome::Info(error.into()), -1),
        };
        let mut is_clean = outcome == Outcome::Ok;
        for (at, operation) in (offset..).zip(operations) {
            is_clean &= self.client.complete(operation, outcome.clone(), |operation| {
                if let Action::Send { offset, .. } = &mut operation.action {
                    *offset = Some(at).filter(|at| *at >= 0);
                }
            });
        }
        is_clean
    }

    /// The name of its group, which has no members.
    fn group(&self) -> String {
        format!("{}-user-{}", self.run.topics.renewed, self.caller.process)
    }

    /// Commits the positions. True if that was acknowledged while the topic was there.
    fn commit(&mut self) -> bool {
        let read = self.positions.iter().copied().filter(|(_, next)| *next > 0);
        let next: Vec<_> =
            read.clone().map(|(key, next)| (self.run.topics.partition(key), next)).collect();
        if next.is_empty() {
            return true;
        }
        let offsets = read.map(|(key, next)| (key, next - 1)).collect();
        let index = self.run.invoke(self.caller, Action::Commit { offsets });
        let group = self.group();
        let request = requests::offset_commit(&group, -1, "", &next);
        let outcome = match Client::to_coordinator(self.run, &group).call(&request, PATIENCE) {
            Ok(response) => outcome(first_error(&response)),
            Err(error) => Outcome::Info(error.into()),
        };
        let is_done = outcome == Outcome::Ok;
        self.client.complete(index, outcome, |_| ()) && is_done
    }

    /// Asks for the committed offsets.
    fn list_committed(&mut self) {
        let keys: Vec<KeyId> = self.positions.iter().map(|(key, _)| *key).collect();
        let assign = |committed| Action::Assign {
            keys: keys.clone(),
            from_beginning: false,
            committed,
            positions: self.positions.clone(),
        };
        let index = self.run.invoke(self.caller, assign(Vec::new()));
        let group = self.group();
        let request = requests::offset_fetch(&group, &self.run.topics.partitions(&keys));
        let response = Client::to_coordinator(self.run, &group).call(&request, PATIENCE);
        let (outcome, listed) = match response {
            Ok(response) => (outcome(first_error(&response)), response),
            Err(error) => (Outcome::Info(error.into()), Vec::new()),
        };
        let key = |partition: i32| keys.get(usize::try_from(partition).ok()?).copied();
        let committed = listed.into_iter().filter(|(_, (_, next))| *next >= 0);
        let committed = committed.filter_map(|((_, of), (_, next))| Some((key(of)?, next - 1)));
        let committed = committed.collect();
        self.client.complete(index, outcome, |operation| operation.action = assign(committed));
    }
}
