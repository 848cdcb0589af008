//! A cluster on a simulated clock, with members of consumer groups: minutes pass in moments. Brokers
//! start, stop, pause and lose object storage. They hear of each other through the journal alone.

mod admin;
pub(crate) mod member;
mod random;
pub(crate) mod requests;
mod stories;
pub(crate) mod zombie;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use kafka_protocol::messages::{CreateTopicsRequest, FindCoordinatorRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use object_store::memory::InMemory;
use object_store::path::Path;
use straum::api::server::Server;
use straum::broker::cluster_loop::ClusterLoop;
use straum::broker::handle::BrokerHandle;
use straum::broker::{Broker, BrokerOptions};
use straum::cluster::journal::SharedJournal;
use straum::metadata::nodes::Address;
use straum::metadata::registers;
use straum::metadata::security_protocol::SecurityProtocol;
use straum::metadata::shards::Shard;
use straum::metrics::Metrics;
use straum::storage::Store;
use straum_engine::{Now, WriteBatch};
use tokio::runtime::{self, Runtime};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::common::{Client, text};
use crate::faulty_store::FaultyStore;
use member::{GroupHistory, Protocol};

/// The time between two turns of a broker, and the longest that its answers take without the store.
const STEP: Duration = Duration::from_millis(40);

/// The brokers that clients reach, by their ports.
pub(crate) type Network = Arc<Mutex<BTreeMap<u16, Arc<Server>>>>;

/// The history of each group, as its members saw it.
type History = Arc<Mutex<BTreeMap<String, GroupHistory>>>;

/// A group of each shard.
pub(crate) static GROUPS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let group_of = |shard| {
        let mut names = (0..).map(|number| format!("group-{number}"));
        names.find(|name| Shard::of(name) == shard).unwrap()
    };
    Shard::all().map(group_of).collect()
});

/// A request for a topic of this number.
fn create(number: u32) -> CreateTopicsRequest {
    requests::create_topic(&format!("topic-{number}"), 1)
}

/// The super user.
pub(crate) const ADMIN: &str = "User:admin";

/// The options of every broker. Offsets expire after a minute, but only when a test asks for that.
pub(crate) fn options() -> BrokerOptions {
    BrokerOptions {
        configs: [("offsets.retention.minutes".into(), "1".into())].into_iter().collect(),
        super_users: [ADMIN.into()].into(),
        ..BrokerOptions::default()
    }
}

struct Simulated {
    turns: ClusterLoop,
    store: Arc<FaultyStore>,
    /// It does nothing until then.
    paused_until: Instant,
}

pub(crate) struct World {
    pub(crate) runtime: Runtime,
    began: Instant,
    store: Arc<InMemory>,
    brokers: BTreeMap<u16, Simulated>,
    pub(crate) network: Network,
    history: History,
    last_port: u16,
}

impl World {
    /// Starts so many brokers at once.
    fn new(brokers: usize) -> Self {
        let runtime =
            runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let began = runtime.block_on(async { Instant::now() });
        let mut world = Self {
            runtime,
            began,
            store: Arc::default(),
            brokers: BTreeMap::new(),
            network: Network::default(),
            history: History::default(),
            last_port: 0,
        };
        for _ in 0..brokers {
            world.start();
        }
        world
    }

    /// Starts brokers, and gives each the shards that it would have after a minute, so that none moves.
    pub(crate) fn settled(brokers: usize) -> Self {
        let mut world = Self::new(brokers);
        world.eventually(Self::agree);
        let ports: Vec<_> = world.brokers.keys().copied().collect();
        let ids = ports.iter().map(|port| world.read(*port, |it| (it.instance_id(), it.node_id())));
        let mut batch = WriteBatch::default();
        for (shard, owner) in Shard::share_out(&ids.collect::<Vec<_>>()) {
            batch.push(&registers::set(shard.register(), owner.to_string().as_bytes()));
        }
        let assigned = world.server(1).broker.propose(batch);
        world.wait_for(assigned).unwrap();
        world.eventually(Self::agree);
        world
    }

    pub(crate) fn now(&self) -> Now {
        let _entered = self.runtime.enter();
        let elapsed_ms = self.began.elapsed().as_millis().try_into().unwrap();
        Now { time_ms: 1_700_000_000_000 + elapsed_ms, elapsed_ms }
    }

    /// Starts a broker. Returns its port.
    fn start(&mut self) -> u16 {
        self.last_port += 1;
        self.start_at(self.last_port);
        self.last_port
    }

    fn start_at(&mut self, port: u16) {
        let now = self.now();
        let _entered = self.runtime.enter();
        let inner = Arc::clone(&self.store);
        let store = Arc::new(FaultyStore { inner, ..FaultyStore::default() });
        let (faulty, runtime) = (Arc::clone(&store) as _, self.runtime.handle().clone());
        let metrics = Metrics::default();
        let backend = Store::new(faulty, Path::default(), None, runtime.clone(), metrics.clone());
        let journal = SharedJournal::open(Arc::new(backend), 5, runtime).unwrap();
        let address = Address {
            host: "127.0.0.1".into(),
            port,
            rack: None,
            further: Vec::new(),
            protocols: vec![SecurityProtocol::Plaintext],
        };
        let broker = Broker::clustered(journal, address, options(), now).unwrap();
        let (handle, turns) = BrokerHandle::without_thread(broker);
        let server = Server::new(handle, metrics, 1_000);
        self.network.lock().unwrap().insert(port, Arc::new(server));
        self.brokers.insert(port, Simulated { turns, store, paused_until: Instant::now() });
    }

