//! Formats the times that commands print.

use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999, after which RFC 3339 has no times.
const MAX_FORMATTED_TIME_MS: u64 = 253_402_300_799_999;

/// Formats Unix milliseconds as in RFC 3339.
pub(super) fn format_time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(MAX_FORMATTED_TIME_MS));
    humantime::format_rfc3339_millis(time).to_string()
}
