//! Transactions. The engine decides what each command does; this file makes the commands of producers, and aborts transactions that
//! take too long.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use straum::{
    Command, Now, Outcome, ProducerEpoch, RegisterVersion, TransactionEnd, TransactionState,
    TransactionalProducer,
};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};

use crate::broker::Broker;
use crate::broker::thread::BrokerHandle;
use crate::groups::{Pending, at_once};
use crate::protocol::batch::control_batch;

/// The time between two looks for transactions that take too long.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time that producers have to come back to a broker that has just begun to look after their transactions, in milliseconds.
const GRACE_MS: u64 = 10_000;

/// A transaction that is late by so much gets no such time: a broker that is killed again and again would never end it. In milliseconds.
const MAX_LATE_MS: u64 = 60_000;

/// The outcomes of commands, in their order, or the reason why none was carried out.
pub type Outcomes = Pending<Result<Vec<Outcome>, ResponseError>>;

/// The transactions of which a connection has heard last, by transactional id, where all have one epoch. A request that was held up on its
/// way must not count for a later one: its client has given up the connection, and goes on with another (KAFKA-17754).
#[derive(Debug, Default)]
pub struct HeardTransactions {
    /// The numbers of the transactions, by hashes of the ids, which may be long.
    numbers: Mutex<HashMap<u64, u64>>,
    hashes: RandomState,
}

/// The largest number of transactional ids that a connection remembers.
const MAX_HEARD: usize = 1_000;

impl HeardTransactions {
    /// Forgets a transactional id, whose producer begins anew on this connection.
    pub fn forget(&self, transactional_id: &str) {
        let id = self.hashes.hash_one(transactional_id);
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    /// Notes the number of a transaction, and returns the one before.
    fn note(&self, transactional_id: &str, number: u64) -> Option<u64> {
        let mut heard = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        if heard.len() >= MAX_HEARD {
            heard.clear();
        }
        heard.insert(self.hashes.hash_one(transactional_id), number)
    }
}

/// Aborts transactions that take longer than their producers allow, until the broker ends.
pub async fn enforce_timeouts(broker: BrokerHandle) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if broker.read(|broker| broker.abort_late(Broker::coordinated_since)).await.is_err() {
            return;
        }
    }
}

