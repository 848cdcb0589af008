//! Zombie members: consumers that were replaced in their group and go on committing offsets, plainly and in a transaction.
//!
//! Each round has a new group. In a failover round the coordinator is paused, and the member is replaced at the broker that
//! takes the group over. The old coordinator resumes with the zombie's commits in its sockets, and gets more while it catches up.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::client::{Client, PATIENCE, outcome};
use super::connection::Connection;
use super::member::classic::ClassicProtocol;
use super::member::consumer::ConsumerProtocol;
use super::member::{GroupProtocol, UNKNOWN_MEMBER_ID, first_error};
use super::nemesis::Pauses;
use super::requests::transactions::{self, Identity, Protocol};
use super::requests::{
    self, Coordinated, ErrorCode, Partition, PerPartition, Request, consumer_groups,
};
use super::run::{Caller, SharedRun, back_off};
use crate::history::{Action, Offset, Outcome};
use crate::time::{MILLISECOND, Nanos, SECOND};

/// The offset that zombies commit. Nobody else commits for their groups.
const OFFSET: Offset = 1;

/// The session timeout and the transaction timeout. Neither may expire during a round, or the commits fail for that reason.
const TIMEOUT: Nanos = 45 * SECOND;

/// The time in which a member must be replaced. Apache Kafka takes 9 s to notice a paused broker.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);

/// The time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two failovers, which leaves room for the scheduled pauses.
const MIN_FAILOVER_INTERVAL: Nanos = 5 * SECOND;

/// The largest number of steps in a failover round, and the time between two. Each sends a transactional commit on a new
/// connection, because a broker may hold back a connection's next request while a commit waits for its write.
const MAX_STEPS: usize = 512;
const STEP_INTERVAL: Duration = Duration::from_millis(4);

/// One step in so many also sends a plain commit.
const STEPS_PER_PLAIN: usize = 8;

/// The number of steps before the coordinator resumes.
const QUEUED_STEPS: usize = 8;

/// The number of clients that keep a resuming coordinator busy, of the fetches that each has in flight, and of partitions in each.
/// With less load its request queue runs empty. With more, it catches up so slowly that it steps down first.
const LOAD_CLIENTS: usize = 8;
const LOAD_IN_FLIGHT: usize = 2;
const LOAD_PARTITIONS: usize = 1_000;

/// Runs rounds until the workload is over. `failover_interval` is None if no coordinator may be paused.
pub(super) fn work(run: &SharedRun, failover_interval: Option<Nanos>, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let has_consumer_protocol = Client::new(run).serves(&consumer_groups::NEEDED);
    let has_transactions = Client::new(run).serves(&transactions::NEEDED_FOR_OFFSETS);
    let next_failover = || Some(run.now() + failover_interval?.max(MIN_FAILOVER_INTERVAL));
    let mut failover_at = failover_interval.map(|_| run.now());
    while !run.is_finishing() {
        let round = Round {
            run,
            group: format!("{}-zombie-{}", run.topics.prefix, run.next_value()),
            uses_consumer_protocol: has_consumer_protocol && rng.bool(),
            transactions: rng.choice([Protocol::V1, Protocol::V2]).filter(|_| has_transactions),
            is_failover: failover_at.is_some_and(|at| run.now() >= at),
        };
        if round.is_failover {
            run.state().pauses = Pauses::Suspended;
        }
        if let Some(zombie) = round.prepare() {
            round.replace_and_commit(&zombie);
            if round.is_failover {
                failover_at = next_failover();
            }
        }
        run.state().pauses = Pauses::Scheduled;
        run.sleep(ROUND_INTERVAL);
    }
}

struct Round<'r> {
    run: &'r SharedRun,
    /// The group id, which is also the transactional id.
    group: String,
    uses_consumer_protocol: bool,
    transactions: Option<Protocol>,
    is_failover: bool,
}

/// A member that is about to be replaced.
struct Zombie {
    member: Box<dyn GroupProtocol>,
    coordinator: SocketAddr,
    producer: Option<(Protocol, Identity)>,
    /// `OffsetCommit` for partition 0 and, with a producer, `TxnOffsetCommit` for partition 1.
    commits: Vec<Request<PerPartition<()>>>,
}

