//! The queue of the broker's thread. It shares that thread fairly among connections, and reports
//! jobs that hold it for too long.
//!
//! The order is that of start-time fair queuing (Goyal, Vin and Cheng, 1996): the jobs of one
//! connection stay in order, and the connection that has had the least time goes first.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::Receiver;
use foldhash::HashMap;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::audit::MissingPermissions;
use crate::broker::Broker;
use crate::limits::memory::Reservation;
use crate::metadata::clients::Client;
use crate::metrics::{Metrics, api_name};

/// The time after which work that can be divided ends its job, and queues another.
pub const TIME_SLICE: Duration = Duration::from_millis(1);

/// A job that takes longer than this is logged.
const MAX_JOB_TIME: Duration = Duration::from_millis(10);

tokio::task_local! {
    /// The request on whose behalf the current task queues jobs.
    pub static CURRENT_REQUEST: Arc<RequestScope>;
}

/// A request in progress. Work that can outlive its connection holds this, so that the request's
/// memory stays reserved.
#[derive(Debug)]
pub struct RequestScope {
    /// The API key.
    pub api_key: i16,
    /// The sender.
    pub client: Arc<Client>,
    /// The time that the broker's thread has given to the connection.
    pub clock: Arc<ConnectionClock>,
    /// The earliest time at which the request can have arrived, unless the process was paused.
    pub waiting_since: Instant,
    /// Whether the request was rejected because its client may have given up on it.
    pub is_late: AtomicBool,
    /// The memory for everything that the request reads, builds or writes.
    pub memory: Reservation,
    /// Whether the request or its response is large enough to delay the other connections of its
    /// thread.
    pub is_large: AtomicBool,
    /// The permissions that the request was found to lack.
    pub missing_permissions: MissingPermissions,
}

impl RequestScope {
    /// Returns the request of the current task, if it has one.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT_REQUEST.try_with(Arc::clone).ok()
    }

    /// Sets [`is_late`](Self::is_late) if `condition` holds, and returns `condition`.
    pub fn reject_as_late_if(&self, condition: bool) -> bool {
        self.is_late.fetch_or(condition, Ordering::Relaxed);
        condition
    }
}

/// The virtual time, in nanoseconds, at which a connection's last job finished. Only the broker's
/// thread uses it.
#[derive(Debug, Default)]
pub struct ConnectionClock(AtomicU64);

/// Work for the broker's thread.
pub(super) struct Job {
    work: Box<dyn FnOnce(&mut Broker) + Send>,
    request: Option<Arc<RequestScope>>,
    /// The closure's type, which names the function that queued the job.
    source: &'static str,
}

impl Job {
    /// Creates a job of the current task's request.
    pub(super) fn new<F: FnOnce(&mut Broker) + Send + 'static>(work: F) -> Self {
        let source = std::any::type_name::<F>();
        Self { work: Box::new(work), request: RequestScope::current(), source }
    }
}

/// Identifies a request's connection for as long as the request exists.
fn connection_id(request: &RequestScope) -> usize {
    Arc::as_ptr(&request.clock).addr()
}

/// The jobs that wait for the broker's thread. Times are virtual, in nanoseconds.
pub(super) struct JobQueue {
    /// The jobs that are not queued yet. An idle event loop waits for this channel.
    pub(super) arrivals: Receiver<Job>,
    /// The first job of each connection, and all background jobs, by start time and ticket.
    ready: BTreeMap<(u64, u64), Job>,
    /// The further jobs of each connection that has a ready one, with their tickets.
    backlogs: HashMap<usize, VecDeque<(u64, Job)>>,
    /// The only job, which needs no rank.
    sole: Option<Job>,
    queued: usize,
    last_ticket: u64,
    now: u64,
    latest_finish: u64,
    pub(super) timer: JobTimer,
}

