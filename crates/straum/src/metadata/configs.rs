//! Topic and broker configs, and their effective values. In order of precedence: the topic's
//! override, the dynamic broker config, the static broker config, and Kafka's default.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::config_defs::{CONFIG_DEFS, ConfigDef, Effect, Values, items};
use crate::protocol::compression::Codec;

/// Explicitly set configs, by name.
pub type Given = BTreeMap<String, String>;

/// The source of a config's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A topic override.
    Topic,
    /// A cluster-wide dynamic broker config.
    AllBrokers,
    /// A static broker config.
    Start,
    /// The default.
    Default,
}

/// The broker's retention time configs in order of precedence, with their units in milliseconds.
const RETENTION_TIMES: [(&str, i64); 3] = [
    ("log.retention.ms", 1),
    ("log.retention.minutes", 60_000),
    ("log.retention.hours", 3_600_000),
];

/// The configurations of brokers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerConfigs {
    /// The dynamic configs, shared by the cluster.
    pub shared: Given,
    /// The static configs of this broker.
    pub at_start: Given,
}

/// The retention time, if set in any unit, in milliseconds.
fn retention_ms(given: &Given) -> Option<i64> {
    let time = |(name, unit_ms): &(&str, i64)| {
        Some(given.get(*name)?.trim().parse::<i64>().ok()?.saturating_mul(*unit_ms).max(-1))
    };
    RETENTION_TIMES.iter().find_map(time)
}

impl BrokerConfigs {
    /// The value of a config, and its source.
    pub fn value(&self, def: &ConfigDef) -> (Cow<'_, str>, Source) {
        let name = def.broker.unwrap_or_default();
        let look_up = |given| match name {
            "log.retention.ms" => retention_ms(given).map(|ms| ms.to_string().into()),
            _ => Given::get(given, name).map(|value| Cow::Borrowed(value.as_str())),
        };
        let shared = look_up(&self.shared).map(|value| (value, Source::AllBrokers));
        let given = shared.or_else(|| Some((look_up(&self.at_start)?, Source::Start)));
        given.unwrap_or((def.default.into(), Source::Default))
    }

    /// The value of the configuration that has this name.
    fn value_of(&self, name: &str) -> Cow<'_, str> {
        let def = CONFIG_DEFS.iter().find(|def| def.broker == Some(name));
        def.map_or(Cow::Borrowed(""), |def| self.value(def).0)
    }

    fn number(&self, name: &str) -> u64 {
        self.value_of(name).trim().parse().unwrap_or(0)
    }

    /// Whether a topic is created when `Metadata` first names it.
    pub fn creates_topics(&self) -> bool {
        self.value_of("auto.create.topics.enable").trim().eq_ignore_ascii_case("true")
    }

    /// The retention time and size, in words.
    pub fn retention(&self) -> String {
        let Parsed { retention_ms, retention_bytes, .. } = Parsed::of(&Given::new(), self);
        let units = [("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000), ("ms", 1)];
        let in_units = |ms: u64| {
            let unit = units.iter().find(|(_, unit_ms)| ms.is_multiple_of(*unit_ms));
            unit.map_or_else(String::new, |(unit, unit_ms)| format!("for {} {unit}", ms / unit_ms))
        };
        let time = retention_ms.map_or_else(|| "for ever".into(), in_units);
        match retention_bytes {
            Some(bytes) => format!("{time}, and up to {bytes} bytes of each partition"),
            None => time,
        }
    }

    /// The I/O rate limit of compaction, in bytes per second; `None` if it is disabled.
    pub fn compaction_rate(&self) -> Option<f64> {
        let is_on = self.value_of("log.cleaner.enable").trim().eq_ignore_ascii_case("true");
        is_on.then(|| self.value_of("log.cleaner.io.max.bytes.per.second").trim().parse().ok())?
    }

    /// The default partition count of a new topic, at least 1.
    pub fn partitions(&self) -> u32 {
        u32::try_from(self.number("num.partitions")).unwrap_or(u32::MAX).max(1)
    }

    /// How long committed offsets are retained after their group becomes empty, in milliseconds.
    pub fn offsets_retention_ms(&self) -> u64 {
        self.number("offsets.retention.minutes").saturating_mul(60_000)
    }

    /// The maximum transaction timeout that a producer may request, in milliseconds.
    pub fn max_transaction_timeout_ms(&self) -> u32 {
        u32::try_from(self.number("transaction.max.timeout.ms")).unwrap_or(u32::MAX)
    }
}

/// Finds the definition of a config that can be set.
///
/// # Errors
/// A message that says why it cannot.
fn find(
    name: &str,
    name_of: impl Fn(&ConfigDef) -> Option<&'static str>,
) -> Result<&'static ConfigDef, String> {
    let def = CONFIG_DEFS.iter().find(|def| name_of(def) == Some(name));
    match def {
        Some(ConfigDef { effect: Effect::Fixed(reason), .. }) => {
            Err(format!("{name} cannot be changed: {reason}"))
        }
        Some(def) => Ok(def),
        None => Err(format!("Kafka has no configuration {name} here; DescribeConfigs lists all")),
    }
}

