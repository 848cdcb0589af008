//! A log in the broker's journal while a pass reads it. The broker's thread plans reads, appends copies and switches; the pass waits.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use straum::{Append, Budget, COPIES, Command, Offset, Outcome, Refused};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::due::Due;
use super::room::Room;
use crate::broker::Broker;
use crate::broker::partitions::Partition;
use crate::broker::thread::BrokerHandle;
use crate::compaction::copying::BatchCopy;
use crate::compaction::note::Note;
use crate::compaction::pass::{Log, Part};
use crate::metrics::Metrics;
use crate::storage::marked_read::MarkedRead;

/// The size of a read on a disk, in bytes: a larger one would keep the disk busy while producers wait for a sync.
const READ_BYTES: u64 = 512 * 1024;

/// The same on a store, where each read costs money.
const SHARED_READ_BYTES: u64 = 4 * 1024 * 1024;

/// The largest size of the copies that are appended at once on a disk, in bytes: producers may have to wait for them.
const APPEND_BYTES: usize = 64 * 1024;

/// The same on a store, where each append takes a round trip.
const SHARED_APPEND_BYTES: usize = 1024 * 1024;

/// The time between two looks whether copies are durable.
const SYNC_WAIT: Duration = Duration::from_millis(1);

/// The time until a switch is tried again while the journal is busy.
const BUSY_WAIT: Duration = Duration::from_millis(5);

/// The number of tries to switch, if another broker changes something at the same moment.
const SWITCH_TRIES: u32 = 10;

/// The longest time for which a pass does not notice that it is to end.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A log, and the copies that are made of it.
#[derive(Debug)]
pub(super) struct LiveLog {
    broker: BrokerHandle,
    metrics: Metrics,
    subject: Subject,
    copies: Box<str>,
    copies_end: Offset,
    note: Note,
    delete_retention_ms: u64,
    is_shared: bool,
    room: Room,
    is_over: Arc<AtomicBool>,
    /// The number of bytes that were read and written since the pass last waited for its pace.
    bytes: u64,
    paced_at: Instant,
}

/// The log as it was at the beginning.
#[derive(Clone, Debug)]
struct Subject {
    partition: Partition,
    copies: Option<Box<str>>,
}

/// The end of a pass for a reason that is no failure.
fn ended(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::Interrupted, reason)
}

fn refused(refused: Refused) -> io::Error {
    let kind = match refused {
        Refused::Full(_) => ErrorKind::StorageFull,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, refused)
}

impl Subject {
    /// The key of the log, if it is still the same and has no other copies. Its own may all have been removed with what they were
    /// made of.
    fn log<'a>(&self, broker: &'a Broker) -> io::Result<&'a str> {
        let (topic, log) = self.partition.log(broker).ok_or_else(|| ended("it was deleted"))?;
        if !topic.configs.is_compacted() {
            return Err(ended("its topic is not compacted any more"));
        }
        match broker.journal.copies(log) {
            Some(copies) if Some(copies.key) != self.copies.as_deref() => {
                Err(ended("another broker has compacted it"))
            }
            _ => Ok(log),
        }
    }
}

impl LiveLog {
    pub(super) fn new(
        broker: &BrokerHandle,
        metrics: &Metrics,
        due: &Due,
        room: Room,
        is_over: Arc<AtomicBool>,
    ) -> Self {
        let own_name = Uuid::new_v4().as_u64_pair().1;
        Self {
            broker: broker.clone(),
            metrics: metrics.clone(),
            subject: Subject { partition: due.partition, copies: due.copies.clone() },
            copies: format!("{}{COPIES}{own_name:016x}", due.log).into(),
            copies_end: 0,
            note: due.note.clone(),
            delete_retention_ms: due.configs.delete_retention_ms,
            is_shared: due.is_shared,
            room,
            is_over,
            bytes: 0,
            paced_at: Instant::now(),
        }
    }

