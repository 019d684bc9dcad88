//! Verifies the JSON Web Tokens of an identity provider.

mod ring_provider;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, Validation, decode, decode_header};
use serde_json::Value;

use crate::changes::ROLES_MAX;
use crate::unauthenticated;

/// The provider's clock may be this far ahead.
const AHEAD_MAX_MS: u64 = 60_000;
const NAME_BYTES_MAX: usize = 256;

/// An identity provider.
#[derive(Clone, Debug, Default)]
pub struct Provider {
    /// The value that the claim `iss` must have.
    pub issuer: String,
    /// A value that `audience_claim` must have.
    pub audience: String,
    /// The claim that says for whom a token is. Empty: `aud`, or `client_id` if there is no `aud`.
    pub audience_claim: String,
    /// The claim with the caller's name.
    pub name_claim: String,
    /// The claim with the caller's roles; empty if the provider may not state any.
    pub roles_claim: String,
    /// The roles that all of the provider's callers have.
    pub roles: Vec<String>,
}

/// A provider's public keys, with their ids.
#[derive(Default)]
pub struct PublicKeys(Vec<PublicKey>);

const NEEDED_KEY_MEMBERS: [&str; 8] = ["kty", "kid", "use", "crv", "x", "y", "n", "e"];

struct PublicKey {
    id: Option<String>,
    key: DecodingKey,
}

impl PublicKey {
    /// Reads a JSON Web Key; `None` if it is unusable, a shared secret, or for encryption.
    fn parse(json: &Value) -> Option<PublicKey> {
        // A mistake in a member that is not needed, such as `x5c`, must not lock all users out.
        let mut members = json.as_object()?.clone();
        members.retain(|name, _| NEEDED_KEY_MEMBERS.contains(&name.as_str()));
        let jwk: Jwk = serde_json::from_value(members.into()).ok()?;
        let is_supported = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) | AlgorithmParameters::OctetKeyPair(_) => true,
            AlgorithmParameters::EllipticCurve(point) => {
                matches!(point.curve, EllipticCurve::P256 | EllipticCurve::P384)
            }
            _ => false,
        };
        if !is_supported || jwk.common.public_key_use == Some(PublicKeyUse::Encryption) {
            return None;
        }

        let key = DecodingKey::from_jwk(&jwk).ok()?;
        Some(PublicKey {
            id: jwk.common.key_id,
            key,
        })
    }
}

impl PublicKeys {
    /// Reads a JSON Web Key Set. Skips keys of unknown kinds, and shared secrets, which are not
    /// public.
    ///
    /// # Errors
    /// If there is no usable key.
    pub fn parse(json: &[u8]) -> Result<PublicKeys, String> {
        let set: Value =
            serde_json::from_slice(json).map_err(|error| format!("invalid JSON: {error}"))?;
        let keys: Vec<PublicKey> = match set["keys"].as_array() {
            Some(listed) => listed.iter().filter_map(PublicKey::parse).collect(),
            None => Vec::new(),
        };
        if keys.is_empty() {
            Err(
                "the identity provider's key set (JWKS) has no RSA, ECDSA or EdDSA key in \
                 \"keys\"; check the setting jwt.keys"
                    .to_owned(),
            )
        } else {
            Ok(PublicKeys(keys))
        }
    }

    /// Whether a JWT's header names a key that is not among these.
    pub fn lack_key_of(&self, jwt: &str) -> bool {
        let named = decode_header(jwt).ok().and_then(|header| header.kid);
        named.is_some() && self.0.iter().all(|key| key.id != named)
    }

    /// Returns a JWT's claims if one of the keys has signed them, or else the problem.
    fn signed_claims(&self, jwt: &str) -> Result<Value, String> {
        let malformed = |error: jsonwebtoken::errors::Error| {
            format!(
                "it is malformed or unsupported ({:.200}); send the whole token, with its three \
                 parts separated by dots",
                error.to_string()
            )
        };
        let header = decode_header(jwt).map_err(malformed)?;
        // The library would accept the extension `b64`.
        if header.crit.is_some() {
            return Err("its header has `crit`, but no extension is supported".to_owned());
        }

        // `Provider::verify` checks the claims: the library would read the system's clock, and
        // knows the audience only as `aud`.
        let mut validation = Validation::new(header.alg);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;

        // Without an id in the header, all keys are tried.
        let is_candidate = |key: &&PublicKey| header.kid.is_none() || key.id == header.kid;
        let mut problem = "the identity provider has no key with the JWT's key id (kid)";
        ring_provider::install();
        for candidate in self.0.iter().filter(is_candidate) {
            match decode(jwt, &candidate.key, &validation) {
                Ok(token) => return Ok(token.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {
                    problem = "its signature or its algorithm does not match the provider's key";
                }
                Err(error) => return Err(malformed(error)),
            }
        }
        Err(format!(
            "{problem}; get a new JWT from the provider that the cluster is configured for"
        ))
    }
}

impl Provider {
    /// Returns the URL of the provider's configuration (OpenID Connect Discovery 1.0, section 4).
    pub fn discovery_url(&self) -> String {
        let issuer = self.issuer.trim_end_matches('/');
        format!("{issuer}/.well-known/openid-configuration")
    }

