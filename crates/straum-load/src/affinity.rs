//! Pins the load generator and the node to CPU cores. The scheduler's placement varies between
//! runs, which changes CPU time by a factor of three for a process that only moves bytes.

#[cfg(target_os = "linux")]
pub(crate) use linux::AffinityGuard;

/// The placement of the load generator and the node on CPU cores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CorePlacement {
    /// Both share one core, for workloads in which each waits for the other. Separate cores would
    /// mostly measure wakeup latency.
    Shared,
    /// The load generator gets one core and the node gets the rest, if any, for workloads in which
    /// both run concurrently.
    Separate,
}

/// Pinning is not supported on this system.
#[cfg(not(target_os = "linux"))]
pub(crate) struct AffinityGuard;

#[cfg(not(target_os = "linux"))]
impl AffinityGuard {
    pub(crate) fn pin_and_spawn<T>(
        _: CorePlacement,
        _: impl FnOnce() -> T,
    ) -> anyhow::Result<(Self, T)> {
        anyhow::bail!("benchmarking a Maelstrom node requires Linux")
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::slice;

    use anyhow::{Context as _, Result};
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

    use super::CorePlacement;

    /// Keeps the current thread, and everything that it spawns, pinned. Restores the thread's
    /// affinity on drop.
    pub(crate) struct AffinityGuard {
        original: CpuSet,
    }

    impl AffinityGuard {
        /// Calls `spawn` while pinned to the node's cores, then pins the current thread to the load
        /// generator's core.
        pub(crate) fn pin_and_spawn<T>(
            cores: CorePlacement,
            spawn: impl FnOnce() -> T,
        ) -> Result<(Self, T)> {
            let original = sched_getaffinity(None).context("cannot get the CPU affinity")?;
            let guard = Self { original };

            let allowed: Vec<_> =
                (0..CpuSet::MAX_CPU).filter(|&core| original.is_set(core)).collect();
            // The first core tends to handle interrupts, so the node avoids it where possible.
            let (&first, others) =
                allowed.split_first().context("the CPU affinity mask is empty")?;
            let generator_core = match cores {
                CorePlacement::Separate => first,
                CorePlacement::Shared => others.last().copied().unwrap_or(first),
            };
            let node_cores = match cores {
                CorePlacement::Separate if !others.is_empty() => others,
                _ => slice::from_ref(&generator_core),
            };

            set_affinity(node_cores)?;
            let spawned = spawn();
            set_affinity(&[generator_core])?;
            Ok((guard, spawned))
        }
    }

    fn set_affinity(cores: &[usize]) -> Result<()> {
        let mut set = CpuSet::new();
        for &core in cores {
            set.set(core);
        }
        sched_setaffinity(None, &set).context("cannot set the CPU affinity")
    }

    impl Drop for AffinityGuard {
        fn drop(&mut self) {
            sched_setaffinity(None, &self.original).ok();
        }
    }
}
