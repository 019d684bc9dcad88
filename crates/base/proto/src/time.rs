//! Formats times for messages and tables.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Formats a time in UTC, to the second.
pub fn time(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(formattable(unix_ms)).to_string()
}

/// Formats a time in UTC, to the millisecond.
pub fn time_with_ms(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(formattable(unix_ms)).to_string()
}

/// Converts a Unix time for formatting. Times after the year 9999, which a very large `ttl_ms` can
/// cause, become that year's last moment, since the format has only four digits for the year.
fn formattable(unix_ms: u64) -> SystemTime {
    const LAST_MS: u64 = 253_402_300_799_999;
    UNIX_EPOCH + Duration::from_millis(unix_ms.min(LAST_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_after_the_year_9999_are_shown_as_its_end() {
        assert_eq!(time(1_767_268_860_000), "2026-01-01T12:01:00Z");
        assert_eq!(time(u64::MAX), "9999-12-31T23:59:59Z");
        assert_eq!(time_with_ms(u64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
