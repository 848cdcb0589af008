//! The schema of each supported request, following Kafka's message definitions. Each doc comment
//! lists the fields in wire order.

use super::schema::{Field, FieldKind};

const fn fixed_width(bytes: usize) -> Field {
    Field::new(FieldKind::Fixed(bytes))
}

const fn int_array(bytes: usize) -> Field {
    Field::new(FieldKind::FixedArray(bytes))
}

const fn struct_array(fields: &'static [Field]) -> Field {
    Field::new(FieldKind::StructArray(fields))
}

const STRING: Field = Field::new(FieldKind::String);
const I8: Field = fixed_width(1);
const I16: Field = fixed_width(2);
const I32: Field = fixed_width(4);
const I64: Field = fixed_width(8);
const UUID: Field = fixed_width(16);

/// Client software name and version.
pub const API_VERSIONS: &[Field] = &[STRING.since_version(3), STRING.since_version(3)];

/// SASL mechanism.
pub const SASL_HANDSHAKE: &[Field] = &[STRING];

/// SASL token.
pub const SASL_AUTHENTICATE: &[Field] = &[Field::new(FieldKind::Bytes)];

/// Usernames.
pub const DESCRIBE_USER_SCRAM_CREDENTIALS: &[Field] = &[struct_array(&[STRING])];

/// Deletions (user, mechanism) and upsertions (user, mechanism, iterations, salt, salted password).
pub const ALTER_USER_SCRAM_CREDENTIALS: &[Field] = &[
    struct_array(&[STRING, I8]),
    struct_array(&[STRING, I8, I32, Field::new(FieldKind::Bytes), Field::new(FieldKind::Bytes)]),
];

/// Topics, whether to auto-create them, and whether to include authorized operations.
pub const METADATA: &[Field] = &[
    struct_array(&[UUID.since_version(10), STRING]),
    I8.since_version(4),
    I8.between_versions(8, 10),
    I8.since_version(8),
];

/// Transactional id, acks, timeout, and the records for each partition.
pub const PRODUCE: &[Field] = &[
    STRING.since_version(3),
    I16,
    I32,
    struct_array(&[
        STRING.between_versions(0, 12),
        UUID.since_version(13),
        struct_array(&[I32, Field::new(FieldKind::Bytes)]),
    ]),
];

/// Replica id, max wait, min bytes, max bytes, isolation level, session id and epoch, partitions,
/// forgotten partitions, and rack id.
pub const FETCH: &[Field] = &[
    I32.between_versions(0, 14),
    I32,
    I32,
    I32,
    I8,
    I32.since_version(7),
    I32.since_version(7),
    struct_array(&[
        STRING.between_versions(0, 12),
        UUID.since_version(13),
        struct_array(&[
            I32,
            I32.since_version(9),
            I64,
            I32.since_version(12),
            I64.since_version(5),
            I32,
            Field::new(FieldKind::Tagged { tag: 0, bytes: 16 }).since_version(17),
            Field::new(FieldKind::Tagged { tag: 1, bytes: 8 }).since_version(18),
        ]),
    ]),
    struct_array(&[STRING.between_versions(0, 12), UUID.since_version(13), int_array(4)])
        .since_version(7),
    STRING.since_version(11),
];

/// Replica id, isolation level, and a timestamp for each partition.
pub const LIST_OFFSETS: &[Field] = &[
    I32,
    I8.since_version(2),
    struct_array(&[STRING, struct_array(&[I32, I32.since_version(4), I64])]),
    I32.since_version(10),
];

/// Transactional id, transaction timeout, producer id and producer epoch.
pub const INIT_PRODUCER_ID: &[Field] = &[STRING, I32, I64.since_version(3), I16.since_version(3)];

/// Transactional id, producer id, producer epoch and partitions. Clients only send versions up to
/// 3.
pub const ADD_PARTITIONS_TO_TXN: &[Field] =
    &[STRING, I64, I16, struct_array(&[STRING, int_array(4)])];

/// Transactional id, producer id, producer epoch and group id.
pub const ADD_OFFSETS_TO_TXN: &[Field] = &[STRING, I64, I16, STRING];

