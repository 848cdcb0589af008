//! Races, pauses and outages on the write path, each in every storage mode in which it can occur.
//! Clusters run on the simulation's clock, where brokers learn of each other's writes by polling, so
//! one that skips a read barrier is certain to be stale.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use kafka_protocol::error::ResponseError::{self, *};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, AlterUserScramCredentialsRequest, CreateAclsRequest,
    CreateTopicsRequest, DeleteAclsRequest, DeleteTopicsRequest, DescribeGroupsRequest,
    ProduceRequest, ProduceResponse, ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest,
    TransactionalId,
};
use kafka_protocol::protocol::{Decodable, Request};
use ring::pbkdf2;
use straum::api::server::Server;
use straum::broker::handle::BrokerHandle;
use straum::broker::{Broker, WriteError};
use straum::cleaner::retention::Retention;
use straum::groups::offsets::OffsetCommit;
use straum::metadata::acl_binding::{Operation, PatternType, Permission, ResourceType};
use straum::metadata::configs::Configs;
use straum::metadata::credentials::{self, Credential, Scram};
use straum::metadata::{registers, topics};
use straum::metrics::Metrics;
use straum_engine::{Append, Engine, WriteBatch, partition_log, system};
use tokio::runtime;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::common::{
    ANYONE, Client, batch, commit, fetch, frame, group, name, packed, produce, records_of, text,
    unpacked,
};
use crate::simulated::member::Protocol;
use crate::simulated::requests::{
    BROKER, TOPIC, commit_transaction, create_partitions, create_topic, delete_topic,
    describe_configs, init_producer, join_group, metadata, set_config, stage_offset, topic_configs,
};
use crate::simulated::zombie::{Zombie, stable_offset};
use crate::simulated::{ADMIN, GROUPS, World, options};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The brokers of one storage mode. They are indexed modulo their number.
#[derive(Clone)]
struct Brokers(Vec<Arc<Server>>);

impl Brokers {
    fn of(world: &World) -> Self {
        Self(world.network.lock().unwrap().values().cloned().collect())
    }

    fn standalone(engine: Engine) -> Self {
        let broker = Broker::standalone(engine, options(), system::now()).unwrap();
        let metrics = Metrics::default();
        let (handle, _) = BrokerHandle::start(broker, metrics.clone()).unwrap();
        Self(vec![Arc::new(Server::new(handle, metrics, 1_000))])
    }

    fn handle(&self, index: usize) -> &BrokerHandle {
        &self.0[index % self.0.len()].broker
    }

    fn client(&self, index: usize) -> Client {
        Client::of(&self.0[index % self.0.len()], ADMIN)
    }

    async fn ask<Q: Request>(&self, index: usize, request: Q, version: i16) -> Q::Response {
        self.client(index).ask(&request, version).await
    }

    async fn create(&self, index: usize, topic: &str, partitions: i32) -> Uuid {
        let created = self.ask(index, create_topic(topic, partitions), 7).await.topics.remove(0);
        assert_eq!(created.error_code, 0);
        created.topic_id
    }

    async fn delete(&self, index: usize, topic: &str) {
        assert_eq!(self.ask(index, delete_topic(topic), 5).await.responses[0].error_code, 0);
    }

    /// The index of the first broker with a property.
    async fn position(&self, has: fn(&Broker) -> bool) -> usize {
        let all = join_all(self.0.iter().map(|server| server.broker.read(has))).await;
        all.into_iter().position(Result::unwrap).unwrap()
    }

    /// The values in partition 0 of a topic, including all that were acknowledged at any broker.
    async fn values(&self, topic: &str) -> Vec<String> {
        self.handle(0).barrier().await.unwrap();
        let (error, _, records) = self.client(0).fetch(topic, 0).await;
        assert_eq!(error, 0);
        records_of(&records).into_iter().map(|(_, (_, _, value))| value.unwrap()).collect()
    }
}

fn open(directory: &Path) -> Engine {
    straum_engine::Options::default().create(true).segment_bytes(1 << 20).open(directory).unwrap().0
}

fn standalone<F: Future<Output = ()>>(engine: Engine, scenario: impl FnOnce(Brokers) -> F) {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { scenario(Brokers::standalone(engine)).await });
}

/// Runs a scenario in a simulated cluster.
fn run<F: Future<Output: Send> + Send + 'static>(
    world: &mut World,
    scenario: impl FnOnce(Brokers) -> F,
) -> F::Output {
    let scenario = scenario(Brokers::of(world));
    world.wait_for(scenario)
}

