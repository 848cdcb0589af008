//! Simulation of a group with both classic and consumer protocol members, as during an online
//! migration.

use fastrand::Rng;

use super::{classic, consumer, seeds_to_run};

/// Two simulations that take turns driving the same group state.
struct MixedSimulation {
    classic: classic::Simulation,
    consumer: consumer::Simulation,
}

impl MixedSimulation {
    fn swap_group_state(&mut self) {
        std::mem::swap(&mut self.classic.broker, &mut self.consumer.broker);
        std::mem::swap(&mut self.classic.topics, &mut self.consumer.topics);
    }

    fn run(&mut self, from_ms: u64, until_ms: u64, rng: &mut Rng) {
        for now_ms in (from_ms..until_ms).step_by(100) {
            self.classic.run(now_ms);
            self.swap_group_state();
            self.consumer.run(now_ms, rng);
            self.swap_group_state();
        }
    }
}

fn simulate(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let classic = classic::Simulation::new(seed, &mut rng);
    let mut mixed = MixedSimulation { classic, consumer: consumer::Simulation::new(seed, 0) };
    mixed.consumer.put_topic("a", 7);
    mixed.classic.is_single_protocol = false;
    mixed.consumer.is_single_protocol = false;
    std::mem::swap(&mut mixed.classic.topics, &mut mixed.consumer.topics);
    let mut now_ms = 0;
    for _ in 0..rng.usize(1..12) {
        if rng.bool() {
            mixed.classic.inject_random_event();
        } else {
            mixed.swap_group_state();
            mixed.consumer.inject_random_event(&mut rng);
            mixed.swap_group_state();
        }
        let pause_ms = if rng.bool() { 100 } else { 20_000 };
        let until_ms = now_ms + rng.u64(0..pause_ms);
        mixed.run(now_ms, until_ms, &mut rng);
        now_ms = until_ms;
    }
    mixed.run(now_ms, now_ms + 300_000, &mut rng);
    let mut owned = mixed.classic.check_stable();
    mixed.swap_group_state();
    let count = owned.len() + mixed.consumer.owned_partitions().len();
    owned.extend(mixed.consumer.owned_partitions().iter().map(|(_, partition)| *partition));
    assert!(count == owned.len() && [0, 7].contains(&count), "{owned:?}, {count}");
}

#[test]
fn mixed_group_never_assigns_partition_twice() {
    for seed in seeds_to_run() {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "seed {seed}");
    }
}
