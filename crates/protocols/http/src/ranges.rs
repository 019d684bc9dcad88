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
    // The client has its other parts from this version. A weak tag or a date never matches.
    let is_same = headers.get_all(IF_RANGE).iter().all(|known| known == etag);
    let mut ranges = headers.get_all(RANGE).iter();
    let asked = ranges.next().filter(|_| is_same && ranges.next().is_none());
    match asked.and_then(|asked| part(asked.to_str().ok()?, length)) {
        None => value.into_response(),
        Some(part) if part.is_empty() => {
            let problem = Problem(Failure::invalid_field(
                RANGE.as_str(),
                format!("is outside the value's {length} bytes"),
            ));
            ([(CONTENT_RANGE, format!("bytes */{length}"))], problem).into_response()
        }
        Some(part) => {
            let sent = format!("bytes {}-{}/{length}", part.start, part.end - 1);
            (
                StatusCode::PARTIAL_CONTENT,
                [(CONTENT_RANGE, sent)],
                value.slice(part),
            )
                .into_response()
        }
    }
}

/// Returns the bytes that a header asks for, which are none if the value does not have them.
/// Returns `None` where the standard allows the whole value as the answer: for several ranges,
/// other units, malformed ranges, and empty values.
fn part(header: &str, length: usize) -> Option<Range<usize>> {
    let (unit, range) = header.split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") || length == 0 {
        return None;
    }
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(usize::MAX))
    };
    match range.trim().split_once('-')? {
        ("", suffix) => Some(length.saturating_sub(number(suffix)?)..length),
        (first, "") => Some(number(first)?..length),
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then(|| first..last.min(length - 1) + 1)
        }
    }
}

/// Refuses a PUT of a part, which would otherwise replace the whole value.
pub(super) fn refuse_part(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.contains_key(CONTENT_RANGE) {
        true => Err(Failure::invalid_field(
            CONTENT_RANGE.as_str(),
            "a PUT stores a whole value, not a part",
        )),
        false => Ok(()),
    }
}
