//! Reads JSON Web Signatures (RFC 7515) and JSON Web Keys (RFC 7517), and passes them to `ring`.
//!
//! Only public keys exist here, so a token can choose neither the algorithm `none` nor an HMAC.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;

/// The first byte of a point with both coordinates (SEC 1, section 2.3.3).
const UNCOMPRESSED_POINT: u8 = 4;

/// A token whose signature has not been verified yet.
pub(super) struct SignedToken<'t> {
    pub(super) key_id: Option<String>,
    algorithm: String,
    signing_input: &'t str,
    payload: &'t str,
    signature: Vec<u8>,
}

impl SignedToken<'_> {
    /// Reads `HEADER.PAYLOAD.SIGNATURE`; `None` if the text is malformed.
    pub(super) fn parse(text: &str) -> Option<SignedToken<'_>> {
        let (signing_input, signature) = text.rsplit_once('.')?;
        let (header, payload) = signing_input.split_once('.')?;
        let header = decode_json(header)?;
        // A verifier must understand all critical extensions, and this one knows none.
        if header.get("crit").is_some() {
            return None;
        }

        Some(SignedToken {
            key_id: header["kid"].as_str().map(str::to_owned),
            algorithm: header["alg"].as_str()?.to_owned(),
            signing_input,
            payload,
            signature: BASE64.decode(signature).ok()?,
        })
    }

    /// Returns the claims if one of the keys has signed them, or else the problem.
    pub(super) fn verify(&self, keys: &[PublicKey]) -> Result<Value, &'static str> {
        // Without an id in the header, all keys are tried.
        let is_candidate = |key: &&PublicKey| self.key_id.is_none() || key.id == self.key_id;
        let mut candidates = keys.iter().filter(is_candidate).peekable();
        if candidates.peek().is_none() {
            return Err(
                "the identity provider has no key with the JWT's key id (kid); get a new JWT \
                 from the provider that the cluster is configured for",
            );
        }
        if !candidates.any(|key| key.has_signed(self)) {
            return Err(
                "its signature or its algorithm does not match the provider's key; get a new JWT \
                 from the provider that the cluster is configured for",
            );
        }
        decode_json(self.payload).ok_or("its claims are not valid JSON")
    }
}

pub(super) struct PublicKey {
    pub(super) id: Option<String>,
    material: KeyMaterial,
}

enum KeyMaterial {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl PublicKey {
    /// Reads a JSON Web Key; `None` if it is unusable, a shared secret, or for encryption.
    pub(super) fn parse(jwk: &Value) -> Option<PublicKey> {
        if jwk["use"] == "enc" {
            return None;
        }

        let bytes = |name: &str| BASE64.decode(jwk[name].as_str()?).ok();
        let point = || Some([vec![UNCOMPRESSED_POINT], bytes("x")?, bytes("y")?].concat());
        let material = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => KeyMaterial::Rsa(RsaPublicKeyComponents {
                n: bytes("n")?,
                e: bytes("e")?,
            }),
            ("EC", Some("P-256")) => KeyMaterial::P256(point()?),
            ("EC", Some("P-384")) => KeyMaterial::P384(point()?),
            ("OKP", Some("Ed25519")) => KeyMaterial::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(PublicKey {
            id: jwk["kid"].as_str().map(str::to_owned),
            material,
        })
    }

    fn has_signed(&self, token: &SignedToken<'_>) -> bool {
        use KeyMaterial::{Ed25519, P256, P384, Rsa};

        let message = token.signing_input.as_bytes();
        let by_rsa = |key: &RsaPublicKeyComponents<Vec<u8>>, parameters: &RsaParameters| {
            key.verify(parameters, message, &token.signature).is_ok()
        };
        let by_curve = |point: &[u8], algorithm: &'static dyn VerificationAlgorithm| {
            let key = UnparsedPublicKey::new(algorithm, point);
            key.verify(message, &token.signature).is_ok()
        };

        match (token.algorithm.as_str(), &self.material) {
            ("RS256", Rsa(key)) => by_rsa(key, &signature::RSA_PKCS1_2048_8192_SHA256),
            ("RS384", Rsa(key)) => by_rsa(key, &signature::RSA_PKCS1_2048_8192_SHA384),
            ("RS512", Rsa(key)) => by_rsa(key, &signature::RSA_PKCS1_2048_8192_SHA512),
            ("PS256", Rsa(key)) => by_rsa(key, &signature::RSA_PSS_2048_8192_SHA256),
            ("PS384", Rsa(key)) => by_rsa(key, &signature::RSA_PSS_2048_8192_SHA384),
            ("PS512", Rsa(key)) => by_rsa(key, &signature::RSA_PSS_2048_8192_SHA512),
            ("ES256", P256(point)) => by_curve(point, &signature::ECDSA_P256_SHA256_FIXED),
            ("ES384", P384(point)) => by_curve(point, &signature::ECDSA_P384_SHA384_FIXED),
            ("EdDSA", Ed25519(point)) => by_curve(point, &signature::ED25519),
            _ => false,
        }
    }
}

fn decode_json(base64: &str) -> Option<Value> {
    serde_json::from_slice(&BASE64.decode(base64).ok()?).ok()
}
