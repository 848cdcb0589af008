//! Admin clients that create, grow, configure, describe and delete one topic at the same time, through any broker.
//!
//! Each round has a new topic, so that the linearizability search stays small, and a request that takes effect late cannot
//! disturb later rounds.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::client::{Client, PATIENCE, error};
use super::connection::RequestError;
use super::create_timeout_ms;
use super::requests::{self, ErrorCode, topics};
use super::run::{Caller, SharedRun};
use crate::history::{
    Action, AdminRequest, INVALID_PARTITIONS, METADATA_LAG, Outcome, TOPIC_ALREADY_EXISTS,
    UNKNOWN_TOPIC_OR_PARTITION,
};

/// The number of topics that are in use at a time.
pub(super) const TOPICS: usize = 4;

/// The number of clients that change one topic, and of the requests of each.
const CLIENTS: usize = 6;
const REQUESTS: usize = 8;

/// The longest time between two requests of a client, in milliseconds.
const THINK_MS: u64 = 250;

const MAX_PARTITIONS: i32 = 6;

/// The configs that are changed. Each takes any large number.
const CONFIGS: [&str; 3] = ["retention.ms", "segment.ms", "flush.ms"];

/// Apache Kafka's response to `DeleteTopics` if another request deletes the topic after its name was resolved.
const UNKNOWN_TOPIC_ID: ErrorCode = 100;

/// Runs rounds until the workload is over.
pub(super) fn work(run: &SharedRun, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    while !run.is_finishing() {
        run.sleep(Duration::from_secs(2).mul_f64(rng.f64()));
        let topic = &format!("{}-admin-{}", run.topics.prefix, run.next_value());
        // Changes race within one broker in other ways than between brokers.
        let broker = rng.bool().then(|| run.address());
        thread::scope(|scope| {
            for _ in 0..CLIENTS {
                let mut admin = Admin { broker, ..Admin::new(run, topic, rng.fork()) };
                scope.spawn(move || admin.race());
            }
        });
        run.sleep(Duration::from_nanos(METADATA_LAG));
        let mut admin = Admin::new(run, topic, rng.fork());
        while !run.is_finishing() && !admin.verify_and_delete() {
            run.sleep(Duration::from_secs(1));
        }
    }
}

struct Admin<'r> {
    run: &'r SharedRun,
    topic: &'r str,
    /// None if each request goes to the next broker.
    broker: Option<SocketAddr>,
    caller: Caller,
    rng: Rng,
}

impl<'r> Admin<'r> {
    fn new(run: &'r SharedRun, topic: &'r str, rng: Rng) -> Self {
        Self {
            run,
            topic,
            broker: None,
            caller: Caller { process: run.new_process(), ..Caller::default() },
            rng,
        }
    }

    /// Sends random requests. Stops at the first indefinite outcome, since each doubles the search.
    fn race(&mut self) {
        for step in 0..REQUESTS {
            let request = match if step == 0 { 0 } else { self.rng.u32(..16) } {
                0..2 => AdminRequest::CreateTopic { partitions: self.rng.i32(1..=2) },
                2 => AdminRequest::DeleteTopic,
                3..6 => self.create_partitions(),
                6..12 => self.set_config(),
                12 => AdminRequest::Metadata { partitions: 0 },
                _ => AdminRequest::DescribeConfigs { configs: [].into() },
            };
            if self.run.is_finishing() || !self.perform(request) {
                return;
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..THINK_MS)));
        }
    }

    /// Probes the state in which the race left the topic, and deletes it. False after an indefinite outcome.
    fn verify_and_delete(&mut self) -> bool {
        let requests = [
            AdminRequest::Metadata { partitions: 0 },
            // A read that shows this value is not stale, so it proves something even after a fault.
            self.set_config(),
            AdminRequest::DescribeConfigs { configs: [].into() },
            self.create_partitions(),
            AdminRequest::DeleteTopic,
        ];
        requests.into_iter().all(|request| self.perform(request))
    }

    fn create_partitions(&mut self) -> AdminRequest {
        AdminRequest::CreatePartitions { count: self.rng.i32(2..=MAX_PARTITIONS) }
    }

    /// A change to a value that is unique within the run.
    fn set_config(&mut self) -> AdminRequest {
        let name = CONFIGS[self.rng.usize(..CONFIGS.len())].into();
        AdminRequest::SetConfig { name, value: (1_000_000_000 + self.run.next_value()).to_string() }
    }

    /// Sends a request once, and records the operation. False if its outcome is indefinite.
    fn perform(&self, mut request: AdminRequest) -> bool {
        let action = |request| Action::Admin { topic: self.topic.into(), request };
        let index = self.run.invoke(self.caller, action(request.clone()));
        let outcome = match self.call(&mut request) {
            Ok(0) => Outcome::Ok,
            Ok(UNKNOWN_TOPIC_ID) => Outcome::Fail(error(UNKNOWN_TOPIC_OR_PARTITION)),
            Ok(code @ (UNKNOWN_TOPIC_OR_PARTITION | TOPIC_ALREADY_EXISTS | INVALID_PARTITIONS)) => {
                Outcome::Fail(error(code))
            }
            Ok(code) => Outcome::Info(error(code)),
            Err(error) => Outcome::Info(error.into()),
        };
        let is_definite = !matches!(outcome, Outcome::Info(_));
        self.run.complete(index, outcome, |operation| operation.action = action(request));
        is_definite
    }

    /// Sends a request to the next broker. A read gets its result filled in.
    fn call(&self, request: &mut AdminRequest) -> Result<ErrorCode, RequestError> {
        let (mut client, topic, timeout_ms) = (
            Client::at(self.run, self.broker.unwrap_or_else(|| self.run.address())),
            self.topic,
            create_timeout_ms(),
        );
        match request {
            AdminRequest::CreateTopic { partitions } => {
                let shape = (*partitions, self.run.replicas());
                let create = requests::create_topics(&[topic.into()], shape, &[], timeout_ms);
                Ok(client.call(&create, PATIENCE)?.first().map_or(-1, |(_, code)| *code))
            }
            AdminRequest::CreatePartitions { count } => {
                client.call(&topics::create_partitions(topic, *count, timeout_ms), PATIENCE)
            }
            AdminRequest::SetConfig { name, value } => {
                client.call(&topics::set_config(topic, name, value), PATIENCE)
            }
            AdminRequest::DeleteTopic => client.call(&topics::delete(topic, timeout_ms), PATIENCE),
            AdminRequest::Metadata { partitions } => {
                let found = client.call(&topics::find(topic), PATIENCE)?;
                *partitions = found.partitions;
                // A partition without a leader still counts.
                Ok(if found.partitions > 0 { 0 } else { found.code })
            }
            AdminRequest::DescribeConfigs { configs } => {
                let code;
                (code, *configs) = client.call(&topics::describe_configs(topic), PATIENCE)?;
                configs.retain(|name, _| CONFIGS.contains(&&**name));
                Ok(code)
            }
        }
    }
}