/// A change to a config.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// Sets a value.
    Set(&'a str),
    /// Reverts to the default.
    Reset,
    /// Adds items to a list.
    Append(&'a str),
    /// Removes items from a list.
    Subtract(&'a str),
}

/// Changes the config `name`, whose current value is `value`.
fn change(
    given: &mut Given,
    def: &ConfigDef,
    name: &str,
    value: &str,
    change: Change<'_>,
) -> Result<(), String> {
    let is_list = matches!(def.values, Values::List(_) | Values::Replicas);
    let value: Cow<'_, str> = match change {
        Change::Set(value) => value.into(),
        Change::Reset => {
            given.remove(name);
            return Ok(());
        }
        _ if !is_list => return Err(format!("{name} is no list: it can be set and deleted")),
        Change::Append(added) => {
            let mut list: Vec<_> = items(value).filter(|item| !item.is_empty()).collect();
            let new: Vec<_> = items(added).filter(|item| !list.contains(item)).collect();
            list.extend(new);
            list.join(",").into()
        }
        Change::Subtract(removed) => {
            let stays = |item: &&str| !items(removed).any(|it| it == *item);
            items(value).filter(stays).collect::<Vec<_>>().join(",").into()
        }
    };
    let values = def.values_of(name);
    if !values.contain(&value) {
        let (values, effect) = (values.in_words(), def.effect.in_words());
        return Err(format!("{name} cannot be {value:?}. It can be {values}. {effect}"));
    }
    given.insert(name.to_owned(), value.into_owned());
    Ok(())
}

impl BrokerConfigs {
    /// Changes a cluster-wide dynamic config.
    ///
    /// # Errors
    /// A message that says what is wrong. Nothing has changed.
    pub fn change(&mut self, name: &str, how: Change<'_>) -> Result<(), String> {
        let def = find(name, |def| def.broker)?;
        let value = self.value(def).0.into_owned();
        change(&mut self.shared, def, name, &value, how)
    }
}

/// The configurations of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configs {
    given: Given,
    broker: Arc<BrokerConfigs>,
    parsed: Parsed,
}

/// A topic's compaction configs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionConfigs {
    /// The dirty ratio above which a partition is compacted, from 0 to 1.
    pub min_dirty_ratio: f64,
    /// The minimum age of a record before it is compacted, in milliseconds.
    pub min_lag_ms: u64,
    /// The maximum time until new records are compacted, in milliseconds.
    pub max_lag_ms: u64,
    /// How long a small dirty range waits, in milliseconds.
    pub segment_ms: u64,
    /// How long tombstones are retained, in milliseconds.
    pub delete_retention_ms: u64,
}

/// The values needed for each record, parsed once per change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Parsed {
    is_compacted: bool,
    removes_old: bool,
    codec: Option<Codec>,
    max_message_bytes: usize,
    has_append_time: bool,
    max_ahead_ms: u64,
    max_behind_ms: u64,
    retention_bytes: Option<u64>,
    retention_ms: Option<u64>,
}

impl Default for Parsed {
    fn default() -> Self {
        Self::of(&Given::new(), &BrokerConfigs::default())
    }
}