fn in_every_mode<F: Future<Output = ()> + Send + 'static>(scenario: fn(Brokers) -> F) {
    println!("in memory");
    standalone(Engine::in_memory(), scenario);
    println!("on disk");
    let directory = tempfile::tempdir().unwrap();
    standalone(open(directory.path()), scenario);
    for brokers in [1, 3] {
        println!("on object storage with {brokers} brokers");
        run(&mut World::settled(brokers), scenario);
    }
}

/// A simulated cluster in which every broker knows the topic `t`.
fn cluster_with_topic(brokers: usize) -> World {
    let mut world = World::settled(brokers);
    run(&mut world, |brokers| async move {
        brokers.create(0, "t", 4).await;
        for server in &brokers.0 {
            server.broker.barrier().await.unwrap();
        }
    });
    world
}

/// Sends a request on a new connection, without waiting for the response.
fn send<Q: Request<Response: Send> + Send + Sync + 'static>(
    world: &World,
    port: u16,
    request: Q,
    version: i16,
) -> JoinHandle<Option<Q::Response>> {
    let mut client = world.client(port);
    world.runtime.spawn(async move { client.try_ask(&request, version).await })
}

fn record(value: &str) -> Bytes {
    batch(ANYONE, &[(1, None, value)])
}

fn produce_value(topic: &str, value: &str) -> ProduceRequest {
    produce(topic, vec![(0, record(value))])
}

fn produce_error(response: &ProduceResponse) -> i16 {
    response.responses[0].partition_responses[0].error_code
}

/// Blocks the broker's thread, after the jobs that are queued now, until the sender is dropped.
fn block(broker: &BrokerHandle) -> mpsc::Sender<()> {
    let (release, released) = mpsc::channel();
    drop(broker.read_local(move |_| released.recv().ok()));
    release
}

#[test]
fn concurrent_changes_of_one_topic_all_hold() {
    in_every_mode(|brokers| async move {
        // First all at one broker, then each at another.
        for (round, stride) in [0, 0, 0, 1, 1, 1].into_iter().enumerate() {
            let topic = &format!("t{round}");
            brokers.create(0, topic, 1).await;
            let (grown, first, second) = tokio::join!(
                brokers.ask(round, create_partitions(topic, 4), 3),
                brokers.ask(round + stride, set_config((TOPIC, topic), "retention.ms", "7"), 1),
                brokers.ask(round + 2 * stride, set_config((TOPIC, topic), "flush.ms", "8"), 1),
            );
            assert_eq!(grown.results[0].error_code, 0);
            assert_eq!((first.responses[0].error_code, second.responses[0].error_code), (0, 0));
            let described = brokers.ask(round + 1, metadata(topic, false), 12).await;
            assert_eq!(described.topics[0].partitions.len(), 4);
            let configs = topic_configs(&brokers.ask(round + 2, describe_configs(topic), 4).await);
            let expected = [("retention.ms".into(), "7".into()), ("flush.ms".into(), "8".into())];
            assert_eq!(configs, BTreeMap::from(expected));
        }
    });
}

#[test]
fn deletion_racing_with_auto_creation_and_produce_leaves_one_topic_id_and_no_orphaned_log() {
    in_every_mode(|brokers| async move {
        let brokers = &brokers;
        let producer = |index| async move {
            let (mut client, mut ids) = (brokers.client(index), BTreeSet::new());
            let mut first_records = 0;
            for _ in 0..12 {
                ids.insert(client.ask(&metadata("t", true), 12).await.topics[0].topic_id);
                let produced = client.produce_to_known("t", record("v")).await;
                assert!([0, UnknownTopicOrPartition.code()].contains(&produced.error_code));
                first_records += usize::from(produced.base_offset == 0);
            }
            (ids, first_records)
        };
        let deletions = async {
            let mut deleted = Vec::new();
            for index in 0..12 {
                brokers.ask(index, metadata("t", true), 12).await;
                let topic = DeleteTopicState::default().with_name(Some(name("t")));
                let request = DeleteTopicsRequest::default().with_topics(vec![topic]);
                let result = brokers.ask(index, request, 6).await.responses.remove(0);
                assert_eq!(result.error_code, 0);
                deleted.push(result.topic_id);
            }
            deleted
        };
        let (observed, mut ids) = tokio::join!(join_all((0..3).map(producer)), deletions);
        let last = brokers.ask(0, metadata("t", true), 12).await.topics[0].topic_id;
        ids.push(last);
        assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "a topic was deleted twice");
        let mut seen = observed.iter().flat_map(|(seen, _)| seen);
        assert!(seen.all(|id| id.is_nil() || ids.contains(id)), "a topic was overwritten");
        assert!(
            observed.iter().map(|(_, first_records)| first_records).sum::<usize>() <= ids.len()
        );
        for server in &brokers.0 {
            let logs = server.broker.read(|it| it.engine().keys().map(String::from).collect());
            let logs: Vec<String> = logs.await.unwrap();
            assert!(logs.iter().all(|log| *log == partition_log(last.as_u128(), 0)), "{logs:?}");
        }
    });
}

