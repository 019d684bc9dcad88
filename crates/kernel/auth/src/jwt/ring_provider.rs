//! Lets `jsonwebtoken` check signatures with `ring`, since its own providers would each add a
//! second crypto library.
//!
//! Only public keys work here, so a token cannot choose an HMAC.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        Ok(Box::new(RingVerifier {
            algorithm: *algorithm,
            key: key.clone(),
        }))
    },
    // Only making a JWK from a private key, or its thumbprint, needs these.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Call this before a signature is verified.
pub(super) fn install() {
    // An error only means that an earlier call has installed it.
    let _already_installed = PROVIDER.install_default();
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), Error> {
        let by_rsa = |parameters: &RsaParameters| {
            let DecodingKeyKind::RsaModulusExponent { n, e } = self.key.kind() else {
                return false;
            };
            let key = RsaPublicKeyComponents {
                n: without_leading_zeros(n),
                e: without_leading_zeros(e),
            };
            key.verify(parameters, message, signed).is_ok()
        };
        let by_curve = |curve: &'static dyn VerificationAlgorithm| {
            let Ok(point) = self.key.try_get_as_bytes() else {
                return false;
            };
            let key = UnparsedPublicKey::new(curve, point);
            key.verify(message, signed).is_ok()
        };

        let is_valid = match self.algorithm {
            _ if !self.key.family().algorithms().contains(&self.algorithm) => false,
            Algorithm::RS256 => by_rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => by_rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => by_rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => by_rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => by_rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => by_rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => by_curve(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => by_curve(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => by_curve(&signature::ED25519),
            _ => false,
        };
        is_valid.then_some(()).ok_or_else(Error::new)
    }
}

/// Some providers publish a number with a sign byte (RFC 7518, section 6.3.1.1), which `ring`
/// refuses.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zero_count = number.iter().take_while(|byte| **byte == 0).count();
    &number[zero_count..]
}
