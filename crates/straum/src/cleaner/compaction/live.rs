//! A pass's access to a live log. The broker's thread plans reads, appends to the compacted prefix,
//! and switches to it; the pass blocks meanwhile.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use straum_engine::{Append, Budget, COPIES, Command, Offset, Outcome, Refused, WriteBatch};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::due::Due;
use super::room::Room;
use crate::broker::handle::BrokerHandle;
use crate::broker::{Broker, WriteError};
use crate::cleaner::compaction::copying::BatchCopy;
use crate::cleaner::compaction::note::Note;
use crate::cleaner::compaction::pass::{Log, Part};
use crate::cleaner::partitions::Partition;
use crate::metadata::configs::CompactionConfigs;
use crate::metrics::Metrics;
use crate::storage::marked_read::MarkedRead;

/// The size of a disk read, in bytes. A larger one would delay producers' fsyncs.
const READ_BYTES: u64 = 512 * 1024;

/// The same for object storage, where each read costs money.
const SHARED_READ_BYTES: u64 = 4 * 1024 * 1024;

/// The maximum size of one append on disk, in bytes. Producers may have to wait for it.
const APPEND_BYTES: usize = 64 * 1024;

/// The same for object storage, where each append takes a round trip.
const SHARED_APPEND_BYTES: usize = 1024 * 1024;

/// The backoff before a switch is retried while the journal is busy.
const BUSY_WAIT: Duration = Duration::from_millis(5);

/// The maximum time for a pass to notice that it is cancelled.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A log, and the compacted prefix that is being written for it.
#[derive(Debug)]
pub(super) struct LiveLog {
    broker: BrokerHandle,
    runtime: Handle,
    metrics: Metrics,
    subject: Subject,
    log: Box<str>,
    copies: Box<str>,
    copies_end: Offset,
    note: Note,
    configs: CompactionConfigs,
    is_shared: bool,
    room: Room,
    is_over: Arc<AtomicBool>,
    /// The bytes read and written since the pass was last throttled.
    bytes: u64,
    paced_at: Instant,
}

/// The log as of the start of the pass.
#[derive(Clone, Debug)]
struct Subject {
    partition: Partition,
    copies: Option<Box<str>>,
}

/// The error that cancels a pass without counting as a failure.
fn ended(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::Interrupted, reason)
}

fn write_failed(error: WriteError) -> io::Error {
    let kind = match error {
        WriteError::Rejected(Refused::Full(_)) => ErrorKind::StorageFull,
        WriteError::Rejected(_) | WriteError::Unavailable => ErrorKind::Other,
        WriteError::Conflict | WriteError::ShuttingDown => ErrorKind::Interrupted,
    };
    io::Error::new(kind, error)
}

