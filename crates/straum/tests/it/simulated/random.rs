//! Randomized fault injection. To run more seeds:
//! `STRAUM_TEST_SCALE=200 cargo test --release -p straum --test it simulated::random`.
//!
//! Odd seeds keep the journal in a database. A seed reproduces the faults, but not thread
//! scheduling or hash map iteration order.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use straum_engine::replica::JournalProfile;
use straum_test_scale::scaled;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, timeout};

use super::admin::AdminClients;
use super::database::SimulatedDatabase;
use super::member::{PARTITIONS, RebalanceProtocol};
use super::zombie::{ZombieMember, wait_for_stable_offset};
use super::{GROUPS, Simulation, numbered_topic_request};

/// The number of groups, half with each protocol.
const GROUP_COUNT: usize = 8;

const MAX_BROKERS: usize = 5;

/// The duration of the fault injection phase.
const FAULT_PHASE_MS: u64 = 180_000;

/// The time allowed for full recovery: sessions expire, groups rebalance, and every broker gets its
/// share of the shards.
const RECOVERY_TIME: Duration = Duration::from_mins(3);

/// The number of admin clients that race on one topic.
const ADMINS: usize = 5;

/// The time for which a zombie keeps committing, which is longer than any pause.
const ZOMBIE_LIFETIME: Duration = Duration::from_secs(45);

struct ChaosRun {
    simulation: Simulation,
    rng: Rng,
    members: Vec<(usize, AbortHandle)>,
    disconnected: Option<u16>,
    topic_count: u32,
    admins: AdminClients,
    /// The topics on which admin clients have raced.
    contested: Vec<String>,
    /// The group of each zombie, and the offset at which its successor resumed.
    zombies: Vec<(String, JoinHandle<i64>)>,
    /// The admin clients and the zombies.
    tasks: Vec<JoinHandle<()>>,
}

impl ChaosRun {
    fn start(seed: u64) -> Self {
        let database = (seed % 2 == 1).then(|| SimulatedDatabase::new(JournalProfile::Database));
        let broker_count = 3 - usize::try_from(seed % 3).unwrap();
        let mut simulation = Simulation::with_database(broker_count, database);
        simulation.advance_until(Simulation::agrees_on_coordinators);
        let mut client = simulation.client(1);
        simulation.wait_for(async move { client.create_topic("t", PARTITIONS, &[]).await });
        let mut run = Self {
            admins: AdminClients::new(Arc::clone(&simulation.network)),
            simulation,
            rng: Rng::with_seed(seed),
            members: Vec::new(),
            disconnected: None,
            topic_count: 0,
            contested: Vec::new(),
            zombies: Vec::new(),
            tasks: Vec::new(),
        };
        for group in 0..2 * GROUP_COUNT {
            run.add_member(group % GROUP_COUNT);
        }
        run.add_zombie();
        assert_eq!(run.zombies.len(), 1);
        run
    }

    fn add_member(&mut self, group: usize) {
        self.members.push((
            group,
            self.simulation.spawn_member(&GROUPS[group], RebalanceProtocol::for_group(group)),
        ));
    }

    fn random_broker(&mut self) -> u16 {
        let ports: Vec<_> = self.simulation.brokers.keys().copied().collect();
        self.rng.choice(ports).unwrap()
    }

    fn inject_random_fault(&mut self) {
        let port = self.random_broker();
        let others = self.simulation.brokers.len() - 1;
        match self.rng.u8(0..12) {
            0 if others > 0 => self.simulation.kill(port),
            1 if others > 0 && self.disconnected.is_none() => self.simulation.stop(port),
            2 => {
                self.simulation.kill(port);
                self.simulation.start_broker_at(port);
            }
            3 | 4 if others + 1 < MAX_BROKERS => _ = self.simulation.start_broker(),
            5 => self.simulation.pause(port, Duration::from_millis(self.rng.u64(100..40_000))),
            6 => self.toggle_store_fault(port),
            7 => {
                let index = self.rng.usize(..self.members.len());
                let (group, member) = self.members.swap_remove(index);
                member.abort();
                self.add_member(group);
            }
            8 | 9 => self.add_zombie(),
            10 => self.simulation.suspend(port, Duration::from_millis(self.rng.u64(100..40_000))),
            _ => self.create_topics(),
        }
    }

    /// Makes object storage unreachable or read-only for a broker. If such a fault is already
    /// active, heals it instead.
    fn toggle_store_fault(&mut self, port: u16) {
        if let Some(port) = self.disconnected.take() {
            if self.simulation.brokers.contains_key(&port) {
                self.simulation.set_store_unreachable(port, false);
                self.simulation.set_store_read_only(port, false);
            }
            return;
        }
        self.disconnected = Some(port);
        if self.rng.bool() {
            self.simulation.set_store_unreachable(port, true);
        } else {
            self.simulation.set_store_read_only(port, true);
        }
    }

