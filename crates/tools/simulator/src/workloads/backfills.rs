//! Runs a backfill while the faults go on. Its call must take effect exactly once for each user.

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{BackfillOptions, BackfillState, StartBackfillRequest};
use cirrus_tests::wait::within;

use super::Site;
use crate::progress::PATIENCE;

pub(super) const LIBRARY_NAME: &str = "backfilled";
const USERS: u64 = 40;
const PAUSE_MS_MAX: u64 = 1500;
/// The backfill is slow, so that it meets many faults. Afterwards it hurries.
const SLOW: BackfillOptions = BackfillOptions {
    users_per_second: Some(3),
    failures_max: None,
};
const FAST: BackfillOptions = BackfillOptions {
    users_per_second: Some(1000),
    failures_max: None,
};
/// Leaves the users of other workloads alone. The total is often in another shard.
const LIBRARY: &str = "
---@procedure count
---@reach cluster
function count(user, label)
    if string.find(user, '^backfilled%d+$') then
        kv.incr('{' .. user .. '}' .. label)
        kv.incr('{backfilled}' .. label)
    end
end";

/// A backfill whose start was acknowledged.
struct Started {
    backfill_id: u64,
    /// Keeps its counters apart from those of a backfill whose start had an unknown outcome.
    label: String,
}

pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    let mut started = None;
    while site.goes_on(PAUSE_MS_MAX).await {
        if started.is_none() {
            started = start(&client).await.ok();
        }
    }
    let started = match started {
        Some(started) => started,
        None => within(PATIENCE, "a backfill starts", async || start(&client).await).await?,
    };

    let changed = within(PATIENCE, "the backfill is done", async || {
        finish(&client, started.backfill_id).await
    })
    .await?;
    ensure!(changed == USERS, "the backfill reports {changed} changes");

    let label = &started.label;
    for number in 0..USERS {
        check_counter(&client, &format!("{{backfilled{number}}}{label}"), 1).await?;
    }
    check_counter(&client, &format!("{{backfilled}}{label}"), USERS).await
}

async fn start(client: &Client) -> Result<Started> {
    client.admin().upload_library(LIBRARY_NAME, LIBRARY).await?;
    for number in 0..USERS {
        client
            .put(format!("{{backfilled{number}}}name"), "")
            .await?;
    }

    let label = rand::random::<u64>().to_string();
    let request = StartBackfillRequest {
        procedure: format!("{LIBRARY_NAME}.count"),
        args: vec![label.clone().into()],
        options: Some(SLOW),
        ..StartBackfillRequest::default()
    };
    let backfill_id = client.admin().start_backfill(request).await?.id;
    Ok(Started { backfill_id, label })
}

/// Returns the number of changed users once the backfill is done. Until then, hurries it, and
/// repeats the calls that a fault has made fail.
async fn finish(client: &Client, backfill_id: u64) -> Result<u64> {
    let backfills = client.admin().list_backfills().await?;
    let backfill = backfills
        .iter()
        .find(|backfill| backfill.id == backfill_id)
        .context("the backfill is not listed")?;

    let is_slow = !backfill.has_ended()
        && backfill.options.unwrap_or_default().users_per_second == SLOW.users_per_second;
    if is_slow || backfill.state() == BackfillState::Stopped {
        client.admin().resume_backfill(backfill_id, FAST).await?;
    }
    ensure!(backfill.state() == BackfillState::Done, "{backfill:?}");
    Ok(backfill.changed)
}

async fn check_counter(client: &Client, key: &str, expected: u64) -> Result<()> {
    let counter = within(PATIENCE, "a counter is read", async || {
        Ok(client.get(key).await?.unwrap_or_default())
    })
    .await?;
    ensure!(
        counter == expected.to_string(),
        "a backfill has left {key} at {counter:?}, instead of {expected}"
    );
    Ok(())
}
