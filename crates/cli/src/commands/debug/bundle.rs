//! `cirrus debug bundle`: writes all nodes' diagnostics into one archive. The nodes redact them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cirrus_client::v1::{GetDiagnosticsRequest, GetDiagnosticsResponse};
use cirrus_proto::json::{ToJson, array};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::nodes::{Answers, Nodes};
use crate::arguments::{Format, Global};
use crate::commands::cluster::settings;
use crate::failure::{Outcome, success_if};
use crate::moments::now_ms;
use crate::output;

/// The directory in the archive that has all files.
const ROOT: &str = "cirrus-debug";

pub(super) async fn run(global: &Global, file: Option<PathBuf>) -> Outcome {
    let now_ms = now_ms();
    let path = file.unwrap_or_else(|| {
        // tar takes a name with a colon for a file on another machine.
        let time = output::time(now_ms).replace([':', '-'], "");
        PathBuf::from(format!("{ROOT}-{time}.tar.gz"))
    });

    let client = global.client().await?;
    let nodes = Nodes::discover(global, &client).await?;
    let ask = async |address: &str, node_id: u64| {
        let request = GetDiagnosticsRequest { node_id };
        client.admin().get_diagnostics(address, request).await
    };
    let bundle = Bundle::new(nodes.ask_each(ask).await?, now_ms);
    bundle
        .write(&path)
        .map_err(|error| output::at(&path, error))?;

    let name = path.display().to_string();
    match global.output {
        Format::Json => output::json(&json!({ "file": name, "missing": bundle.missing }))?,
        Format::Table => {
            output::line(format!("Wrote {name}."))?;
            for part in &bundle.missing {
                output::explain(format!("missing: {part}"));
            }
        }
    }
    Ok(success_if(bundle.missing.is_empty()))
}

#[derive(Default)]
struct Bundle {
    created_at_ms: u64,
    /// The contents of the files, by their paths.
    files: BTreeMap<String, String>,
    /// What could not be collected, and why.
    missing: Vec<String>,
}

impl Bundle {
    fn new(answers: Answers<GetDiagnosticsResponse>, created_at_ms: u64) -> Bundle {
        let mut bundle = Bundle {
            created_at_ms,
            ..Bundle::default()
        };
        for (node_id, error) in &answers.missing {
            bundle
                .missing
                .push(format!("node {node_id}: {}", error.message));
        }

        // Without a quorum, the copy with the latest event is the best that there is.
        let latest = answers.received.values().max_by_key(|answer| {
            let last_number = answer.events.last().map(|event| event.number);
            (answer.catalog_problem.is_empty(), last_number)
        });
        if let Some(latest) = latest {
            bundle.add_catalog(latest);
        }

        let manifest = json!({
            "created_at": output::time(created_at_ms),
            "version": env!("CARGO_PKG_VERSION"),
            "node_ids": Vec::from_iter(answers.received.keys()),
            "missing": bundle.missing,
        });
        bundle.add_json("manifest.json", &manifest);

        for (node_id, answer) in answers.received {
            bundle.add_node(node_id, answer);
        }
        bundle
    }

    fn add_catalog(&mut self, answer: &GetDiagnosticsResponse) {
        let problem = &answer.catalog_problem;
        if !problem.is_empty() {
            self.missing
                .push(format!("the cluster's events and settings: {problem}"));
            return;
        }

        self.add_json("events.json", &answer.events.to_json());

        let current = answer.settings.last().cloned().unwrap_or_default();
        let history = array(&answer.settings, settings::object);
        let versions = json!({ "current": settings::object(&current), "history": history });
        self.add_json("settings.json", &versions);
    }

    fn add_node(&mut self, node_id: u64, answer: GetDiagnosticsResponse) {
        let path = |name: &str| format!("node-{node_id}/{name}");
        let status = answer.status.unwrap_or_default().to_json();
        self.add_json(&path("status.json"), &status);
        self.files.insert(path("config.json"), answer.config_json);
        self.files.insert(path("metrics.txt"), answer.metrics);
        self.files.insert(path("log.txt"), answer.log);
    }

    fn add_json(&mut self, path: &str, value: &Value) {
        self.files.insert(path.to_owned(), format!("{value:#}\n"));
    }

    /// Creates the archive completely or not at all. Never replaces a file.
    fn write(&self, path: &Path) -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let file = NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, contents) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(contents.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(self.created_at_ms / 1000);
            archive.append_data(&mut header, format!("{ROOT}/{name}"), contents.as_bytes())?;
        }

        let file = archive.into_inner()?.finish()?;
        file.persist_noclobber(&path)?;
        Ok(())
    }
}
