//! A client of the brokers. It connects again when it loses its connection, and retries as Kafka's clients do.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::batch::{self, Aborted};
use super::bytes::Malformed;
use super::connection::{Connection, RequestError};
use super::errors::{Effect, effect, name};
use super::renewed::Renewed;
use super::requests::{self, Coordinated, ErrorCode, Partition, PerPartition, Request, codes};
use super::run::{Caller, SharedRun, back_off};
use crate::history::{Action, Error, KeyId, Message, OUT_OF_RANGE, Offset, Operation, Outcome};
use crate::run::REQUEST_TIMEOUT;

/// The time after which a client gives up waiting for a response, and connects again.
pub(super) const PATIENCE: Duration = Duration::from_nanos(REQUEST_TIMEOUT);

/// The same in a transaction. It is shorter than the transaction's timeout, so that a request can come late and find the next
/// transaction open.
const PATIENCE_IN_TRANSACTION: Duration = Duration::from_millis(1_500);

/// The time for which a fetch waits for records, in milliseconds.
const FETCH_WAIT_MS: i32 = 200;

const OFFSET_OUT_OF_RANGE: ErrorCode = 1;
const NOT_COORDINATOR: ErrorCode = 16;

pub(super) struct Client<'r> {
    pub(super) run: &'r SharedRun,
    /// That to whose coordinator it connects. None for any broker.
    coordinated: Option<Coordinated>,
    /// The only broker that it connects to, if it is bound to one.
    broker: Option<SocketAddr>,
    /// The state in which the renewed topic must be, if the client uses that one. Then it tries each request once.
    renewed: Option<Renewed>,
    /// The partition whose leader it uses, if leaders matter.
    partition: Option<Partition>,
    /// The number of polls.
    polls: usize,
    connection: Option<Connection>,
    /// The broker to which the connection leads.
    connected_to: Option<SocketAddr>,
}

/// The records that a poll returned.
#[derive(Default)]
pub(super) struct Polled {
    /// The records of each log that has any.
    pub(super) records: Vec<(KeyId, Vec<(Offset, Message)>)>,
    /// The position behind them. A compacted log may have a later one without any record.
    pub(super) next: Vec<(KeyId, Offset)>,
}

/// A position from which a broker refused to read, with the error code.
type Refused = ((KeyId, Offset), ErrorCode);

impl<'r> Client<'r> {
    pub(super) fn new(run: &'r SharedRun) -> Self {
        Self {
            run,
            coordinated: None,
            broker: None,
            renewed: None,
            partition: None,
            polls: 0,
            connection: None,
            connected_to: None,
        }
    }

    /// A client of the broker at this address.
    pub(super) fn at(run: &'r SharedRun, broker: SocketAddr) -> Self {
        Self { broker: Some(broker), ..Self::new(run) }
    }

    /// A client of the renewed topic. What it does counts only while the topic is in this state.
    pub(super) fn of_renewed(run: &'r SharedRun, state: Renewed) -> Self {
        Self { renewed: Some(state), ..Self::new(run) }
    }

    /// A client of the broker that coordinates this group at the time.
    pub(super) fn to_coordinator(run: &'r SharedRun, group: &str) -> Self {
        Self::to_coordinator_of(run, Coordinated::Group(group.to_owned()))
    }

    pub(super) fn to_coordinator_of(run: &'r SharedRun, coordinated: Coordinated) -> Self {
        Self { coordinated: Some(coordinated), ..Self::new(run) }
    }

    fn connect(&self) -> Result<Connection, RequestError> {
        let mut connection = Connection::open(self.broker.unwrap_or_else(|| self.run.address()))?;
        let Some(of) = &self.coordinated else { return Ok(connection) };
        let (code, host, port) = connection.call(&requests::find_coordinator(of), PATIENCE)?;
        if code != 0 {
            return Err(RequestError::Connection(io::Error::other(name(code))));
        }
        let port = u16::try_from(port).unwrap_or_default();
        Ok(Connection::open(self.run.address_of(&host, port))?)
    }

    /// Gives up the connection after this error if another broker coordinates or leads now. The next request finds out which
    /// one.
    pub(super) fn look_again(&mut self, after: &Error) {
        if after.code == i64::from(NOT_COORDINATOR) {
            self.connection = None;
        }
        if let Some(leaders) = self.run.leaders.as_ref().filter(|_| self.partition.is_some()) {
            leaders.forget();
        }
    }

    /// Has the next requests go to the leader of this partition, if leaders matter.
    pub(super) fn turn_to(&mut self, partition: &Partition) {
        self.partition = self.run.leaders.is_some().then(|| partition.clone());
    }

