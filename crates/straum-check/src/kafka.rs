//! Runs clients on brokers that speak Kafka's protocol, under faults. Each client has a thread of its own; all record
//! one history.
//!
//! - `bytes`, `batch`, `requests`, `errors`, `connection`: Kafka's protocol, as far as the clients need it.
//! - `compacted`: the topics of which brokers keep the newest record of each key.
//! - `leaders`: where not every broker serves all partitions.
//! - `client`: requests that are retried. `producer`, `consumer` and `member` use it.
//! - `renewed`: a topic that is deleted and created again.
//! - `admin`: concurrent changes of topics.
//! - `zombie`: members that were replaced and go on committing.
//! - `groups`: the groups, and the number of their members.
//! - `transaction`: a transactional producer. `writer` uses it, and `member` where it copies messages.
//! - `run`: the state that all clients share.
//! - [`machine`]: a broker with its `broker` process, `disk` and `proxy`.
//! - [`fault`], `nemesis`: the faults of a machine, and their schedule.

mod admin;
mod batch;
mod broker;
mod bytes;
mod client;
mod compacted;
mod connection;
mod consumer;
mod disk;
mod errors;
pub mod fault;
mod groups;
mod leaders;
pub mod machine;
mod member;
mod nemesis;
mod producer;
mod proxy;
mod renewed;
mod requests;
mod run;
mod transaction;
mod writer;
mod zombie;

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use fastrand::Rng;

use crate::history::{Crash, TOPIC_ALREADY_EXISTS};
use crate::network::MessageCounts;
use crate::run::{Observer, Recording, RunProgress};
use crate::time::{MILLISECOND, Nanos, SECOND};

use client::Client;
use fault::{Kind, Schedule};
use groups::Group;
use leaders::Leaders;
use machine::Machine;
use member::Member;
use nemesis::Nemesis;
use producer::Producer;
use renewed::User;
use requests::transactions::Protocol;
use run::{SharedRun, Topics};
use transaction::TransactionalProducer;

/// The number of topics that no group reads, unless there are transactions. Then each group copies to a topic of its own.
const OTHER_TOPICS: u32 = 2;

/// The number of partitions of a topic.
const PARTITIONS: i32 = 4;

/// The time in which topics must be created.
const CREATE: Nanos = 20 * SECOND;

/// The time in which clients must complete their requests after all faults. It covers the time after which the checker
/// calls one stuck, and that for which a group may have to wait for members that died.
const FINISH: Nanos = 25 * SECOND;

/// The interval at which the run checks whether something is due.
const LOOK: Duration = Duration::from_millis(20);

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of producers, of consumers without a group, and of members in each group. Many groups have fewer members.
    pub clients: usize,
    /// The number of consumer groups. Each has a topic of its own.
    pub groups: u32,
    /// Whether producers write in transactions, and groups copy what they read in transactions.
    pub transactions: bool,
    /// The duration of the workload.
    pub time_limit_ns: Nanos,
    /// Messages a second, of all producers together, on average.
    pub rate: f64,
    /// The mean time between the beginning and the end of a fault, and until the next one.
    pub fault_interval_ns: Nanos,
    /// The seed of the operations and faults.
    pub seed: u64,
}

/// The brokers that are judged, at least one.
#[derive(Debug)]
pub enum Brokers {
    /// Brokers that run already, by their addresses.
    Running(Vec<SocketAddr>),
    /// Brokers that are started for the run, and the faults of each.
    Managed(Vec<Machine>, Vec<Kind>),
}

impl Brokers {
    /// Finds brokers that run already.
    ///
    /// # Errors
    /// When no broker responds at one of these addresses.
    pub fn running(addresses: &[String]) -> io::Result<Self> {
        let find = |address: &String| {
            let wrong =
                |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
            let found = TcpStream::connect(address).and_then(|stream| stream.peer_addr());
            let found = found.map_err(wrong)?;
            if !broker::responds(found) {
                return Err(wrong(io::Error::other(
                    "what listens there does not answer as a broker does",
                )));
            }
            Ok(found)
        };
        addresses.iter().map(find).collect::<io::Result<_>>().map(Self::Running)
    }
}

