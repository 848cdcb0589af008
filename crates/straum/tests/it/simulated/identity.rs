//! Brokers that disagree with their cluster: about its name, its configs, or who has an address.

use std::collections::BTreeMap;
use std::time::Duration;

use straum_broker::broker::{Broker, BrokerOptions};
use straum_broker::metadata::acls::AclOptions;

use super::Simulation;
use crate::common::{
    ConfigResource, alter_config_request, create_topic_request, delete_topic_request,
    describe_configs_request, str_bytes,
};

fn empty_simulation() -> Simulation {
    Simulation { exits: Some(BTreeMap::new()), ..Simulation::new(0) }
}

/// Starts a broker, and waits until it has registered or exited.
fn start(simulation: &mut Simulation, port: u16, advertised: &[u16], options: BrokerOptions) {
    let options = BrokerOptions { process: format!("pid {port}"), ..options };
    simulation.start_broker_with(port, advertised, options);
    simulation.advance(Duration::from_secs(1));
}

fn take_exits(simulation: &mut Simulation) -> Vec<(u16, String)> {
    let exits = simulation.exits.replace(BTreeMap::new()).unwrap();
    exits.into_iter().map(|(port, error)| (port, error.to_string())).collect()
}

fn named(name: Option<&str>) -> BrokerOptions {
    BrokerOptions { cluster_name: name.map(String::from), ..BrokerOptions::default() }
}

fn with_config(name: &str, value: &str) -> BrokerOptions {
    BrokerOptions { configs: [(name.into(), value.into())].into(), ..BrokerOptions::default() }
}

fn alter(simulation: &mut Simulation, port: u16, config: &str, value: Option<&str>) -> i16 {
    let request = alter_config_request(ConfigResource::Cluster, config, value);
    simulation.call(port, request, 1).unwrap().responses[0].error_code
}

/// Returns the values of `log.retention.ms` in order of precedence, each with its source.
fn retention_synonyms(simulation: &mut Simulation, port: u16) -> Vec<(String, i8)> {
    let id = simulation.read_broker_state(port, Broker::node_id).to_string();
    let mut request =
        describe_configs_request(ConfigResource::Broker(&id)).with_include_synonyms(true);
    request.resources[0].configuration_keys = Some(vec![str_bytes("log.retention.ms")]);
    let config = simulation.call(port, request, 4).unwrap().results.remove(0).configs.remove(0);
    config
        .synonyms
        .into_iter()
        .map(|synonym| (synonym.value.unwrap().to_string(), synonym.source))
        .collect()
}

#[test]
fn broker_with_wrong_cluster_name_exits_without_writing() {
    for (cluster, broker) in
        [(Some("prod"), Some("test")), (Some("prod"), None), (None, Some("test"))]
    {
        let mut simulation = empty_simulation();
        start(&mut simulation, 1, &[1], named(cluster));
        simulation.kill(1);
        let before = format!("{:?}", simulation.bucket);
        start(&mut simulation, 2, &[2], BrokerOptions { enforce_acls: true, ..named(broker) });
        let [(2, error)] = &take_exits(&mut simulation)[..] else {
            panic!("{cluster:?} {broker:?}")
        };
        assert!(
            [cluster, broker].into_iter().flatten().all(|name| error.contains(name)),
            "{error}"
        );
        assert_eq!(format!("{:?}", simulation.bucket), before);
        start(&mut simulation, 3, &[3], named(cluster));
        assert_eq!(take_exits(&mut simulation), []);
    }
}

#[test]
fn loser_of_race_to_create_cluster_leaves_no_trace() {
    let mut simulation = empty_simulation();
    for port in [1, 2] {
        let cluster_name = Some(format!("cluster-{port}"));
        let options = with_config("num.partitions", &port.to_string());
        let options = BrokerOptions { cluster_name, enforce_acls: port == 2, ..options };
        simulation.start_broker_with(port, &[port], options);
    }
    simulation.advance(Duration::from_secs(2));
    let [(loser, _)] = take_exits(&mut simulation)[..] else { panic!("exactly one must exit") };
    let winner = 3 - loser;
    let state = simulation.read_broker_state(winner, |broker| {
        let image = broker.image();
        let brokers = broker.engine().registers("broker/").count();
        (brokers, image.broker_configs().default_partition_count(), image.acls().are_enforced())
    });
    assert_eq!(state, (1, winner.into(), winner == 2));
}

#[test]
fn existing_cluster_can_be_named() {
    let mut simulation = empty_simulation();
    start(&mut simulation, 1, &[1], named(None));
    assert_ne!(alter(&mut simulation, 1, "cluster.name", Some("a b")), 0);
    assert_eq!(alter(&mut simulation, 1, "cluster.name", Some("prod")), 0);
    start(&mut simulation, 2, &[2], named(Some("prod")));
    start(&mut simulation, 3, &[3], named(None));
    assert!(matches!(take_exits(&mut simulation)[..], [(3, _)]));
}

