//! Tokens: a caller, signed with the cluster's key. The catalog lists only the revoked ones, so
//! there may be any number of them.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cirrus_proto::internal::v1::{Caller, CallerKind, StoredSecrets};
use cirrus_proto::v1::CreateTokenRequest;
use cirrus_proto::{Failure, Reason, TOKEN_PREFIX};
use prost::Message as _;
use ring::hmac;

use crate::changes::ROLES_MAX;
use crate::unauthenticated;

const HOUR_MS: u64 = 60 * 60 * 1000;
/// The longest life of a token.
pub const TTL_MAX_MS: u64 = 30 * 24 * HOUR_MS;
const ANCESTORS_MAX: usize = 8;
/// A token must fit into a header. The claims of a JWT have a limit of their own.
const CALLER_BYTES_MAX: usize = 4096;
const SIGNATURE_BYTES: usize = 32;

/// Returns a caller with at most the rights of `parent`.
///
/// # Errors
/// INVALID_FIELD; PERMISSION_DENIED if the request asks for more than the parent has.
pub fn derive(
    parent: &Caller,
    request: &CreateTokenRequest,
    id: u64,
    now_ms: u64,
) -> Result<Caller, Failure> {
    let wider = |what: &str| {
        Err(Failure::new(
            Reason::PermissionDenied,
            format!(
                "a derived token cannot have {what}; create the token with an account's \
                 certificate or password instead"
            ),
        ))
    };
    if !matches!(parent.kind(), CallerKind::Account | CallerKind::Jwt) {
        return Err(Failure::invalid_field(
            "account",
            "must be set to the name of the account that the token is for (--account in the \
             CLI), because you are not signed in with an account",
        ));
    }
    if request.ttl_ms > TTL_MAX_MS {
        let problem = format!(
            "{} is above the limit of {TTL_MAX_MS}, which is 30 days",
            request.ttl_ms
        );
        return Err(Failure::invalid_field("ttl_ms", problem));
    }
    if request.only_roles.len() > ROLES_MAX {
        let problem = format!(
            "{} roles, above the limit of {ROLES_MAX}",
            request.only_roles.len()
        );
        return Err(Failure::invalid_field("only_roles", problem));
    }
    if parent.token_ids.len() >= ANCESTORS_MAX {
        return wider(&format!("more than {} ancestors", ANCESTORS_MAX - 1));
    }

    let mut caller = parent.clone();
    if let Some(user) = &request.only_user {
        check_user_name(user)?;
        if !parent.only_user.is_empty() && parent.only_user != *user {
            return wider("a different user than its parent token");
        }
        caller.only_user = user.clone();
    }
    if !request.only_roles.is_empty() {
        let parent_has = |role: &String| parent.only_roles.contains(role);
        if !parent.only_roles.is_empty() && !request.only_roles.iter().all(parent_has) {
            return wider("more roles than its parent token");
        }
        caller.only_roles.clone_from(&request.only_roles);
    }
    caller.read_only |= request.read_only;

    let ttl_ms = match request.ttl_ms {
        0 => HOUR_MS,
        stated_ms => stated_ms,
    };
    let wanted_ms = now_ms + ttl_ms;
    // 0 means that the parent never expires.
    caller.expires_at_ms = if parent.expires_at_ms == 0 {
        wanted_ms
    } else {
        wanted_ms.min(parent.expires_at_ms)
    };
    caller.token_ids.push(id);
    match caller.encoded_len() - caller.claims.len() {
        bytes if bytes > CALLER_BYTES_MAX => Err(Failure::too_large(
            Reason::InvalidField,
            "token",
            bytes,
            CALLER_BYTES_MAX,
        )),
        _ => Ok(caller),
    }
}

fn check_user_name(user: &[u8]) -> Result<(), Failure> {
    if user.is_empty() {
        let problem = "is empty; name a user, or omit the field for a token without this limit";
        return Err(Failure::invalid_field("only_user", problem));
    }
    // A closing brace ends a hash tag, so the databases of "bob}x" would share bob's lock.
    if user.starts_with(b"{") || user.contains(&b'}') {
        let problem = "write the user's name without braces: ada, not {ada}";
        return Err(Failure::invalid_field("only_user", problem));
    }
    Ok(())
}

/// Returns a caller's token.
pub fn sign(key: &[u8], caller: &Caller) -> String {
    let mut bytes = caller.encode_to_vec();
    bytes.extend_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &bytes).as_ref());
    format!("{TOKEN_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

/// Returns a token's caller. It may have expired, or may have been revoked.
///
/// # Errors
/// UNAUTHENTICATED unless one of the cluster's keys has signed the token.
pub fn verify(secrets: &StoredSecrets, token: &str) -> Result<Caller, Failure> {
    if let Some(mut caller) = signed_by(&secrets.token_key, token) {
        caller.token_key_number = secrets.token_key_number;
        return Ok(caller);
    }
    if let Some(mut caller) = signed_by(&secrets.previous_token_key, token) {
        caller.token_key_number = secrets.token_key_number.saturating_sub(1);
        return Ok(caller);
    }
    Err(unauthenticated(
        "the token is incomplete, from another cluster, or older than a rotation of the cluster's \
         CA; get a new token",
    ))
}

/// Returns a token's caller; `None` unless it is a derived token that this key has signed.
fn signed_by(key: &[u8], token: &str) -> Option<Caller> {
    let base64 = token.strip_prefix(TOKEN_PREFIX)?;
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(base64).ok()?;
    let (signed, signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), signed, signature).ok()?;
    let caller = Caller::decode(signed).ok()?;

    // Anybody could sign with an empty key, and a former node could sign what `derive` never
    // returns.
    let is_derived = caller.kind() != CallerKind::Node && !caller.token_ids.is_empty();
    if key.is_empty() || !is_derived {
        return None;
    }
    Some(caller)
}
