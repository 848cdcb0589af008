//! How clients follow a change of leaders: the leader epoch, and the redirection to a new broker.

use std::collections::BTreeSet;
use std::time::Duration;

use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{BrokerId, OffsetForLeaderEpochRequest};
use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::metadata::cluster_version::{ClusterVersion, SupportedVersions};
use tokio::time::sleep;

use super::{Simulation, broker_options};
use crate::common::{
    Client, LATEST_TIMESTAMP, api_versions_request, fetch_request, in_memory_server,
    list_offsets_request, metadata_request, topic_name, update_feature_request,
};

/// Enough partitions for each broker to lead some.
const PARTITIONS: i32 = 64;

/// Longer than the cluster takes to evict a broker that has failed.
const EVICTION_TIME: Duration = Duration::from_secs(20);

fn create_topic(simulation: &mut Simulation) {
    let mut client = simulation.client(1);
    simulation.wait_for(async move { client.create_topic("t", PARTITIONS, &[]).await });
}

fn partitions(simulation: &mut Simulation, port: u16) -> Vec<MetadataResponsePartition> {
    let mut response = simulation.call(port, metadata_request("t", false), 12).unwrap();
    response.topics.remove(0).partitions
}

fn epoch(simulation: &mut Simulation, port: u16) -> i32 {
    partitions(simulation, port)[0].leader_epoch
}

/// A client that accepts a new leader only with a higher epoch, as librdkafka 2.4.0 to 2.6.1 does.
struct StrictClient(Vec<MetadataResponsePartition>);

impl StrictClient {
    fn connect(simulation: &mut Simulation, port: u16) -> Self {
        Self(partitions(simulation, port))
    }

    /// Refreshes the metadata at a broker, and returns the leaders that the client then uses.
    fn refresh(&mut self, simulation: &mut Simulation, port: u16) -> BTreeSet<i32> {
        for (known, latest) in self.0.iter_mut().zip(partitions(simulation, port)) {
            if latest.leader_epoch > known.leader_epoch {
                *known = latest;
            }
        }
        self.0.iter().map(|partition| *partition.leader_id).collect()
    }
}

fn node_ids(simulation: &mut Simulation, ports: &[u16]) -> BTreeSet<i32> {
    ports.iter().map(|port| simulation.read_broker_state(*port, Broker::node_id)).collect()
}

#[test]
fn client_that_needs_a_higher_epoch_follows_each_stop_failure_and_start() {
    Simulation::run_on_each_journal(3, |simulation| {
        create_topic(simulation);
        let mut client = StrictClient::connect(simulation, 1);
        let mut expect_leaders = |simulation: &mut Simulation, ports: &[u16]| {
            // The client also asks while the brokers have not yet agreed on the change.
            let mut leaders = BTreeSet::new();
            for _ in 0..EVICTION_TIME.as_secs() {
                simulation.advance(Duration::from_secs(1));
                leaders = client.refresh(simulation, ports[0]);
            }
            assert_eq!(leaders, node_ids(simulation, ports));
        };

        simulation.stop(1);
        expect_leaders(simulation, &[2, 3]);
        simulation.kill(2);
        expect_leaders(simulation, &[3]);
        simulation.start_broker();
        expect_leaders(simulation, &[3, 4]);
        simulation.kill(3);
        simulation.kill(4);
        simulation.start_broker();
        expect_leaders(simulation, &[5]);
    });
}

#[test]
fn client_leaves_a_broker_that_fails_before_it_has_registered() {
    let simulation = &mut Simulation::start_balanced(2);
    create_topic(simulation);
    let port = simulation.start_broker();
    simulation.set_store_read_only(port, true);
    let mut client = StrictClient::connect(simulation, port);
    let id = BrokerId(simulation.read_broker_state(port, Broker::node_id));
    assert!(client.0.iter().any(|partition| partition.leader_id == id));

    simulation.kill(port);
    assert_eq!(client.refresh(simulation, 1), node_ids(simulation, &[1, 2]));
}

#[test]
fn consumer_is_sent_to_a_new_broker_only_if_that_does_it_no_harm() {
    let simulation = &mut Simulation::start_balanced(1);
    create_topic(simulation);
    simulation.advance(EVICTION_TIME); // Nobody is redirected while a cluster forms.
    for (library, is_redirected) in [(Some("librdkafka"), true), (None, false)] {
        let mut client = simulation.client(1);
        let fetched = simulation.runtime.spawn(async move {
            if let Some(library) = library {
                client.call(&api_versions_request(library, "1"), 3).await;
            }
            let all: Vec<_> = (0..PARTITIONS).collect();
            let fetch = fetch_request("t", &all, 0);
            client.call(&fetch, 12).await;
            sleep(EVICTION_TIME).await;
            client.call(&fetch, 12).await.responses.remove(0).partitions
        });
        simulation.advance(Duration::from_secs(1));
        simulation.start_broker();
        let partitions = simulation.wait_for(fetched).unwrap();
        let has_error = partitions.iter().any(|partition| partition.error_code != 0);
        assert_eq!(has_error, is_redirected, "{library:?}");
    }
}

/// Each new epoch makes consumers validate their positions.
#[test]
fn epoch_is_the_same_at_all_brokers_and_stays_while_they_do() {
    let simulation = &mut Simulation::start_balanced(3);
    create_topic(simulation);
    let first = epoch(simulation, 1);
    simulation.advance(EVICTION_TIME);
    assert_eq!([1, 2, 3].map(|port| epoch(simulation, port)), [first; 3]);
}

/// A broker of 0.3.0 rejects a fetch with any other epoch.
#[test]
fn epoch_is_0_while_the_cluster_can_be_rolled_back() {
    let simulation = &mut Simulation::new(0);
    let cluster_versions = SupportedVersions { min: 2, max: 2 };
    simulation.start_broker_with(1, &[1], BrokerOptions { cluster_versions, ..broker_options() });
    create_topic(simulation);
    simulation.start_broker_at(2);
    simulation.stop(1);
    simulation.advance(EVICTION_TIME);
    assert_eq!(epoch(simulation, 2), 0);

    let raised = simulation.call(2, update_feature_request(ClusterVersion::FEATURE, 3), 2);
    assert_eq!(raised.unwrap().error_code, 0);
    assert!(epoch(simulation, 2) > 0);
}

/// The epoch may be from a broker that is a moment ahead, from before a restore, or from Kafka.
#[tokio::test]
async fn request_with_any_epoch_is_served_and_finds_no_truncation() {
    let mut client = Client::new(&in_memory_server());
    client.produce_keyed("t", &[("key", Some("value"))]).await;
    for epoch in [0, 7, i32::MAX] {
        let mut fetch = fetch_request("t", &[0], 0);
        fetch.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(client.call(&fetch, 12).await.responses[0].partitions[0].error_code, 0);

        let mut list = list_offsets_request("t", &[0], LATEST_TIMESTAMP);
        list.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(client.call(&list, 7).await.topics[0].partitions[0].offset, 1);

        let partition = OffsetForLeaderPartition::default()
            .with_current_leader_epoch(epoch)
            .with_leader_epoch(epoch);
        let topic = OffsetForLeaderTopic::default().with_topic(topic_name("t"));
        let topics = vec![topic.with_partitions(vec![partition])];
        let validation = OffsetForLeaderEpochRequest::default().with_topics(topics);
        let end = client.call(&validation, 4).await.topics.remove(0).partitions.remove(0);
        assert_eq!((end.error_code, end.leader_epoch, end.end_offset), (0, epoch, 1));
    }
}
