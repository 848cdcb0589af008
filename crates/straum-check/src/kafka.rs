//! Runs a workload against Kafka-compatible brokers while injecting faults. Each client runs on its
//! own thread, and all clients record into one history.
//!
//! - `codec`, `batch`, `requests`, `errors`, `connection`: the subset of the Kafka protocol that
//!   the clients need.
//! - `compacted`: configs and records for compacted topics.
//! - `leaders`: leader routing, for clusters in which only the leader serves a partition.
//! - `client`: request retries, used by `producer`, `consumer` and `member`.
//! - `recreated_topic`: a topic that is repeatedly deleted and recreated.
//! - `admin`: concurrent topic administration.
//! - `zombie`: group members that keep committing offsets after being replaced.
//! - `groups`: the consumer groups and their sizes.
//! - `share`: share groups, which replace all other consumers in the queue workload.
//! - `transaction`: a transactional producer, used by `transaction_writer` and by members that copy
//!   messages.
//! - `run`: the state shared by all clients.
//! - [`machine`]: a `broker` process with its `disk` and network `proxy`.
//! - [`fault`], `nemesis`, `quota`: the kinds of faults, their schedule and their injection.

mod admin;
mod batch;
mod broker;
mod client;
mod codec;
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
mod quota;
mod recreated_topic;
mod requests;
mod run;
mod share;
mod transaction;
mod transaction_writer;
mod zombie;

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use fastrand::Rng;

use crate::history::{NodeCrash, TOPIC_ALREADY_EXISTS};
use crate::network::MessageCounts;
use crate::run::{RunObserver, RunProgress, RunRecording};
use crate::time::{MILLISECOND, Nanos, SECOND};

use client::Client;
use fault::{BrokerFaultKind, BrokerFaultSchedule};
use groups::ConsumerGroup;
use leaders::LeaderCache;
use machine::BrokerMachine;
use member::GroupMember;
use nemesis::Nemesis;
use producer::IdempotentProducer;
use recreated_topic::RecreatedTopicClient;
use requests::transactions::TransactionProtocol;
use run::{SharedRunState, TopicLayout};
use share::{ShareConsumer, ShareGroup};
use transaction::TransactionalProducer;

/// The number of topics that no group consumes. A transactional run instead has one output topic
/// per group.
const UNGROUPED_TOPICS: u32 = 2;

/// The number of partitions per topic.
const PARTITIONS: i32 = 4;

/// The timeout for creating topics.
const CREATE_TOPICS_TIMEOUT: Nanos = 20 * SECOND;

/// How long clients have to complete their requests after all faults are healed. It covers the
/// checker's threshold for a stuck operation, plus the time a group may wait for crashed members.
const RECOVERY_TIMEOUT: Nanos = 25 * SECOND;

/// How often the main thread steps the nemeses and reports progress.
const TICK_INTERVAL: Duration = Duration::from_millis(20);

/// The settings of a Kafka workload run.
#[derive(Clone, Debug)]
pub struct KafkaRunSettings {
    /// The number of producers, of standalone consumers, and of members per group. Groups are
    /// smaller if there are many of them.
    pub clients: usize,
    /// The number of consumer groups. Each consumes its own topic.
    pub groups: u32,
    /// Whether producers write in transactions and groups run a transactional
    /// consume-transform-produce loop.
    pub transactions: bool,
    /// Whether the groups are share groups. The run then has only producers and share consumers.
    pub share: bool,
    /// The duration of the workload.
    pub time_limit_ns: Nanos,
    /// The mean total produce rate, in messages per second.
    pub rate: f64,
    /// The mean duration of a fault, and the mean time between faults.
    pub fault_interval_ns: Nanos,
    /// The random seed for operations and faults.
    pub seed: u64,
}

/// The brokers under test. There is at least one.
#[derive(Debug)]
pub enum BrokersUnderTest {
    /// The addresses of brokers that are already running.
    External(Vec<SocketAddr>),
    /// Brokers started for this run, and the kinds of faults to inject into each.
    Managed(Vec<BrokerMachine>, Vec<BrokerFaultKind>),
}

