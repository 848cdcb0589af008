//! Stories of brokers that share a store in memory and nothing else. The changes of each reach all others, also when their
//! connections to the store fail.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::{
    ANYONE, Client, batch, batches, commit, committed_offset, fetch, log_of, name, produce, text,
};
use crate::configs::{BROKER, altered};
use crate::faulty_store::FaultyStore;
use crate::versions;
use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, DescribeLogDirsRequest,
    FindCoordinatorRequest, ListGroupsRequest, MetadataRequest, TopicName,
};
use kafka_protocol::protocol::Request;
use object_store::memory::InMemory;
use object_store::path::Path;
use straum::api::server::Server;
use straum::broker::handle::BrokerHandle;
use straum::broker::{Broker, BrokerOptions};
use straum::cleaner::retention::Retention;
use straum::cluster::journal::SharedJournal;
use straum::metadata::nodes::Address;
use straum::metadata::security_protocol::SecurityProtocol;
use straum::metrics::Metrics;
use straum::net::listener::{Listener, accept};
use straum::net::tls::Tls;
use straum::storage::Store;
use straum_engine::system;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

/// The time-out of a story.
const PATIENCE: Duration = Duration::from_secs(40);

/// A broker with a client.
pub(crate) struct Running {
    pub(crate) store: Arc<FaultyStore>,
    pub(crate) server: Arc<Server>,
    pub(crate) client: Client,
    port: u16,
}

impl Running {
    /// Starts a broker. It gets messages of the others if `hears` is true, and else only what is in the store.
    pub(crate) async fn start(inner: &Arc<InMemory>, rack: Option<&str>, hears: bool) -> Self {
        let store = FaultyStore { inner: Arc::clone(inner), ..FaultyStore::default() };
        Self::start_on(store, rack, hears).await
    }

    pub(crate) async fn start_on(store: FaultyStore, rack: Option<&str>, hears: bool) -> Self {
        Self::start_with(store, rack, hears, None, BrokerOptions::default()).await
    }

    /// Starts a broker that has nothing but TLS, if it has any.
    pub(crate) async fn start_with(
        store: FaultyStore,
        rack: Option<&str>,
        hears: bool,
        tls: Option<Arc<Tls>>,
        options: BrokerOptions,
    ) -> Self {
        let store = Arc::new(store);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (host, port) = ("127.0.0.1".to_owned(), listener.local_addr().unwrap().port());
        let metrics = Metrics::default();
        let protocol =
            if tls.is_some() { SecurityProtocol::Ssl } else { SecurityProtocol::Plaintext };
        let (faulty, runtime) = (Arc::clone(&store) as _, Handle::current());
        let backend = Store::new(faulty, Path::default(), None, runtime.clone(), metrics.clone());
        let open = || SharedJournal::open(Arc::new(backend), 5, runtime);
        let journal = block_in_place(open).unwrap();
        let address = Address {
            host: host.clone(),
            port,
            rack: rack.map(str::to_owned),
            further: Vec::new(),
            protocols: vec![protocol],
        };
        let broker = Broker::clustered(journal, address, options, system::now()).unwrap();
        let (broker, _) = BrokerHandle::start(broker, metrics.clone()).unwrap();
        broker.barrier().await.unwrap(); // It has caught up, and the cluster is bootstrapped.
        let server = Arc::new(Server::new(broker, metrics, 100));
        let advertised = Some((host, port));
        let told = Listener { number: 0, protocol, tls, advertised };
        let accepting = accept(Arc::clone(&server), listener, told);
        tokio::spawn(async move { if hears { accepting.await } else { pending().await } });
        let client = Client::new(&server);
        Self { store, server, client, port }
    }

