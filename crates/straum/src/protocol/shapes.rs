//! The shape of each request that is served, as in Kafka's message definitions.

use super::shape::{Field, FieldKind};

const fn fixed(bytes: usize) -> Field {
    Field::new(FieldKind::Fixed(bytes))
}

const fn numbers(bytes: usize) -> Field {
    Field::new(FieldKind::Numbers(bytes))
}

const fn structures(fields: &'static [Field]) -> Field {
    Field::new(FieldKind::Structures(fields))
}

const TEXT: Field = Field::new(FieldKind::Text);
const I8: Field = fixed(1);
const I16: Field = fixed(2);
const I32: Field = fixed(4);
const I64: Field = fixed(8);
const UUID: Field = fixed(16);

/// The client's name and version.
pub const API_VERSIONS: &[Field] = &[TEXT.from(3), TEXT.from(3)];

/// The mechanism of a login.
pub const SASL_HANDSHAKE: &[Field] = &[TEXT];

/// A token of a login.
pub const SASL_AUTHENTICATE: &[Field] = &[Field::new(FieldKind::Bytes)];

/// Users.
pub const DESCRIBE_USER_SCRAM_CREDENTIALS: &[Field] = &[structures(&[TEXT])];

/// Users to remove, with a mechanism; then users with mechanism, iterations, salt and salted password.
pub const ALTER_USER_SCRAM_CREDENTIALS: &[Field] = &[
    structures(&[TEXT, I8]),
    structures(&[TEXT, I8, I32, Field::new(FieldKind::Bytes), Field::new(FieldKind::Bytes)]),
];

/// Topics, whether to create them, and whether to list the allowed operations.
pub const METADATA: &[Field] =
    &[structures(&[UUID.from(10), TEXT]), I8.from(4), I8.between(8, 10), I8.from(8)];

/// Transactional id, acks, time-out; then topics of partitions of records.
pub const PRODUCE: &[Field] = &[
    TEXT.from(3),
    I16,
    I32,
    structures(&[TEXT, structures(&[I32, Field::new(FieldKind::Bytes)])]),
];

/// Replica, wait, least and most bytes, isolation, session; then topics of partitions, forgotten ones, and the rack.
pub const FETCH: &[Field] = &[
    I32.between(0, 14),
    I32,
    I32,
    I32,
    I8,
    I32.from(7),
    I32.from(7),
    structures(&[
        TEXT.between(0, 12),
        UUID.from(13),
        structures(&[I32, I32.from(9), I64, I32.from(12), I64.from(5), I32]),
    ]),
    structures(&[TEXT.between(0, 12), UUID.from(13), numbers(4)]).from(7),
    TEXT.from(11),
];

/// Replica, isolation; then topics of partitions with times.
pub const LIST_OFFSETS: &[Field] =
    &[I32, I8.from(2), structures(&[TEXT, structures(&[I32, I32.from(4), I64])])];

/// Transactional id, its time-out, and the producer's id and epoch.
pub const INIT_PRODUCER_ID: &[Field] = &[TEXT, I32, I64.from(3), I16.from(3)];

/// Transactional id, the producer's id and epoch; then topics of partitions. Clients send no later version than 3.
pub const ADD_PARTITIONS_TO_TXN: &[Field] = &[TEXT, I64, I16, structures(&[TEXT, numbers(4)])];

/// Transactional id, the producer's id and epoch, and the group.
pub const ADD_OFFSETS_TO_TXN: &[Field] = &[TEXT, I64, I16, TEXT];

/// Transactional id, the producer's id and epoch, and whether to commit.
pub const END_TXN: &[Field] = &[TEXT, I64, I16, I8];

/// Transactional id, group, the producer's id and epoch, generation, member, instance; then topics of partitions with offsets, epochs
/// and metadata.
pub const TXN_OFFSET_COMMIT: &[Field] = &[
    TEXT,
    TEXT,
    I64,
    I16,
    I32.from(3),
    TEXT.from(3),
    TEXT.from(3),
    structures(&[TEXT, structures(&[I32, I64, I32.from(2), TEXT])]),
];

/// Topics of partitions.
pub const DESCRIBE_PRODUCERS: &[Field] = &[structures(&[TEXT, numbers(4)])];

/// Transactional ids.
pub const DESCRIBE_TRANSACTIONS: &[Field] = &[Field::new(FieldKind::Texts)];

/// States, producers, the least age, and a pattern for transactional ids.
pub const LIST_TRANSACTIONS: &[Field] =
    &[Field::new(FieldKind::Texts), numbers(8), I64.from(1), TEXT.from(2)];

/// One key or several, and the kind of coordinator.
pub const FIND_COORDINATOR: &[Field] =
    &[TEXT.between(0, 3), I8.from(1), Field::new(FieldKind::Texts).from(4)];

/// Topics with assignments and configurations, time-out, and whether only to validate.
pub const CREATE_TOPICS: &[Field] = &[
    structures(&[TEXT, I32, I16, structures(&[I32, numbers(4)]), structures(&[TEXT, TEXT])]),
    I32,
    I8,
];

/// Topics by name or id, and a time-out.
pub const DELETE_TOPICS: &[Field] =
    &[structures(&[TEXT, UUID]).from(6), Field::new(FieldKind::Texts).between(0, 5), I32];

/// Topics with their new number of partitions, time-out, and whether only to validate.
pub const CREATE_PARTITIONS: &[Field] =
    &[structures(&[TEXT, I32, structures(&[numbers(4)])]), I32, I8];

/// Topics of partitions with offsets, and a time-out.
pub const DELETE_RECORDS: &[Field] = &[structures(&[TEXT, structures(&[I32, I64])]), I32];

