//! Requests for a part of a value (RFC 9110, section 14).

use std::ops::Range;

use axum::http::header::{CONTENT_RANGE, IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use cirrus_proto::Failure;

use super::problem::Problem;

/// Answers a GET request with the value, or with the part of it that the header `Range` asks for.
pub(super) fn answer(headers: &HeaderMap, etag: &HeaderValue, value: Bytes) -> Response {
    let length = value.len();
    match requested_part(headers, etag, length) {
        None => value.into_response(),
        Some(part) if part.is_empty() => {
            let problem = Problem(Failure::invalid_field(
                RANGE.as_str(),
                format!(
                    "is outside the value, which has {length} bytes; request a range that starts \
                     within the value"
                ),
            ));
            ([(CONTENT_RANGE, format!("bytes */{length}"))], problem).into_response()
        }
        Some(part) => {
            let content_range = format!("bytes {}-{}/{length}", part.start, part.end - 1);
            (
                StatusCode::PARTIAL_CONTENT,
                [(CONTENT_RANGE, content_range)],
                value.slice(part),
            )
                .into_response()
        }
    }
}

/// Returns the part that a request asks for, or `None` if it gets the whole value.
fn requested_part(headers: &HeaderMap, etag: &HeaderValue, length: usize) -> Option<Range<usize>> {
    // `If-Range` names the version from which the client has its other parts. A weak tag or a date
    // never matches.
    let is_same_version = headers.get_all(IF_RANGE).iter().all(|known| known == etag);
    if !is_same_version {
        return None;
    }

    let mut ranges = headers.get_all(RANGE).iter();
    let header = ranges.next()?;
    let is_repeated = ranges.next().is_some();
    if is_repeated {
        return None;
    }
    parse_range(header.to_str().ok()?, length)
}

/// Returns the bytes that a header asks for, which are none if the value does not have them.
/// Returns `None` where the standard allows the whole value as the answer: for several ranges,
/// other units, malformed ranges, and empty values.
fn parse_range(header: &str, length: usize) -> Option<Range<usize>> {
    let (unit, range) = header.split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") || length == 0 {
        return None;
    }

    match range.trim().split_once('-')? {
        ("", suffix) => Some(length.saturating_sub(parse_number(suffix)?)..length),
        (first, "") => Some(parse_number(first)?..length),
        (first, last) => {
            let first = parse_number(first)?;
            let last = parse_number(last)?;
            if first > last {
                return None;
            }
            // `last` is inclusive, and may lie beyond the value's end.
            let end = last.min(length - 1) + 1;
            Some(first..end)
        }
    }
}

/// Parses decimal digits. A number that overflows is still valid, and lies beyond any value's end.
fn parse_number(digits: &str) -> Option<usize> {
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(digits.parse().unwrap_or(usize::MAX))
}

/// Refuses a PUT of a part, which would otherwise replace the whole value.
pub(super) fn refuse_part(headers: &HeaderMap) -> Result<(), Failure> {
    if headers.contains_key(CONTENT_RANGE) {
        return Err(Failure::invalid_field(
            CONTENT_RANGE.as_str(),
            "partial writes are not supported; remove the header, and send the whole value",
        ));
    }
    Ok(())
}
