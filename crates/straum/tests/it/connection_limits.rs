//! Connection limits, with clients at several loopback addresses. Only Linux has them by default.

#![cfg(target_os = "linux")]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use straum_broker::api::server::ServerState;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::net::listener::{ListenerConfig, accept_connections};
use tokio::net::{TcpListener, TcpSocket};

use crate::common::{Client, ConfigResource, in_memory_server};
use crate::quotas::produce;

/// Connects from 127.0.0.`host`.
async fn connect(address: SocketAddr, host: u8) -> Client {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into()).unwrap();
    Client::from_stream(socket.connect(address).await.unwrap())
}

/// Connects from a host until it is rejected, and returns the connections that are served.
async fn fill(address: SocketAddr, host: u8) -> Vec<Client> {
    let mut clients = Vec::new();
    loop {
        let mut client = connect(address, host).await;
        if !client.is_served().await {
            return clients;
        }
        clients.push(client);
    }
}

/// Starts a broker that accepts 100 connections.
async fn listen() -> (Arc<ServerState>, SocketAddr) {
    let server = in_memory_server();
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(accept_connections(Arc::clone(&server), socket, ListenerConfig::default()));
    (server, address)
}

fn has_rejected(server: &ServerState, reason: &str, count: usize) -> bool {
    let sample = format!("rejected_connections_total{{reason=\"{reason}\"}} {count}\n");
    server.metrics.to_open_metrics().contains(&sample)
}

#[tokio::test]
async fn one_host_can_use_all_connections_until_another_needs_some() {
    let (server, address) = listen().await;
    let mut first = fill(address, 2).await;
    assert_eq!(first.len(), 100);
    let second = fill(address, 3).await;
    assert_eq!(second.len(), 33);
    assert!(first[66].is_served().await && !first[67].is_served().await);
    assert!(has_rejected(&server, "displaced", 33) && has_rejected(&server, "max.connections", 2));
}

#[tokio::test]
async fn per_ip_limit_and_overrides_can_be_set_at_runtime() {
    let (server, address) = listen().await;
    for (config, value, is_valid) in [
        ("max.connections.per.ip", "3", true),
        ("max.connections.per.ip", "0", false),
        ("max.connections.per.ip.overrides", "127.0.0.3:5, [::ffff:127.0.0.4]:0", true),
        ("max.connections.per.ip.overrides", "localhost:5", false),
    ] {
        let altered = Client::new(&server).set_config(ConfigResource::Cluster, config, value).await;
        assert_eq!(altered.error_code == 0, is_valid, "{value}");
    }
    let accepted = [fill(address, 2).await, fill(address, 3).await, fill(address, 4).await];
    assert_eq!(accepted.each_ref().map(Vec::len), [3, 5, 0]);
    assert!(has_rejected(&server, "max.connections.per.ip", 3));
}

#[tokio::test]
async fn muted_connection_counts_toward_its_limit_after_it_is_closed() {
    let (server, address) = listen().await;
    let mut admin = Client::new(&server);
    admin.set_config(ConfigResource::Cluster, "max.connections.per.ip", "1").await;
    admin.alter_quotas(&[("user", None)], &[("producer_byte_rate", Some(1.0))]).await;
    let mut producer = connect(address, 2).await;
    assert!(producer.call(&produce(1_000), 9).await.throttle_time_ms > 0);
    producer.close().await;
    assert!(fill(address, 2).await.is_empty());
}

/// The listener starts last and accepts all connections in one go, so none has timed out by then.
#[tokio::test]
async fn one_host_cannot_take_all_unauthenticated_slots() {
    let server = in_memory_server();
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let mut silent = Vec::new();
    for _ in 0..30 {
        silent.push(connect(address, 2).await);
    }
    let mut other = connect(address, 3).await;
    let protocol = SecurityProtocol::SaslPlaintext;
    let listener = ListenerConfig { protocol, ..ListenerConfig::default() };
    tokio::spawn(accept_connections(Arc::clone(&server), socket, listener));
    assert!(other.is_served().await);
    assert!(!silent[9].is_served().await && has_rejected(&server, "displaced", 1));
    assert!(silent[29].is_served().await, "the others wait for a slot");
}
