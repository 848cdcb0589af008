//! The supported Kafka APIs. Each has a row in `APIS` and a handler in the module of the same name.
//! A handler decodes the request, calls the broker, and builds the response.

mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod admin;
mod alter_configs;
mod alter_user_scram_credentials;
mod api_versions;
pub mod call;
mod consumer_group_describe;
mod consumer_group_heartbeat;
mod create_acls;
mod create_partitions;
mod create_topics;
mod delete_acls;
mod delete_groups;
mod delete_records;
mod delete_topics;
mod describe_acls;
mod describe_client_quotas;
mod describe_cluster;
mod describe_configs;
mod describe_groups;
mod describe_log_dirs;
mod describe_producers;
mod describe_topic_partitions;
mod describe_transactions;
mod describe_user_scram_credentials;
mod end_txn;
mod fetch;
mod find_coordinator;
mod heartbeat;
mod incremental_alter_configs;
mod init_producer_id;
mod join_group;
mod leave_group;
mod list_groups;
mod list_offsets;
mod list_transactions;
mod metadata;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod offset_for_leader_epoch;
mod peer_message;
mod produce;
pub mod read_ahead;
mod sasl_authenticate;
mod sasl_handshake;
pub mod server;
pub mod session;
mod sync_group;
mod transactional;
mod txn_offset_commit;
mod unserved;

use std::collections::HashSet;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;
use straum_engine::WriteBatch;

use crate::api::call::{
    Call, CloseConnection, HandlerFuture, PendingResponse, RequestContext, begun,
};
use crate::api::server::Server;
use crate::api::session::Session;
use crate::auth::access::Permissions;
use crate::cluster::links;
use crate::metadata::acl_binding::Operation::{
    Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite,
    Read, Write,
};
use crate::protocol::shape::{self, Field};
use crate::protocol::shapes;

/// A supported API.
#[derive(Debug)]
pub struct Api {
    /// The API key.
    pub key: ApiKey,
    /// The lowest advertised version.
    pub advertised: i16,
    /// The supported versions.
    pub versions: RangeInclusive<i16>,
    /// The first flexible version: lengths are varints, and structures have tagged fields
    /// (KIP-482).
    pub flexible: i16,
    /// The fields of the request.
    pub shape: &'static [Field],
    /// The permissions that it needs.
    pub permissions: Permissions,
    handle: fn(&Call) -> HandlerFuture<'_>,
}

const fn api(
    key: ApiKey,
    versions: RangeInclusive<i16>,
    flexible: i16,
    shape: &'static [Field],
    permissions: Permissions,
    handle: fn(&Call) -> HandlerFuture<'_>,
) -> Api {
    let advertised = *versions.start();
    Api { key, advertised, versions, flexible, shape, permissions, handle }
}

