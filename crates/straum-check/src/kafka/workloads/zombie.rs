//! Zombie members: consumers that keep committing offsets, with and without a transaction, after
//! being replaced in their group.
//!
//! Each round uses a new group. A failover round pauses the coordinator and replaces the member on
//! the broker that takes over the group. The old coordinator then resumes with the zombie's commits
//! queued in its sockets, and receives more while it catches up.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::rebalance::GroupProtocol;
use super::rebalance::classic::ClassicProtocol;
use super::rebalance::consumer::ConsumerProtocol;
use crate::history::{Action, Offset, Outcome};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, outcome_for_code, to_error_code};
use crate::kafka::state::{PauseMode, SharedRunState, back_off};
use crate::kafka::wire::batch::ProducerIdAndEpoch;
use crate::kafka::wire::connection::Connection;
use crate::kafka::wire::errors::UNKNOWN_MEMBER_ID;
use crate::kafka::wire::requests::transactions::{self, TransactionProtocol};
use crate::kafka::wire::requests::{
    self, CoordinatorKey, FindCoordinatorResponse, PartitionResults, Request, TopicPartition,
    classic_groups, consumer_groups, first_error,
};
use crate::time::{Nanos, SECOND};

/// The offset that zombies commit. No other client commits offsets for their groups.
const ZOMBIE_OFFSET: Offset = 1;

/// The index of the transactional commit in [`ZombieMember::commits`].
const TRANSACTIONAL_COMMIT: usize = 1;

/// The session timeout and transaction timeout. Neither may expire during a round, or the commits
/// would fail for the wrong reason.
const SESSION_AND_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(45);

/// How long replacing a member may take. Apache Kafka takes 9 s to detect a paused broker.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);

/// The delay between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between failovers, which leaves time for the scheduled pauses.
const MIN_FAILOVER_INTERVAL: Nanos = 5 * SECOND;

/// The maximum number of steps in a failover round. Each step sends a transactional offset commit
/// on a new connection, because a broker may block a connection's next request until the commit is
/// written.
const MAX_STEPS: usize = 512;
const STEP_INTERVAL: Duration = Duration::from_millis(4);

/// The number of steps per non-transactional offset commit.
const STEPS_PER_PLAIN_COMMIT: usize = 8;

/// The number of steps sent before the coordinator resumes.
const QUEUED_STEPS: usize = 8;

/// The number of clients that put load on a resuming coordinator. With less load, its request queue
/// drains. With more, it catches up so slowly that it steps down first.
const LOAD_CLIENTS: usize = 8;
const LOAD_FETCHES_IN_FLIGHT: usize = 2;
const LOAD_PARTITIONS_PER_FETCH: usize = 1_000;
const LOAD_FETCH_WAIT_MS: i32 = 1;

/// Runs rounds until the workload ends. `failover_interval` is `None` if coordinators must not be
/// paused.
pub(crate) fn run_rounds(run: &SharedRunState, failover_interval: Option<Nanos>, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let has_consumer_protocol = Client::new(run).supports_apis(&consumer_groups::REQUIRED_APIS);
    let has_transactions =
        Client::new(run).supports_apis(&transactions::REQUIRED_OFFSET_COMMIT_APIS);
    let next_failover = || Some(run.now() + failover_interval?.max(MIN_FAILOVER_INTERVAL));
    let mut failover_at = failover_interval.map(|_| run.now());
    while !run.is_workload_over() {
        let round = ZombieRound {
            run,
            group: format!("{}-zombie-{}", run.topics.prefix, run.next_message_value()),
            uses_consumer_protocol: has_consumer_protocol && rng.bool(),
            transaction_protocol: rng
                .choice([TransactionProtocol::V1, TransactionProtocol::V2])
                .filter(|_| has_transactions),
            is_failover: failover_at.is_some_and(|due| run.now() >= due),
        };
        if round.is_failover {
            run.state().pause_mode = PauseMode::Suspended;
        }
        if let Some(zombie) = round.prepare_zombie() {
            round.replace_and_record_commits(&zombie);
            if round.is_failover {
                failover_at = next_failover();
            }
        }
        run.state().pause_mode = PauseMode::Scheduled;
        run.sleep_unless_workload_over(ROUND_INTERVAL);
    }
}

struct ZombieRound<'r> {
    run: &'r SharedRunState,
    /// The group ID, which is also the transactional ID.
    group: String,
    uses_consumer_protocol: bool,
    transaction_protocol: Option<TransactionProtocol>,
    is_failover: bool,
}

/// A member that is about to be replaced.
struct ZombieMember {
    member: Box<dyn GroupProtocol>,
    coordinator: SocketAddr,
    /// The producer with an open transaction, if the round has a transaction protocol.
    producer: Option<ProducerIdAndEpoch>,
    /// An `OffsetCommit` for partition 0 and, if there is a producer, a `TxnOffsetCommit` for
    /// partition 1. A commit's index, called its kind, is therefore also its partition.
    commits: Vec<Request<PartitionResults<()>>>,
}

