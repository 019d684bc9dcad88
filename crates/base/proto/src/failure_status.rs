//! Converts a failure to a gRPC status that fits into the headers of an answer.
//!
//! gRPC's libraries accept 8 KiB of headers by default. With more, they drop the error, and report
//! one of their own, which may invite a retry. Failures quote their requests, so they can be of any
//! size.

use std::collections::HashMap;

use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::failure::{ERROR_DOMAIN, Failure};

/// Maximum size of the encoded message and details. The rest of 8 KiB is left for the names of the
/// headers, for other headers, and for those that proxies add.
const ENCODED_BYTES_MAX: usize = 7 * 1024;
/// A message of this size is never shortened.
const SHORT_MESSAGE_BYTES: usize = 512;
/// A value of this size is never shortened. It is enough for names, numbers and addresses.
const SHORT_VALUE_BYTES: usize = 300;
/// Stands for the middle of a text that was too long.
const ELLIPSIS: &str = "[...]";
/// The key in the metadata that marks a shortened failure.
const TRUNCATED: &str = "truncated";

impl From<Failure> for Status {
    fn from(mut failure: Failure) -> Status {
        loop {
            if let Some(status) = encode_if_it_fits(&failure) {
                return status;
            }
            shrink(&mut failure);
            failure = failure.with(TRUNCATED, true);
        }
    }
}

fn encode_if_it_fits(failure: &Failure) -> Option<Status> {
    // This avoids encoding megabytes only to measure them.
    let value_bytes: usize = failure.metadata.values().map(String::len).sum();
    if failure.message.len() + value_bytes > ENCODED_BYTES_MAX {
        return None;
    }

    let status = encode(failure);
    let message_bytes: usize = status.message().bytes().map(percent_encoded_bytes).sum();
    let base64_bytes = status.details().len().div_ceil(3) * 4;
    (message_bytes + base64_bytes <= ENCODED_BYTES_MAX).then_some(status)
}

fn encode(failure: &Failure) -> Status {
    let mut details = ErrorDetails::new();
    if let Some(delay) = failure.retry_after {
        details.set_retry_info(Some(delay));
    }
    if let Some(field) = failure.metadata.get("field") {
        // The status has the message twice already, so a third copy gets little room.
        let description = elide(&failure.message, SHORT_MESSAGE_BYTES);
        details.add_bad_request_violation(field.clone(), description);
    }

    let metadata: HashMap<String, String> = failure.metadata.clone().into_iter().collect();
    details.set_error_info(failure.reason.as_str(), ERROR_DOMAIN, metadata);
    Status::with_error_details(failure.code(), failure.message.clone(), details)
}

/// Returns the room that tonic needs for a byte in the header `grpc-message`.
fn percent_encoded_bytes(byte: u8) -> usize {
    let is_literal = byte.is_ascii_graphic() && !b"\"#%<>`?{}".contains(&byte);
    if is_literal { 1 } else { 3 }
}

/// Makes a failure smaller. The message gives way first, since programs rely on the metadata.
fn shrink(failure: &mut Failure) {
    if failure.message.len() > SHORT_MESSAGE_BYTES {
        failure.message = shorten(&failure.message, SHORT_MESSAGE_BYTES);
        return;
    }

    let metadata = &mut failure.metadata;
    if let Some(longest) = metadata.values_mut().max_by_key(|value| value.len())
        && longest.len() > SHORT_VALUE_BYTES
    {
        *longest = shorten(longest, SHORT_VALUE_BYTES);
        return;
    }

    // All texts are short, so there are too many of them.
    let largest = metadata
        .iter()
        .filter(|(name, _)| name.as_str() != TRUNCATED)
        .max_by_key(|(name, value)| name.len() + value.len())
        .map(|(name, _)| name.clone())
        .expect("invariant: a short message without metadata fits");
    metadata.remove(&largest);
}

/// Removes a quarter of a text, or more if the rest could never fit.
fn shorten(text: &str, bytes_min: usize) -> String {
    let bytes = (text.len() / 4 * 3).clamp(bytes_min, ENCODED_BYTES_MAX);
    elide(text, bytes)
}

/// Leaves out the middle of a text that is too long. A message usually has its quotation there,
/// and explains the problem before or after it.
fn elide(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let half = (bytes_max - ELLIPSIS.len()) / 2;
    let head = &text[..text.floor_char_boundary(half)];
    let tail = &text[text.ceil_char_boundary(text.len() - half)..];
    format!("{head}{ELLIPSIS}{tail}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::collection::{btree_map, vec};
    use proptest::prelude::{ProptestConfig, Strategy, any};
    use proptest::proptest;
    use proptest::sample::select;

    use super::*;
    use crate::Reason;

    /// Returns what a client reads, after checking the size of the headers as HTTP/2 counts it.
    fn received(failure: &Failure) -> Failure {
        let answer = Status::from(failure.clone()).into_http::<()>();
        let headers = answer.headers();
        let bytes: usize = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + 32)
            .sum();
        assert!(bytes <= 7500, "{bytes} bytes leave no room for a proxy");
        Failure::from_status(&Status::from_header_map(headers).unwrap()).unwrap()
    }

    fn text(repeats_max: usize) -> impl Strategy<Value = String> {
        (vec(any::<char>(), 1..4), 0..repeats_max)
            .prop_map(|(chars, repeats)| String::from_iter(chars).repeat(repeats))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn every_failure_fits_into_headers_and_keeps_what_programs_need(
            reason in select(Reason::ALL.to_vec()),
            message in text(2000),
            field in text(1000),
            metadata in btree_map(text(20), text(500), 0..20),
        ) {
            let retry_after = Some(Duration::from_millis(20));
            let sent = Failure { reason, message, metadata, retry_after }
                .with("field", field)
                .with("code", "NOT_FOUND")
                .with("procedure_reason", "SOLD_OUT")
                .with("leader", "node-2.cirrus.example.com:7100")
                .with("clock_ms", u64::MAX);

            let read = received(&sent);
            assert_eq!(read.reason, sent.reason);
            assert_eq!(read.retry_after, sent.retry_after);
            for name in ["code", "procedure_reason", "leader", "clock_ms"] {
                assert_eq!(read.metadata[name], sent.metadata[name]);
            }
            assert_eq!(read.metadata.contains_key(TRUNCATED), read != sent);
            // A node that forwards the failure takes nothing more away.
            assert_eq!(received(&read), read);
        }
    }

    #[test]
    fn a_long_message_loses_only_its_middle() {
        for filler in ('\0'..='\x7f').chain(['я', '🦀']) {
            let quotation = filler.to_string().repeat(10_000);
            let problem = format!("near {quotation}: syntax error");
            let sent = Failure::invalid_field("sql", problem).with("key", "k".repeat(2000));

            let read = received(&sent);
            assert!(read.message.starts_with("sql: near "));
            assert!(read.message.ends_with(": syntax error"));
            assert_eq!(read.message.matches(ELLIPSIS).count(), 1);
            assert_eq!(read.metadata["key"], sent.metadata["key"]);
        }
    }

    #[test]
    fn the_longest_error_of_a_procedure_arrives_whole() {
        let sent = Failure::new(Reason::ProcedureFailed, "я".repeat(512))
            .with("procedure_reason", "R".repeat(64));
        assert_eq!(received(&sent), sent);
    }
}