#[test]
fn a_fetch_by_the_id_of_a_deleted_topic_never_reads_its_successor() {
    in_every_mode(|brokers| async move {
        let mut by_id = fetch("t", &[0], 0).with_min_bytes(1).with_max_wait_ms(20_000);
        by_id.topics[0].topic_id = brokers.create(0, "t", 1).await;
        let fetch_everywhere = || join_all((0..3).map(|it| brokers.ask(it, by_id.clone(), 13)));
        let (parked, ()) = tokio::join!(fetch_everywhere(), async {
            for server in &brokers.0 {
                while server.broker.read(|it| it.delayed_fetches().is_empty()).await.unwrap() {}
            }
            brokers.delete(0, "t").await;
            brokers.create(1, "t", 1).await;
            assert_eq!(produce_error(&brokers.ask(2, produce_value("t", "new"), 9).await), 0);
        });
        for fetched in parked.into_iter().chain(fetch_everywhere().await) {
            let partition = &fetched.responses[0].partitions[0];
            assert_eq!(partition.error_code, UnknownTopicId.code());
            assert!(partition.records.as_ref().is_none_or(Bytes::is_empty));
        }
    });
}

/// Queues an offset commit, a transactional one, a join and an expiry at a coordinator that a fault
/// has just hit, and ends the fault when others have taken over.
fn assert_former_coordinator_is_fenced(set_fault: fn(&mut World, u16, bool)) {
    let mut world = cluster_with_topic(3);
    let network = Arc::clone(&world.network);
    let owners = world.coordinators(1);
    let mut groups = GROUPS.iter().zip(&owners).filter(|(_, port)| **port == 3).map(|it| it.0);
    let [active, idle, joined] = [(); 3].map(|()| groups.next().unwrap().clone());
    let id = &GROUPS[owners.iter().position(|port| *port == 1).unwrap()];
    world.ask(3, commit(&idle, 5), 8).unwrap();
    world.pass(seconds(61)); // That offset may now expire.
    let zombie = world.wait_for(Zombie::join(Arc::clone(&network), active.clone()));
    world.ask(3, zombie.commit(7), 8).unwrap();
    let producer = world.ask(1, init_producer(id), 5).unwrap();
    world.read(3, |_| ());

    set_fault(&mut world, 3, true);
    let stage = stage_offset((id, &producer), &active, "t", 1_001)
        .with_member_id(zombie.joined.member_id.clone())
        .with_generation_id(zombie.joined.generation_id);
    let committed = send(&world, 3, zombie.commit(1_000), 8);
    let staged = send(&world, 3, stage, 5);
    let join = send(&world, 3, join_group(&joined), 3);
    drop(world.server(3).broker.coordinate(straum::broker::coordination::expire_offsets));
    world.eventually(|world| world.coordinators(1).iter().all(|port| [1, 2].contains(port)));
    assert_eq!(world.wait_for(zombie.replace()), 7);
    set_fault(&mut world, 3, false);
    world.pass(seconds(8));

    let errors = [
        world.wait_for(committed).unwrap().unwrap().topics[0].partitions[0].error_code,
        world.wait_for(staged).unwrap().unwrap().topics[0].partitions[0].error_code,
        world.wait_for(join).unwrap().unwrap().error_code,
    ];
    let retriable = [NotCoordinator.code(), CoordinatorNotAvailable.code()];
    assert!(errors.iter().all(|error| retriable.contains(error)), "{errors:?}");
    world.ask(1, commit_transaction((id, &producer)), 5).unwrap();
    assert_eq!(world.wait_for(stable_offset(Arc::clone(&network), active)), 7);
    assert_eq!(world.wait_for(stable_offset(network, idle)), 5);
    for port in 1..=3 {
        let request = DescribeGroupsRequest::default().with_groups(vec![group(&joined)]);
        assert!(world.ask(port, request, 5).unwrap().groups[0].members.is_empty());
    }
    let names = world.read(1, |it| {
        it.engine().registers("").map(|(name, ..)| name.to_owned()).collect::<Vec<_>>()
    });
    assert!(!names.iter().any(|it| it.split('/').any(|part| part == joined)), "{names:?}");
}