    /// Returns the URL of the keys from that configuration.
    ///
    /// # Errors
    /// If it names none, or is that of another issuer (section 4.3).
    pub fn keys_url(&self, configuration: &[u8]) -> Result<String, String> {
        let configuration: Value = serde_json::from_slice(configuration)
            .map_err(|error| format!("invalid JSON: {error}"))?;
        let issuer = configuration["issuer"].as_str().unwrap_or_default();
        if issuer != self.issuer {
            return Err(format!(
                "the provider's OpenID configuration has the issuer \"{issuer:.200}\", but \
                 jwt.issuer is {:?}; correct the setting jwt.issuer",
                self.issuer
            ));
        }

        let url = configuration["jwks_uri"].as_str();
        url.map(str::to_owned).ok_or_else(|| {
            "the provider's OpenID configuration has no \"jwks_uri\"; set jwt.keys to the URL of \
             the provider's public keys"
                .to_owned()
        })
    }

    /// Returns the caller of a JWT. It may have expired.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    pub fn verify(&self, keys: &PublicKeys, jwt: &str, now_ms: u64) -> Result<Caller, Failure> {
        let refused = |problem: &dyn std::fmt::Display| {
            unauthenticated(format!("the JWT is refused: {problem}"))
        };
        let claims = keys
            .signed_claims(jwt)
            .map_err(|problem| refused(&problem))?;
        check_claim(&claims, "iss", &self.issuer).map_err(|problem| refused(&problem))?;
        self.check_audience(&claims)
            .map_err(|problem| refused(&problem))?;

        let time_ms = |name: &str| match claims[name].as_f64() {
            Some(seconds) => Ok((seconds * 1000.0) as u64),
            None => Err(refused(&format!("its claim {name:?} must be a number"))),
        };
        if claims.get("nbf").is_some() && time_ms("nbf")? > now_ms + AHEAD_MAX_MS {
            return Err(refused(
                &"it is not valid yet (claim nbf); retry later, or check the clocks of the node \
                  and the identity provider",
            ));
        }

        let name = claim(&claims, &self.name_claim)
            .as_str()
            .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        let name = name.ok_or_else(|| {
            refused(&format!(
                "its claim {:?} must be a string of 1 to {NAME_BYTES_MAX} bytes",
                self.name_claim
            ))
        })?;
        // Such a subject's databases would share the lock of another user.
        if name.contains('}') {
            return Err(refused(&format!(
                "its claim {:?} must not contain a closing brace",
                self.name_claim
            )));
        }

        let roles = self.roles_of(&claims);
        // Refuse the JWT instead of truncating its roles, which could drop one that denies.
        if roles.len() > 4 * ROLES_MAX {
            return Err(refused(&format!(
                "it has {} roles, above the limit of {}",
                roles.len(),
                4 * ROLES_MAX
            )));
        }

        // `Policy::check_caller` checks the expiry. 0 would mean that the caller never expires.
        let expires_at_ms = time_ms("exp")?.max(1);
        Ok(Caller {
            kind: CallerKind::Jwt.into(),
            name: name.to_owned().into(),
            roles,
            default_role_count: self.roles.len() as u32,
            expires_at_ms,
            claims: carried_claims(&claims),
            ..Caller::default()
        })
    }

    fn check_audience(&self, claims: &Value) -> Result<(), String> {
        let name = match self.audience_claim.as_str() {
            // Cognito's access tokens name only the application to which they were issued.
            "" if claims["aud"].is_null() && claims["client_id"].is_string() => "client_id",
            "" => "aud",
            chosen => chosen,
        };
        check_claim(claims, name, &self.audience)
    }

    /// Returns the roles of all callers, followed by those that the claims state.
    fn roles_of(&self, claims: &Value) -> Vec<String> {
        let mut roles = self.roles.clone();
        if self.roles_claim.is_empty() {
            return roles;
        }
        match claim(claims, &self.roles_claim) {
            Value::Array(stated) => {
                roles.extend(stated.iter().filter_map(Value::as_str).map(str::to_owned));
            }
            Value::String(stated) => {
                roles.extend(stated.split_whitespace().map(str::to_owned));
            }
            _ => {}
        }
        roles
    }
}

/// Checks that a claim is the expected text, or a list with it.
fn check_claim(claims: &Value, name: &str, expected: &str) -> Result<(), String> {
    let stated = claim(claims, name);
    let is_ours = |value: &Value| value.as_str() == Some(expected);
    if is_ours(stated) || stated.as_array().is_some_and(|all| all.iter().any(is_ours)) {
        return Ok(());
    }
    Err(format!(
        "its claim {name:?} must contain {expected:?}, but is {:.200}",
        stated.to_string()
    ))
}

/// Returns the claims for procedures. A JWT with too many still works where nobody asks for them.
fn carried_claims(claims: &Value) -> Bytes {
    let json = claims.to_string();
    if json.len() > Caller::CLAIMS_BYTES_MAX {
        return Bytes::new();
    }
    json.into()
}

/// Returns the claim with this name, or else the one at this path; null if there is neither.
/// Auth0's names are URLs, which have dots. Keycloak has its roles at `realm_access.roles`.
fn claim<'c>(claims: &'c Value, name: &str) -> &'c Value {
    match claims.get(name) {
        Some(value) => value,
        None => name.split('.').fold(claims, |value, field| &value[field]),
    }
}

#[cfg(test)]
mod tests;