impl JobQueue {
    pub(super) fn new(arrivals: Receiver<Job>, metrics: Metrics) -> Self {
        Self {
            arrivals,
            ready: BTreeMap::new(),
            backlogs: HashMap::default(),
            sole: None,
            queued: 0,
            last_ticket: 0,
            now: 0,
            latest_finish: 0,
            timer: JobTimer { metrics, sample: None },
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queued + self.arrivals.len()
    }

    /// Queues the arrivals, and returns whether there is a job to run.
    pub(super) fn poll(&mut self) -> bool {
        while let Ok(job) = self.arrivals.try_recv() {
            self.push(job);
        }
        self.queued > 0
    }

    pub(super) fn push(&mut self, job: Job) {
        self.queued += 1;
        if self.queued == 1 {
            // Time that nobody else wanted is not held against anyone.
            self.now = self.now.max(self.latest_finish);
            self.sole = Some(job);
            return;
        }
        for job in [self.sole.take(), Some(job)].into_iter().flatten() {
            self.rank(job);
        }
    }

    fn rank(&mut self, job: Job) {
        self.last_ticket += 1;
        let mut starts_at = self.now;
        if let Some(request) = &job.request {
            starts_at = starts_at.max(request.clock.0.load(Ordering::Relaxed));
            match self.backlogs.entry(connection_id(request)) {
                Entry::Occupied(backlog) => {
                    return backlog.into_mut().push_back((self.last_ticket, job));
                }
                Entry::Vacant(backlog) => _ = backlog.insert(VecDeque::new()),
            }
        }
        self.ready.insert((starts_at, self.last_ticket), job);
    }

    /// Runs the job whose turn it is, if there is any. Returns its duration if it belongs to a
    /// request. Otherwise returns the CPU time by which it has delayed earlier completions.
    pub(super) fn run_next(&mut self, broker: &mut Broker) -> Duration {
        let next = self.sole.take().map(|job| ((self.now, 0), job));
        let Some(((starts_at, _), job)) = next.or_else(|| self.ready.pop_first()) else {
            return Duration::ZERO;
        };
        self.queued -= 1;
        let delays_others = job.request.is_none() && !broker.completions.is_empty();
        let (cpu_before, started_at) = (delays_others.then(thread_cpu_time), self.timer.start());
        (job.work)(broker);
        let elapsed = started_at.elapsed();
        let elapsed_ns = u64::try_from(elapsed.as_nanos()).unwrap_or(0);
        // Time must pass even if every job comes from a new connection, which starts at `now`.
        self.now = starts_at.max(self.now + elapsed_ns / (self.ready.len() as u64 + 2));
        let Some(request) = job.request else {
            self.timer.stop(started_at, queuing_function(job.source));
            return cpu_before.map_or(Duration::ZERO, |it| thread_cpu_time().saturating_sub(it));
        };
        if let Some(cpu_ms) = self.timer.record(elapsed) {
            let (principal, host) = (&*request.client.principal, &request.client.host[1..]);
            let request = api_name(request.api_key);
            tracing::warn!(%request, principal, host, cpu_ms, "job held the broker's thread");
        }
        let finished_at = starts_at + elapsed_ns;
        request.clock.0.store(finished_at, Ordering::Relaxed);
        self.latest_finish = self.latest_finish.max(finished_at);
        if !self.backlogs.is_empty()
            && let Entry::Occupied(mut backlog) = self.backlogs.entry(connection_id(&request))
        {
            match backlog.get_mut().pop_front() {
                Some((ticket, next)) => _ = self.ready.insert((finished_at, ticket), next),
                None => _ = backlog.remove(),
            }
        }
        elapsed
    }
}

/// Returns the innermost function in the type name of a closure that wraps other closures.
fn queuing_function(source: &'static str) -> impl Display {
    fmt::from_fn(move |f| {
        let before_closure = source.split("::{{closure}}").next().unwrap_or(source);
        f.write_str(before_closure.rsplit([' ', '<']).next().unwrap_or(source))
    })
}

/// Measures the work on the broker's thread in CPU time, so that a job is not blamed for the time
/// that other processes take.
pub(super) struct JobTimer {
    metrics: Metrics,
    /// The thread's CPU time at a recent instant. Reading it for every job would be too slow.
    sample: Option<(Instant, Duration)>,
}

impl JobTimer {
    pub(super) fn start(&mut self) -> Instant {
        let now = Instant::now();
        if self.sample.is_none_or(|(sampled_at, _)| now >= sampled_at + TIME_SLICE) {
            self.sample = Some((now, thread_cpu_time()));
        }
        now
    }