    /// Connects to the leader, if the connection leads elsewhere.
    fn connect_to_leader(&mut self) -> Result<(), RequestError> {
        let (Some(leaders), Some(partition)) = (&self.run.leaders, &self.partition) else {
            return Ok(());
        };
        let leader = leaders.of(self.run, partition);
        let leader = leader.ok_or_else(|| io::Error::other("the partition has no leader"))?;
        if self.connected_to != Some(leader) || self.connection.is_none() {
            self.connection = Some(Connection::open(leader)?);
            self.connected_to = Some(leader);
        }
        Ok(())
    }

    /// Whether the broker has all these kinds of requests, each in this version.
    pub(super) fn serves(&mut self, needed: &[(i16, i16)]) -> bool {
        let served = self.retry(&requests::api_versions(), |_| Vec::new()).unwrap_or_default();
        needed.iter().all(|(needed, version)| {
            let mut served = served.iter();
            served.any(|(api, first, last)| api == needed && (first..=last).contains(&version))
        })
    }

    /// Sends a request once.
    pub(super) fn call<A>(
        &mut self,
        request: &Request<A>,
        patience: Duration,
    ) -> Result<A, RequestError> {
        let response = self.try_to_call(request, patience);
        response.inspect_err(|error| self.run.record_malformed(error))
    }

    fn try_to_call<A>(
        &mut self,
        request: &Request<A>,
        patience: Duration,
    ) -> Result<A, RequestError> {
        self.connect_to_leader()?;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        let response = connection.call(request, patience)?;
        self.connection = Some(connection);
        Ok(response)
    }

    /// Retries a request until no part of its response is worth a retry.
    ///
    /// # Errors
    /// The last error, once the run gives up.
    pub(super) fn retry<A>(
        &mut self,
        request: &Request<A>,
        codes: impl Fn(&A) -> Vec<ErrorCode>,
    ) -> Result<A, Error> {
        let is_temporary =
            |code: &ErrorCode| matches!(effect(*code), Effect::NotNow | Effect::Unsure);
        loop {
            let reason = match self.call(request, PATIENCE) {
                Ok(response) => match codes(&response).into_iter().find(is_temporary) {
                    Some(code) => error(code),
                    None => return Ok(response),
                },
                Err(error) => error.into(),
            };
            if self.run.gives_up() || self.renewed.is_some() {
                return Err(reason);
            }
            self.look_again(&reason);
            back_off();
        }
    }

    /// Sends a request until its outcome is certain. The code of the response is then 0.
    ///
    /// # Errors
    /// `Fail` if it certainly took no effect. `Info` if it may have: an earlier try got no good answer, or the run gives up.
    pub(super) fn settle<A>(
        &mut self,
        request: &Request<A>,
        code: impl Fn(&A) -> ErrorCode,
    ) -> Result<A, Outcome> {
        let mut is_unsure = false;
        loop {
            let reason = match self.call(request, PATIENCE_IN_TRANSACTION) {
                Ok(response) => {
                    let code = code(&response);
                    match effect(code) {
                        Effect::Done => return Ok(response),
                        Effect::Refused if is_unsure => return Err(Outcome::Info(error(code))),
                        Effect::Refused => return Err(Outcome::Fail(error(code))),
                        Effect::NotNow => {}
                        Effect::Unsure => is_unsure = true,
                    }
                    error(code)
                }
                Err(error) => {
                    is_unsure = true;
                    error.into()
                }
            };
            if self.run.gives_up() {
                return Err(Outcome::Info(reason));
            }
            self.look_again(&reason);
            back_off();
        }
    }

    /// Records the outcome of an operation. False if it proves nothing, since its topic is being deleted.
    pub(super) fn complete(
        &self,
        index: usize,
        outcome: Outcome,
        learn: impl FnOnce(&mut Operation),
    ) -> bool {
        let now = self.run.now();
        let mut state = self.run.state();
        let counts = self.renewed.is_none_or(|it| it == state.renewed);
        if counts {
            state.complete(index, outcome, now, learn);
        } else {
            let text = "its topic was deleted meanwhile".into();
            state.complete(index, Outcome::Info(Error { code: 0, text }), now, |_| ());
        }
        counts
    }

