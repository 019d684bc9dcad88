//! Reads the times that people type.

use std::time::{SystemTime, UNIX_EPOCH};

const FORMS: &str =
    "use '10 minutes ago', 2026-03-01T14:30:00Z, 2026-03-01T15:30:00+01:00, or Unix milliseconds";
/// Smaller numbers are probably seconds. As milliseconds, they would be before 2001.
const UNIX_MS_MIN: u64 = 1_000_000_000_000;

/// Returns this machine's time, in Unix milliseconds; 0 if its clock is set to a time before 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Converts a time to Unix milliseconds.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    parse_at(text.trim(), now_ms())
}

/// Converts a duration such as "90s" or "7 days" to milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<u64, String> {
    let duration = humantime::parse_duration(text.trim()).map_err(|error| error.to_string())?;
    u64::try_from(duration.as_millis()).map_err(|_| "is too long".to_owned())
}

/// Converts a lifetime to milliseconds. Refuses 0: the API reads it as its default, which is not
/// what somebody who types it wants.
pub(crate) fn parse_ttl(text: &str) -> Result<u64, String> {
    let ttl_ms = parse_duration(text)?;
    if ttl_ms == 0 {
        return Err("must be above 0".to_owned());
    }
    Ok(ttl_ms)
}

fn parse_at(text: &str, now_ms: u64) -> Result<u64, String> {
    if text == "now" {
        return Ok(now_ms);
    }
    if let Some(duration) = text.strip_suffix("ago") {
        let ago_ms = parse_duration(duration).map_err(|problem| format!("{problem}; {FORMS}"))?;
        return Ok(now_ms.saturating_sub(ago_ms));
    }
    if let Ok(unix_ms) = text.parse::<u64>()
        && unix_ms >= UNIX_MS_MIN
    {
        return Ok(unix_ms);
    }
    if let Ok(time) = chrono::DateTime::parse_from_rfc3339(text) {
        return u64::try_from(time.timestamp_millis()).map_err(|_| "is before 1970".to_owned());
    }

    // Guessing the zone could restore the wrong hour.
    let lacks_only_zone = chrono::DateTime::parse_from_rfc3339(&format!("{text}Z")).is_ok();
    if lacks_only_zone {
        return Err("has no time zone: add Z for UTC, or an offset such as +01:00".to_owned());
    }
    Err(format!("is not a time: {FORMS}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn times_are_read_in_all_forms_and_never_guessed() {
        const NOON: u64 = 1_767_268_800_000;
        for text in [
            "10 minutes ago",
            "600s ago",
            "2026-01-01T12:00:00Z",
            "2026-01-01 13:00:00+01:00",
            "1767268800000",
        ] {
            assert_eq!(parse_at(text, NOON + 600_000), Ok(NOON), "{text}");
        }
        assert_eq!(parse_at("2026-01-01T12:00:00.007Z", 0), Ok(NOON + 7));
        assert!(
            parse_at("2026-01-01 12:00:00", 0)
                .unwrap_err()
                .contains("no time zone")
        );
        for wrong in ["1767268800", "10 minutes", "long ago", ""] {
            assert!(
                parse_at(wrong, NOON).unwrap_err().contains(FORMS),
                "{wrong}"
            );
        }
    }
}
