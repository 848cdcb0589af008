//! The supported Kafka APIs. Each has a row in `APIS`, and a handler in a file of the same name, in
//! the directory of its subject. A handler decodes the request, calls the broker, and builds the response.

mod admin;
pub mod call;
pub mod cluster;
mod configs;
pub mod error_codes;
mod groups;
pub mod in_flight;
mod queues;
pub mod records;
mod security;
pub mod server;
pub mod session;
mod slices;
mod throttle;
mod topics;
mod transactions;
mod unsupported;

use std::collections::HashSet;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;
use straum_engine::WriteBatch;
use straum_protocol::acl::Operation::{
    Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite,
    Read, Write,
};
use straum_protocol::names::api_name;
use straum_protocol::schema::{self, Field, RequestShape};
use straum_protocol::schemas;
use tokio::time::Instant;

use crate::api::call::{
    ApiCall, CloseConnection, HandlerFuture, PendingResponse, RequestContext, ready_handler,
};
use crate::api::in_flight::InFlight;
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::audit::MissingPermissions;
use crate::auth::authorizer::RequiredPermissions;
use crate::broker::jobs::{CURRENT_REQUEST, RequestAuthorization, RequestScope};
use crate::cluster::peer_connections;
use crate::limits::memory::Reservation;

/// The definition of a supported API: its versions, request schema, permissions and handler.
#[derive(Debug)]
pub struct ApiSpec {
    /// The API key.
    pub key: ApiKey,
    /// The lowest advertised version.
    pub min_advertised_version: i16,
    /// The supported versions.
    pub versions: RangeInclusive<i16>,
    /// The first flexible version: lengths are varints, and structures have tagged fields
    /// (KIP-482).
    pub first_flexible_version: i16,
    /// The request schema.
    pub schema: &'static [Field],
    /// The permissions that the request requires.
    pub permissions: RequiredPermissions,
    /// The memory for each array element of the request, in bytes: decoded, in the handler, in a
    /// write batch and in the response. Memory that depends on the broker's state comes on top.
    element_bytes: usize,
    handler: fn(&ApiCall) -> HandlerFuture<'_>,
}

/// The default of [`ApiSpec::element_bytes`]. It covers a partition of a `Produce` or `Fetch`.
const ELEMENT_BYTES: usize = 640;

/// The maximum number of elements in a request before authentication. Clients send none.
const MAX_UNAUTHENTICATED_ELEMENTS: usize = 16;

/// The memory of a request without elements, in bytes: its futures, its jobs and a small response.
const REQUEST_BYTES: usize = 3 * 1024;

/// The maximum size of a [`size_limited_write_batch`], in bytes.
const MAX_WRITE_BATCH_BYTES: usize = 4 << 20;

/// Returns the memory to reserve before a request frame is read, in bytes. It includes one copy of
/// the frame, in a write batch or in the response.
pub fn frame_memory_bytes(frame_bytes: usize) -> usize {
    REQUEST_BYTES + 2 * frame_bytes
}

impl ApiSpec {
    /// Returns the memory to reserve before a request is decoded, in bytes. A write repeats the
    /// request's ids in the command for each element.
    fn decoding_memory_bytes(&self, shape: RequestShape) -> usize {
        let repeated_bytes = (shape.elements * shape.id_bytes).min(MAX_WRITE_BATCH_BYTES);
        shape.elements * self.element_bytes + 2 * repeated_bytes
    }

    const fn with_element_bytes(self, element_bytes: usize) -> Self {
        Self { element_bytes, ..self }
    }
}

const fn api_spec(
    key: ApiKey,
    versions: RangeInclusive<i16>,
    first_flexible_version: i16,
    schema: &'static [Field],
    permissions: RequiredPermissions,
    handler: fn(&ApiCall) -> HandlerFuture<'_>,
) -> ApiSpec {
    let min_advertised_version = *versions.start();
    ApiSpec {
        key,
        min_advertised_version,
        versions,
        first_flexible_version,
        schema,
        permissions,
        element_bytes: ELEMENT_BYTES,
        handler,
    }
}