/// Transactional id, producer id, producer epoch, and whether to commit.
pub const END_TXN: &[Field] = &[STRING, I64, I16, I8];

/// Transactional id, group id, producer id, producer epoch, generation, member id, instance id, and
/// the offset, leader epoch and metadata for each partition.
pub const TXN_OFFSET_COMMIT: &[Field] = &[
    STRING,
    STRING,
    I64,
    I16,
    I32.since_version(3),
    STRING.since_version(3),
    STRING.since_version(3),
    struct_array(&[STRING, struct_array(&[I32, I64, I32.since_version(2), STRING])]),
];

/// Topics and their partitions.
pub const DESCRIBE_PRODUCERS: &[Field] = &[struct_array(&[STRING, int_array(4)])];

/// Transactional ids.
pub const DESCRIBE_TRANSACTIONS: &[Field] = &[Field::new(FieldKind::StringArray)];

/// Filters by state, producer id, minimum duration and transactional id pattern.
pub const LIST_TRANSACTIONS: &[Field] = &[
    Field::new(FieldKind::StringArray),
    int_array(8),
    I64.since_version(1),
    STRING.since_version(2),
];

/// Key (before version 4), key type, and keys (from version 4).
pub const FIND_COORDINATOR: &[Field] = &[
    STRING.between_versions(0, 3),
    I8.since_version(1),
    Field::new(FieldKind::StringArray).since_version(4),
];

/// Topics with their assignments and configs, timeout, and whether to only validate.
pub const CREATE_TOPICS: &[Field] = &[
    struct_array(&[
        STRING,
        I32,
        I16,
        struct_array(&[I32, int_array(4)]),
        struct_array(&[STRING, STRING]),
    ]),
    I32,
    I8,
];

/// Topics by name or id, and timeout.
pub const DELETE_TOPICS: &[Field] = &[
    struct_array(&[STRING, UUID]).since_version(6),
    Field::new(FieldKind::StringArray).between_versions(0, 5),
    I32,
];

/// Topics with their new partition count, timeout, and whether to only validate.
pub const CREATE_PARTITIONS: &[Field] =
    &[struct_array(&[STRING, I32, struct_array(&[int_array(4)])]), I32, I8];

/// An offset for each partition, and timeout.
pub const DELETE_RECORDS: &[Field] = &[struct_array(&[STRING, struct_array(&[I32, I64])]), I32];

/// Resources with config names, and whether to include synonyms and documentation.
pub const DESCRIBE_CONFIGS: &[Field] =
    &[struct_array(&[I8, STRING, Field::new(FieldKind::StringArray)]), I8, I8.since_version(3)];

/// Resources with config operations, and whether to only validate.
pub const INCREMENTAL_ALTER_CONFIGS: &[Field] =
    &[struct_array(&[I8, STRING, struct_array(&[STRING, I8, STRING])]), I8];

/// Whether to include authorized operations, endpoint type, and whether to include fenced brokers.
pub const DESCRIBE_CLUSTER: &[Field] = &[I8, I8.since_version(1), I8.since_version(2)];

/// Topics and their partitions.
pub const DESCRIBE_LOG_DIRS: &[Field] = &[struct_array(&[STRING, int_array(4)])];

/// Topics, partition limit and cursor.
pub const DESCRIBE_TOPIC_PARTITIONS: &[Field] =
    &[struct_array(&[STRING]), I32, Field::new(FieldKind::NullableStruct(&[STRING, I32]))];

/// Replica id, and the leader epochs for each partition.
pub const OFFSET_FOR_LEADER_EPOCH: &[Field] =
    &[I32.since_version(3), struct_array(&[STRING, struct_array(&[I32, I32, I32])])];

/// Group id, generation, member id, instance id, retention time, and the offset, leader epoch and
/// metadata for each partition.
pub const OFFSET_COMMIT: &[Field] = &[
    STRING,
    I32,
    STRING,
    STRING.since_version(7),
    I64.between_versions(2, 4),
    struct_array(&[STRING, struct_array(&[I32, I64, I32.since_version(6), STRING])]),
];

