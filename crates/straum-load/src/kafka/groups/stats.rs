//! Statistics collected from the members of all groups.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::kafka::to_json_object;
use crate::metrics::{latency_percentiles, to_f64};

/// A group that waits longer than this counts as paused.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(5);

/// The generation of a member that has not joined yet. Kafka's generations start at 1.
const NOT_JOINED: i32 = 0;

/// Identifies a member by its group's index, and its own index within that group.
#[derive(Clone, Copy)]
pub(super) struct MemberIndex {
    pub(super) group: usize,
    pub(super) member: usize,
}

pub(super) struct GroupStats {
    groups: Vec<GroupState>,
    commit_latencies: Vec<Duration>,
    sessions_lost: u64,
    errors: BTreeMap<String, u64>,
    is_finished: bool,
}

struct GroupState {
    /// The generation of each member, or [`NOT_JOINED`].
    generations: Vec<i32>,
    rebalances: u64,
    last_success: Instant,
    longest_pause: Duration,
    coordinator: String,
}

impl GroupState {
    fn new(size: usize) -> Self {
        Self {
            generations: vec![NOT_JOINED; size],
            rebalances: 0,
            last_success: Instant::now(),
            longest_pause: Duration::ZERO,
            coordinator: String::new(),
        }
    }

    fn all_members_joined(&self) -> bool {
        let first = self.generations[0];
        first != NOT_JOINED && self.generations.iter().all(|generation| *generation == first)
    }

    fn update_longest_pause(&mut self) {
        self.longest_pause = self.longest_pause.max(self.last_success.elapsed());
        self.last_success = Instant::now();
    }
}

impl GroupStats {
    /// Creates statistics for groups of the given sizes.
    pub(super) fn new(sizes: &[usize]) -> Self {
        Self {
            groups: sizes.iter().copied().map(GroupState::new).collect(),
            commit_latencies: Vec::new(),
            sessions_lost: 0,
            errors: BTreeMap::new(),
            is_finished: false,
        }
    }

    /// Returns whether, in every group, all members are in the same generation.
    pub(super) fn all_groups_joined(&self) -> bool {
        self.groups.iter().all(GroupState::all_members_joined)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(super) fn format_errors(&self) -> String {
        format!("{:?}", self.errors)
    }

    /// Records that a member joined a generation.
    pub(super) fn record_join(&mut self, index: MemberIndex, generation: i32) {
        let group = &mut self.groups[index.group];
        let is_new = !group.generations.contains(&generation);
        group.rebalances += u64::from(is_new);
        group.generations[index.member] = generation;
    }

    /// Records a successful heartbeat or offset commit, and the broker that handled it.
    pub(super) fn record_success(&mut self, group: usize, coordinator: &str) {
        let group = &mut self.groups[group];
        group.update_longest_pause();
        if group.coordinator != coordinator {
            coordinator.clone_into(&mut group.coordinator);
        }
    }

    pub(super) fn record_commit(&mut self, latency: Duration) {
        self.commit_latencies.push(latency);
    }

    pub(super) fn record_error(&mut self, error: String) {
        *self.errors.entry(error).or_default() += 1;
    }

    pub(super) fn record_lost_session(&mut self) {
        self.sessions_lost += 1;
    }

    /// Starts the measurement, resetting everything except the generations.
    pub(super) fn start_measurement(&mut self) {
        for group in &mut self.groups {
            let generations = std::mem::take(&mut group.generations);
            *group = GroupState { generations, ..GroupState::new(0) };
        }
        self.commit_latencies.clear();
        self.sessions_lost = 0;
        self.errors.clear();
    }

    /// Ends the measurement and returns its metrics.
    pub(super) fn finish_measurement(&mut self) -> Map<String, Value> {
        self.is_finished = true;
        self.groups.iter_mut().for_each(GroupState::update_longest_pause);
        let pauses = self.groups.iter().map(|group| group.longest_pause);
        let longest = pauses.clone().max().unwrap_or_default();
        let paused_groups = pauses.filter(|pause| *pause > PAUSE_THRESHOLD).count();
        let rebalances = self.groups.iter().map(|group| group.rebalances).sum();

        let mut metrics = vec![
            ("sessions_lost", to_f64(self.sessions_lost)),
            ("rebalances", to_f64(rebalances)),
            ("longest_pause_s", longest.as_secs_f64()),
            ("paused_groups", to_f64(paused_groups as u64)),
        ];
        metrics.extend(latency_percentiles(std::mem::take(&mut self.commit_latencies)));
        let mut metrics = to_json_object(metrics);
        metrics.insert("group_percent".into(), json!(self.coordinator_percentages()));
        metrics.insert("errors".into(), json!(self.errors));
        metrics
    }

    /// Returns the percentage of groups that each broker coordinates.
    fn coordinator_percentages(&self) -> BTreeMap<&str, f64> {
        let mut counts = BTreeMap::<_, u64>::new();
        for group in &self.groups {
            *counts.entry(&*group.coordinator).or_default() += 1;
        }
        let percent = |count| to_f64(100 * count) / to_f64(self.groups.len() as u64);
        counts.into_iter().map(|(broker, count)| (broker, percent(count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_joined_when_all_members_have_same_generation() {
        let mut stats = GroupStats::new(&[2, 1]);
        stats.record_join(MemberIndex { group: 0, member: 0 }, 1);
        stats.record_join(MemberIndex { group: 1, member: 0 }, 1);
        assert!(!stats.all_groups_joined());
        stats.record_join(MemberIndex { group: 0, member: 1 }, 2);
        assert!(!stats.all_groups_joined());
        stats.record_join(MemberIndex { group: 0, member: 0 }, 2);
        assert!(stats.all_groups_joined());
        stats.start_measurement();
        assert!(stats.all_groups_joined());
    }

    #[test]
    fn new_generation_counts_as_one_rebalance() {
        let mut stats = GroupStats::new(&[2, 2]);
        let join_all = |stats: &mut GroupStats, generation| {
            for (group, member) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                stats.record_join(MemberIndex { group, member }, generation);
            }
        };
        join_all(&mut stats, 1);
        stats.start_measurement();
        join_all(&mut stats, 2);
        stats.record_join(MemberIndex { group: 0, member: 0 }, 3);
        assert_eq!(stats.finish_measurement()["rebalances"], 3.0);
    }

    #[test]
    fn group_is_attributed_to_its_latest_coordinator() {
        let mut stats = GroupStats::new(&[1; 4]);
        for (group, broker) in [(0, "a"), (1, "a"), (2, "a"), (3, "b"), (0, "b")] {
            stats.record_success(group, broker);
        }
        assert_eq!(stats.finish_measurement()["group_percent"], json!({ "a": 50.0, "b": 50.0 }));
    }
}
