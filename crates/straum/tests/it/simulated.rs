//! A cluster and consumer group members on a simulated clock, so that minutes pass in moments.
//! Brokers start, stop, pause and lose object storage. They communicate only through the journal.

mod admin;
mod authorization;
pub(crate) mod database;
mod history;
mod identity;
mod leader_epochs;
mod load;
pub(crate) mod member;
mod random;
mod scenarios;
mod shutdown;
mod upgrade;
pub(crate) mod zombie;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use database::SimulatedDatabase;
use kafka_protocol::messages::{CreateTopicsRequest, FindCoordinatorRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use member::{GroupHistory, RebalanceProtocol};
use object_store::memory::InMemory;
use object_store::path::Path;
use straum_broker::api::server::ServerState;
use straum_broker::broker::cluster_loop::ClusterLoop;
use straum_broker::broker::handle::BrokerHandle;
use straum_broker::broker::{Broker, BrokerOptions, FatalError};
use straum_broker::cluster::journal::ClusterJournal;
use straum_broker::metadata::nodes::BrokerAddress;
use straum_broker::metadata::registers;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::metadata::shards::Shard;
use straum_broker::metrics::Metrics;
use straum_engine::replica::JournalProfile;
use straum_engine::{Now, WriteBatch};
use straum_storage::Store;
use straum_storage::cluster_storage::ClusterStorage;
use tokio::runtime::{self, Runtime};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::common::{ADMIN, Client, create_topic_request, str_bytes, super_user};
use crate::faulty_store::FaultyStore;

/// The interval between iterations of a broker's loop. It also bounds the latency of requests that
/// need no object storage.
const STEP: Duration = Duration::from_millis(40);

/// The brokers that clients can reach, by port.
pub(crate) type BrokersByPort = Arc<Mutex<BTreeMap<u16, Arc<ServerState>>>>;

/// The history of each group, as its members observed it.
type GroupHistories = Arc<Mutex<BTreeMap<String, GroupHistory>>>;

/// One group ID per shard.
pub(crate) static GROUPS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let group_of = |shard| {
        let mut names = (0..).map(|number| format!("group-{number}"));
        names.find(|name| Shard::for_id(name) == shard).unwrap()
    };
    Shard::all().map(group_of).collect()
});

/// Builds a `CreateTopics` request for the topic with this number.
fn numbered_topic_request(number: u32) -> CreateTopicsRequest {
    create_topic_request(&format!("topic-{number}"), 1)
}

/// Returns the options of every broker. Offsets expire after a minute, but only when a test runs
/// the expiration task.
pub(crate) fn broker_options() -> BrokerOptions {
    BrokerOptions {
        configs: [("offsets.retention.minutes".into(), "1".into())].into_iter().collect(),
        acl_options: super_user(ADMIN),
        ..BrokerOptions::default()
    }
}

struct SimulatedBroker {
    cluster_loop: ClusterLoop,
    store: Arc<FaultyStore>,
    /// The broker's loop does not run before this instant.
    paused_until: Instant,
    /// Whether its monotonic clock stops during the pause.
    is_suspended: bool,
    /// For how long that clock has stopped in total.
    suspended_for: Duration,
}

pub(crate) struct Simulation {
    pub(crate) runtime: Runtime,
    started_at: Instant,
    bucket: Arc<InMemory>,
    /// Holds the journal, unless the bucket does.
    database: Option<SimulatedDatabase>,
    brokers: BTreeMap<u16, SimulatedBroker>,
    pub(crate) network: BrokersByPort,
    history: GroupHistories,
    last_port: u16,
    /// The errors of the brokers that have exited, by port. If `None`, an exit fails the test.
    exits: Option<BTreeMap<u16, FatalError>>,
}

impl Simulation {
    /// Starts `broker_count` brokers simultaneously.
    fn new(broker_count: usize) -> Self {
        Self::with_database(broker_count, None)
    }

