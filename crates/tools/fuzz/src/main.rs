//! Fuzz targets for the decoders that see bytes from a network or a file, and for the code that
//! executes requests. `scripts/ci/fuzz` runs them, starting from the paragraphs in `seeds/`.
//!
//! They are one program, because each program would take a minute to link. `CIRRUS_FUZZ_TARGET`
//! selects the target. A decoder may refuse any input, but must not panic, hang or allocate without
//! a bound. Targets add valid checksums, since a fuzzer cannot guess them. Private decoders are
//! reached through the hidden `fuzz_…` functions of their crates.
#![no_main]
// The targets only look for crashes, so they ignore what the decoders return.
#![allow(unused_must_use)]

#[path = "../../../kernel/lua/tests/procedures/differential/mod.rs"]
mod differential;
mod execution;

use std::sync::LazyLock;

use bytes::Bytes;
use cirrus_auth::{Policy, Rule, jwt, needs, token};
use cirrus_encryption::KeyRing;
use cirrus_kv::{MemoryView, ShardHead, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Command, Effect, Proposal, StoredAccess, StoredAuthority, StoredKeyRing, StoredSecrets, Table,
};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::RequestId;
use prost::Message as _;

type Target = fn(&[u8]);

const TARGETS: [(&str, Target); 28] = [
    ("call", execution::call),
    ("conversions", differential::compare_conversions),
    ("commands", execution::redis_commands),
    ("sql", execution::sql),
    ("parameters", execution::sql_parameters),
    ("gzip", cirrus_grpc::fuzz_gzip),
    ("request", request),
    ("link", cirrus_replication::fuzz_link),
    ("http", http),
    ("sphivedb", sphivedb),
    ("migrations", migrations),
    ("redis", cirrus_redis_commands::request::fuzz),
    ("memcached", cirrus_memcached::fuzz_line),
    ("position", cirrus_history::fuzz_position),
    ("library", library),
    ("credentials", credentials),
    ("rules", rules),
    ("certificate", certificate),
    ("log", cirrus_storage::fuzz_record),
    ("state", state),
    ("page", cirrus_sql::fuzz_page),
    ("database", database),
    ("archive", cirrus_archive::fuzz_file),
    ("keys", keys),
    ("audit", cirrus_server::fuzz_audit_file),
    ("config", cirrus_server::config::fuzz_file),
    ("lines", cirrus_cli::fuzz_lines),
    ("cabinet", cirrus_cli::fuzz_tokyo_cabinet),
];

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("CIRRUS_FUZZ_TARGET").unwrap_or_default();
    for (name, target) in TARGETS {
        if name == wanted {
            return target;
        }
    }

    let names = TARGETS.map(|(name, _)| name).join(" ");
    eprintln!("CIRRUS_FUZZ_TARGET must be one of: {names}");
    std::process::exit(2)
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));

/// A command from a client or a node, with its validation, its routing and its rights.
fn request(bytes: &[u8]) {
    let Ok(command) = Command::decode(bytes) else {
        return;
    };
    needs::of_command(&command, &mut |_, _| Ok(()));
    if cirrus_kv::validate(&command, &Limits::DEFAULT).is_ok() {
        cirrus_kv::slots_of_command(&command);
        evaluate(&command, &MemoryView::new());
    }
}

fn evaluate(command: &Command, view: &MemoryView) -> Result<(), Failure> {
    let mut transaction = Transaction::new(view, ShardHead::load(view)?, &Limits::DEFAULT);
    cirrus_kv::sessions::admit(&mut transaction, command)?;
    cirrus_kv::evaluate(command, &mut transaction).map(drop)
}

/// The parts of an HTTP request that no library decodes.
fn http(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    cirrus_http::fuzz_address(&text);
    cirrus_grpc::timeout::parse_timeout(&text);
    RequestId::from_text(&text);
    ProcedureName::parse(&text);
    cirrus_proto::json::count_values(bytes);
    if let Ok(json) = serde_json::from_slice::<serde_json::Value>(bytes)
        && let Ok(value) = cirrus_proto::json::from_json(&json)
    {
        cirrus_proto::json::to_json(&value);
    }
}

