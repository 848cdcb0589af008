//! The definitions of all configs, with Kafka's names, defaults and values. Parsing,
//! `DescribeConfigs`, the command line and `docs/kafka.md` derive from `CONFIG_DEFS`. Configs
//! without an effect are stored and reported, since tools copy them between clusters.

use std::ops::RangeInclusive;

use crate::metadata::topics::MAX_PARTITIONS;

/// The definition of a configuration.
#[derive(Debug)]
pub struct ConfigDef {
    /// Kafka's name for the topic config; `None` if only brokers have it.
    pub topic: Option<&'static str>,
    /// Kafka's name for the broker config, which is the default for topics; `None` if there is
    /// none.
    pub broker: Option<&'static str>,
    /// The default value.
    pub default: &'static str,
    /// The values that are accepted.
    pub values: Values,
    /// The effect of the configuration, or the reason why it has none.
    pub effect: Effect,
}

/// The values that a configuration can have.
#[derive(Clone, Debug)]
pub enum Values {
    /// `true` or `false`.
    Bool,
    /// `false` only.
    False,
    /// A 32-bit integer.
    Int(RangeInclusive<i32>),
    /// A 32-bit integer, or -1 for the default or no limit.
    MinusOneOr(RangeInclusive<i32>),
    /// A 64-bit integer with this minimum.
    Long(i64),
    /// A positive 64-bit integer, or -1 for unlimited.
    Retention,
    /// A number from 0 to 1.
    Ratio,
    /// A number above 0.
    Rate,
    /// One of these strings.
    OneOf(&'static [&'static str]),
    /// A comma-separated list of these strings.
    List(&'static [&'static str]),
    /// `*`, or partitions with their brokers, as `0:1,1:1`.
    Replicas,
}