/// One group with its partitions (or, from version 8, several groups), and whether to require
/// stable offsets.
pub const OFFSET_FETCH: &[Field] = &[
    STRING.between_versions(0, 7),
    struct_array(&[STRING, int_array(4)]).between_versions(0, 7),
    struct_array(&[
        STRING,
        STRING.since_version(9),
        I32.since_version(9),
        struct_array(&[STRING, int_array(4)]),
    ])
    .since_version(8),
    I8.since_version(7),
];

/// Group id and partitions.
pub const OFFSET_DELETE: &[Field] = &[STRING, struct_array(&[STRING, struct_array(&[I32])])];

/// Group id, session and rebalance timeouts, member id, instance id, protocol type, protocols with
/// their metadata, and reason.
pub const JOIN_GROUP: &[Field] = &[
    STRING,
    I32,
    I32.since_version(1),
    STRING,
    STRING.since_version(5),
    STRING,
    struct_array(&[STRING, Field::new(FieldKind::Bytes)]),
    STRING.since_version(8),
];

/// Group id, generation, member id, instance id, protocol type and name, and each member's
/// assignment.
pub const SYNC_GROUP: &[Field] = &[
    STRING,
    I32,
    STRING,
    STRING.since_version(3),
    STRING.since_version(5),
    STRING.since_version(5),
    struct_array(&[STRING, Field::new(FieldKind::Bytes)]),
];

/// Group id, generation, member id and instance id.
pub const HEARTBEAT: &[Field] = &[STRING, I32, STRING, STRING.since_version(3)];

/// Group id, and one member id (or, from version 3, several members with instance id and reason).
pub const LEAVE_GROUP: &[Field] = &[
    STRING,
    STRING.between_versions(0, 2),
    struct_array(&[STRING, STRING, STRING.since_version(5)]).since_version(3),
];

/// Group ids, and whether to include authorized operations.
pub const DESCRIBE_GROUPS: &[Field] = &[Field::new(FieldKind::StringArray), I8.since_version(3)];

/// Filters by group state and type.
pub const LIST_GROUPS: &[Field] = &[
    Field::new(FieldKind::StringArray).since_version(4),
    Field::new(FieldKind::StringArray).since_version(5),
];

/// Group ids.
pub const DELETE_GROUPS: &[Field] = &[Field::new(FieldKind::StringArray)];

/// Group id, member id, member epoch, instance id, rack id, rebalance timeout, subscription,
/// assignor and owned partitions.
pub const CONSUMER_GROUP_HEARTBEAT: &[Field] = &[
    STRING,
    STRING,
    I32,
    STRING,
    STRING,
    I32,
    Field::new(FieldKind::StringArray),
    STRING.since_version(1),
    STRING,
    struct_array(&[UUID, int_array(4)]),
];

/// Group id, member id, member epoch, rack and subscribed topic names.
pub const SHARE_GROUP_HEARTBEAT: &[Field] =
    &[STRING, STRING, I32, STRING, Field::new(FieldKind::StringArray)];

/// Group ids, and whether to include authorized operations. `ShareGroupDescribe` has the same.
pub const CONSUMER_GROUP_DESCRIBE: &[Field] = &[Field::new(FieldKind::StringArray), I8];

/// Topics with partitions, each with acknowledgements: first offset, last offset and types.
const SHARE_TOPICS: Field = struct_array(&[
    UUID,
    struct_array(&[I32, struct_array(&[I64, I64, Field::new(FieldKind::Bytes)])]),
]);

/// Group id, member id, session epoch, max wait, min bytes, max bytes, max records, batch size,
/// acquire mode, whether it renews locks, partitions, and forgotten partitions.
pub const SHARE_FETCH: &[Field] = &[
    STRING,
    STRING,
    I32,
    I32,
    I32,
    I32,
    I32,
    I32,
    I8.since_version(2),
    I8.since_version(2),
    SHARE_TOPICS,
    struct_array(&[UUID, int_array(4)]),
];

/// Group id, member id, session epoch, whether it renews locks, and partitions.
pub const SHARE_ACKNOWLEDGE: &[Field] = &[STRING, STRING, I32, I8.since_version(2), SHARE_TOPICS];