impl Parsed {
    fn of(given: &Given, broker: &BrokerConfigs) -> Self {
        let value = |name| value(given, broker, name);
        let number = |name| value(name).trim().parse::<u64>();
        let policy = value("cleanup.policy");
        let removes_old = items(&policy).any(|item| item == "delete");
        // A negative value means no limit.
        let retention = |name| number(name).ok().filter(|_| removes_old);
        Self {
            is_compacted: items(&policy).any(|item| item == "compact"),
            removes_old,
            codec: Codec::new(value("compression.type").trim(), &value("compression.gzip.level")),
            max_message_bytes: value("max.message.bytes").trim().parse().unwrap_or(usize::MAX),
            has_append_time: value("message.timestamp.type").trim() == "LogAppendTime",
            max_ahead_ms: number("message.timestamp.after.max.ms").unwrap_or(u64::MAX),
            max_behind_ms: number("message.timestamp.before.max.ms").unwrap_or(u64::MAX),
            retention_bytes: retention("retention.bytes"),
            retention_ms: retention("retention.ms"),
        }
    }
}

fn value<'a>(given: &'a Given, broker: &'a BrokerConfigs, name: &str) -> Cow<'a, str> {
    let by_default = || {
        let def = CONFIG_DEFS.iter().find(|def| def.topic == Some(name));
        def.map_or(Cow::Borrowed(""), |def| broker.value(def).0)
    };
    given.get(name).map_or_else(by_default, |value| Cow::Borrowed(value))
}

impl Configs {
    /// The configs of a topic with these overrides.
    pub fn new(given: Given, broker: Arc<BrokerConfigs>) -> Self {
        let parsed = Parsed::of(&given, &broker);
        Self { given, broker, parsed }
    }

    /// The same overrides, with other broker defaults.
    #[must_use]
    pub fn with_defaults(self, broker: &Arc<BrokerConfigs>) -> Self {
        if self.broker == *broker { self } else { Self::new(self.given, Arc::clone(broker)) }
    }

    /// The topic's overrides.
    pub fn given(&self) -> &Given {
        &self.given
    }

    /// The value of a config, and its source.
    pub fn value(&self, def: &ConfigDef) -> (Cow<'_, str>, Source) {
        match def.topic.and_then(|name| self.given.get(name)) {
            Some(value) => (value.into(), Source::Topic),
            None => self.broker.value(def),
        }
    }

    /// Changes a config.
    ///
    /// # Errors
    /// A message that says what is wrong. Nothing has changed.
    pub fn change(&mut self, name: &str, how: Change<'_>) -> Result<(), String> {
        let def = find(name, |def| def.topic)?;
        let value = self.value(def).0.into_owned();
        change(&mut self.given, def, name, &value, how)?;
        self.parsed = Parsed::of(&self.given, &self.broker);
        Ok(())
    }

