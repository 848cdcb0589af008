//! A seeded simulation of clients that compete for a [`MemoryBudget`], in virtual time. It checks
//! liveness: a well-behaved client is served beside them, and their own requests end.
//!
//! To run 100 seeds:
//! `STRAUM_TEST_SCALE=100 cargo test --release -p straum-broker --lib memory::simulation`

use std::ops::Range;

use fastrand::Rng;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::*;

/// The clients' share of a broker with `--memory 256MB`.
const CAPACITY_BYTES: usize = 73 << 20;

/// How long the clients send requests. It is more than they would wait for a response.
const LOAD_TIME: Duration = Duration::from_secs(40);

/// The speed at which a client sends a request or reads a response.
#[derive(Clone, Copy, Debug)]
enum Pace {
    Fast,
    /// Just fast enough not to have stalled.
    Slow,
    Stalled,
}

/// The requests of one connection.
#[derive(Clone, Copy, Debug)]
struct Workload {
    max_in_flight: usize,
    frame_bytes: usize,
    upload: Pace,
    decoding_bytes: usize,
    /// Memory that outlives the request, like that of a share session.
    session_bytes: usize,
    waits_for: BlockedOn,
    response_bytes: usize,
    download: Pace,
}

/// Returns a number whose logarithm is uniformly distributed.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "sizes are small and positive"
)]
fn random_size(rng: &mut Rng, range: Range<usize>) -> usize {
    (range.start as f64 * (range.end as f64 / range.start as f64).powf(rng.f64())) as usize
}

impl Workload {
    fn hostile(rng: &mut Rng, connections: usize) -> Self {
        use {BlockedOn::*, Pace::*};
        let paces = [Fast, Fast, Fast, Slow, Stalled];
        let mut bytes = || random_size(rng, 2_000..CAPACITY_BYTES / 6);
        Self {
            frame_bytes: bytes(),
            decoding_bytes: bytes(),
            response_bytes: bytes(),
            session_bytes: rng.choice([0, 0, CAPACITY_BYTES / 12 / connections]).unwrap(),
            max_in_flight: rng.choice([1, 5]).unwrap(),
            upload: rng.choice(paces).unwrap(),
            waits_for: rng.choice([Broker, Broker, LongPoll, Client]).unwrap(),
            download: rng.choice(paces).unwrap(),
        }
    }

    fn well_behaved([frame_bytes, decoding_bytes, response_bytes]: [usize; 3]) -> Self {
        Self {
            max_in_flight: 1,
            frame_bytes,
            upload: Pace::Fast,
            decoding_bytes,
            session_bytes: 0,
            waits_for: BlockedOn::Broker,
            response_bytes,
            download: Pace::Fast,
        }
    }
}

/// Uses its account as `net::connection` does. Its methods return `None` to close it.
struct Connection {
    account: Arc<Account>,
    workload: Workload,
    /// When the client disconnects. A request that waits for memory does not notice.
    ends_at: Instant,
}

impl Connection {
    async fn serve(&self, requests: usize) -> Option<()> {
        let Self { account, workload, .. } = self;
        let _evictable = account.blocked(BlockedOn::Broker);
        let slots = &tokio::sync::Semaphore::new(workload.max_in_flight);
        let (queue, mut in_flight) = mpsc::unbounded_channel();
        let reading = async move {
            for _ in 0..requests {
                let slot = slots.acquire().await.ok()?;
                let memory = account.reserve(workload.frame_bytes).await.ok()?;
                self.transfer(workload.frame_bytes, workload.upload).await?;
                memory.grow_to_decode(workload.decoding_bytes).await.ok()?;
                queue.send((memory, slot)).ok()?;
            }
            Some(())
        };
        let writing = async {
            let mut session = None;
            while let Some((memory, _slot)) = in_flight.recv().await {
                self.handle(&memory).await?;
                session = session.or_else(|| account.try_reserve_spare(workload.session_bytes));
            }
            Some(())
        };
        tokio::select! {
            biased;
            () = account.evicted() => None,
            None = reading => None,
            written = writing => written,
        }
    }

    async fn handle(&self, memory: &Reservation) -> Option<()> {
        let Workload { waits_for, response_bytes, download, .. } = self.workload;
        let blocked = self.account.blocked(waits_for);
        tokio::select! {
            biased;
            () = sleep(Duration::from_millis(200)), if waits_for == BlockedOn::Broker => {}
            () = self.account.interrupted(), if waits_for == BlockedOn::LongPoll => {}
            () = sleep_until(self.ends_at) => {}
        }
        drop(blocked);
        memory.grow(response_bytes).await.ok()?;
        memory.resize(response_bytes);
        self.transfer(response_bytes, download).await
    }