/// Runs the workload on brokers. Their errors are in the recording.
///
/// # Errors
/// When the topics cannot be created.
pub fn run(
    settings: &Settings,
    brokers: &mut Brokers,
    observer: &mut dyn Observer,
) -> io::Result<Recording> {
    let seed = settings.seed;
    // Each run has topics and groups of its own.
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let name = format!("check-{:x}", since_1970.as_millis());
    let others = if settings.transactions { settings.groups } else { OTHER_TOPICS };
    let topics = Topics {
        names: (0..settings.groups + others).map(|topic| format!("{name}-{topic}")).collect(),
        renewed: format!("{name}-renewed"),
        empty: format!("{name}-empty"),
        prefix: name,
        partitions: PARTITIONS,
        groups: settings.groups,
        compacts: !settings.transactions,
        have_transactions: settings.transactions,
    };
    let addresses = match brokers {
        Brokers::Running(addresses) => addresses.iter().map(|it| (*it, *it)).collect(),
        Brokers::Managed(machines, _) => machines.iter().map(Machine::addresses).collect(),
    };
    let mut run = SharedRun::new(addresses, topics);
    create_topics(&mut run)?;
    run.leaders = leaders::are_needed(&run).then(Leaders::default);
    let run = run;
    let groups = groups::groups(&run);
    wait_for_coordinators(&run, &groups);
    let can_fail_over = matches!(brokers, Brokers::Managed(machines, faults)
        if machines.len() > 1 && faults.contains(&Kind::Pause));
    let nemeses = match brokers {
        Brokers::Running(_) => Vec::new(),
        Brokers::Managed(machines, faults) => {
            let schedule = |seed| Schedule::new(faults, settings.fault_interval_ns, seed);
            let machines = (seed..).zip(machines);
            machines.map(|(seed, machine)| Nemesis::new(machine, schedule(seed))).collect()
        }
    };
    let mut reporter = ProgressReporter {
        run: &run,
        began: run.worked(),
        limit: settings.time_limit_ns,
        observer,
    };
    let is_over = AtomicBool::new(false);
    let mut elapsed_ns = 0;
    let crash = thread::scope(|scope| {
        scope.spawn(|| run.note_halts(&is_over));
        let clients = start_clients(scope, settings, &run, &groups, can_fail_over);
        let crash = inject_faults(nemeses, &run, &mut reporter).err();
        elapsed_ns = run.worked();
        run.finish();
        run.give_up_in(if crash.is_none() { FINISH } else { 0 });
        while clients.iter().any(|client| !client.is_finished()) {
            if !reporter.report("recovery") {
                run.give_up_in(0);
            }
            thread::sleep(LOOK);
        }
        is_over.store(true, Ordering::Relaxed);
        crash
    });
    let mut finished = reporter.report("final polls") && crash.is_none();
    if finished {
        finished = consumer::read_all(&run);
        run.give_up_in(FINISH);
        member::list_committed(&run, &groups);
    }
    let mut history = std::mem::take(&mut run.state().history);
    history.finished = finished;
    history.crash = crash.map(|error| Crash { node: 0, text: error.to_string() });
    Ok(Recording { history, counts: MessageCounts::default(), trace: Vec::new(), elapsed_ns })
}

/// Injects faults until the workload is over, and ends them.
fn inject_faults(
    mut nemeses: Vec<Nemesis<'_>>,
    run: &SharedRun,
    reporter: &mut ProgressReporter<'_>,
) -> io::Result<()> {
    loop {
        let elapsed = run.worked().saturating_sub(reporter.began);
        if elapsed >= reporter.limit || !reporter.report("workload") {
            // A broker may be unable to start while another is still paused.
            nemeses.iter_mut().try_for_each(Nemesis::heal)?;
            return nemeses.into_iter().try_for_each(|nemesis| nemesis.wait_for_recovery(run));
        }
        for nemesis in &mut nemeses {
            nemesis.step(run, elapsed)?;
        }
        thread::sleep(LOOK);
    }
}

/// Creates all topics. A broker that refuses to compact some gets ordinary ones.
fn create_topics(run: &mut SharedRun) -> io::Result<()> {
    let even =
        run.topics.names.iter().step_by(2).chain([&run.topics.empty]).cloned().collect::<Vec<_>>();
    let odd = run.topics.names.iter().skip(1).step_by(2).cloned().collect::<Vec<_>>();
    create(run, &even, &[])?;
    run.topics.compacts = run.topics.compacts && create(run, &odd, &compacted::SETTINGS).is_ok();
    if run.topics.compacts { Ok(()) } else { create(run, &odd, &[]) }
}

/// The time that a broker has to create or delete topics, in milliseconds.
fn create_timeout_ms() -> i32 {
    i32::try_from(CREATE / MILLISECOND).unwrap_or(i32::MAX)
}

