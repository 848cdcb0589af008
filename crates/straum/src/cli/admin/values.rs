//! Parsers for the option values that several admin commands take.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use straum_client::offsets::OffsetSpec;

/// A config's name and its new value, or `None` to reset the config.
pub(super) type ConfigChange = (String, Option<String>);

/// The error for an option value of the wrong form.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub(super) struct Expected(pub(super) &'static str);

/// Parses `NAME=VALUE`.
pub(super) fn assignment(text: &str) -> Result<(String, String), Expected> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    parts.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or(Expected("NAME=VALUE"))
}

/// Parses a config's `NAME=VALUE`. A duration such as `7d` or a size such as `1GB` is converted to
/// the unit in the config's name.
pub(super) fn config(text: &str) -> Result<(String, String), Expected> {
    let (name, value) = assignment(text)?;
    let converted = match name.rsplit('.').next() {
        _ if !value.ends_with(char::is_alphabetic) => None,
        Some("ms") => {
            humantime::parse_duration(&value).ok().map(|duration| duration.as_millis().to_string())
        }
        Some("bytes") => parse_size::parse_size(&value).ok().map(|bytes| bytes.to_string()),
        _ => None,
    };
    Ok((name, converted.unwrap_or(value)))
}

/// Combines the configs to set and the names of the configs to reset.
pub(super) fn config_changes(set: Vec<(String, String)>, reset: Vec<String>) -> Vec<ConfigChange> {
    let set = set.into_iter().map(|(name, value)| (name, Some(value)));
    set.chain(reset.into_iter().map(|name| (name, None))).collect()
}

/// Parses a username, which may be written as a principal.
pub(super) fn username(text: &str) -> Result<String, Expected> {
    let name = text.strip_prefix("User:").unwrap_or(text);
    (!name.is_empty()).then(|| name.to_owned()).ok_or(Expected("a name"))
}

/// Parses a position in a partition.
pub(super) fn position(text: &str) -> Result<OffsetSpec, Expected> {
    position_at(text, SystemTime::now()).ok_or(Expected(
        "earliest, latest, an offset, -N for N before the end, an age such as 15m, or a time \
         such as 2026-01-31T12:00:00Z",
    ))
}

fn position_at(text: &str, now: SystemTime) -> Option<OffsetSpec> {
    let time = match (text, text.parse()) {
        ("earliest" | "beginning", _) => return Some(OffsetSpec::Earliest),
        ("latest" | "end" | "-0", _) => return Some(OffsetSpec::Latest),
        (_, Ok(offset)) => return Some(OffsetSpec::Offset(offset)),
        _ => match humantime::parse_duration(text) {
            Ok(age) => now.checked_sub(age).unwrap_or(UNIX_EPOCH),
            Err(_) => parse_time(text)?,
        },
    };
    let time_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Some(OffsetSpec::Time(time_ms.try_into().ok()?))
}

/// Parses an RFC 3339 time. Without a UTC offset, it is in UTC.
fn parse_time(text: &str) -> Option<SystemTime> {
    let zone_start = text.rfind(['+', '-']).filter(|index| *index >= "0000-00-00T".len());
    let (local, zone) = text.split_at(zone_start.unwrap_or(text.len()));
    let local = humantime::parse_rfc3339_weak(local).ok()?;
    let Some((sign, zone)) = zone.split_at_checked(1) else { return Some(local) };
    let (hours, minutes) = zone.split_once(':')?;
    let hours = u64::from(hours.parse::<u8>().ok()?);
    let minutes = u64::from(minutes.parse::<u8>().ok()?);
    let offset = Duration::from_mins(60 * hours + minutes);
    if sign == "+" { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_values_may_have_units() {
        for (text, expected) in [
            ("retention.ms=1d", "86400000"),
            ("retention.ms=-1", "-1"),
            ("retention.ms=soon", "soon"),
            ("retention.bytes=1GiB", "1073741824"),
            ("cluster.name=1d", "1d"),
        ] {
            assert_eq!(config(text).unwrap().1, expected);
        }
    }

    #[test]
    fn positions_are_offsets_ages_or_times() {
        let parse = |text| position_at(text, UNIX_EPOCH + Duration::from_hours(1));
        assert_eq!(parse("0"), Some(OffsetSpec::Offset(0)));
        assert_eq!(parse("-3"), Some(OffsetSpec::Offset(-3)));
        assert_eq!(parse("15m"), Some(OffsetSpec::Time(45 * 60_000)));
        assert_eq!(parse("100y"), Some(OffsetSpec::Time(0)));
        assert_eq!(parse("1970-01-01T00:00:01.5Z"), Some(OffsetSpec::Time(1_500)));
        assert_eq!(parse("1970-01-01T02:00:01.5+02:00"), Some(OffsetSpec::Time(1_500)));
        assert_eq!(parse("1970-01-01 00:00:00-00:01"), Some(OffsetSpec::Time(60_000)));
        assert_eq!(parse("yesterday"), None);
    }
}
