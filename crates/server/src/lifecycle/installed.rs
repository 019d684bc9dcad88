//! The program that is installed where this node was started from, which may be another version by
//! now.

use std::ffi::OsString;
use std::io;
use std::process::{Command, Stdio};

use cirrus_control_plane::{InstalledProgram, ProgramVersion};
use cirrus_proto::{Failure, refused};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::ServerConfig;

/// The feature level of the first version that has `cirrus serve --check`.
const CHECK_FLAG_LEVEL: u32 = 4;
/// An error quotes this much of what the program has printed.
const QUOTED_CHARS_MAX: usize = 1000;

/// Runs the installed file in child processes.
pub(crate) struct InstalledFile {
    /// What the running node's configuration has said about its data.
    pub(crate) running: DataSettings,
}

/// What `cirrus version -o json` prints in all versions.
#[derive(Deserialize)]
struct VersionOutput {
    version: String,
    feature_level: u32,
}

/// The settings that must fit a node's stored data, and so cannot change in a restart on request.
///
/// `cirrus serve --check -o json` prints this, and a running node of an earlier version reads it.
#[derive(Debug, Serialize, Deserialize)]
pub struct DataSettings {
    data_dir: String,
    encrypts: bool,
}

impl DataSettings {
    pub(crate) fn of(config: &ServerConfig) -> DataSettings {
        DataSettings {
            data_dir: config.data_dir.to_string_lossy().into_owned(),
            encrypts: config.encryption.sources(&config.data_dir).is_some(),
        }
    }
}

impl InstalledFile {
    async fn check_configuration(&self) -> Result<(), Failure> {
        let mut arguments = Vec::from_iter(std::env::args_os().skip(1));
        arguments.extend(["--check", "-o", "json"].map(OsString::from));
        let printed = run(&arguments, "refuses the configuration").await?;
        let next: DataSettings = parse_output(&printed, "serve --check -o json")?;

        // A lone node would create an empty cluster there, and seem healthy.
        if next.data_dir != self.running.data_dir {
            let cause = format!(
                "data_dir is now {}, but the node's data is in {}",
                next.data_dir, self.running.data_dir
            );
            return Err(refusal("would start without the node's data", cause));
        }
        if next.encrypts != self.running.encrypts {
            let cause = "encryption cannot be switched on or off in an existing cluster";
            return Err(refusal("would refuse the node's data", cause));
        }
        Ok(())
    }
}

impl InstalledProgram for InstalledFile {
    fn check(&self) -> BoxFuture<'_, Result<ProgramVersion, Failure>> {
        Box::pin(async {
            let arguments = ["version", "-o", "json"].map(OsString::from);
            let printed = run(&arguments, "does not run").await?;
            let output: VersionOutput = parse_output(&printed, "version -o json")?;

            if output.feature_level >= CHECK_FLAG_LEVEL {
                self.check_configuration().await?;
            }
            Ok(ProgramVersion {
                version: output.version,
                feature_level_max: output.feature_level,
            })
        })
    }
}

/// Returns a command that runs the installed program, without arguments.
///
/// That is the name with which this process was started. Unlike the path of its executable, the
/// name follows a symbolic link that has been changed since.
pub(super) fn command() -> Command {
    Command::new(name())
}

fn name() -> OsString {
    std::env::args_os().next().unwrap_or_default()
}

/// Returns the program's standard output. `symptom` says what its failure means.
async fn run(arguments: &[OsString], symptom: &str) -> Result<Vec<u8>, Failure> {
    let mut child = tokio::process::Command::from(command());
    child
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let cannot_start = |error: io::Error| refusal("does not start", error);
    let output = child.output().await.map_err(cannot_start)?;
    if output.status.success() {
        return Ok(output.stdout);
    }

    let printed = error_message(&output.stderr);
    let cause = format!("{printed:.QUOTED_CHARS_MAX$} ({})", output.status);
    Err(refusal(symptom, cause.trim_start()))
}

/// Parses the JSON that the program has printed for the subcommand `invocation`.
fn parse_output<T: DeserializeOwned>(printed: &[u8], invocation: &str) -> Result<T, Failure> {
    serde_json::from_slice(printed).map_err(|error| {
        let symptom = format!(
            "printed unexpected output for `{invocation}`; check that this file is a release of \
             Cirrus. The JSON parser reported"
        );
        refusal(&symptom, error)
    })
}

/// Returns the message of an error in JSON, or else all that was printed.
fn error_message(stderr: &[u8]) -> String {
    let json: serde_json::Value = serde_json::from_slice(stderr).unwrap_or_default();
    match json["error"]["message"].as_str() {
        Some(message) => message.to_owned(),
        None => String::from_utf8_lossy(stderr).trim().to_owned(),
    }
}

fn refusal(symptom: &str, cause: impl std::fmt::Display) -> Failure {
    let text = format!(
        "the installed program {} {symptom}: {cause}",
        name().display()
    );
    refused(text)
}
