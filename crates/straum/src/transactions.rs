//! Transactions. The engine decides what each command does; this module builds the commands of
//! producers, and aborts transactions that exceed their timeout.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use straum_engine::{
    Command, Engine, Now, ProducerEpoch, TransactionEnd, TransactionState, TransactionalProducer,
    WriteBatch,
};
use tokio::time::{MissedTickBehavior, interval};
use uuid::Uuid;

use crate::broker::Broker;
use crate::broker::handle::BrokerHandle;
use crate::protocol::batch::control_batch;

/// The interval between checks for timed-out transactions.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long producers have to find a new coordinator before it aborts their transactions, in
/// milliseconds.
const GRACE_MS: u64 = 10_000;

/// A transaction this far past its timeout, in milliseconds, gets no grace period. Otherwise a
/// broker in a crash loop would never abort it.
const MAX_LATE_MS: u64 = 60_000;

/// The maximum number of transactional ids that a connection remembers.
const MAX_SEEN: usize = 1_000;

/// A transaction number that matches no transaction, so that the client is told to retry.
pub const NO_TRANSACTION: u64 = u64::MAX;

/// The transaction that a connection last saw for each transactional id, for producers that keep one
/// epoch across transactions. A delayed request must not affect a later transaction, which its
/// client has begun on another connection (KAFKA-17754).
#[derive(Debug, Default)]
pub struct SeenTransactions {
    /// Transaction numbers, by a hash of the transactional id, which may be long.
    numbers: Mutex<HashMap<u64, u64>>,
    hasher: RandomState,
}

impl SeenTransactions {
    /// Forgets a transactional id whose producer reinitializes on this connection.
    pub fn forget(&self, transactional_id: &str) {
        let id = self.hasher.hash_one(transactional_id);
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    /// Records a transaction number, and returns the previous one.
    fn replace(&self, transactional_id: &str, number: u64) -> Option<u64> {
        let mut seen = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() >= MAX_SEEN {
            seen.clear();
        }
        seen.insert(self.hasher.hash_one(transactional_id), number)
    }

    /// The [`current_number`] for a request on this connection, or [`NO_TRANSACTION`] if the
    /// connection last saw another transaction.
    pub fn number_to_join(&self, engine: &Engine, transactional_id: &str) -> u64 {
        let current = current_number(engine, transactional_id);
        let previous = self.replace(transactional_id, current);
        if previous.is_none_or(|it| it == current) { current } else { NO_TRANSACTION }
    }

    /// Like [`number_to_join`](Self::number_to_join), for `EndTxn`. The connection then expects the
    /// next transaction. If none is open, the request is a retry and refers to the last one.
    pub fn number_to_end(&self, engine: &Engine, transactional_id: &str) -> u64 {
        let current = self.number_to_join(engine, transactional_id);
        let known = engine.transaction(transactional_id);
        let Some(known) = known.filter(|known| known.number == current) else { return current };
        if known.begun_ms.is_some() {
            self.replace(transactional_id, current + 1);
        }
        known.number_to_end()
    }
}

/// The number of the open or next transaction, as far as this broker has applied the journal.
pub fn current_number(engine: &Engine, transactional_id: &str) -> u64 {
    engine.transaction(transactional_id).map_or(NO_TRANSACTION, |known| known.number)
}

/// A random producer id below 2⁶².
pub fn new_producer_id() -> u64 {
    let (_, random) = Uuid::new_v4().as_u64_pair();
    random & (u64::MAX >> 2) // Without the two bits that are fixed in a UUID.
}

/// The batch that bumps a transactional id's epoch. It first aborts an open transaction, unless
/// `expected` is a fenced producer. The last command's outcome is the result.
pub fn initialize(
    broker: &Broker,
    transactional_id: &str,
    timeout_ms: u32,
    expected: Option<ProducerEpoch>,
) -> WriteBatch {
    let known = broker.engine().transaction(transactional_id);
    let is_current = |open: &TransactionState| expected.is_none_or(|it| it == open.producer);
    let open = known.filter(|known| known.begun_ms.is_some() && is_current(known));
    let seen = known.map(|known| (known.producer, known.number + u64::from(open.is_some())));
    let mut batch = WriteBatch::default();
    if let Some(open) = open {
        end(&mut batch, producer_of(transactional_id, &open), false, false, broker.now());
    }
    let new_producer = new_producer_id();
    batch.push(&Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen });
    batch
}

/// Adds the command that commits or aborts a transaction. With `raises_epoch` the producer gets a
/// new epoch for its next one (KIP-890).
pub fn end(
    batch: &mut WriteBatch,
    by: TransactionalProducer<'_>,
    commits: bool,
    raises_epoch: bool,
    now: Now,
) {
    let control = &control_batch(by.producer, commits, now.time_ms);
    let new_producer = new_producer_id();
    batch.push(&Command::End(TransactionEnd { by, commits, raises_epoch, new_producer, control }));
}

/// Aborts timed-out transactions until the broker ends. A failed abort is retried by the next check.
pub async fn enforce_timeouts(broker: BrokerHandle) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let aborts = broker.read_local(|broker| {
            abort_timed_out(broker.engine(), broker.now(), |id| Some(broker.coordinated(id)?.since))
        });
        let Ok(aborts) = aborts.await else { return };
        if !aborts.is_empty()
            && let Err(error) = broker.propose(aborts).await
        {
            tracing::warn!(%error, "failed to abort timed-out transactions");
        }
    }
}

/// The batch that aborts the timed-out transactions that this broker coordinates. It has no effect
/// on one that its producer ends first.
pub fn abort_timed_out(
    engine: &Engine,
    now: Now,
    coordinated_since: impl Fn(&str) -> Option<Now>,
) -> WriteBatch {
    let now_ms = now.time_ms.max(engine.time_ms());
    let has_timed_out = |id: &str, open: &TransactionState| {
        let Some(since) = coordinated_since(id) else { return false };
        let held_ms = now.elapsed_ms.saturating_sub(since.elapsed_ms);
        let timeout_ms = u64::from(open.timeout_ms);
        let begun_ms = open.begun_ms.unwrap_or(now_ms);
        let age_ms = now_ms.saturating_sub(begun_ms);
        if begun_ms > since.time_ms {
            return age_ms >= timeout_ms;
        }
        // It began under another coordinator, whose clock may differ.
        let has_grace = held_ms < GRACE_MS && age_ms < timeout_ms + MAX_LATE_MS;
        !has_grace && (age_ms >= timeout_ms || held_ms >= timeout_ms)
    };
    let mut batch = WriteBatch::default();
    for (id, open) in engine.open_transactions().filter(|(id, open)| has_timed_out(id, open)) {
        tracing::info!(transactional_id = id, open.timeout_ms, "aborting a timed-out transaction");
        end(&mut batch, producer_of(id, &open), false, true, now);
    }
    batch
}

/// The producer of an open transaction, for a command that applies to that transaction only.
fn producer_of<'a>(
    transactional_id: &'a str,
    open: &TransactionState,
) -> TransactionalProducer<'a> {
    TransactionalProducer { transactional_id, producer: open.producer, transaction: open.number }
}
