//! Brokers whose bucket loses history while they run.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use straum_broker::metadata::registers::set_register;

use super::Simulation;

fn start(broker_count: usize) -> Simulation {
    let mut simulation =
        Simulation { exits: Some(BTreeMap::new()), ..Simulation::new(broker_count) };
    simulation.advance(Duration::from_secs(1));
    simulation
}

fn entries(simulation: &Simulation) -> Vec<Path> {
    let listing = object_store::ObjectStore::list(&simulation.bucket, Some(&"entry".into()));
    simulation.runtime.block_on(listing.map_ok(|meta| meta.location).try_collect()).unwrap()
}

fn delete(simulation: &Simulation, keys: &[Path]) {
    for key in keys {
        simulation.runtime.block_on(simulation.bucket.delete(key)).unwrap();
    }
}

/// Proposes a write every 200 ms, until the broker exits.
fn write(simulation: &mut Simulation, port: u16, count: usize) {
    for _ in 0..count {
        if simulation.brokers.contains_key(&port) {
            drop(simulation.server(port).broker.propose(set_register("test", b"").into()));
        }
        simulation.advance(Duration::from_millis(200));
    }
}

#[track_caller]
fn assert_stopped(simulation: &Simulation, port: u16, key: &Path) {
    let error = &simulation.exits.as_ref().unwrap()[&port];
    assert!(error.is_data_loss() && error.to_string().contains(key.as_ref()), "{error}");
}

#[test]
fn writing_broker_stops_when_its_bucket_is_emptied_or_restored() {
    for (writes, is_emptied) in (4..10).zip([true, false].into_iter().cycle()) {
        let mut simulation = start(1);
        write(&mut simulation, 1, writes);
        let entries = entries(&simulation);
        delete(&simulation, &entries[if is_emptied { 0 } else { entries.len() - 1 }..]);
        write(&mut simulation, 1, 2);
        assert_stopped(&simulation, 1, entries.last().unwrap());
    }
}

#[test]
fn idle_broker_stops_without_writing_to_its_emptied_bucket() {
    let mut simulation = start(1);
    simulation.advance(Duration::from_millis(500));
    let before = entries(&simulation);
    delete(&simulation, &before);
    simulation.advance(Duration::from_secs(5));
    assert_stopped(&simulation, 1, before.last().unwrap());
    assert_eq!(entries(&simulation), []);
}

#[test]
fn lagging_or_starting_broker_does_not_write_into_a_gap() {
    let mut simulation = start(2);
    simulation.advance(Duration::from_secs(3));
    simulation.pause(2, Duration::from_secs(3));
    let applied = entries(&simulation).len();
    write(&mut simulation, 1, 10);
    let lost = entries(&simulation)[applied].clone();
    delete(&simulation, std::slice::from_ref(&lost));
    simulation.kill(1);
    simulation.start_broker();
    write(&mut simulation, 2, 25);
    assert_stopped(&simulation, 2, &lost);
    assert_stopped(&simulation, 3, &lost);
    assert!(!entries(&simulation).contains(&lost));
}