#[test]
fn option_of_joining_broker_never_takes_effect() {
    let default = ("604800000".to_owned(), 5);
    for (creator, expected) in [
        (BrokerOptions::default(), vec![default.clone()]),
        (with_config("log.retention.hours", "1"), vec![("3600000".into(), 4), default]),
    ] {
        let mut simulation = empty_simulation();
        start(&mut simulation, 1, &[1], creator);
        simulation.kill(1);
        start(&mut simulation, 2, &[2], with_config("log.retention.minutes", "1"));
        assert_eq!(retention_synonyms(&mut simulation, 2), expected);
        assert_eq!(alter(&mut simulation, 2, "log.retention.ms", Some("5")), 0);
        let overridden = [vec![("5".into(), 2)], expected.clone()].concat();
        assert_eq!(retention_synonyms(&mut simulation, 2), overridden);
        assert_eq!(alter(&mut simulation, 2, "log.retention.ms", None), 0);
        assert_eq!(retention_synonyms(&mut simulation, 2), expected);
    }
}

#[test]
fn newer_brokers_with_duplicate_address_exit_and_oldest_keeps_its_groups() {
    let mut simulation = empty_simulation();
    for (port, advertised) in [(1, [1, 9]), (2, [1, 8]), (3, [1, 7]), (4, [4, 9])] {
        start(&mut simulation, port, &advertised, BrokerOptions::default());
    }
    simulation.advance(Duration::from_secs(15));
    let exits = take_exits(&mut simulation);
    assert_eq!(exits.iter().map(|(port, _)| *port).collect::<Vec<_>>(), [2, 3, 4]);
    let expected = "(pid 4) and an older broker (pid 1) advertise the same address, 127.0.0.1:9";
    assert!(exits[2].1.contains(expected), "{exits:?}");
    assert_eq!(simulation.coordinated_shard_count(1), 64);
}

#[test]
fn node_id_moves_to_another_address_only_if_its_broker_is_dead() {
    let mut simulation = empty_simulation();
    let options = BrokerOptions { node_id: Some(0), ..BrokerOptions::default() };
    start(&mut simulation, 1, &[1], options.clone());
    start(&mut simulation, 2, &[2], options.clone());
    simulation.advance(Duration::from_secs(15));
    let [(2, error)] = &take_exits(&mut simulation)[..] else { panic!("the newer must exit") };
    assert!(error.contains("the same node id, 0") && error.contains("--node-id"), "{error}");
    simulation.kill(1);
    start(&mut simulation, 3, &[3], options);
    assert_eq!(simulation.read_broker_state(3, Broker::node_id), 0);
    assert_eq!((simulation.coordinated_shard_count(3), take_exits(&mut simulation)), (64, vec![]));
}

#[test]
fn broker_that_allows_everyone_does_not_open_the_others() {
    let mut simulation = empty_simulation();
    for (port, allows_if_no_acl_found) in [(1, false), (2, true)] {
        let acl_options = AclOptions { allows_if_no_acl_found, ..AclOptions::default() };
        let options = BrokerOptions { enforce_acls: true, acl_options, ..BrokerOptions::default() };
        start(&mut simulation, port, &[port], options);
    }
    simulation.advance(Duration::from_secs(5));
    let allows = |broker: &Broker| broker.image().acls().allows_if_no_acl_found();
    assert_eq!([1, 2].map(|port| simulation.read_broker_state(port, allows)), [false, true]);
}

#[test]
fn one_of_several_simultaneous_duplicates_survives() {
    let mut simulation = empty_simulation();
    for port in 1..=3 {
        simulation.start_broker_with(port, &[9], BrokerOptions::default());
    }
    simulation.advance(Duration::from_secs(20));
    assert_eq!(take_exits(&mut simulation).len(), 2);
}

#[test]
fn delayed_deletion_spares_a_recreated_topic() {
    let mut simulation = empty_simulation();
    let slow = simulation.start_broker();
    let fast = simulation.start_broker();
    simulation.call(slow, create_topic_request("again", 1), 7);
    simulation.set_store_read_only(slow, true);
    let mut client = simulation.client(slow);
    let delayed = simulation
        .runtime
        .spawn(async move { client.call(&delete_topic_request("again"), 5).await });
    simulation.advance(Duration::from_millis(200));
    simulation.call(fast, delete_topic_request("again"), 5);
    simulation.call(fast, create_topic_request("again", 1), 7);

    simulation.set_store_read_only(slow, false);
    simulation.wait_for(delayed).unwrap();

    assert!(simulation.read_broker_state(fast, |broker| broker.image().topic("again").is_some()));
}