fn create(run: &SharedRun, names: &[String], settings: &[(&str, &str)]) -> io::Result<()> {
    let shape = (run.topics.partitions, run.replicas());
    let request = requests::create_topics(names, shape, settings, create_timeout_ms());
    run.give_up_in(CREATE);
    let created = Client::new(run).retry(&request, |created| {
        // A topic exists if an earlier try created it whose response was lost.
        created
            .iter()
            .map(|(_, code)| if *code == TOPIC_ALREADY_EXISTS { 0 } else { *code })
            .collect()
    });
    run.give_up_in(Nanos::MAX);
    let created = created
        .map_err(|error| io::Error::other(format!("cannot create topics: {}", error.text)))?;
    match created.iter().find(|(_, code)| *code != 0 && *code != TOPIC_ALREADY_EXISTS) {
        Some((topic, code)) => Err(io::Error::other(format!(
            "cannot create the topic {topic}: {}",
            errors::name(*code)
        ))),
        None => Ok(()),
    }
}

/// Waits until the brokers can say what groups have committed. The first such request may take long: Kafka creates a
/// topic of 50 partitions for it. Errors show in the requests of the members.
fn wait_for_coordinators(run: &SharedRun, groups: &[Group]) {
    run.give_up_in(CREATE);
    for group in groups {
        let partitions = run.topics.partitions(&run.topics.of_group(group.number));
        let request = requests::offset_fetch(&group.name, &partitions);
        let _ = Client::to_coordinator(run, &group.name).retry(&request, requests::codes);
    }
    run.give_up_in(Nanos::MAX);
}

fn start_clients<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &Settings,
    run: &'r SharedRun,
    groups: &'r [Group],
    can_fail_over: bool,
) -> Vec<ScopedJoinHandle<'s, ()>> {
    let mut seeds = Rng::with_seed(settings.seed);
    let mut clients = Vec::new();
    let members = groups::members(settings.clients, settings.groups);
    #[expect(clippy::cast_precision_loss, reason = "there are few")]
    let rate = settings.rate / settings.clients as f64;
    for index in 0..settings.clients {
        // Most clients speak version 2 of the transactions' protocol.
        let protocol = if index % 3 == 2 { Protocol::V1 } else { Protocol::V2 };
        let seed = seeds.u64(..);
        if settings.transactions {
            let id = format!("{}-writer-{index}", run.topics.names[0]);
            run.producers.fetch_add(1, Ordering::SeqCst);
            clients.push(scope.spawn(move || {
                writer::write(run, &id, protocol, rate, seed);
                run.producers.fetch_sub(1, Ordering::SeqCst);
            }));
        } else {
            let producer = Producer::new(run, rate, seed);
            clients.push(scope.spawn(move || producer.work()));
        }
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || consumer::read(run, false, seed)));
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || {
            if run.topics.have_transactions {
                consumer::read(run, true, seed);
            } else {
                consumer::read_compacted(run, seed);
            }
        }));
        for group in groups.iter().filter(|_| index < members) {
            let copier = settings.transactions.then(|| {
                let id = format!("{}-copier-{index}", group.name);
                TransactionalProducer::new(run, id, protocol)
            });
            let member = Member::new(run, group, copier, seeds.u64(..));
            clients.push(scope.spawn(move || member.work()));
        }
    }
    if Client::new(run).serves(&[requests::topics::DELETE]) {
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || renewed::renew(run, seed)));
        for index in 0..settings.clients {
            let user = User::new(run, index % 2 == 1, seeds.u64(..));
            clients.push(scope.spawn(move || user.work()));
        }
    }
    if Client::new(run).serves(&requests::topics::NEEDED_FOR_ADMIN) {
        for _ in 0..admin::TOPICS {
            let seed = seeds.u64(..);
            clients.push(scope.spawn(move || admin::work(run, seed)));
        }
    }
    let (failover_interval, seed) =
        (can_fail_over.then_some(settings.fault_interval_ns), seeds.u64(..));
    clients.push(scope.spawn(move || zombie::work(run, failover_interval, seed)));
    clients
}

/// Reports the progress of a run to its observer.
struct ProgressReporter<'a> {
    run: &'a SharedRun,
    began: Nanos,
    limit: Nanos,
    observer: &'a mut dyn Observer,
}

impl ProgressReporter<'_> {
    /// Reports the progress. False if the run is to end.
    fn report(&mut self, phase: &'static str) -> bool {
        let (now, worked) = (self.run.now(), self.run.worked());
        let state = self.run.state();
        let active = state.history.faults.iter().rev().take(100);
        let active = active.filter(|fault| fault.until_ns.is_none_or(|until| until > now));
        let snapshot = RunProgress {
            elapsed_ns: worked.saturating_sub(self.began),
            limit: self.limit,
            phase,
            outcomes: state.outcomes,
            faults: active.map(|fault| format!("{} {}", fault.kind, fault.detail)).collect(),
        };
        drop(state);
        self.observer.progress(&snapshot);
        !self.observer.stop()
    }
}
