//! `cirrus proc versions|diff`: commands for the versions of a library.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_client::v1::{GetLibraryResponse, Library, LibraryActivation};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use serde_json::json;
use similar::TextDiff;

use super::{limits, object, required_versions};
use crate::arguments::{Format, Global};
use crate::failure::{Outcome, success_if};
use crate::output;

/// The table shows only the beginning of each source's hash.
const HASH_DIGITS_SHOWN: usize = 12;

pub(super) async fn list(global: &Global, name: String) -> Outcome {
    let client = global.client().await?;
    let answer = client.admin().list_library_versions(name).await?;
    let activation = answer.activation.unwrap_or_default();

    let object = json_object!(answer {
        versions: array(&answer.versions, object),
        activation: activation,
        previous,
        limits
    });

    let header = [
        "VERSION", "CALLS", "UPLOADED", "BY", "BYTES", "SHA-256", "REQUIRES",
    ];
    let rows = answer
        .versions
        .iter()
        .map(|library| row(library, &activation));
    let mut text = output::rows_text(header, rows);

    let limits = answer.limits.unwrap_or_default();
    let has_limits = limits.concurrency > 0 || limits.cpu_percent > 0;
    if has_limits {
        text += &format!("\n\nlimits: {}", limits::sentence(&limits));
    }
    output::conclude(global.output, &text, &object)
}

fn row(library: &Library, activation: &LibraryActivation) -> [String; 7] {
    [
        library.version.to_string(),
        role(library.version, activation),
        output::time(library.uploaded_at_ms),
        library.uploaded_by.clone(),
        library.source_bytes.to_string(),
        library.sha256.chars().take(HASH_DIGITS_SHOWN).collect(),
        required_versions(library).join(" "),
    ]
}

/// Describes a version's role. For a canary, this includes its share of the calls.
fn role(version: u64, activation: &LibraryActivation) -> String {
    if version == activation.canary_version {
        format!("canary, {} %", activation.canary_percent)
    } else if version == activation.active_version {
        "active".to_owned()
    } else {
        String::new()
    }
}

/// Prints the differences between two versions, by default from the active one to the newest. The
/// exit status is 1 if they differ, as for `diff`.
pub(super) async fn diff(
    global: &Global,
    name: String,
    from: Option<u64>,
    to: Option<u64>,
) -> Outcome {
    let client = global.client().await?;
    let (from, to) = match (from, to) {
        (Some(from), Some(to)) => (from, to),
        _ => {
            let answer = client.admin().list_library_versions(&name).await?;
            let active = answer.activation.unwrap_or_default().active_version;
            let newest = match answer.versions.last() {
                Some(library) => library.version,
                None => active,
            };
            (from.unwrap_or(active), newest)
        }
    };

    let old = sources_by_path(&name, client.admin().get_library(&name, from).await?);
    let new = sources_by_path(&name, client.admin().get_library(&name, to).await?);
    let mut text = String::new();
    for path in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let old_source = old.get(path).map_or("", String::as_str);
        let new_source = new.get(path).map_or("", String::as_str);
        text += &TextDiff::from_lines(old_source, new_source)
            .unified_diff()
            .header(&format!("{path}@{from}"), &format!("{path}@{to}"))
            .to_string();
    }

    match global.output {
        Format::Json => output::json(&json!({ "from": from, "to": to, "diff": text }))?,
        Format::Table => output::bytes(text.as_bytes(), false)?,
    }
    Ok(success_if(old == new))
}

/// Returns the sources of a version and of its modules.
fn sources_by_path(name: &str, version: GetLibraryResponse) -> BTreeMap<String, String> {
    let text = |source: &[u8]| String::from_utf8_lossy(source).into_owned();
    let mut sources = BTreeMap::from([(name.to_owned(), text(&version.source))]);
    for module in version.modules {
        sources.insert(module.path, text(&module.source));
    }
    sources
}