/// The supported APIs, ordered by API key.
#[rustfmt::skip] // One API per line.
pub const APIS: &[Api] = &[
    // librdkafka disables compression unless version 0 is advertised (KAFKA-18659).
    Api { advertised: 0, ..api(ApiKey::Produce, 3..=12, 9, shapes::PRODUCE, Permissions::NONE.topic(Write).transactional_id(Write), |call| Box::pin(produce::begin(call))) },
    api(ApiKey::Fetch, 4..=16, 12, shapes::FETCH, Permissions::NONE.topic(Read), |call| Box::pin(fetch::begin(call))),
    api(ApiKey::ListOffsets, 1..=8, 6, shapes::LIST_OFFSETS, Permissions::NONE.topic(Describe), |call| call.serve(list_offsets::handle)),
    api(ApiKey::Metadata, 0..=12, 9, shapes::METADATA, Permissions::NONE.topic(Describe).cluster(Describe), |call| call.when_due(metadata::handle)),
    api(ApiKey::OffsetCommit, 2..=9, 8, shapes::OFFSET_COMMIT, Permissions::NONE.group(Read).topic(Read), |call| call.coordinate_write(offset_commit::handle)),
    api(ApiKey::OffsetFetch, 1..=9, 6, shapes::OFFSET_FETCH, Permissions::NONE.group(Describe).topic(Describe), |call| call.coordinate(offset_fetch::handle)),
    api(ApiKey::FindCoordinator, 0..=6, 3, shapes::FIND_COORDINATOR, Permissions::NONE.group(Describe).transactional_id(Describe), |call| call.read(find_coordinator::handle)),
    // segmentio/kafka-go and brod support only up to versions 1 and 0.
    api(ApiKey::JoinGroup, 0..=9, 6, shapes::JOIN_GROUP, Permissions::NONE.group(Read), |call| call.coordinate_rebalance(join_group::handle)),
    api(ApiKey::Heartbeat, 0..=4, 4, shapes::HEARTBEAT, Permissions::NONE.group(Read), |call| call.coordinate(heartbeat::handle)),
    api(ApiKey::LeaveGroup, 0..=5, 4, shapes::LEAVE_GROUP, Permissions::NONE.group(Read), |call| call.coordinate(leave_group::handle)),
    api(ApiKey::SyncGroup, 0..=5, 4, shapes::SYNC_GROUP, Permissions::NONE.group(Read), |call| call.coordinate_rebalance(sync_group::handle)),
    api(ApiKey::DescribeGroups, 0..=5, 5, shapes::DESCRIBE_GROUPS, Permissions::NONE.group(Describe), |call| call.coordinate(describe_groups::handle)),
    api(ApiKey::ListGroups, 0..=5, 3, shapes::LIST_GROUPS, Permissions::NONE.group(Describe).or_cluster(Describe), |call| call.coordinate(list_groups::handle)),
    api(ApiKey::SaslHandshake, 0..=1, i16::MAX, shapes::SASL_HANDSHAKE, Permissions::NONE, |call| begun(Ok(sasl_handshake::refuse(call)))),
    api(ApiKey::ApiVersions, 0..=4, 3, shapes::API_VERSIONS, Permissions::NONE, |call| begun(Ok(api_versions::begin(call)))),
    api(ApiKey::CreateTopics, 2..=7, 5, shapes::CREATE_TOPICS, Permissions::NONE.topic(Create).or_cluster(Create), |call| call.serve(create_topics::handle)),
    api(ApiKey::DeleteTopics, 1..=6, 4, shapes::DELETE_TOPICS, Permissions::NONE.topic(Delete).or_cluster(Delete), |call| call.serve(delete_topics::handle)),
    api(ApiKey::DeleteRecords, 0..=2, 2, shapes::DELETE_RECORDS, Permissions::NONE.topic(Delete), |call| call.serve(delete_records::handle)),
    api(ApiKey::InitProducerId, 0..=5, 2, shapes::INIT_PRODUCER_ID, Permissions::NONE.transactional_id(Write).cluster(IdempotentWrite), |call| call.serve(init_producer_id::handle)),
    api(ApiKey::OffsetForLeaderEpoch, 2..=4, 4, shapes::OFFSET_FOR_LEADER_EPOCH, Permissions::NONE.topic(Describe).or_cluster(ClusterAction), |call| call.read(offset_for_leader_epoch::handle)),
    api(ApiKey::AddPartitionsToTxn, 0..=3, 3, shapes::ADD_PARTITIONS_TO_TXN, Permissions::NONE.transactional_id(Write).topic(Write), |call| call.serve(add_partitions_to_txn::handle)),
    api(ApiKey::AddOffsetsToTxn, 0..=4, 3, shapes::ADD_OFFSETS_TO_TXN, Permissions::NONE.transactional_id(Write).group(Read), |call| call.serve(add_offsets_to_txn::handle)),
    api(ApiKey::EndTxn, 0..=5, 3, shapes::END_TXN, Permissions::NONE.transactional_id(Write), |call| call.serve(end_txn::handle)),
    api(ApiKey::TxnOffsetCommit, 0..=5, 3, shapes::TXN_OFFSET_COMMIT, Permissions::NONE.transactional_id(Write).group(Read).topic(Read), |call| call.coordinate_write(txn_offset_commit::handle)),
    api(ApiKey::DescribeAcls, 1..=3, 2, shapes::DESCRIBE_ACLS, Permissions::NONE.cluster(Describe), |call| call.read(describe_acls::handle)),
    api(ApiKey::CreateAcls, 1..=3, 2, shapes::CREATE_ACLS, Permissions::NONE.cluster(Alter), |call| call.serve(create_acls::handle)),
    api(ApiKey::DeleteAcls, 1..=3, 2, shapes::DELETE_ACLS, Permissions::NONE.cluster(Alter), |call| call.serve(delete_acls::handle)),
    api(ApiKey::DescribeConfigs, 1..=4, 4, shapes::DESCRIBE_CONFIGS, Permissions::NONE.topic(DescribeConfigs).cluster(DescribeConfigs), |call| call.read(describe_configs::handle)),
    api(ApiKey::AlterConfigs, 0..=2, 2, shapes::ALTER_CONFIGS, Permissions::NONE.topic(AlterConfigs).cluster(AlterConfigs), |call| call.serve(alter_configs::handle)),
    api(ApiKey::DescribeLogDirs, 1..=4, 2, shapes::DESCRIBE_LOG_DIRS, Permissions::NONE.cluster(Describe), |call| call.read(describe_log_dirs::handle)),
    api(ApiKey::SaslAuthenticate, 0..=2, 2, shapes::SASL_AUTHENTICATE, Permissions::NONE, |call| begun(Ok(sasl_authenticate::refuse(call)))),
    api(ApiKey::CreatePartitions, 0..=3, 2, shapes::CREATE_PARTITIONS, Permissions::NONE.topic(Alter), |call| call.serve(create_partitions::handle)),
    api(ApiKey::DeleteGroups, 0..=2, 2, shapes::DELETE_GROUPS, Permissions::NONE.group(Delete), |call| call.coordinate_write(delete_groups::handle)),
    api(ApiKey::IncrementalAlterConfigs, 0..=1, 1, shapes::INCREMENTAL_ALTER_CONFIGS, Permissions::NONE.topic(AlterConfigs).cluster(AlterConfigs), |call| call.serve(incremental_alter_configs::handle)),
    api(ApiKey::OffsetDelete, 0..=0, i16::MAX, shapes::OFFSET_DELETE, Permissions::NONE.group(Delete).topic(Read), |call| call.coordinate_write(offset_delete::handle)),
    api(ApiKey::DescribeClientQuotas, 0..=1, 1, shapes::DESCRIBE_CLIENT_QUOTAS, Permissions::NONE.cluster(DescribeConfigs), |call| call.read(describe_client_quotas::handle)),
    api(ApiKey::DescribeUserScramCredentials, 0..=0, 0, shapes::DESCRIBE_USER_SCRAM_CREDENTIALS, Permissions::NONE.cluster(Describe), |call| call.read(describe_user_scram_credentials::handle)),
    api(ApiKey::AlterUserScramCredentials, 0..=0, 0, shapes::ALTER_USER_SCRAM_CREDENTIALS, Permissions::NONE.cluster(Alter), |call| call.serve(alter_user_scram_credentials::handle)),
    api(ApiKey::DescribeCluster, 0..=1, 0, shapes::DESCRIBE_CLUSTER, Permissions::NONE.cluster(Describe), |call| call.read(describe_cluster::handle)),
    api(ApiKey::DescribeProducers, 0..=0, 0, shapes::DESCRIBE_PRODUCERS, Permissions::NONE.topic(Read), |call| call.read(describe_producers::handle)),
    api(ApiKey::DescribeTransactions, 0..=0, 0, shapes::DESCRIBE_TRANSACTIONS, Permissions::NONE.transactional_id(Describe).topic(Describe), |call| call.read(describe_transactions::handle)),
    api(ApiKey::ListTransactions, 0..=2, 0, shapes::LIST_TRANSACTIONS, Permissions::NONE.transactional_id(Describe), |call| call.read(list_transactions::handle)),
    api(ApiKey::ConsumerGroupHeartbeat, 0..=1, 0, shapes::CONSUMER_GROUP_HEARTBEAT, Permissions::NONE.group(Read).topic(Describe), |call| call.coordinate(consumer_group_heartbeat::handle)),
    api(ApiKey::ConsumerGroupDescribe, 0..=1, 0, shapes::CONSUMER_GROUP_DESCRIBE, Permissions::NONE.group(Describe).topic(Describe), |call| call.coordinate(consumer_group_describe::handle)),
    api(ApiKey::DescribeTopicPartitions, 0..=0, 0, shapes::DESCRIBE_TOPIC_PARTITIONS, Permissions::NONE.topic(Describe), |call| call.read(describe_topic_partitions::handle)),
];

