//! Producers and consumers of partition 0 of the topic `t`, and everything that they have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kafka_protocol::messages::ProduceRequest;

use super::Simulation;
use crate::common::{NON_IDEMPOTENT, batch, decode_fetched, fetch_request, produce_request};

#[derive(Default)]
pub(super) struct Load {
    /// The offsets and values that were acknowledged or fetched.
    pub(super) seen: Arc<Mutex<Vec<(u64, String)>>>,
    pub(super) produced: usize,
}

pub(super) fn request(topic: &str, value: &str) -> ProduceRequest {
    produce_request(topic, vec![(0, batch(NON_IDEMPOTENT, &[(1, None, value)]))])
}

impl Load {
    /// Starts a produce and a fetch at a broker, unless it has exited.
    pub(super) fn use_broker(&mut self, simulation: &mut Simulation, port: u16) {
        if !simulation.brokers.contains_key(&port) {
            return;
        }
        self.produced += 1;
        let mut client = simulation.client(port);
        let seen = Arc::clone(&self.seen);
        // With only a database, a large record goes to the data tables, and a small one to the entry.
        let width = if self.produced.is_multiple_of(5) { 16_000 } else { 0 };
        let value = " ".repeat(width) + &self.produced.to_string();
        simulation.runtime.spawn(async move {
            let response = client.try_call(&request("t", &value), 9).await?;
            let offset = response.responses[0].partition_responses[0].base_offset;
            seen.lock().unwrap().extend(u64::try_from(offset).map(|offset| (offset, value)));
            Some(())
        });
        let mut client = simulation.client(port);
        let seen = Arc::clone(&self.seen);
        simulation.runtime.spawn(async move {
            let response = client.try_call(&fetch_request("t", &[0], 0), 11).await?;
            let records = decode_fetched(response.responses[0].partitions[0].records.as_ref()?);
            seen.lock()
                .unwrap()
                .extend(records.into_iter().map(|record| (record.offset, record.value.unwrap())));
            Some(())
        });
    }

    pub(super) fn run(&mut self, simulation: &mut Simulation, ports: &[u16], rounds: usize) {
        for port in ports.iter().cycle().take(rounds) {
            self.use_broker(simulation, *port);
            simulation.advance(Duration::from_millis(200));
        }
    }

    /// Returns whether a broker has all that clients have seen, each value once.
    pub(super) fn is_stored_at(&self, simulation: &mut Simulation, port: u16) -> bool {
        // Clients may see more during the read, and a fetch alone may be stale.
        let seen = self.seen.lock().unwrap().clone();
        simulation.read_broker_state(port, |_| ());
        let mut client = simulation.client(port);
        let stored = simulation.wait_for(async move {
            let mut stored = BTreeMap::new();
            let mut offset = 0;
            loop {
                let records = decode_fetched(&client.fetch("t", offset).await.records);
                let Some(last) = records.last() else { return stored };
                offset = last.offset.cast_signed() + 1;
                stored.extend(
                    records.into_iter().map(|record| (record.offset, record.value.unwrap())),
                );
            }
        });
        let values: BTreeSet<_> = stored.values().collect();
        values.len() == stored.len()
            && seen.iter().all(|(offset, value)| stored.get(offset) == Some(value))
    }
}
