//! Batons: state that a client carries from one request to the next, signed so that any node can
//! trust it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::hmac;

/// Makes each baton differ from the one before.
const NONCE_BYTES: usize = 8;
const SIGNATURE_BYTES: usize = 32;

/// Signs and verifies the batons of one client for one resource.
pub struct BatonKeys(Vec<hmac::Key>);

impl BatonKeys {
    /// Derives them from the keys for tokens, of which the first one signs. A baton only counts for
    /// the same `scope`.
    pub fn new(token_keys: [&[u8]; 2], scope: &[u8]) -> BatonKeys {
        let derive = |key| {
            // No encoded caller begins with a zero, so this is never the signature of a token.
            let derived = hmac::sign(
                &hmac::Key::new(hmac::HMAC_SHA256, key),
                &[b"\0baton", scope].concat(),
            );
            hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
        };
        BatonKeys(
            token_keys
                .into_iter()
                .filter(|key| !key.is_empty())
                .map(derive)
                .collect(),
        )
    }

    /// Returns the baton for a state.
    pub fn sign(&self, mut state: Vec<u8>) -> String {
        state.extend(rand::random::<[u8; NONCE_BYTES]>());
        if let Some(key) = self.0.first() {
            let signature = hmac::sign(key, &state);
            state.extend_from_slice(signature.as_ref());
        }
        BASE64_URL_SAFE_NO_PAD.encode(state)
    }

    /// Returns a baton's state; `None` if these keys have not signed it.
    pub fn verify(&self, baton: &str) -> Option<Vec<u8>> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(baton).ok()?;
        let (signed, signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
        let has_signed = |key: &hmac::Key| hmac::verify(key, signed, signature).is_ok();
        if !self.0.iter().any(has_signed) {
            return None;
        }

        let (state, _nonce) = signed.split_last_chunk::<NONCE_BYTES>()?;
        Some(state.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_baton_counts_only_unchanged_and_in_its_scope_but_survives_a_rotation() {
        let baton = BatonKeys::new([b"old", b""], b"ada").sign(b"state".to_vec());
        let rotated = BatonKeys::new([b"new", b"old"], b"ada");
        assert_eq!(rotated.verify(&baton), Some(b"state".to_vec()));
        assert_eq!(rotated.verify(&format!("A{}", &baton[1..])), None);
        assert_eq!(BatonKeys::new([b"old", b""], b"bob").verify(&baton), None);
        assert_eq!(BatonKeys::new([b"new", b""], b"ada").verify(&baton), None);
    }
}
