//! The transactional write workload. Each transaction produces to several logs, then commits or
//! aborts. Occasionally the producer crashes, exceeds the transaction timeout, is fenced by a
//! successor mid-transaction, or has its `EndTxn` arrive during its next transaction.

use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::transaction::{TRANSACTION_TIMEOUT, TransactionalProducer};
use crate::history::KeyId;
use crate::kafka::state::SharedRunState;
use crate::kafka::wire::requests::transactions::TransactionProtocol;

const MAX_LOGS_PER_TRANSACTION: usize = 4;
const MAX_MESSAGES_PER_BATCH: usize = 3;

/// The mean number of transactions per abort.
const TRANSACTIONS_PER_ABORT: u32 = 4;

/// How a producer ends a transaction.
enum Ending {
    /// The producer crashes, and its restart ends the transaction.
    Crash,
    /// The producer crashes and restarts under a new transactional ID, so that only the timeout can
    /// end the transaction.
    CrashWithNewId,
    /// The producer sends `EndTxn` after the transaction has timed out.
    Late,
    /// A successor with the same transactional ID fences the producer first.
    Fenced,
    /// The first `EndTxn` is delayed, and a retry overtakes it.
    Retried,
    Normal,
}

impl Ending {
    /// Chooses a crash, timeout or fencing one time in 20, and a retry one time in 4.
    fn choose(rng: &mut Rng) -> Self {
        match rng.u32(..80) {
            0 => Self::Crash,
            1 => Self::CrashWithNewId,
            2 => Self::Late,
            3 => Self::Fenced,
            4..24 => Self::Retried,
            _ => Self::Normal,
        }
    }
}

/// Runs transactions until the workload ends, producing `rate` messages per second on average.
pub(crate) fn run_transactions(
    run: &SharedRunState,
    id: &str,
    protocol: TransactionProtocol,
    rate: f64,
    seed: u64,
) {
    let mut rng = Rng::with_seed(seed);
    let keys: Vec<KeyId> =
        (0..run.topics.groups).flat_map(|group| run.topics.group_keys(group)).collect();
    let mut producer = TransactionalProducer::new(run, id.to_owned(), protocol);
    for number in 0_u32.. {
        if run.is_workload_over() || !producer.begin() {
            return;
        }
        if protocol == TransactionProtocol::V1 && run.state().is_throttled && rng.bool() {
            producer.abort_while_throttled(keys[rng.usize(..keys.len())]);
            continue;
        }

        let count = produce_random_batches(&mut producer, &keys, &mut rng);
        let commits = rng.u32(..TRANSACTIONS_PER_ABORT) > 0;
        match Ending::choose(&mut rng) {
            Ending::Crash => producer.crash(None),
            Ending::CrashWithNewId => producer.crash(Some(format!("{id}-{number}"))),
            Ending::Late => {
                thread::sleep(TRANSACTION_TIMEOUT + TRANSACTION_TIMEOUT / 2);
                producer.end_transaction(commits);
            }
            Ending::Fenced => {
                let mut successor = producer.new_successor();
                if successor.begin() {
                    produce_random_batches(&mut successor, &keys, &mut rng);
                    produce_random_batches(&mut producer, &keys, &mut rng);
                    producer.end_transaction(commits);
                    successor.end_transaction(true);
                }
                producer = successor;
            }
            Ending::Retried => {
                if rng.bool() {
                    producer.reconnect();
                }
                producer.end_transaction_on_retry(commits);
            }
            Ending::Normal => {
                producer.end_transaction(commits);
            }
        }

        #[expect(clippy::cast_precision_loss, reason = "the message count is small")]
        let delay = Duration::try_from_secs_f64(2.0 * rng.f64() * count as f64 / rate);
        thread::sleep(delay.unwrap_or_default().min(TRANSACTION_TIMEOUT));
    }
}

/// Produces a batch to each of several random logs and returns the number of messages.
fn produce_random_batches(
    producer: &mut TransactionalProducer<'_>,
    keys: &[KeyId],
    rng: &mut Rng,
) -> usize {
    let logs = rng.choose_multiple(keys.iter(), rng.clone().usize(2..=MAX_LOGS_PER_TRANSACTION));
    let batches = logs.into_iter().map(|key| {
        let count = rng.usize(1..=MAX_MESSAGES_PER_BATCH);
        producer.send(*key, &vec![None; count]);
        count
    });
    batches.sum()
}
