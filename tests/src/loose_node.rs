//! Runs a node that does not belong to a test cluster, with a command line that the test chooses.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::cirrus_binary;
use crate::wait::eventually;

/// A `cirrus serve` process whose command line the test chooses. Dropping this value kills the
/// process.
pub struct LooseNode {
    process: Child,
    log: PathBuf,
}

impl LooseNode {
    /// Starts a node with these arguments. Its log is `directory/name.log`.
    pub fn start(directory: &Path, name: &str, arguments: &[&str]) -> Result<LooseNode> {
        let mut command = Command::new(cirrus_binary()?);
        command.arg("serve").args(arguments);
        LooseNode::start_command(directory, name, command)
    }

    /// Starts a node with a prepared `cirrus serve` command.
    pub fn start_command(directory: &Path, name: &str, mut command: Command) -> Result<LooseNode> {
        let log = directory.join(format!("{name}.log"));
        let file = File::create(&log)?;
        command
            .arg("--exit-with-parent")
            .env("CIRRUS_STOP_PAUSE_MS", "0")
            .env("CIRRUS_STOP_WAIT_MS", "0")
            .stdin(Stdio::piped())
            .stdout(file.try_clone()?)
            .stderr(file);
        let process = command
            .spawn()
            .with_context(|| format!("{command:?} does not start"))?;
        Ok(LooseNode { process, log })
    }

    /// Waits until the node listens, and returns its addresses for gRPC and HTTP.
    pub async fn addresses(&self) -> Result<(SocketAddr, SocketAddr)> {
        self.until_it_logs("listening").await?;
        let log = self.log()?;
        let address = |name: &str| {
            let found = log
                .split_whitespace()
                .find_map(|word| word.strip_prefix(name));
            Ok::<_, anyhow::Error>(
                found
                    .with_context(|| format!("no {name} in {log}"))?
                    .parse()?,
            )
        };
        Ok((address("grpc=")?, address("http=")?))
    }

    /// Stops the node with SIGTERM, and waits until it has ended.
    pub fn stop(mut self) -> Result<ExitStatus> {
        kill(
            Pid::from_raw(self.process.id().try_into()?),
            Signal::SIGTERM,
        )?;
        Ok(self.process.wait()?)
    }

    /// Returns the path of the node's log.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Returns everything that the node has logged so far.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.log)?)
    }

    /// Waits until the node's log contains `text`.
    pub async fn until_it_logs(&self, text: &str) -> Result<()> {
        eventually(&format!("the node logs {text:?}"), async || {
            let log = self.log()?;
            ensure!(log.contains(text), "it logged {log}");
            Ok(())
        })
        .await
    }
}

impl Drop for LooseNode {
    fn drop(&mut self) {
        // Both calls fail only if the process has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
