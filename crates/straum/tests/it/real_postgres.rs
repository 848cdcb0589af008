//! Tests of the real binary against real PostgreSQL servers. They are ignored by default, and fail
//! unless `STRAUM_POSTGRES_BIN` names PostgreSQL's `bin` directory. Some also need PgBouncer or root.
//! With `STRAUM_LONG_FAULTS=1`, an outage lasts a minute and `pg_dump` runs for ten.

mod broker;
mod credentials;
mod data_tables;
mod deployment;
mod diagnosis;
mod full_database;
mod managed;
mod outages;
mod outbox;
mod proxy;
mod recovery;
mod rules;
pub(crate) mod server;
mod smoke;
mod startup;
mod workload;

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

/// How long to wait for something that must happen, on a heavily loaded machine.
const DEADLINE: Duration = Duration::from_secs(90);

/// Returns the directory of PostgreSQL's programs.
fn postgres_bin() -> PathBuf {
    let dir = env::var_os("STRAUM_POSTGRES_BIN").unwrap_or_default();
    assert!(!dir.is_empty(), "set STRAUM_POSTGRES_BIN to PostgreSQL's bin directory");
    dir.into()
}

/// Runs a scenario. It may block, since proxies run on other threads.
fn run(scenario: impl Future<Output = ()>) {
    postgres_bin(); // Otherwise only the first test would say why, and poison `TEMPLATE`.
    Runtime::new().unwrap().block_on(Box::pin(scenario));
}

/// Runs a scenario that must fail, and with this message.
fn run_to_failure(expected: &str, scenario: impl Future<Output = ()>) {
    let result = catch_unwind(AssertUnwindSafe(|| run(scenario)));
    let Err(panic) = result else { panic!("the scenario passed; do the edits match the SQL?") };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let message = text.or(panic.downcast_ref::<&str>().copied()).unwrap();
    assert!(message.contains(expected), "the scenario failed for another reason: {message}");
}

/// Returns the duration of a fault whose full length is `long_seconds`.
fn fault_length(long_seconds: u64) -> Duration {
    let is_long = env::var("STRAUM_LONG_FAULTS").is_ok_and(|value| value == "1");
    Duration::from_secs(if is_long { long_seconds } else { 4 })
}

/// Repeats an attempt until it succeeds.
async fn poll<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    loop {
        if let Some(result) = attempt().await {
            return result;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let result = timeout(limit, Box::pin(future)).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    within(DEADLINE, what, poll(async || condition().await.then_some(()))).await;
}