    fn with_database(broker_count: usize, database: Option<SimulatedDatabase>) -> Self {
        let runtime =
            runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let started_at = runtime.block_on(async { Instant::now() });
        let mut simulation = Self {
            runtime,
            started_at,
            bucket: Arc::default(),
            database,
            brokers: BTreeMap::new(),
            network: BrokersByPort::default(),
            history: GroupHistories::default(),
            last_port: 0,
            exits: None,
        };
        for _ in 0..broker_count {
            simulation.start_broker();
        }
        simulation
    }

    /// Starts brokers and assigns each the shards that it would own after a minute of rebalancing,
    /// so that no shard moves during the test.
    pub(crate) fn start_balanced(broker_count: usize) -> Self {
        Self::start_balanced_on(broker_count, None)
    }

    pub(crate) fn start_balanced_on(
        broker_count: usize,
        database: Option<SimulatedDatabase>,
    ) -> Self {
        let mut simulation = Self::with_database(broker_count, database);
        simulation.advance_until(Self::agrees_on_coordinators);
        let ports: Vec<_> = simulation.brokers.keys().copied().collect();
        let ids = ports.iter().map(|port| {
            simulation.read_broker_state(*port, |broker| (broker.instance_id(), broker.node_id()))
        });
        let mut batch = WriteBatch::default();
        for (shard, owner) in Shard::assign_to_brokers(&ids.collect::<Vec<_>>()) {
            batch.push(&registers::set_register(
                shard.register_name(),
                owner.to_string().as_bytes(),
            ));
        }
        let assigned = simulation.server(1).broker.propose(batch);
        simulation.wait_for(assigned).unwrap();
        simulation.advance_until(Self::agrees_on_coordinators);
        simulation
    }

    /// Runs a scenario on a balanced cluster with its journal in a bucket, and then on one with its
    /// journal in a database.
    pub(crate) fn run_on_each_journal(broker_count: usize, scenario: impl Fn(&mut Self)) {
        println!("on object storage");
        scenario(&mut Self::start_balanced(broker_count));
        println!("on a database");
        let database = SimulatedDatabase::new(JournalProfile::Database);
        scenario(&mut Self::start_balanced_on(broker_count, Some(database)));
    }

    pub(crate) fn now(&self) -> Now {
        let _entered = self.runtime.enter();
        let elapsed_ms = self.started_at.elapsed().as_millis().try_into().unwrap();
        Now { time_ms: 1_700_000_000_000 + elapsed_ms, elapsed_ms }
    }

    /// Starts a broker and returns its port.
    pub(crate) fn start_broker(&mut self) -> u16 {
        self.last_port += 1;
        self.start_broker_at(self.last_port);
        self.last_port
    }

    fn start_broker_at(&mut self, port: u16) {
        self.start_broker_with(port, &[port], broker_options());
    }

    /// Starts a broker at `port` that has one listener for each advertised port.
    fn start_broker_with(&mut self, port: u16, advertised: &[u16], options: BrokerOptions) {
        let now = self.now();
        let _entered = self.runtime.enter();
        let inner = Arc::clone(&self.bucket);
        let store = Arc::new(FaultyStore { inner, ..FaultyStore::default() });
        let faulty = Arc::clone(&store) as _;
        let runtime = self.runtime.handle().clone();
        let metrics = Metrics::default();
        let backend = Store::new(faulty, Path::default(), None, runtime.clone());
        let mut storage = ClusterStorage::in_bucket(backend);
        if let Some(database) = &self.database {
            storage.profile = database.profile;
            storage.journal = database.connect(&store);
        }
        let journal = ClusterJournal::open(storage, 5, runtime).unwrap();
        let address = BrokerAddress {
            id: None,
            host: "127.0.0.1".into(),
            port: advertised[0],
            rack: None,
            additional_listeners: advertised[1..]
                .iter()
                .map(|port| ("127.0.0.1".into(), *port))
                .collect(),
            protocols: vec![SecurityProtocol::Plaintext],
        };
        let broker = Broker::clustered(journal, address, options, now).unwrap();
        let (handle, cluster_loop) = BrokerHandle::new_for_simulation(broker, metrics.clone());
        let server = ServerState::new(handle, metrics, 1_000);
        self.network.lock().unwrap().insert(port, Arc::new(server));
        self.brokers.insert(
            port,
            SimulatedBroker {
                cluster_loop,
                store,
                paused_until: Instant::now(),
                is_suspended: false,
                suspended_for: Duration::ZERO,
            },
        );
    }

