//! `cirrus quota` and `cirrus usage`.

use std::ffi::OsString;

use cirrus_client::v1::change_access_request::Change;
use cirrus_client::v1::{GetAccessRequest, GetUsageRequest, Quota, Usage};
use serde_json::{Map, Value, json};

use super::{change, conclude};
use crate::arguments::{Global, QuotaCommand};
use crate::failure::Outcome;
use crate::output::{self, argument_bytes, cell, insert_bytes};

fn size(bytes: u64) -> String {
    if bytes < 1_000_000 {
        format!("{:.1} kB", bytes as f64 / 1e3)
    } else {
        output::size(bytes)
    }
}

/// Returns the three limits for people; `None` for those that are not set.
fn limits(quota: &Quota) -> [Option<String>; 3] {
    let number = |limit: u32| (limit > 0).then(|| limit.to_string());
    [
        (quota.stored_bytes > 0).then(|| size(quota.stored_bytes)),
        number(quota.requests_per_second),
        number(quota.cpu_percent),
    ]
}

fn with_user(user: &[u8], fields: Value) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "user", user);
    object.extend(fields.as_object().cloned().unwrap_or_default());
    object.into()
}

fn object(quota: &Quota) -> Value {
    let Quota {
        user,
        stored_bytes,
        requests_per_second,
        cpu_percent,
    } = quota;
    with_user(
        user,
        json!({ "stored_bytes": stored_bytes, "requests_per_second": requests_per_second, "cpu_percent": cpu_percent }),
    )
}

pub(super) async fn quota(global: &Global, command: QuotaCommand) -> Outcome {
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
            change(
                global,
                Change::SetQuota(Quota {
                    user: whose.user.unwrap_or_default().into(),
                    ..Quota::default()
                }),
                "Removed the quota.",
            )
            .await
        }
        QuotaCommand::List => {
            let quotas = global
                .client()
                .await?
                .admin()
                .get_access(GetAccessRequest {})
                .await?
                .quotas;
            let row = |quota: &Quota| {
                let user = if quota.user.is_empty() {
                    "(every user)".to_owned()
                } else {
                    cell(&quota.user)
                };
                [user]
                    .into_iter()
                    .chain(limits(quota).map(|limit| limit.unwrap_or("-".to_owned())))
                    .collect::<Vec<_>>()
            };
            let text = output::table_text(
                output::table(["USER", "STORED", "REQUESTS/S", "CPU %"])
                    .add_rows(quotas.iter().map(row)),
            );
            conclude(
                global,
                &text,
                &json!({ "quotas": quotas.iter().map(object).collect::<Value>() }),
                true,
            )
        }
    }
}

pub(super) async fn usage(global: &Global, user: Option<OsString>) -> Outcome {
    let request = GetUsageRequest {
        user: user.map(argument_bytes).unwrap_or_default(),
    };
    let usage = global
        .patient_client()
        .await?
        .admin()
        .get_usage(request)
        .await?;
    let row = |usage: &Usage| {
        let taken = [
            size(usage.stored_bytes),
            format!("{:.1}", usage.requests_per_second),
            format!("{:.1}", usage.cpu_percent),
        ];
        let of_limit = |(taken, limit): (String, Option<String>)| {
            limit.map_or(taken.clone(), |limit| format!("{taken} of {limit}"))
        };
        let cells = taken
            .into_iter()
            .zip(limits(&usage.quota.clone().unwrap_or_default()))
            .map(of_limit);
        [cell(&usage.user)]
            .into_iter()
            .chain(cells)
            .chain([format!("{:.1}", usage.refused_per_second)])
            .collect::<Vec<_>>()
    };
    let mut text = output::table_text(
        output::table(["USER", "STORED", "REQUESTS/S", "CPU %", "REFUSED/S"])
            .add_rows(usage.users.iter().map(row)),
    );
    if !usage.unreachable_node_ids.is_empty() {
        text += &format!(
            "\n\nThe shards that these nodes lead are missing: {:?}",
            usage.unreachable_node_ids
        );
    }
    let one = |usage: &Usage| {
        let fields = json!({
            "stored_bytes": usage.stored_bytes, "requests_per_second": usage.requests_per_second, "cpu_percent": usage.cpu_percent,
            "refused_per_second": usage.refused_per_second, "quota": usage.quota.as_ref().map(object),
        });
        with_user(&usage.user, fields)
    };
    let object = json!({ "users": usage.users.iter().map(one).collect::<Value>(), "unreachable_node_ids": usage.unreachable_node_ids });
    conclude(global, &text, &object, true)
}
