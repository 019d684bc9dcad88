//! Checks the dependencies between the groups in `crates/` (docs/internals/architecture.md).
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
    ("cirrus", &["cli", "server", "kernel/tls"]),
    // A client, which checks libraries, schemas and archives with the node's own code.
    ("cli", &["clients", "tools", "features", "kernel"]),
    ("server", &["features", "protocols", "kernel"]),
    // A protocol is a codec. It reaches the node only through the gateway.
    ("protocols", &["protocols", "kernel/gateway", "kernel/tls"]),
    ("features", &["protocols", "kernel"]),
    // Replication knows no Lua.
    ("kernel/replication", &["kernel/storage", "kernel/kv"]),
    ("kernel/storage", &[]),
    ("kernel/kv", &[]),
    ("kernel", &["kernel"]),
    ("base", &[]),
    // It uses the node's codec.
    ("clients/redis-client", &["features/redis/commands"]),
    ("clients", &["clients", "kernel/tls"]),
    ("tools/lua-tools", &["features/lua-extensions", "features/timers/engine", "features/tyrant", "kernel/kv", "kernel/lua"]),
    ("tools/bench", &["clients", "features/sql/sqlite"]),
    ("tools", &["cli", "server", "features", "protocols", "kernel", "clients"]),
];

/// The other features that each feature may use. The crates of one feature may use each other.
#[rustfmt::skip]
const FEATURE_USES: &[(&str, &[&str])] = &[
    ("history", &["redis/commands", "sql", "timers/engine"]),
    ("lint", &["lua-extensions"]),
    ("live", &["history", "sql"]),
    ("lua-extensions", &["redis/lua", "timers/engine", "tyrant"]),
    ("releases", &["lint", "lua-extensions", "redis/commands", "security-admin", "sql", "timers"]),
    ("security-admin", &["history/archive", "timers"]),
    ("sql", &["security-admin"]),
];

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

fn is_within(path: &str, folder: &str) -> bool {
    Path::new(path).starts_with(folder)
}

fn is_allowed(from: &str, to: &str) -> bool {
    let user = from.strip_prefix("features/");
    let used = to.strip_prefix("features/");
    if let Some((user, used)) = user.zip(used) {
        return may_use_feature(user, used);
    }

    let Some((_, allowed)) = ALLOWED.iter().find(|(folder, _)| is_within(from, folder)) else {
        return false;
    };
    is_within(to, BASE) || allowed.iter().any(|folder| is_within(to, folder))
}

/// Both folders are within `crates/features/`.
fn may_use_feature(user: &str, used: &str) -> bool {
    let feature = user.split('/').next().unwrap();
    let row = FEATURE_USES.iter().find(|(name, _)| *name == feature);
    let others = row.map_or(&[][..], |(_, others)| others);
    is_within(used, feature) || others.iter().any(|other| is_within(used, other))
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

/// Returns the crates of ours and the libraries that a crate reaches through crates of ours.
fn reached_from<'e>(folder: &'e str, edges: &'e [Edge]) -> BTreeSet<&'e str> {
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
    reached
}

#[test]
fn the_kernel_and_the_protocols_depend_on_no_feature() {
    let edges = edges();
    let features_below = |folder| {
        let mut reached = reached_from(folder, &edges);
        reached.retain(|name| is_within(name, "features") || name.contains("sqlite"));
        reached
    };
    assert!(features_below("server").contains("features/sql/sqlite"));

    for Edge { from, .. } in &edges {
        if is_within(from, "kernel") || is_within(from, "protocols") {
            let features = features_below(from);
            assert!(features.is_empty(), "{from} depends on {features:?}");
        }
    }
}

#[test]
fn the_command_line_depends_on_no_server() {
    let edges = edges();
    let reached = reached_from("cli", &edges);

    assert!(reached.contains("clients/rust"));
    for part in ["server", "kernel/gateway", "kernel/control-plane"] {
        assert!(!reached.contains(part), "the command line reaches {part}");
    }
}

#[test]
fn the_list_forbids_what_would_break_the_design() {
    assert!(!is_allowed("kernel/gateway", "features/timers"));
    assert!(!is_allowed("kernel/gateway", "protocols/grpc"));
    assert!(!is_allowed("protocols/http", "kernel/routing"));
    assert!(!is_allowed("features/timers", "features/sql/engine"));
    assert!(!is_allowed("kernel/replication", "kernel/lua"));
    assert!(!is_allowed("kernel/kv", "kernel/storage"));
    assert!(!is_allowed("a-new-group/one", "base/proto"));
}

#[test]
fn the_gateway_depends_on_no_library_for_a_protocol() {
    let mut edges = edges();
    edges.retain(|edge| edge.from == "kernel/gateway" && edge.is_library);
    assert!(edges.iter().any(|edge| edge.to == "tokio"));

    for edge in edges {
        let is_for_a_protocol = ["tonic", "hyper", "axum", "http", "h2", "tower"]
            .iter()
            .any(|library| edge.to.contains(library));
        assert!(!is_for_a_protocol, "the gateway depends on {}", edge.to);
    }
}
