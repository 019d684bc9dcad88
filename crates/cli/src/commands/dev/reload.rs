//! Deploys the project in the working directory, at first and whenever one of its files is saved.
//!
//! It polls the files' times. A project has few files, and unlike inotify, that also works on the
//! shared folders of containers and virtual machines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cirrus_client::v1::{ReleaseOutcome, ReleaseReport};
use cirrus_client::{Client, ClientConfig};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Context;
use super::terminal::Terminal;
use crate::arguments::Format;
use crate::commands::projects::RELEASE_TIMEOUT_MIN;
use crate::commands::projects::report::{self, Direction, problem_text, summary};
use crate::failure::CommandError;
use crate::library_directory::{LibraryDirectory, is_hidden, is_type_definitions};
use crate::output;
use crate::project::{self, PROJECT_FILE};
use crate::project_sources::module_folders;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The files of migrations lie up to this many folders below `schemas`.
const SCHEMA_DEPTH_MAX: usize = 2;

pub(super) struct Reloader {
    context: Context,
    /// The files as they were just before the last deploy has read them.
    deployed: FileStamps,
    /// The folders in which these files look for modules. Others may be too large to be polled.
    module_folders: BTreeSet<PathBuf>,
}

type FileStamps = BTreeMap<PathBuf, FileStamp>;

#[derive(PartialEq)]
struct FileStamp {
    modified: Option<SystemTime>,
    size_bytes: u64,
}

impl Reloader {
    pub(super) fn new(context: Context) -> Reloader {
        Reloader {
            context,
            deployed: FileStamps::new(),
            module_folders: BTreeSet::new(),
        }
    }

    /// Never returns.
    pub(super) async fn watch(mut self) {
        let mut previous = FileStamps::new();
        loop {
            sleep(POLL_INTERVAL).await;
            // An editor may write a file in several steps, or several files at once.
            let current = stamps(&self.module_folders);
            if current == previous && current != self.deployed {
                self.deploy().await;
            }
            previous = current;
        }
    }

    /// Deploys the project, if there is one, and says how that went.
    pub(super) async fn deploy(&mut self) {
        self.module_folders = module_folders(&LibraryDirectory::new("."));
        self.deployed = stamps(&self.module_folders);
        if self.deployed.is_empty() {
            return;
        }

        let began = Instant::now();
        let sent = self.send().await;
        if self.context.format == Format::Json {
            let object = match sent {
                Ok(outcome) => report::object(&outcome, Direction::Deploy { skips_sql: false }),
                Err(error) => error.for_programs(),
            };
            self.context
                .terminal
                .report(json!({ "deploy": object }).to_string());
            return;
        }

        match sent {
            Ok(outcome) => print(&self.context.terminal, &outcome, began.elapsed()),
            Err(error) => {
                let error =
                    error.map_message(|message| format!("deploying the project: {message}"));
                let coloured = output::is_coloured(&std::io::stderr());
                self.context.terminal.report(error.for_people(coloured));
            }
        }
    }

    async fn send(&self) -> Result<ReleaseReport, CommandError> {
        let request = project::deploy_request(Path::new("."), "cirrus dev".to_owned())?;
        let config = ClientConfig {
            timeout: RELEASE_TIMEOUT_MIN,
            ..ClientConfig::new(&self.context.endpoints)
        };
        let client = Client::connect(config.with_credentials(&self.context.credentials)?).await?;
        Ok(client.admin().deploy(request).await?)
    }
}

fn print(terminal: &Terminal, outcome: &ReleaseReport, took: Duration) {
    let plan = outcome.plan.clone().unwrap_or_default();
    let project = &plan.project;
    let mut parts = vec![match outcome.outcome() {
        ReleaseOutcome::Applied => format!(
            "deployed release {} of {project} in {} ms: {}",
            plan.release_after,
            took.as_millis(),
            summary(&plan)
        ),
        ReleaseOutcome::Unchanged => format!("{project} is up to date"),
        _ => "nothing was deployed".to_owned(),
    }];
    parts.extend(outcome.summaries.iter().cloned());
    terminal.report(parts.join("; "));

    for problem in &outcome.problems {
        terminal.report(problem_text(problem));
    }
    for warning in &outcome.warnings {
        terminal.report(format!("  warning: {warning}"));
    }
}

/// Returns the files of the project in the working directory; none if there is no project.
fn stamps(module_folders: &BTreeSet<PathBuf>) -> FileStamps {
    let mut stamps = FileStamps::new();
    if Path::new(PROJECT_FILE).is_file() {
        collect(Path::new("."), 0, &mut stamps);
        collect(Path::new("schemas"), SCHEMA_DEPTH_MAX, &mut stamps);
        for folder in module_folders {
            collect(folder, 0, &mut stamps);
        }
    }
    stamps
}

/// A file that cannot be read counts as missing. The deploy reports it, if it matters.
fn collect(directory: &Path, depth: usize, stamps: &mut FileStamps) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(metadata) = path.metadata() else {
            continue;
        };

        if metadata.is_dir() && depth > 0 {
            collect(&path, depth - 1, stamps);
        } else if is_project_file(&path) {
            let stamp = FileStamp {
                modified: metadata.modified().ok(),
                size_bytes: metadata.len(),
            };
            stamps.insert(path, stamp);
        }
    }
}

/// This command's own output may go to a file in the same directory, which must not count.
fn is_project_file(path: &Path) -> bool {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("lua" | "luau") => !is_hidden(path) && !is_type_definitions(path),
        Some("toml") => true,
        Some("sql" | "json") => path.starts_with("schemas"),
        _ => false,
    }
}