fn set_paused(world: &mut World, port: u16, is_paused: bool) {
    world.pause(port, if is_paused { seconds(3_600) } else { Duration::ZERO });
}

#[test]
fn nothing_in_the_queue_of_a_paused_coordinator_takes_effect() {
    assert_former_coordinator_is_fenced(set_paused);
}

/// These writes were validated and proposed in time, so only the coordinator epoch stops them.
#[test]
fn no_delayed_write_of_a_former_coordinator_takes_effect() {
    assert_former_coordinator_is_fenced(|world, port, is_on| world.forbid_writes(port, is_on));
}

#[test]
fn a_paused_broker_rejects_a_produce_of_a_user_who_was_deleted_twelve_seconds_ago() {
    let mut world = cluster_with_topic(3);
    let mut alice = run(&mut world, |brokers| async move {
        let (mut salted, iterations) = (vec![0; 32], 4_096.try_into().unwrap());
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, b"salt", b"secret", &mut salted);
        let user = ScramCredentialUpsertion::default()
            .with_name(text("alice"))
            .with_mechanism(Scram::Sha256.number())
            .with_iterations(4_096)
            .with_salt("salt".into())
            .with_salted_password(salted.into());
        let request = AlterUserScramCredentialsRequest::default().with_upsertions(vec![user]);
        assert_eq!(brokers.ask(2, request, 0).await.results[0].error_code, 0);
        let mut alice = Client::stranger(&brokers.0[2]);
        alice.ask(&SaslHandshakeRequest::default().with_mechanism(text("PLAIN")), 1).await;
        let token = SaslAuthenticateRequest::default().with_auth_bytes("\0alice\0secret".into());
        assert_eq!(alice.ask(&token, 1).await.error_code, 0);
        assert_eq!(alice.produce_to_known("t", record("before")).await.error_code, 0);
        alice
    });
    world.pause(3, seconds(14));
    run(&mut world, |brokers| async move {
        let user = ScramCredentialDeletion::default().with_name(text("alice"));
        let user = user.with_mechanism(Scram::Sha256.number());
        let request = AlterUserScramCredentialsRequest::default().with_deletions(vec![user]);
        assert_eq!(brokers.ask(0, request, 0).await.results[0].error_code, 0);
        sleep(seconds(12)).await;
        assert_eq!(alice.try_ask(&produce_value("t", "after"), 9).await, None);
        sleep(seconds(3)).await;
        assert_eq!(brokers.values("t").await, ["before"]);
    });
}

#[test]
fn every_broker_knows_a_topic_as_soon_as_its_creation_is_acknowledged() {
    in_every_mode(|brokers| async move {
        let other = brokers.position(|it| it.coordinated("txn").is_some()).await;
        let producer = brokers.ask(other, init_producer("txn"), 5).await;

        brokers.create(other + 1, "a", 1).await;
        assert_eq!(produce_error(&brokers.ask(other, produce_value("a", "v"), 9).await), 0);
        brokers.create(other + 1, "b", 1).await;
        assert_eq!(brokers.client(other).fetch("b", 0).await.0, 0);
        let id = brokers.create(other + 1, "c", 1).await;
        assert_eq!(brokers.ask(other, metadata("c", false), 12).await.topics[0].topic_id, id);
        brokers.create(other + 1, "d", 1).await;
        let topic = AddPartitionsToTxnTopic::default().with_name(name("d"));
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(TransactionalId(text("txn")))
            .with_v3_and_below_producer_id(producer.producer_id)
            .with_v3_and_below_producer_epoch(producer.producer_epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0])]);
        let added = brokers.ask(other, request, 3).await.results_by_topic_v3_and_below;
        assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
    });
}

/// Pipelines the batches of a new idempotent producer with these sequence numbers to the topic `t`.
/// Returns the error of each, as far as they are answered before the connection is closed.
async fn pipeline(client: &mut Client, sequences: std::ops::Range<i32>) -> Vec<i16> {
    for sequence in sequences.clone() {
        let records = batch((42, 0, sequence), &[(1, None, &sequence.to_string())]);
        client.send_some(&frame(&produce("t", vec![(0, records)]), 9, sequence)).await;
    }
    let mut errors = Vec::new();
    for sequence in sequences {
        let Some(mut response) = client.receive().await else { break };
        assert_eq!(ResponseHeader::decode(&mut response, 1).unwrap().correlation_id, sequence);
        errors.push(produce_error(&ProduceResponse::decode(&mut response, 9).unwrap()));
    }
    errors
}

