//! The identity provider of a local cluster, and `cirrus dev token`, which signs JWTs with its key.
//! So an application can be tried with end users before it has a real provider.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Map, Value, json};
use tokio::process::Command;

use super::node_commands::find_dev;
use crate::arguments::{DevTokenArgs, Format};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, at};

/// The issuer of the tokens, and also their audience.
const ISSUER: &str = "cirrus-dev";
const ROLES_CLAIM: &str = "roles";
const SECRET_FILE: &str = "jwt.key";

/// Returns the file with the provider's public key. It only exists if the nodes use it.
pub(super) fn public_keys(data_dir: &Path) -> PathBuf {
    data_dir.join("jwks.json")
}

/// Gives a cluster its provider, unless the user has configured another one.
pub(super) fn prepare(data_dir: &Path) -> io::Result<()> {
    let public_file = public_keys(data_dir);
    if has_own_settings() {
        if public_file.exists() {
            std::fs::remove_file(public_file)?;
        }
        return Ok(());
    }

    let secret_file = data_dir.join(SECRET_FILE);
    if !secret_file.exists() {
        std::fs::create_dir_all(data_dir)?;
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(secret_file)?;
        file.write_all(&rand::random::<[u8; 32]>())?;
    }

    let public_key = BASE64.encode(key_pair(data_dir)?.public_key());
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": public_key });
    std::fs::write(public_file, json!({ "keys": [key] }).to_string())
}

/// The roles of all JWTs can be set for any provider.
fn has_own_settings() -> bool {
    std::env::vars_os().any(|(name, _)| {
        name.to_string_lossy().starts_with("CIRRUS_JWT_") && name != "CIRRUS_JWT_ROLES"
    })
}

/// Makes a node accept the provider's tokens, if the cluster has one.
pub(super) fn configure(node: &mut Command, public_file: &Path) {
    if public_file.exists() {
        node.env("CIRRUS_JWT_KEYS", public_file)
            .env("CIRRUS_JWT_ISSUER", ISSUER)
            .env("CIRRUS_JWT_AUDIENCE", ISSUER)
            .env("CIRRUS_JWT_ROLES_CLAIM", ROLES_CLAIM);
    }
}

fn key_pair(data_dir: &Path) -> io::Result<Ed25519KeyPair> {
    let path = data_dir.join(SECRET_FILE);
    Ed25519KeyPair::from_seed_unchecked(&std::fs::read(&path)?)
        .map_err(|_| io::Error::other(at(&path, "is damaged; delete it")))
}

pub(super) fn print_token(arguments: &DevTokenArgs, format: Format) -> Outcome {
    let data_dir = match &arguments.data_dir {
        Some(data_dir) => data_dir.clone(),
        None => find_dev(None)?.cluster.data_dir,
    };
    if !public_keys(&data_dir).exists() {
        let problem = "has no cluster that accepts development tokens; start `cirrus dev` without \
                       CIRRUS_JWT_ variables";
        return Err(CommandError::local(at(&data_dir, problem)));
    }

    let parts = [json!({ "alg": "EdDSA", "typ": "JWT" }), claims(arguments)?];
    let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
    let signature = key_pair(&data_dir)?.sign(message.as_bytes());
    let token = format!("{message}.{}", BASE64.encode(signature));

    output::conclude(format, &token, &json!({ "token": token }))
}

fn claims(arguments: &DevTokenArgs) -> Result<Value, CommandError> {
    let further: Map<String, Value> = serde_json::from_str(&arguments.claims)
        .map_err(|error| format!("--claims must be a JSON object: {error}"))?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();

    let mut claims = json!({
        "iss": ISSUER,
        "aud": ISSUER,
        "sub": arguments.user,
        "exp": now.saturating_add(arguments.ttl).as_secs(),
        ROLES_CLAIM: arguments.roles,
    });
    for (name, value) in further {
        claims[name] = value;
    }
    Ok(claims)
}