    /// Runs a job that only reads.
    fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Broker) -> T + Send + 'static,
    ) -> io::Result<T> {
        if self.is_over.load(Ordering::Relaxed) {
            return Err(ended("the broker ends"));
        }
        self.broker.read(job).blocking_recv().map_err(|_| ended("the broker has ended"))
    }

    /// Waits until no more bytes were read and written since the last call than is allowed in that time.
    fn pace(&mut self) -> io::Result<()> {
        loop {
            let rate = |broker: &mut Broker| broker.topics.broker_configs().compaction_rate();
            let rate = self.ask(rate)?.ok_or_else(|| ended("compaction was turned off"))?;
            #[expect(clippy::cast_precision_loss, reason = "it is a time")]
            let due = Duration::try_from_secs_f64(self.bytes as f64 / rate);
            let left = due.unwrap_or(Duration::MAX).saturating_sub(self.paced_at.elapsed());
            if left.is_zero() {
                break;
            }
            sleep(left.min(MAX_SLEEP)); // Then another rate may hold.
        }
        (self.bytes, self.paced_at) = (0, Instant::now());
        Ok(())
    }

    /// Appends some copies, and waits until they are durable.
    fn append_all(&mut self, batches: Vec<BatchCopy>) -> io::Result<()> {
        self.room.check()?;
        let counts: Vec<_> = batches.iter().map(|batch| batch.count).collect();
        let key = self.copies.clone();
        let append = move |broker: &mut Broker| {
            let append = |batch: &BatchCopy| {
                let (decided, outcome) = oneshot::channel();
                let append = Append {
                    log: &key,
                    record: &batch.bytes,
                    count: batch.count,
                    time_ms: Some(batch.time_ms),
                    producer: None,
                    transaction: None,
                };
                let decide = move |_: &_, outcome| _ = decided.send(outcome);
                broker.journal.append(append, decide).map(|()| outcome)
            };
            batches.iter().map(append).collect::<Result<Vec<_>, _>>()
        };
        // Nobody waits for the reply of a change: else the next sync would wait for the next copies, and producers with it.
        let outcomes = self.ask(append)?;
        for (outcome, count) in outcomes.map_err(refused)?.into_iter().zip(counts) {
            match outcome.blocking_recv() {
                Ok(Outcome::Appended(offset)) if offset == self.copies_end => {
                    self.copies_end += u64::from(count);
                }
                _ => return Err(ended("another broker has dropped its copies")),
            }
        }
        while !self.is_durable()? {
            sleep(SYNC_WAIT);
        }
        Ok(())
    }

    /// Whether all copies so far are durable, or gone: then the next step says so.
    fn is_durable(&self) -> io::Result<bool> {
        let (key, end) = (self.copies.clone(), self.copies_end);
        self.ask(move |broker| {
            broker.journal.bounds(&key).is_none_or(|copies| copies.high_watermark >= end)
        })
    }

    /// Puts the copies in the place of the records before `end`. The log was looked at up to `looked_to`.
    pub(super) fn switch(&self, end: Offset, looked_to: Offset) -> io::Result<()> {
        let mut tries = 0;
        while tries < SWITCH_TRIES {
            match self.try_to_switch(end, looked_to)? {
                Some(Err(Refused::Busy)) => sleep(BUSY_WAIT),
                Some(Err(other)) => return Err(refused(other)),
                Some(Ok(_)) => tries = SWITCH_TRIES, // It is decided.
                None => tries += 1,
            }
            if self.counts()? {
                return Ok(());
            }
        }
        Err(ended("what it had copied was removed"))
    }

    /// `None` if there is no answer: another broker may have changed the topics at the same moment.
    fn try_to_switch(
        &self,
        end: Offset,
        looked_to: Offset,
    ) -> io::Result<Option<Result<Outcome, Refused>>> {
        let (subject, key, last) = (self.subject.clone(), self.copies.clone(), self.note.clone());
        let retention_ms = self.delete_retention_ms;
        let switch = move |broker: &mut Broker| {
            let log = subject.log(broker)?.to_owned();
            let note = last.next(looked_to, broker.now.time_ms, retention_ms).to_bytes();
            let id = broker.journal.bounds(&log).map_or(0, |bounds| bounds.id);
            let compact = Command::Compact { log: &log, id, copies: &key, end, note: &note };
            Ok(broker.journal.apply(&compact))
        };
        self.broker.change(switch).blocking_recv().ok().transpose()
    }

    /// Whether the log has the copies of this pass.
    fn counts(&self) -> io::Result<bool> {
        let (partition, key) = (self.subject.partition, self.copies.clone());
        self.ask(move |broker| {
            let (_, log) = partition.log(broker)?;
            Some(*broker.journal.copies(log)?.key == *key)
        })
        .map(|counts| counts == Some(true))
    }

    /// Drops the copies, which do not count. If that fails, a later look does it.
    pub(super) fn drop_copies(&self) {
        if self.copies_end > 0 {
            let key = self.copies.clone();
            let drop = move |broker: &mut Broker| {
                broker.journal.apply(&Command::Drop { log: &key }).ok();
            };
            self.broker.change(drop).blocking_recv().ok();
        }
    }
}

impl Log for LiveLog {
    fn read(&mut self, from: Offset) -> io::Result<Option<Part>> {
        loop {
            self.pace()?;
            self.room.check()?; // Temporary files may have taken it.
            let subject = self.subject.clone();
            let most_bytes = if self.is_shared { SHARED_READ_BYTES } else { READ_BYTES };
            let plan = move |broker: &mut Broker| {
                let budget = &mut Budget::new(most_bytes, 0);
                let log = subject.log(broker)?;
                let records = broker.journal.read(log, from, most_bytes, budget);
                let aborted = broker.journal.aborted(log, from);
                Ok(records.map(|records| MarkedRead { records, aborted }))
            };
            let plan: io::Result<_> = self.ask(plan)?;
            let Some(read) = plan? else { return Ok(None) };
            let (records, aborted) = read.fetch().map_err(io::Error::other)?;
            let bytes = records.iter().map(|record| record.bytes.len() as u64).sum();
            self.bytes += bytes;
            self.metrics.compaction_read(bytes);
            if !records.is_empty() {
                return Ok(Some(Part { records, aborted }));
            }
            // They were removed before they were read: the log begins later by now.
        }
    }

    fn append(&mut self, copies: Vec<BatchCopy>) -> io::Result<()> {
        let most_bytes = if self.is_shared { SHARED_APPEND_BYTES } else { APPEND_BYTES };
        let mut copies = copies.into_iter().peekable();
        while copies.peek().is_some() {
            let (mut some, mut bytes) = (Vec::new(), 0);
            while let Some(batch) =
                copies.next_if(|batch| some.is_empty() || bytes + batch.bytes.len() <= most_bytes)
            {
                bytes += batch.bytes.len();
                some.push(batch);
            }
            self.append_all(some)?;
            self.bytes += bytes as u64; // The next read waits for them.
            self.metrics.compaction_written(bytes as u64);
        }
        Ok(())
    }
}
