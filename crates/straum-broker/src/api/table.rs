//! The table of the supported Kafka APIs: the versions, request schema, permissions and handler of
//! each. `ApiVersions` advertises this table, and `api.rs` dispatches by it.

use std::ops::RangeInclusive;

use kafka_protocol::messages::ApiKey;
use straum_protocol::acl::Operation::{
    Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite,
    Read, Write,
};
use straum_protocol::schema::Field;
use straum_protocol::schemas;

use crate::api::call::{ApiCall, HandlerFuture, ready_handler};
use crate::api::{cluster, configs, groups, queues, records, security, topics, transactions};
use crate::auth::authorizer::RequiredPermissions;

/// The definition of a supported API: its versions, request schema, permissions and handler.
#[derive(Debug)]
pub struct ApiSpec {
    /// The API key.
    pub key: ApiKey,
    /// The supported versions.
    pub versions: RangeInclusive<i16>,
    /// The first flexible version: lengths are varints, and structures have tagged fields
    /// (KIP-482).
    pub first_flexible_version: i16,
    /// The request schema.
    pub schema: &'static [Field],
    /// The permissions that the request requires.
    pub permissions: RequiredPermissions,
    /// The memory for each element of the request's outermost arrays, in bytes: decoded, in the
    /// handler, in a write batch and in the response. A nested element is charged the same, but at
    /// most [`DEFAULT_ELEMENT_BYTES`]. The runners charge what follows the broker's state.
    pub(super) element_bytes: usize,
    /// Starts the handler.
    pub(super) handler: fn(&ApiCall) -> HandlerFuture<'_>,
}

impl ApiSpec {
    /// Returns the lowest version that `ApiVersions` advertises.
    pub fn min_advertised_version(&self) -> i16 {
        // librdkafka disables compression unless `Produce` version 0 is advertised (KAFKA-18659).
        if self.key == ApiKey::Produce { 0 } else { *self.versions.start() }
    }
}

/// The usual [`ApiSpec::element_bytes`]. It covers a partition of a `Produce`.
pub(super) const DEFAULT_ELEMENT_BYTES: usize = 640;

/// The [`ApiSpec::first_flexible_version`] of an API that has no flexible version.
pub(super) const NEVER_FLEXIBLE: i16 = i16::MAX;