/// Resources with the names of configurations, and whether to add synonyms and documentation.
pub const DESCRIBE_CONFIGS: &[Field] =
    &[structures(&[I8, TEXT, Field::new(FieldKind::Texts)]), I8, I8.from(3)];

/// Resources with changes of configurations, and whether only to validate.
pub const INCREMENTAL_ALTER_CONFIGS: &[Field] =
    &[structures(&[I8, TEXT, structures(&[TEXT, I8, TEXT])]), I8];

/// Whether to list the allowed operations, and the kind of endpoint.
pub const DESCRIBE_CLUSTER: &[Field] = &[I8, I8.from(1)];

/// Topics of partitions.
pub const DESCRIBE_LOG_DIRS: &[Field] = &[structures(&[TEXT, numbers(4)])];

/// Topics, a limit, and the partition to go on with.
pub const DESCRIBE_TOPIC_PARTITIONS: &[Field] =
    &[structures(&[TEXT]), I32, Field::new(FieldKind::Optional(&[TEXT, I32]))];

/// Replica; then topics of partitions with epochs.
pub const OFFSET_FOR_LEADER_EPOCH: &[Field] =
    &[I32.from(3), structures(&[TEXT, structures(&[I32, I32, I32])])];

/// Group, generation, member, instance, how long to keep; then topics of partitions with offsets, epochs and metadata.
pub const OFFSET_COMMIT: &[Field] = &[
    TEXT,
    I32,
    TEXT,
    TEXT.from(7),
    I64.between(2, 4),
    structures(&[TEXT, structures(&[I32, I64, I32.from(6), TEXT])]),
];

/// One group with topics of partitions, or several with a member each; and whether to wait for transactions.
pub const OFFSET_FETCH: &[Field] = &[
    TEXT.between(0, 7),
    structures(&[TEXT, numbers(4)]).between(0, 7),
    structures(&[TEXT, TEXT.from(9), I32.from(9), structures(&[TEXT, numbers(4)])]).from(8),
    I8.from(7),
];

/// Group; then topics of partitions.
pub const OFFSET_DELETE: &[Field] = &[TEXT, structures(&[TEXT, structures(&[I32])])];

/// Group, time-outs, member, instance, protocol type; then protocols with metadata, and the reason.
pub const JOIN_GROUP: &[Field] = &[
    TEXT,
    I32,
    I32.from(1),
    TEXT,
    TEXT.from(5),
    TEXT,
    structures(&[TEXT, Field::new(FieldKind::Bytes)]),
    TEXT.from(8),
];

/// Group, generation, member, instance, protocol; then the assignment of each member.
pub const SYNC_GROUP: &[Field] = &[
    TEXT,
    I32,
    TEXT,
    TEXT.from(3),
    TEXT.from(5),
    TEXT.from(5),
    structures(&[TEXT, Field::new(FieldKind::Bytes)]),
];

/// Group, generation, member and instance.
pub const HEARTBEAT: &[Field] = &[TEXT, I32, TEXT, TEXT.from(3)];

/// Group, and one member or several with their instances and reasons.
pub const LEAVE_GROUP: &[Field] =
    &[TEXT, TEXT.between(0, 2), structures(&[TEXT, TEXT, TEXT.from(5)]).from(3)];

/// Groups, and whether to list the allowed operations.
pub const DESCRIBE_GROUPS: &[Field] = &[Field::new(FieldKind::Texts), I8.from(3)];

/// States and types of groups.
pub const LIST_GROUPS: &[Field] =
    &[Field::new(FieldKind::Texts).from(4), Field::new(FieldKind::Texts).from(5)];

/// Groups.
pub const DELETE_GROUPS: &[Field] = &[Field::new(FieldKind::Texts)];

/// Group, member, epoch, instance, rack, time-out, subscription, assignor; then topics of partitions that it owns.
pub const CONSUMER_GROUP_HEARTBEAT: &[Field] = &[
    TEXT,
    TEXT,
    I32,
    TEXT,
    TEXT,
    I32,
    Field::new(FieldKind::Texts),
    TEXT.from(1),
    TEXT,
    structures(&[UUID, numbers(4)]),
];

/// Groups, and whether to list the allowed operations.
pub const CONSUMER_GROUP_DESCRIBE: &[Field] = &[Field::new(FieldKind::Texts), I8];

/// Resource type, name, kind of pattern, principal, host, operation and permission.
pub const DESCRIBE_ACLS: &[Field] = &[I8, TEXT, I8, TEXT, TEXT, I8, I8];

/// Rules, in the same way.
pub const CREATE_ACLS: &[Field] = &[structures(DESCRIBE_ACLS)];

/// Filters for rules, in the same way.
pub const DELETE_ACLS: &[Field] = &[structures(DESCRIBE_ACLS)];

/// Parts of an entity, each with a type, a kind of match and a name; and whether there may be no others.
pub const DESCRIBE_CLIENT_QUOTAS: &[Field] = &[structures(&[TEXT, I8, TEXT]), I8];

/// Resources with configurations, and whether only to validate.
pub const ALTER_CONFIGS: &[Field] = &[structures(&[I8, TEXT, structures(&[TEXT, TEXT])]), I8];

/// The subscription of a group member: topics, user data, the partitions that it owns, generation and rack.
pub const SUBSCRIPTION: &[Field] = &[
    Field::new(FieldKind::Texts),
    Field::new(FieldKind::Bytes),
    structures(&[TEXT, numbers(4)]).from(1),
    I32.from(2),
    TEXT.from(3),
];

/// The assignment of a group member: topics of partitions, and user data.
pub const ASSIGNMENT: &[Field] = &[structures(&[TEXT, numbers(4)]), Field::new(FieldKind::Bytes)];