impl BrokersUnderTest {
    /// Probes brokers that are already running at `addresses`.
    ///
    /// # Errors
    /// Fails if any address does not respond as a Kafka broker.
    pub fn probe_external(addresses: &[String]) -> io::Result<Self> {
        let probe = |address: &String| {
            let with_address =
                |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
            let resolved = TcpStream::connect(address).and_then(|stream| stream.peer_addr());
            let resolved = resolved.map_err(with_address)?;
            if !broker::is_responsive(resolved) {
                return Err(with_address(io::Error::other(
                    "no valid ApiVersions response; is this a Kafka broker?",
                )));
            }
            Ok(resolved)
        };
        addresses.iter().map(probe).collect::<io::Result<_>>().map(Self::External)
    }
}

/// Runs the workload against `brokers`. Broker errors are recorded in the history, not returned.
///
/// # Errors
/// Fails if the topics or the share groups cannot be created, or a fault is unsupported.
pub fn run(
    settings: &KafkaRunSettings,
    brokers: &mut BrokersUnderTest,
    observer: &mut dyn RunObserver,
) -> io::Result<RunRecording> {
    let seed = settings.seed;
    let addresses = match brokers {
        BrokersUnderTest::External(addresses) => {
            addresses.iter().map(|address| (*address, *address)).collect()
        }
        BrokersUnderTest::Managed(machines, _) => {
            machines.iter().map(BrokerMachine::addresses).collect()
        }
    };
    let mut run = SharedRunState::new(addresses, plan_topics(settings));
    create_topics(&mut run)?;
    run.leaders = leaders::requires_leader_routing(&run).then(LeaderCache::default);
    let run = run;
    let (groups, share_groups) = if settings.share {
        let members = groups::members_per_group(settings.clients, settings.groups);
        (Vec::new(), share::create_groups(&run, members)?)
    } else {
        (groups::plan_groups(&run), Vec::new())
    };
    wait_for_coordinators(&run, &groups);
    let can_fail_over = matches!(brokers, BrokersUnderTest::Managed(machines, faults)
        if machines.len() > 1 && faults.contains(&BrokerFaultKind::Pause));
    let has_quotas = matches!(brokers, BrokersUnderTest::Managed(_, faults)
        if faults.contains(&BrokerFaultKind::Quota));
    if has_quotas {
        quota::require_support(&run)?;
    }
    let nemeses = match brokers {
        BrokersUnderTest::External(_) => Vec::new(),
        BrokersUnderTest::Managed(machines, faults) => {
            let schedule =
                |seed| BrokerFaultSchedule::new(faults, settings.fault_interval_ns, seed);
            let machines = (seed..).zip(machines);
            machines.map(|(seed, machine)| Nemesis::new(machine, schedule(seed))).collect()
        }
    };
    let mut reporter = ProgressReporter {
        run: &run,
        started_at_ns: run.active_time(),
        time_limit_ns: settings.time_limit_ns,
        observer,
    };
    let done = AtomicBool::new(false);
    let mut elapsed_ns = 0;
    let crash = thread::scope(|scope| {
        scope.spawn(|| run.monitor_self_pauses(&done));
        let mut clients = if settings.share {
            start_queue_clients(scope, settings, &run, &share_groups)
        } else {
            start_clients(scope, settings, &run, &groups, can_fail_over)
        };
        if has_quotas {
            clients.push(scope.spawn(|| quota::run_rounds(&run, settings.fault_interval_ns, seed)));
        }
        let crash = inject_faults(nemeses, &run, &mut reporter).err();
        elapsed_ns = run.active_time();
        run.end_workload();
        run.set_deadline_in(if crash.is_none() { RECOVERY_TIMEOUT } else { 0 });
        while clients.iter().any(|client| !client.is_finished()) {
            if !reporter.report("recovery") {
                run.set_deadline_in(0);
            }
            thread::sleep(TICK_INTERVAL);
        }
        done.store(true, Ordering::Relaxed);
        crash
    });
    let mut finished = reporter.report("final polls") && crash.is_none();
    if finished {
        finished = consumer::run_final_polls(&run);
        run.set_deadline_in(RECOVERY_TIMEOUT);
        if settings.share {
            finished = finished && share::drain_groups(&run, &share_groups);
        } else {
            member::record_final_offsets(&run, &groups);
        }
    }
    let mut history = std::mem::take(&mut run.state().history);
    history.finished = finished;
    history.crash = crash.map(|error| NodeCrash { node: 0, text: error.to_string() });
    Ok(RunRecording { history, counts: MessageCounts::default(), trace: Vec::new(), elapsed_ns })
}