    /// Has every broker create a topic at the same instant. All but one lose the first attempt.
    fn create_topics(&mut self) {
        for port in self.simulation.brokers.keys() {
            self.topic_count += 1;
            let mut client = self.simulation.client(*port);
            let topic = self.topic_count;
            self.simulation
                .runtime
                .spawn(async move { client.try_call(&numbered_topic_request(topic), 7).await });
        }
    }

    /// Races admin clients on a new topic, which keeps the search for a linearization small.
    fn race_admins(&mut self) {
        let topic = format!("contested-{}", self.contested.len());
        for _ in 0..ADMINS {
            let race = self.admins.clone().send_random_requests(topic.clone(), self.rng.fork());
            self.tasks.push(self.simulation.runtime.spawn(race));
        }
        self.contested.push(topic);
    }

    /// Adds a member that keeps committing while its coordinator is paused and a successor replaces
    /// it.
    fn add_zombie(&mut self) {
        let group = format!("zombie-{}", self.simulation.now().elapsed_ms);
        let joined = ZombieMember::join(Arc::clone(&self.simulation.network), group.clone());
        let joined = self.simulation.wait_for(async {
            let zombie = timeout(Duration::from_secs(10), joined).await.ok()?;
            Some((zombie, Instant::now() + ZOMBIE_LIFETIME))
        });
        let Some((zombie, end)) = joined else { return };
        self.tasks.push(self.simulation.runtime.spawn(zombie.clone().commit_until(end)));
        self.tasks.push(self.simulation.runtime.spawn(zombie.clone().transact_until(end)));
        self.simulation.advance(Duration::from_millis(self.rng.u64(1_000..3_000)));
        self.simulation.pause(zombie.port, Duration::from_millis(self.rng.u64(5_000..40_000)));
        self.zombies.push((group, self.simulation.runtime.spawn(zombie.replace_with_successor())));
    }

    fn check_admins_and_zombies(&mut self) {
        for task in self.tasks.drain(..) {
            assert!(task.is_finished(), "a client is stuck");
            self.simulation.wait_for(task).unwrap();
        }
        for topic in self.contested.drain(..) {
            self.simulation.wait_for(self.admins.clone().read_final_state(topic, self.rng.fork()));
        }
        self.admins.assert_linearizable();
        for (group, successor) in self.zombies.drain(..) {
            assert!(successor.is_finished(), "the successor in {group} is stuck");
            let resumed_at = self.simulation.wait_for(successor).unwrap();
            let offset =
                wait_for_stable_offset(Arc::clone(&self.simulation.network), group.clone());
            assert_eq!(
                self.simulation.wait_for(offset),
                resumed_at,
                "a zombie committed in {group}"
            );
        }
    }

    fn heal_and_verify(mut self) {
        if self.disconnected.is_some() {
            self.toggle_store_fault(0);
        }
        let ports: Vec<_> = self.simulation.brokers.keys().copied().collect();
        for port in &ports {
            self.simulation.pause(*port, Duration::ZERO);
        }
        self.simulation.advance(RECOVERY_TIME);
        assert!(self.simulation.agrees_on_coordinators());
        self.check_admins_and_zombies();
        let shares: Vec<_> =
            ports.iter().map(|port| self.simulation.coordinated_shard_count(*port)).collect();
        assert_eq!(shares.iter().sum::<usize>(), GROUPS.len());
        assert!(!shares.contains(&0), "{shares:?}");
        let before = self.simulation.map_group_histories(|group| (group.generation, group.commits));
        self.simulation.advance(Duration::from_secs(20));
        for (group, (generation, commits)) in before {
            let history = &self.simulation.group_histories()[&group];
            assert!(history.commits > commits, "{group} is stuck");
            assert_eq!(history.generation, generation, "{group} keeps rebalancing");
        }
    }
}

#[test]
#[ignore = "slow"]
fn groups_stay_consistent_zombies_are_fenced_and_topics_are_linearizable_under_random_faults() {
    for seed in 0..u64::from(scaled(1)) {
        println!("seed {seed}");
        let mut run = ChaosRun::start(seed);
        while run.simulation.now().elapsed_ms < FAULT_PHASE_MS {
            let pause_ms = run.rng.u64(0..12_000);
            run.simulation.advance(Duration::from_millis(pause_ms));
            run.race_admins();
            let head_start_ms = run.rng.u64(0..1_500);
            run.simulation.advance(Duration::from_millis(head_start_ms));
            run.inject_random_fault();
        }
        run.heal_and_verify();
    }
}