/// The supported APIs, ordered by API key.
#[rustfmt::skip] // One API per line.
pub const APIS: &[ApiSpec] = &[
    // librdkafka disables compression unless version 0 is advertised (KAFKA-18659).
    ApiSpec { min_advertised_version: 0, ..api_spec(ApiKey::Produce, 3..=13, 9, schemas::PRODUCE, RequiredPermissions::NONE.topic(Write).transactional_id(Write), |call| Box::pin(records::produce::handle(call))) },
    api_spec(ApiKey::Fetch, 4..=18, 12, schemas::FETCH, RequiredPermissions::NONE.topic(Read), |call| ready_handler(records::fetch::handle(call))),
    api_spec(ApiKey::ListOffsets, 1..=10, 6, schemas::LIST_OFFSETS, RequiredPermissions::NONE.topic(Describe), |call| call.run_on_connection_task(records::list_offsets::handle)),
    api_spec(ApiKey::Metadata, 0..=13, 9, schemas::METADATA, RequiredPermissions::NONE.topic(Describe).cluster(Describe), |call| call.run_after_earlier_responses(topics::metadata::handle)).with_element_bytes(384),
    api_spec(ApiKey::OffsetCommit, 2..=9, 8, schemas::OFFSET_COMMIT, RequiredPermissions::NONE.group(Read).topic(Read), |call| call.run_coordinator_write(groups::offset_commit::handle)).with_element_bytes(384),
    api_spec(ApiKey::OffsetFetch, 1..=9, 6, schemas::OFFSET_FETCH, RequiredPermissions::NONE.group(Describe).topic(Describe), |call| call.run_coordinator_read(groups::offset_fetch::handle)).with_element_bytes(256),
    api_spec(ApiKey::FindCoordinator, 0..=6, 3, schemas::FIND_COORDINATOR, RequiredPermissions::NONE.group(Describe).transactional_id(Describe), |call| call.run_on_connection_task(groups::find_coordinator::handle)),
    // segmentio/kafka-go supports only up to version 1, and brod only version 0.
    api_spec(ApiKey::JoinGroup, 0..=9, 6, schemas::JOIN_GROUP, RequiredPermissions::NONE.group(Read), |call| call.run_rebalance(groups::join_group::handle)),
    api_spec(ApiKey::Heartbeat, 0..=4, 4, schemas::HEARTBEAT, RequiredPermissions::NONE.group(Read), |call| call.run_in_coordinator(groups::heartbeat::handle)),
    api_spec(ApiKey::LeaveGroup, 0..=5, 4, schemas::LEAVE_GROUP, RequiredPermissions::NONE.group(Read), |call| call.run_in_coordinator(groups::leave_group::handle)),
    api_spec(ApiKey::SyncGroup, 0..=5, 4, schemas::SYNC_GROUP, RequiredPermissions::NONE.group(Read), |call| call.run_rebalance(groups::sync_group::handle)),
    api_spec(ApiKey::DescribeGroups, 0..=6, 5, schemas::DESCRIBE_GROUPS, RequiredPermissions::NONE.group(Describe), |call| call.run_coordinator_read(groups::describe_groups::handle)),
    api_spec(ApiKey::ListGroups, 0..=5, 3, schemas::LIST_GROUPS, RequiredPermissions::NONE.group(Describe).or_cluster(Describe), |call| call.run_coordinator_read(groups::list_groups::handle)),
    api_spec(ApiKey::SaslHandshake, 0..=1, i16::MAX, schemas::SASL_HANDSHAKE, RequiredPermissions::NONE, |call| ready_handler(Ok(security::sasl_handshake::reject(call)))),
    api_spec(ApiKey::ApiVersions, 0..=4, 3, schemas::API_VERSIONS, RequiredPermissions::NONE, |call| ready_handler(cluster::api_versions::handle(call))),
    api_spec(ApiKey::CreateTopics, 2..=7, 5, schemas::CREATE_TOPICS, RequiredPermissions::NONE.topic(Create).or_cluster(Create), |call| call.run_on_connection_task(topics::create_topics::handle)).with_element_bytes(6_144),
    api_spec(ApiKey::DeleteTopics, 1..=6, 4, schemas::DELETE_TOPICS, RequiredPermissions::NONE.topic(Delete).or_cluster(Delete), |call| call.run_on_connection_task(topics::delete_topics::handle)),
    api_spec(ApiKey::DeleteRecords, 0..=2, 2, schemas::DELETE_RECORDS, RequiredPermissions::NONE.topic(Delete), |call| call.run_on_connection_task(records::delete_records::handle)),
    api_spec(ApiKey::InitProducerId, 0..=5, 2, schemas::INIT_PRODUCER_ID, RequiredPermissions::NONE.transactional_id(Write).cluster(IdempotentWrite), |call| call.run_on_connection_task(transactions::init_producer_id::handle)),
    api_spec(ApiKey::OffsetForLeaderEpoch, 2..=4, 4, schemas::OFFSET_FOR_LEADER_EPOCH, RequiredPermissions::NONE.topic(Describe).or_cluster(ClusterAction), |call| call.run_on_connection_task(records::offset_for_leader_epoch::handle)),
    api_spec(ApiKey::AddPartitionsToTxn, 0..=3, 3, schemas::ADD_PARTITIONS_TO_TXN, RequiredPermissions::NONE.transactional_id(Write).topic(Write), |call| call.run_on_connection_task(transactions::add_partitions_to_txn::handle)),
    api_spec(ApiKey::AddOffsetsToTxn, 0..=4, 3, schemas::ADD_OFFSETS_TO_TXN, RequiredPermissions::NONE.transactional_id(Write).group(Read), |call| call.run_on_connection_task(transactions::add_offsets_to_txn::handle)),
    api_spec(ApiKey::EndTxn, 0..=5, 3, schemas::END_TXN, RequiredPermissions::NONE.transactional_id(Write), |call| call.run_on_connection_task(transactions::end_txn::handle)),
    api_spec(ApiKey::WriteTxnMarkers, 1..=1, 1, schemas::WRITE_TXN_MARKERS, RequiredPermissions::NONE.cluster(Alter).or_cluster(ClusterAction), |call| call.run_on_connection_task(transactions::write_txn_markers::handle)),
    api_spec(ApiKey::TxnOffsetCommit, 0..=5, 3, schemas::TXN_OFFSET_COMMIT, RequiredPermissions::NONE.transactional_id(Write).group(Read).topic(Read), |call| call.run_coordinator_write(transactions::txn_offset_commit::handle)),
    api_spec(ApiKey::DescribeAcls, 1..=3, 2, schemas::DESCRIBE_ACLS, RequiredPermissions::NONE.cluster(Describe), |call| call.run_metadata_scan(security::describe_acls::handle)),
    api_spec(ApiKey::CreateAcls, 1..=3, 2, schemas::CREATE_ACLS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(security::create_acls::handle)),
    api_spec(ApiKey::DeleteAcls, 1..=3, 2, schemas::DELETE_ACLS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(security::delete_acls::handle)),
    api_spec(ApiKey::DescribeConfigs, 1..=4, 4, schemas::DESCRIBE_CONFIGS, RequiredPermissions::NONE.topic(DescribeConfigs).group(DescribeConfigs).cluster(DescribeConfigs), |call| call.run_on_connection_task(configs::describe_configs::handle)).with_element_bytes(1_536),
    api_spec(ApiKey::AlterConfigs, 0..=2, 2, schemas::ALTER_CONFIGS, RequiredPermissions::NONE.topic(AlterConfigs).group(AlterConfigs).cluster(AlterConfigs), |call| call.run_on_connection_task(configs::alter_configs::handle)),
    api_spec(ApiKey::AlterReplicaLogDirs, 1..=2, 2, schemas::ALTER_REPLICA_LOG_DIRS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(cluster::alter_replica_log_dirs::handle)),
    api_spec(ApiKey::DescribeLogDirs, 1..=4, 2, schemas::DESCRIBE_LOG_DIRS, RequiredPermissions::NONE.cluster(Describe), |call| call.run_on_connection_task(cluster::describe_log_dirs::handle)),
    api_spec(ApiKey::SaslAuthenticate, 0..=2, 2, schemas::SASL_AUTHENTICATE, RequiredPermissions::NONE, |call| ready_handler(Ok(security::sasl_authenticate::reject(call)))),
    api_spec(ApiKey::CreatePartitions, 0..=3, 2, schemas::CREATE_PARTITIONS, RequiredPermissions::NONE.topic(Alter), |call| call.run_on_connection_task(topics::create_partitions::handle)),
    api_spec(ApiKey::CreateDelegationToken, 1..=3, 2, schemas::CREATE_DELEGATION_TOKEN, RequiredPermissions::NONE, |call| call.run_on_connection_task(security::delegation_tokens::create)),
    api_spec(ApiKey::RenewDelegationToken, 1..=2, 2, schemas::RENEW_DELEGATION_TOKEN, RequiredPermissions::NONE, |call| call.run_on_connection_task(security::delegation_tokens::renew)),
    api_spec(ApiKey::ExpireDelegationToken, 1..=2, 2, schemas::RENEW_DELEGATION_TOKEN, RequiredPermissions::NONE, |call| call.run_on_connection_task(security::delegation_tokens::expire)),
    api_spec(ApiKey::DescribeDelegationToken, 1..=3, 2, schemas::DESCRIBE_DELEGATION_TOKEN, RequiredPermissions::NONE, |call| call.run_on_connection_task(security::delegation_tokens::describe)),
    api_spec(ApiKey::DeleteGroups, 0..=2, 2, schemas::DELETE_GROUPS, RequiredPermissions::NONE.group(Delete), |call| call.run_on_connection_task(groups::delete_groups::handle)),
    api_spec(ApiKey::ElectLeaders, 0..=2, 2, schemas::ELECT_LEADERS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_metadata_read(topics::elect_leaders::handle)),
    api_spec(ApiKey::IncrementalAlterConfigs, 0..=1, 1, schemas::INCREMENTAL_ALTER_CONFIGS, RequiredPermissions::NONE.topic(AlterConfigs).group(AlterConfigs).cluster(AlterConfigs), |call| call.run_on_connection_task(configs::incremental_alter_configs::handle)),
    api_spec(ApiKey::AlterPartitionReassignments, 0..=1, 0, schemas::ALTER_PARTITION_REASSIGNMENTS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(topics::alter_partition_reassignments::handle)),
    api_spec(ApiKey::ListPartitionReassignments, 0..=0, 0, schemas::LIST_PARTITION_REASSIGNMENTS, RequiredPermissions::NONE.cluster(Describe), |call| call.run_metadata_read(topics::list_partition_reassignments::handle)),
    api_spec(ApiKey::OffsetDelete, 0..=0, i16::MAX, schemas::OFFSET_DELETE, RequiredPermissions::NONE.group(Delete).topic(Read), |call| call.run_coordinator_write(groups::offset_delete::handle)),
    api_spec(ApiKey::DescribeClientQuotas, 0..=1, 1, schemas::DESCRIBE_CLIENT_QUOTAS, RequiredPermissions::NONE.cluster(DescribeConfigs), |call| call.run_metadata_scan(configs::describe_client_quotas::handle)),
    api_spec(ApiKey::AlterClientQuotas, 0..=1, 1, schemas::ALTER_CLIENT_QUOTAS, RequiredPermissions::NONE.cluster(AlterConfigs), |call| call.run_on_connection_task(configs::alter_client_quotas::handle)),
    api_spec(ApiKey::DescribeUserScramCredentials, 0..=0, 0, schemas::DESCRIBE_USER_SCRAM_CREDENTIALS, RequiredPermissions::NONE.cluster(Describe), |call| call.run_metadata_scan(security::describe_user_scram_credentials::handle)),
    api_spec(ApiKey::AlterUserScramCredentials, 0..=0, 0, schemas::ALTER_USER_SCRAM_CREDENTIALS, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(security::alter_user_scram_credentials::handle)),
    api_spec(ApiKey::DescribeQuorum, 0..=2, 0, schemas::DESCRIBE_QUORUM, RequiredPermissions::NONE.cluster(Describe), |call| call.run_metadata_read(cluster::describe_quorum::handle)),
    api_spec(ApiKey::UpdateFeatures, 0..=2, 0, schemas::UPDATE_FEATURES, RequiredPermissions::NONE.cluster(Alter), |call| call.run_on_connection_task(cluster::update_features::handle)),
    api_spec(ApiKey::DescribeCluster, 0..=2, 0, schemas::DESCRIBE_CLUSTER, RequiredPermissions::NONE.cluster(Describe), |call| call.run_metadata_read(cluster::describe_cluster::handle)),
    api_spec(ApiKey::DescribeProducers, 0..=0, 0, schemas::DESCRIBE_PRODUCERS, RequiredPermissions::NONE.topic(Read), |call| call.run_on_connection_task(records::describe_producers::handle)),
    api_spec(ApiKey::UnregisterBroker, 0..=0, 0, schemas::UNREGISTER_BROKER, RequiredPermissions::NONE.cluster(Alter), |call| call.run_metadata_read(cluster::unregister_broker::handle)),
    api_spec(ApiKey::DescribeTransactions, 0..=0, 0, schemas::DESCRIBE_TRANSACTIONS, RequiredPermissions::NONE.transactional_id(Describe).topic(Describe), |call| call.run_on_connection_task(transactions::describe_transactions::handle)),
    api_spec(ApiKey::ListTransactions, 0..=2, 0, schemas::LIST_TRANSACTIONS, RequiredPermissions::NONE.transactional_id(Describe), |call| call.run_on_connection_task(transactions::list_transactions::handle)),
    api_spec(ApiKey::ConsumerGroupHeartbeat, 0..=1, 0, schemas::CONSUMER_GROUP_HEARTBEAT, RequiredPermissions::NONE.group(Read).topic(Describe), |call| call.run_on_connection_task(groups::consumer_group_heartbeat::handle)).with_element_bytes(192),
    api_spec(ApiKey::ConsumerGroupDescribe, 0..=1, 0, schemas::CONSUMER_GROUP_DESCRIBE, RequiredPermissions::NONE.group(Describe).topic(Describe), |call| call.run_coordinator_read(groups::consumer_group_describe::handle)),
    api_spec(ApiKey::ListConfigResources, 0..=1, 0, schemas::LIST_CONFIG_RESOURCES, RequiredPermissions::NONE.cluster(DescribeConfigs), |call| call.run_metadata_scan(configs::list_config_resources::handle)),
    api_spec(ApiKey::DescribeTopicPartitions, 0..=0, 0, schemas::DESCRIBE_TOPIC_PARTITIONS, RequiredPermissions::NONE.topic(Describe), |call| call.run_metadata_scan(topics::describe_topic_partitions::handle)),
    api_spec(ApiKey::ShareGroupHeartbeat, 1..=1, 0, schemas::SHARE_GROUP_HEARTBEAT, RequiredPermissions::NONE.group(Read).topic(Describe), |call| call.run_in_coordinator(queues::share_group_heartbeat::handle)).with_element_bytes(192),
    api_spec(ApiKey::ShareGroupDescribe, 1..=1, 0, schemas::CONSUMER_GROUP_DESCRIBE, RequiredPermissions::NONE.group(Describe).topic(Describe), |call| call.run_coordinator_read(queues::share_group_describe::handle)),
    api_spec(ApiKey::ShareFetch, 1..=2, 0, schemas::SHARE_FETCH, RequiredPermissions::NONE.group(Read).topic(Read), |call| ready_handler(queues::share_fetch::handle(call))),
    api_spec(ApiKey::ShareAcknowledge, 1..=2, 0, schemas::SHARE_ACKNOWLEDGE, RequiredPermissions::NONE.group(Read).topic(Read), |call| ready_handler(queues::share_fetch::handle(call))),
    api_spec(ApiKey::DescribeShareGroupOffsets, 0..=1, 0, schemas::DESCRIBE_SHARE_GROUP_OFFSETS, RequiredPermissions::NONE.group(Describe).topic(Describe), |call| call.run_on_connection_task(queues::describe_share_group_offsets::handle)),
    api_spec(ApiKey::AlterShareGroupOffsets, 0..=0, 0, schemas::ALTER_SHARE_GROUP_OFFSETS, RequiredPermissions::NONE.group(Read).topic(Read), |call| call.run_on_connection_task(queues::alter_share_group_offsets::handle)),
    api_spec(ApiKey::DeleteShareGroupOffsets, 0..=0, 0, schemas::DELETE_SHARE_GROUP_OFFSETS, RequiredPermissions::NONE.group(Delete).topic(Read), |call| call.run_on_connection_task(queues::delete_share_group_offsets::handle)),
];

