//! Starts a thread for each client of a run.

use std::sync::atomic::Ordering;
use std::thread::{Scope, ScopedJoinHandle};

use fastrand::Rng;

use super::settings::KafkaRunSettings;
use crate::kafka::client::Client;
use crate::kafka::state::SharedRunState;
use crate::kafka::wire::requests::topics;
use crate::kafka::wire::requests::transactions::TransactionProtocol;
use crate::kafka::workloads::groups::{self, ConsumerGroup};
use crate::kafka::workloads::member::GroupMember;
use crate::kafka::workloads::producer::IdempotentProducer;
use crate::kafka::workloads::recreated_topic::{self, RecreatedTopicClient};
use crate::kafka::workloads::share::consumer::ShareConsumer;
use crate::kafka::workloads::share::group::ShareGroup;
use crate::kafka::workloads::transaction::TransactionalProducer;
use crate::kafka::workloads::{admin, consumer, transaction_writer, zombie};

pub(super) fn start_clients<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    groups: &'r [ConsumerGroup],
    can_fail_over: bool,
) -> Vec<ScopedJoinHandle<'s, ()>> {
    let mut seeds = Rng::with_seed(settings.seed);
    let mut clients = Vec::new();
    let members = groups::members_per_group(settings.clients, settings.groups);

    for index in 0..settings.clients {
        clients.push(start_producer(scope, settings, run, index, seeds.u64(..)));
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || consumer::consume(run, false, seed)));
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || {
            if run.topics.is_transactional {
                consumer::consume(run, true, seed);
            } else {
                consumer::consume_compacted(run, seed);
            }
        }));
        for group in groups.iter().filter(|_| index < members) {
            let transactional_producer = settings.transactions.then(|| {
                let id = format!("{}-copier-{index}", group.name);
                TransactionalProducer::new(run, id, transaction_protocol(index))
            });
            let member = GroupMember::new(run, group, transactional_producer, seeds.u64(..));
            clients.push(scope.spawn(move || member.run()));
        }
    }

    if Client::new(run).supports_apis(&[topics::DELETE_TOPICS]) {
        let seed = seeds.u64(..);
        clients.push(scope.spawn(move || recreated_topic::run_recreate_loop(run, seed)));
        for index in 0..settings.clients {
            let sends_during_deletion = index % 2 == 1;
            let client = RecreatedTopicClient::new(run, sends_during_deletion, seeds.u64(..));
            clients.push(scope.spawn(move || client.run()));
        }
    }

    if Client::new(run).supports_apis(&topics::REQUIRED_ADMIN_APIS) {
        for _ in 0..admin::CONCURRENT_TOPICS {
            let seed = seeds.u64(..);
            clients.push(scope.spawn(move || admin::run_rounds(run, seed)));
        }
    }

    let failover_interval = can_fail_over.then_some(settings.fault_interval_ns);
    let seed = seeds.u64(..);
    clients.push(scope.spawn(move || zombie::run_rounds(run, failover_interval, seed)));
    clients
}

pub(super) fn start_queue_clients<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    groups: &'r [ShareGroup],
) -> Vec<ScopedJoinHandle<'s, ()>> {
    let mut seeds = Rng::with_seed(settings.seed);
    let producer = |index| start_producer(scope, settings, run, index, seeds.u64(..));
    let mut clients: Vec<_> = (0..settings.clients).map(producer).collect();
    for group in groups {
        clients.push(scope.spawn(move || group.run_heartbeats(run)));
        for member in &group.members {
            let consumer = ShareConsumer::new(run, group, member, seeds.u64(..));
            clients.push(scope.spawn(move || consumer.run()));
        }
    }
    clients
}

fn start_producer<'s, 'r: 's>(
    scope: &'s Scope<'s, 'r>,
    settings: &KafkaRunSettings,
    run: &'r SharedRunState,
    index: usize,
    seed: u64,
) -> ScopedJoinHandle<'s, ()> {
    #[expect(clippy::cast_precision_loss, reason = "the client count is small")]
    let rate = settings.rate / settings.clients as f64;
    if !settings.transactions {
        let producer = IdempotentProducer::new(run, rate, seed);
        return scope.spawn(move || producer.run());
    }
    let id = format!("{}-writer-{index}", run.topics.names[0]);
    run.active_producers.fetch_add(1, Ordering::SeqCst);
    scope.spawn(move || {
        transaction_writer::run_transactions(run, &id, transaction_protocol(index), rate, seed);
        run.active_producers.fetch_sub(1, Ordering::SeqCst);
    })
}

/// Returns the protocol of the client with this index. Two in three use version 2.
fn transaction_protocol(index: usize) -> TransactionProtocol {
    if index % 3 == 2 { TransactionProtocol::V1 } else { TransactionProtocol::V2 }
}