impl Subject {
    /// The log name, unless the log was deleted or has another compacted prefix. Its prefix may
    /// have been truncated away meanwhile.
    fn log<'a>(&self, broker: &'a Broker) -> io::Result<&'a str> {
        let (topic, log) = self.partition.log(broker).ok_or_else(|| ended("it was deleted"))?;
        if !topic.configs.is_compacted() {
            return Err(ended("its topic is not compacted any more"));
        }
        match broker.engine().copies(log) {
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
            runtime: Handle::current(),
            metrics: metrics.clone(),
            subject: Subject { partition: due.partition, copies: due.copies.clone() },
            copies: format!("{}{COPIES}{own_name:016x}", due.log).into(),
            log: due.log.clone(),
            copies_end: 0,
            note: due.note.clone(),
            configs: due.configs,
            is_shared: due.is_shared,
            room,
            is_over,
            bytes: 0,
            paced_at: Instant::now(),
        }
    }

    /// Runs a read-only job on the broker's thread.
    fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Broker) -> T + Send + 'static,
    ) -> io::Result<T> {
        if self.is_over.load(Ordering::Relaxed) {
            return Err(ended("the broker ends"));
        }
        self.runtime
            .block_on(self.broker.read_local(job))
            .map_err(|_| ended("the broker has ended"))
    }

    /// Sleeps until the I/O since the last call is within the rate limit.
    fn pace(&mut self) -> io::Result<()> {
        loop {
            let rate = |broker: &Broker| broker.image().broker_configs().compaction_rate();
            let rate = self.ask(rate)?.ok_or_else(|| ended("compaction was turned off"))?;
            #[expect(clippy::cast_precision_loss, reason = "it is a time")]
            let due = Duration::try_from_secs_f64(self.bytes as f64 / rate);
            let left = due.unwrap_or(Duration::MAX).saturating_sub(self.paced_at.elapsed());
            if left.is_zero() {
                break;
            }
            sleep(left.min(MAX_SLEEP)); // The rate limit may change meanwhile.
        }
        (self.bytes, self.paced_at) = (0, Instant::now());
        Ok(())
    }

    fn propose(&self, batch: WriteBatch) -> Result<Vec<Outcome>, WriteError> {
        self.runtime.block_on(self.broker.propose(batch))
    }

    /// Appends batches to the prefix, and waits until they are durable.
    fn append_all(&mut self, copies: Vec<BatchCopy>) -> io::Result<()> {
        self.room.check()?;
        let (mut batch, mut expected) = (WriteBatch::default(), Vec::new());
        for BatchCopy { bytes, count, time_ms } in copies {
            let append =
                Append { count, time_ms: Some(time_ms), ..Append::record(&self.copies, &[]) };
            batch.push_append(&append, bytes.into());
            expected.push(Outcome::Appended(self.copies_end));
            self.copies_end += u64::from(count);
        }
        if self.propose(batch).map_err(write_failed)? != expected {
            return Err(ended("its copies were deleted"));
        }
        Ok(())
    }

    /// Replaces the records before `end` with the compacted prefix, unless the topic's configs have
    /// changed since the pass was planned. The log was scanned up to `looked_to`.
    pub(super) fn switch(&self, end: Offset, looked_to: Offset) -> io::Result<()> {
        loop {
            let (subject, planned) = (self.subject.clone(), self.configs);
            let (mut batch, id, now_ms) = self.ask(move |broker| {
                let id = broker.engine().bounds(subject.log(broker)?).map_or(0, |bounds| bounds.id);
                let topic = subject.partition.log(broker).map(|(topic, _)| topic);
                let topic = topic.filter(|topic| topic.configs.compaction() == Some(planned));
                let topic = topic.ok_or_else(|| ended("its compaction configs have changed"))?;
                io::Result::Ok((
                    broker.image().if_topic_unchanged(&topic.name),
                    id,
                    broker.now().time_ms,
                ))
            })??;
            let note =
                &self.note.next(looked_to, now_ms, self.configs.delete_retention_ms).to_bytes();
            batch.push(&Command::Compact { log: &self.log, id, copies: &self.copies, end, note });
            match self.propose(batch) {
                Ok(outcomes) if outcomes == [Outcome::Done] => return Ok(()),
                Ok(_) => return Err(ended("the records that it copied were deleted")),
                Err(WriteError::Conflict | WriteError::Rejected(Refused::Busy)) => sleep(BUSY_WAIT),
                Err(error) => return Err(write_failed(error)),
            }
        }
    }

    /// Deletes the prefix of a failed pass. If this fails too, a later check retries it.
    pub(super) fn drop_copies(&self) {
        if self.copies_end > 0 {
            self.propose(Command::Drop { log: &self.copies }.into()).ok();
        }
    }
}

impl Log for LiveLog {
    fn read(&mut self, from: Offset) -> io::Result<Option<Part>> {
        loop {
            self.pace()?;
            self.room.check()?; // Temporary files may have used up the space.
            let subject = self.subject.clone();
            let most_bytes = if self.is_shared { SHARED_READ_BYTES } else { READ_BYTES };
            let plan = move |broker: &Broker| {
                let budget = &mut Budget::new(most_bytes, 0);
                let log = subject.log(broker)?;
                let records = broker.engine().read(log, from, most_bytes, budget);
                let aborted = broker.engine().aborted(log, from);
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
            // They were deleted before they were read: the log start offset has advanced.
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
            self.bytes += bytes as u64; // The next read is throttled for them.
            self.metrics.compaction_written(bytes as u64);
        }
        Ok(())
    }
}