impl Broker {
    /// Carries out commands of a transaction, if the registers have these versions.
    pub fn submit(
        &mut self,
        conditions: &[(&'static str, RegisterVersion)],
        commands: &[Command<'_>],
    ) -> Outcomes {
        if !self.offers_transactions() {
            return at_once(Err(ResponseError::CoordinatorNotAvailable));
        }
        let (decided, outcomes) = oneshot::channel();
        let decide = move |_: &_, outcomes: &[_]| _ = decided.send(Ok(outcomes.to_vec()));
        match self.journal.submit(conditions, commands, decide) {
            Ok(()) => outcomes,
            Err(refused) => {
                tracing::warn!("a transaction waits: {refused}");
                at_once(Err(ResponseError::CoordinatorNotAvailable)) // The client asks again.
            }
        }
    }

    /// The number of the transaction that is open or comes next, for a request on a connection. If that has heard of another one, the
    /// number is that of none: the client is told to ask again, and a late request goes nowhere.
    pub fn heard_transaction(&self, id: &str, heard: &HeardTransactions) -> u64 {
        let current = self.transaction_number(id);
        let before = heard.note(id, current);
        if before.is_none_or(|before| before == current) { current } else { u64::MAX }
    }

    /// Like [`heard_transaction`](Self::heard_transaction), for a request that ends a transaction. The connection expects the next one
    /// then. If none is open, the request is a retry, and its number is that of the last one.
    pub fn ending_transaction(&self, id: &str, heard: &HeardTransactions) -> u64 {
        let current = self.heard_transaction(id, heard);
        let Some(known) = self.journal.transaction(id).filter(|known| known.number == current)
        else {
            return current;
        };
        if known.begun_ms.is_some() {
            heard.note(id, current + 1);
        }
        known.number_to_end()
    }

    /// The number of the transaction that is open or comes next, as far as this broker knows. One that no transaction has, if it knows none.
    pub fn transaction_number(&self, transactional_id: &str) -> u64 {
        self.journal.transaction(transactional_id).map_or(u64::MAX, |known| known.number)
    }

    /// Gives a transactional id a new epoch. If a transaction is open, it is aborted, unless `expected` is an earlier producer than
    /// that of the transaction. The last outcome counts.
    pub fn initialize(
        &mut self,
        transactional_id: &str,
        timeout_ms: u32,
        expected: Option<ProducerEpoch>,
    ) -> Outcomes {
        let new_producer = self.new_producer_id().cast_unsigned();
        let known = self.journal.transaction(transactional_id);
        // An earlier producer aborts nothing: the journal fences it.
        let is_current = |open: &TransactionState| expected.is_none_or(|it| it == open.producer);
        let open = known.filter(|known| known.begun_ms.is_some() && is_current(known));
        let seen = known.map(|known| (known.producer, known.number + u64::from(open.is_some())));
        let initialize =
            Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen };
        match open {
            None => self.submit(&[], &[initialize]),
            Some(open) => {
                let control = control_batch(open.producer, false, self.now.time_ms);
                let abort = TransactionEnd {
                    by: seen_by(transactional_id, &open),
                    commits: false,
                    raises_epoch: false,
                    new_producer,
                    control: &control,
                };
                self.submit(&[], &[Command::End(abort), initialize])
            }
        }
    }

    /// Ends a transaction. If `raises_epoch`, its producer gets another epoch for the next one.
    pub fn end_transaction(
        &mut self,
        by: TransactionalProducer<'_>,
        commits: bool,
        raises_epoch: bool,
    ) -> Outcomes {
        let new_producer = self.new_producer_id().cast_unsigned();
        let control = control_batch(by.producer, commits, self.now.time_ms);
        let end = TransactionEnd { by, commits, raises_epoch, new_producer, control: &control };
        self.submit(&[], &[Command::End(end)])
    }

    /// Aborts the transactions that take too long, if this broker looks after them: `since` says since when, by their ids. A producer
    /// that was faster is not disturbed.
    pub fn abort_late(&mut self, since: impl Fn(&Self, &str) -> Option<Now>) {
        let Self { journal, now, .. } = &*self;
        let now_ms = now.time_ms.max(journal.time_ms());
        let is_late = |id: &str, open: &TransactionState| {
            let Some(since) = since(self, id) else { return false };
            let held_ms = now.elapsed_ms.saturating_sub(since.elapsed_ms);
            let timeout_ms = u64::from(open.timeout_ms);
            let begun_ms = open.begun_ms.unwrap_or(now_ms);
            let is_old = now_ms.saturating_sub(begun_ms) >= timeout_ms;
            if begun_ms > since.time_ms {
                return is_old;
            }
            // It was open before. The clock may have been set meanwhile.
            let has_grace = held_ms < GRACE_MS && now_ms - begun_ms < timeout_ms + MAX_LATE_MS;
            !has_grace && (is_old || held_ms >= timeout_ms)
        };
        let open = journal.open_transactions().filter(|(id, open)| is_late(id, open));
        let late: Vec<_> = open.map(|(id, open)| (id.to_owned(), open)).collect();
        for (id, open) in late {
            tracing::info!(
                "a transaction of {id} took longer than {} ms, and is aborted",
                open.timeout_ms
            );
            self.end_transaction(seen_by(&id, &open), false, true);
        }
    }
}

/// The producer of a transaction, for a command that is for this one and no other.
fn seen_by<'a>(transactional_id: &'a str, open: &TransactionState) -> TransactionalProducer<'a> {
    TransactionalProducer { transactional_id, producer: open.producer, transaction: open.number }
}
