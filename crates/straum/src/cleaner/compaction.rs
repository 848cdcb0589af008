//! Log compaction. Every 10 seconds the partitions that are dirty enough are compacted, one at a
//! time, on a thread with the lowest priority. A pass reads the log twice: it maps each key to its
//! last offset (`keys.rs`, `looking.rs`), then copies the surviving records (`copying.rs`).

pub mod aborted;
pub mod copying;
mod due;
pub mod keys;
mod live;
pub mod looking;
pub mod marks;
pub mod note;
pub mod pass;
mod room;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::setpriority_process;
use straum_engine::{Command, Offset};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};

use crate::broker::handle::{BrokerError, BrokerHandle};
use crate::broker::{Broker, WriteError};
use crate::cleaner::compaction::due::{Due, due};
use crate::cleaner::compaction::live::LiveLog;
use crate::cleaner::compaction::pass::{Outcome, Plan, run};
use crate::cleaner::compaction::room::{Room, free_bytes};
use crate::cleaner::partitions::Partition;
use crate::metrics::Metrics;

pub use due::dirty_bytes;

/// The interval between checks for dirty partitions: a little below Kafka's
/// `log.cleaner.backoff.ms`.
const INTERVAL: Duration = Duration::from_secs(10);

/// The backoff for a partition after a failed pass, in milliseconds.
const RETRY_MS: u64 = 10 * 60_000;

/// An orphaned compacted prefix is deleted when it has not grown for this long, in milliseconds. In
/// a cluster, another broker may still be writing it.
const LEFT_MS: u64 = 60 * 60_000;

/// Compacts partitions until the broker stops. `folder` is for temporary files.
pub async fn enforce(broker: BrokerHandle, metrics: Metrics, folder: PathBuf) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut compaction = Compaction::new(broker, metrics, folder);
    loop {
        ticks.tick().await;
        if compaction.compact().await.is_err() {
            return;
        }
    }
}

/// The compactor, with its state for each partition.
#[derive(Debug)]
pub struct Compaction {
    broker: BrokerHandle,
    metrics: Metrics,
    folder: PathBuf,
    /// Returns the free disk space of a directory, in bytes.
    pub free_bytes: fn(&Path) -> io::Result<u64>,
    seen: HashMap<Partition, Seen>,
    /// Orphaned compacted prefixes: the end offset, and when it last changed.
    left: HashMap<Box<str>, (Offset, u64)>,
    /// Cancels a running pass.
    is_over: Arc<AtomicBool>,
}

/// The result of the last pass over a partition.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// The end of the scanned range.
    end: Offset,
    /// When it was scanned, in milliseconds since 1970.
    time_ms: u64,
    /// When the partition was first seen, in milliseconds since 1970.
    since_ms: u64,
    /// No pass begins before this time, in milliseconds since 1970.
    not_before_ms: u64,
}

impl Drop for Compaction {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

impl Compaction {
    /// A compactor that has seen no partition yet.
    pub fn new(broker: BrokerHandle, metrics: Metrics, folder: PathBuf) -> Self {
        Self {
            broker,
            metrics,
            folder,
            free_bytes,
            seen: HashMap::new(),
            left: HashMap::new(),
            is_over: Arc::default(),
        }
    }

    /// Compacts all partitions that are due.
    ///
    /// # Errors
    /// [`BrokerError`].
    pub async fn compact(&mut self) -> Result<(), BrokerError> {
        self.drop_left().await?;
        let mut seen = std::mem::take(&mut self.seen);
        let found = self.broker.read_local(move |broker| {
            seen.retain(|partition, _| partition.log(broker).is_some());
            (due(broker, &mut seen), seen)
        });
        let (all, seen) = found.await?;
        self.seen = seen;
        for partition in all {
            let seen = self.seen.get(&partition).copied().unwrap_or_default();
            let due =
                self.broker.read_local(move |broker| Due::of(broker, partition, seen)).await?;
            if let Some(due) = due {
                let seen = self.pass(due).await;
                self.seen.insert(partition, seen);
            }
        }
        Ok(())
    }