/// Returns whether a request can change what becomes of a later `Produce`. That is the only request
/// that takes effect before earlier ones are complete, so it has to wait for these.
pub fn affects_later_produce(api_key: i16) -> bool {
    [
        ApiKey::CreateTopics,
        ApiKey::CreatePartitions,
        ApiKey::DeleteTopics,
        ApiKey::DeleteRecords,
        ApiKey::AlterConfigs,
        ApiKey::IncrementalAlterConfigs,
        ApiKey::CreateAcls,
        ApiKey::DeleteAcls,
        ApiKey::InitProducerId,
        ApiKey::AddPartitionsToTxn,
        ApiKey::EndTxn,
        ApiKey::WriteTxnMarkers,
    ]
    .iter()
    .any(|key| *key as i16 == api_key)
}

/// Starts handling a request. `memory` must cover [`frame_memory_bytes`]; everything else that the
/// request needs is added to it here or in [`ApiCall`].
///
/// Returns `None` if an inter-broker message fails authentication. The connection is then closed
/// without a warning.
///
/// # Errors
/// Returns [`CloseConnection`] if no response is possible.
pub async fn dispatch(
    frame: &Bytes,
    memory: Reservation,
    server: &Arc<ServerState>,
    session: &mut Session,
) -> Result<Option<InFlight>, CloseConnection> {
    let api_key = match frame.first_chunk() {
        Some(key) if !session.expects_raw_token() => i16::from_be_bytes(*key),
        _ => ApiKey::SaslAuthenticate as i16,
    };
    let is_sasl_request =
        [ApiKey::SaslHandshake as i16, ApiKey::SaslAuthenticate as i16].contains(&api_key);
    let needs_permissions = !is_sasl_request && api_key != peer_connections::PEER_API_KEY;
    let received_at = Instant::now();
    let authorization = RequestAuthorization {
        permissions_version: needs_permissions.then(|| server.broker.permissions_version()),
        session_expires_at: session.expires_at().filter(|it| received_at < *it && !is_sasl_request),
        authorized_at: received_at.into(),
    };
    let scope = Arc::new(RequestScope {
        api_key,
        client: Arc::clone(&session.client),
        user_hash: session.user_hash(),
        connection: session.connection,
        waiting_since: session.busy_since,
        received_at,
        authorization,
        memory,
        is_large: false.into(),
        is_late: false.into(),
        missing_permissions: MissingPermissions::default(),
    });
    let response = {
        let started = pin!(start_request(frame, &scope, server, session));
        CURRENT_REQUEST.scope(Arc::clone(&scope), started).await?
    };
    Ok(response.map(|response| InFlight { scope, response }))
}

