//! Any mishaps in any order, from a seed. `STRAUM_SEEDS=200 cargo test --release -p straum --test it simulated::random` runs more of
//! them. A seed repeats the mishaps, and not each thread's or hash table's order.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, timeout};

use super::admin::Admins;
use super::member::{PARTITIONS, Protocol};
use super::zombie::{Zombie, stable_offset};
use super::{GROUPS, World, create};

/// The number of groups, half of each protocol.
const GROUP_COUNT: usize = 8;

const MAX_BROKERS: usize = 5;

/// The time in which mishaps happen.
const TROUBLE_MS: u64 = 180_000;

/// The time after which all is to be as if nothing had happened: sessions end, a group rebalances, and each broker has its part.
const QUIET: Duration = Duration::from_mins(3);

/// The number of admin clients that race on one topic.
const ADMINS: usize = 5;

/// How long a zombie commits. It outlasts every pause.
const ZOMBIE_LIFETIME: Duration = Duration::from_secs(45);

struct Trouble {
    world: World,
    random: Rng,
    members: Vec<(usize, AbortHandle)>,
    cut: Option<u16>,
    topics: u32,
    admins: Admins,
    /// The topics on which admin clients have raced.
    contested: Vec<String>,
    /// The group of each zombie, and the offset at which its successor resumed.
    zombies: Vec<(String, JoinHandle<i64>)>,
    /// The admin clients and the zombies.
    tasks: Vec<JoinHandle<()>>,
}

impl Trouble {
    fn begin(seed: u64) -> Self {
        let mut world = World::new(3 - usize::try_from(seed % 3).unwrap());
        world.eventually(World::agree);
        let mut client = world.client(1);
        world.wait_for(async move { client.create("t", PARTITIONS, &[]).await });
        let mut trouble = Self {
            admins: Admins::new(Arc::clone(&world.network)),
            world,
            random: Rng::with_seed(seed),
            members: Vec::new(),
            cut: None,
            topics: 0,
            contested: Vec::new(),
            zombies: Vec::new(),
            tasks: Vec::new(),
        };
        for group in 0..2 * GROUP_COUNT {
            trouble.add_member(group % GROUP_COUNT);
        }
        trouble.add_zombie();
        assert_eq!(trouble.zombies.len(), 1);
        trouble
    }

    fn add_member(&mut self, group: usize) {
        self.members.push((group, self.world.join(&GROUPS[group], Protocol::of(group))));
    }

    fn any_broker(&mut self) -> u16 {
        let ports: Vec<_> = self.world.brokers.keys().copied().collect();
        self.random.choice(ports).unwrap()
    }

    fn happen(&mut self) {
        let (port, others) = (self.any_broker(), self.world.brokers.len() - 1);
        match self.random.u8(0..11) {
            0 if others > 0 => self.world.kill(port),
            1 if others > 0 && self.cut.is_none() => self.world.stop(port),
            2 => {
                self.world.kill(port);
                self.world.start_at(port);
            }
            3 | 4 if others + 1 < MAX_BROKERS => _ = self.world.start(),
            5 => self.world.pause(port, Duration::from_millis(self.random.u64(100..40_000))),
            6 => self.cut_or_join(port),
            7 => {
                let at = self.random.usize(..self.members.len());
                let (group, member) = self.members.swap_remove(at);
                member.abort();
                self.add_member(group);
            }
            8 | 9 => self.add_zombie(),
            _ => self.create_topics(),
        }
    }

    /// Takes the store from a broker, or only the right to write there. If one has lost it, that gets it back.
    fn cut_or_join(&mut self, port: u16) {
        if let Some(port) = self.cut.take() {
            if self.world.brokers.contains_key(&port) {
                self.world.cut(port, false);
                self.world.forbid_writes(port, false);
            }
            return;
        }
        self.cut = Some(port);
        if self.random.bool() {
            self.world.cut(port, true);
        } else {
            self.world.forbid_writes(port, true);
        }
    }