    /// Sets a config, or resets it to its default.
    ///
    /// # Errors
    /// A message that says what is wrong. Nothing has changed.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), String> {
        self.change(name, value.map_or(Change::Reset, Change::Set))
    }

    /// Checks that the configs do not conflict.
    ///
    /// # Errors
    /// A message that names the conflict.
    pub fn check(&self) -> Result<(), String> {
        let lag = |name| value(&self.given, &self.broker, name).trim().parse::<i64>();
        match (lag("min.compaction.lag.ms"), lag("max.compaction.lag.ms")) {
            (Ok(least), Ok(most)) if least > most => Err(format!(
                "min.compaction.lag.ms ({least}) is above max.compaction.lag.ms ({most})"
            )),
            _ => Ok(()),
        }
    }

    /// The codec in which batches are stored; `None` keeps the producer's.
    pub fn codec(&self) -> Option<Codec> {
        self.parsed.codec
    }

    /// The maximum size of a record batch, in bytes.
    pub fn max_message_bytes(&self) -> usize {
        self.parsed.max_message_bytes
    }

    /// Whether the topic uses `LogAppendTime`.
    pub fn has_append_time(&self) -> bool {
        self.parsed.has_append_time
    }

    /// How far a record's timestamp may be ahead of the broker's clock, in milliseconds.
    pub fn max_ahead_ms(&self) -> u64 {
        self.parsed.max_ahead_ms
    }

    /// How far a record's timestamp may be behind the broker's clock, in milliseconds.
    pub fn max_behind_ms(&self) -> u64 {
        self.parsed.max_behind_ms
    }

    /// Whether every record needs a key.
    pub fn is_compacted(&self) -> bool {
        self.parsed.is_compacted
    }

    /// The compaction configs; `None` if the topic is not compacted.
    pub fn compaction(&self) -> Option<CompactionConfigs> {
        let value = |name| value(&self.given, &self.broker, name);
        let number = |name| value(name).trim().parse().unwrap_or(u64::MAX);
        self.is_compacted().then(|| CompactionConfigs {
            min_dirty_ratio: value("min.cleanable.dirty.ratio").trim().parse().unwrap_or(0.5),
            min_lag_ms: number("min.compaction.lag.ms"),
            max_lag_ms: number("max.compaction.lag.ms"),
            segment_ms: number("segment.ms"),
            delete_retention_ms: number("delete.retention.ms"),
        })
    }

    /// Whether retention and `DeleteRecords` may delete records.
    pub fn removes_old(&self) -> bool {
        self.parsed.removes_old
    }

    /// The maximum size of a partition, in bytes; `None` if there is no limit.
    pub fn retention_bytes(&self) -> Option<u64> {
        self.parsed.retention_bytes
    }

    /// The maximum age of a record, in milliseconds; `None` if there is no limit.
    pub fn retention_ms(&self) -> Option<u64> {
        self.parsed.retention_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given<const N: usize>(configs: [(&str, &str); N]) -> Given {
        configs.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    #[test]
    fn every_default_is_valid_and_every_name_is_there_once() {
        assert!(CONFIG_DEFS.iter().all(|def| def.values.contain(def.default)));
        for name_of in [|def: &ConfigDef| def.topic, |def: &ConfigDef| def.broker] {
            let mut names: Vec<_> = CONFIG_DEFS.iter().filter_map(name_of).collect();
            let count = names.len();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), count);
        }
    }

    #[test]
    fn nothing_goes_from_a_topic_that_is_only_compacted() {
        let mut configs = Configs::default();
        configs.set("retention.bytes", Some("5")).unwrap();
        assert_eq!(
            (configs.retention_bytes(), configs.retention_ms()),
            (Some(5), Some(604_800_000))
        );
        configs.set("cleanup.policy", Some("compact")).unwrap();
        assert!(configs.is_compacted());
        assert_eq!((configs.retention_bytes(), configs.retention_ms()), (None, None));
    }

    #[test]
    fn retention_can_be_given_in_three_units_and_the_finest_counts() {
        let retention = |at_start, shared| {
            let configs = BrokerConfigs { shared, at_start };
            (
                Configs::new(Given::new(), Arc::new(configs.clone())).retention_ms(),
                configs.retention(),
            )
        };
        let hours = ("log.retention.hours", "48");
        assert_eq!(
            retention(given([hours]), Given::new()),
            (Some(172_800_000), "for 2 days".into())
        );
        let minutes = given([hours, ("log.retention.minutes", "90")]);
        assert_eq!(
            retention(minutes.clone(), Given::new()),
            (Some(5_400_000), "for 90 minutes".into())
        );
        let shared = given([("log.retention.ms", "-1"), ("log.retention.bytes", "5")]);
        let told = "for ever, and up to 5 bytes of each partition";
        assert_eq!(retention(minutes, shared), (None, told.into()));
    }

    /// A typing error would clear all topics.
    #[test]
    fn records_of_all_topics_cannot_be_kept_for_no_time() {
        let mut configs = BrokerConfigs::default();
        for name in ["log.retention.ms", "log.retention.minutes", "log.retention.hours"] {
            assert!(
                configs.change(name, Change::Set("0")).unwrap_err().contains("-1, or a number")
            );
            configs.change(name, Change::Set("-1")).unwrap();
        }
        assert!(configs.change("log.retention.hours", Change::Set("3000000000")).is_err());
        assert!(Configs::default().set("retention.ms", Some("0")).is_ok());
    }

    #[test]
    fn lists_can_be_added_to_and_removed_from() {
        let mut configs = Configs::default();
        let mut change = |how| {
            configs.change("cleanup.policy", how).unwrap();
            configs.given()["cleanup.policy"].clone()
        };
        assert_eq!(change(Change::Append("compact")), "delete,compact");
        assert_eq!(change(Change::Append("delete,compact")), "delete,compact");
        assert_eq!(change(Change::Subtract("delete")), "compact");
        assert_eq!(change(Change::Subtract("compact")), "");
        assert_eq!(change(Change::Append("delete")), "delete");
        assert!(configs.change("cleanup.policy", Change::Append("burn")).is_err());
        assert!(configs.change("retention.ms", Change::Append("5")).is_err());
    }
}