async fn assert_retry_arrives_once_and_in_order(brokers: &Brokers, client: &mut Client) {
    assert_eq!(pipeline(client, 0..5).await, [0; 5]);
    assert_eq!(brokers.values("t").await, ["0", "1", "2", "3", "4"]);
}

fn is_retriable(code: i16) -> bool {
    ResponseError::try_from_code(code).is_some_and(|error| error.is_retriable())
}

#[test]
fn a_new_producer_keeps_its_order_while_its_topic_is_created() {
    in_every_mode(|brokers| async move {
        let mut client = brokers.client(0);
        assert_eq!(pipeline(&mut client, 0..1).await, [UnknownTopicOrPartition.code()]);
        brokers.create(1, "t", 1).await;
        assert_eq!(pipeline(&mut client, 1..5).await, [NotEnoughReplicas.code(); 4]);
        assert_retry_arrives_once_and_in_order(&brokers, &mut client).await;

        brokers.delete(0, "t").await;
        let (errors, _) = tokio::join!(pipeline(&mut client, 0..5), brokers.create(1, "t", 1));
        assert!(errors.iter().all(|it| *it == 0 || is_retriable(*it)), "{errors:?}");
        assert_retry_arrives_once_and_in_order(&brokers, &mut client).await;
    });
}

#[test]
fn a_new_producer_keeps_its_order_when_the_queue_is_full_for_its_first_batch() {
    let mut world = cluster_with_topic(1);
    let mut client = world.client(1);
    world.forbid_writes(1, true);
    let (mut filler, broker) = (WriteBatch::default(), world.server(1).broker.clone());
    filler.require("absent", 1); // It takes space in the queue, and none in a log.
    filler.push_append(&Append::record("filler", &[]), Bytes::from(vec![0; 1 << 20]));
    let queued: Vec<_> = (0..65).map(|_| broker.propose(filler.clone())).collect();
    let mut client = world.wait_for(async move {
        assert_eq!(pipeline(&mut client, 0..1).await, [KafkaStorageError.code()]);
        client
    });
    world.forbid_writes(1, false);
    run(&mut world, |brokers| async move {
        assert_eq!(join_all(queued).await[0], Err(WriteError::Conflict));
        assert_eq!(pipeline(&mut client, 1..5).await, [NotEnoughReplicas.code(); 4]);
        assert_retry_arrives_once_and_in_order(&brokers, &mut client).await;
    });
}

#[test]
fn a_new_producer_keeps_its_order_when_its_broker_turns_stale_and_recovers() {
    for brokers in [1, 3] {
        let mut world = cluster_with_topic(brokers);
        let mut client = world.client(1);
        world.cut(1, true);
        world.wait_for(async move {
            assert_eq!(pipeline(&mut client, 0..2).await, [RequestTimedOut.code(); 2]);
            assert_eq!(pipeline(&mut client, 2..5).await, [0; 0]);
        });
        world.cut(1, false);
        world.eventually(|world| world.ask(1, metadata("t", false), 12).is_some());
        run(&mut world, |brokers| async move {
            assert_retry_arrives_once_and_in_order(&brokers, &mut brokers.client(0)).await;
        });
    }
}

/// Whether the topic `t` would exist after a kill at this moment.
fn survives_a_kill(directory: &Path) -> bool {
    let copy = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    open(copy.path()).topic(&topics::register("t")).is_some()
}

#[test]
fn nothing_reveals_a_topic_an_offset_or_a_user_between_apply_and_fsync() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    standalone(open(directory), |brokers| async move {
        let (broker, id) = (brokers.handle(0), Uuid::new_v4());
        let mut batch = WriteBatch::default();
        topics::put(&mut batch, "t", id, 1, &Configs::default());
        let log = partition_log(id.as_u128(), 0);
        batch.push(&OffsetCommit::new(&log, 7, -1, None).unwrap().command("g"));
        let credential = Credential::new(Scram::Sha256, b"salt", 4_096, &[7; 32]).stored();
        batch.push(&registers::set(&credentials::register(Scram::Sha256, "alice"), &credential));
        let has_all = |broker: &Broker| {
            broker.image().topic("t").is_some()
                && broker.image().users().contains("alice")
                && broker.engine().commits("g").count() == 1
        };

        // The thread runs all queued jobs before it fsyncs, and the last one blocks it.
        let start = block(broker);
        let mut written = pin!(broker.propose(batch));
        let mut read = pin!(broker.read(has_all));
        let mut coordinated = pin!(broker.coordinate(move |it| has_all(it.broker())));
        let applied = broker.read_local(has_all);
        let fsync = block(broker);
        drop(start);
        assert_eq!(applied.await, Ok(true));
        assert!(!survives_a_kill(directory));
        assert!(broker.image().topic("t").is_none() && !broker.image().users().contains("alice"));
        assert_eq!(written.as_mut().now_or_never(), None);
        assert_eq!(read.as_mut().now_or_never(), None);
        assert_eq!(coordinated.as_mut().now_or_never(), None);

        drop(fsync);
        written.await.unwrap();
        assert!(broker.image().topic("t").is_some() && broker.image().users().contains("alice"));
        assert_eq!((read.await, coordinated.await), (Ok(true), Ok(true)));
        assert!(survives_a_kill(directory));
    });
}