/// The supported APIs, ordered by API key.
pub const APIS: &[ApiSpec] = &[
    ApiSpec {
        key: ApiKey::Produce,
        versions: 3..=13,
        first_flexible_version: 9,
        schema: schemas::PRODUCE,
        permissions: RequiredPermissions::NONE.topic(Write).transactional_id(Write),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| Box::pin(records::produce::handle(call)),
    },
    ApiSpec {
        key: ApiKey::Fetch,
        versions: 4..=18,
        first_flexible_version: 12,
        schema: schemas::FETCH,
        permissions: RequiredPermissions::NONE.topic(Read),
        element_bytes: 192, // What a waiting fetch keeps. Its plan is charged as its response.
        handler: |call| ready_handler(records::fetch::handle(call)),
    },
    ApiSpec {
        key: ApiKey::ListOffsets,
        versions: 1..=10,
        first_flexible_version: 6,
        schema: schemas::LIST_OFFSETS,
        permissions: RequiredPermissions::NONE.topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(records::list_offsets::handle),
    },
    ApiSpec {
        key: ApiKey::Metadata,
        versions: 0..=13,
        first_flexible_version: 9,
        schema: schemas::METADATA,
        permissions: RequiredPermissions::NONE.topic(Describe).cluster(Describe),
        element_bytes: 384,
        handler: |call| call.run(topics::metadata::handle),
    },
    ApiSpec {
        key: ApiKey::OffsetCommit,
        versions: 2..=9,
        first_flexible_version: 8,
        schema: schemas::OFFSET_COMMIT,
        permissions: RequiredPermissions::NONE.group(Read).topic(Read),
        element_bytes: 384,
        handler: |call| call.run_in_coordinator(groups::offset_commit::handle),
    },
    ApiSpec {
        key: ApiKey::OffsetFetch,
        versions: 1..=9,
        first_flexible_version: 6,
        schema: schemas::OFFSET_FETCH,
        permissions: RequiredPermissions::NONE.group(Describe).topic(Describe),
        element_bytes: 256,
        handler: |call| call.run_in_coordinator(groups::offset_fetch::handle),
    },
    ApiSpec {
        key: ApiKey::FindCoordinator,
        versions: 0..=6,
        first_flexible_version: 3,
        schema: schemas::FIND_COORDINATOR,
        permissions: RequiredPermissions::NONE.group(Describe).transactional_id(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(groups::find_coordinator::handle),
    },
    // segmentio/kafka-go supports only up to version 1, and brod only version 0.
    ApiSpec {
        key: ApiKey::JoinGroup,
        versions: 0..=9,
        first_flexible_version: 6,
        schema: schemas::JOIN_GROUP,
        permissions: RequiredPermissions::NONE.group(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::join_group::handle),
    },
    ApiSpec {
        key: ApiKey::Heartbeat,
        versions: 0..=4,
        first_flexible_version: 4,
        schema: schemas::HEARTBEAT,
        permissions: RequiredPermissions::NONE.group(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::heartbeat::handle),
    },
    ApiSpec {
        key: ApiKey::LeaveGroup,
        versions: 0..=5,
        first_flexible_version: 4,
        schema: schemas::LEAVE_GROUP,
        permissions: RequiredPermissions::NONE.group(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::leave_group::handle),
    },
    ApiSpec {
        key: ApiKey::SyncGroup,
        versions: 0..=5,
        first_flexible_version: 4,
        schema: schemas::SYNC_GROUP,
        permissions: RequiredPermissions::NONE.group(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::sync_group::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeGroups,
        versions: 0..=6,
        first_flexible_version: 5,
        schema: schemas::DESCRIBE_GROUPS,
        permissions: RequiredPermissions::NONE.group(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::describe_groups::handle),
    },
    ApiSpec {
        key: ApiKey::ListGroups,
        versions: 0..=5,
        first_flexible_version: 3,
        schema: schemas::LIST_GROUPS,
        permissions: RequiredPermissions::NONE.group(Describe).or_cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::list_groups::handle),
    },
    ApiSpec {
        key: ApiKey::SaslHandshake,
        versions: 0..=1,
        first_flexible_version: NEVER_FLEXIBLE,
        schema: schemas::SASL_HANDSHAKE,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| ready_handler(Ok(security::sasl_handshake::reject(call))),
    },
    ApiSpec {
        key: ApiKey::ApiVersions,
        versions: 0..=4,
        first_flexible_version: 3,
        schema: schemas::API_VERSIONS,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| ready_handler(cluster::api_versions::handle(call)),
    },
    ApiSpec {
        key: ApiKey::CreateTopics,
        versions: 2..=7,
        first_flexible_version: 5,
        schema: schemas::CREATE_TOPICS,
        permissions: RequiredPermissions::NONE.topic(Create).or_cluster(Create),
        element_bytes: 6_144,
        handler: |call| call.run(topics::create_topics::handle),
    },
    ApiSpec {
        key: ApiKey::DeleteTopics,
        versions: 1..=6,
        first_flexible_version: 4,
        schema: schemas::DELETE_TOPICS,
        permissions: RequiredPermissions::NONE.topic(Delete).or_cluster(Delete),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(topics::delete_topics::handle),
    },
    ApiSpec {
        key: ApiKey::DeleteRecords,
        versions: 0..=2,
        first_flexible_version: 2,
        schema: schemas::DELETE_RECORDS,
        permissions: RequiredPermissions::NONE.topic(Delete),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(records::delete_records::handle),
    },
    ApiSpec {
        key: ApiKey::InitProducerId,
        versions: 0..=5,
        first_flexible_version: 2,
        schema: schemas::INIT_PRODUCER_ID,
        permissions: RequiredPermissions::NONE.transactional_id(Write).cluster(IdempotentWrite),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::init_producer_id::handle),
    },
    ApiSpec {
        key: ApiKey::OffsetForLeaderEpoch,
        versions: 2..=4,
        first_flexible_version: 4,
        schema: schemas::OFFSET_FOR_LEADER_EPOCH,
        permissions: RequiredPermissions::NONE.topic(Describe).or_cluster(ClusterAction),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(records::offset_for_leader_epoch::handle),
    },
    ApiSpec {
        key: ApiKey::AddPartitionsToTxn,
        versions: 0..=3,
        first_flexible_version: 3,
        schema: schemas::ADD_PARTITIONS_TO_TXN,
        permissions: RequiredPermissions::NONE.transactional_id(Write).topic(Write),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::add_partitions_to_txn::handle),
    },
    ApiSpec {
        key: ApiKey::AddOffsetsToTxn,
        versions: 0..=4,
        first_flexible_version: 3,
        schema: schemas::ADD_OFFSETS_TO_TXN,
        permissions: RequiredPermissions::NONE.transactional_id(Write).group(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::add_offsets_to_txn::handle),
    },
    ApiSpec {
        key: ApiKey::EndTxn,
        versions: 0..=5,
        first_flexible_version: 3,
        schema: schemas::END_TXN,
        permissions: RequiredPermissions::NONE.transactional_id(Write),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::end_txn::handle),
    },
    ApiSpec {
        key: ApiKey::WriteTxnMarkers,
        versions: 1..=1,
        first_flexible_version: 1,
        schema: schemas::WRITE_TXN_MARKERS,
        permissions: RequiredPermissions::NONE.cluster(Alter).or_cluster(ClusterAction),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::write_txn_markers::handle),
    },
    ApiSpec {
        key: ApiKey::TxnOffsetCommit,
        versions: 0..=5,
        first_flexible_version: 3,
        schema: schemas::TXN_OFFSET_COMMIT,
        permissions: RequiredPermissions::NONE.transactional_id(Write).group(Read).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(transactions::txn_offset_commit::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeAcls,
        versions: 1..=3,
        first_flexible_version: 2,
        schema: schemas::DESCRIBE_ACLS,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(security::describe_acls::handle),
    },
    ApiSpec {
        key: ApiKey::CreateAcls,
        versions: 1..=3,
        first_flexible_version: 2,
        schema: schemas::CREATE_ACLS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::create_acls::handle),
    },
    ApiSpec {
        key: ApiKey::DeleteAcls,
        versions: 1..=3,
        first_flexible_version: 2,
        schema: schemas::DELETE_ACLS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::delete_acls::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeConfigs,
        versions: 1..=4,
        first_flexible_version: 4,
        schema: schemas::DESCRIBE_CONFIGS,
        permissions: RequiredPermissions::NONE
            .topic(DescribeConfigs)
            .group(DescribeConfigs)
            .cluster(DescribeConfigs),
        element_bytes: 1_536,
        handler: |call| call.run(configs::describe_configs::handle),
    },
    ApiSpec {
        key: ApiKey::AlterConfigs,
        versions: 0..=2,
        first_flexible_version: 2,
        schema: schemas::ALTER_CONFIGS,
        permissions: RequiredPermissions::NONE
            .topic(AlterConfigs)
            .group(AlterConfigs)
            .cluster(AlterConfigs),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(configs::alter_configs::handle),
    },
    ApiSpec {
        key: ApiKey::AlterReplicaLogDirs,
        versions: 1..=2,
        first_flexible_version: 2,
        schema: schemas::ALTER_REPLICA_LOG_DIRS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(cluster::alter_replica_log_dirs::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeLogDirs,
        versions: 1..=4,
        first_flexible_version: 2,
        schema: schemas::DESCRIBE_LOG_DIRS,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(cluster::describe_log_dirs::handle),
    },
    ApiSpec {
        key: ApiKey::SaslAuthenticate,
        versions: 0..=2,
        first_flexible_version: 2,
        schema: schemas::SASL_AUTHENTICATE,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| ready_handler(Ok(security::sasl_authenticate::reject(call))),
    },
    ApiSpec {
        key: ApiKey::CreatePartitions,
        versions: 0..=3,
        first_flexible_version: 2,
        schema: schemas::CREATE_PARTITIONS,
        permissions: RequiredPermissions::NONE.topic(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(topics::create_partitions::handle),
    },
    ApiSpec {
        key: ApiKey::CreateDelegationToken,
        versions: 1..=3,
        first_flexible_version: 2,
        schema: schemas::CREATE_DELEGATION_TOKEN,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::delegation_tokens::create),
    },
    ApiSpec {
        key: ApiKey::RenewDelegationToken,
        versions: 1..=2,
        first_flexible_version: 2,
        schema: schemas::RENEW_DELEGATION_TOKEN,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::delegation_tokens::renew),
    },
    ApiSpec {
        key: ApiKey::ExpireDelegationToken,
        versions: 1..=2,
        first_flexible_version: 2,
        schema: schemas::RENEW_DELEGATION_TOKEN,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::delegation_tokens::expire),
    },
    ApiSpec {
        key: ApiKey::DescribeDelegationToken,
        versions: 1..=3,
        first_flexible_version: 2,
        schema: schemas::DESCRIBE_DELEGATION_TOKEN,
        permissions: RequiredPermissions::NONE,
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::delegation_tokens::describe),
    },
    ApiSpec {
        key: ApiKey::DeleteGroups,
        versions: 0..=2,
        first_flexible_version: 2,
        schema: schemas::DELETE_GROUPS,
        permissions: RequiredPermissions::NONE.group(Delete),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(groups::delete_groups::handle),
    },
    ApiSpec {
        key: ApiKey::ElectLeaders,
        versions: 0..=2,
        first_flexible_version: 2,
        schema: schemas::ELECT_LEADERS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(topics::elect_leaders::handle),
    },
    ApiSpec {
        key: ApiKey::IncrementalAlterConfigs,
        versions: 0..=1,
        first_flexible_version: 1,
        schema: schemas::INCREMENTAL_ALTER_CONFIGS,
        permissions: RequiredPermissions::NONE
            .topic(AlterConfigs)
            .group(AlterConfigs)
            .cluster(AlterConfigs),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(configs::incremental_alter_configs::handle),
    },
    ApiSpec {
        key: ApiKey::AlterPartitionReassignments,
        versions: 0..=1,
        first_flexible_version: 0,
        schema: schemas::ALTER_PARTITION_REASSIGNMENTS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(topics::alter_partition_reassignments::handle),
    },
    ApiSpec {
        key: ApiKey::ListPartitionReassignments,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::LIST_PARTITION_REASSIGNMENTS,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(topics::list_partition_reassignments::handle),
    },
    ApiSpec {
        key: ApiKey::OffsetDelete,
        versions: 0..=0,
        first_flexible_version: NEVER_FLEXIBLE,
        schema: schemas::OFFSET_DELETE,
        permissions: RequiredPermissions::NONE.group(Delete).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::offset_delete::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeClientQuotas,
        versions: 0..=1,
        first_flexible_version: 1,
        schema: schemas::DESCRIBE_CLIENT_QUOTAS,
        permissions: RequiredPermissions::NONE.cluster(DescribeConfigs),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(configs::describe_client_quotas::handle),
    },
    ApiSpec {
        key: ApiKey::AlterClientQuotas,
        versions: 0..=1,
        first_flexible_version: 1,
        schema: schemas::ALTER_CLIENT_QUOTAS,
        permissions: RequiredPermissions::NONE.cluster(AlterConfigs),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(configs::alter_client_quotas::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeUserScramCredentials,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_USER_SCRAM_CREDENTIALS,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(security::describe_user_scram_credentials::handle),
    },
    ApiSpec {
        key: ApiKey::AlterUserScramCredentials,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::ALTER_USER_SCRAM_CREDENTIALS,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(security::alter_user_scram_credentials::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeQuorum,
        versions: 0..=2,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_QUORUM,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(cluster::describe_quorum::handle),
    },
    ApiSpec {
        key: ApiKey::UpdateFeatures,
        versions: 0..=2,
        first_flexible_version: 0,
        schema: schemas::UPDATE_FEATURES,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(cluster::update_features::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeCluster,
        versions: 0..=2,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_CLUSTER,
        permissions: RequiredPermissions::NONE.cluster(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(cluster::describe_cluster::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeProducers,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_PRODUCERS,
        permissions: RequiredPermissions::NONE.topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(records::describe_producers::handle),
    },
    ApiSpec {
        key: ApiKey::UnregisterBroker,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::UNREGISTER_BROKER,
        permissions: RequiredPermissions::NONE.cluster(Alter),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(cluster::unregister_broker::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeTransactions,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_TRANSACTIONS,
        permissions: RequiredPermissions::NONE.transactional_id(Describe).topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::describe_transactions::handle),
    },
    ApiSpec {
        key: ApiKey::ListTransactions,
        versions: 0..=2,
        first_flexible_version: 0,
        schema: schemas::LIST_TRANSACTIONS,
        permissions: RequiredPermissions::NONE.transactional_id(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(transactions::list_transactions::handle),
    },
    ApiSpec {
        key: ApiKey::ConsumerGroupHeartbeat,
        versions: 0..=1,
        first_flexible_version: 0,
        schema: schemas::CONSUMER_GROUP_HEARTBEAT,
        permissions: RequiredPermissions::NONE.group(Read).topic(Describe),
        element_bytes: 192,
        handler: |call| call.run(groups::consumer_group_heartbeat::handle),
    },
    ApiSpec {
        key: ApiKey::ConsumerGroupDescribe,
        versions: 0..=1,
        first_flexible_version: 0,
        schema: schemas::CONSUMER_GROUP_DESCRIBE,
        permissions: RequiredPermissions::NONE.group(Describe).topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(groups::consumer_group_describe::handle),
    },
    ApiSpec {
        key: ApiKey::ListConfigResources,
        versions: 0..=1,
        first_flexible_version: 0,
        schema: schemas::LIST_CONFIG_RESOURCES,
        permissions: RequiredPermissions::NONE.cluster(DescribeConfigs),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(configs::list_config_resources::handle),
    },
    ApiSpec {
        key: ApiKey::DescribeTopicPartitions,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_TOPIC_PARTITIONS,
        permissions: RequiredPermissions::NONE.topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_metadata_read(topics::describe_topic_partitions::handle),
    },
    ApiSpec {
        key: ApiKey::ShareGroupHeartbeat,
        versions: 1..=1,
        first_flexible_version: 0,
        schema: schemas::SHARE_GROUP_HEARTBEAT,
        permissions: RequiredPermissions::NONE.group(Read).topic(Describe),
        element_bytes: 192,
        handler: |call| call.run_in_coordinator(queues::share_group_heartbeat::handle),
    },
    ApiSpec {
        key: ApiKey::ShareGroupDescribe,
        versions: 1..=1,
        first_flexible_version: 0,
        schema: schemas::CONSUMER_GROUP_DESCRIBE,
        permissions: RequiredPermissions::NONE.group(Describe).topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(queues::share_group_describe::handle),
    },
    ApiSpec {
        key: ApiKey::ShareFetch,
        versions: 1..=2,
        first_flexible_version: 0,
        schema: schemas::SHARE_FETCH,
        permissions: RequiredPermissions::NONE.group(Read).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| ready_handler(queues::share_fetch::handle(call)),
    },
    ApiSpec {
        key: ApiKey::ShareAcknowledge,
        versions: 1..=2,
        first_flexible_version: 0,
        schema: schemas::SHARE_ACKNOWLEDGE,
        permissions: RequiredPermissions::NONE.group(Read).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| ready_handler(queues::share_fetch::handle(call)),
    },
    ApiSpec {
        key: ApiKey::DescribeShareGroupOffsets,
        versions: 0..=1,
        first_flexible_version: 0,
        schema: schemas::DESCRIBE_SHARE_GROUP_OFFSETS,
        permissions: RequiredPermissions::NONE.group(Describe).topic(Describe),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run_in_coordinator(queues::describe_share_group_offsets::handle),
    },
    ApiSpec {
        key: ApiKey::AlterShareGroupOffsets,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::ALTER_SHARE_GROUP_OFFSETS,
        permissions: RequiredPermissions::NONE.group(Read).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(queues::alter_share_group_offsets::handle),
    },
    ApiSpec {
        key: ApiKey::DeleteShareGroupOffsets,
        versions: 0..=0,
        first_flexible_version: 0,
        schema: schemas::DELETE_SHARE_GROUP_OFFSETS,
        permissions: RequiredPermissions::NONE.group(Delete).topic(Read),
        element_bytes: DEFAULT_ELEMENT_BYTES,
        handler: |call| call.run(queues::delete_share_group_offsets::handle),
    },
];

// The table is ordered by API key, and so lists no API twice.
const _: () = {
    let mut index = 1;
    while index < APIS.len() {
        assert!((APIS[index - 1].key as i16) < APIS[index].key as i16);
        index += 1;
    }
};