/// Starts handling a request. Returns its API key and the pending response. `None` closes the
/// connection without a warning: an inter-broker message failed authentication.
///
/// # Errors
/// [`CloseConnection`], if no response is possible.
pub async fn begin(
    frame: &Bytes,
    server: &Arc<Server>,
    session: &mut Session,
) -> Result<Option<(i16, PendingResponse)>, CloseConnection> {
    if session.awaits_bare_token() {
        let pending = sasl_authenticate::begin_bare(frame, server, session).await;
        return Ok(Some((ApiKey::SaslAuthenticate as i16, pending)));
    }
    let api = |key| APIS.iter().find(|api| api.key as i16 == key);
    let is_flexible = |key, version| api(key).is_some_and(|api| version >= api.flexible);
    let header = shape::header(frame, is_flexible)
        .map_err(|error| CloseConnection(format!("a request's header is broken: {error}")))?;
    let (key, version, api) = (header.key, header.version, api(header.key));
    if !session.admits(key) {
        let missing = if session.must_be_broker {
            "without a certificate: the client needs ssl.keystore.location"
        } else {
            "before a login: the client needs security.protocol=SASL_SSL, or SASL_PLAINTEXT"
        };
        return Err(CloseConnection(format!("{} came {missing}", name(key))));
    }
    let client_id = StrBytes::try_from(frame.slice(header.client_id)).unwrap_or_default();
    let call = Call {
        key,
        correlation_id: header.correlation_id,
        context: RequestContext {
            version,
            client_id,
            client: Arc::clone(&session.client),
            permissions: api.map_or(&Permissions::NONE, |api| &api.permissions),
            has_credential: session.has_credential(),
            producers: Arc::clone(&session.producers),
        },
        body: frame.slice(header.bytes..),
        server: Arc::clone(server),
    };
    if key == links::PEER_MESSAGE {
        return Ok(peer_message::begin(&call, session).await.map(|pending| (key, pending)));
    }
    call.image().await?;
    let pending = match api.filter(|api| api.versions.contains(&version)) {
        Some(api) => {
            shape::check(&call.body, api.shape, version, api.flexible).map_err(|error| {
                CloseConnection(format!("{:?} version {version} is broken: {error}", api.key))
            })?;
            match api.key {
                ApiKey::SaslHandshake => sasl_handshake::begin(&call, session)?,
                ApiKey::SaslAuthenticate => sasl_authenticate::begin(&call, session).await?,
                _ => (api.handle)(&call).await?,
            }
        }
        None => unserved::begin(&call)?,
    };
    Ok(Some((key, pending)))
}

