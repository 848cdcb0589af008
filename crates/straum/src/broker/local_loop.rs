//! The event loop of a standalone broker. It runs the queued jobs in order, fsyncs once, and only
//! then publishes their image and sends their replies (group commit). While the disk is busy with a
//! large fsync, the next one fills up.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, never, select_biased, unbounded};
use straum_engine::{Flush, JournalFailure, system};

use crate::broker::handle::{Job, Mailbox};
use crate::broker::{Broker, Journal, Reply, send};
use crate::metadata::image::MetadataImage;
use crate::metrics::Metrics;

/// The maximum number of jobs per fsync, which bounds the latency of the first one.
const MAX_JOBS: usize = 4_096;

/// An fsync of this size, in bytes, takes no more jobs, since a larger one is hardly faster.
/// Including the job that fills it, it usually fits a 2 MiB buffer.
const MAX_BYTES: usize = 1792 * 1024;

/// From this size on, in bytes, an fsync starts without waiting for more jobs.
const ENOUGH_BYTES: usize = 256 * 1024;

/// The maximum number of queued fsyncs. They keep the disk busy while this thread sorts a segment
/// or waits for a CPU.
const MAX_SYNCS: usize = 3;

/// An fsync of this size, in bytes, runs on the disk thread. For a smaller one, waking that thread
/// costs more than it saves.
const LARGE_BYTES: usize = 128 * 1024;

/// After an fsync faster than this, the next one waits for no job: clients take longer to send
/// their next request than the disk takes.
const FAST_SYNC: Duration = Duration::from_millis(1);

/// The thread that waits for the disk.
struct DiskThread {
    flushes: Sender<Flush>,
    done: Receiver<()>,
}

impl DiskThread {
    fn start() -> io::Result<Self> {
        let (flushes, to_run) = unbounded::<Flush>();
        let (finished, done) = unbounded();
        thread::Builder::new().name("disk".into()).spawn(move || {
            for flush in to_run {
                flush.run();
                finished.send(()).ok(); // If nobody receives it, the broker has ended.
            }
        })?;
        Ok(Self { flushes, done })
    }
}

/// The next step of the broker's thread.
enum Step {
    Run(Job),
    FinishSync,
    BeginSync,
    /// All handles are dropped.
    End,
}

/// An fsync in progress, and what it makes durable.
struct Sync {
    image: Arc<MetadataImage>,
    replies: Vec<Reply>,
    /// When it reached the head of the queue.
    began: Instant,
}

/// The event loop of a standalone broker.
pub(super) struct LocalLoop {
    broker: Broker,
    mailbox: Mailbox,
    disk: DiskThread,
    metrics: Metrics,
    /// The number of jobs since the last fsync began.
    unsynced_jobs: usize,
    /// The fsyncs in progress. The disk is busy with the first.
    syncs: VecDeque<Sync>,
    /// The number of jobs that are likely to share the next fsync, which waits for them until the
    /// deadline.
    expected_jobs: usize,
    deadline: Instant,
}

impl LocalLoop {
    pub(super) fn new(broker: Broker, mailbox: Mailbox, metrics: Metrics) -> io::Result<Self> {
        Ok(Self {
            broker,
            mailbox,
            disk: DiskThread::start()?,
            metrics,
            unsynced_jobs: 0,
            syncs: VecDeque::new(),
            expected_jobs: 0,
            deadline: Instant::now(),
        })
    }

    pub(super) fn run(mut self) -> Result<(), String> {
        self.run_steps().map_err(|failure| failure.to_string())
    }

    fn run_steps(&mut self) -> Result<(), Box<dyn Error>> {
        loop {
            match self.next_step() {
                Step::Run(job) => self.run_job(job),
                Step::FinishSync => {
                    let replies = self.finish_sync()?;
                    if self.syncs.is_empty() && self.is_enough() {
                        let begun = self.begin_sync();
                        send(replies); // The disk is busy meanwhile.
                        begun?;
                        self.maintain_segments()?;
                    } else {
                        send(replies);
                    }
                }
                Step::BeginSync => {
                    self.begin_sync()?;
                    self.maintain_segments()?;
                }
                Step::End => break,
            }
        }
        self.begin_sync()?;
        while !self.syncs.is_empty() {
            send(self.finish_sync()?);
        }
        Ok(())
    }

    /// Whether the next fsync is large enough to start without waiting.
    fn is_enough(&self) -> bool {
        self.broker.engine().unsynced_bytes() >= ENOUGH_BYTES
    }