async fn start_request(
    frame: &Bytes,
    scope: &Arc<RequestScope>,
    server: &Arc<ServerState>,
    session: &mut Session,
) -> Result<Option<PendingResponse>, CloseConnection> {
    if session.expects_raw_token() {
        return Ok(Some(
            Box::pin(security::sasl_authenticate::handle_raw_token(frame, server, session)).await,
        ));
    }
    let find_api = |key| APIS.iter().find(|spec| spec.key as i16 == key);
    let is_flexible =
        |key, version| find_api(key).is_some_and(|api| version >= api.first_flexible_version);
    let header = schema::parse_header(frame, is_flexible)
        .map_err(|error| CloseConnection(format!("malformed request header: {error}")))?;
    let key = header.key;
    let version = header.version;
    let api = find_api(header.key);
    if !session.allows_api(key) {
        let reason = if session.must_be_broker {
            "without a client certificate: set ssl.keystore.location on the client. A client also \
             sends none if --tls-client-ca lacks its issuer, or if its key is DSA, Ed448 or RSA-PSS"
        } else {
            session.report_failure(server, "none", None, "sent a request without a SASL session");
            "before SASL authentication: set security.protocol to SASL_SSL or SASL_PLAINTEXT on the client"
        };
        return Err(CloseConnection(format!("received {} request {reason}", api_name(key))));
    }
    let client_id = StrBytes::try_from(frame.slice(header.client_id)).unwrap_or_default();
    let mut call = ApiCall {
        key,
        correlation_id: header.correlation_id,
        context: RequestContext {
            version,
            newest_version: api.map_or(version, |api| *api.versions.end()),
            client_id,
            client: Arc::clone(&session.client),
            permissions: api.map_or(&RequiredPermissions::NONE, |api| &api.permissions),
            user_id: session.scram_user_id(),
            producer_history: Arc::clone(&session.producer_history),
            scope: Arc::clone(scope),
        },
        body: frame.slice(header.size_bytes..),
        server: Arc::clone(server),
        scope: Arc::clone(scope),
    };
    if key == peer_connections::PEER_API_KEY {
        return Ok(Box::pin(cluster::peer_message::handle(&call, session)).await);
    }
    call.fresh_image().await?;
    let Some(api) = api.filter(|api| api.versions.contains(&version)) else {
        return Ok(Some(Box::pin(unsupported::handle(&call)).await?));
    };
    let shape = schema::validate(&call.body, api.schema, version, api.first_flexible_version)
        .map_err(|error| {
            CloseConnection(format!("malformed {:?} v{version} request: {error}", api.key))
        })?;
    if shape.elements > MAX_UNAUTHENTICATED_ELEMENTS && session.authentication_deadline().is_some()
    {
        return Err(CloseConnection("too many elements in a request before authentication".into()));
    }
    if let Some(position) = shape.tagged_fields_at {
        call.body = [&call.body[..position], &[0]].concat().into();
    }
    scope.memory.grow_to_decode(api.decoding_memory_bytes(shape)).await?;
    call.expect_elements(shape.elements + call.body.len() / in_flight::BYTES_PER_ELEMENT);
    Ok(Some(match api.key {
        ApiKey::SaslHandshake => security::sasl_handshake::handle(&call, session)?,
        ApiKey::SaslAuthenticate => {
            Box::pin(security::sasl_authenticate::handle(&call, session)).await?
        }
        _ => in_flight::start_handler(api.handler, &call).await?,
    }))
}

