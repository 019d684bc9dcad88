//! Sets timers and sends messages while the faults go on, and checks that each takes effect once,
//! and in order.

use anyhow::Result;
use cirrus_client::Client;
use cirrus_tests::post;
use cirrus_tests::wait::within;
use tokio::task::{JoinHandle, spawn_local};

use super::Site;
use crate::progress::PATIENCE;
use crate::time::true_ms;

/// Enough to have some in every shard.
const USERS: usize = 5;

/// Uploads the library. The task ends after the faults, once everything has run.
pub(super) async fn start(client: &Client, site: &Site) -> Result<JoinHandle<Result<()>>> {
    let upload = async || {
        Ok(client
            .admin()
            .upload_library(post::LIBRARY_NAME, post::LIBRARY)
            .await?)
    };
    within(PATIENCE, "a library is uploaded", upload).await?;
    Ok(spawn_local(run(client.clone(), site.clone())))
}

async fn run(client: Client, site: Site) -> Result<()> {
    while site.goes_on(1500).await {
        let user = post::user(rand::random_range(0..USERS));
        let other = post::user(rand::random_range(0..USERS));

        // Any request may fail during a fault. The library's own counts say which have taken
        // effect.
        let sets_timers: bool = rand::random();
        if sets_timers {
            let timers = (1, rand::random_range(1..5));
            let due_at_ms = true_ms() + rand::random_range(0..4000);
            let _ = post::arm(&client, &user, timers, due_at_ms).await;
        } else {
            let count = rand::random_range(1..4);
            let hops = rand::random_range(0..2);
            let _ = post::mail(&client, (&user, &other), count, hops).await;
        }
    }
    let (timers, messages) = check(&client).await?;
    metrics::counter!("post_timers").increment(timers);
    metrics::counter!("post_messages").increment(messages);
    Ok(())
}

/// Waits until a cluster, which may be a restored one, has run everything once.
pub(super) async fn check(client: &Client) -> Result<(u64, u64)> {
    within(
        2 * PATIENCE,
        "each timer and each message has taken effect once",
        async || post::check(client).await,
    )
    .await
}