    /// Lets all brokers create a topic at the same moment. All but one do so in vain at first.
    fn create_topics(&mut self) {
        for port in self.world.brokers.keys() {
            self.topics += 1;
            let (mut client, topic) = (self.world.client(*port), self.topics);
            self.world.runtime.spawn(async move { client.try_ask(&create(topic), 7).await });
        }
    }

    /// Lets admin clients race on a new topic, which keeps the search for a linearization small.
    fn race_admins(&mut self) {
        let topic = format!("contested-{}", self.contested.len());
        for _ in 0..ADMINS {
            let race = self.admins.clone().race(topic.clone(), self.random.fork());
            self.tasks.push(self.world.runtime.spawn(race));
        }
        self.contested.push(topic);
    }

    /// Lets a member commit while its coordinator is paused and a successor takes its place.
    fn add_zombie(&mut self) {
        let group = format!("zombie-{}", self.world.now().elapsed_ms);
        let joined = Zombie::join(Arc::clone(&self.world.network), group.clone());
        let joined = self.world.wait_for(async {
            let zombie = timeout(Duration::from_secs(10), joined).await.ok()?;
            Some((zombie, Instant::now() + ZOMBIE_LIFETIME))
        });
        let Some((zombie, end)) = joined else { return };
        self.tasks.push(self.world.runtime.spawn(zombie.clone().commit_until(end)));
        self.tasks.push(self.world.runtime.spawn(zombie.clone().transact_until(end)));
        self.world.pass(Duration::from_millis(self.random.u64(1_000..3_000)));
        self.world.pause(zombie.port, Duration::from_millis(self.random.u64(5_000..40_000)));
        self.zombies.push((group, self.world.runtime.spawn(zombie.replace())));
    }

    fn check_admins_and_zombies(&mut self) {
        for task in self.tasks.drain(..) {
            assert!(task.is_finished(), "a client is stuck");
            self.world.wait_for(task).unwrap();
        }
        for topic in self.contested.drain(..) {
            self.world.wait_for(self.admins.clone().read(topic, self.random.fork()));
        }
        self.admins.assert_linearizable();
        for (group, successor) in self.zombies.drain(..) {
            assert!(successor.is_finished(), "the successor in {group} is stuck");
            let resumed_at = self.world.wait_for(successor).unwrap();
            let offset = stable_offset(Arc::clone(&self.world.network), group.clone());
            assert_eq!(self.world.wait_for(offset), resumed_at, "a zombie committed in {group}");
        }
    }

    fn end(mut self) {
        if self.cut.is_some() {
            self.cut_or_join(0);
        }
        let ports: Vec<_> = self.world.brokers.keys().copied().collect();
        for port in &ports {
            self.world.pause(*port, Duration::ZERO);
        }
        self.world.pass(QUIET);
        assert!(self.world.agree());
        self.check_admins_and_zombies();
        let shares: Vec<_> = ports.iter().map(|port| self.world.share(*port)).collect();
        assert_eq!(shares.iter().sum::<usize>(), GROUPS.len());
        assert!(!shares.contains(&0), "{shares:?}");
        let before = self.world.each(|group| (group.generation, group.commits));
        self.world.pass(Duration::from_secs(20));
        for (group, (generation, commits)) in before {
            let history = &self.world.history()[&group];
            assert!(history.commits > commits, "{group} is stuck");
            assert_eq!(history.generation, generation, "{group} finds no rest");
        }
    }
}

#[test]
fn groups_stay_consistent_zombies_are_fenced_and_topics_are_linearizable_under_random_faults() {
    let seeds = std::env::var("STRAUM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(1) {
        println!("seed {seed}");
        let mut trouble = Trouble::begin(seed);
        while trouble.world.now().elapsed_ms < TROUBLE_MS {
            let pause_ms = trouble.random.u64(0..12_000);
            trouble.world.pass(Duration::from_millis(pause_ms));
            trouble.race_admins();
            let head_start_ms = trouble.random.u64(0..1_500);
            trouble.world.pass(Duration::from_millis(head_start_ms));
            trouble.happen();
        }
        trouble.end();
    }
}