/// The `isolation.level` that excludes records of open and aborted transactions.
const READ_COMMITTED: i8 = 1;

/// Returns the Kafka error code of a result, which is 0 for success.
fn to_error_code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}

fn error_code_and_message(result: Result<(), admin::ApiError>) -> (i16, Option<StrBytes>) {
    match result {
        Ok(()) => (0, None),
        Err((error, reason)) => (error.code(), Some(to_wire_message(&reason))),
    }
}

/// Pairs an error with Kafka's default message for it.
fn to_api_error(error: ResponseError) -> admin::ApiError {
    (error, error.to_string())
}

/// Creates a size-limited write batch for requests that need one command per partition. Each
/// command repeats the group id or transactional id, so without the limit a 1 MB request could use
/// gigabytes.
fn size_limited_write_batch() -> WriteBatch {
    WriteBatch::with_limit(MAX_WRITE_BATCH_BYTES)
}

/// Returns the names that occur more than once. Kafka rejects each with `INVALID_REQUEST`.
fn find_duplicates<T: Copy + Eq + Hash>(names: impl Iterator<Item = T>) -> HashSet<T> {
    let mut seen = HashSet::new();
    names.filter(|name| !seen.insert(*name)).collect()
}

/// Returns the items without repetitions, so that a short request cannot multiply its response.
fn distinct<T: Clone + Eq + Hash>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = HashSet::new();
    items.into_iter().filter(|item| seen.insert(item.clone())).collect()
}

/// Checks that a group id is not empty.
fn validate_group_id(group: &str) -> Result<(), ResponseError> {
    if group.is_empty() { Err(ResponseError::InvalidGroupId) } else { Ok(()) }
}

/// The maximum length of an error message, in bytes. It may quote the client's input.
const MAX_MESSAGE_BYTES: usize = 1_000;

/// Converts a string for a response. Only what exceeds the protocol's 32,767 bytes is truncated.
fn to_wire_string(string: &str) -> StrBytes {
    StrBytes::from_string(string[..string.floor_char_boundary(i16::MAX as usize)].to_owned())
}

/// Converts an error message for a response, truncating it to [`MAX_MESSAGE_BYTES`].
fn to_wire_message(message: &str) -> StrBytes {
    to_wire_string(&message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)])
}

/// Converts an offset, timestamp or size to Kafka's signed representation.
fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
