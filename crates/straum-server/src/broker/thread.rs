//! The thread that owns the broker. It runs all jobs that wait, in order, syncs once, and only then sends their replies
//! (group commit). While the disk is busy with large syncs, the next one fills up. Never decodes or encodes, and never waits
//! for a client.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, never, select_biased, unbounded};
use straum::{Flush, JournalFailure, system};
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::broker::shared_thread::SharedLoop;
use crate::journal::shared::StoreEvent;
use crate::metadata::topics::TopicCodecs;
use crate::metrics::Metrics;

/// The largest number of jobs that share a sync, so that the first of them does not wait too long.
pub(super) const MAX_JOBS: usize = 4_096;

/// A sync of this size, in bytes, takes no more jobs: a larger one is hardly faster. With the job that fills it, it mostly fits into
/// a buffer of 2 MiB.
const MAX_BYTES: usize = 1792 * 1024;

/// From this size on, in bytes, a sync does not let the disk wait for more jobs.
const ENOUGH_BYTES: usize = 256 * 1024;

/// The largest number of syncs that have begun. With them the disk goes on while this thread sorts a segment, or waits for a processor.
const MAX_SYNCS: usize = 3;

/// A sync of this size, in bytes, runs on the disk's thread. For a smaller one, waking that thread takes longer than it saves.
const LARGE_BYTES: usize = 128 * 1024;

/// After a sync that took less than this, the next one waits for no job: clients take longer to come back than the disk takes.
const FAST_SYNC: Duration = Duration::from_millis(1);

/// Work for the broker's thread. It returns a reply that must wait for the next sync, if it has one.
pub(super) type Job = Box<dyn FnOnce(&mut Broker) -> Option<Reply> + Send>;

/// The outcome of a job, on its way to the task that waits for it.
pub(super) struct Reply {
    pub(super) send: Box<dyn FnOnce() + Send>,
    /// Whether it tells of consumer groups, and of nothing else.
    pub(super) is_of_groups: bool,
}

/// Gives jobs to the broker's thread, which runs them in order. The queue is bounded by the requests that connections have in
/// flight.
#[derive(Clone, Debug)]
pub struct BrokerHandle {
    jobs: Sender<Job>,
    /// The codecs of topics, for threads that compress.
    pub codecs: Arc<TopicCodecs>,
    /// Changes when users may have been removed.
    pub users_changed: watch::Receiver<()>,
    /// Whether rules (ACLs) count.
    pub acls_are_on: Arc<AtomicBool>,
}

/// Receives the end of the broker's thread: the error if a sync failed. The broker's files are closed by then.
pub type Ended = oneshot::Receiver<Result<(), String>>;

/// The broker has ended, or is about to: the outcome of a job will never be known.
#[derive(Clone, Copy, Debug)]
pub struct BrokerStopped;

impl From<RecvError> for BrokerStopped {
    fn from(_: RecvError) -> Self {
        Self
    }
}

/// Runs work that may wait for a disk, or take long, on a thread for such work.
///
/// # Errors
/// [`BrokerStopped`].
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BrokerStopped> {
    tokio::task::spawn_blocking(work).await.map_err(|_| BrokerStopped)
}

impl BrokerHandle {
    /// Starts the thread of a broker with a journal of its own, and one for the disk. They end when all handles are dropped, or
    /// when a sync fails.
    ///
    /// # Errors
    /// [`io::Error`], if the system has no more threads.
    pub fn start(broker: Broker, metrics: Metrics) -> io::Result<(Self, Ended)> {
        let (handle, jobs) = Self::new(&broker);
        let group_commit = GroupCommit {
            broker,
            jobs,
            disk: DiskThread::start()?,
            metrics,
            unsynced_jobs: 0,
            replies: Vec::new(),
            syncs: VecDeque::new(),
            expected_jobs: 0,
            deadline: Instant::now(),
        };
        Ok((handle, spawn(|| group_commit.run())?))
    }

