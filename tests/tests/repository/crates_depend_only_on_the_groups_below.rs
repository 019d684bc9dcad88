//! Checks the dependencies between the groups in `crates/` (docs/decisions/0091).
//!
//! What only the tests of a crate use does not count.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// For each group or crate, the folders in `crates/` that it may depend on. The first row that fits
/// a crate counts.
#[rustfmt::skip]
const ALLOWED: &[(&str, &[&str])] = &[
    ("cli", &["server", "clients", "tools", "cluster/archive", "shard", "security", "data"]),
    ("server", &["protocols", "cluster", "shard", "security", "data"]),
    ("protocols/gateway", &["cluster", "shard", "security", "data"]),
    // A protocol is a codec. It reaches the node only through the gateway.
    ("protocols", &["protocols", "security/tls", "data"]),
    ("cluster", &["cluster", "shard", "security", "data"]),
    // Replication knows neither Lua nor SQL.
    ("shard/replication", &["shard/storage", "data/kv"]),
    ("shard", &["shard", "security", "data"]),
    ("security", &["security", "data"]),
    ("data", &["data"]),
    ("base", &[]),
    // It uses the node's codec (docs/decisions/0093).
    ("clients/redis-client", &["data/redis-commands"]),
    ("clients", &["clients", "security/tls"]),
    ("tools/lua-tools", &["data"]),
    ("tools", &["cli", "server", "protocols", "cluster", "shard", "security", "data", "clients"]),
];

/// The crates that can be read and run without any feature (docs/decisions/0146).
const CORE: &[&str] = &[
    "data/kv",
    "data/lua",
    "security/auth",
    "shard/storage",
    "shard/replication",
    "shard/catalog",
    "shard/evaluator",
];

/// The core reaches no crate or library with one of these words in its name, not even indirectly.
const FEATURES: &[&str] = &["sql", "redis", "shadows"];

/// Every crate may depend on this group.
const BASE: &str = "base";

/// A dependency of a crate of ours.
struct Edge {
    /// The crate's folder, within `crates/`.
    from: String,
    /// The dependency's folder within `crates/`, or the name of a library.
    to: String,
    is_library: bool,
}

fn folder_in_crates(path: &Value) -> Option<String> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("crates");
    let relative = Path::new(path.as_str()?)
        .strip_prefix(crates)
        .ok()?
        .to_str()?;
    Some(relative.trim_end_matches("/Cargo.toml").to_owned())
}

fn edges() -> Vec<Edge> {
    let output = Command::new(std::env::var("CARGO").unwrap_or("cargo".to_owned()))
        .args(["metadata", "--format-version=1", "--offline", "--no-deps"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();

    let mut edges = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        let Some(from) = folder_in_crates(&package["manifest_path"]) else {
            continue;
        };
        for dependency in package["dependencies"].as_array().unwrap() {
            if dependency["kind"] == "dev" {
                continue;
            }
            let folder = folder_in_crates(&dependency["path"]);
            let name = dependency["name"].as_str().unwrap();
            edges.push(Edge {
                from: from.clone(),
                is_library: folder.is_none(),
                to: folder.unwrap_or(name.to_owned()),
            });
        }
    }
    edges
}

fn is_allowed(from: &str, to: &str) -> bool {
    let is_within = |path: &str, folder: &str| Path::new(path).starts_with(folder);
    let Some((_, allowed)) = ALLOWED.iter().find(|(folder, _)| is_within(from, folder)) else {
        return false;
    };
    is_within(to, BASE) || allowed.iter().any(|folder| is_within(to, folder))
}

#[test]
fn every_edge_is_in_the_list() {
    let mut edges = edges();
    edges.retain(|edge| !edge.is_library);
    assert!(edges.len() > 100, "only {} edges were found", edges.len());

    let forbidden: Vec<String> = edges
        .iter()
        .filter(|edge| !is_allowed(&edge.from, &edge.to))
        .map(|edge| format!("{} must not depend on {}", edge.from, edge.to))
        .collect();
    assert!(forbidden.is_empty(), "\n{}", forbidden.join("\n"));
}

/// Returns the features' crates and libraries that a crate reaches through crates of ours.
fn features_below<'e>(folder: &'e str, edges: &'e [Edge]) -> BTreeSet<&'e str> {
    assert!(
        edges.iter().any(|edge| edge.from == folder),
        "{folder} is no crate"
    );

    let mut reached = BTreeSet::new();
    let mut pending = vec![folder];
    while let Some(next) = pending.pop() {
        for edge in edges.iter().filter(|edge| edge.from == next) {
            let is_new = reached.insert(edge.to.as_str());
            if is_new {
                pending.push(&edge.to);
            }
        }
    }
    reached.retain(|name| FEATURES.iter().any(|feature| name.contains(feature)));
    reached
}

#[test]
fn the_core_depends_on_no_feature() {
    let edges = edges();
    assert!(features_below("cluster/node", &edges).contains("data/sqlite"));

    for folder in CORE {
        let features = features_below(folder, &edges);
        assert!(features.is_empty(), "{folder} depends on {features:?}");
    }
}

#[test]
fn the_list_forbids_what_would_break_the_design() {
    assert!(!is_allowed("protocols/redis", "cluster/routing"));
    assert!(!is_allowed("protocols/gateway", "protocols/grpc"));
    assert!(!is_allowed("shard/replication", "data/lua"));
    assert!(!is_allowed("data/kv", "shard/storage"));
    assert!(!is_allowed("a-new-group/one", "base/proto"));
}

#[test]
fn the_gateway_depends_on_no_library_for_a_protocol() {
    let mut edges = edges();
    edges.retain(|edge| edge.from == "protocols/gateway" && edge.is_library);
    assert!(edges.iter().any(|edge| edge.to == "tokio"));

    for edge in edges {
        let is_for_a_protocol = ["tonic", "hyper", "axum", "http", "h2", "tower"]
            .iter()
            .any(|library| edge.to.contains(library));
        assert!(!is_for_a_protocol, "the gateway depends on {}", edge.to);
    }
}