fn sphivedb(bytes: &[u8]) {
    cirrus_sql::json_rpc::Incoming::parse(bytes).calls().count();
    cirrus_sql::SphivedbConfig::parse(&String::from_utf8_lossy(bytes));
}

/// Reads the bytes as each kind of file in a folder of migrations.
fn migrations(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for path in ["1_a.sql", "1_a.up.sql", "meta/_journal.json", "cirrus.toml"] {
        let files = cirrus_sql::FolderFiles::from([(path.to_owned(), text.to_string())]);
        cirrus_sql::MigrationFolder::read(&files, cirrus_sql::FolderRole::WholeSchema);
    }
}

fn library(bytes: &[u8]) {
    cirrus_lua::inspect(
        "library",
        bytes,
        &Limits::DEFAULT,
        cirrus_lua_extensions::EXTENSIONS,
        &|_, _| Ok(Vec::new()),
    );
}

fn credentials(bytes: &[u8]) {
    const KEYS: &[u8] =
        br#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
    let text = String::from_utf8_lossy(bytes);
    token::verify(
        &StoredSecrets {
            token_key: "key".into(),
            ..Default::default()
        },
        &format!("{}{text}", cirrus_proto::TOKEN_PREFIX),
    );
    cirrus_tls::invitation::decode(&text);
    for keys in [KEYS, bytes].into_iter().flat_map(jwt::PublicKeys::parse) {
        jwt::Provider::default().verify(&keys, &text, 0);
    }
}

fn rules(bytes: &[u8]) {
    Rule::parse(&String::from_utf8_lossy(bytes));
    StoredAccess::decode(bytes).map(Policy::new);
}

fn certificate(bytes: &[u8]) {
    cirrus_tls::Certificate::from_der(bytes);
    cirrus_tls::Certificate::from_pem(&String::from_utf8_lossy(bytes));
    StoredAuthority::decode(bytes).map(cirrus_tls::Authority::from_stored);
}

/// A log entry's effects, which is also what a snapshot brings, and reading them back.
fn state(bytes: &[u8]) {
    let Ok(proposal) = Proposal::decode(bytes) else {
        return;
    };
    let is_stored = |effect: &Effect| effect.table() != Table::Unspecified;
    let mut view = MemoryView::new();
    let effects = Vec::from_iter(proposal.effects.into_iter().filter(is_stored));
    view.apply(&effects);
    for effect in effects {
        ShardHead::stored_by(&effect);
        cirrus_sql::slot_of_key(&effect.key);
        let delete = cirrus_proto::v1::DeleteRequest {
            key: effect.key,
            ..Default::default()
        };
        evaluate(
            &Command::own(cirrus_proto::internal::v1::command::Kind::Delete(delete)),
            &view,
        );
    }
    cirrus_sql::decode_entry(bytes);
}

/// A file for `cirrus sql import`.
fn database(bytes: &[u8]) {
    cirrus_sql::initialize();
    cirrus_sql::Import::prepare(&[b"SQLite format 3\0", bytes].concat(), &SqlLimits::DEFAULT);
}

fn keys(bytes: &[u8]) {
    static RING: LazyLock<KeyRing> = LazyLock::new(KeyRing::generate);
    RING.open(Table::Data, b"key", bytes);
    cirrus_encryption::plain_bytes(bytes);
    cirrus_encryption::unwrap(&[0; 32], b"", bytes);
    if let Ok(stored) = StoredKeyRing::decode(Bytes::copy_from_slice(bytes))
        && let Ok(ring) = KeyRing::from_stored(&stored)
    {
        ring.seal(b"user", Table::Data, b"key", bytes);
    }
}