/// Cuts all brokers off from object storage for as long as `during` runs. Groups of both protocols
/// must go on afterwards without a rebalance.
fn with_outage(brokers: u16, during: impl FnOnce(&mut World)) -> World {
    let mut world = cluster_with_topic(brokers.into());
    for (number, group) in GROUPS.iter().take(2).enumerate() {
        world.join(group, Protocol::of(number));
    }
    world.pass(seconds(8));
    let generations = world.generations();
    assert_eq!(generations.len(), 2);
    (1..=brokers).for_each(|port| world.cut(port, true));
    during(&mut world);
    (1..=brokers).for_each(|port| world.cut(port, false));
    let offsets = |world: &mut World| {
        [0, 1].map(|it| world.wait_for(stable_offset(world.network.clone(), GROUPS[it].clone())))
    };
    let before = offsets(&mut world);
    world.pass(seconds(15));
    let after = offsets(&mut world);
    assert!(after[0] > before[0] + 2 && after[1] > before[1] + 2, "{before:?} {after:?}");
    assert_eq!(world.generations(), generations);
    world
}

#[test]
fn an_outage_of_five_seconds_only_delays_writes() {
    for brokers in [1, 3] {
        let mut produced = None;
        let mut world = with_outage(brokers, |world| {
            produced = Some(send(world, 1, produce_value("t", "delayed"), 9));
            world.pass(seconds(4));
            let fetched = world.ask(1, fetch("t", &[0], 0), 11).unwrap();
            assert_eq!(fetched.responses[0].partitions[0].error_code, 0);
            world.pass(seconds(1));
        });
        assert_eq!(produce_error(&world.wait_for(produced.unwrap()).unwrap().unwrap()), 0);
        assert_eq!(run(&mut world, |it| async move { it.values("t").await }), ["delayed"]);
    }
}

#[test]
fn an_outage_of_a_minute_fails_requests_retriably_and_queues_none() {
    for brokers in [1, 3] {
        let mut world = with_outage(brokers, |world| {
            let produced = send(world, 1, produce_value("t", "indefinite"), 9);
            let parked = fetch("t", &[0], 0).with_min_bytes(1).with_max_wait_ms(30_000);
            let parked = send(world, 1, parked, 11);
            world.pass(seconds(12));
            assert!(produced.is_finished() && parked.is_finished());
            let produced = world.wait_for(produced).unwrap().unwrap();
            assert_eq!(produce_error(&produced), RequestTimedOut.code());
            assert_eq!(world.wait_for(parked).unwrap(), None);
            for port in (1..=brokers).cycle().take(24) {
                let produced = send(world, port, produce_value("t", "rejected"), 9);
                world.pass(seconds(2));
                assert!(produced.is_finished());
                assert_eq!(world.wait_for(produced).unwrap(), None);
            }
        });
        assert_eq!(run(&mut world, |it| async move { it.values("t").await }), ["indefinite"]);
    }
}

#[test]
fn a_creation_with_an_unknown_outcome_times_out_and_is_safe_to_retry() {
    for brokers in [1, 3] {
        let mut world = World::settled(brokers);
        let create = |world: &mut World, port| {
            world.ask(port, create_topic("t", 1), 7).unwrap().topics[0].error_code
        };
        world.forbid_writes(1, true);
        assert_eq!(create(&mut world, 1), RequestTimedOut.code());
        let mut expected = Vec::new();
        if brokers == 3 {
            // The retry overtakes the first attempt, which must not replace the topic later.
            assert_eq!(create(&mut world, 2), 0);
            assert_eq!(produce_error(&world.ask(2, produce_value("t", "v"), 9).unwrap()), 0);
            expected.push("v");
        }
        world.forbid_writes(1, false);
        world.pass(seconds(10));
        assert_eq!(create(&mut world, 1), TopicAlreadyExists.code());
        assert_eq!(run(&mut world, |it| async move { it.values("t").await }), expected);
    }
}

