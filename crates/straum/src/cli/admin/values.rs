//! Parsers for the option values that several admin commands take.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::client::offsets::OffsetSpec;

/// The error for an option value of the wrong form.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub(super) struct Expected(pub(super) &'static str);

/// Parses `NAME=VALUE`.
pub(super) fn assignment(text: &str) -> Result<(String, String), Expected> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    parts.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or(Expected("NAME=VALUE"))
}

/// Parses a position in a partition.
pub(super) fn position(text: &str) -> Result<OffsetSpec, Expected> {
    position_at(text, SystemTime::now()).ok_or(Expected(
        "earliest, latest, an offset, -N for N before the end, an age such as 15m, or a UTC time \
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
            Err(_) => humantime::parse_rfc3339_weak(text).ok()?,
        },
    };
    let time_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Some(OffsetSpec::Time(time_ms.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn positions_are_offsets_ages_or_times() {
        let parse = |text| position_at(text, UNIX_EPOCH + Duration::from_hours(1));
        assert_eq!(parse("0"), Some(OffsetSpec::Offset(0)));
        assert_eq!(parse("-3"), Some(OffsetSpec::Offset(-3)));
        assert_eq!(parse("15m"), Some(OffsetSpec::Time(45 * 60_000)));
        assert_eq!(parse("100y"), Some(OffsetSpec::Time(0)));
        assert_eq!(parse("1970-01-01T00:00:01.5Z"), Some(OffsetSpec::Time(1_500)));
        assert_eq!(parse("yesterday"), None);
    }
}
