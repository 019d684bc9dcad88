//! Each package made by `scripts/release/package` installs a program that runs a node, stores a
//! key, and reports its state to systemd.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::cluster::cirrus_binary;
use cirrus_tests::http::{curl, http_get};
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::{PATIENCE, eventually};
use tempfile::TempDir;
use tokio::net::UnixDatagram;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/release/package");

/// Runs a command that must succeed, and returns its output.
async fn run(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let what = format!("{:?}", command.as_std());
    let output = tokio::time::timeout(PATIENCE, command.output())
        .await
        .with_context(|| format!("{what} hangs"))?;
    let output = output.with_context(|| format!("{what} does not start"))?;
    ensure!(
        output.status.success(),
        "{what} ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Makes a package of the tested binary.
async fn package(kind: &str, directory: &Path) -> Result<PathBuf> {
    let named = format!("CIRRUS_BINARY={}", text(&cirrus_binary()?));
    let quickly = ["CIRRUS_COMPRESSION=1", "DPKG_DEB_COMPRESSOR_TYPE=gzip"];
    let script = [SCRIPT, "--to", text(directory), kind];
    let printed = run(
        "env",
        &[&[named.as_str()], &quickly[..], &script[..]].concat(),
    )
    .await?;
    let path = PathBuf::from(printed.trim_end());
    ensure!(path.is_file(), "{kind} printed {printed:?}");
    Ok(path)
}

/// Sets environment variables that give the node free ports and a separate data directory. They
/// override the configuration file.
fn in_a_corner(command: &mut Command, directory: &Path) {
    command.envs([
        ("CIRRUS_LISTEN", "127.0.0.1:0"),
        ("CIRRUS_HTTP_LISTEN", "127.0.0.1:0"),
        ("CIRRUS_SHARDS", "1"),
    ]);
    command.env("CIRRUS_DATA_DIR", directory.join("data"));
}

/// Starts a node with an installed program, stores a key, and reads it over HTTP.
async fn leads_to_a_first_key(program: &Path, directory: &Path) -> Result<()> {
    let mut serve = Command::new(program);
    serve.arg("serve");
    in_a_corner(&mut serve, directory);
    stores_a_key(
        program,
        &LooseNode::start_command(directory, "node", serve)?,
    )
    .await
}

async fn stores_a_key(program: &Path, node: &LooseNode) -> Result<()> {
    let (grpc, http) = node.addresses().await?;
    eventually("the node is ready", async || {
        let (code, reason) = http_get(http, "/readyz").await?;
        ensure!(code == 200, "{reason}");
        Ok(())
    })
    .await?;
    let put = run(
        program,
        &[
            "--endpoints",
            &grpc.to_string(),
            "put",
            "greeting",
            "hello, world",
        ],
    )
    .await?;
    assert_eq!(put, "version 1\n");
    let answer = curl(http, "GET", "/v1/keys/greeting", None).await?;
    assert_eq!((answer.code, answer.body.as_str()), (200, "hello, world"));
    Ok(())
}

#[tokio::test]
async fn a_package_of_nothing_is_refused() -> TestResult {
    let directory = TempDir::new()?;
    for (variable, says) in [
        (
            "CIRRUS_BINARY=/no/such/file",
            "/no/such/file, which is no program",
        ),
        (
            "CIRRUS_BINARY=/bin/true",
            "/bin/true does not tell its version",
        ),
        ("CIRRUS_COMPRESSION=fast", "must be 1 to 9, not fast"),
    ] {
        let refused = run("env", &[variable, SCRIPT, "--to", text(directory.path())])
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains(says), "{refused}");
    }
    assert_eq!(
        std::fs::read_dir(directory.path())?.count(),
        0,
        "something is left"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "long: makes packages"]
async fn the_archive_runs_where_it_is_unpacked() -> TestResult {
    let directory = TempDir::new()?;
    let archive = package("archive", directory.path()).await?;
    run(
        "tar",
        &["-C", text(directory.path()), "-xzf", text(&archive)],
    )
    .await?;
    let root = directory.path().join(
        archive
            .file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .trim_end_matches(".tar.gz"),
    );
    for part in [
        "LICENSE",
        "README.md",
        "docs/operations/deploy.md",
        "etc/cirrus/cirrus.toml",
        "share/man/man1/cirrus.1.gz",
    ] {
        assert!(root.join(part).is_file(), "{part} is missing");
    }
    let program = root.join("bin/cirrus");
    let told: serde_json::Value =
        serde_json::from_str(&run(&program, &["version", "-o", "json"]).await?)?;
    let version = told["version"].as_str().unwrap();
    assert!(
        text(&archive).contains(&format!("cirrus-{version}-linux-")),
        "{}",
        archive.display()
    );
    let line = run(&program, &["--version"]).await?;
    assert!(
        line.starts_with(&format!(
            "cirrus {version} (commit {}",
            told["commit"].as_str().unwrap()
        )),
        "{line}"
    );
    leads_to_a_first_key(&program, directory.path()).await?;

    let sections = run("readelf", &["--sections", "--wide", text(&program)]).await?;
    assert!(
        !sections.contains(".symtab") && sections.contains(".gnu_debuglink"),
        "{sections}"
    );
    let symbols = package("symbols", directory.path()).await?;
    run(
        "tar",
        &["-C", text(&root.join("bin")), "-xzf", text(&symbols)],
    )
    .await?;
    assert!(
        run(
            "readelf",
            &["--sections", text(&root.join("bin/cirrus.debug"))]
        )
        .await?
        .contains(".symtab")
    );
    Ok(())
}

#[tokio::test]
#[ignore = "long: makes packages"]
async fn the_list_of_components_has_crates_and_system_libraries() -> TestResult {
    let directory = TempDir::new()?;
    let list = std::fs::read(package("sbom", directory.path()).await?)?;
    let list: serde_json::Value = serde_json::from_slice(&list)?;
    let has = |name: &str| {
        list["components"]
            .as_array()
            .unwrap()
            .iter()
            .any(|component| component["name"] == name)
    };
    assert!(
        has("openraft") && has("librocksdb-sys") && has("libc6") && !has("proptest"),
        "{list}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "long: makes packages"]
async fn the_wheel_puts_cirrus_on_the_path() -> TestResult {
    let directory = TempDir::new()?;
    let wheel = package("wheel", directory.path()).await?;
    let environment = directory.path().join("python");
    run("python3", &["-m", "venv", text(&environment)])
        .await
        .context("this test needs python3 with its venv module (Debian: python3, python3-venv)")?;
    let pip = [
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-index",
        text(&wheel),
    ];
    run(environment.join("bin/pip"), &pip).await?;
    leads_to_a_first_key(&environment.join("bin/cirrus"), directory.path()).await?;
    Ok(())
}

/// Waits until the node sends systemd a message with a line that begins with `what`. Returns this
/// message.
async fn told(socket: &UnixDatagram, what: &str) -> Result<String> {
    let mut earlier = Vec::new();
    let wait = async {
        let mut message = [0; 4096];
        loop {
            let length = socket.recv(&mut message).await?;
            let message = String::from_utf8_lossy(&message[..length]).into_owned();
            if message.lines().any(|line| line.starts_with(what)) {
                return Ok(message);
            }
            earlier.push(message);
        }
    };
    let told = tokio::time::timeout(PATIENCE, wait).await;
    told.with_context(|| format!("the node does not say {what}, but {earlier:?}"))?
}

#[tokio::test]
#[ignore = "long: makes packages"]
async fn the_debian_packages_service_runs_and_reports() -> TestResult {
    let directory = TempDir::new()?;
    let deb = package("deb", directory.path()).await?;
    let depends = run("dpkg-deb", &["--field", text(&deb), "Depends"]).await?;
    for library in ["libc6 (>= 2.", "libgcc-s1 (>= "] {
        assert!(depends.contains(library), "{depends}");
    }
    // With a fetched RocksDB, the binary contains its libstdc++.
    let loads_libstdcxx = run("ldd", &[text(&cirrus_binary()?)])
        .await?
        .contains("libstdc++");
    assert_eq!(
        depends.contains("libstdc++6 (>= "),
        loads_libstdcxx,
        "{depends}"
    );
    let root = directory.path().join("root");
    run("dpkg-deb", &["--extract", text(&deb), text(&root)]).await?;

    let unit = std::fs::read_to_string(root.join("usr/lib/systemd/system/cirrus.service"))?;
    assert!(
        unit.contains("\nType=notify\n") && unit.contains("\nStateDirectory=cirrus\n"),
        "{unit}"
    );
    let configuration = std::fs::read_to_string(root.join("etc/cirrus/cirrus.toml"))?;
    assert!(
        configuration.contains("\ndata_dir = \"/var/lib/cirrus\"\n"),
        "{configuration}"
    );
    let command = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .context("no ExecStart")?;
    let mut words = command.split(' ').map(|word| match word.strip_prefix('/') {
        Some(path) => root.join(path),
        None => PathBuf::from(word),
    });
    let program = words.next().unwrap();
    let mut serve = Command::new(&program);
    serve.args(words);
    in_a_corner(&mut serve, directory.path());
    let notify = directory.path().join("notify");
    let socket = UnixDatagram::bind(&notify)?;
    serve.env("NOTIFY_SOCKET", notify);
    let node = LooseNode::start_command(directory.path(), "node", serve)?;
    told(&socket, "READY=1").await?;
    told(&socket, "STATUS=ready").await?;
    stores_a_key(&program, &node).await?;
    let status = node.stop()?;
    assert!(status.success(), "{status}");
    assert!(
        told(&socket, "STOPPING=1")
            .await?
            .contains("STATUS=stopping")
    );

    let completions = root.join("usr/share/bash-completion/completions/cirrus");
    let press_tab = r#"source "$0"; COMP_WORDS=(cirrus sta); COMP_CWORD=1; _cirrus cirrus sta cirrus; echo "${COMPREPLY[@]}""#;
    assert_eq!(
        run("bash", &["-c", press_tab, text(&completions)]).await?,
        "status\n"
    );
    let page = run(
        "gzip",
        &[
            "-dc",
            text(&root.join("usr/share/man/man1/cirrus-serve.1.gz")),
        ],
    )
    .await?;
    assert!(page.contains("node\\-id"), "{page}");
    Ok(())
}

/// A node need not find the other nodes before it reports to systemd that it has started.
/// Otherwise, `systemctl start` would block on the first nodes of a cluster until the last ones are
/// installed.
#[tokio::test]
async fn a_node_that_waits_for_others_has_started() -> TestResult {
    let directory = TempDir::new()?;
    let notify = directory.path().join("notify");
    let socket = UnixDatagram::bind(&notify)?;
    let mut serve = Command::new(cirrus_binary()?);
    // Nothing listens on ports 1 and 2.
    serve.args([
        "serve",
        "--node-id",
        "1",
        "--expect",
        "2",
        "--join",
        "127.0.0.1:1,127.0.0.1:2",
    ]);
    in_a_corner(&mut serve, directory.path());
    serve.env("NOTIFY_SOCKET", notify);
    let _node = LooseNode::start_command(directory.path(), "node", serve)?;
    told(&socket, "READY=1").await?;
    let status = told(&socket, "STATUS=not ready").await?;
    assert!(status.contains("not in a cluster"), "{status}");
    Ok(())
}
