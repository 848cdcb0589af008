//! The definitions of all configs, with Kafka's names, defaults and valid values. Validation,
//! `DescribeConfigs`, the command line and the configuration reference are derived from
//! `CONFIG_DEFS`. Configs without an effect are still stored and reported, because tools copy them
//! between clusters.

mod table;

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ConfigEffect::{ReadOnly, Supported};
use ValidValues::{
    Bool, DeadLetterTopic, False, HostCounts, Int, List, Long, MinusOneOr, OneOf, Rate, Ratio,
    Replicas, ResetStrategy, Retention, Text, TextList,
};
use straum_protocol::names::MAX_TOPIC_NAME_BYTES;
pub use table::CONFIG_DEFS;

/// The definition of a config.
#[derive(Debug)]
pub struct ConfigDef {
    /// Kafka's name for the topic config, if there is one.
    pub topic: Option<&'static str>,
    /// Kafka's name for the group config, if there is one.
    pub group: Option<&'static str>,
    /// Kafka's name for the broker config, if there is one. It is the default for topics or groups.
    pub broker: Option<&'static str>,
    /// The default value.
    pub default: &'static str,
    /// The valid values.
    pub values: ValidValues,
    /// Whether the config takes effect, and its documentation.
    pub effect: ConfigEffect,
}

/// The type and valid range of a config.
#[derive(Clone, Debug)]
pub enum ValidValues {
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
    /// `*`, or a list of partition and broker pairs, such as `0:1,1:1`.
    Replicas,
    /// A list of IP address and count pairs, such as `10.0.0.7:200,[::1]:0`.
    HostCounts,
    /// Any string.
    Text,
    /// A comma-separated list of any strings.
    TextList,
    /// `earliest`, `latest`, or `by_duration:` and an ISO 8601 duration (KIP-1106).
    ResetStrategy,
    /// An empty string, or a topic name that does not start with `__`.
    DeadLetterTopic,
}

/// The effect of a config, with its documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigEffect {
    /// The config is supported. Holds its description, in full sentences.
    Supported(&'static str),
    /// The config is stored but ignored. The string says why, as a sentence fragment.
    Ignored(&'static str),
    /// The config is read-only. Holds its description, in full sentences.
    ReadOnly(&'static str),
}

/// The topic config of KIP-1150.
pub(super) const DISKLESS_ENABLE: &str = "diskless.enable";

/// The broker config that enables log compaction.
pub const CLEANER_ENABLE: &str = "log.cleaner.enable";

/// The group configs of a share group's retry backoff, which Kafka lacks.
pub(crate) const RETRY_BACKOFF_MS: &str = "share.retry.backoff.ms";
pub(crate) const RETRY_BACKOFF_MAX_MS: &str = "share.retry.backoff.max.ms";

/// The maximum number of members of a group. A request may visit all of them.
pub(crate) const MAX_GROUP_MEMBERS: u16 = 10_000;

/// Returns whether a broker config, which Straum can change at runtime, needs a restart in Kafka.
pub(crate) fn is_static_in_kafka(name: &str) -> bool {
    const STATIC: [&str; 11] = [
        "auto.create.topics.enable",
        "default.replication.factor",
        "fetch.max.bytes",
        CLEANER_ENABLE,
        "log.retention.hours",
        "log.retention.minutes",
        "num.partitions",
        "offset.metadata.max.bytes",
        "offsets.retention.minutes",
        "transaction.max.timeout.ms",
        "transactional.id.expiration.ms",
    ];
    name.starts_with("group.") || STATIC.contains(&name)
}

impl ConfigDef {
    /// Returns whether the config is reported only if it is set, because Apache Kafka lacks it or
    /// hides it. Tools copy the reported configs to other clusters.
    pub(crate) fn is_hidden(&self) -> bool {
        const HIDDEN: [&str; 10] = [
            DISKLESS_ENABLE,
            RETRY_BACKOFF_MS,
            RETRY_BACKOFF_MAX_MS,
            "consumer.assignor.offload.enable",
            "share.assignor.offload.enable",
            "streams.assignor.offload.enable",
            "internal.segment.bytes",
            "follower.replication.throttled.rate",
            "leader.replication.throttled.rate",
            "replica.alter.log.dirs.io.max.bytes.per.second",
        ];
        self.topic.or(self.broker).or(self.group).is_some_and(|name| HIDDEN.contains(&name))
    }

    /// Returns the valid values under one of the config's names. A topic's retention may be zero,
    /// but the broker default may not.
    pub fn valid_values(&self, name: &str) -> ValidValues {
        match name {
            "log.retention.ms" => Retention,
            _ => self.values.clone(),
        }
    }
}

impl ValidValues {
    /// Returns Kafka's code for the config type.
    pub(crate) fn config_type(&self) -> i8 {
        match self {
            Bool | False => 1,
            OneOf(_) | HostCounts | Text | ResetStrategy | DeadLetterTopic => 2,
            Int(_) | MinusOneOr(_) => 3,
            Long(_) | Retention => 5,
            Ratio | Rate => 6,
            List(_) | Replicas | TextList => 7,
        }
    }

    /// Returns whether a value is valid, as in Kafka.
    pub fn accepts(&self, value: &str) -> bool {
        let value = value.trim();
        match self {
            Bool => ["true", "false"].iter().any(|literal| value.eq_ignore_ascii_case(literal)),
            False => value.eq_ignore_ascii_case("false"),
            Int(range) => value.parse().is_ok_and(|value| range.contains(&value)),
            MinusOneOr(range) => {
                value.parse().is_ok_and(|value| value == -1 || range.contains(&value))
            }
            Long(min) => value.parse().is_ok_and(|value: i64| value >= *min),
            Retention => value.parse().is_ok_and(|value: i64| value == -1 || value >= 1),
            Ratio => value.parse().is_ok_and(|value: f64| (0.0..=1.0).contains(&value)),
            Rate => value.parse().is_ok_and(|value: f64| value > 0.0),
            OneOf(options) => options.contains(&value),
            List(options) => {
                value.is_empty() || split_list(value).all(|item| options.contains(&item))
            }
            HostCounts => {
                value.is_empty() || split_list(value).all(|item| parse_host_count(item).is_some())
            }
            Text | TextList => true,
            ResetStrategy => OffsetReset::parse(value).is_some(),
            DeadLetterTopic => value.len() <= MAX_TOPIC_NAME_BYTES && !value.starts_with("__"),
            Replicas => {
                ["", "*"].contains(&value) || split_list(value).all(is_partition_broker_pair)
            }
        }
    }

    /// Describes the valid values, to follow "expected" in an error message.
    pub fn describe(&self) -> String {
        match self {
            Bool => "true or false".into(),
            False => "false".into(),
            Int(range) if *range.end() == i32::MAX => {
                format!("an integer of at least {}", range.start())
            }
            Int(range) => format!("an integer from {} to {}", range.start(), range.end()),
            MinusOneOr(range) => {
                format!("-1 or an integer from {} to {}", range.start(), range.end())
            }
            Long(min) => format!("an integer of at least {min}"),
            Retention => "-1 or an integer of at least 1".into(),
            Ratio => "a number from 0 to 1".into(),
            Rate => "a number greater than 0".into(),
            OneOf(options) => format!("one of {}", options.join(", ")),
            List(options) => format!("a comma-separated list of {}", options.join(", ")),
            HostCounts => "a list of IP:count pairs, such as 10.0.0.7:200,[::1]:0".into(),
            Text => "a string".into(),
            TextList => "a comma-separated list".into(),
            DeadLetterTopic => "a topic name that does not start with __".into(),
            ResetStrategy => "earliest, latest or by_duration:PnDTnHnMn.nS".into(),
            Replicas => "* or a list of partition:broker pairs, such as 0:1,1:1".into(),
        }
    }
}

/// Where a share group starts in a topic that it has not read (`share.auto.offset.reset`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    /// At the end of each partition.
    Latest,
    /// At the log start offset.
    Earliest,
    /// At the first record that is no older than a duration (KIP-1106).
    ByDuration {
        /// The duration, in milliseconds.
        ms: u64,
    },
}

impl OffsetReset {
    /// Parses a value of [`ValidValues::ResetStrategy`].
    pub(super) fn parse(value: &str) -> Option<Self> {
        match value {
            "latest" => Some(Self::Latest),
            "earliest" => Some(Self::Earliest),
            _ => {
                let ms = parse_duration_ms(value.strip_prefix("by_duration:")?)?;
                Some(Self::ByDuration { ms })
            }
        }
    }
}

/// The maximum number of digits in a fraction of a second.
const NANOSECOND_DIGITS: usize = 9;

const NANOS_PER_MS: u64 = 1_000_000;

/// Parses a duration of the form `PnDTnHnMn.nS`, with at least one unit, to milliseconds.
fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P').filter(|text| text.ends_with(['D', 'H', 'M', 'S']))?;
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let date_ms = sum_units_ms(date, &[('D', 86_400_000)])?;
    let time_ms = sum_units_ms(time, &[('H', 3_600_000), ('M', 60_000), ('S', 1_000)])?;
    Some(date_ms.saturating_add(time_ms))
}