#[test]
fn a_thousand_clients_that_auto_create_one_topic_all_get_the_same_id() {
    in_every_mode(|brokers| async move {
        let all = join_all((0..1_000).map(|it| brokers.ask(it, metadata("t", true), 12))).await;
        let results = all.iter().map(|it| (it.topics[0].error_code, it.topics[0].topic_id));
        let id = brokers.handle(0).barrier().await.unwrap().topic("t").unwrap().id;
        assert_eq!(results.collect::<BTreeSet<_>>(), [(0, id)].into());
    });
}

/// Lets each client create a topic of its own, all at once. Returns how long that took.
async fn create_concurrently(brokers: &Brokers, clients: std::ops::Range<usize>) -> Duration {
    let began = Instant::now();
    let create = |it| brokers.ask(it, create_topic(&format!("t{it}"), 1), 4);
    assert!(join_all(clients.map(create)).await.iter().all(|it| it.topics[0].error_code == 0));
    began.elapsed()
}

#[test]
fn a_thousand_clients_create_their_topics_in_about_the_time_that_one_takes() {
    let directory = tempfile::tempdir().unwrap();
    for engine in [Engine::in_memory(), open(directory.path())] {
        standalone(engine, |brokers| async move {
            create_concurrently(&brokers, 0..1_000).await;
            assert_eq!(brokers.handle(0).image().topics_from("").count(), 1_000);
        });
    }
    for count in [1, 3] {
        run(&mut World::settled(count), |brokers| async move {
            // Simulated time counts round trips. Brokers contend for the journal either way.
            let one_per_broker = create_concurrently(&brokers, 0..count).await;
            let all = create_concurrently(&brokers, count..count + 1_000).await;
            assert!(all <= 3 * one_per_broker, "{all:?} against {one_per_broker:?}");
        });
    }
}

/// The engine's tests check that the work is linear.
#[test]
fn deleting_a_large_topic_removes_its_offsets_and_no_others() {
    in_every_mode(|brokers| async move {
        let large = brokers.create(0, "large", 10_000).await.as_u128();
        let other = partition_log(brokers.create(0, "other", 1).await.as_u128(), 0);
        let mut batch = WriteBatch::default();
        for index in 0..500 {
            let log = partition_log(large, 20 * index);
            batch.push(&OffsetCommit::new(&log, 1, -1, None).unwrap().command("reader"));
            let unrelated = format!("g{index}");
            batch.push(&OffsetCommit::new(&other, 1, -1, None).unwrap().command(&unrelated));
        }
        brokers.handle(0).propose(batch).await.unwrap();
        let count =
            |it: &Broker| (it.engine().commits("reader").count(), it.engine().groups().count());
        assert_eq!(brokers.handle(1).read(count).await, Ok((500, 501)));
        brokers.delete(1, "large").await;
        assert_eq!(brokers.handle(2).read(count).await, Ok((0, 500)));
    });
}

#[test]
fn a_truncation_that_was_planned_before_retention_was_disabled_has_no_effect() {
    in_every_mode(|brokers| async move {
        let index = brokers.position(Broker::runs_maintenance).await;
        let cleaner = brokers.handle(index);
        let changes = [
            (None, 0), // Without a change the truncation applies.
            (Some(set_config((TOPIC, "t"), "retention.ms", "-1")), 1),
            (Some(set_config((BROKER, ""), "log.retention.ms", "-1")), 1),
        ];
        for (change, retained) in changes {
            let log = partition_log(brokers.create(index, "t", 1).await.as_u128(), 0);
            assert_eq!(produce_error(&brokers.ask(index, produce_value("t", "old"), 9).await), 0);
            let mut retention = Retention::default();
            retention.enforce(cleaner).await.unwrap(); // New records survive their first check.
            let mut check = pin!(retention.enforce(cleaner));
            // The check lists the partitions and plans their truncation. Then it is paused.
            for _ in 0..2 {
                let blocked = block(cleaner);
                assert_eq!(check.as_mut().now_or_never(), None);
                drop(blocked);
                cleaner.read_local(|_| ()).await.unwrap();
            }
            if let Some(change) = change {
                assert_eq!(brokers.ask(index + 1, change, 1).await.responses[0].error_code, 0);
            }
            check.await.unwrap();
            let bounds = cleaner.read(move |it| it.engine().bounds(&log).unwrap()).await.unwrap();
            assert_eq!(bounds.high_watermark - bounds.start_offset, retained);
            brokers.delete(index, "t").await;
        }
    });
}

