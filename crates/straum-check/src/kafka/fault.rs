//! The kinds of broker faults, and their schedule, which is determined by the seed.

use std::fmt;
use std::str::FromStr;

use crate::fault::timetable::FaultTimetable;
use crate::time::Nanos;

/// How many times shorter than other faults a fault is that takes the broker down.
const DOWNTIME_DIVISOR: u64 = 4;

/// A kind of fault that can be injected into a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerFaultKind {
    /// The broker is killed (SIGKILL) and restarted.
    Kill,
    /// The broker is paused (SIGSTOP) and resumed (SIGCONT).
    Pause,
    /// The broker is shut down gracefully (SIGTERM) and restarted.
    Restart,
    /// A power failure: the broker dies, and data that it has not fsynced is lost.
    Power,
    /// The broker's disk is full.
    FullDisk,
    /// The broker's disk stalls intermittently.
    SlowDisk,
    /// Requests and responses are delayed, dropped or truncated.
    Network,
    /// Quotas throttle all producers and consumers.
    Quota,
}

impl BrokerFaultKind {
    /// Every kind of fault.
    pub const ALL: [Self; 8] = [
        Self::Kill,
        Self::Pause,
        Self::Restart,
        Self::Power,
        Self::FullDisk,
        Self::SlowDisk,
        Self::Network,
        Self::Quota,
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Restart => "restart",
            Self::Power => "power",
            Self::FullDisk => "full-disk",
            Self::SlowDisk => "slow-disk",
            Self::Network => "network",
            Self::Quota => "quota",
        }
    }

    /// Returns the name used in the history and the report.
    pub(super) fn display_name(self) -> &'static str {
        match self {
            Self::Kill | Self::Pause | Self::Restart | Self::Quota => self.name(),
            Self::Power => "power cut",
            Self::FullDisk => "full disk",
            Self::SlowDisk => "slow disk",
            Self::Network => "network fault",
        }
    }

    /// Returns whether the broker is down during the fault.
    pub(super) fn takes_broker_down(self) -> bool {
        matches!(self, Self::Kill | Self::Restart | Self::Power)
    }

    /// Returns whether the fault requires a dedicated disk.
    pub(super) fn needs_disk(self) -> bool {
        matches!(self, Self::Power | Self::FullDisk | Self::SlowDisk)
    }
}

impl FromStr for BrokerFaultKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|kind| kind.name() == name).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown broker fault {name:?}; expected one of {names}")
        })
    }
}

/// A nemesis operation: the start or end of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerFaultStep {
    /// Injects the fault.
    Inject(BrokerFaultKind),
    /// Heals the fault.
    Heal(BrokerFaultKind),
}

impl BrokerFaultStep {
    /// Returns the kind of fault that is injected or healed.
    pub(super) fn kind(self) -> BrokerFaultKind {
        let (Self::Inject(kind) | Self::Heal(kind)) = self;
        kind
    }

    /// Returns whether this step heals a fault.
    pub(super) fn is_heal(self) -> bool {
        matches!(self, Self::Heal(_))
    }
}

/// Formats the target of the fault.
impl fmt::Display for BrokerFaultStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Heal(_) => "",
            Self::Inject(
                BrokerFaultKind::Kill
                | BrokerFaultKind::Pause
                | BrokerFaultKind::Restart
                | BrokerFaultKind::Power,
            ) => "the broker",
            Self::Inject(BrokerFaultKind::FullDisk | BrokerFaultKind::SlowDisk) => {
                "the broker's disk"
            }
            Self::Inject(BrokerFaultKind::Network | BrokerFaultKind::Quota) => "all clients",
        })
    }
}

/// The fault schedule of one broker. Each kind is alternately injected and healed, with delays
/// uniformly distributed between 0 and twice the interval. Faults that take the broker down last a
/// quarter as long, because downtime reveals no anomalies.
#[derive(Debug)]
pub(super) struct BrokerFaultSchedule {
    timetable: FaultTimetable<BrokerFaultKind>,
    interval: Nanos,
}

impl BrokerFaultSchedule {
    /// Creates a schedule for the given kinds of faults.
    pub(super) fn new(kinds: &[BrokerFaultKind], interval: Nanos, seed: u64) -> Self {
        let kinds = kinds.iter().map(|kind| (*kind as u64, *kind)).collect();
        Self { timetable: FaultTimetable::new(kinds, interval, seed), interval }
    }

    /// Removes and returns the next step that is due at `now`.
    pub(super) fn take_due(&mut self, now: Nanos) -> Option<BrokerFaultStep> {
        let entry = self.timetable.toggle_next_due(now)?;
        let is_down = entry.is_active && entry.kind.takes_broker_down();
        entry.schedule_next(if is_down { self.interval / DOWNTIME_DIVISOR } else { self.interval });
        Some(if entry.is_active {
            BrokerFaultStep::Inject(entry.kind)
        } else {
            BrokerFaultStep::Heal(entry.kind)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    fn scheduled_steps(kinds: &[BrokerFaultKind], seed: u64) -> Vec<(Nanos, BrokerFaultStep)> {
        let mut schedule = BrokerFaultSchedule::new(kinds, SECOND, seed);
        let mut steps = Vec::new();
        while let Some(at) = schedule.timetable.next_due().filter(|&at| at < 500 * SECOND) {
            steps.push((at, schedule.take_due(at).unwrap()));
        }
        steps
    }

    #[test]
    fn each_kind_alternates_independently() {
        let all = scheduled_steps(&BrokerFaultKind::ALL, 3);
        for kind in BrokerFaultKind::ALL {
            let of_kind: Vec<_> = all.iter().copied().filter(|(_, s)| s.kind() == kind).collect();
            assert_eq!(of_kind, scheduled_steps(&[kind], 3));
            assert!(of_kind.len() > 400, "{}", of_kind.len());
            assert!(
                of_kind.iter().enumerate().all(|(at, (_, step))| step.is_heal() == (at % 2 == 1))
            );
        }
    }

    #[test]
    fn node_and_broker_faults_parse_separately() {
        for kind in BrokerFaultKind::ALL {
            assert_eq!(kind.name().parse(), Ok(kind));
        }
        assert!("partition".parse::<BrokerFaultKind>().unwrap_err().contains("full-disk"));
        assert!("power".parse::<crate::fault::FaultKind>().is_err());
    }
}
