//! The nemesis schedule for Maelstrom runs. It is fully determined by its seed.

pub(crate) mod timetable;

use std::fmt;
use std::str::FromStr;

use fastrand::Rng;

use crate::fault::timetable::FaultTimetable;
use crate::time::Nanos;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Partitions the network between nodes. Clients and services remain reachable.
    Partition,
    /// Kills nodes (SIGKILL) and restarts them.
    Kill,
    /// Pauses nodes (SIGSTOP) and resumes them (SIGCONT).
    Pause,
    /// Makes all services fail in the same way for a while.
    Service,
}

/// The way in which services fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceFault {
    /// Requests are dropped.
    Silent,
    /// Requests are queued and executed when the fault is healed.
    Stalled,
    /// Requests are rejected with error 11, a definite failure.
    Unavailable,
    /// Requests are executed, but the reply is error 13, which leaves the outcome unknown.
    Indefinite,
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        [Self::Partition, Self::Kill, Self::Pause, Self::Service]
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| {
                format!(
                    "unknown fault {name:?}; the supported faults are partition, kill, pause and \
                     service"
                )
            })
    }
}

impl FaultKind {
    /// Returns the name used on the command line and in the history.
    pub fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Service => "service",
        }
    }
}

/// A nemesis action that starts or heals a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NemesisAction {
    /// Partitions the nodes into these groups.
    Partition(Vec<Vec<u32>>),
    /// Heals the partition.
    Heal,
    /// Kills these nodes.
    Kill(Vec<usize>),
    /// Restarts the killed nodes.
    Restart,
    /// Pauses these nodes.
    Pause(Vec<usize>),
    /// Resumes the paused nodes.
    Resume,
    /// Makes all services fail in this way.
    BreakServices(ServiceFault),
    /// Restores the services.
    RestoreServices,
}

impl NemesisAction {
    /// Returns the kind of fault that this action starts or heals.
    pub(crate) fn kind(&self) -> FaultKind {
        match self {
            Self::Partition(_) | Self::Heal => FaultKind::Partition,
            Self::Kill(_) | Self::Restart => FaultKind::Kill,
            Self::Pause(_) | Self::Resume => FaultKind::Pause,
            Self::BreakServices(_) | Self::RestoreServices => FaultKind::Service,
        }
    }

    /// Returns whether this action heals a fault.
    pub(crate) fn is_heal(&self) -> bool {
        matches!(self, Self::Heal | Self::Restart | Self::Resume | Self::RestoreServices)
    }
}

/// Formats the fault's target (`n0 n1 | n2`) or, for services, the failure mode (`silent`).
impl fmt::Display for NemesisAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |nodes: &[u32]| -> String {
            nodes.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(" ")
        };
        let target = match self {
            Self::Partition(groups) => {
                groups.iter().map(|group| names(group)).collect::<Vec<_>>().join(" | ")
            }
            Self::Kill(nodes) | Self::Pause(nodes) => {
                nodes.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(" ")
            }
            Self::BreakServices(fault) => format!("{fault:?}").to_lowercase(),
            Self::Heal | Self::Restart | Self::Resume | Self::RestoreServices => String::new(),
        };
        f.write_str(&target)
    }
}

/// The fault schedule of a run. Each kind alternates between starting and healing, after a delay
/// that is uniform between 0 and twice the interval.
#[derive(Debug)]
pub(crate) struct FaultSchedule {
    timetable: FaultTimetable<FaultKind>,
    interval: Nanos,
    node_count: usize,
}

impl FaultSchedule {
    /// Creates a schedule for these kinds of faults. Partitions are skipped if there is only one
    /// node.
    pub(crate) fn new(kinds: &[FaultKind], interval: Nanos, node_count: usize, seed: u64) -> Self {
        let kinds = kinds.iter().filter(|kind| node_count > 1 || **kind != FaultKind::Partition);
        let kinds = kinds.map(|kind| (*kind as u64, *kind)).collect();
        Self { timetable: FaultTimetable::new(kinds, interval, seed), interval, node_count }
    }

    /// Returns the time of the next action.
    pub(crate) fn next_due(&self) -> Option<Nanos> {
        self.timetable.next_due()
    }