    fn next_step(&self) -> Step {
        let unsynced_bytes = self.broker.engine().unsynced_bytes();
        let is_full = unsynced_bytes >= MAX_BYTES || self.unsynced_jobs >= MAX_JOBS;
        if !self.syncs.is_empty() {
            if is_full && self.syncs.len() < MAX_SYNCS {
                return Step::BeginSync;
            }
            let none = never();
            let jobs = if is_full { &none } else { &self.mailbox.jobs };
            return select_biased! {
                recv(self.disk.done) -> _ => Step::FinishSync,
                recv(jobs) -> job => job.map_or(Step::End, Step::Run),
            };
        }
        if is_full {
            return Step::BeginSync;
        }
        if let Ok(job) = self.mailbox.jobs.try_recv() {
            return Step::Run(job);
        }
        let timeout = if self.unsynced_jobs == 0 {
            self.until_alarm()
        } else if self.unsynced_jobs < self.expected_jobs
            && !self.broker.replies.is_empty()
            && !self.is_enough()
        {
            self.deadline.saturating_duration_since(Instant::now())
        } else {
            return Step::BeginSync;
        };
        match self.mailbox.jobs.recv_timeout(timeout) {
            Ok(job) => Step::Run(job),
            Err(RecvTimeoutError::Timeout) => Step::BeginSync,
            Err(RecvTimeoutError::Disconnected) => Step::End,
        }
    }

    /// The time until a group's next timer, such as a session timeout.
    fn until_alarm(&self) -> Duration {
        let left_ms = |alarm_ms: u64| alarm_ms.saturating_sub(system::now().elapsed_ms);
        let alarm_ms = self.broker.coordinator.groups().alarm_ms();
        alarm_ms.map_or(Duration::MAX, |at_ms| Duration::from_millis(left_ms(at_ms)))
    }

    fn run_job(&mut self, job: Job) {
        if self.unsynced_jobs == 0 {
            self.broker.set_time(system::now());
        }
        self.unsynced_jobs += 1;
        job(&mut self.broker);
    }

    fn begin_sync(&mut self) -> Result<(), Box<dyn Error>> {
        if self.unsynced_jobs == 0 {
            self.broker.set_time(system::now());
        }
        self.broker.check()?;
        let is_large = self.broker.engine().unsynced_bytes() >= LARGE_BYTES;
        let flush = self.broker.local_engine().begin_sync()?;
        self.unsynced_jobs = 0;
        let (image, replies) =
            (Arc::clone(&self.broker.image), mem::take(&mut self.broker.replies));
        self.syncs.push_back(Sync { image, replies, began: Instant::now() });
        match flush {
            // If the disk thread has ended, `done` reports that.
            Some(flush) if is_large || self.syncs.len() > 1 => _ = self.disk.flushes.send(flush),
            _ => send(self.finish_sync()?),
        }
        Ok(())
    }

    /// Sorts and rewrites segments, preferably while the disk is busy with an fsync.
    fn maintain_segments(&mut self) -> Result<(), JournalFailure> {
        let engine = self.broker.local_engine();
        engine.work()?;
        engine.remarks().iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(())
    }

    /// Finishes the oldest fsync, publishes its image and wakes the fetches that waited for it.
    /// Returns the replies that may now be sent.
    ///
    /// Most clients send their next request a moment later. On a slow disk the next fsync waits for
    /// as many jobs again, for at most half of this one's duration, so that fewer fsyncs do the same
    /// work. A single client never waits.
    fn finish_sync(&mut self) -> Result<Vec<Reply>, JournalFailure> {
        let Some(Sync { image, replies, began }) = self.syncs.pop_front() else {
            unreachable!("an fsync is in progress")
        };
        let Broker { journal: Journal::Local(engine), delayed_fetches, now, .. } = &mut self.broker
        else {
            unreachable!("it is standalone")
        };
        let grown = engine.finish_sync(*now)?;
        self.mailbox.publish(&image, None);
        delayed_fetches.get_mut().wake(grown);
        let took = began.elapsed();
        if let Some(next) = self.syncs.front_mut() {
            next.began = Instant::now();
        }
        let waiting = self.unsynced_jobs + self.mailbox.jobs.len();
        if !replies.is_empty() {
            self.metrics.synced(took, replies.len());
        }
        self.metrics.queued(waiting);
        self.expected_jobs = if took < FAST_SYNC { 0 } else { replies.len() + waiting };
        self.deadline = Instant::now() + took / 2;
        Ok(replies)
    }
}