    /// Runs a pass, and logs its result.
    async fn pass(&self, due: Due) -> Seen {
        let (name, began, seen) = (due.name.clone(), Instant::now(), due.seen);
        let room = Room::new(due.data_dir.clone(), self.free_bytes);
        let log = LiveLog::new(&self.broker, &self.metrics, &due, room, Arc::clone(&self.is_over));
        let (folder, now_ms) = (self.folder.clone(), due.now_ms);
        let (done, outcome) = oneshot::channel();
        let work = move || {
            setpriority_process(None, 19).ok(); // This thread only. Best effort.
            done.send(compact(log, due, folder)).ok();
        };
        let started = thread::Builder::new().name("compaction".into()).spawn(work);
        let outcome = match started {
            Ok(_) => outcome.await.unwrap_or_else(|_| Err(io::Error::other("its thread is gone"))),
            Err(error) => Err(error),
        };
        let took = began.elapsed();
        self.metrics.compacted(took);
        match outcome {
            Ok(None) => seen, // All dirty records are too young.
            Ok(Some((end, outcome))) => {
                report(&name, took, &outcome);
                Seen { end, time_ms: now_ms, ..seen }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => seen,
            Err(error) => {
                tracing::warn!(
                    "{name} is not compacted, and is tried again in ten minutes: {error}"
                );
                Seen { not_before_ms: now_ms + RETRY_MS, ..seen }
            }
        }
    }

    /// Deletes orphaned compacted prefixes, left by an aborted pass or a stopped broker.
    async fn drop_left(&mut self) -> Result<(), BrokerError> {
        let found = self.broker.read_local(|broker| (left(broker), broker.now().time_ms));
        let (found, now_ms) = found.await?;
        let before = std::mem::take(&mut self.left);
        for (key, end, may_grow) in found {
            let since = before.get(&key).filter(|(its_end, _)| *its_end == end);
            let since_ms = since.map_or(now_ms, |(_, since_ms)| *since_ms);
            if may_grow && now_ms < since_ms + LEFT_MS {
                self.left.insert(key, (end, since_ms));
                continue;
            }
            // It has no effect if the log has adopted this prefix meanwhile.
            let dropped = self.broker.propose(Command::Drop { log: &key }.into()).await;
            if let Err(WriteError::Rejected(error)) = dropped {
                tracing::warn!(%error, "failed to delete the output of an abandoned compaction");
            }
        }
        Ok(())
    }
}

/// The orphaned prefixes, each with its end offset, and whether another broker may still write it.
fn left(broker: &Broker) -> Vec<(Box<str>, Offset, bool)> {
    if !broker.runs_maintenance() {
        return Vec::new();
    }
    let with_end = broker.engine().unattached_copies().map(|key| {
        let end = broker.engine().bounds(key).map_or(0, |bounds| bounds.next_offset);
        (key.into(), end, broker.membership().is_some())
    });
    with_end.collect()
}

/// Compacts a log. Returns the end of the scanned range; `None` if too little is old enough.
fn compact(
    mut log: LiveLog,
    mut due: Due,
    folder: PathBuf,
) -> io::Result<Option<(Offset, Outcome)>> {
    let end = due.find_end()?;
    if due.new_share(end).is_none() {
        return Ok(None);
    }
    let plan =
        Plan { end, copies_end: due.copies_end, deletes_before: due.deletes_before(), folder };
    let switched = run(&mut log, &plan).and_then(|outcome| {
        if let Some(copied) = outcome.end {
            log.switch(copied, end)?;
        }
        Ok(Some((end, outcome)))
    });
    if switched.is_err() {
        log.drop_copies();
    }
    switched
}

fn report(name: &str, took: Duration, outcome: &Outcome) {
    let Outcome { end, records, kept, keyless, unreadable } = *outcome;
    let seconds = took.as_secs_f32();
    if end.is_some() {
        tracing::info!("{name} was compacted in {seconds:.1} s: {kept} of {records} records stay");
    }
    if keyless > 0 {
        let fate = if end.is_some() { "went" } else { "stay, since no other record does" };
        tracing::warn!("{keyless} records of {name} had no key, and {fate}");
    }
    if unreadable > 0 {
        tracing::warn!("{unreadable} records of {name} stay, since their batches cannot be read");
    }
}
