//! Brokers, their log directories, and open transactions.

use futures_util::future::join_all;
use kafka_protocol::messages::{
    DescribeLogDirsRequest, DescribeTransactionsRequest, ListTransactionsRequest,
};
use serde::Serialize;

use super::connection::Endpoint;
use super::error::{ClientError, Result, Subject, check};
use super::{Client, Results, TopicPartition, wire_string};

/// A cluster, as one of its brokers describes it.
#[derive(Clone, Debug, Serialize)]
pub struct Cluster {
    /// The cluster id.
    pub id: String,
    /// The live brokers, by ascending id.
    pub brokers: Vec<BrokerInfo>,
}

/// A live broker.
#[derive(Clone, Debug, Serialize)]
pub struct BrokerInfo {
    /// The node id.
    pub id: i32,
    /// The advertised `HOST:PORT`.
    pub address: String,
    /// The rack, if the broker has one.
    pub rack: Option<String>,
}

impl BrokerInfo {
    /// Returns the broker's endpoint.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint { id: Some(self.id), address: self.address.clone() }
    }
}

/// A directory in which a broker stores records.
#[derive(Clone, Debug, Serialize)]
pub struct LogDir {
    /// The directory's path.
    pub(crate) path: String,
    /// The size of its file system, in bytes.
    pub(crate) total_bytes: i64,
    /// The free space there, in bytes.
    pub free_bytes: i64,
}

/// A transaction that has been neither committed nor aborted.
#[derive(Clone, Debug, Serialize)]
pub struct OpenTransaction {
    /// The producer's `transactional.id`.
    pub(crate) transactional_id: String,
    /// The producer id.
    pub producer_id: i64,
    /// When the transaction began, in Unix milliseconds.
    pub start_time_ms: i64,
    /// The producer's `transaction.timeout.ms`.
    pub(crate) timeout_ms: i32,
    /// The first of the partitions that the transaction includes.
    pub(crate) partitions: Vec<TopicPartition>,
}

/// The open transactions of one broker, or of several.
#[derive(Clone, Debug, Default)]
pub struct OpenTransactions {
    /// The number of open transactions, including those that `oldest` omits.
    pub count: usize,
    /// The oldest transactions, by ascending start time.
    pub oldest: Vec<OpenTransaction>,
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Returns the cluster's id and its live brokers.
    pub async fn describe_cluster(&self) -> Result<Cluster> {
        Ok(self.metadata(Some(&[])).await?.cluster)
    }

    /// Runs an idempotent operation at every live broker, and returns the results by node id. A
    /// broker that leaves the cluster meanwhile hands its work to the others, so all are asked
    /// again.
    pub(super) async fn at_each_broker<V, F: Future<Output = Result<V>>>(
        &self,
        request: impl Fn(Endpoint) -> F,
    ) -> Result<Results<i32, V>> {
        let mut backoff = self.backoff();
        loop {
            let brokers = self.describe_cluster().await?.brokers;
            let requests: Vec<_> =
                brokers.iter().map(|broker| request(broker.endpoint())).collect();
            let results = join_all(requests).await;
            let is_transient =
                |result: &Result<V>| result.as_ref().is_err_and(ClientError::is_retriable);
            if !results.iter().any(is_transient) || !backoff.has_time_left() {
                return Ok(brokers.iter().map(|broker| broker.id).zip(results).collect());
            }
            backoff.wait().await;
        }
    }

    /// Returns a broker's log directories whose size is known (KIP-827). A broker without a local
    /// disk has none. This is not retried, so it also tells whether the broker responds.
    pub async fn describe_log_dirs(&self, broker: &BrokerInfo) -> Result<Vec<LogDir>> {
        let request = DescribeLogDirsRequest::default().with_topics(Some(Vec::new()));
        let response = self.send_to(&broker.endpoint(), &request).await?;
        check(response.error_code, None, || Subject::new("log directories"))?;
        let dirs = response.results.iter().filter(|dir| dir.total_bytes > 0).map(|dir| LogDir {
            path: dir.log_dir.to_string(),
            total_bytes: dir.total_bytes,
            free_bytes: dir.usable_bytes,
        });
        Ok(dirs.collect())
    }

    /// Returns the number of open transactions that each broker coordinates (KIP-664), and the
    /// oldest `max_transactions` of them, each with its first `max_partitions` partitions.
    pub async fn list_open_transactions(
        &self,
        max_transactions: usize,
        max_partitions: usize,
    ) -> Result<Results<i32, OpenTransactions>> {
        self.at_each_broker(|broker| async move {
            let request =
                ListTransactionsRequest::default().with_state_filters(vec![wire_string("Ongoing")]);
            let listed = self.send_to(&broker, &request).await?;
            check(listed.error_code, None, || Subject::new("transactions"))?;
            let ids = listed.transaction_states.into_iter().map(|state| state.transactional_id);
            let request =
                DescribeTransactionsRequest::default().with_transactional_ids(ids.collect());
            let mut states = self.send_to(&broker, &request).await?.transaction_states;
            states.retain(|state| state.error_code == 0 && &*state.transaction_state == "Ongoing");
            states.sort_by_key(|state| state.transaction_start_time_ms);
            let oldest = states.iter().take(max_transactions).map(|state| OpenTransaction {
                transactional_id: state.transactional_id.to_string(),
                producer_id: *state.producer_id,
                start_time_ms: state.transaction_start_time_ms,
                timeout_ms: state.transaction_timeout_ms,
                partitions: state
                    .topics
                    .iter()
                    .flat_map(|topic| {
                        topic
                            .partitions
                            .iter()
                            .map(|index| TopicPartition::new(&topic.topic, *index))
                    })
                    .take(max_partitions)
                    .collect(),
            });
            Ok(OpenTransactions { count: states.len(), oldest: oldest.collect() })
        })
        .await
    }
}