#[test]
fn delete_acls_matches_a_binding_that_was_just_created_at_another_broker() {
    in_every_mode(|brokers| async move {
        brokers.handle(0).propose(registers::set(registers::ACLS, b"").into()).await.unwrap();
        let binding = AclCreation::default()
            .with_resource_type(ResourceType::Topic as i8)
            .with_resource_pattern_type(PatternType::Literal as i8)
            .with_resource_name(text("t"))
            .with_principal(text("User:alice"))
            .with_host(text("*"))
            .with_operation(Operation::Read as i8)
            .with_permission_type(Permission::Allow as i8);
        let any = 1;
        let filter = DeleteAclsFilter::default()
            .with_resource_type_filter(any)
            .with_resource_name_filter(None)
            .with_pattern_type_filter(any)
            .with_principal_filter(Some(text("User:alice")))
            .with_host_filter(None)
            .with_operation(any)
            .with_permission_type(any);
        for index in 0..3 {
            let create = CreateAclsRequest::default().with_creations(vec![binding.clone()]);
            assert_eq!(brokers.ask(index, create, 3).await.results[0].error_code, 0);
            for (index, matches) in [(index + 1, 1), (index + 2, 0)] {
                let delete = DeleteAclsRequest::default().with_filters(vec![filter.clone()]);
                let result = brokers.ask(index, delete, 3).await.filter_results.remove(0);
                assert_eq!((result.error_code, result.matching_acls.len()), (0, matches));
            }
        }
    });
}

#[test]
fn the_partition_limit_of_the_cluster_holds_within_one_request() {
    in_every_mode(|brokers| async move {
        let topics = (0..1_000).flat_map(|it| create_topic(&format!("t{it}"), 10_000).topics);
        let request = CreateTopicsRequest::default().with_topics(topics.collect());
        let results = brokers.ask(0, request, 4).await.topics;
        let count = |code| results.iter().filter(|it| it.error_code == code).count();
        assert_eq!((count(0), count(PolicyViolation.code())), (20, 980));
        assert_eq!(brokers.handle(0).image().topics_from("").count(), 20);
    });
}

#[test]
fn a_transaction_commits_elsewhere_and_leaves_nothing_of_a_deleted_topic() {
    in_every_mode(|brokers| async move {
        let of_transaction = brokers.position(|it| it.coordinated("txn").is_some()).await;
        let of_group = brokers.position(|it| it.coordinated("g").is_some()).await;
        brokers.create(0, "deleted", 1).await;
        let kept = partition_log(brokers.create(0, "kept", 1).await.as_u128(), 0);
        let producer = brokers.ask(of_transaction, init_producer("txn"), 5).await;
        for topic in ["deleted", "kept"] {
            let (times, body) = unpacked(&[(1, None, "v")]);
            let (sender, transactional) =
                ((*producer.producer_id, producer.producer_epoch, 0), 0x10);
            let request = produce(topic, vec![(0, packed(sender, 1, times, transactional, &body))])
                .with_transactional_id(Some(TransactionalId(text("txn"))));
            assert_eq!(produce_error(&brokers.ask(1, request, 12).await), 0);
            let stage = stage_offset(("txn", &producer), "g", topic, 1);
            assert_eq!(brokers.ask(of_group, stage, 5).await.topics[0].partitions[0].error_code, 0);
        }
        brokers.delete(2, "deleted").await;
        let ended = brokers.ask(of_transaction, commit_transaction(("txn", &producer)), 5).await;
        assert_eq!(ended.error_code, 0);

        let left = brokers.handle(0).read(|it| {
            let logs: Vec<_> = it.engine().keys().map(String::from).collect();
            let offsets = it.engine().commits("g").map(|(log, _)| log.to_owned());
            (logs, offsets.collect::<Vec<_>>())
        });
        assert_eq!(left.await.unwrap(), (vec![kept.clone()], vec![kept]));
        let request = fetch("kept", &[0], 0).with_isolation_level(1);
        let fetched = brokers.ask(0, request, 11).await.responses.remove(0).partitions.remove(0);
        assert_eq!(fetched.last_stable_offset, 2); // The record and the commit marker.
        assert!(fetched.aborted_transactions.is_none_or(|aborted| aborted.is_empty()));
    });
}