/// The name of an API, or its key if it is unknown.
fn name(key: i16) -> String {
    ApiKey::try_from(key).map_or_else(|()| key.to_string(), |key| format!("{key:?}"))
}

/// The `isolation.level` that excludes records of open and aborted transactions.
const READ_COMMITTED: i8 = 1;

/// The error code of an outcome: 0 for success.
fn code<T>(outcome: &Result<T, ResponseError>) -> i16 {
    outcome.as_ref().err().map_or(0, ResponseError::code)
}

/// The error code and the message of an outcome, for a response that has both.
fn error_fields(outcome: Result<(), admin::ApiError>) -> (i16, Option<StrBytes>) {
    match outcome {
        Ok(()) => (0, None),
        Err((error, reason)) => (error.code(), Some(text(&reason))),
    }
}

/// An error with Kafka's default message.
fn with_message(error: ResponseError) -> admin::ApiError {
    (error, error.to_string())
}

/// An empty batch for one command per partition of a request. Each command repeats the group or the
/// transactional id, so without the limit a request of 1 MB could take gigabytes.
fn partition_batch() -> WriteBatch {
    WriteBatch::with_limit(16 << 20)
}

/// The duplicate names. Kafka responds to each with `INVALID_REQUEST`.
fn repeated<T: Copy + Eq + Hash>(names: impl Iterator<Item = T>) -> HashSet<T> {
    let mut seen = HashSet::new();
    names.filter(|name| !seen.insert(*name)).collect()
}

/// Checks that a group id is not empty.
fn check_group(group: &str) -> Result<(), ResponseError> {
    if group.is_empty() { Err(ResponseError::InvalidGroupId) } else { Ok(()) }
}

/// The maximum length of a message in a response, in bytes. It may quote the client's input, and
/// some versions limit strings to 32 KiB.
const MAX_TEXT_BYTES: usize = 1_000;

/// A message for a response, truncated if it is too long.
fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned())
}

/// An offset or a timestamp as Kafka encodes it.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
