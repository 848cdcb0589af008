//! Shares an async runtime among users. Tokio serves tasks in FIFO order, so a user with a thousand
//! busy connections would otherwise put a thousand tasks ahead of each step of another's request.
//!
//! Each user has one turn per core. Running uses them up, and they return once the runtime has
//! checked for I/O. While a user has none left, its tasks wait outside the runtime's queue.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::ready;
use std::thread::available_parallelism;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::limits::per_user::PerUser;

/// Long enough that the cost of a turn is negligible.
const TURN_LENGTH: Duration = Duration::from_millis(1);

/// The turns of all users on one runtime.
#[derive(Debug)]
pub struct Turns {
    free: PerUser<Semaphore>,
    /// The time that each user's tasks have run since it last used up a turn.
    unpaid_ns: PerUser<AtomicU64>,
    /// The running time that uses up a turn.
    pub length: Duration,
}

impl Default for Turns {
    fn default() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        let free = PerUser::new(|| Semaphore::new(cores));
        Self { free, unpaid_ns: PerUser::new(AtomicU64::default), length: TURN_LENGTH }
    }
}

impl Turns {
    /// Runs `future` for the user whose hash `user` returns before each poll.
    pub(crate) fn run<T>(
        &self,
        user: impl Fn() -> u64,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        let mut waiting = None;
        poll_fn(move |task| {
            let user = user();
            let (turns, unpaid_ns) = (self.free.get(user), self.unpaid_ns.get(user));
            let mut turn = None;
            if waiting.is_some() || turns.available_permits() == 0 {
                let acquire = || Box::pin(Arc::clone(turns).acquire_owned());
                turn = ready!(waiting.get_or_insert_with(acquire).poll_unpin(task)).ok();
                waiting = None;
            }
            let started_at = Instant::now();
            let polled = future.as_mut().poll(task);
            let elapsed_ns = u64::try_from(started_at.elapsed().as_nanos()).unwrap_or(0);
            let total_ns = unpaid_ns.fetch_add(elapsed_ns, Ordering::Relaxed) + elapsed_ns;
            if Duration::from_nanos(total_ns) >= self.length
                && let Some(turn) = turn.or_else(|| Arc::clone(turns).try_acquire_owned().ok())
            {
                unpaid_ns.store(0, Ordering::Relaxed);
                // In a task of its own, because any wakeup of this one would end the yield early.
                tokio::spawn(tokio::task::yield_now().map(|()| drop(turn)));
            }
            polled
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use tokio::task::JoinSet;

    use super::*;

    /// Spawns a task of one poll for each name, and returns the order in which they have run. Equal
    /// names belong to one user.
    async fn order_of(names: &str, poll_time: Duration) -> String {
        let turns =
            Arc::new(Turns { free: PerUser::new(|| Semaphore::new(2)), ..Turns::default() });
        let ((ran, order), mut tasks) = (mpsc::channel(), JoinSet::new());
        for name in names.chars() {
            let (turns, ran) = (Arc::clone(&turns), ran.clone());
            let work = async move {
                tokio::time::advance(poll_time).now_or_never();
                ran.send(name).unwrap();
            };
            tasks.spawn(async move { turns.run(|| name.into(), pin!(work)).await });
        }
        tasks.join_all().await;
        order.try_iter().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn user_is_overtaken_once_its_tasks_have_used_up_its_turns() {
        for (tasks_per_turn, order) in [(1, "aabaaaa"), (2, "aaaabaa"), (4, "aaaaaab")] {
            assert_eq!(order_of("aaaaaab", TURN_LENGTH / tasks_per_turn).await, order);
        }
    }
}
