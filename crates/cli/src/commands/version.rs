//! `cirrus version`.

use cirrus_proto::DATA_FORMAT;
use cirrus_proto::feature_level::MAX as FEATURE_LEVEL;
use serde_json::json;

use crate::arguments::Format;
use crate::failure::Outcome;
use crate::output;
use crate::version::{API, COMMIT, VERSION, line};

pub(super) fn print(format: Format) -> Outcome {
    let text = format!("cirrus {}", line());
    let object = json!({
        "version": VERSION,
        "commit": COMMIT,
        "api": API,
        "feature_level": FEATURE_LEVEL,
        "data_format": DATA_FORMAT,
    });
    output::conclude(format, &text, &object)
}