/// The effect of a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It has the described effect.
    Has(&'static str),
    /// It is stored but ignored, for this reason.
    None(&'static str),
    /// It describes the broker, and is read-only.
    Fixed(&'static str),
}

use Effect::{Fixed, Has};
use Values::{Bool, False, Int, List, Long, MinusOneOr, OneOf, Rate, Ratio, Replicas, Retention};

const fn both(
    topic: &'static str,
    broker: &'static str,
    default: &'static str,
    values: Values,
    effect: Effect,
) -> ConfigDef {
    ConfigDef { topic: Some(topic), broker: Some(broker), default, values, effect }
}

const fn topics(
    name: &'static str,
    default: &'static str,
    values: Values,
    effect: Effect,
) -> ConfigDef {
    ConfigDef { topic: Some(name), broker: None, default, values, effect }
}

const fn brokers(
    name: &'static str,
    default: &'static str,
    values: Values,
    effect: Effect,
) -> ConfigDef {
    ConfigDef { topic: None, broker: Some(name), default, values, effect }
}

const FILES: Effect = Effect::None("partitions have no files of their own");
const SYNC: Effect =
    Effect::None("records are on the disk or in the store before they are acknowledged");
const REPLICAS: Effect = Effect::None("there is one copy, on the disk or in the store");
const TIERS: Effect =
    Effect::None("there is no tiered storage; `--store` keeps everything in an object store");
const LEVEL: Effect = Effect::None("this codec has one level");

const FOREVER: &str = "9223372036854775807";
const CODECS: &[&str] = &["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"];
const TIMES: &[&str] = &["CreateTime", "LogAppendTime"];

/// All configs: topic configs ordered by name, then broker-only configs.
#[rustfmt::skip] // One config per line or two.
pub const CONFIG_DEFS: &[ConfigDef] = &[
    both("cleanup.policy", "log.cleanup.policy", "delete", List(&["compact", "delete"]),
        Has("delete: records go as retention.ms and retention.bytes say. compact: every record needs a key, and goes when its key has a newer one. Both: they go for either reason")),
    both("compression.gzip.level", "compression.gzip.level", "-1", MinusOneOr(1..=9), Has("the level of compression.type=gzip; -1 is 6")),
    both("compression.lz4.level", "compression.lz4.level", "9", Int(1..=17), LEVEL),
    both("compression.type", "compression.type", "producer", OneOf(CODECS),
        Has("producer: batches are kept as they came. Any other: the broker compresses those anew that came with another codec")),
    both("compression.zstd.level", "compression.zstd.level", "3", Int(-131_072..=22), LEVEL),
    both("delete.retention.ms", "log.cleaner.delete.retention.ms", "86400000", Long(0),
        Has("a record without a value deletes its key, and goes so many milliseconds after the first compaction that came to it")),
    topics("errors.deadletterqueue.group.enable", "false", Bool, Effect::None("there are no share groups")),
    both("file.delete.delay.ms", "log.segment.delete.delay.ms", "60000", Long(0), FILES),
    both("flush.messages", "log.flush.interval.messages", FOREVER, Long(1), SYNC),
    both("flush.ms", "log.flush.interval.ms", FOREVER, Long(0), SYNC),
    topics("follower.replication.throttled.replicas", "", Replicas, REPLICAS),
    both("index.interval.bytes", "log.index.interval.bytes", "4096", Int(0..=i32::MAX), FILES),
    topics("leader.replication.throttled.replicas", "", Replicas, REPLICAS),
    both("local.retention.bytes", "log.local.retention.bytes", "-2", Long(-2), TIERS),
    both("local.retention.ms", "log.local.retention.ms", "-2", Long(-2), TIERS),
    both("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms", FOREVER, Long(1),
        Has("a partition with anything new is compacted when the last time is so many milliseconds ago, however little is new")),
    both("max.decompressed.message.bytes", "max.decompressed.message.bytes", "2147483639", Int(1..=2_147_483_639),
        Effect::None("the records of a batch have at most 100 MiB together")),
    both("max.message.bytes", "message.max.bytes", "1048588", Int(0..=i32::MAX),
        Has("the largest record batch, in bytes. No request has more than 100 MiB")),
    both("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms", "3600000", Long(0),
        Has("a record is refused whose time is further ahead of the broker's clock")),
    both("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms", FOREVER, Long(0),
        Has("a record is refused whose time is further behind the broker's clock")),
    both("message.timestamp.type", "log.message.timestamp.type", "CreateTime", OneOf(TIMES),
        Has("CreateTime: records have the time that their producer gave them. LogAppendTime: that at which they were appended")),
    both("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio", "0.5", Ratio,
        Has("a partition is compacted when more than this share of its bytes is new. Less than 1 MiB waits for segment.ms")),
    both("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms", "0", Long(0),
        Has("compaction leaves records alone that are younger, and all behind them")),
    both("min.insync.replicas", "min.insync.replicas", "1", Int(1..=i32::MAX), REPLICAS),
    both("preallocate", "log.preallocate", "false", Bool, FILES),
    both("remote.copy.lag.bytes", "log.remote.copy.lag.bytes", "-1", Long(-1), TIERS),
    both("remote.copy.lag.ms", "log.remote.copy.lag.ms", "0", Long(-1), TIERS),
    topics("remote.log.copy.disable", "false", Bool, TIERS),
    topics("remote.log.delete.on.disable", "false", Bool, TIERS),
    topics("remote.storage.enable", "false", False, TIERS),
    both("retention.bytes", "log.retention.bytes", "-1", Long(i64::MIN),
        Has("the oldest record batches of a partition go when it has more bytes. -1: never")),
    both("retention.ms", "log.retention.ms", "604800000", Long(-1),
        Has("record batches go so many milliseconds after their time. -1: never")),
    both("segment.bytes", "log.segment.bytes", "1073741824", Int(1_048_576..=i32::MAX), FILES),
    both("segment.index.bytes", "log.index.size.max.bytes", "10485760", Int(4..=i32::MAX), FILES),
    both("segment.jitter.ms", "log.roll.jitter.ms", "0", Long(0), FILES),
    both("segment.ms", "log.roll.ms", "604800000", Long(1),
        Has("less than 1 MiB of new records in a compacted partition waits so many milliseconds after the last compaction, or after the broker's start")),
    both("unclean.leader.election.enable", "unclean.leader.election.enable", "false", Bool, REPLICAS),

    brokers("auto.create.topics.enable", "true", Bool, Has("topics are created when `Metadata` first names them")),
    brokers("log.cleaner.enable", "true", Bool, Has("false: no topic is compacted, whatever its cleanup.policy says")),
    brokers("log.cleaner.io.max.bytes.per.second", "67108864", Rate, Has("compaction reads and writes so many bytes a second at most. Kafka's default is no limit")),
    brokers("log.retention.hours", "168", MinusOneOr(1..=i32::MAX), Has("log.retention.ms in hours, where that is not given")),
    brokers("log.retention.minutes", "10080", MinusOneOr(1..=i32::MAX), Has("log.retention.ms in minutes, where that is not given")),
    brokers("num.partitions", "1", Int(1..=MAX_PARTITIONS.cast_signed()), Has("the partitions of a new topic, if the request does not say")),
    brokers("offsets.retention.minutes", "10080", Int(1..=i32::MAX),
        Has("committed offsets are kept for so long after the last member of their group has left")),
    brokers("connections.max.idle.ms", "600000", Long(0), Fixed("a connection without requests is closed after this time")),
    brokers("default.replication.factor", "1", Int(1..=1), Fixed("there is one copy, on the disk or in the store")),
    brokers("delete.topic.enable", "true", Bool, Fixed("topics can be deleted")),
    brokers("group.consumer.heartbeat.interval.ms", "5000", Int(1..=i32::MAX), Fixed("members with KIP-848 send a heartbeat so often")),
    brokers("group.consumer.session.timeout.ms", "45000", Int(1..=i32::MAX), Fixed("the session of members with KIP-848")),
    brokers("group.initial.rebalance.delay.ms", "200", Int(0..=i32::MAX), Fixed("the first rebalance waits so long for each next member")),
    brokers("group.max.session.timeout.ms", "1800000", Int(0..=i32::MAX), Fixed("the longest session of a classic member")),
    brokers("group.min.session.timeout.ms", "6000", Int(0..=i32::MAX), Fixed("the shortest session of a classic member")),
    brokers("offset.metadata.max.bytes", "4096", Int(0..=i32::MAX), Fixed("the largest metadata of a committed offset")),
    brokers("offsets.topic.replication.factor", "1", Int(1..=1), Fixed("committed offsets are where the records are")),
    brokers("socket.request.max.bytes", "104857600", Int(1..=i32::MAX), Fixed("the largest request")),
    brokers("transaction.state.log.replication.factor", "1", Int(1..=1), Fixed("the journal has the state of transactions")),
    brokers("transaction.max.timeout.ms", "900000", Int(1..=i32::MAX),
        Has("a producer cannot ask for a longer transaction.timeout.ms")),
];

impl ConfigDef {
    /// The values accepted under one of the config's names. A topic's retention may be zero, but
    /// the broker default may not.
    pub fn values_of(&self, name: &str) -> Values {
        match name {
            "log.retention.ms" => Retention,
            _ => self.values.clone(),
        }
    }
}

impl Values {
    /// Kafka's code for the type.
    pub fn config_type(&self) -> i8 {
        match self {
            Bool | False => 1,
            OneOf(_) => 2,
            Int(_) | MinusOneOr(_) => 3,
            Long(_) | Retention => 5,
            Ratio | Rate => 6,
            List(_) | Replicas => 7,
        }
    }

    /// Whether a value is valid, as in Kafka.
    pub fn contain(&self, value: &str) -> bool {
        let value = value.trim();
        match self {
            Bool => ["true", "false"].iter().any(|it| value.eq_ignore_ascii_case(it)),
            False => value.eq_ignore_ascii_case("false"),
            Int(range) => value.parse().is_ok_and(|value| range.contains(&value)),
            MinusOneOr(range) => {
                value.parse().is_ok_and(|value| value == -1 || range.contains(&value))
            }
            Long(least) => value.parse().is_ok_and(|value: i64| value >= *least),
            Retention => value.parse().is_ok_and(|value: i64| value == -1 || value >= 1),
            Ratio => value.parse().is_ok_and(|value: f64| (0.0..=1.0).contains(&value)),
            Rate => value.parse().is_ok_and(|value: f64| value > 0.0),
            OneOf(all) => all.contains(&value),
            List(all) => value.is_empty() || items(value).all(|item| all.contains(&item)),
            Replicas => ["", "*"].contains(&value) || items(value).all(is_replica),
        }
    }

    /// The values in words, as in "it can be …".
    pub fn in_words(&self) -> String {
        match self {
            Bool => "true or false".into(),
            False => "false".into(),
            Int(range) if *range.end() == i32::MAX => format!("a number from {} on", range.start()),
            Int(range) => format!("a number from {} to {}", range.start(), range.end()),
            MinusOneOr(range) => {
                format!("-1, or a number from {} to {}", range.start(), range.end())
            }
            Long(least) => format!("a number from {least} on"),
            Retention => "-1, or a number from 1 on".into(),
            Ratio => "a number from 0 to 1".into(),
            Rate => "a number above 0".into(),
            OneOf(all) => all.join(", "),
            List(all) => format!("{}, or several with commas", all.join(", ")),
            Replicas => "*, or partitions with their brokers, as 0:1,1:1".into(),
        }
    }
}

fn is_replica(item: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    item.split_once(':')
        .is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}

/// The items of a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

impl Effect {
    /// The effect in a sentence.
    pub fn in_words(self) -> String {
        match self {
            Has(effect) | Fixed(effect) => format!("{effect}."),
            Self::None(reason) => format!("No effect: {reason}."),
        }
    }
}
