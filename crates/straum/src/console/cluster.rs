//! The cluster page's API: brokers, disk usage, open transactions, users, ACLs, and whether the
//! advertised addresses are reachable.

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

use crate::auth::authorizer::{Authorizer, RequiredPermissions};
use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::console::listeners::ListenerInfo;
use crate::console::warnings;
use crate::metadata::acl_binding::{Operation, PatternType, Permission, ResourceType};
use crate::net::listener::is_loopback;

/// The time after which an advertised address counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Kafka's wildcard value in an ACL filter.
const MATCH_ANY: i8 = 1;

/// Describes the cluster, omitting anything that the user is not authorized to see.
pub(super) async fn describe_cluster(session: &ConsoleSession) -> Result<Value, ConsoleError> {
    if session.server.broker.fresh_image().is_none() {
        return Ok(describe_stale_broker(session).await);
    }
    let request =
        DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let cluster = session.send(1, &request).await?;
    let may_describe =
        cluster.cluster_authorized_operations & (1 << Operation::Describe as i32) != 0;
    let brokers = cluster.brokers.iter().map(|broker| {
        json!({ "id": *broker.broker_id, "host": &*broker.host, "port": broker.port, "rack": broker.rack.as_deref() })
    });
    Ok(json!({
        "id": &*cluster.cluster_id,
        "localBrokerId": *cluster.controller_id,
        "brokers": brokers.collect::<Vec<_>>(),
        "disk": disk_usage(session).await?,
        "writeFailure": session.server.broker.health().write_failure().filter(|_| may_describe),
        "transactions": list_open_transactions(session).await?,
        "users": list_users(session).await.ok(),
        "acls": list_acls(session).await?,
        "warnings": if may_describe { warnings::recent_warnings() } else { Vec::new() },
    }))
}

/// Describes a stale broker. It serves no requests, but its warnings may explain why.
async fn describe_stale_broker(session: &ConsoleSession) -> Value {
    let client = Arc::clone(&session.kafka_session.lock().await.client);
    let permissions = RequiredPermissions::NONE.cluster(Operation::Describe);
    let image = session.server.broker.image();
    let may_describe = Authorizer::new(&image, &client, &permissions).authorize_cluster().is_ok();
    json!({ "isStale": true, "warnings": if may_describe { warnings::recent_warnings() } else { Vec::new() } })
}

/// Returns the disk's total and free space, or null if unknown or the user is not authorized.
async fn disk_usage(session: &ConsoleSession) -> Result<Value, ConsoleError> {
    let request = DescribeLogDirsRequest::default().with_topics(Some(Vec::new()));
    let log_dirs = session.send(4, &request).await?.results;
    let dir = log_dirs.first().filter(|dir| dir.total_bytes > 0 && !dir.log_dir.is_empty());
    Ok(dir.map_or(Value::Null, |dir| {
        json!({ "dir": &*dir.log_dir, "totalBytes": dir.total_bytes, "freeBytes": dir.usable_bytes })
    }))
}

/// Lists the open transactions.
async fn list_open_transactions(session: &ConsoleSession) -> Result<Vec<Value>, ConsoleError> {
    let ongoing = vec![StrBytes::from_static_str("Ongoing")];
    let listed =
        session.send(1, &ListTransactionsRequest::default().with_state_filters(ongoing)).await?;
    let ids = listed.transaction_states.into_iter().map(|state| state.transactional_id).collect();
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let described = session.send(0, &request).await?.transaction_states;
    let open = described
        .iter()
        .filter(|state| state.error_code == 0 && state.transaction_start_time_ms >= 0);
    let open = open.map(|state| {
        let topics: Vec<_> = state.topics.iter().map(|topic| json!([&**topic.topic, topic.partitions])).collect();
        json!({
            "id": &**state.transactional_id, "producer": *state.producer_id, "startTime": state.transaction_start_time_ms,
            "timeout": state.transaction_timeout_ms, "topics": topics,
        })
    });
    Ok(open.collect())
}

/// Lists the users that have SCRAM credentials.
async fn list_users(session: &ConsoleSession) -> Result<Vec<String>, ConsoleError> {
    let described =
        session.send(0, &DescribeUserScramCredentialsRequest::default().with_users(None)).await?;
    check_error_code(described.error_code)?;
    Ok(described.results.iter().map(|result| result.user.to_string()).collect())
}

/// Lists the ACL bindings, or returns the broker's error message if it rejects the request.
async fn list_acls(session: &ConsoleSession) -> Result<Value, ConsoleError> {
    let request = DescribeAclsRequest::default()
        .with_resource_type_filter(MATCH_ANY)
        .with_pattern_type_filter(MATCH_ANY)
        .with_operation(MATCH_ANY)
        .with_permission_type(MATCH_ANY)
        .with_resource_name_filter(None)
        .with_principal_filter(None)
        .with_host_filter(None);
    let described = session.send(3, &request).await?;
    if described.error_code != 0 {
        return Ok(json!(described.error_message.as_deref()));
    }
    let acls = described.resources.iter().flat_map(|resource| {
        resource.acls.iter().map(|acl| {
            json!({
                "principal": &*acl.principal, "host": &*acl.host,
                "isAllow": acl.permission_type == Permission::Allow as i8,
                "operation": Operation::from_code(acl.operation),
                "resourceType": ResourceType::from_code(resource.resource_type),
                "resourceName": &*resource.resource_name,
                "isPrefixed": resource.pattern_type == PatternType::Prefixed as i8,
            })
        })
    });
    Ok(acls.collect())
}

/// Describes each listener, including its advertised address and whether this host can reach it.
pub(super) async fn describe_listeners(listeners: &[ListenerInfo]) -> Value {
    let mut described = Vec::new();
    for info in listeners {
        let addresses: Vec<_> = info.addresses.iter().map(ToString::to_string).collect();
        let advertised = info.listener.advertised.as_ref();
        let (failure, is_local) = match advertised {
            Some(advertised) => probe_address(advertised).await,
            None => (None, false),
        };
        described.push(json!({
            "protocol": info.listener.protocol.name(), "addresses": addresses, "acceptsRemote": info.accepts_remote_clients(),
            "advertised": advertised.map(|(host, port)| format!("{host}:{port}")), "advertisedIsLocal": is_local,
            "error": failure.map(|error| error.to_string()),
        }));
    }
    described.into()
}

/// Connects to an advertised address. Returns the connection error, if any, and whether the address
/// resolves only to loopback addresses.
async fn probe_address((host, port): &(String, u16)) -> (Option<io::Error>, bool) {
    let connected = async {
        let resolved: Vec<_> = lookup_host((&**host, *port)).await?.collect();
        let is_local = resolved.iter().all(|address| is_loopback(address.ip()));
        TcpStream::connect(&*resolved).await.map(|_| is_local)
    };
    match timeout(CONNECT_TIMEOUT, connected).await.map_err(io::Error::from).flatten() {
        Ok(is_local) => (None, is_local),
        Err(error) => (Some(error), false),
    }
}
