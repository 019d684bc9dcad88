//! The version of this program.

use std::sync::LazyLock;

use cirrus_proto::DATA_FORMAT;
use cirrus_proto::feature_level::MAX as FEATURE_LEVEL;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit that the build script found.
pub(crate) const COMMIT: &str = env!("CIRRUS_COMMIT");
/// The protobuf package of the public API.
pub(crate) const API: &str = "cirrus.v1";

/// Returns the version with the details that matter for a bug report or an upgrade.
pub(crate) fn line() -> &'static str {
    static LINE: LazyLock<String> = LazyLock::new(|| {
        format!(
            "{VERSION} (commit {COMMIT}, API {API}, feature level {FEATURE_LEVEL}, data format \
             {DATA_FORMAT})"
        )
    });
    &LINE
}
