//! Members of both protocols in one group, as when its consumers change from one to the other.

use fastrand::Rng;

use super::{classic, consumer, seeds};

/// Two kinds of members that take turns with one broker.
struct Both {
    classic: classic::World,
    consumer: consumer::World,
}

impl Both {
    fn hand_over(&mut self) {
        std::mem::swap(&mut self.classic.broker, &mut self.consumer.broker);
        std::mem::swap(&mut self.classic.topics, &mut self.consumer.topics);
    }

    fn run(&mut self, from_ms: u64, until_ms: u64, random: &mut Rng) {
        for now_ms in (from_ms..until_ms).step_by(100) {
            self.classic.run(now_ms);
            self.hand_over();
            self.consumer.run(now_ms, random);
            self.hand_over();
        }
    }
}

fn live(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let classic = classic::World::new(seed, &mut random);
    let mut both = Both { classic, consumer: consumer::World::new(seed, 0) };
    both.consumer.put_topic("a", 7);
    (both.classic.is_alone, both.consumer.is_alone) = (false, false);
    std::mem::swap(&mut both.classic.topics, &mut both.consumer.topics);
    let mut now_ms = 0;
    for _ in 0..random.usize(1..12) {
        if random.bool() {
            both.classic.disturb();
        } else {
            both.hand_over();
            both.consumer.disturb(&mut random);
            both.hand_over();
        }
        let pause_ms = if random.bool() { 100 } else { 20_000 };
        let until_ms = now_ms + random.u64(0..pause_ms);
        both.run(now_ms, until_ms, &mut random);
        now_ms = until_ms;
    }
    both.run(now_ms, now_ms + 300_000, &mut random);
    let mut owned = both.classic.check_quiet();
    both.hand_over();
    let count = owned.len() + both.consumer.owned().len();
    owned.extend(both.consumer.owned().iter().map(|(_, partition)| *partition));
    assert!(count == owned.len() && [0, 7].contains(&count), "{owned:?}, {count}");
}

#[test]
fn members_of_both_protocols_never_share_a_partition() {
    for seed in seeds() {
        let lived = std::panic::catch_unwind(|| live(seed));
        assert!(lived.is_ok(), "seed {seed}");
    }
}