impl ZombieRound<'_> {
    /// Joins the group and begins a transaction. Never retries `JoinGroup`, because a delayed
    /// duplicate could readmit the zombie.
    fn prepare_zombie(&self) -> Option<ZombieMember> {
        let coordinator = self.find_coordinator(None)?;
        let mut member = self.new_member();
        member.join(&mut Client::for_broker(self.run, coordinator)).ok()?;
        let offset = |partition| [(self.partition(partition), ZOMBIE_OFFSET)];
        let mut commits = vec![member.commit_request(&offset(0))];
        let mut producer = None;
        if let Some(protocol) = self.transaction_protocol {
            let identity = self.begin_transaction(protocol)?;
            let id = &self.group;
            let group_metadata = member.group_metadata();
            commits.push(transactions::txn_offset_commit(
                protocol,
                id,
                identity,
                group_metadata,
                &offset(1),
            ));
            producer = Some(identity);
        }
        Some(ZombieMember { member, coordinator, producer, commits })
    }

    fn partition(&self, index: i32) -> TopicPartition {
        TopicPartition { topic: self.run.topics.empty.clone(), index }
    }

    fn new_member(&self) -> Box<dyn GroupProtocol> {
        let group = self.group.clone();
        if self.uses_consumer_protocol {
            Box::new(ConsumerProtocol::new(group, self.run.topics.empty.clone()))
        } else {
            Box::new(ClassicProtocol::new(
                group,
                [0, 1].map(|index| self.partition(index)).into(),
                SESSION_AND_TRANSACTION_TIMEOUT,
            ))
        }
    }

    fn transaction_coordinator(&self) -> Client<'_> {
        Client::for_coordinator(self.run, CoordinatorKey::Transaction(self.group.clone()))
    }

    fn begin_transaction(&self, protocol: TransactionProtocol) -> Option<ProducerIdAndEpoch> {
        let id = &self.group;
        let mut coordinator = self.transaction_coordinator();
        let init = transactions::init_producer_id(id, SESSION_AND_TRANSACTION_TIMEOUT);
        let producer =
            coordinator.call_until_definite(&init, |response| response.code).ok()?.producer;
        if protocol == TransactionProtocol::V1 {
            let add = transactions::add_offsets_to_txn(id, producer, id);
            coordinator.call_until_definite(&add, |code| *code).ok()?;
        }
        Some(producer)
    }

    /// Looks up the group coordinator through the next broker. Returns `None` if the lookup fails,
    /// or if that broker or the coordinator is `paused`.
    fn find_coordinator(&self, paused: Option<SocketAddr>) -> Option<SocketAddr> {
        let is_running = |address: &SocketAddr| Some(*address) != paused;
        let broker = Some(self.run.next_broker_address()).filter(is_running)?;
        let mut client = Client::for_broker(self.run, broker);
        let find = requests::find_coordinator(&CoordinatorKey::Group(self.group.clone()));
        let FindCoordinatorResponse { code, host, port } =
            client.call(&find, RESPONSE_TIMEOUT).ok()?;
        let port = u16::try_from(port).ok().filter(|_| code == 0)?;
        Some(self.run.resolve_advertised(&host, port)).filter(is_running)
    }

    /// Removes the zombie from the group and joins a successor. Returns `false` if this is not
    /// confirmed in time.
    fn replace_member(&self, zombie: &ZombieMember) -> bool {
        let paused = self.is_failover.then_some(zombie.coordinator);
        let mut successor = self.new_member();
        let deadline = Instant::now() + REPLACE_TIMEOUT;
        while Instant::now() < deadline && !self.run.is_workload_over() {
            if let Some(coordinator) = self.find_coordinator(paused) {
                let mut coordinator = Client::for_broker(self.run, coordinator);
                let leave_result =
                    coordinator.call(&zombie.member.leave_request(), RESPONSE_TIMEOUT);
                if matches!(leave_result, Ok(0 | UNKNOWN_MEMBER_ID)) {
                    let Err(error) = successor.join(&mut coordinator) else { return true };
                    successor.handle_error(to_error_code(&error));
                }
            }
            back_off();
        }
        false
    }

    /// Replaces the zombie, then records one operation for each kind of offset commit that it
    /// sends.
    fn replace_and_record_commits(&self, zombie: &ZombieMember) {
        let run = self.run;
        if self.is_failover {
            // This request makes the coordinator read object storage, which postpones its stepping
            // down.
            let list_offsets = requests::list_offsets(&[self.partition(0)], false);
            let _ =
                Client::for_broker(run, zombie.coordinator).call(&list_offsets, RESPONSE_TIMEOUT);
            run.state().pause_mode = PauseMode::Only(zombie.coordinator);
        }
        if !self.replace_member(zombie) {
            return;
        }

        let caller = run.new_caller();
        let action = |kind, took_effect| Action::ZombieCommit {
            transactional: kind == TRANSACTIONAL_COMMIT,
            took_effect,
        };
        let invoke = |kind| run.record_invocation(caller, action(kind, false));
        let operations: Vec<usize> = (0..zombie.commits.len()).map(invoke).collect();
        let outcomes = self.send_commits(zombie);
        if let (Some(protocol), Some(identity)) = (self.transaction_protocol, zombie.producer) {
            // The transaction should be empty, in which case `EndTxn` is expected to fail.
            let end = transactions::end_txn(protocol, &self.group, identity, true);
            let _ =
                self.transaction_coordinator().call_until_definite(&end, |response| response.code);
        }

        let fetch =
            classic_groups::offset_fetch(&self.group, &[0, 1].map(|index| self.partition(index)));
        let committed = Client::for_group_coordinator(run, &self.group)
            .call_with_retry(&fetch, requests::error_codes);
        let committed = committed.unwrap_or_default();
        for (kind, (index, outcome)) in operations.into_iter().zip(outcomes).enumerate() {
            let took_effect = committed.iter().any(|(partition, offset)| {
                usize::try_from(partition.index) == Ok(kind) && offset.value == ZOMBIE_OFFSET
            });
            run.record_outcome(index, outcome, |operation| {
                operation.action = action(kind, took_effect);
            });
        }
    }

    /// Sends the zombie's commits. A failover round keeps sending until the coordinator responds,
    /// which shows that it has caught up. Returns one outcome per kind of commit: `Ok` if any was
    /// accepted, `Fail` if all were rejected, and `Info` otherwise.
    fn send_commits(&self, zombie: &ZombieMember) -> Vec<Outcome> {
        let broker = self.run.listen_address_of(zombie.coordinator);
        let commits = &zombie.commits;
        let steps = if self.is_failover { MAX_STEPS } else { 1 };
        let load_clients = if self.is_failover { LOAD_CLIENTS } else { 0 };

        let outcomes = Mutex::new(vec![None; commits.len()]);
        let commit = |kind: usize| {
            let outcome =
                match Client::for_broker(self.run, broker).call(&commits[kind], RESPONSE_TIMEOUT) {
                    Ok(response) => outcome_for_code(first_error(&response)),
                    Err(error) => Outcome::Info(error.into()),
                };
            let combined = &mut outcomes.lock().unwrap_or_else(PoisonError::into_inner)[kind];
            if matches!(combined, None | Some(Outcome::Fail(_))) || outcome == Outcome::Ok {
                *combined = Some(outcome);
            }
        };
        let has_response =
            || outcomes.lock().unwrap_or_else(PoisonError::into_inner)[commits.len() - 1].is_some();

        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..load_clients {
                scope.spawn(|| self.send_expensive_fetches(broker, &done));
            }
            for step in (0..steps).take_while(|step| *step <= QUEUED_STEPS || !has_response()) {
                let is_due = |kind: &usize| {
                    *kind == TRANSACTIONAL_COMMIT || step % STEPS_PER_PLAIN_COMMIT == 0
                };
                for kind in (0..commits.len()).filter(is_due) {
                    scope.spawn(move || commit(kind));
                }
                if step == QUEUED_STEPS {
                    self.run.state().pause_mode = PauseMode::Suspended;
                }
                thread::sleep(STEP_INTERVAL);
            }
            done.store(true, Ordering::Relaxed);
        });
        let outcomes = outcomes.into_inner().unwrap_or_else(PoisonError::into_inner);
        outcomes.into_iter().flatten().collect()
    }

    /// Sends expensive fetches until `done` is set. The backlog widens the window in which a
    /// resumed broker has only partly caught up.
    fn send_expensive_fetches(&self, broker: SocketAddr, done: &AtomicBool) {
        let from = (self.partition(0), 0);
        // A fetch that waits makes the broker check each partition several times per response.
        let fetch =
            requests::fetch(&vec![from; LOAD_PARTITIONS_PER_FETCH], false, LOAD_FETCH_WAIT_MS);
        let Ok(mut connection) = Connection::open(broker) else { return };
        let mut in_flight = VecDeque::new();
        while !done.load(Ordering::Relaxed) {
            let Ok(correlation_id) = connection.send(&fetch) else { return };
            in_flight.push_back(correlation_id);
            if in_flight.len() == LOAD_FETCHES_IN_FLIGHT
                && let Some(oldest) = in_flight.pop_front()
            {
                let response = connection.receive(oldest, Instant::now() + RESPONSE_TIMEOUT);
                if !matches!(response, Ok(Some(_))) {
                    return;
                }
            }
        }
    }
}