/// Adds up numbers that are each followed by one of `units`, in that order. Only seconds may have a
/// fraction.
fn sum_units_ms(mut text: &str, units: &[(char, u64)]) -> Option<u64> {
    let mut sum_ms = 0_u64;
    for &(unit, unit_ms) in units {
        let Some((mut number, rest)) = text.split_once(unit) else { continue };
        if let Some((whole, fraction)) = number.split_once(['.', ',']).filter(|_| unit == 'S') {
            let is_valid = fraction.len() <= NANOSECOND_DIGITS
                && fraction.bytes().all(|byte| byte.is_ascii_digit());
            let padded = format!("{fraction:0<NANOSECOND_DIGITS$}");
            let nanos: u64 = padded.parse().ok().filter(|_| is_valid)?;
            sum_ms = sum_ms.saturating_add(nanos / NANOS_PER_MS);
            number = whole;
        }
        sum_ms = sum_ms.saturating_add(number.parse::<u64>().ok()?.saturating_mul(unit_ms));
        text = rest;
    }
    text.is_empty().then_some(sum_ms)
}

fn is_partition_broker_pair(item: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    item.split_once(':')
        .is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}

/// Parses an item of [`ValidValues::HostCounts`].
pub(super) fn parse_host_count(item: &str) -> Option<(IpAddr, u32)> {
    let (host, count) = item.rsplit_once(':')?;
    let host: IpAddr = host.trim().trim_start_matches('[').trim_end_matches(']').parse().ok()?;
    Some((host.to_canonical(), count.trim().parse().ok()?))
}

/// Splits a comma-separated list into trimmed items.
pub(crate) fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

impl ConfigEffect {
    /// Returns the config's documentation, in full sentences.
    pub fn documentation(self) -> String {
        match self {
            Supported(effect) | ReadOnly(effect) => effect.to_owned(),
            Self::Ignored(reason) => format!("No effect: {reason}."),
        }
    }
}
