//! The kinds of requests that are served. `APIS` has a row for each, and a file with Kafka's name for it has the
//! handler. A handler decodes the request, asks the broker, and builds the response.

mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod alter_configs;
mod alter_user_scram_credentials;
mod api_versions;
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
mod sasl_authenticate;
mod sasl_handshake;
mod sync_group;
mod transactional;
mod txn_offset_commit;
mod unserved;

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{ApiKey, TopicName};
use kafka_protocol::protocol::StrBytes;

use crate::journal::links;
use crate::metadata::access::Rights;
use crate::metadata::rules::Operation::{
    Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite,
    Read, Write,
};
use crate::protocol::shape::{self, Field};
use crate::protocol::shapes;
use crate::server::Server;
use crate::server::call::{
    Call, CloseConnection, HandlerFuture, PendingResponse, RequestContext, begun,
};
use crate::server::session::Session;

/// A kind of request that is served.
#[derive(Debug)]
pub struct Api {
    /// The API key.
    pub key: ApiKey,
    /// The lowest version that clients are told of.
    pub advertised: i16,
    /// The versions that are served.
    pub versions: RangeInclusive<i16>,
    /// The first version whose lengths are varints and whose structures have tagged fields (KIP-482).
    pub flexible: i16,
    /// The fields of the request.
    pub shape: &'static [Field],
    /// The rights that it needs.
    pub rights: Rights,
    handle: fn(&Call) -> HandlerFuture<'_>,
}

const fn api(
    key: ApiKey,
    versions: RangeInclusive<i16>,
    flexible: i16,
    shape: &'static [Field],
    rights: Rights,
    handle: fn(&Call) -> HandlerFuture<'_>,
) -> Api {
    let advertised = *versions.start();
    Api { key, advertised, versions, flexible, shape, rights, handle }
}