    /// Polls from these positions, and records the operation. If leaders matter, it polls one partition after the other.
    pub(super) fn poll(&mut self, caller: Caller, from: &[(KeyId, Offset)]) -> Polled {
        let run = self.run;
        self.polls += 1;
        let from = match from.get(self.polls % from.len().max(1)) {
            Some(one) if run.leaders.is_some() => {
                self.turn_to(&run.topics.partition(one.0));
                std::slice::from_ref(one)
            }
            _ => from,
        };
        let index = run.invoke(caller, Action::Poll { from: from.to_vec(), messages: Vec::new() });
        let wanted: Vec<_> =
            from.iter().map(|(key, at)| (run.topics.partition(*key), *at)).collect();
        let request = requests::fetch(&wanted, caller.committed, FETCH_WAIT_MS);
        let response = match self.retry(&request, codes) {
            Ok(response) => response,
            Err(error) => {
                self.complete(index, Outcome::Info(error), |_| ());
                return Polled::default();
            }
        };
        let (polled, refused) = self.read(from, &wanted, response);
        let (outcome, from, polled) = match refused.first() {
            None => (Outcome::Ok, from.to_vec(), polled),
            Some((_, code)) => {
                let mut error = error(*code);
                if *code == OFFSET_OUT_OF_RANGE {
                    error.code = OUT_OF_RANGE;
                }
                back_off();
                // The other records come again with the next poll.
                let from = refused.into_iter().map(|(from, _)| from).collect();
                (Outcome::Fail(error), from, Polled::default())
            }
        };
        let counts = self.complete(index, outcome, |operation| {
            operation.action = Action::Poll { from, messages: polled.records.clone() };
        });
        if counts { polled } else { Polled::default() }
    }

    /// Reads the response to a fetch from these positions.
    fn read(
        &self,
        from: &[(KeyId, Offset)],
        wanted: &[(Partition, Offset)],
        response: PerPartition<(Vec<u8>, Vec<Aborted>)>,
    ) -> (Polled, Vec<Refused>) {
        let (mut polled, mut refused) = (Polled::default(), Vec::new());
        for (partition, (code, (batches, aborted))) in response {
            let place = wanted.iter().position(|(wanted, _)| *wanted == partition);
            let Some(&(key, position)) = place.and_then(|place| from.get(place)) else {
                let text = format!("it has {partition:?}, which was not asked for");
                self.run.record_malformed(&RequestError::Malformed(text));
                continue;
            };
            if code != 0 {
                refused.push(((key, position), code));
                continue;
            }
            let is_compacted = self.run.topics.is_compacted(key);
            match batch::read(&batches, position, is_compacted, &aborted) {
                Ok(found) => {
                    if found.next > position {
                        polled.next.push((key, found.next));
                    }
                    if !found.records.is_empty() {
                        polled.records.push((key, found.records));
                    }
                }
                Err(Malformed(text)) => {
                    self.run.record_malformed(&RequestError::Malformed(text));
                }
            }
        }
        (polled, refused)
    }

    /// Asks for the ends of logs, and records the operation: one for each log if leaders matter.
    pub(super) fn latest(&mut self, caller: Caller, keys: &[KeyId]) -> Vec<(KeyId, Offset)> {
        if self.run.leaders.is_none() {
            return self.latest_at_once(caller, keys);
        }
        let mut ends = Vec::new();
        for key in keys {
            self.turn_to(&self.run.topics.partition(*key));
            ends.extend(self.latest_at_once(caller, &[*key]));
        }
        ends
    }

    fn latest_at_once(&mut self, caller: Caller, keys: &[KeyId]) -> Vec<(KeyId, Offset)> {
        let run = self.run;
        let index = run.invoke(caller, Action::Latest { keys: keys.to_vec(), ends: Vec::new() });
        let partitions = run.topics.partitions(keys);
        let request = requests::list_offsets(&partitions, caller.committed);
        let response = match self.retry(&request, codes) {
            Ok(response) => response,
            Err(error) => {
                self.complete(index, Outcome::Info(error), |_| ());
                return Vec::new();
            }
        };
        let known = response.iter().filter(|(_, (code, _))| *code == 0);
        let ends: Vec<_> = known
            .filter_map(|(partition, (_, end))| {
                let place = partitions.iter().position(|wanted| wanted == partition)?;
                Some((keys[place], *end))
            })
            .collect();
        self.complete(index, Outcome::Ok, |operation| {
            operation.action = Action::Latest { keys: keys.to_vec(), ends: ends.clone() };
        });
        ends
    }
}

/// The error in the history for this error code.
pub(super) fn error(code: ErrorCode) -> Error {
    Error { code: code.into(), text: name(code) }
}

/// The outcome of an operation with this error code.
pub(super) fn outcome(code: ErrorCode) -> Outcome {
    match effect(code) {
        Effect::Done => Outcome::Ok,
        Effect::NotNow | Effect::Refused => Outcome::Fail(error(code)),
        Effect::Unsure => Outcome::Info(error(code)),
    }
}