impl Round<'_> {
    /// Joins the group and begins a transaction. `JoinGroup` is never retried: a delayed one
    /// could make the zombie a member again.
    fn prepare(&self) -> Option<Zombie> {
        let coordinator = self.find_coordinator(None)?;
        let mut member = self.new_member();
        member.join(&mut Client::at(self.run, coordinator)).ok()?;
        let offset = |partition| [(self.partition(partition), OFFSET)];
        let mut commits = vec![member.commit(&offset(0))];
        let mut producer = None;
        if let Some(protocol) = self.transactions {
            let identity = self.begin_transaction(protocol)?;
            let (id, by) = (&self.group, member.committer());
            commits.push(transactions::commit_offsets(protocol, id, identity, by, &offset(1)));
            producer = Some((protocol, identity));
        }
        Some(Zombie { member, coordinator, producer, commits })
    }

    fn partition(&self, partition: i32) -> Partition {
        (self.run.topics.empty.clone(), partition)
    }

    fn new_member(&self) -> Box<dyn GroupProtocol> {
        let group = self.group.clone();
        if self.uses_consumer_protocol {
            Box::new(ConsumerProtocol::new(group, self.run.topics.empty.clone()))
        } else {
            Box::new(ClassicProtocol::new(
                group,
                [0, 1].map(|it| self.partition(it)).into(),
                TIMEOUT,
            ))
        }
    }

    fn transaction_coordinator(&self) -> Client<'_> {
        Client::to_coordinator_of(self.run, Coordinated::Producer(self.group.clone()))
    }

    fn begin_transaction(&self, protocol: Protocol) -> Option<Identity> {
        let (id, mut coordinator) = (&self.group, self.transaction_coordinator());
        let init = transactions::init(id, i32::try_from(TIMEOUT / MILLISECOND).ok()?);
        let (_, producer, epoch) = coordinator.settle(&init, |(code, ..)| *code).ok()?;
        if protocol == Protocol::V1 {
            let add = transactions::add_group(id, (producer, epoch), id);
            coordinator.settle(&add, |code| *code).ok()?;
        }
        Some((producer, epoch))
    }

    /// Asks the next broker for the coordinator. None if either of them is `paused`.
    fn find_coordinator(&self, paused: Option<SocketAddr>) -> Option<SocketAddr> {
        let is_running = |address: &SocketAddr| Some(*address) != paused;
        let mut client = Client::at(self.run, Some(self.run.address()).filter(is_running)?);
        let find = requests::find_coordinator(&Coordinated::Group(self.group.clone()));
        let (code, host, port) = client.call(&find, PATIENCE).ok()?;
        let port = u16::try_from(port).ok().filter(|_| code == 0)?;
        Some(self.run.address_of(&host, port)).filter(is_running)
    }

    /// Removes the zombie from the group and lets another member join. False if that is not confirmed in time.
    fn replace(&self, zombie: &Zombie) -> bool {
        let paused = self.is_failover.then_some(zombie.coordinator);
        let (mut successor, deadline) = (self.new_member(), Instant::now() + REPLACE_TIMEOUT);
        while Instant::now() < deadline && !self.run.is_finishing() {
            if let Some(coordinator) = self.find_coordinator(paused) {
                let mut coordinator = Client::at(self.run, coordinator);
                let left = coordinator.call(&zombie.member.leave(), PATIENCE);
                if matches!(left, Ok(0 | UNKNOWN_MEMBER_ID)) {
                    let Err(error) = successor.join(&mut coordinator) else { return true };
                    successor.refused(ErrorCode::try_from(error.code).unwrap_or(0));
                }
            }
            back_off();
        }
        false
    }

    /// Replaces the zombie, and records an operation for each kind of commit that it sends afterwards.
    fn replace_and_commit(&self, zombie: &Zombie) {
        let run = self.run;
        if self.is_failover {
            // This makes the coordinator read its store, which postpones the time at which it would step down by itself.
            let latest = requests::list_offsets(&[self.partition(0)], false);
            let _ = Client::at(run, zombie.coordinator).call(&latest, PATIENCE);
            run.state().pauses = Pauses::Only(zombie.coordinator);
        }
        if !self.replace(zombie) {
            return;
        }
        let caller = Caller { process: run.new_process(), ..Caller::default() };
        let action =
            |kind, took_effect| Action::ZombieCommit { transactional: kind == 1, took_effect };
        let invoke = |kind| run.invoke(caller, action(kind, false));
        let operations: Vec<usize> = (0..zombie.commits.len()).map(invoke).collect();
        let outcomes = self.commit(zombie);
        if let Some((protocol, identity)) = zombie.producer {
            // It fails if the transaction is empty, as it should be.
            let end = transactions::end(protocol, &self.group, identity, true);
            let _ = self.transaction_coordinator().settle(&end, |(code, _)| *code);
        }
        let fetch = requests::offset_fetch(&self.group, &[0, 1].map(|it| self.partition(it)));
        let committed = Client::to_coordinator(run, &self.group).retry(&fetch, requests::codes);
        let committed = committed.unwrap_or_default();
        for (kind, (index, outcome)) in operations.into_iter().zip(outcomes).enumerate() {
            let took_effect = committed.iter().any(|((_, partition), (_, offset))| {
                usize::try_from(*partition) == Ok(kind) && *offset == OFFSET
            });
            run.complete(index, outcome, |operation| operation.action = action(kind, took_effect));
        }
    }

    /// Sends the commits, in a failover round until the coordinator responds, which shows that it has caught up.
    /// Returns the outcome of each kind: `Ok` if any was accepted, `Fail` if all were rejected.
    fn commit(&self, zombie: &Zombie) -> Vec<Outcome> {
        let (broker, commits) = (self.run.listener_of(zombie.coordinator), &zombie.commits);
        let (count, load_clients) =
            if self.is_failover { (MAX_STEPS, LOAD_CLIENTS) } else { (1, 0) };
        let outcomes = Mutex::new(vec![None; commits.len()]);
        let commit = |kind: usize| {
            let new = match Client::at(self.run, broker).call(&commits[kind], PATIENCE) {
                Ok(response) => outcome(first_error(&response)),
                Err(error) => Outcome::Info(error.into()),
            };
            let known = &mut outcomes.lock().unwrap_or_else(PoisonError::into_inner)[kind];
            if matches!(known, None | Some(Outcome::Fail(_))) || new == Outcome::Ok {
                *known = Some(new);
            }
        };
        let has_response =
            || outcomes.lock().unwrap_or_else(PoisonError::into_inner)[commits.len() - 1].is_some();
        let is_sent = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..load_clients {
                scope.spawn(|| self.keep_busy(broker, &is_sent));
            }
            for step in (0..count).take_while(|step| *step <= QUEUED_STEPS || !has_response()) {
                for kind in
                    (0..commits.len()).filter(|kind| *kind == 1 || step % STEPS_PER_PLAIN == 0)
                {
                    scope.spawn(move || commit(kind));
                }
                if step == QUEUED_STEPS {
                    self.run.state().pauses = Pauses::Suspended;
                }
                thread::sleep(STEP_INTERVAL);
            }
            is_sent.store(true, Ordering::Relaxed);
        });
        outcomes
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .into_iter()
            .flatten()
            .collect()
    }

    /// Sends expensive fetches. A backlog lengthens the time in which a broker has learned only a part of what it missed.
    fn keep_busy(&self, broker: SocketAddr, is_over: &AtomicBool) {
        let from = (self.partition(0), 0);
        // A fetch that waits makes the broker look at each partition several times for one response.
        let fetch = requests::fetch(&vec![from; LOAD_PARTITIONS], false, 1);
        let Ok(mut connection) = Connection::open(broker) else { return };
        let mut in_flight = VecDeque::new();
        while !is_over.load(Ordering::Relaxed) {
            let Ok(correlation) = connection.send(&fetch) else { return };
            in_flight.push_back(correlation);
            if in_flight.len() == LOAD_IN_FLIGHT
                && let Some(oldest) = in_flight.pop_front()
                && !matches!(connection.receive(oldest, Instant::now() + PATIENCE), Ok(Some(_)))
            {
                return;
            }
        }
    }
}
