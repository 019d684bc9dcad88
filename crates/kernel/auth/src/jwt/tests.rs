#![allow(clippy::unwrap_used)]

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use cirrus_proto::v1::CreateTokenRequest;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::*;

fn provider() -> Provider {
    Provider {
        issuer: "https://login.example/".to_owned(),
        audience: "desk".to_owned(),
        name_claim: "sub".to_owned(),
        ..Provider::default()
    }
}

/// Signs a token for ann with these further claims, and verifies it.
fn verify(provider: &Provider, mut claims: Value) -> Result<Caller, Failure> {
    claims["iss"] = json!(provider.issuer);
    claims["sub"] = json!("ann");
    claims["exp"] = json!(2_000_000_000);
    sign_and_verify(provider, json!({ "alg": "EdDSA" }), claims)
}

fn sign_and_verify(provider: &Provider, header: Value, claims: Value) -> Result<Caller, Failure> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let parts = [header, claims].map(|part| BASE64.encode(part.to_string()));
    let message = parts.join(".");
    let jwt = format!("{message}.{}", BASE64.encode(pair.sign(message.as_bytes())));

    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair.public_key()) });
    let keys = PublicKeys::parse(json!({ "keys": [key] }).to_string().as_bytes()).unwrap();
    provider.verify(&keys, &jwt, 0)
}

#[test]
fn a_token_must_be_meant_for_the_audience() {
    for (audience_claim, claims, is_accepted) in [
        ("", json!({ "aud": "desk" }), true),
        ("", json!({ "aud": ["userinfo", "desk"] }), true),
        ("", json!({ "client_id": "desk" }), true),
        ("", json!({}), false),
        ("", json!({ "aud": [] }), false),
        ("", json!({ "client_id": "shop" }), false),
        ("", json!({ "aud": "shop", "client_id": "desk" }), false),
        ("", json!({ "aud": "account", "azp": "desk" }), false),
        ("azp", json!({ "aud": "account", "azp": "desk" }), true),
        ("azp", json!({ "aud": "desk" }), false),
        ("aud", json!({ "client_id": "desk" }), false),
    ] {
        let provider = Provider {
            audience_claim: audience_claim.to_owned(),
            ..provider()
        };
        let verified = verify(&provider, claims.clone());
        assert_eq!(verified.is_ok(), is_accepted, "{claims}: {verified:?}");
    }
}

#[test]
fn roles_are_found_where_auth0_cognito_and_keycloak_put_them() {
    let claims = json!({
        "aud": "desk",
        "https://desk.example/roles": ["auth0"],
        "cognito:groups": ["cognito"],
        "realm_access": { "roles": ["keycloak"] },
    });
    for (roles_claim, role) in [
        ("https://desk.example/roles", "auth0"),
        ("cognito:groups", "cognito"),
        ("realm_access.roles", "keycloak"),
    ] {
        let provider = Provider {
            roles_claim: roles_claim.to_owned(),
            ..provider()
        };
        assert_eq!(verify(&provider, claims.clone()).unwrap().roles, [role]);
    }
}

#[test]
fn claims_are_carried_whole_or_not_at_all_also_by_derived_tokens() {
    let with_note = |bytes: usize| {
        let claims = json!({ "aud": "desk", "note": "x".repeat(bytes) });
        verify(&provider(), claims).unwrap()
    };

    let request = CreateTokenRequest::default();
    let derived = crate::token::derive(&with_note(5000), &request, 1, 0).unwrap();
    let claims: Value = serde_json::from_slice(&derived.claims).unwrap();
    assert_eq!(claims["note"].as_str().unwrap().len(), 5000);

    assert!(with_note(Caller::CLAIMS_BYTES_MAX).claims.is_empty());
}

#[test]
fn discovery_trusts_only_the_issuers_own_configuration() {
    let provider = provider();
    assert_eq!(
        provider.discovery_url(),
        "https://login.example/.well-known/openid-configuration"
    );

    let keys_url = |issuer: &str| {
        let configuration = json!({ "issuer": issuer, "jwks_uri": "https://keys.example" });
        provider.keys_url(configuration.to_string().as_bytes())
    };
    assert_eq!(keys_url(&provider.issuer).unwrap(), "https://keys.example");
    assert!(keys_url("https://other.example/").is_err());
}

fn valid_claims() -> Value {
    json!({ "iss": provider().issuer, "aud": "desk", "sub": "ann", "exp": 2 })
}