    async fn transfer(&self, bytes: usize, pace: Pace) -> Option<()> {
        let mut blocked = self.account.blocked(BlockedOn::Transfer);
        let (step_bytes, step_time) = match pace {
            Pace::Fast => (bytes, Duration::from_millis(10)),
            Pace::Slow => (PROGRESS_BYTES, STALL_TIMEOUT / 2),
            Pace::Stalled => (bytes, LOAD_TIME),
        };
        for _ in 0..bytes.div_ceil(step_bytes) {
            sleep_until(self.ends_at.min(Instant::now() + step_time)).await;
            (Instant::now() < self.ends_at).then(|| blocked.record_progress(step_bytes))?;
        }
        Some(())
    }
}

/// Connects again and again until `ends_at`, each time for this many `requests`. Returns the
/// longest time in which no connection succeeded.
async fn run_client(
    budget: Arc<MemoryBudget>,
    name: String,
    workload: Workload,
    requests: usize,
    ends_at: Instant,
) -> Duration {
    let (mut succeeded_at, mut longest) = (Instant::now(), Duration::ZERO);
    while Instant::now() < ends_at {
        let account = budget.open_account(name.clone(), CONNECTION_BYTES);
        let served = Connection { account, workload, ends_at }.serve(requests).await;
        longest = longest.max(ends_at.min(Instant::now()) - succeeded_at);
        succeeded_at = served.map_or(succeeded_at, |()| Instant::now());
        sleep(Duration::from_millis(100)).await;
    }
    longest
}

/// Connections with the same workload, spread over hosts.
#[derive(Clone, Copy, Debug)]
struct Fleet {
    connections: usize,
    hosts: usize,
    workload: Workload,
}

/// Runs `fleets` beside a producer and a consumer of `bytes`, and a client that sends heartbeats.
async fn simulate(seed: u64, fleets: &[Fleet], bytes: usize) {
    let budget = MemoryBudget::new(CAPACITY_BYTES, PinnedMemory::default());
    let ends_at = Instant::now() + LOAD_TIME;
    let client = |name, workload, requests| {
        run_client(Arc::clone(&budget), name, workload, requests, ends_at)
    };
    let (mut load, mut rng) = (JoinSet::new(), Rng::with_seed(seed));
    for (id, fleet) in fleets.iter().enumerate() {
        for number in 0..fleet.connections {
            let client =
                client(format!("{id}/{}", number % fleet.hosts), fleet.workload, usize::MAX);
            let start = sleep(Duration::from_millis(rng.u64(..2_000)));
            load.spawn(async { (start.await, client.await) });
        }
    }
    let bystander = |name: &str, sizes| client(name.into(), Workload::well_behaved(sizes), 1);
    let all = async {
        tokio::join!(
            bystander("heartbeat", [1_000; 3]),
            bystander("producer", [bytes, 1_000, 1_000]),
            bystander("consumer", [1_000, 1_000, bytes]),
            load.join_all(),
        )
    };
    let case = format!("seed {seed}: {fleets:?}");
    let (heartbeat, producer, consumer, _) =
        timeout(3 * LOAD_TIME, all).await.unwrap_or_else(|_| panic!("deadlock, {case}"));
    assert!(heartbeat < STALL_TIMEOUT, "a heartbeat took {heartbeat:?}, {case}");
    assert!(producer.max(consumer) < GROWTH_TIMEOUT, "{producer:?}, {consumer:?}, {case}");
    let ledger = budget.lock();
    assert_eq!((ledger.used_bytes, ledger.received_bytes), (0, 0), "leak, {case}");
}

fn seeds() -> impl Iterator<Item = (u64, Rng)> {
    (1..=u64::from(straum_test_scale::scaled(1))).map(|seed| (seed, Rng::with_seed(seed)))
}

fn hostile_fleets(rng: &mut Rng, max_hosts: usize) -> Vec<Fleet> {
    let fleets = (0..rng.u8(1..=3)).map(|_| {
        let connections = random_size(rng, 10..300);
        Fleet {
            connections,
            hosts: rng.usize(1..=max_hosts),
            workload: Workload::hostile(rng, connections),
        }
    });
    fleets.collect()
}

#[tokio::test(start_paused = true)]
async fn few_hostile_hosts_do_not_starve_large_requests() {
    for (seed, mut rng) in seeds() {
        simulate(seed, &hostile_fleets(&mut rng, 4), 1 << 20).await;
    }
}

