//! Requests that are delayed while the ACLs change.

use std::time::Duration;

use kafka_protocol::error::ResponseError::TopicAuthorizationFailed;
use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest};
use straum_broker::broker::BrokerOptions;
use straum_broker::limits::memory::PoolKind;
use straum_broker::metadata::acls::AclOptions;
use straum_protocol::acl::Operation;

use super::Simulation;
use crate::common::{
    NON_IDEMPOTENT, allow_request, any_acl, batch, create_topic_request, encode_frame,
    fetch_request, fill_pool, join_group_request, topic_resource,
};

fn grant_to_bob() -> CreateAclsRequest {
    allow_request("User:bob", Operation::Read, topic_resource("t"))
}

/// Starts brokers that enforce ACLs, with a topic `u` that everyone may use.
fn simulation_with_acls(ports: &[u16]) -> Simulation {
    let mut simulation = Simulation::new(0);
    for port in ports {
        let acl_options = AclOptions { allows_if_no_acl_found: true, ..AclOptions::default() };
        let options = BrokerOptions { enforce_acls: true, acl_options, ..BrokerOptions::default() };
        simulation.start_broker_with(*port, &[*port], options);
        simulation.advance(Duration::from_secs(1));
    }
    simulation.advance(Duration::from_secs(10));
    simulation.call(1, create_topic_request("u", 1), 7);
    simulation
}

#[test]
fn produce_that_has_waited_for_memory_fails_only_if_its_permission_has_ended() {
    // The first ACL of a topic ends the access of everyone else.
    for (protected_topic, error_code) in [("t", 0), ("u", TopicAuthorizationFailed.code())] {
        for kind in [PoolKind::Writes, PoolKind::Elements] {
            let mut simulation = simulation_with_acls(&[1]);
            let hog = fill_pool(&simulation.server(1), kind);
            let mut client = simulation.client(1);
            let batches = vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "v")])); 200];
            let produced =
                simulation.runtime.spawn(async move { client.produce_batches("u", batches).await });
            simulation.advance(Duration::from_secs(26));
            assert!(!produced.is_finished());
            let grant = allow_request("User:bob", Operation::Read, topic_resource(protected_topic));
            assert_eq!(simulation.call(1, grant, 2).unwrap().results[0].error_code, 0);

            drop(hog);

            let produced = simulation.wait_for(produced).unwrap();
            assert_eq!(produced.responses[0].partition_responses[0].error_code, error_code);
        }
    }
}

#[test]
fn long_poll_and_request_behind_it_outlast_a_change_of_acls() {
    let mut simulation = simulation_with_acls(&[1]);
    let mut client = simulation.client(1);
    let responses = simulation.runtime.spawn(async move {
        let long_poll = fetch_request("u", &[0], 0).with_min_bytes(1).with_max_wait_ms(40_000);
        client.send(&encode_frame(&long_poll, 12, 1)).await;
        client.send(&encode_frame(&fetch_request("u", &[0], 0), 12, 2)).await;
        [client.receive().await.is_some(), client.receive().await.is_some()]
    });
    simulation.advance(Duration::from_secs(1));

    simulation.call(1, grant_to_bob(), 2);

    assert_eq!(simulation.wait_for(responses).unwrap(), [true; 2]);
}

#[test]
fn long_rebalance_outlasts_a_change_of_acls() {
    let mut simulation = simulation_with_acls(&[1]);
    let join =
        join_group_request("g").with_session_timeout_ms(40_000).with_rebalance_timeout_ms(40_000);
    assert_eq!(simulation.call(1, join.clone(), 3).unwrap().error_code, 0);
    let mut client = simulation.client(1);
    let joined = simulation.runtime.spawn(async move { client.call(&join, 3).await });
    simulation.advance(Duration::from_secs(26));
    assert!(!joined.is_finished());

    simulation.call(1, grant_to_bob(), 2);

    assert_eq!(simulation.wait_for(joined).unwrap().error_code, 0);
}

#[test]
fn write_that_outlasts_an_outage_does_not_undo_a_deletion_of_acls() {
    let mut simulation = simulation_with_acls(&[1, 2]);
    let grant = grant_to_bob();
    simulation.set_store_read_only(1, true);
    simulation.call(1, grant.clone(), 2);
    simulation.call(2, DeleteAclsRequest::default().with_filters(vec![any_acl()]), 2);

    simulation.set_store_read_only(1, false);
    simulation.advance(Duration::from_secs(20));

    assert_eq!(
        simulation.read_broker_state(2, |broker| broker.engine().registers("acl/").count()),
        0
    );
    assert_eq!(simulation.call(1, grant, 2).unwrap().results[0].error_code, 0);
}
