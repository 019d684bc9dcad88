//! The output of `cirrus version` and `--version`.

use std::process::ExitCode;
use std::sync::LazyLock;

use cirrus_proto::feature_level::MAX as FEATURE_LEVEL;
use cirrus_server::DATA_FORMAT;
use serde_json::json;

use crate::arguments::Format;
use crate::commands::Outcome;
use crate::output;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit that the build script found.
const COMMIT: &str = env!("CIRRUS_COMMIT");
/// The protobuf package of the public API.
const API: &str = "cirrus.v1";

/// Returns the version with the details that matter for a bug report or an upgrade.
pub(crate) fn line() -> &'static str {
    static LINE: LazyLock<String> = LazyLock::new(|| {
        format!("{VERSION} (commit {COMMIT}, API {API}, feature level {FEATURE_LEVEL}, data format {DATA_FORMAT})")
    });
    &LINE
}

pub(crate) fn print(format: Format) -> Outcome {
    match format {
        Format::Table => output::line(format!("cirrus {}", line()))?,
        Format::Json => output::json(&json!({
            "version": VERSION,
            "commit": COMMIT,
            "api": API,
            "feature_level": FEATURE_LEVEL,
            "data_format": DATA_FORMAT,
        }))?,
    }
    Ok(ExitCode::SUCCESS)
}