fn plan_topics(settings: &KafkaRunSettings) -> TopicLayout {
    // A timestamp prefix gives each run its own topics and groups.
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let name = format!("check-{:x}", since_epoch.as_millis());
    let extra_topics = match (settings.share, settings.transactions) {
        (true, _) => 0,
        (false, true) => settings.groups,
        (false, false) => UNGROUPED_TOPICS,
    };
    TopicLayout {
        names: (0..settings.groups + extra_topics).map(|topic| format!("{name}-{topic}")).collect(),
        recreated: format!("{name}-renewed"),
        empty: format!("{name}-empty"),
        prefix: name,
        partitions: PARTITIONS,
        groups: settings.groups,
        has_compacted_topics: !settings.transactions && !settings.share,
        is_transactional: settings.transactions,
    }
}

/// Injects faults until the workload ends, then heals them and waits for the brokers to recover.
fn inject_faults(
    mut nemeses: Vec<Nemesis<'_>>,
    run: &SharedRunState,
    reporter: &mut ProgressReporter<'_>,
) -> io::Result<()> {
    loop {
        let elapsed = run.active_time().saturating_sub(reporter.started_at_ns);
        if elapsed >= reporter.time_limit_ns || !reporter.report("workload") {
            // Heal all brokers before waiting: one may be unable to start while another is paused.
            nemeses.iter_mut().try_for_each(Nemesis::heal)?;
            return nemeses.into_iter().try_for_each(|nemesis| nemesis.wait_for_recovery(run));
        }
        for nemesis in &mut nemeses {
            nemesis.tick(run, elapsed)?;
        }
        thread::sleep(TICK_INTERVAL);
    }
}

/// Creates all topics. Falls back to non-compacted topics if the broker rejects the compaction
/// configs.
fn create_topics(run: &mut SharedRunState) -> io::Result<()> {
    let even =
        run.topics.names.iter().step_by(2).chain([&run.topics.empty]).cloned().collect::<Vec<_>>();
    let odd = run.topics.names.iter().skip(1).step_by(2).cloned().collect::<Vec<_>>();
    create_topics_with_configs(run, &even, &[])?;
    run.topics.has_compacted_topics = run.topics.has_compacted_topics
        && create_topics_with_configs(run, &odd, &compacted::TOPIC_CONFIGS).is_ok();
    if run.topics.has_compacted_topics || odd.is_empty() {
        Ok(())
    } else {
        create_topics_with_configs(run, &odd, &[])
    }
}

/// Returns the broker-side timeout for topic administration requests.
fn admin_timeout_ms() -> i32 {
    i32::try_from(CREATE_TOPICS_TIMEOUT / MILLISECOND).unwrap_or(i32::MAX)
}

fn create_topics_with_configs(
    run: &SharedRunState,
    names: &[String],
    configs: &[(&str, &str)],
) -> io::Result<()> {
    let shape = (run.topics.partitions, run.replication_factor());
    let request = requests::create_topics(names, shape, configs, admin_timeout_ms());
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    let created = Client::new(run).call_with_retry(&request, |created| {
        // The topic already exists if an earlier attempt succeeded but its response was lost.
        created
            .iter()
            .map(|(_, code)| if *code == TOPIC_ALREADY_EXISTS { 0 } else { *code })
            .collect()
    });
    run.set_deadline_in(Nanos::MAX);
    let created = created
        .map_err(|error| io::Error::other(format!("cannot create topics: {}", error.text)))?;
    match created.iter().find(|(_, code)| *code != 0 && *code != TOPIC_ALREADY_EXISTS) {
        Some((topic, code)) => Err(io::Error::other(format!(
            "cannot create topic {topic}: {}",
            errors::error_name(*code)
        ))),
        None => Ok(()),
    }
}

/// Waits until the group coordinators serve `OffsetFetch`. The first request can be slow, because
/// Kafka creates its 50-partition offsets topic on demand. Errors are ignored here; they surface in
/// the members' requests.
fn wait_for_coordinators(run: &SharedRunState, groups: &[ConsumerGroup]) {
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    for group in groups {
        let partitions = run.topics.partitions(&run.topics.group_keys(group.number));
        let request = requests::offset_fetch(&group.name, &partitions);
        let _ = Client::for_group_coordinator(run, &group.name)
            .call_with_retry(&request, requests::error_codes);
    }
    run.set_deadline_in(Nanos::MAX);
}

/// Returns the protocol of the client with this index. Most use version 2.
fn transaction_protocol(index: usize) -> TransactionProtocol {
    if index % 3 == 2 { TransactionProtocol::V1 } else { TransactionProtocol::V2 }
}