/// The kinds of requests that are served, in the order of their keys.
#[rustfmt::skip] // A kind of request a line.
pub const APIS: &[Api] = &[
    // librdkafka takes a broker without version 0 for one that knows no compression (KAFKA-18659).
    Api { advertised: 0, ..api(ApiKey::Produce, 3..=12, 9, shapes::PRODUCE, Rights::NONE.topic(Write).transactional_id(Write), |call| Box::pin(produce::begin(call))) },
    api(ApiKey::Fetch, 4..=16, 12, shapes::FETCH, Rights::NONE.topic(Read), |call| begun(fetch::begin(call))),
    api(ApiKey::ListOffsets, 1..=8, 6, shapes::LIST_OFFSETS, Rights::NONE.topic(Describe), |call| begun(list_offsets::begin(call))),
    api(ApiKey::Metadata, 0..=12, 9, shapes::METADATA, Rights::NONE.topic(Describe).cluster(Describe), |call| call.respond(metadata::answer)),
    api(ApiKey::OffsetCommit, 2..=9, 8, shapes::OFFSET_COMMIT, Rights::NONE.group(Read).topic(Read), |call| call.coordinate(offset_commit::answer)),
    api(ApiKey::OffsetFetch, 1..=9, 6, shapes::OFFSET_FETCH, Rights::NONE.group(Describe).topic(Describe), |call| call.coordinate(offset_fetch::answer)),
    api(ApiKey::FindCoordinator, 0..=6, 3, shapes::FIND_COORDINATOR, Rights::NONE.group(Describe).transactional_id(Describe), |call| call.respond(find_coordinator::answer)),
    // segmentio/kafka-go and brod know no later versions than 1 and 0.
    api(ApiKey::JoinGroup, 0..=9, 6, shapes::JOIN_GROUP, Rights::NONE.group(Read), |call| call.coordinate_later(join_group::answer)),
    api(ApiKey::Heartbeat, 0..=4, 4, shapes::HEARTBEAT, Rights::NONE.group(Read), |call| call.coordinate(heartbeat::answer)),
    api(ApiKey::LeaveGroup, 0..=5, 4, shapes::LEAVE_GROUP, Rights::NONE.group(Read), |call| call.coordinate(leave_group::answer)),
    api(ApiKey::SyncGroup, 0..=5, 4, shapes::SYNC_GROUP, Rights::NONE.group(Read), |call| call.coordinate_later(sync_group::answer)),
    api(ApiKey::DescribeGroups, 0..=5, 5, shapes::DESCRIBE_GROUPS, Rights::NONE.group(Describe), |call| call.coordinate(describe_groups::answer)),
    api(ApiKey::ListGroups, 0..=5, 3, shapes::LIST_GROUPS, Rights::NONE.group(Describe).or_cluster(Describe), |call| call.respond(list_groups::answer)),
    api(ApiKey::SaslHandshake, 0..=1, i16::MAX, shapes::SASL_HANDSHAKE, Rights::NONE, |call| begun(Ok(sasl_handshake::refuse(call)))),
    api(ApiKey::ApiVersions, 0..=4, 3, shapes::API_VERSIONS, Rights::NONE, |call| begun(Ok(api_versions::begin(call)))),
    api(ApiKey::CreateTopics, 2..=7, 5, shapes::CREATE_TOPICS, Rights::NONE.topic(Create).or_cluster(Create), |call| call.respond(create_topics::answer)),
    api(ApiKey::DeleteTopics, 1..=6, 4, shapes::DELETE_TOPICS, Rights::NONE.topic(Delete).or_cluster(Delete), |call| call.respond(delete_topics::answer)),
    api(ApiKey::DeleteRecords, 0..=2, 2, shapes::DELETE_RECORDS, Rights::NONE.topic(Delete), |call| call.respond(delete_records::answer)),
    api(ApiKey::InitProducerId, 0..=5, 2, shapes::INIT_PRODUCER_ID, Rights::NONE.transactional_id(Write).cluster(IdempotentWrite), |call| call.transact(init_producer_id::answer)),
    api(ApiKey::OffsetForLeaderEpoch, 2..=4, 4, shapes::OFFSET_FOR_LEADER_EPOCH, Rights::NONE.topic(Describe).or_cluster(ClusterAction), |call| call.respond(offset_for_leader_epoch::answer)),
    api(ApiKey::AddPartitionsToTxn, 0..=3, 3, shapes::ADD_PARTITIONS_TO_TXN, Rights::NONE.transactional_id(Write).topic(Write), |call| call.transact(add_partitions_to_txn::answer)),
    api(ApiKey::AddOffsetsToTxn, 0..=4, 3, shapes::ADD_OFFSETS_TO_TXN, Rights::NONE.transactional_id(Write).group(Read), |call| call.transact(add_offsets_to_txn::answer)),
    api(ApiKey::EndTxn, 0..=5, 3, shapes::END_TXN, Rights::NONE.transactional_id(Write), |call| call.transact(end_txn::answer)),
    api(ApiKey::TxnOffsetCommit, 0..=5, 3, shapes::TXN_OFFSET_COMMIT, Rights::NONE.transactional_id(Write).group(Read).topic(Read), |call| call.transact(txn_offset_commit::answer)),
    api(ApiKey::DescribeAcls, 1..=3, 2, shapes::DESCRIBE_ACLS, Rights::NONE.cluster(Describe), |call| call.respond(describe_acls::answer)),
    api(ApiKey::CreateAcls, 1..=3, 2, shapes::CREATE_ACLS, Rights::NONE.cluster(Alter), |call| call.respond(create_acls::answer)),
    api(ApiKey::DeleteAcls, 1..=3, 2, shapes::DELETE_ACLS, Rights::NONE.cluster(Alter), |call| call.respond(delete_acls::answer)),
    api(ApiKey::DescribeConfigs, 1..=4, 4, shapes::DESCRIBE_CONFIGS, Rights::NONE.topic(DescribeConfigs).cluster(DescribeConfigs), |call| call.respond(describe_configs::answer)),
    api(ApiKey::AlterConfigs, 0..=2, 2, shapes::ALTER_CONFIGS, Rights::NONE.topic(AlterConfigs).cluster(AlterConfigs), |call| call.respond(alter_configs::answer)),
    api(ApiKey::DescribeLogDirs, 1..=4, 2, shapes::DESCRIBE_LOG_DIRS, Rights::NONE.cluster(Describe), |call| call.respond(describe_log_dirs::answer)),
    api(ApiKey::SaslAuthenticate, 0..=2, 2, shapes::SASL_AUTHENTICATE, Rights::NONE, |call| begun(Ok(sasl_authenticate::refuse(call)))),
    api(ApiKey::CreatePartitions, 0..=3, 2, shapes::CREATE_PARTITIONS, Rights::NONE.topic(Alter), |call| call.respond(create_partitions::answer)),
    api(ApiKey::DeleteGroups, 0..=2, 2, shapes::DELETE_GROUPS, Rights::NONE.group(Delete), |call| call.coordinate(delete_groups::answer)),
    api(ApiKey::IncrementalAlterConfigs, 0..=1, 1, shapes::INCREMENTAL_ALTER_CONFIGS, Rights::NONE.topic(AlterConfigs).cluster(AlterConfigs), |call| call.respond(incremental_alter_configs::answer)),
    api(ApiKey::OffsetDelete, 0..=0, i16::MAX, shapes::OFFSET_DELETE, Rights::NONE.group(Delete).topic(Read), |call| call.coordinate(offset_delete::answer)),
    api(ApiKey::DescribeClientQuotas, 0..=1, 1, shapes::DESCRIBE_CLIENT_QUOTAS, Rights::NONE.cluster(DescribeConfigs), |call| call.respond(describe_client_quotas::answer)),
    api(ApiKey::DescribeUserScramCredentials, 0..=0, 0, shapes::DESCRIBE_USER_SCRAM_CREDENTIALS, Rights::NONE.cluster(Describe), |call| call.respond(describe_user_scram_credentials::answer)),
    api(ApiKey::AlterUserScramCredentials, 0..=0, 0, shapes::ALTER_USER_SCRAM_CREDENTIALS, Rights::NONE.cluster(Alter), |call| call.respond(alter_user_scram_credentials::answer)),
    api(ApiKey::DescribeCluster, 0..=1, 0, shapes::DESCRIBE_CLUSTER, Rights::NONE.cluster(Describe), |call| call.respond(describe_cluster::answer)),
    api(ApiKey::DescribeProducers, 0..=0, 0, shapes::DESCRIBE_PRODUCERS, Rights::NONE.topic(Read), |call| call.respond(describe_producers::answer)),
    api(ApiKey::DescribeTransactions, 0..=0, 0, shapes::DESCRIBE_TRANSACTIONS, Rights::NONE.transactional_id(Describe).topic(Describe), |call| call.respond(describe_transactions::answer)),
    api(ApiKey::ListTransactions, 0..=2, 0, shapes::LIST_TRANSACTIONS, Rights::NONE.transactional_id(Describe), |call| call.respond(list_transactions::answer)),
    api(ApiKey::ConsumerGroupHeartbeat, 0..=1, 0, shapes::CONSUMER_GROUP_HEARTBEAT, Rights::NONE.group(Read).topic(Describe), |call| call.coordinate(consumer_group_heartbeat::answer)),
    api(ApiKey::ConsumerGroupDescribe, 0..=1, 0, shapes::CONSUMER_GROUP_DESCRIBE, Rights::NONE.group(Describe).topic(Describe), |call| call.coordinate(consumer_group_describe::answer)),
    api(ApiKey::DescribeTopicPartitions, 0..=0, 0, shapes::DESCRIBE_TOPIC_PARTITIONS, Rights::NONE.topic(Describe), |call| call.respond(describe_topic_partitions::answer)),
];

