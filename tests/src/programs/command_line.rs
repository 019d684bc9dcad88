//! Runs the binary `cirrus` as people and scripts do.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::cluster::cirrus_binary;
use crate::wait::{PATIENCE, eventually_with_backoff};

/// The output and exit code of a `cirrus` run.
#[derive(Debug)]
pub struct Run {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub output: String,
    /// Standard error.
    pub errors: String,
}

/// Runs `cirrus` against a cluster.
pub struct CommandLine {
    /// gRPC addresses, separated by commas.
    pub endpoints: String,
    /// Further environment variables.
    pub environment: Vec<(String, String)>,
}

impl CommandLine {
    /// Returns the command line for these addresses.
    pub fn at(endpoints: impl Into<String>) -> CommandLine {
        CommandLine {
            endpoints: endpoints.into(),
            environment: Vec::new(),
        }
    }

    /// Runs `cirrus` with empty standard input.
    pub async fn run(&self, arguments: &[&str]) -> Result<Run> {
        self.run_with_input(arguments, "").await
    }

    /// Runs `cirrus` with `input` as its standard input, from a pipe.
    pub async fn run_with_input(&self, arguments: &[&str], input: &str) -> Result<Run> {
        finish(self.command(arguments)?, input)
            .await
            .with_context(|| format!("cirrus {arguments:?}"))
    }

    /// Like [`CommandLine::run`], but waits for `bound` instead of [`PATIENCE`].
    pub async fn run_within(&self, bound: Duration, arguments: &[&str]) -> Result<Run> {
        finish_within(bound, self.command(arguments)?, "")
            .await
            .with_context(|| format!("cirrus {arguments:?}"))
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(cirrus_binary()?);
        command
            .args(arguments)
            .env("CIRRUS_ENDPOINTS", &self.endpoints)
            .envs(self.environment.clone());
        Ok(command)
    }

    /// Returns the output of a run that must succeed.
    ///
    /// # Panics
    /// If the run fails, or writes anything but progress to standard error.
    pub async fn succeeds(&self, arguments: &[&str]) -> Result<String> {
        let run = self.run(arguments).await?;
        assert_eq!(run.code, 0, "cirrus {arguments:?}: {run:?}");
        // On a busy machine, a change or a restore takes long enough to report its progress.
        let is_progress = |line: &str| {
            let of_change = arguments.contains(&"cluster") && line.contains(" to go, about ");
            let of_restore = arguments.contains(&"restore") && line.contains(" loaded");
            of_change || of_restore
        };
        let complaint = run.errors.lines().find(|line| !is_progress(line));
        assert_eq!(
            complaint, None,
            "cirrus {arguments:?} succeeds and complains: {}",
            run.errors
        );
        Ok(run.output)
    }

    /// Returns the error text of a run that must fail with exit code 2.
    ///
    /// # Panics
    /// If the run ends with another code, or writes to standard output.
    pub async fn fails(&self, arguments: &[&str]) -> Result<String> {
        let run = self.run(arguments).await?;
        assert_eq!(run.code, 2, "cirrus {arguments:?}: {run:?}");
        assert_eq!(
            run.output, "",
            "cirrus {arguments:?} fails and prints a result"
        );
        assert!(
            !run.errors.trim().is_empty(),
            "cirrus {arguments:?} fails without a word"
        );
        Ok(run.errors)
    }

    /// Returns the output of a successful run with `-o json`.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self
            .succeeds(&[arguments, &["-o", "json"]].concat())
            .await?;
        serde_json::from_str(&output)
            .with_context(|| format!("cirrus {arguments:?} -o json prints {output}"))
    }

    /// Returns the sorted lines of `cirrus export`, without its header.
    pub async fn contents(&self) -> Result<Vec<String>> {
        let mut lines: Vec<String> = self
            .succeeds(&["export"])
            .await?
            .lines()
            .skip(1)
            .map(str::to_owned)
            .collect();
        lines.sort();
        Ok(lines)
    }

    /// Waits until all nodes have the current key ring and have destroyed their old keys. Returns
    /// the sorted ids of their cluster keys.
    pub async fn current_keys(&self) -> Result<Vec<String>> {
        eventually_with_backoff("all key rings are current", async || {
            let run = self.run(&["key", "status", "-o", "json"]).await?;
            ensure!(run.code == 0, "{run:?}");
            let status: Value = serde_json::from_str(&run.output)?;
            let nodes = status["nodes"].as_array().context("no nodes")?;
            let mut ids: Vec<_> = nodes
                .iter()
                .filter_map(|node| node["cluster_key_id"].as_str())
                .map(str::to_owned)
                .collect();
            ids.sort();
            Ok(ids)
        })
        .await
    }

    /// Returns the error of a failing run with `-o json`.
    pub async fn json_error(&self, arguments: &[&str]) -> Result<Value> {
        let errors = self.fails(&[arguments, &["-o", "json"]].concat()).await?;
        let error: Value = serde_json::from_str(&errors)
            .with_context(|| format!("cirrus {arguments:?}: {errors}"))?;
        Ok(error["error"].clone())
    }
}

/// Runs a command until it ends.
///
/// # Errors
/// If the command takes longer than [`PATIENCE`].
pub async fn finish(command: Command, input: &str) -> Result<Run> {
    finish_within(PATIENCE, command, input).await
}

async fn finish_within(bound: Duration, mut command: Command, input: &str) -> Result<Run> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut process = command.spawn()?;
    let mut stdin = process.stdin.take().context("a pipe")?;
    // The process may end before it has read everything, so a failed write is not an error.
    let write = async move { stdin.write_all(input.as_bytes()).await };
    let ended = async { tokio::join!(write, process.wait_with_output()).1 };
    let output = tokio::time::timeout(bound, ended)
        .await
        .context("it does not end")??;
    Ok(Run {
        code: output.status.code().context("it was killed")?,
        output: String::from_utf8(output.stdout)?,
        errors: String::from_utf8(output.stderr)?,
    })
}

/// Runs one of the scripts that build or fetch a program once, and returns the path that it prints.
pub async fn provided_by(script: &str) -> Result<PathBuf> {
    provided_with(script, &[]).await
}

/// Like [`provided_by`], with arguments for the script.
pub async fn provided_with(script: &str, arguments: &[&str]) -> Result<PathBuf> {
    let output = Command::new(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../scripts/setup")
            .join(script),
    )
    .args(arguments)
    .output()
    .await?;
    ensure!(
        output.status.success(),
        "scripts/setup/{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().into())
}
