//! The phases of a run.

use crate::time::Nanos;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the nodes to reply to `init`.
    Starting,
    /// Clients run operations while faults are injected.
    Workload {
        until: Nanos,
    },
    /// All faults are healed. Pending operations complete and nodes recover.
    Recovery {
        until: Nanos,
    },
    /// `pollers` workers read all messages again from the beginning.
    FinalPolls {
        until: Nanos,
        pollers: usize,
    },
    /// Each node in turn is queried for its committed offsets.
    FinalOffsetFetch {
        node: usize,
    },
    /// Waiting to detect late replies to requests that timed out.
    AwaitingLateReplies {
        until: Nanos,
    },
    Done,
}

impl Phase {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Workload { .. } => "workload",
            Self::Recovery { .. } => "recovery",
            Self::FinalPolls { .. } | Self::FinalOffsetFetch { .. } => "final polls",
            Self::AwaitingLateReplies { .. } => "awaiting late replies",
            Self::Done => "done",
        }
    }

    pub(super) fn is_workload(self) -> bool {
        matches!(self, Self::Workload { .. })
    }

    /// Returns whether the final polls and offset fetches have completed.
    pub(super) fn final_reads_completed(self) -> bool {
        matches!(self, Self::AwaitingLateReplies { .. } | Self::Done)
    }

    /// Returns the phase's deadline, if it has one.
    pub(super) fn deadline(self) -> Option<Nanos> {
        match self {
            Self::Workload { until }
            | Self::Recovery { until }
            | Self::FinalPolls { until, .. }
            | Self::AwaitingLateReplies { until } => Some(until),
            Self::Starting | Self::FinalOffsetFetch { .. } | Self::Done => None,
        }
    }
}
