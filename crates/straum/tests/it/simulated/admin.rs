//! Admin clients that change the same topics concurrently, through any broker. `straum-check` then
//! searches their history for a linearization of each topic.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use straum_check::checker;
use straum_check::history::{
    Action, AdminRequest, History, INVALID_PARTITIONS, METADATA_LAG, Operation, OperationError,
    Outcome, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use tokio::time::{sleep, timeout};

use super::BrokersByPort;
use crate::common::{
    Client, ConfigResource, alter_config_request, create_partitions_request, create_topic_request,
    delete_topic_request, describe_configs_request, metadata_request, topic_config_overrides,
};

/// The number of requests per client.
const REQUESTS_PER_CLIENT: usize = 8;

/// Topic configs that accept any large number.
const CONFIGS: [&str; 3] = ["retention.ms", "segment.ms", "flush.ms"];

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct OperationLog {
    operations: Vec<Operation>,
    clock_ns: u64,
}

impl OperationLog {
    /// Advances the logical clock. A tick exceeds the staleness that the checker tolerates for
    /// reads, so reads must be linearizable too.
    fn tick(&mut self) -> u64 {
        self.clock_ns += 2 * METADATA_LAG;
        self.clock_ns
    }
}

/// The admin clients of one run.
#[derive(Clone)]
pub(super) struct AdminClients {
    network: BrokersByPort,
    log: Arc<Mutex<OperationLog>>,
}

impl AdminClients {
    pub(super) fn new(network: BrokersByPort) -> Self {
        Self { network, log: Arc::default() }
    }

    /// Sends random requests. Stops at the first indefinite outcome, since each one doubles the
    /// search space.
    pub(super) async fn send_random_requests(self, topic: String, mut rng: Rng) {
        for step in 0..REQUESTS_PER_CLIENT {
            let request = match if step == 0 { 0 } else { rng.u8(..16) } {
                0..2 => AdminRequest::CreateTopic { partitions: rng.i32(1..=2) },
                2 => AdminRequest::DeleteTopic,
                3..6 => AdminRequest::CreatePartitions { count: rng.i32(2..=8) },
                6..12 => AdminRequest::SetConfig {
                    name: rng.choice(CONFIGS).unwrap().into(),
                    value: rng.u32(1_000_000..).to_string(),
                },
                12..14 => AdminRequest::Metadata { partitions: 0 },
                _ => AdminRequest::DescribeConfigs { configs: [].into() },
            };
            if !self.send_and_record(&topic, request, &mut rng).await {
                return;
            }
            sleep(Duration::from_millis(rng.u64(..300))).await;
        }
    }

    /// Reads the topic's state after the race.
    pub(super) async fn read_final_state(self, topic: String, mut rng: Rng) {
        let configs = AdminRequest::DescribeConfigs { configs: [].into() };
        for request in [AdminRequest::Metadata { partitions: 0 }, configs] {
            assert!(
                self.send_and_record(&topic, request, &mut rng).await,
                "{topic} cannot be read"
            );
        }
    }

    /// Sends a request to a random broker and records it. Returns whether its outcome is definite.
    async fn send_and_record(&self, topic: &str, mut request: AdminRequest, rng: &mut Rng) -> bool {
        let (port, mut client) = {
            let network = self.network.lock().unwrap();
            let (port, server) = rng.choice(network.iter()).unwrap();
            (*port, Client::new(server))
        };
        let invoked_ns = self.log.lock().unwrap().tick();
        let code = timeout(TIMEOUT, send_admin_request(&mut client, topic, &mut request))
            .await
            .ok()
            .flatten();
        let error = OperationError { code: code.unwrap_or(0).into(), text: String::new() };
        let outcome = match code {
            Some(0) => Outcome::Ok,
            Some(UNKNOWN_TOPIC_OR_PARTITION | TOPIC_ALREADY_EXISTS | INVALID_PARTITIONS) => {
                Outcome::Fail(error)
            }
            _ => Outcome::Info(error),
        };
        let is_definite = !matches!(outcome, Outcome::Info(_));
        let mut log = self.log.lock().unwrap();
        let process = log.operations.len().try_into().unwrap();
        let action = Action::Admin { topic: topic.into(), request };
        let invoked = Operation::new(process, port.into(), invoked_ns, action);
        let operation = Operation { completed_ns: log.tick(), outcome, ..invoked };
        log.operations.push(operation);
        is_definite
    }

    pub(super) fn assert_linearizable(&self) {
        let mut operations = self.log.lock().unwrap().operations.clone();
        operations.sort_by_key(|operation| operation.invoked_ns);
        let history = History { operations, finished: true, ..History::default() };
        for finding in checker::check(&history, None).findings {
            let anomaly = &finding.examples[0];
            let evidence: Vec<_> =
                anomaly.evidence.iter().map(|index| &history.operations[*index]).collect();
            assert_ne!(finding.name, "nonlinearizable-topic", "{}: {evidence:?}", anomaly.text);
        }
    }
}

/// Sends a request and returns the error code, or `None` if there is no response. Stores a read's
/// result in `request`.
async fn send_admin_request(
    client: &mut Client,
    topic: &str,
    request: &mut AdminRequest,
) -> Option<i16> {
    Some(match request {
        AdminRequest::CreateTopic { partitions } => {
            client.try_call(&create_topic_request(topic, *partitions), 4).await?.topics[0]
                .error_code
        }
        AdminRequest::CreatePartitions { count } => {
            client.try_call(&create_partitions_request(topic, *count), 3).await?.results[0]
                .error_code
        }
        AdminRequest::SetConfig { name, value } => {
            let request = alter_config_request(ConfigResource::Topic(topic), name, Some(value));
            client.try_call(&request, 1).await?.responses[0].error_code
        }
        AdminRequest::DeleteTopic => {
            client.try_call(&delete_topic_request(topic), 5).await?.responses[0].error_code
        }
        AdminRequest::Metadata { partitions } => {
            let described =
                client.try_call(&metadata_request(topic, false), 12).await?.topics.remove(0);
            *partitions = described.partitions.len().try_into().unwrap();
            described.error_code
        }
        AdminRequest::DescribeConfigs { configs } => {
            let described =
                client.try_call(&describe_configs_request(ConfigResource::Topic(topic)), 4).await?;
            *configs = topic_config_overrides(&described);
            described.results[0].error_code
        }
    })
}