/// Begins to handle a request. Returns its API key, and the response to wait for. `None` ends the connection without a warning: the
/// client sends messages as a broker does, and is none that this one can believe.
///
/// # Errors
/// [`CloseConnection`], if the request can have no response.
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
            rights: api.map_or(&Rights::NONE, |api| &api.rights),
            heard: Arc::clone(&session.heard),
        },
        body: frame.slice(header.bytes..),
        server: Arc::clone(server),
    };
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
        None if key == links::PEER_MESSAGE && server.is_shared => {
            return Ok(peer_message::begin(&call, session).await.map(|pending| (key, pending)));
        }
        None => unserved::begin(&call)?,
    };
    Ok(Some((key, pending)))
}

/// The name of a kind of request, or its number if it is unknown.
fn name(key: i16) -> String {
    ApiKey::try_from(key).map_or_else(|()| key.to_string(), |key| format!("{key:?}"))
}

/// Kafka's number for readers that want no records of transactions that are open or were aborted (`isolation.level`).
const READ_COMMITTED: i8 = 1;

/// The error code of an outcome: 0 for success.
fn code<T>(outcome: &Result<T, ResponseError>) -> i16 {
    outcome.as_ref().err().map_or(0, ResponseError::code)
}

/// The error code and the message of an outcome, for a response that has both.
fn error_fields(outcome: Result<(), (ResponseError, String)>) -> (i16, Option<StrBytes>) {
    match outcome {
        Ok(()) => (0, None),
        Err((error, reason)) => (error.code(), Some(text(&reason))),
    }
}

/// An error with its own words.
fn in_words(error: ResponseError) -> (ResponseError, String) {
    (error, error.to_string())
}

/// The names that come more than once. Kafka answers once to each, with `INVALID_REQUEST`.
fn repeated<'a>(names: impl Iterator<Item = &'a TopicName>) -> HashSet<&'a TopicName> {
    let mut seen = HashSet::new();
    names.filter(|name| !seen.insert(*name)).collect()
}

/// Checks that a group has a name.
fn check_group(group: &str) -> Result<(), ResponseError> {
    if group.is_empty() { Err(ResponseError::InvalidGroupId) } else { Ok(()) }
}

/// The longest text in a response, in bytes. A reason may quote what a client sent, and some versions can write no more
/// than 32 KiB.
const MAX_TEXT_BYTES: usize = 1_000;

/// A text for a response, cut off if it is too long.
fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned())
}

/// An offset or a time as Kafka writes it.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
