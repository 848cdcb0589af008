//! Shares an async runtime among users. Tokio serves tasks in FIFO order, so a user with a thousand
//! busy connections would otherwise put a thousand long polls ahead of each step of another's request.
//!
//! Each user has one turn per core. A long poll uses up a turn until the runtime has checked for
//! I/O. While a user has none left, its tasks wait for one outside the runtime's queue.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::ready;
use std::thread::available_parallelism;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::limits::per_user::PerUser;

/// A thousand such polls are a tolerable delay, and the cost of a turn is small beside one.
const MAX_SHORT_POLL: Duration = Duration::from_micros(250);

/// The turns of all users on one runtime.
#[derive(Debug)]
pub struct Turns {
    free: PerUser<Semaphore>,
    /// A poll that takes longer than this uses up a turn.
    pub max_short_poll: Duration,
}

impl Default for Turns {
    fn default() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        Self { free: PerUser::new(|| Semaphore::new(cores)), max_short_poll: MAX_SHORT_POLL }
    }
}

impl Turns {
    /// Runs `future` for the user whose hash `user` returns before each poll.
    pub fn run<T>(
        &self,
        user: impl Fn() -> u64,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        let mut waiting = None;
        poll_fn(move |task| {
            let turns = self.free.get(user());
            let mut turn = None;
            if waiting.is_some() || turns.available_permits() == 0 {
                let acquire = || Box::pin(Arc::clone(turns).acquire_owned());
                turn = ready!(waiting.get_or_insert_with(acquire).poll_unpin(task)).ok();
                waiting = None;
            }
            let started_at = Instant::now();
            let polled = future.as_mut().poll(task);
            if started_at.elapsed() > self.max_short_poll
                && let Some(turn) = turn.or_else(|| Arc::clone(turns).try_acquire_owned().ok())
            {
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
    async fn users_with_long_polls_take_turns() {
        assert_eq!(order_of("aaaaaab", 2 * MAX_SHORT_POLL).await, "aabaaaa");
    }

    #[tokio::test(start_paused = true)]
    async fn short_polls_keep_their_order() {
        assert_eq!(order_of("aaaaaab", MAX_SHORT_POLL).await, "aaaaaab");
    }
}