    /// Starts the thread of a broker that shares its journal. `answered` has the answers of the store.
    ///
    /// # Errors
    /// [`io::Error`], if the system has no more threads.
    pub fn start_shared(
        broker: Broker,
        answered: Receiver<StoreEvent>,
    ) -> io::Result<(Self, Ended)> {
        let (handle, turns) = Self::without_thread(broker, answered);
        Ok((handle, spawn(|| turns.run())?))
    }

    /// The handle of a broker that shares its journal, and the work of its thread, for who has a clock of its own.
    pub fn without_thread(broker: Broker, answered: Receiver<StoreEvent>) -> (Self, SharedLoop) {
        let (handle, jobs) = Self::new(&broker);
        (handle, SharedLoop::new(broker, jobs, answered))
    }

    fn new(broker: &Broker) -> (Self, Receiver<Job>) {
        let (jobs, to_run) = unbounded();
        let codecs = Arc::clone(broker.topics.codecs());
        let users_changed = broker.users_changed.subscribe();
        let acls_are_on = broker.topics.acls().switch();
        (Self { jobs, codecs, users_changed, acls_are_on }, to_run)
    }

    /// Runs a job that only reads what is durable: the reply comes at once.
    pub fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Broker) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.send(|reply: oneshot::Sender<T>| {
            Box::new(move |broker| {
                reply.send(work(broker)).ok();
                None
            })
        })
    }

    /// Runs a job that changes something, or reads what may not be durable yet: the reply comes after the next sync.
    pub fn change<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Broker) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.change_kind(false, work)
    }

    /// Like [`change`](Self::change), for a job about nothing but consumer groups. In a shared journal it does not fail because another
    /// broker has changed topics.
    pub fn change_groups<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Broker) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.change_kind(true, work)
    }

    fn change_kind<T: Send + 'static>(
        &self,
        is_of_groups: bool,
        work: impl FnOnce(&mut Broker) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.send(|reply: oneshot::Sender<T>| {
            Box::new(move |broker| {
                let outcome = work(broker);
                Some(Reply { send: Box::new(move || _ = reply.send(outcome)), is_of_groups })
            })
        })
    }

    fn send<T: Send + 'static>(
        &self,
        job: impl FnOnce(oneshot::Sender<T>) -> Job,
    ) -> oneshot::Receiver<T> {
        let (reply, replied) = oneshot::channel();
        self.jobs.send(job(reply)).ok(); // If the thread has ended, the receiver gets an error.
        replied
    }
}

fn spawn(run: impl FnOnce() -> Result<(), String> + Send + 'static) -> io::Result<Ended> {
    let (end, ended) = oneshot::channel();
    thread::Builder::new().name("broker".into()).spawn(move || end.send(run()).ok())?;
    Ok(ended)
}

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

/// A sync that has begun.
struct Sync {
    replies: Vec<Reply>,
    /// The time when it got its turn.
    began: Instant,
}

/// The loop of a broker with a journal of its own. It runs jobs while the disk is busy with those before them.
struct GroupCommit {
    broker: Broker,
    jobs: Receiver<Job>,
    disk: DiskThread,
    metrics: Metrics,
    /// The number of jobs since the last sync began.
    unsynced_jobs: usize,
    /// Their replies, which the next sync releases.
    replies: Vec<Reply>,
    /// The syncs that have begun. The disk is busy with the first.
    syncs: VecDeque<Sync>,
    /// The number of jobs that are likely to share the next sync, which waits for them until the deadline.
    expected_jobs: usize,
    deadline: Instant,
}

impl GroupCommit {
    fn run(mut self) -> Result<(), String> {
        self.run_steps().map_err(|failed| failed.to_string())
    }