    /// Returns the next action if one is due.
    pub(crate) fn take_due(&mut self, now: Nanos) -> Option<NemesisAction> {
        let entry = self.timetable.toggle_next_due(now)?;
        entry.schedule_next(self.interval);
        let rng = &mut entry.rng;
        let count = self.node_count;
        Some(match (entry.kind, entry.is_active) {
            (FaultKind::Partition, true) => {
                NemesisAction::Partition(choose_network_partition(rng, count))
            }
            (FaultKind::Partition, false) => NemesisAction::Heal,
            (FaultKind::Kill, true) => NemesisAction::Kill(choose_targets(rng, count)),
            (FaultKind::Kill, false) => NemesisAction::Restart,
            (FaultKind::Pause, true) => NemesisAction::Pause(choose_targets(rng, count)),
            (FaultKind::Pause, false) => NemesisAction::Resume,
            (FaultKind::Service, true) => NemesisAction::BreakServices(choose_service_fault(rng)),
            (FaultKind::Service, false) => NemesisAction::RestoreServices,
        })
    }
}

/// Chooses one node, a random subset, or all nodes.
fn choose_targets(rng: &mut Rng, count: usize) -> Vec<usize> {
    let mut nodes: Vec<usize> = (0..count).collect();
    rng.shuffle(&mut nodes);
    let target_count = match rng.u32(..4) {
        0 => count,
        1 => rng.usize(1..=count),
        _ => 1,
    };
    nodes.truncate(target_count);
    nodes.sort_unstable();
    nodes
}

fn choose_service_fault(rng: &mut Rng) -> ServiceFault {
    match rng.u32(..4) {
        0 => ServiceFault::Silent,
        1 => ServiceFault::Stalled,
        2 => ServiceFault::Unavailable,
        _ => ServiceFault::Indefinite,
    }
}

/// Chooses a partition: one node isolated, two halves, or every node isolated.
fn choose_network_partition(rng: &mut Rng, count: usize) -> Vec<Vec<u32>> {
    let mut nodes: Vec<u32> = (0..).take(count).collect();
    rng.shuffle(&mut nodes);
    let mut groups: Vec<Vec<u32>> = match rng.u32(..4) {
        0 => nodes.iter().map(|&node| vec![node]).collect(),
        1 => nodes.chunks(count.div_ceil(2)).map(<[u32]>::to_vec).collect(),
        _ => vec![nodes[..1].to_vec(), nodes[1..].to_vec()],
    };
    for group in &mut groups {
        group.sort_unstable();
    }
    groups.sort_unstable();
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    fn scheduled_actions(
        kinds: &[FaultKind],
        node_count: usize,
        seed: u64,
    ) -> Vec<(Nanos, NemesisAction)> {
        let mut schedule = FaultSchedule::new(kinds, SECOND, node_count, seed);
        let mut actions = Vec::new();
        while let Some(at) = schedule.next_due().filter(|&at| at < 500 * SECOND) {
            actions.push((at, schedule.take_due(at).unwrap()));
        }
        actions
    }

    #[test]
    fn seed_determines_schedule() {
        let kinds = [FaultKind::Kill, FaultKind::Pause, FaultKind::Partition];
        assert_eq!(scheduled_actions(&kinds, 5, 1), scheduled_actions(&kinds, 5, 1));
        assert_ne!(scheduled_actions(&kinds, 5, 1), scheduled_actions(&kinds, 5, 2));
    }

    #[test]
    fn faults_alternate_start_and_heal_at_mean_interval() {
        let actions = scheduled_actions(&[FaultKind::Kill, FaultKind::Partition], 3, 3);
        for kind in [FaultKind::Kill, FaultKind::Partition] {
            let of_kind: Vec<_> =
                actions.iter().filter(|(_, action)| action.kind() == kind).collect();
            assert!((400..600).contains(&of_kind.len()), "{}", of_kind.len());
            for (index, (_, action)) in of_kind.iter().enumerate() {
                assert_eq!(action.is_heal(), index % 2 == 1);
            }
        }
    }

    #[test]
    fn single_node_is_never_partitioned() {
        assert_eq!(FaultSchedule::new(&[FaultKind::Partition], SECOND, 1, 1).next_due(), None);
    }

    #[test]
    fn partition_contains_every_node_once() {
        for (_, action) in scheduled_actions(&[FaultKind::Partition], 5, 4) {
            if let NemesisAction::Partition(groups) = action {
                assert!(groups.len() > 1);
                let mut nodes: Vec<u32> = groups.concat();
                nodes.sort_unstable();
                assert_eq!(nodes, [0, 1, 2, 3, 4]);
            }
        }
    }
}