    /// Ends a broker without a word. Its connections are closed.
    fn kill(&mut self, port: u16) {
        self.network.lock().unwrap().remove(&port);
        let _entered = self.runtime.enter();
        self.brokers.remove(&port);
    }

    /// Lets a broker leave, as SIGTERM does.
    fn stop(&mut self, port: u16) {
        let server = self.network.lock().unwrap().remove(&port).unwrap();
        self.wait_for(async move { server.stop().await });
        self.kill(port);
    }

    pub(crate) fn pause(&mut self, port: u16, time: Duration) {
        let _entered = self.runtime.enter();
        self.brokers.get_mut(&port).unwrap().paused_until = Instant::now() + time;
    }

    /// Cuts a broker off from the store, or connects it again.
    pub(crate) fn cut(&self, port: u16, is_cut: bool) {
        self.brokers[&port].store.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// Lets the store refuse what a broker writes there, or take it again.
    pub(crate) fn forbid_writes(&self, port: u16, are_forbidden: bool) {
        self.brokers[&port].store.is_read_only.store(are_forbidden, Ordering::Relaxed);
    }

    /// Lets a step of time pass.
    fn step(&mut self) {
        let now = self.now();
        {
            let _entered = self.runtime.enter();
            for broker in self.brokers.values_mut() {
                if broker.paused_until <= Instant::now() {
                    assert!(broker.turns.turn(now).unwrap());
                }
            }
        }
        self.runtime.block_on(async { sleep(STEP).await });
        drop(self.history()); // Panics if a member has.
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.now().elapsed_ms + u64::try_from(time.as_millis()).unwrap();
        while self.now().elapsed_ms < end {
            self.step();
        }
    }

    /// Lets time pass until the work is done.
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

    /// Lets time pass until something is so. Returns the time that took.
    pub(crate) fn eventually(&mut self, mut is_so: impl FnMut(&mut Self) -> bool) -> Duration {
        let began_ms = self.now().elapsed_ms;
        while !is_so(self) {
            assert!(self.now().elapsed_ms < began_ms + 300_000, "it never comes");
            self.pass(Duration::from_millis(100));
        }
        Duration::from_millis(self.now().elapsed_ms - began_ms)
    }

    pub(crate) fn server(&self, port: u16) -> Arc<Server> {
        Arc::clone(&self.network.lock().unwrap()[&port])
    }

    pub(crate) fn client(&self, port: u16) -> Client {
        let _entered = self.runtime.enter();
        Client::new(&self.network.lock().unwrap()[&port])
    }

    /// The answer of a broker; `None` if it closes the connection.
    pub(crate) fn ask<Q: Request<Response: Send> + Send + Sync + 'static>(
        &mut self,
        port: u16,
        request: Q,
        version: i16,
    ) -> Option<Q::Response> {
        let mut client = self.client(port);
        self.wait_for(async move { client.try_ask(&request, version).await })
    }

    /// Asks a broker itself.
    pub(crate) fn read<T: Send + 'static>(
        &mut self,
        port: u16,
        fact: impl FnOnce(&Broker) -> T + Send + 'static,
    ) -> T {
        let answer = self.network.lock().unwrap()[&port].broker.read(fact);
        self.wait_for(answer).unwrap()
    }

    /// The port of each shard's coordinator, as a broker tells it; 0 where there is none.
    pub(crate) fn coordinators(&mut self, port: u16) -> Vec<u16> {
        let keys: Vec<StrBytes> = GROUPS.iter().map(|group| text(group)).collect();
        let found =
            self.ask(port, FindCoordinatorRequest::default().with_coordinator_keys(keys), 4);
        let found = found.unwrap().coordinators;
        let port = |port: i32| u16::try_from(port).unwrap();
        found.iter().map(|it| if it.error_code == 0 { port(it.port) } else { 0 }).collect()
    }

    /// The number of shards that a broker has.
    fn share(&mut self, port: u16) -> usize {
        self.coordinators(port).into_iter().filter(|it| *it == port).count()
    }

    /// Whether all brokers name the same coordinators, which live.
    fn agree(&mut self) -> bool {
        let ports: Vec<_> = self.brokers.keys().copied().collect();
        let told: Vec<_> = ports.iter().map(|port| self.coordinators(*port)).collect();
        told.windows(2).all(|two| two[0] == two[1])
            && told[0].iter().all(|port| ports.contains(port))
    }

    /// Adds a member to a group. It works until it is aborted.
    pub(crate) fn join(&self, group: &str, protocol: Protocol) -> AbortHandle {
        let (network, history) = (Arc::clone(&self.network), Arc::clone(&self.history));
        let member = member::work(network, history, group.to_owned(), protocol);
        self.runtime.spawn(member).abort_handle()
    }

    /// A fact about each group that has members.
    fn each<T>(&self, fact: impl Fn(&GroupHistory) -> T) -> BTreeMap<String, T> {
        self.history().iter().map(|(group, history)| (group.clone(), fact(history))).collect()
    }

    pub(crate) fn generations(&self) -> BTreeMap<String, i32> {
        self.each(|history| history.generation)
    }

    /// The longest time in which no member of a group heard from its coordinator, since [`forget_silences`](Self::forget_silences).
    fn silences(&self) -> BTreeMap<String, Duration> {
        self.each(|history| history.silence)
    }

    fn longest_silence(&self) -> Duration {
        self.silences().into_values().max().unwrap_or_default()
    }

    /// Measures from now on for how long groups hear nothing.
    fn forget_silences(&self) {
        self.history().values_mut().for_each(GroupHistory::forget_silence);
    }

    fn history(&self) -> MutexGuard<'_, BTreeMap<String, GroupHistory>> {
        self.history.lock().unwrap()
    }
}
