//! The inputs of a run: its settings and its brokers.

use std::io;
use std::net::{SocketAddr, TcpStream};

use crate::kafka::fault::BrokerFaultKind;
use crate::kafka::machine::BrokerMachine;
use crate::kafka::state::BrokerAddresses;
use crate::kafka::wire::probe::is_responsive;
use crate::time::Nanos;

/// The settings of a Kafka workload run.
#[derive(Clone, Debug)]
pub struct KafkaRunSettings {
    /// The number of producers, of standalone consumers, and of members per group. Groups are
    /// smaller if there are many of them.
    pub clients: usize,
    /// The number of consumer groups. Each consumes its own topic.
    pub groups: u32,
    /// Whether producers write in transactions and groups run a transactional
    /// consume-transform-produce loop.
    pub transactions: bool,
    /// Whether the groups are share groups. The run then has only producers and share consumers.
    pub share: bool,
    /// The duration of the workload.
    pub time_limit_ns: Nanos,
    /// The mean total produce rate, in messages per second.
    pub rate: f64,
    /// The mean duration of a fault, and the mean time between faults.
    pub fault_interval_ns: Nanos,
    /// The random seed for operations and faults.
    pub seed: u64,
}

/// The brokers under test. There is at least one.
#[derive(Debug)]
pub enum BrokersUnderTest {
    /// The addresses of brokers that are already running.
    External(Vec<SocketAddr>),
    /// Brokers started for this run, and the kinds of faults to inject into each.
    Managed(Vec<BrokerMachine>, Vec<BrokerFaultKind>),
}

impl BrokersUnderTest {
    /// Probes brokers that are already running at `addresses`.
    ///
    /// # Errors
    /// Fails if any address does not respond as a Kafka broker.
    pub fn probe_external(addresses: &[String]) -> io::Result<Self> {
        let probe = |address: &String| {
            let with_address =
                |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
            let resolved = TcpStream::connect(address).and_then(|stream| stream.peer_addr());
            let resolved = resolved.map_err(with_address)?;
            if !is_responsive(resolved) {
                return Err(with_address(io::Error::other(
                    "no valid ApiVersions response; is this a Kafka broker?",
                )));
            }
            Ok(resolved)
        };
        addresses.iter().map(probe).collect::<io::Result<_>>().map(Self::External)
    }

    pub(super) fn addresses(&self) -> Vec<BrokerAddresses> {
        match self {
            Self::External(addresses) => {
                addresses.iter().copied().map(BrokerAddresses::without_proxy).collect()
            }
            Self::Managed(machines, _) => {
                let addresses = machines.iter().map(BrokerMachine::addresses);
                addresses.map(|(listen, client)| BrokerAddresses { listen, client }).collect()
            }
        }
    }

    pub(super) fn has_fault(&self, kind: BrokerFaultKind) -> bool {
        matches!(self, Self::Managed(_, faults) if faults.contains(&kind))
    }
}