    /// Kills a broker without a graceful shutdown, closing its connections.
    pub(crate) fn kill(&mut self, port: u16) {
        self.network.lock().unwrap().remove(&port);
        let _entered = self.runtime.enter();
        self.brokers.remove(&port);
    }

    /// Shuts a broker down gracefully, as SIGTERM does.
    pub(crate) fn stop(&mut self, port: u16) {
        let server = self.network.lock().unwrap().remove(&port).unwrap();
        self.wait_for(async move { server.shut_down().await });
        self.kill(port);
    }

    pub(crate) fn pause(&mut self, port: u16, duration: Duration) {
        let _entered = self.runtime.enter();
        self.brokers.get_mut(&port).unwrap().paused_until = Instant::now() + duration;
    }

    /// Pauses a broker together with its monotonic clock, as when its host is suspended.
    pub(crate) fn suspend(&mut self, port: u16, duration: Duration) {
        self.pause(port, duration);
        self.brokers.get_mut(&port).unwrap().is_suspended = true;
    }

    /// Returns a broker's view of object storage.
    pub(crate) fn store(&self, port: u16) -> Arc<FaultyStore> {
        Arc::clone(&self.brokers[&port].store)
    }

    /// Disconnects a broker from object storage, or reconnects it.
    pub(crate) fn set_store_unreachable(&self, port: u16, is_unreachable: bool) {
        self.brokers[&port].store.is_unreachable.store(is_unreachable, Ordering::Relaxed);
    }

    /// Makes object storage reject a broker's writes, or accept them again.
    pub(crate) fn set_store_read_only(&self, port: u16, read_only: bool) {
        self.brokers[&port].store.is_read_only.store(read_only, Ordering::Relaxed);
    }

    /// Runs each unpaused broker's loop once and advances the clock by [`STEP`].
    fn step(&mut self) {
        let now = self.now();
        {
            let _entered = self.runtime.enter();
            self.brokers.retain(|port, broker| {
                if broker.paused_until > Instant::now() {
                    broker.suspended_for += STEP * u32::from(broker.is_suspended);
                    return true;
                }
                broker.is_suspended = false;
                let elapsed_ms =
                    now.elapsed_ms - u64::try_from(broker.suspended_for.as_millis()).unwrap();
                match (broker.cluster_loop.run_once(Now { elapsed_ms, ..now }), &mut self.exits) {
                    (Err(error), Some(exits)) => _ = exits.insert(*port, error),
                    (result, _) => assert!(result.unwrap()),
                }
                self.exits.as_ref().is_none_or(|exits| !exits.contains_key(port))
            });
        }
        self.runtime.block_on(async { sleep(STEP).await });
        drop(self.group_histories()); // Propagates a member's panic through the poisoned lock.
    }

    pub(crate) fn advance(&mut self, duration: Duration) {
        let end = self.now().elapsed_ms + u64::try_from(duration.as_millis()).unwrap();
        while self.now().elapsed_ms < end {
            self.step();
        }
    }