fn start_producer<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    index: usize,
    seed: u64,
) -> ScopedJoinHandle<'s, ()> {
    #[expect(clippy::cast_precision_loss, reason = "the client count is small")]
    let rate = settings.rate / settings.clients as f64;
    if !settings.transactions {
        let producer = IdempotentProducer::new(run, rate, seed);
        return scope.spawn(move || producer.run());
    }
    let id = format!("{}-writer-{index}", run.topics.names[0]);
    run.active_producers.fetch_add(1, Ordering::SeqCst);
    scope.spawn(move || {
        transaction_writer::run_transactions(run, &id, transaction_protocol(index), rate, seed);
        run.active_producers.fetch_sub(1, Ordering::SeqCst);
    })
}

fn start_queue_clients<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    groups: &'r [ShareGroup],
) -> Vec<ScopedJoinHandle<'s, ()>> {
    let mut seeds = Rng::with_seed(settings.seed);
    let producer = |index| start_producer(scope, settings, run, index, seeds.u64(..));
    let mut clients: Vec<_> = (0..settings.clients).map(producer).collect();
    for group in groups {
        clients.push(scope.spawn(move || group.run_heartbeats(run)));
        for member in &group.members {
            let consumer = ShareConsumer::new(run, group, member, seeds.u64(..));
            clients.push(scope.spawn(move || consumer.run()));
        }
    }
    clients
}

fn start_clients<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    groups: &'r [ConsumerGroup],
    can_fail_over: bool,
) -> Vec<ScopedJoinHandle<'s, ()>> {
    let mut seeds = Rng::with_seed(settings.seed);
    let mut clients = Vec::new();
    let members = groups::members_per_group(settings.clients, settings.groups);
    for index in 0..settings.clients {
        clients.push(start_producer(scope, settings, run, index, seeds.u64(..)));
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || consumer::consume(run, false, seed)));
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || {
            if run.topics.is_transactional {
                consumer::consume(run, true, seed);
            } else {
                consumer::consume_compacted(run, seed);
            }
        }));
        for group in groups.iter().filter(|_| index < members) {
            let transactional_producer = settings.transactions.then(|| {
                let id = format!("{}-copier-{index}", group.name);
                TransactionalProducer::new(run, id, transaction_protocol(index))
            });
            let member = GroupMember::new(run, group, transactional_producer, seeds.u64(..));
            clients.push(scope.spawn(move || member.run()));
        }
    }
    if Client::new(run).supports_apis(&[requests::topics::DELETE_TOPICS]) {
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || recreated_topic::run_recreate_loop(run, seed)));
        for index in 0..settings.clients {
            let client = RecreatedTopicClient::new(run, index % 2 == 1, seeds.u64(..));
            clients.push(scope.spawn(move || client.run()));
        }
    }
    if Client::new(run).supports_apis(&requests::topics::REQUIRED_ADMIN_APIS) {
        for _ in 0..admin::CONCURRENT_TOPICS {
            let seed = seeds.u64(..);
            clients.push(scope.spawn(move || admin::run_rounds(run, seed)));
        }
    }
    let failover_interval = can_fail_over.then_some(settings.fault_interval_ns);
    let seed = seeds.u64(..);
    clients.push(scope.spawn(move || zombie::run_rounds(run, failover_interval, seed)));
    clients
}

/// A reporter of run progress to the observer.
struct ProgressReporter<'a> {
    run: &'a SharedRunState,
    started_at_ns: Nanos,
    time_limit_ns: Nanos,
    observer: &'a mut dyn RunObserver,
}

impl ProgressReporter<'_> {
    /// Reports progress. Returns `false` if the observer asks to stop the run.
    fn report(&mut self, phase: &'static str) -> bool {
        let now = self.run.now();
        let active_time = self.run.active_time();
        let state = self.run.state();
        let active = state.history.faults.iter().rev().take(100);
        let active = active.filter(|fault| fault.until_ns.is_none_or(|until| until > now));
        let snapshot = RunProgress {
            elapsed_ns: active_time.saturating_sub(self.started_at_ns),
            time_limit_ns: self.time_limit_ns,
            phase,
            outcomes: state.outcomes,
            faults: active.map(|fault| format!("{} {}", fault.kind, fault.detail)).collect(),
        };
        drop(state);
        self.observer.on_progress(&snapshot);
        !self.observer.should_stop()
    }
}