/// Groups, each with its id and its partitions.
pub const DESCRIBE_SHARE_GROUP_OFFSETS: &[Field] =
    &[struct_array(&[STRING, struct_array(&[STRING, int_array(4)])])];

/// Group id, and the start offset for each partition.
pub const ALTER_SHARE_GROUP_OFFSETS: &[Field] =
    &[STRING, struct_array(&[STRING, struct_array(&[I32, I64])])];

/// Group id and topics.
pub const DELETE_SHARE_GROUP_OFFSETS: &[Field] = &[STRING, struct_array(&[STRING])];

/// Resource type, resource name, pattern type, principal, host, operation and permission type.
pub const DESCRIBE_ACLS: &[Field] = &[I8, STRING, I8, STRING, STRING, I8, I8];

/// ACL bindings, each with the fields of [`DESCRIBE_ACLS`].
pub const CREATE_ACLS: &[Field] = &[struct_array(DESCRIBE_ACLS)];

/// ACL filters, each with the fields of [`DESCRIBE_ACLS`].
pub const DELETE_ACLS: &[Field] = &[struct_array(DESCRIBE_ACLS)];

/// Filter components (entity type, match type, name), and whether the match is strict.
pub const DESCRIBE_CLIENT_QUOTAS: &[Field] = &[struct_array(&[STRING, I8, STRING]), I8];

/// Entries, each with an entity (type, name) and operations (key, value, whether to remove), and
/// whether to only validate.
pub const ALTER_CLIENT_QUOTAS: &[Field] =
    &[struct_array(&[struct_array(&[STRING, STRING]), struct_array(&[STRING, I64, I8])]), I8];

/// Resources with configs, and whether to only validate.
pub const ALTER_CONFIGS: &[Field] =
    &[struct_array(&[I8, STRING, struct_array(&[STRING, STRING])]), I8];

/// Markers: producer id, producer epoch, whether to commit, partitions and coordinator epoch.
pub const WRITE_TXN_MARKERS: &[Field] =
    &[struct_array(&[I64, I16, I8, struct_array(&[STRING, int_array(4)]), I32])];

/// Directories, each with the partitions to move there.
pub const ALTER_REPLICA_LOG_DIRS: &[Field] =
    &[struct_array(&[STRING, struct_array(&[STRING, int_array(4)])])];

/// The owner's principal type and name, renewers, and maximum lifetime.
pub const CREATE_DELEGATION_TOKEN: &[Field] =
    &[STRING.since_version(3), STRING.since_version(3), struct_array(&[STRING, STRING]), I64];

/// The token's HMAC, and a period. `ExpireDelegationToken` has the same fields.
pub const RENEW_DELEGATION_TOKEN: &[Field] = &[Field::new(FieldKind::Bytes), I64];

/// Owners, each with a principal type and name.
pub const DESCRIBE_DELEGATION_TOKEN: &[Field] = &[struct_array(&[STRING, STRING])];

/// Election type, partitions and timeout.
pub const ELECT_LEADERS: &[Field] =
    &[I8.since_version(1), struct_array(&[STRING, int_array(4)]), I32];

/// Timeout, whether the replication factor may change, and the replicas for each partition.
pub const ALTER_PARTITION_REASSIGNMENTS: &[Field] =
    &[I32, I8.since_version(1), struct_array(&[STRING, struct_array(&[I32, int_array(4)])])];

/// Timeout and partitions.
pub const LIST_PARTITION_REASSIGNMENTS: &[Field] = &[I32, struct_array(&[STRING, int_array(4)])];

/// Topics and their partitions.
pub const DESCRIBE_QUORUM: &[Field] = &[struct_array(&[STRING, struct_array(&[I32])])];

/// Timeout, updates (feature, level, and whether it may be a downgrade), and whether to only
/// validate.
pub const UPDATE_FEATURES: &[Field] = &[I32, struct_array(&[STRING, I16, I8]), I8.since_version(1)];

/// Broker id.
pub const UNREGISTER_BROKER: &[Field] = &[I32];

/// Resource types.
pub const LIST_CONFIG_RESOURCES: &[Field] = &[int_array(1).since_version(1)];