    fn run_steps(&mut self) -> Result<(), JournalFailure> {
        loop {
            match self.next_step() {
                Step::Run(job) => self.run_job(job),
                Step::FinishSync => {
                    let replies = self.finish_sync()?;
                    if self.syncs.is_empty() && self.is_enough() {
                        let begun = self.begin_sync();
                        send(replies); // The disk is busy meanwhile.
                        begun?;
                        self.work()?;
                    } else {
                        send(replies);
                    }
                }
                Step::BeginSync => {
                    self.begin_sync()?;
                    self.work()?;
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

    /// Whether the next sync is so large that it does not wait.
    fn is_enough(&self) -> bool {
        self.broker.journal.unsynced_bytes() >= ENOUGH_BYTES
    }

    fn next_step(&self) -> Step {
        let unsynced_bytes = self.broker.journal.unsynced_bytes();
        let is_full = unsynced_bytes >= MAX_BYTES || self.unsynced_jobs >= MAX_JOBS;
        if !self.syncs.is_empty() {
            if is_full && self.syncs.len() < MAX_SYNCS {
                return Step::BeginSync;
            }
            let none = never();
            let jobs = if is_full { &none } else { &self.jobs };
            return select_biased! {
                recv(self.disk.done) -> _ => Step::FinishSync,
                recv(jobs) -> job => job.map_or(Step::End, Step::Run),
            };
        }
        if is_full {
            return Step::BeginSync;
        }
        if let Ok(job) = self.jobs.try_recv() {
            return Step::Run(job);
        }
        let patience = if self.unsynced_jobs == 0 {
            self.until_alarm()
        } else if self.unsynced_jobs < self.expected_jobs
            && !self.replies.is_empty()
            && !self.is_enough()
        {
            self.deadline.saturating_duration_since(Instant::now())
        } else {
            return Step::BeginSync;
        };
        match self.jobs.recv_timeout(patience) {
            Ok(job) => Step::Run(job),
            Err(RecvTimeoutError::Timeout) => Step::BeginSync,
            Err(RecvTimeoutError::Disconnected) => Step::End,
        }
    }

    /// The time until a group has something to do, such as to remove a silent member.
    fn until_alarm(&self) -> Duration {
        let left_ms = |alarm_ms: u64| alarm_ms.saturating_sub(system::now().elapsed_ms);
        self.broker.groups.alarm_ms().map_or(Duration::MAX, |at| Duration::from_millis(left_ms(at)))
    }

    fn run_job(&mut self, job: Job) {
        if self.unsynced_jobs == 0 {
            self.broker.set_time(system::now());
        }
        self.unsynced_jobs += 1;
        self.replies.extend(job(&mut self.broker));
    }

    fn begin_sync(&mut self) -> Result<(), JournalFailure> {
        if self.unsynced_jobs == 0 {
            self.broker.set_time(system::now());
        }
        let is_large = self.broker.journal.unsynced_bytes() >= LARGE_BYTES;
        let flush = self.broker.begin_sync()?;
        self.unsynced_jobs = 0;
        let replies = mem::take(&mut self.replies);
        self.syncs.push_back(Sync { replies, began: Instant::now() });
        match flush {
            Some(flush) if is_large || self.syncs.len() > 1 => _ = self.disk.flushes.send(flush), // If it has ended, so has `done`.
            _ => send(self.finish_sync()?),
        }
        Ok(())
    }

    /// Does the upkeep of segments that is due since a sync, best while the disk is busy with that.
    fn work(&mut self) -> Result<(), JournalFailure> {
        self.broker.journal.work()?;
        for remark in self.broker.journal.remarks() {
            tracing::warn!("{remark}");
        }
        Ok(())
    }

    /// Returns the replies that may be sent now. Most clients then send their next request a moment later. On a slow disk the next
    /// sync waits for as many jobs as there were, though no longer than half of this sync took: so fewer syncs do the same work. A single
    /// client never waits.
    fn finish_sync(&mut self) -> Result<Vec<Reply>, JournalFailure> {
        self.broker.finish_sync()?;
        let Some(Sync { replies, began }) = self.syncs.pop_front() else { return Ok(Vec::new()) };
        let took = began.elapsed();
        if let Some(next) = self.syncs.front_mut() {
            next.began = Instant::now();
        }
        let waiting = self.unsynced_jobs + self.jobs.len();
        if !replies.is_empty() {
            self.metrics.synced(took, replies.len());
        }
        self.metrics.queued(waiting);
        self.expected_jobs = if took < FAST_SYNC { 0 } else { replies.len() + waiting };
        self.deadline = Instant::now() + took / 2;
        Ok(replies)
    }
}

fn send(replies: Vec<Reply>) {
    for reply in replies {
        (reply.send)();
    }
}
