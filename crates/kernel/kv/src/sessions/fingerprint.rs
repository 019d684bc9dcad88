//! Tells a repeated request from another one that reuses its id.

use bytes::Bytes;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use rapidhash::v3::rapidhash_v3;
use sha2::{Digest, Sha256};

use crate::describe;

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
fn contents(command: &Command) -> Vec<u8> {
    Command::encode_kind(describe(command).without_request_id())
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::IncrementRequest;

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

    /// Fingerprints are stored, so a new version of the library must not change them.
    #[test]
    fn the_short_hash_is_the_same_in_every_version() {
        assert_eq!(rapidhash_v3(b"example\n"), 14_171_553_513_653_464_504);
    }
}
