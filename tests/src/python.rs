//! Runs Python clients, and creates their virtual environments.

use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

/// The packages that a Python client needs if it does not use the package `cirrus`.
const GRPC_PACKAGES: [&str; 3] = ["grpcio==1.71.0", "grpcio-reflection==1.71.0", "protobuf==5.29.4"];

const S3_PACKAGES: [&str; 3] = ["moto[s3]==5.1.4", "flask==3.1.0", "flask-cors==5.0.1"];

/// Runs a command, and returns its output. If the command fails, the error contains the output.
pub async fn run(command: &mut Command, within: Duration) -> Result<String> {
    let name = format!("{:?}", command.as_std());
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn();
    let ended = child.with_context(|| format!("{name} does not start"))?.wait_with_output();
    let output =
        tokio::time::timeout(within, ended).await.with_context(|| format!("{name} takes over {within:?}"))??;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} ended with {}:\n{text}", output.status);
    Ok(text)
}

/// Returns the path of a program in `tests/python`.
pub fn program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("python").join(name)
}

/// Returns a Python interpreter with gRPC, but without the package `cirrus`.
pub async fn with_grpc() -> Result<PathBuf> {
    let _held = lock("python-client").await?;
    environment("python-client", &GRPC_PACKAGES, &GRPC_PACKAGES.join(" "))
        .await
        .context("this test needs PyPI, or a mirror that pip is told of")
}

/// Returns a Python interpreter with the S3 server of the package `moto`.
pub async fn with_s3() -> Result<PathBuf> {
    let _held = lock("python-s3").await?;
    environment("python-s3", &S3_PACKAGES, &S3_PACKAGES.join(" ")).await
}

/// Returns a Python interpreter with the package `cirrus`, which is built from the current source.
pub async fn with_cirrus() -> Result<PathBuf> {
    let _held = lock("python-package").await?;
    // The first test of a run builds the wheel for all tests of this run.
    let run_id = std::env::var("NEXTEST_RUN_ID").unwrap_or_default();
    let built_by = profile_directory()?.join("python-package.run");
    if !run_id.is_empty() && std::fs::read_to_string(&built_by).is_ok_and(|id| id == run_id) {
        return Ok(profile_directory()?.join("python-package/bin/python"));
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the repository's root")?;
    let mut script = Command::new(root.join("scripts/package-python"));
    // Use this test's target directory, which already contains most of the libraries that the package needs.
    let target = profile_directory()?.parent().context("the target directory")?.to_owned();
    script.args(["--profile", "dev"]).env("CARGO_TARGET_DIR", target);
    // The test runner sets these. The build script of `ring` watches them, so they would make cargo compile much of the package again.
    let is_about_tests =
        |name: &str| name == "OUT_DIR" || name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_about_tests)) {
        script.env_remove(name);
    }
    let printed = run(&mut script, Duration::from_secs(280)).await?;
    let wheel = printed.lines().next().context("the script prints the wheel's path")?;
    let mut hash = DefaultHasher::new();
    std::fs::read(wheel)?.hash(&mut hash);
    let python = environment("python-package", &["--no-index", wheel], &format!("{:x}", hash.finish())).await?;
    std::fs::write(built_by, run_id)?;
    Ok(python)
}

/// Returns `<target>/<profile>`. The test's program is in its subdirectory `deps`.
fn profile_directory() -> Result<PathBuf> {
    let own = std::env::current_exe().context("the test's own path")?;
    Ok(own.ancestors().nth(2).context("the test is in a target directory")?.to_owned())
}

/// Locks an environment until the returned file is dropped. Tests run in separate processes, and several may need the same environment.
async fn lock(name: &str) -> Result<File> {
    let file = File::create(profile_directory()?.join(name).with_extension("lock"))?;
    Ok(tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await??)
}

/// Creates a virtual environment, and returns its Python interpreter. An existing environment with the same `stamp` is reused.
async fn environment(name: &str, install: &[&str], stamp: &str) -> Result<PathBuf> {
    let environment = profile_directory()?.join(name);
    let python = environment.join("bin/python");
    let installed = environment.join("installed");
    if std::fs::read_to_string(&installed).is_ok_and(|installed| installed == stamp) {
        return Ok(python);
    }
    run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&environment), Duration::from_secs(60))
        .await
        .context("this test needs python3 with its venv module (Debian: python3, python3-venv)")?;
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]).args(install);
    run(&mut pip, Duration::from_secs(240)).await?;
    std::fs::write(installed, stamp)?;
    Ok(python)
}
