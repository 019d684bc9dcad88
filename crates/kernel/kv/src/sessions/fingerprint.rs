//! Tells a repeated request from another one that reuses its id.

use bytes::Bytes;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::small_bytes;
use cirrus_proto::v1::CallRequest;
use prost::encoding::{DecodeContext, WireType, decode_key, encode_key, encode_varint, skip_field};
use rapidhash::v3::rapidhash_v3;
use sha2::{Digest, Sha256};
use smallvec::SmallVec;

use crate::describe;

/// The number of the field `call` in a `Command`.
const CALL_FIELD: u32 = 6;
/// The most bytes that this field's key and length take.
const CALL_HEADER_BYTES_MAX: usize = 11;
/// The numbers of `request_id` and `result_becomes_text`, which a call's `without_request_id`
/// clears.
const ATTEMPT_FIELDS: [u32; 2] = [4, 14];

/// What a fingerprint is computed from.
type Contents = SmallVec<[u8; 256]>;

/// Returns the 64-bit hash of a command without its request id.
///
/// It need not withstand an attacker: only requests of one session are ever compared, so a caller
/// who constructs a collision gets one of its own earlier replies, and nothing runs twice.
pub(super) fn short(command: &Command) -> u64 {
    rapidhash_v3(&contents(command))
}

/// Returns a short fingerprint as a reply's own record has it.
pub(super) fn short_to_bytes(fingerprint: u64) -> Bytes {
    Bytes::copy_from_slice(&fingerprint.to_be_bytes())
}

/// Whether a stored fingerprint is that of this command.
pub(super) fn matches(stored: &[u8], command: &Command) -> bool {
    if matches_exactly(stored, command) {
        return true;
    }

    // The gateway sets `typed_result` for a call in the default format. Version 0.3 did not, and
    // the first attempt may have been before the migration.
    let Some(Kind::Call(request)) = &command.kind else {
        return false;
    };
    let mut other_attempt = request.clone();
    other_attempt.typed_result = !request.typed_result;
    matches_exactly(stored, &Command::own(Kind::Call(other_attempt)))
}

fn matches_exactly(stored: &[u8], command: &Command) -> bool {
    match <[u8; 8]>::try_from(stored) {
        Ok(stored) => u64::from_be_bytes(stored) == short(command),
        // Versions 0.2 and 0.3 may have stored a SHA-256.
        Err(_) => Sha256::digest(contents(command))[..] == *stored,
    }
}

/// Equal commands have equal bytes, since prost encodes fields in the order of their numbers. Map
/// fields would have no fixed order, but no command with an id has any.
fn contents(command: &Command) -> Contents {
    match &command.kind {
        Some(Kind::Call(request)) => contents_of_call(request),
        _ => Command::encode_kind(describe(command).without_request_id()).into(),
    }
}

/// Leaves fields out of a call's encoding, since `without_request_id` would clone every value of
/// its arguments.
fn contents_of_call(request: &CallRequest) -> Contents {
    let encoded = small_bytes::encode(request);
    let mut contents = Contents::with_capacity(CALL_HEADER_BYTES_MAX + encoded.len());

    let mut rest = &encoded[..];
    while !rest.is_empty() {
        let from_field = rest;
        let (number, wire_type) = decode_key(&mut rest).expect("it was just encoded");
        skip_field(wire_type, number, &mut rest, DecodeContext::default())
            .expect("it was just encoded");
        if !ATTEMPT_FIELDS.contains(&number) {
            contents.extend_from_slice(&from_field[..from_field.len() - rest.len()]);
        }
    }

    let mut header = [0; CALL_HEADER_BYTES_MAX];
    let mut unused = &mut header[..];
    encode_key(CALL_FIELD, WireType::LengthDelimited, &mut unused);
    encode_varint(contents.len() as u64, &mut unused);
    let header_bytes = CALL_HEADER_BYTES_MAX - unused.len();
    contents.insert_from_slice(0, &header[..header_bytes]);
    contents
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{IncrementRequest, LuaCode, LuaValue, RequestId, lua_value};

    use super::*;

    #[test]
    fn a_sha_256_from_an_earlier_version_identifies_its_request() {
        let increment = |delta| {
            Command::own(Kind::Increment(IncrementRequest {
                delta,
                ..IncrementRequest::default()
            }))
        };
        let stored = Sha256::digest(contents(&increment(1)));
        assert!(matches(&stored, &increment(1)));
        assert!(!matches(&stored, &increment(2)));
    }

    /// Fingerprints are stored, so a call's must be computed from the same bytes in every version.
    #[test]
    fn a_call_has_the_contents_of_its_copy_without_a_request_id() {
        let with_every_field = |argument_bytes: usize| CallRequest {
            procedure: "bank.pay".to_owned(),
            key: "ada".into(),
            args: vec![Bytes::new(), vec![7; argument_bytes].into()],
            request_id: Some(RequestId {
                sequence: 300,
                ..RequestId::default()
            }),
            dry_run: true,
            trace: true,
            values: vec![LuaValue {
                kind: Some(lua_value::Kind::Double(0.5)),
            }],
            typed_result: true,
            more_keys: vec!["bob".into()],
            consistency: 1,
            failure_in_response: true,
            tyrant_result: true,
            eval: Some(Box::new(LuaCode {
                source: "1".to_owned(),
            })),
            result_becomes_text: true,
        };
        let requests = (0..300).chain([20_000]).map(with_every_field);

        for request in requests.chain([CallRequest::default()]) {
            let command = Command::own(Kind::Call(request));
            let of_copy = Command::encode_kind(describe(&command).without_request_id());
            assert_eq!(contents(&command)[..], of_copy);
        }
    }

    /// Fingerprints are stored, so a new version of the library must not change them.
    #[test]
    fn the_short_hash_is_the_same_in_every_version() {
        assert_eq!(rapidhash_v3(b"example\n"), 14_171_553_513_653_464_504);
    }
}