#[test]
fn a_malformed_claim_does_not_count_as_absent() {
    for (name, value, is_accepted) in [
        ("nbf", json!(1.5), true),
        ("nbf", json!(9999), false),
        ("nbf", json!("9999"), false),
        ("nbf", json!(null), false),
        ("exp", json!("9999"), false),
        ("exp", json!(null), false),
        ("iss", json!("https://other.example/"), false),
        ("iss", json!([]), false),
        ("iss", json!(null), false),
        ("sub", json!(""), false),
    ] {
        let mut claims = valid_claims();
        claims[name] = value;
        let verified = sign_and_verify(&provider(), json!({ "alg": "EdDSA" }), claims.clone());
        assert_eq!(verified.is_ok(), is_accepted, "{claims}");
    }
}

#[test]
fn a_subject_with_a_closing_brace_is_refused() {
    let mut claims = valid_claims();
    claims["sub"] = json!("ann}x");
    let verified = sign_and_verify(&provider(), json!({ "alg": "EdDSA" }), claims);
    assert!(verified.is_err_and(|refusal| refusal.message.contains("closing brace")));
}

#[test]
fn a_header_must_suit_the_key() {
    for (header, is_accepted) in [
        (json!({ "alg": "EdDSA", "version": 2 }), true),
        (json!({ "alg": "EdDSA", "crit": ["version"] }), false),
        (
            json!({ "alg": "EdDSA", "crit": ["b64"], "b64": true }),
            false,
        ),
        (json!({ "alg": "EdDSA", "kid": "other" }), false),
        (json!({ "alg": "none" }), false),
        (json!({ "alg": "HS256" }), false),
        (json!({ "alg": "ES256" }), false),
        (json!([]), false),
    ] {
        let verified = sign_and_verify(&provider(), header.clone(), valid_claims());
        assert_eq!(verified.is_ok(), is_accepted, "{header}");
    }
}

#[test]
fn each_algorithm_accepts_only_the_signed_claims() {
    let file = include_bytes!("signed_by_openssl.json");
    let keys = PublicKeys::parse(file).unwrap();
    let signed: Value = serde_json::from_slice(file).unwrap();
    let is_accepted = |parts: &[&str]| provider().verify(&keys, &parts.join("."), 0).is_ok();
    let forged = BASE64.encode(valid_claims().to_string());

    for (algorithm, token) in signed["tokens"].as_object().unwrap() {
        let parts: Vec<&str> = token.as_str().unwrap().split('.').collect();
        assert!(is_accepted(&parts), "{algorithm}");
        assert!(!is_accepted(&[parts[0], &forged, parts[2]]), "{algorithm}");
        assert!(!is_accepted(&[parts[0], parts[1], ""]), "{algorithm}");
    }
}

#[test]
fn an_rsa_key_verifies_with_a_sign_byte() {
    let mut signed: Value =
        serde_json::from_slice(include_bytes!("signed_by_openssl.json")).unwrap();
    for name in ["n", "e"] {
        let number = &mut signed["keys"][0][name];
        let bytes = BASE64.decode(number.as_str().unwrap()).unwrap();
        *number = json!(BASE64.encode([&[0], &bytes[..]].concat()));
    }

    let keys = PublicKeys::parse(signed.to_string().as_bytes()).unwrap();
    for algorithm in ["RS256", "PS256"] {
        let jwt = signed["tokens"][algorithm].as_str().unwrap();
        provider().verify(&keys, jwt, 0).unwrap();
    }
}

#[test]
fn a_key_is_usable_despite_a_mistake_in_a_member_that_is_not_needed() {
    let x = BASE64.encode([7; 32]);
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": x, "x5c": "no list" });
    let set = json!({ "keys": [key] }).to_string();
    assert!(PublicKeys::parse(set.as_bytes()).is_ok());
}

#[test]
fn a_shared_secret_or_a_key_for_encryption_verifies_nothing() {
    let x = BASE64.encode([7; 32]);
    for key in [
        json!({ "kty": "oct", "k": x }),
        json!({ "kty": "OKP", "crv": "Ed25519", "x": x, "use": "enc" }),
        json!({ "kty": "OKP", "crv": "X25519", "x": x }),
    ] {
        let set = json!({ "keys": [key] }).to_string();
        assert!(PublicKeys::parse(set.as_bytes()).is_err(), "{set}");
    }
}
