//! `cirrus quota` and `cirrus usage`.

use std::ffi::OsString;

use cirrus_client::v1::change_access_request::Change;
use cirrus_client::v1::{GetAccessRequest, GetUsageRequest, Quota, Usage};
use cirrus_proto::json::ToJson;
use cirrus_proto::json_object;
use serde_json::json;

use super::change;
use crate::arguments::{Global, QuotaCommand};
use crate::failure::{Outcome, success_if};
use crate::output::{self, argument_bytes, cell};

fn size(bytes: u64) -> String {
    if bytes < 1_000_000 {
        format!("{:.1} kB", bytes as f64 / 1e3)
    } else {
        output::size(bytes)
    }
}

/// A quota's limits, formatted for people. Each is `None` if it is not set.
struct Limits {
    stored: Option<String>,
    requests: Option<String>,
    cpu: Option<String>,
}

impl Limits {
    fn of(quota: &Quota) -> Limits {
        // In a quota, 0 means that there is no limit.
        let number = |limit: u32| (limit > 0).then(|| limit.to_string());
        Limits {
            stored: (quota.stored_bytes > 0).then(|| size(quota.stored_bytes)),
            requests: number(quota.requests_per_second),
            cpu: number(quota.cpu_percent),
        }
    }
}

pub(super) async fn quota(global: &Global, command: QuotaCommand) -> Outcome {
    // In a quota, an empty user stands for every user, and 0 for no limit.
    match command {
        QuotaCommand::Set { whose, limits } => {
            let quota = Quota {
                user: whose.user.unwrap_or_default().into(),
                stored_bytes: limits.bytes.unwrap_or(0),
                requests_per_second: limits.requests_per_second.unwrap_or(0),
                cpu_percent: limits.cpu_percent.unwrap_or(0),
            };
            change(global, Change::SetQuota(quota), "Set the quota.").await
        }
        QuotaCommand::Delete(whose) => {
            let no_limits = Quota {
                user: whose.user.unwrap_or_default().into(),
                ..Quota::default()
            };
            change(global, Change::SetQuota(no_limits), "Removed the quota.").await
        }
        QuotaCommand::List => list_quotas(global).await,
    }
}

async fn list_quotas(global: &Global) -> Outcome {
    let client = global.client().await?;
    let quotas = client.admin().get_access(GetAccessRequest {}).await?.quotas;

    let header = ["USER", "STORED", "REQUESTS/S", "CPU %"];
    let text = output::rows_text(header, quotas.iter().map(quota_row));
    let object = json!({ "quotas": quotas.to_json() });
    output::conclude(global.output, &text, &object)
}

fn quota_row(quota: &Quota) -> [String; 4] {
    let user = if quota.user.is_empty() {
        "(every user)".to_owned()
    } else {
        cell(&quota.user)
    };
    let limits = Limits::of(quota);
    let or_dash = |limit: Option<String>| limit.unwrap_or_else(|| "-".to_owned());

    [
        user,
        or_dash(limits.stored),
        or_dash(limits.requests),
        or_dash(limits.cpu),
    ]
}

/// Prints what users use. The exit status is 1 if a node does not answer.
pub(super) async fn usage(global: &Global, user: Option<OsString>) -> Outcome {
    let request = GetUsageRequest {
        user: user.map(argument_bytes).unwrap_or_default(),
    };
    let client = global.patient_client().await?;
    let answer = client.admin().get_usage(request).await?;

    let header = ["USER", "STORED", "REQUESTS/S", "CPU %", "REFUSED/S"];
    let mut text = output::rows_text(header, answer.users.iter().map(usage_row));
    if !answer.unreachable_node_ids.is_empty() {
        text += &format!(
            "\n\nThe usage is incomplete, because these nodes did not answer: {:?}",
            answer.unreachable_node_ids
        );
    }

    let object = json_object!(answer {
        users,
        unreachable_node_ids
    });
    let is_complete = answer.unreachable_node_ids.is_empty();
    output::text_or_json(global.output, &text, &object)?;
    Ok(success_if(is_complete))
}

fn usage_row(usage: &Usage) -> [String; 5] {
    let limits = Limits::of(&usage.quota.clone().unwrap_or_default());
    let of_limit = |used: String, limit: Option<String>| match limit {
        Some(limit) => format!("{used} of {limit}"),
        None => used,
    };

    [
        cell(&usage.user),
        of_limit(size(usage.stored_bytes), limits.stored),
        of_limit(format!("{:.1}", usage.requests_per_second), limits.requests),
        of_limit(format!("{:.1}", usage.cpu_percent), limits.cpu),
        format!("{:.1}", usage.refused_per_second),
    ]
}
