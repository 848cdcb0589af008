//! The brokers, their disk, open transactions, users and rules; and whether clients can reach the addresses that they are told.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{
    DescribeAclsRequest, DescribeClusterRequest, DescribeLogDirsRequest,
    DescribeTransactionsRequest, DescribeUserScramCredentialsRequest, ListTransactionsRequest,
};
use kafka_protocol::protocol::StrBytes;
use serde_json::{Value, json};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::auth::access::{Access, Permissions};
use crate::console::ask::{Guest, Problem, check};
use crate::console::doors::Door;
use crate::console::warnings;
use crate::metadata::acl_binding::{Operation, PatternType, Permission, ResourceType};
use crate::net::listener::is_local;

/// An address is out of reach if nobody answers there in this time.
const PATIENCE: Duration = Duration::from_secs(2);

/// Kafka's number for anything, in a filter of rules.
const ANY: i8 = 1;

/// The brokers, and what a visitor may know of them.
pub(super) async fn cluster(guest: &Guest) -> Result<Value, Problem> {
    if guest.server.broker.fresh_image().is_none() {
        return Ok(stale_cluster(guest).await);
    }
    let request =
        DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let cluster = guest.ask(1, &request).await?;
    let may_describe =
        cluster.cluster_authorized_operations & (1 << Operation::Describe as i32) != 0;
    let brokers = cluster.brokers.iter().map(|it| {
        json!({ "id": *it.broker_id, "host": &*it.host, "port": it.port, "rack": it.rack.as_deref() })
    });
    Ok(json!({
        "id": &*cluster.cluster_id,
        "here": *cluster.controller_id,
        "brokers": brokers.collect::<Vec<_>>(),
        "disk": disk(guest).await?,
        "transactions": transactions(guest).await?,
        "users": users(guest).await.ok(),
        "rules": rules(guest).await?,
        "warnings": if may_describe { warnings::newest() } else { Vec::new() },
    }))
}

/// The view of a stale broker. It serves no requests, but its warnings may say why.
async fn stale_cluster(guest: &Guest) -> Value {
    let client = Arc::clone(&guest.session.lock().await.client);
    let permissions = Permissions::NONE.cluster(Operation::Describe);
    let image = guest.server.broker.image();
    let may_describe = Access::new(&image, &client, &permissions).cluster().is_ok();
    json!({ "isStale": true, "warnings": if may_describe { warnings::newest() } else { Vec::new() } })
}

/// The room on the disk; null if it is not known, or not for the visitor.
async fn disk(guest: &Guest) -> Result<Value, Problem> {
    let request = DescribeLogDirsRequest::default().with_topics(Some(Vec::new()));
    let folders = guest.ask(4, &request).await?.results;
    let folder =
        folders.first().filter(|folder| folder.total_bytes > 0 && !folder.log_dir.is_empty());
    Ok(folder.map_or(Value::Null, |folder| {
        json!({ "folder": &*folder.log_dir, "all": folder.total_bytes, "free": folder.usable_bytes })
    }))
}

/// The open transactions.
async fn transactions(guest: &Guest) -> Result<Vec<Value>, Problem> {
    let ongoing = vec![StrBytes::from_static_str("Ongoing")];
    let listed =
        guest.ask(1, &ListTransactionsRequest::default().with_state_filters(ongoing)).await?;
    let ids = listed.transaction_states.into_iter().map(|it| it.transactional_id).collect();
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let described = guest.ask(0, &request).await?.transaction_states;
    let open =
        described.iter().filter(|it| it.error_code == 0 && it.transaction_start_time_ms >= 0);
    let open = open.map(|it| {
        let topics: Vec<_> = it.topics.iter().map(|topic| json!([&**topic.topic, topic.partitions])).collect();
        json!({
            "id": &**it.transactional_id, "producer": *it.producer_id, "since": it.transaction_start_time_ms,
            "timeout": it.transaction_timeout_ms, "topics": topics,
        })
    });
    Ok(open.collect())
}

/// The names of users with a password.
async fn users(guest: &Guest) -> Result<Vec<String>, Problem> {
    let described =
        guest.ask(0, &DescribeUserScramCredentialsRequest::default().with_users(None)).await?;
    check(described.error_code)?;
    Ok(described.results.iter().map(|it| it.user.to_string()).collect())
}

/// The rules, or the reason why there are none to see.
async fn rules(guest: &Guest) -> Result<Value, Problem> {
    let all = DescribeAclsRequest::default()
        .with_resource_type_filter(ANY)
        .with_pattern_type_filter(ANY)
        .with_operation(ANY)
        .with_permission_type(ANY)
        .with_resource_name_filter(None)
        .with_principal_filter(None)
        .with_host_filter(None);
    let described = guest.ask(3, &all).await?;
    if described.error_code != 0 {
        return Ok(json!(described.error_message.as_deref()));
    }
    let rules = described.resources.iter().flat_map(|resource| {
        resource.acls.iter().map(|rule| {
            json!({
                "user": &*rule.principal, "host": &*rule.host,
                "allows": rule.permission_type == Permission::Allow as i8,
                "operation": Operation::of(rule.operation),
                "resource": ResourceType::of(resource.resource_type),
                "name": &*resource.resource_name,
                "begins": resource.pattern_type == PatternType::Prefixed as i8,
            })
        })
    });
    Ok(rules.collect())
}

/// The listeners, with the addresses that clients are told, and whether this machine reaches them.
pub(super) async fn listeners(doors: &[Door]) -> Value {
    let mut all = Vec::new();
    for door in doors {
        let listens: Vec<_> = door.addresses.iter().map(ToString::to_string).collect();
        let told = door.listener.advertised.as_ref();
        let (failure, is_local) = match told {
            Some(told) => reach(told).await,
            None => (None, false),
        };
        all.push(json!({
            "protocol": door.listener.protocol.name(), "listens": listens, "open": door.is_open_to_others(),
            "told": told.map(|(host, port)| format!("{host}:{port}")), "toldIsLocal": is_local,
            "failure": failure.map(|error| error.to_string()),
        }));
    }
    all.into()
}

/// Connects to an address that clients are told. Returns why that fails, and whether the address leads each machine to itself.
async fn reach((host, port): &(String, u16)) -> (Option<io::Error>, bool) {
    let connected = async {
        let found: Vec<_> = lookup_host((&**host, *port)).await?.collect();
        let is_local = found.iter().all(|address| is_local(address.ip()));
        TcpStream::connect(&*found).await.map(|_| is_local)
    };
    match timeout(PATIENCE, connected).await.map_err(io::Error::from).flatten() {
        Ok(is_local) => (None, is_local),
        Err(error) => (Some(error), false),
    }
}