    pub(crate) async fn start_all<const N: usize>(
        racks: [Option<&str>; N],
        hear: bool,
    ) -> [Self; N] {
        let store = Arc::new(InMemory::new());
        let mut all = Vec::new();
        for rack in racks {
            all.push(Self::start(&store, rack, hear).await);
        }
        let mut all: [Self; N] = all.try_into().ok().unwrap();
        for running in &mut all {
            while running.nodes().await < N {
                running.server.broker.barrier().await.unwrap(); // Else it looks for entries now and then.
            }
        }
        all
    }

    pub(crate) fn cut(&self, is_cut: bool) {
        self.store.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// The number of brokers that this one knows.
    pub(crate) async fn nodes(&self) -> usize {
        let count = |broker: &Broker| broker.membership().unwrap().live(broker.now(), 0).len();
        self.server.broker.read_local(count).await.unwrap()
    }

    /// Appends a batch with one record. A topic that is not there is created as clients do it. Returns the offset.
    pub(crate) async fn append(&mut self, topic: &str, value: &str) -> i64 {
        loop {
            let mut produced = self.client.ask(&produce(topic, vec![(0, one(value))]), 9).await;
            let produced = produced.responses.remove(0).partition_responses.remove(0);
            match produced.error_code {
                0 => return produced.base_offset,
                error => assert_eq!(error, ResponseError::UnknownTopicOrPartition.code()),
            }
            let wanted = MetadataRequestTopic::default().with_name(Some(name(topic)));
            self.client.ask(&MetadataRequest::default().with_topics(Some(vec![wanted])), 9).await;
        }
    }

    /// The values of all records from an offset on, as soon as there are so many.
    pub(crate) async fn read(&mut self, topic: &str, offset: i64, count: usize) -> Vec<String> {
        loop {
            let (error, _, records) = self.client.fetch(topic, offset).await;
            let values: Vec<_> = batches(&records).map(value).collect();
            if error == 0 && values.len() >= count {
                return values;
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Commits an offset for the group `g`, which has no members. Returns the error code.
    async fn commit(&mut self, offset: i64) -> i16 {
        let response = self.client.ask(&commit("g", offset), 8).await;
        response.topics[0].partitions[0].error_code
    }

    async fn committed(&mut self) -> i64 {
        let response = self.client.ask(&committed_offset(), 7).await;
        response.topics[0].partitions[0].committed_offset
    }

    async fn groups(&mut self) -> Vec<String> {
        let listed = self.client.ask(&ListGroupsRequest::default(), 4).await;
        listed.groups.iter().map(|group| group.group_id.to_string()).collect()
    }

    /// Whether this broker takes itself for the coordinator of groups.
    pub(crate) async fn is_coordinator(&mut self) -> bool {
        let request = FindCoordinatorRequest::default().with_key(text("g"));
        let found = self.client.ask(&request, 3).await;
        found.error_code == 0 && found.port == i32::from(self.port)
    }
}

/// Orders two brokers: the coordinator of groups comes first.
pub(crate) async fn coordinator_first([mut a, mut b]: [Running; 2]) -> [Running; 2] {
    loop {
        if a.is_coordinator().await {
            return [a, b];
        }
        std::mem::swap(&mut a, &mut b);
        sleep(Duration::from_millis(20)).await;
    }
}

/// The value of the one record of a batch: the end of it, before the count of headers.
fn value(batch: &[u8]) -> String {
    let record = &batch[61..];
    let text = String::from_utf8_lossy(&record[6..record.len() - 1]);
    text.trim_start_matches(|first: char| !first.is_ascii_alphanumeric()).to_owned()
}

pub(crate) async fn story(told: impl Future<Output = ()>) {
    timeout(PATIENCE, told).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_appends_all_read_in_one_order() {
    story(async {
        let [mut a, mut b, mut c] = Running::start_all([None; 3], true).await;
        let mut expected = Vec::new();
        for round in 0..10_i64 {
            for (number, broker) in (0..).zip([&mut a, &mut b, &mut c]) {
                let value = format!("value {number} of {round}");
                assert_eq!(broker.append("t", &value).await, 3 * round + number);
                expected.push(value);
            }
        }
        for broker in [&mut a, &mut b, &mut c] {
            assert_eq!(broker.read("t", 0, 30).await, expected);
        }
    })
    .await;
}

/// A refusal would not only cost time: a later batch of an idempotent producer could be appended before the refused one.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_another_has_just_created_takes_records_at_once() {
    story(async {
        let [mut a, mut b] = Running::start_all([None; 2], false).await;
        for topic in ["t", "u", "v"] {
            assert_eq!(a.append(topic, "first").await, 0);
            let produced = b.client.produce(topic, one("second")).await;
            assert_eq!((produced.error_code, produced.base_offset), (0, 1));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_of_a_deleted_topic_is_in_one_of_the_same_name() {
    story(async {
        let [mut a, mut b] = coordinator_first(Running::start_all([None; 2], true).await).await;
        for _ in 0..3 {
            a.append("t", "old").await;
        }
        b.read("t", 0, 3).await;
        assert_eq!(a.commit(2).await, 0);
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
        let deleted = b.client.ask(&delete.with_timeout_ms(1_000), 5).await;
        assert_eq!(deleted.responses[0].error_code, 0);
        assert_eq!(b.append("t", "new").await, 0);
        assert_eq!(a.append("t", "newer").await, 1); // It may still know the old one, and learns better.
        assert_eq!(a.read("t", 0, 2).await, ["new", "newer"]);
        assert_eq!(b.read("t", 0, 2).await, ["new", "newer"]);
        assert_eq!(a.committed().await, -1);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_appends_while_the_store_is_silent_is_answered_later_and_once() {
    story(async {
        let [mut a, mut b] = Running::start_all([None; 2], true).await;
        assert_eq!(a.append("t", "before").await, 0);
        a.cut(true);
        b.cut(true);
        let back = async {
            sleep(Duration::from_millis(500)).await;
            a.store.is_cut.store(false, Ordering::Relaxed);
            b.cut(false);
        };
        let (produced, ()) = tokio::join!(a.client.produce("t", one("meanwhile")), back);
        assert_eq!((produced.error_code, produced.base_offset), (0, 1));
        assert_eq!(b.append("t", "after").await, 2);
        assert_eq!(b.read("t", 0, 3).await, ["before", "meanwhile", "after"]);
    })
    .await;
}

/// A broker that is cut off from the store and from all others loses its groups. Its later changes of them have no effect.
#[tokio::test(flavor = "multi_thread")]
async fn another_coordinates_groups_when_the_one_that_did_is_cut_off() {
    story(async {
        let [mut old, mut new] =
            coordinator_first(Running::start_all([None; 2], false).await).await;
        old.append("t", "x").await;
        assert_eq!(old.commit(1).await, 0);
        old.cut(true);
        while !new.is_coordinator().await {
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(new.commit(7).await, 0);
        // The old coordinator does not know yet that there is another one.
        let store = Arc::clone(&old.store);
        let back = async {
            sleep(Duration::from_millis(300)).await;
            store.is_cut.store(false, Ordering::Relaxed);
        };
        let (stale, ()) = tokio::join!(old.commit(3), back);
        assert_eq!(stale, ResponseError::NotCoordinator.code());
        assert_eq!(new.committed().await, 7);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_goes_says_so_to_the_others() {
    story(async {
        let [a, b] = Running::start_all([None; 2], true).await;
        a.server.stop().await;
        b.server.broker.barrier().await.unwrap();
        assert_eq!(b.nodes().await, 1);
    })
    .await;
}

/// Clients then look for the coordinator. If the connection was closed, they would take the broker for dead.
#[tokio::test(flavor = "multi_thread")]
async fn other_brokers_than_the_coordinator_say_so_in_every_version() {
    story(async {
        let [_coordinator, mut other] =
            coordinator_first(Running::start_all([None; 2], true).await).await;
        let mut answers = Vec::new();
        versions::groups(&mut other.client, &mut answers).await;
        let expected = format!("error_code: {}", ResponseError::NotCoordinator.code());
        for (key, answers) in answers {
            let count = answers.iter().filter(|answer| answer.contains(&expected)).count();
            let refused = if key == ListGroupsRequest::KEY { 0 } else { answers.len() };
            assert_eq!(count, refused, "{answers:#?}");
        }
    })
    .await;
}

/// The disk under a store is full, or nobody may write there any more.
#[tokio::test(flavor = "multi_thread")]
async fn consumers_go_on_while_the_store_takes_nothing() {
    story(async {
        let [mut broker] = Running::start_all([None], true).await;
        while !broker.is_coordinator().await {
            sleep(Duration::from_millis(5)).await;
        }
        broker.append("t", "a").await;
        let joined = broker.client.ask(&join("g", vec![name("t")]), 1).await;
        let stays = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("g").into())
            .with_member_id(text("m"))
            .with_member_epoch(joined.member_epoch);
        broker.store.is_read_only.store(true, Ordering::Relaxed);
        let by = commit("g", 1)
            .with_member_id(text("m"))
            .with_generation_id_or_member_epoch(joined.member_epoch);
        for _ in 0..2 {
            let refused = broker.client.ask(&by, 9).await.topics.remove(0).partitions.remove(0);
            assert_eq!(refused.error_code, ResponseError::CoordinatorNotAvailable.code());
            assert_eq!(broker.client.ask(&stays, 1).await.error_code, 0);
            let all = MetadataRequest::default().with_topics(None);
            assert_eq!(broker.client.ask(&all, 9).await.topics.len(), 1);
            assert_eq!(broker.read("t", 0, 1).await, ["a"]);
        }
        broker.store.is_read_only.store(false, Ordering::Relaxed);
        assert_eq!(broker.client.ask(&by, 9).await.topics[0].partitions[0].error_code, 0);
    })
    .await;
}

/// Tools ask all brokers, and add up the sizes.
#[tokio::test(flavor = "multi_thread")]
async fn the_size_of_a_partition_is_told_by_one_broker() {
    story(async {
        let mut all = Running::start_all([None; 3], true).await;
        all[0].append("t", "a").await;
        let mut told = 0;
        for broker in &mut all {
            broker.read("t", 0, 1).await;
            let described =
                broker.client.ask(&DescribeLogDirsRequest::default().with_topics(None), 4).await;
            let topics = described.results.iter().flat_map(|folder| &folder.topics);
            told += topics.map(|topic| topic.partitions.len()).sum::<usize>();
        }
        assert_eq!(told, 1);
    })
    .await;
}

/// Clients ask all brokers. If several listed a group, the client could take the state from one that does not know its members.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_listed_by_the_broker_that_coordinates_it() {
    story(async {
        let [mut a, mut b] = coordinator_first(Running::start_all([None; 2], true).await).await;
        a.append("t", "a").await;
        while a.commit(1).await != 0 {
            sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(a.groups().await, ["g"]);
        assert_eq!(b.groups().await, [""; 0]);
    })
    .await;
}

/// Each answer to a member waits for the journal. If those that wait kept out others, members of large groups would lose their
/// sessions.
#[tokio::test(flavor = "multi_thread")]
async fn any_number_of_members_is_heard_while_the_store_is_slow() {
    story(async {
        let [mut broker] = Running::start_all([None], true).await;
        while !broker.is_coordinator().await {
            sleep(Duration::from_millis(5)).await;
        }
        broker.cut(true);
        let member = |number: i32| {
            let request = join(&format!("g{number}"), Vec::new());
            let mut client = Client::new(&broker.server);
            tokio::spawn(async move { client.try_ask(&request, 1).await })
        };
        let members: Vec<_> = (0..200).map(member).collect();
        let heard = |broker: &Broker| broker.coordinator().groups().all().count();
        while broker.server.broker.read_local(heard).await.unwrap() < members.len() {
            sleep(Duration::from_millis(5)).await;
        }
        broker.cut(false);
        for member in members {
            assert_eq!(member.await.unwrap().unwrap().error_code, 0);
        }
    })
    .await;
}

/// Each look at a partition may cost money.
#[tokio::test(flavor = "multi_thread")]
async fn one_of_the_brokers_removes_old_records() {
    story(async {
        let [mut coordinator, mut other] =
            coordinator_first(Running::start_all([None; 2], true).await).await;
        coordinator.client.create("t", 1, &[("retention.ms", "1000")]).await;
        coordinator.append("t", "old").await;
        other.read("t", 0, 1).await;
        for (broker, start_offset) in [(&other, 0), (&coordinator, 1)] {
            let mut retention = Retention::default();
            for _ in 0..2 {
                retention.enforce(&broker.server.broker).await.unwrap();
            }
            let log = log_of(&coordinator.server, "t");
            let bounds = move |broker: &Broker| broker.engine().bounds(&log).unwrap();
            let bounds = coordinator.server.broker.read(bounds).await.unwrap();
            assert_eq!(bounds.start_offset, start_offset);
        }
    })
    .await;
}

/// The first heartbeat of the member `m` of a group.
fn join(group: &str, topics: Vec<TopicName>) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text(group).into())
        .with_member_id(text("m"))
        .with_rebalance_timeout_ms(1_000)
        .with_subscribed_topic_names(Some(topics))
        .with_topic_partitions(Some(Vec::new()))
}

fn one(value: &str) -> Bytes {
    batch(ANYONE, &[(1, None, value)])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_is_sent_to_the_broker_in_its_rack() {
    story(async {
        let [mut a, mut b] = Running::start_all([Some("east"), Some("west")], true).await;
        a.append("t", "x").await;
        b.read("t", 0, 1).await;
        let own_id = b.server.broker.read(Broker::node_id).await.unwrap();
        let request = fetch("t", &[0], 0).with_rack_id(text("west"));
        let sent = a.client.ask(&request, 11).await.responses.remove(0).partitions.remove(0);
        assert_eq!((sent.error_code, sent.preferred_read_replica.0), (0, own_id));
        assert!(sent.records.unwrap_or_default().is_empty());
        let there = b.client.ask(&request, 11).await.responses.remove(0).partitions.remove(0);
        assert_eq!(there.preferred_read_replica.0, -1);
        assert_eq!(batches(&there.records.unwrap()).count(), 1);
    })
    .await;
}

/// Large records are in objects. A late broker finds these only through the journal.
#[tokio::test(flavor = "multi_thread")]
async fn who_comes_late_reads_all_there_was() {
    story(async {
        let store = Arc::new(InMemory::new());
        let mut a = Running::start(&store, None, true).await;
        let values: Vec<_> = (0..40).map(|n| format!("{n}{}", "x".repeat(200_000))).collect();
        for value in &values {
            a.append("t", value).await;
        }
        let mut late = Running::start(&store, None, true).await;
        let mut read: Vec<String> = Vec::new();
        while read.len() < values.len() {
            let offset = i64::try_from(read.len()).unwrap();
            read.extend(late.read("t", offset, 1).await);
        }
        assert!(read == values);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_that_one_broker_is_given_all_have() {
    story(async {
        let [mut a, mut b] = Running::start_all([None; 2], true).await;
        let request = altered((BROKER, ""), "compression.type", Some("zstd"));
        assert_eq!(a.client.ask(&request, 1).await.responses[0].error_code, 0);
        b.append("t", "v").await;
        a.append("t", "w").await;
        loop {
            let (_, _, records) = b.client.fetch("t", 0).await;
            let codecs =
                batches(&records).map(|it| straum::protocol::batch::check(it).unwrap().compression);
            let codecs: Vec<_> = codecs.collect();
            assert!(codecs.iter().all(|codec| *codec == 4), "{codecs:?}");
            if codecs.len() == 2 {
                break;
            }
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}