    /// Advances the clock until `work` completes.
    pub(crate) fn wait_for<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let work = self.runtime.spawn(work);
        while !work.is_finished() {
            self.step();
        }
        self.runtime.block_on(work).unwrap()
    }

    /// Advances the clock until `condition` holds. Returns the elapsed time.
    pub(crate) fn advance_until(
        &mut self,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> Duration {
        let start_ms = self.now().elapsed_ms;
        while !condition(self) {
            assert!(
                self.now().elapsed_ms < start_ms + 300_000,
                "condition not met within 5 minutes"
            );
            self.advance(Duration::from_millis(100));
        }
        Duration::from_millis(self.now().elapsed_ms - start_ms)
    }

    pub(crate) fn server(&self, port: u16) -> Arc<ServerState> {
        Arc::clone(&self.network.lock().unwrap()[&port])
    }

    pub(crate) fn client(&self, port: u16) -> Client {
        let _entered = self.runtime.enter();
        Client::new(&self.network.lock().unwrap()[&port])
    }

    /// Sends a request to a broker and returns the response, or `None` if it closes the connection.
    pub(crate) fn call<Q: Request<Response: Send> + Send + Sync + 'static>(
        &mut self,
        port: u16,
        request: Q,
        version: i16,
    ) -> Option<Q::Response> {
        let mut client = self.client(port);
        self.wait_for(async move { client.try_call(&request, version).await })
    }

    /// Reads a broker's state directly, bypassing the Kafka API.
    pub(crate) fn read_broker_state<T: Send + 'static>(
        &mut self,
        port: u16,
        query: impl FnOnce(&Broker) -> T + Send + 'static,
    ) -> T {
        let result = self.network.lock().unwrap()[&port].broker.read(query);
        self.wait_for(result).unwrap()
    }

    /// Returns the port of each shard's coordinator according to one broker, or 0 for a shard
    /// without one.
    pub(crate) fn coordinators(&mut self, port: u16) -> Vec<u16> {
        let keys: Vec<StrBytes> = GROUPS.iter().map(|group| str_bytes(group)).collect();
        let response =
            self.call(port, FindCoordinatorRequest::default().with_coordinator_keys(keys), 4);
        let coordinators = response.unwrap().coordinators;
        let port = |port: i32| u16::try_from(port).unwrap();
        coordinators
            .iter()
            .map(|coordinator| if coordinator.error_code == 0 { port(coordinator.port) } else { 0 })
            .collect()
    }

    /// Returns the number of shards that a broker coordinates.
    fn coordinated_shard_count(&mut self, port: u16) -> usize {
        self.coordinators(port).into_iter().filter(|coordinator| *coordinator == port).count()
    }

    /// Returns whether all brokers report the same coordinators, and those are all running.
    fn agrees_on_coordinators(&mut self) -> bool {
        let ports: Vec<_> = self.brokers.keys().copied().collect();
        let views: Vec<_> = ports.iter().map(|port| self.coordinators(*port)).collect();
        views.windows(2).all(|pair| pair[0] == pair[1])
            && views[0].iter().all(|port| ports.contains(port))
    }

    /// Adds a member to a group. The member runs until it is aborted.
    pub(crate) fn spawn_member(&self, group: &str, protocol: RebalanceProtocol) -> AbortHandle {
        let network = Arc::clone(&self.network);
        let history = Arc::clone(&self.history);
        let member = member::run_member(network, history, group.to_owned(), protocol);
        self.runtime.spawn(member).abort_handle()
    }

    /// Maps the history of each group that has members.
    fn map_group_histories<T>(&self, query: impl Fn(&GroupHistory) -> T) -> BTreeMap<String, T> {
        self.group_histories()
            .iter()
            .map(|(group, history)| (group.clone(), query(history)))
            .collect()
    }

    pub(crate) fn generations(&self) -> BTreeMap<String, i32> {
        self.map_group_histories(|history| history.generation)
    }

    /// Returns each group's longest gap between successful heartbeats since
    /// [`reset_heartbeat_gaps`](Self::reset_heartbeat_gaps).
    fn heartbeat_gaps(&self) -> BTreeMap<String, Duration> {
        self.map_group_histories(|history| history.max_heartbeat_gap)
    }

    fn max_heartbeat_gap(&self) -> Duration {
        self.heartbeat_gaps().into_values().max().unwrap_or_default()
    }

    /// Restarts the measurement of heartbeat gaps.
    fn reset_heartbeat_gaps(&self) {
        self.group_histories().values_mut().for_each(GroupHistory::reset_heartbeat_gap);
    }

    fn group_histories(&self) -> MutexGuard<'_, BTreeMap<String, GroupHistory>> {
        self.history.lock().unwrap()
    }
}