    /// Ends the measurement of work that belongs to no request.
    pub(super) fn stop(&self, started_at: Instant, task: impl Display) {
        if let Some(cpu_ms) = self.record(started_at.elapsed()) {
            tracing::warn!(%task, cpu_ms, "job held the broker's thread");
        }
    }

    /// Records a job's duration. Returns its CPU time in milliseconds if that exceeds the limit.
    fn record(&self, elapsed: Duration) -> Option<u128> {
        let (_, sampled) = self.sample.filter(|_| elapsed > TIME_SLICE)?;
        let cpu_time = elapsed.min(thread_cpu_time().saturating_sub(sampled));
        self.metrics.record_job(cpu_time);
        (cpu_time > MAX_JOB_TIME).then_some(cpu_time.as_millis())
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use straum_engine::Now;

    use super::*;
    use crate::limits::memory::MemoryBudget;
    use crate::metadata::clients::ANONYMOUS;
    use crate::metadata::nodes::Node;
    use crate::metadata::security_protocol::SecurityProtocol;

    fn connection() -> Arc<RequestScope> {
        let client = Arc::new(Client {
            principal: ANONYMOUS,
            host: "/::1".into(),
            is_confidential: true,
            listener: 0,
            protocol: SecurityProtocol::default(),
            broker: Node::standalone(String::new(), 0),
        });
        let memory = MemoryBudget::new(1, crate::limits::memory::PinnedMemory::default())
            .open_account(String::new(), 1)
            .empty_reservation();
        Arc::new(RequestScope {
            missing_permissions: MissingPermissions::default(),
            api_key: 0,
            client,
            clock: Arc::default(),
            waiting_since: Instant::now(),
            memory,
            is_large: false.into(),
            is_late: false.into(),
        })
    }

    #[tokio::test(start_paused = true)]
    async fn connection_with_cheap_jobs_overtakes_one_with_expensive_jobs() {
        let mut queue = JobQueue::new(crossbeam_channel::never(), Metrics::default());
        let (ran, order) = mpsc::channel();
        for (names, cost_ms) in [("ABC", 5), ("wxyz", 2)] {
            let request = connection();
            for name in names.chars() {
                let ran = ran.clone();
                let work = move |_: &mut Broker| {
                    tokio::time::advance(Duration::from_millis(cost_ms)).now_or_never();
                    ran.send(name).unwrap();
                };
                queue.push(CURRENT_REQUEST.sync_scope(Arc::clone(&request), || Job::new(work)));
            }
        }
        let mut broker = Broker::in_memory(Now::default());
        while queue.poll() {
            queue.run_next(&mut broker);
        }
        assert_eq!(order.try_iter().collect::<String>(), "AwxyBzC");
        assert!(queue.backlogs.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn stream_of_new_connections_does_not_starve_an_old_one() {
        let mut queue = JobQueue::new(crossbeam_channel::never(), Metrics::default());
        let (ran, old_jobs) = mpsc::channel();
        let job = |request, ran: Option<mpsc::Sender<()>>| {
            let work = move |_: &mut Broker| {
                tokio::time::advance(Duration::from_millis(1)).now_or_never();
                ran.inspect(|ran| ran.send(()).unwrap());
            };
            CURRENT_REQUEST.sync_scope(request, || Job::new(work))
        };
        let (old, mut broker) = (connection(), Broker::in_memory(Now::default()));
        queue.push(job(Arc::clone(&old), Some(ran.clone())));
        queue.push(job(old, Some(ran)));
        for _ in 0..20 {
            queue.push(job(connection(), None));
            queue.run_next(&mut broker);
        }
        assert_eq!(old_jobs.try_iter().count(), 2);
    }
}
