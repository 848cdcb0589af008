//! Asks for confirmation before a config change that would delete existing records.

use straum_engine::system;

use super::output::{Table, count};
use super::{Confirmation, Result};
use crate::client::configs::{Config, ConfigSource};
use crate::client::offsets::OffsetSpec;
use crate::client::topics::Topic;
use crate::client::{Client, TopicPartition, error, require_all};

/// The topic configs that decide when records are deleted. Their broker configs start with `log.`.
pub(super) const RETENTION_CONFIGS: [&str; 3] =
    ["cleanup.policy", "retention.bytes", "retention.ms"];

/// A config's name and its new value, or `None` to reset it.
pub(super) type ConfigChange = (String, Option<String>);

/// Asks for confirmation if the changes put records at risk, or if that cannot be ruled out. They
/// apply to one topic, or for `None` to the defaults of all topics.
pub(super) async fn confirm(
    client: &Client,
    topic: Option<&str>,
    changes: &[ConfigChange],
    confirmation: Confirmation,
) -> Result {
    for (name, value) in changes.iter().filter(|_| !confirmation.yes) {
        let config = if topic.is_some() { Some(&**name) } else { name.strip_prefix("log.") };
        let Some(config) = config.filter(|config| RETENTION_CONFIGS.contains(config)) else {
            continue;
        };
        let consequence = match count_affected(client, topic, config, value.as_deref()).await {
            Ok(0) => continue,
            Ok(partitions) => format!("may delete records in {}", count(partitions, "partition")),
            Err(error) if error.is_denied() => "may delete records".to_owned(),
            Err(error) => return Err(error.into()),
        };
        let change =
            value.as_ref().map_or(format!("Resetting {name}"), |it| format!("{name}={it}"));
        confirmation.ask(&Table::default(), &format!("{change} {consequence}. Continue?"))?;
    }
    Ok(())
}

/// Returns the number of partitions that have records which the new value may not retain.
async fn count_affected(
    client: &Client,
    topic: Option<&str>,
    config: &str,
    value: Option<&str>,
) -> error::Result<usize> {
    let topics = match topic {
        Some(name) => vec![client.describe_topic(name).await?],
        None => client.list_topics().await?.into_iter().filter(|it| !it.is_internal).collect(),
    };
    let names: Vec<_> = topics.iter().map(|topic| topic.name.clone()).collect();
    let configs = require_all(client.describe_topic_configs(&names, &[config]).await?)?;
    let is_affected = |candidate: &&Topic| {
        let mut current = configs.get(&candidate.name).into_iter().flatten();
        current.any(|current| retains_less(current, value, topic.is_some()))
    };
    let partitions: Vec<TopicPartition> =
        topics.iter().filter(is_affected).flat_map(Topic::partitions).collect();

    let retention_ms = value.filter(|_| config == "retention.ms").and_then(parse_limit);
    let first_retained = retention_ms.map_or(OffsetSpec::Latest, |retention_ms| {
        OffsetSpec::Time(system::now().time_ms.saturating_sub(retention_ms).cast_signed())
    });
    let starts = require_all(client.resolve_offsets(&partitions, OffsetSpec::Earliest).await)?;
    let retained = require_all(client.resolve_offsets(&partitions, first_retained).await)?;
    Ok(starts.values().zip(retained.values()).filter(|(start, first)| start < first).count())
}

/// Parses a retention limit, for which a negative number means unlimited.
fn parse_limit(value: &str) -> Option<u64> {
    Some(u64::try_from(value.trim().parse::<i64>().ok()?).unwrap_or(u64::MAX))
}

/// Returns whether a topic may retain less after a change on the topic or of the cluster's default.
fn retains_less(current: &Config, new_value: Option<&str>, is_on_topic: bool) -> bool {
    let old_value = current.value.as_deref().unwrap_or_default();
    match (new_value, current.source) {
        (_, ConfigSource::Topic) if !is_on_topic => false,
        (None, source) if is_on_topic => source == ConfigSource::Topic,
        (None, source) => matches!(source, ConfigSource::Cluster | ConfigSource::Broker),
        (Some(policies), _) if current.name == "cleanup.policy" => {
            policies.split(',').any(|policy| !old_value.contains(policy.trim()))
        }
        // The broker rejects a value that is not a number.
        (Some(value), _) => {
            parse_limit(value).is_some_and(|new| Some(new) < parse_limit(old_value))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_that_apply_and_lower_a_limit_retain_less() {
        for (name, old, new, expected) in [
            ("retention.ms", "1000", Some(" 999"), true),
            ("retention.ms", "-1", Some("-0"), true),
            ("retention.ms", "1000", Some("-1"), false),
            ("retention.bytes", "1000", Some("1001"), false),
            ("retention.bytes", "1000", None, true),
            ("cleanup.policy", "compact", Some("compact,delete"), true),
            ("cleanup.policy", "compact,delete", Some("compact"), false),
        ] {
            let (value, source) = (Some(old.to_owned()), ConfigSource::Topic);
            let config = Config { name: name.into(), value, source, is_read_only: false };
            assert_eq!(retains_less(&config, new, true), expected, "{name}: {old} to {new:?}");
            assert!(
                !retains_less(&config, new, false),
                "the topic overrides the cluster's default"
            );
        }
    }
}
