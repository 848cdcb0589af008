//! Admin clients that change the same topics concurrently, through any broker. `straum-check` then
//! searches their history for a linearization of each topic.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use straum_check::checker;
use straum_check::history::{
    Action, AdminRequest, Error, History, INVALID_PARTITIONS, METADATA_LAG, Operation, Outcome,
    TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use tokio::time::{sleep, timeout};

use super::Network;
use super::requests::{
    TOPIC, create_partitions, create_topic, delete_topic, describe_configs, metadata, set_config,
    topic_configs,
};
use crate::common::Client;

/// The number of requests of one client.
const REQUESTS: usize = 8;

/// Configs that take any large number.
const CONFIGS: [&str; 3] = ["retention.ms", "segment.ms", "flush.ms"];

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Recorded {
    operations: Vec<Operation>,
    clock_ns: u64,
}

impl Recorded {
    /// A logical clock. Its ticks exceed the lag that the checker allows reads, so they are held to
    /// linearizability too.
    fn tick(&mut self) -> u64 {
        self.clock_ns += 2 * METADATA_LAG;
        self.clock_ns
    }
}

/// The admin clients of one run.
#[derive(Clone)]
pub(super) struct Admins {
    network: Network,
    recorded: Arc<Mutex<Recorded>>,
}

impl Admins {
    pub(super) fn new(network: Network) -> Self {
        Self { network, recorded: Arc::default() }
    }

    /// Sends random requests. Stops at the first indefinite outcome, since each doubles the search.
    pub(super) async fn race(self, topic: String, mut random: Rng) {
        for step in 0..REQUESTS {
            let request = match if step == 0 { 0 } else { random.u8(..16) } {
                0..2 => AdminRequest::CreateTopic { partitions: random.i32(1..=2) },
                2 => AdminRequest::DeleteTopic,
                3..6 => AdminRequest::CreatePartitions { count: random.i32(2..=8) },
                6..12 => AdminRequest::SetConfig {
                    name: random.choice(CONFIGS).unwrap().into(),
                    value: random.u32(1_000_000..).to_string(),
                },
                12..14 => AdminRequest::Metadata { partitions: 0 },
                _ => AdminRequest::DescribeConfigs { configs: [].into() },
            };
            if !self.perform(&topic, request, &mut random).await {
                return;
            }
            sleep(Duration::from_millis(random.u64(..300))).await;
        }
    }

    /// Reads the state in which the race has left a topic.
    pub(super) async fn read(self, topic: String, mut random: Rng) {
        let configs = AdminRequest::DescribeConfigs { configs: [].into() };
        for request in [AdminRequest::Metadata { partitions: 0 }, configs] {
            assert!(self.perform(&topic, request, &mut random).await, "{topic} cannot be read");
        }
    }

    /// Sends a request to any broker, and records it. Returns whether its outcome is definite.
    async fn perform(&self, topic: &str, mut request: AdminRequest, random: &mut Rng) -> bool {
        let (port, mut client) = {
            let network = self.network.lock().unwrap();
            let (port, server) = random.choice(network.iter()).unwrap();
            (*port, Client::new(server))
        };
        let invoked_ns = self.recorded.lock().unwrap().tick();
        let code = timeout(TIMEOUT, send(&mut client, topic, &mut request)).await.ok().flatten();
        let error = Error { code: code.unwrap_or(0).into(), text: String::new() };
        let outcome = match code {
            Some(0) => Outcome::Ok,
            Some(UNKNOWN_TOPIC_OR_PARTITION | TOPIC_ALREADY_EXISTS | INVALID_PARTITIONS) => {
                Outcome::Fail(error)
            }
            _ => Outcome::Info(error),
        };
        let is_definite = !matches!(outcome, Outcome::Info(_));
        let mut recorded = self.recorded.lock().unwrap();
        let operation = Operation {
            process: recorded.operations.len().try_into().unwrap(),
            node: port.into(),
            group: None,
            generation: None,
            own_epoch: false,
            sequence: None,
            transaction: None,
            copy_of: None,
            committed: false,
            last: false,
            invoked_ns,
            completed_ns: recorded.tick(),
            outcome,
            action: Action::Admin { topic: topic.into(), request },
        };
        recorded.operations.push(operation);
        is_definite
    }

    pub(super) fn assert_linearizable(&self) {
        let mut operations = self.recorded.lock().unwrap().operations.clone();
        operations.sort_by_key(|operation| operation.invoked_ns);
        let history = History { operations, finished: true, ..History::default() };
        for finding in checker::check(&history, None).findings {
            let anomaly = &finding.examples[0];
            let evidence: Vec<_> =
                anomaly.evidence.iter().map(|it| &history.operations[*it]).collect();
            assert_ne!(finding.name, "nonlinearizable-topic", "{}: {evidence:?}", anomaly.text);
        }
    }
}

/// The error code of the response, if there is one. A read gets its result filled in.
async fn send(client: &mut Client, topic: &str, request: &mut AdminRequest) -> Option<i16> {
    Some(match request {
        AdminRequest::CreateTopic { partitions } => {
            client.try_ask(&create_topic(topic, *partitions), 4).await?.topics[0].error_code
        }
        AdminRequest::CreatePartitions { count } => {
            client.try_ask(&create_partitions(topic, *count), 3).await?.results[0].error_code
        }
        AdminRequest::SetConfig { name, value } => {
            let request = set_config((TOPIC, topic), name, value);
            client.try_ask(&request, 1).await?.responses[0].error_code
        }
        AdminRequest::DeleteTopic => {
            client.try_ask(&delete_topic(topic), 5).await?.responses[0].error_code
        }
        AdminRequest::Metadata { partitions } => {
            let described = client.try_ask(&metadata(topic, false), 12).await?.topics.remove(0);
            *partitions = described.partitions.len().try_into().unwrap();
            described.error_code
        }
        AdminRequest::DescribeConfigs { configs } => {
            let described = client.try_ask(&describe_configs(topic), 4).await?;
            *configs = topic_configs(&described);
            described.results[0].error_code
        }
    })
}
