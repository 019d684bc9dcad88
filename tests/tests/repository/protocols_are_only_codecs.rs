//! The gateway knows no protocol, and a protocol knows nothing of the node but the gateway.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use cirrus_tests::backups::files_below;

fn in_crates(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../crates")
        .join(path)
}

#[test]
fn the_gateway_depends_on_no_library_for_a_protocol() {
    let manifest = std::fs::read_to_string(in_crates("protocols/gateway/Cargo.toml")).unwrap();
    let lines: Vec<&str> = manifest
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(lines.contains(&"cirrus-control-plane.workspace = true"));
    for library in ["tonic", "hyper", "axum", "http", "h2", "tower"] {
        assert!(
            !lines.iter().any(|line| line.contains(library)),
            "the gateway depends on {library}"
        );
    }
}

#[test]
fn a_protocol_names_no_crate_behind_the_gateway() {
    let folders = std::fs::read_dir(in_crates("server/src"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let is_protocol = |path: &PathBuf| {
        path.is_dir()
            && !["config", "lifecycle", "listener", "peers", "telemetry"]
                .iter()
                .any(|name| path.ends_with(name))
    };
    let files: Vec<PathBuf> = folders
        .filter(is_protocol)
        .flat_map(|folder| files_below(&folder).unwrap())
        .collect();
    assert!(files.len() > 10);
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        for name in [
            "node",
            "control_plane",
            "history",
            "security_admin",
            "evaluator",
            "replication",
            "storage",
        ] {
            assert!(
                !text.contains(&format!("cirrus_{name}::")),
                "{} uses cirrus-{name}",
                file.display()
            );
        }
    }
}
