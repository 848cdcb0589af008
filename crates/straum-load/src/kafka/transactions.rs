//! Producers that run transactions back to back and time each from its first record to the
//! acknowledged commit.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest, ProduceResponse,
    ProducerId, TopicName, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;

use super::batch::{BatchTemplate, ProducerIdentity};
use super::connection::Connection;
use super::{ACKS_ALL, BenchmarkTarget, FinishedClients, REQUEST_TIMEOUT_MS, broker_metrics};
use crate::metrics::{Metric, latency_percentiles, to_f64};

/// The API versions in which the epoch is bumped for each transaction and partitions are added
/// implicitly (KIP-890).
const PRODUCE_VERSION: i16 = 12;
const END_TXN_VERSION: i16 = 5;

const FIND_COORDINATOR_VERSION: i16 = 2;
const INIT_PRODUCER_ID_VERSION: i16 = 4;

/// The `FindCoordinator` key type of a transactional ID.
const TRANSACTION_KEY_TYPE: i8 = 1;

/// The Java producer's default for `transaction.timeout.ms`.
const TRANSACTION_TIMEOUT_MS: i32 = 60_000;

/// The backoff before retrying a request. The Java producer waits longer: 20 ms.
const RETRY_BACKOFF: Duration = Duration::from_micros(200);

#[derive(Debug, Args)]
pub(crate) struct TransactCommand {
    #[command(flatten)]
    target: BenchmarkTarget,
    /// Size of each record's value.
    #[arg(
        long,
        value_name = "N",
        default_value = "100",
        value_parser = clap::value_parser!(u32).range(8..=900_000)
    )]
    record_bytes: u32,
    /// Records per transaction. They are sent to one partition in one batch.
    #[arg(
        long,
        value_name = "N",
        default_value = "10",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    records: u16,
    /// Number of producers, each with its own connection and transactional ID.
    #[arg(
        long,
        value_name = "N",
        default_value = "1",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    producers: u16,
    /// Duration of the run.
    #[arg(long, value_name = "S", default_value = "5")]
    seconds: u32,
}

struct TransactionalProducer {
    connection: Connection,
    topic: TopicName,
    partition: i32,
    transactional_id: TransactionalId,
    identity: ProducerIdentity,
    batch: BatchTemplate,
}

impl TransactCommand {
    pub(super) fn run(&self) -> Result<Vec<Metric>> {
        self.target.create_topic()?;
        let producers = (0..self.producers).map(|number| self.init_producer(number));
        let producers = producers.collect::<Result<Vec<_>>>()?;

        let duration = Duration::from_secs(self.seconds.into());
        let FinishedClients { results, elapsed, meter } = self
            .target
            .run_clients(producers, |producer: TransactionalProducer| producer.run(duration))?;

        let latencies = results.concat();
        let count = to_f64(latencies.len() as u64);
        let records = count * f64::from(self.records);
        let rates = [("records", records), ("transactions_per_s", count / elapsed.as_secs_f64())];
        let broker_metrics = broker_metrics(meter, records)?;
        Ok(rates.into_iter().chain(latency_percentiles(latencies)).chain(broker_metrics).collect())
    }

    fn init_producer(&self, number: u16) -> Result<TransactionalProducer> {
        let mut connection = self.target.connect()?;
        let transactional_id =
            TransactionalId(StrBytes::from_string(format!("straum-load-{number}")));

        // Kafka creates its transaction state topic on the first transaction coordinator lookup.
        let request = FindCoordinatorRequest::default()
            .with_key(transactional_id.0.clone())
            .with_key_type(TRANSACTION_KEY_TYPE);
        connection
            .retry_until(&request, FIND_COORDINATOR_VERSION, |response| response.error_code == 0)?;

        let request =
            InitProducerIdRequest::default().with_transactional_id(Some(transactional_id.clone()));
        let request = request.with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS);
        let response = connection
            .retry_until(&request, INIT_PRODUCER_ID_VERSION, |response| response.error_code == 0)?;
        ensure!(
            response.error_code == 0,
            "failed to initialize transactions: error code {}",
            response.error_code
        );

        Ok(TransactionalProducer {
            connection,
            topic: self.target.topic_name(),
            partition: i32::from(number) % self.target.partitions,
            transactional_id,
            identity: ProducerIdentity {
                id: response.producer_id.0,
                epoch: response.producer_epoch,
            },
            batch: BatchTemplate::transactional(self.record_bytes as usize, self.records.into()),
        })
    }
}

impl TransactionalProducer {
    fn run(mut self, duration: Duration) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        let started = Instant::now();
        while started.elapsed() < duration {
            let transaction_started = Instant::now();
            self.send_batch()?;
            self.commit()?;
            latencies.push(transaction_started.elapsed());
        }
        Ok(latencies)
    }

    /// Sends one batch, which implicitly begins a transaction.
    fn send_batch(&mut self) -> Result<()> {
        let records = self.batch.encode(self.identity, 0);
        let data = PartitionProduceData::default().with_index(self.partition);
        let topic = TopicProduceData::default().with_name(self.topic.clone());
        let topic = topic.with_partition_data(vec![data.with_records(Some(records))]);
        let request =
            ProduceRequest::default().with_transactional_id(Some(self.transactional_id.clone()));
        let request = request
            .with_acks(ACKS_ALL)
            .with_timeout_ms(REQUEST_TIMEOUT_MS)
            .with_topic_data(vec![topic]);

        // Kafka may still be completing the previous transaction, in which case the request must be
        // retried.
        let is_accepted = |response: &ProduceResponse| {
            response.responses[0].partition_responses[0].error_code == 0
        };
        let response = self.connection.retry_with_backoff(
            RETRY_BACKOFF,
            &request,
            PRODUCE_VERSION,
            is_accepted,
        )?;
        ensure!(is_accepted(&response), "the broker rejected a batch: {response:?}");
        Ok(())
    }

    /// Commits the transaction, and adopts the epoch that the broker returns for the next one.
    fn commit(&mut self) -> Result<()> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(ProducerId(self.identity.id))
            .with_producer_epoch(self.identity.epoch)
            .with_committed(true);
        let response = self.connection.retry_with_backoff(
            RETRY_BACKOFF,
            &request,
            END_TXN_VERSION,
            |response| response.error_code == 0,
        )?;
        ensure!(
            response.error_code == 0,
            "failed to commit transaction: error code {}",
            response.error_code
        );
        self.identity =
            ProducerIdentity { id: response.producer_id.0, epoch: response.producer_epoch };
        Ok(())
    }
}