/// They can starve requests of a megabyte, as `docs/operations/memory.md` says.
#[tokio::test(start_paused = true)]
async fn many_hostile_hosts_do_not_starve_small_requests() {
    for (seed, mut rng) in seeds() {
        simulate(seed, &hostile_fleets(&mut rng, 300), 50_000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn overload_by_well_behaved_hosts_does_not_starve_large_requests() {
    for (seed, mut rng) in seeds() {
        let sizes = [10_000..200_000, 300_000..1 << 20, 100_000..1 << 20];
        let workload = Workload::well_behaved(sizes.map(|range| random_size(&mut rng, range)));
        let hosts = rng.usize(100..300);
        simulate(seed, &[Fleet { connections: hosts, hosts, workload }], 1 << 20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connections_with_sessions_or_histories_do_not_starve_large_requests() {
    let connections = MemoryBudget::max_connections(CAPACITY_BYTES, CONNECTION_BYTES);
    for (hosts, kept_bytes) in [(2, 12_000), (connections, 12_000), (connections, 40_000)] {
        let budget = MemoryBudget::new(CAPACITY_BYTES, PinnedMemory::default());
        let mut idle = JoinSet::new();
        for number in 0..CAPACITY_BYTES / (CONNECTION_BYTES + kept_bytes) {
            let account = budget.open_account((number % hosts).to_string(), CONNECTION_BYTES);
            let kept = account.empty_reservation();
            kept.resize(kept_bytes);
            idle.spawn(async move {
                let _evictable = account.blocked(BlockedOn::Broker);
                let _idle =
                    (kept.bytes() > SMALL_BYTES).then(|| account.blocked(BlockedOn::Client));
                account.evicted().await;
            });
        }
        let (workload, count) = (Workload::well_behaved([1 << 20, 1_000, 8 << 20]), idle.len());
        let ends_at = Instant::now() + LOAD_TIME;
        let producer = run_client(Arc::clone(&budget), "producer".into(), workload, 1, ends_at);
        let longest = timeout(2 * LOAD_TIME, producer).await.unwrap();
        assert!(
            longest < 2 * BUSY_CLIENT_TIMEOUT,
            "{longest:?}, {hosts} hosts, {kept_bytes} bytes"
        );
        assert!(budget.usage().evictions < count as u64 / 2);
    }
}

#[tokio::test(start_paused = true)]
async fn huge_request_does_not_evict_idle_consumers() {
    let budget = MemoryBudget::new(CAPACITY_BYTES, PinnedMemory::default());
    let mut consumers = JoinSet::new();
    for number in 0..MemoryBudget::max_connections(CAPACITY_BYTES, CONNECTION_BYTES) {
        let account = budget.open_account((number % 3).to_string(), CONNECTION_BYTES);
        let poll = account.reserve(4_000).await.unwrap();
        consumers.spawn(async move {
            let _blocked = [BlockedOn::Broker, BlockedOn::LongPoll].map(|on| account.blocked(on));
            account.evicted().await;
            drop(poll);
        });
    }
    let workload = Workload::well_behaved([1_000, 1_000, budget.max_request_bytes() - 2_000]);
    let ends_at = Instant::now() + LOAD_TIME;
    run_client(Arc::clone(&budget), "0".into(), workload, 1, ends_at).await;
    assert_eq!(budget.usage().evictions, 0);
}

#[tokio::test(start_paused = true)]
async fn series_of_huge_requests_does_not_starve_the_hosts_of_idle_consumers() {
    for (seed, mut rng) in seeds() {
        let budget = MemoryBudget::new(CAPACITY_BYTES, PinnedMemory::default());
        let (mut polls, hosts) = (Vec::new(), rng.usize(2..60));
        for number in 0..3_900 {
            let account = budget.open_account((number % hosts).to_string(), CONNECTION_BYTES);
            polls.push(account.reserve(4_000).await.unwrap());
        }
        let (mut load, ends_at) = (JoinSet::new(), Instant::now() + LOAD_TIME);
        let client = |name: &str, sizes| {
            run_client(Arc::clone(&budget), name.into(), Workload::well_behaved(sizes), 1, ends_at)
        };
        let huge_bytes = rng.usize(24 << 20..36 << 20);
        for number in 0..20 {
            let (start, client) =
                (sleep(number * LOAD_TIME / 20), client("huge", [100, 100, huge_bytes]));
            load.spawn(async { (start.await, client.await) });
        }
        let longest = client("0", [500_000, 1_000, 1_000]).await;
        assert!(longest < 2 * PRIORITY_TIMEOUT, "seed {seed}: {longest:?}");
    }
}
