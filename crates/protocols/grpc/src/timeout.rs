//! Reads the timeout of a request.
//!
//! Source: "gRPC over HTTP/2", `grpc-timeout`: 1 to 8 digits, followed by one of the units
//! `H M S m u n`.

use std::time::Duration;

use cirrus_proto::Failure;
use http::{HeaderMap, HeaderName};

/// The header that carries a request's timeout.
const HEADER: &str = "grpc-timeout";

/// Returns the timeout that the client has set, if there is one.
pub fn of(headers: &HeaderMap) -> Result<Option<Duration>, Failure> {
    let Some(value) = headers.get(const { HeaderName::from_static(HEADER) }) else {
        return Ok(None);
    };
    let Some(timeout) = value.to_str().ok().and_then(parse_timeout) else {
        let problem = format!(
            "{value:?} is not a valid timeout; use 1 to 8 digits, followed by one of the units H, \
             M, S, m, u, n"
        );
        return Err(Failure::invalid_field(HEADER, problem));
    };
    Ok(Some(timeout))
}

/// Parses the value of the header `grpc-timeout`. Returns `None` if it is malformed.
pub fn parse_timeout(text: &str) -> Option<Duration> {
    let unit_start = text.len().checked_sub(1)?;
    let (digits, unit) = text.split_at_checked(unit_start)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::Reason;

    use super::*;

    fn timeout(header: &str) -> Result<Option<Duration>, Failure> {
        of(&HeaderMap::from_iter([(
            HeaderName::from_static(HEADER),
            header.parse().unwrap(),
        )]))
    }

    #[test]
    fn every_unit_is_understood() {
        let cases = [
            ("1H", Duration::from_secs(3600)),
            ("2M", Duration::from_secs(120)),
            ("30S", Duration::from_secs(30)),
            ("250m", Duration::from_millis(250)),
            ("99999999u", Duration::from_micros(99_999_999)),
            ("5n", Duration::from_nanos(5)),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_timeout(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn what_is_malformed_is_refused_by_name() {
        for text in [
            "",
            "S",
            "5",
            "5s",
            "-5S",
            "+5S",
            "123456789S",
            "5 S",
            "5.0S",
            "٣S",
        ] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
        let failure = timeout("soon").unwrap_err();
        assert_eq!(failure.reason, Reason::InvalidField);
        assert_eq!(failure.metadata["field"], HEADER);
    }
}
