//! `cirrus proc limit`: shows or changes the limits on a library's calls.

use cirrus_client::v1::{LibraryLimits, SetLibraryLimitsRequest};
use cirrus_proto::counted;
use cirrus_proto::json::ToJson;

use crate::arguments::{Author, Global};
use crate::failure::Outcome;
use crate::output;

/// Changes the given limits, or shows the current ones if none is given.
pub(super) async fn run(
    global: &Global,
    name: String,
    concurrency: Option<u32>,
    cpu_percent: Option<u32>,
    author: Author,
) -> Outcome {
    let client = global.client().await?;
    let limits = if concurrency.is_none() && cpu_percent.is_none() {
        client
            .admin()
            .list_library_versions(&name)
            .await?
            .limits
            .unwrap_or_default()
    } else {
        let request = SetLibraryLimitsRequest {
            name: name.clone(),
            concurrency,
            cpu_percent,
            set_by: author.name(),
            request_id: None,
        };
        client.admin().set_library_limits(request).await?
    };
    let text = format!("{name}: {}", sentence(&limits));
    output::conclude(global.output, &text, &limits.to_json())
}

/// Describes the limits in words. A limit of 0 is none.
pub(super) fn sentence(limits: &LibraryLimits) -> String {
    let calls = |count| format!("at most {} at once", counted(count, "call"));
    match (limits.concurrency, limits.cpu_percent) {
        (0, 0) => "no limits".to_owned(),
        (count, 0) => format!("{}, on each node", calls(count)),
        (0, percent) => format!("{percent} % of one core, on each node"),
        (count, percent) => format!(
            "{}, and {percent} % of one core, on each node",
            calls(count)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_read_as_a_sentence() {
        for (concurrency, cpu_percent, expected) in [
            (0, 0, "no limits"),
            (1, 0, "at most 1 call at once, on each node"),
            (0, 250, "250 % of one core, on each node"),
            (
                2,
                25,
                "at most 2 calls at once, and 25 % of one core, on each node",
            ),
        ] {
            let limits = LibraryLimits {
                concurrency,
                cpu_percent,
                ..Default::default()
            };
            assert_eq!(sentence(&limits), expected);
        }
    }
}
