//! Asks for confirmation before a config change that would delete existing records.

use straum_client::configs::{Config, ConfigResource, ConfigSource};
use straum_client::offsets::OffsetSpec;
use straum_client::{Client, error, require_all};
use straum_engine::system;

use super::output::{Table, count};
use super::values::ConfigChange;
use super::{Confirmation, Result};

/// The topic configs that decide when records are deleted.
pub(super) const RETENTION_CONFIGS: [&str; 3] =
    ["cleanup.policy", "retention.bytes", "retention.ms"];

/// The topic configs that decide how long compaction keeps old values and tombstones.
const COMPACTION_CONFIGS: [&str; 2] = ["delete.retention.ms", "min.compaction.lag.ms"];

/// The prefixes of the broker configs that are the defaults of the topic configs above.
const BROKER_PREFIXES: [&str; 3] = ["log.cleaner.", "log.cleanup.", "log.retention."];

/// Asks for confirmation of any change to the cluster's retention. Its effect cannot be worked out,
/// because ACLs may hide topics.
pub(super) fn confirm_for_cluster(changes: &[ConfigChange], confirmation: Confirmation) -> Result {
    let is_retention =
        |name: &&String| BROKER_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let Some(name) = changes.iter().map(|(name, _)| name).find(is_retention) else { return Ok(()) };
    let question = format!("Change {name} for all topics, which may delete records?");
    confirmation.ask(&Table::default(), &question)
}

/// Asks for confirmation if the changes put a topic's records at risk, or if ACLs hide whether they
/// do.
pub(super) async fn confirm_for_topic(
    client: &Client,
    topic: &str,
    changes: &[ConfigChange],
    confirmation: Confirmation,
) -> Result {
    for (name, value) in changes.iter().filter(|_| !confirmation.yes) {
        if !RETENTION_CONFIGS.iter().chain(&COMPACTION_CONFIGS).any(|config| config == name) {
            continue;
        }
        let consequence = match count_affected(client, topic, name, value.as_deref()).await {
            Ok(0) => continue,
            Ok(partitions) => format!("may delete records in {}", count(partitions, "partition")),
            Err(error) if error.is_denied() => "may delete records".to_owned(),
            Err(error) => return Err(error.into()),
        };
        let change =
            value.as_ref().map_or(format!("Resetting {name}"), |value| format!("{name}={value}"));
        confirmation.ask(&Table::default(), &format!("{change} {consequence}. Continue?"))?;
    }
    Ok(())
}

/// Returns the number of partitions that have records which the new value may not retain.
async fn count_affected(
    client: &Client,
    topic: &str,
    config: &str,
    value: Option<&str>,
) -> error::Result<usize> {
    let configs = client.describe_configs(ConfigResource::Topic(topic)).await?;
    if !configs.iter().any(|current| current.name == config && retains_less(current, value)) {
        return Ok(0);
    }
    let partitions = client.describe_topic(topic).await?.partitions();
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

/// Returns whether a topic may retain less after a config is set or reset.
fn retains_less(current: &Config, new_value: Option<&str>) -> bool {
    let old_value = current.value.as_deref().unwrap_or_default();
    match new_value {
        None => current.source == ConfigSource::Topic,
        Some(policies) if current.name == "cleanup.policy" => {
            policies.split(',').any(|policy| !old_value.contains(policy.trim()))
        }
        // The broker rejects a value that is not a number.
        Some(value) => parse_limit(value).is_some_and(|new| Some(new) < parse_limit(old_value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_that_lower_a_limit_retain_less() {
        for (name, old, new, expected) in [
            ("retention.ms", "1000", Some(" 999"), true),
            ("retention.ms", "-1", Some("-0"), true),
            ("retention.ms", "1000", Some("-1"), false),
            ("retention.bytes", "1000", Some("1001"), false),
            ("retention.bytes", "1000", None, true),
            ("cleanup.policy", "compact", Some("compact,delete"), true),
            ("cleanup.policy", "compact,delete", Some("compact"), false),
        ] {
            let value = Some(old.to_owned());
            let source = ConfigSource::Topic;
            let config = Config { name: name.into(), value, source, is_read_only: false };
            assert_eq!(retains_less(&config, new), expected, "{name}: {old} to {new:?}");
        }
    }
}
