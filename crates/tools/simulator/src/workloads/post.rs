//! Sets timers and sends messages while the faults go on, and checks that each takes effect once,
//! and in order. Beside that, an operator pauses and resumes them, and drops others, of which none
//! may be delivered.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_client::v1::{PauseTimersRequest, TimerPause};
use cirrus_tests::post::{self, Obstacle};
use cirrus_tests::wait::within;
use tokio::task::{JoinHandle, spawn_local};

use super::Site;
use crate::progress::PATIENCE;
use crate::time::true_ms;

/// Enough to have some in every shard.
const USERS: usize = 5;
/// The names of this workload's pauses begin with this.
const PAUSE_PREFIX: &str = "post-";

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
    let ((), doomed_users) = tokio::join!(write(&client, &site), operate(&client, &site));
    let doomed_users = doomed_users?;

    let (timers, messages) = check(&client).await?;
    for user in doomed_users {
        let read = async || post::has_delivered_doomed(&client, &user).await;
        let has_delivered = within(PATIENCE, "a key is read", read).await?;
        ensure!(!has_delivered, "a dropped message of {user} was delivered");
    }
    metrics::counter!("post_timers").increment(timers);
    metrics::counter!("post_messages").increment(messages);
    Ok(())
}

async fn write(client: &Client, site: &Site) {
    while site.goes_on(1500).await {
        let user = post::user(rand::random_range(0..USERS));
        let other = post::user(rand::random_range(0..USERS));

        // Any request may fail during a fault. The library's own counts say which have taken
        // effect.
        let sets_timers: bool = rand::random();
        if sets_timers {
            let timers = (1, rand::random_range(1..5));
            let due_at_ms = true_ms() + rand::random_range(0..4000);
            let _ = post::arm(client, &user, timers, due_at_ms).await;
        } else {
            let count = rand::random_range(1..4);
            let hops = rand::random_range(0..2);
            let _ = post::mail(client, (&user, &other), count, hops).await;
        }
    }
}

/// Pauses, resumes and drops until the faults end. Returns the users whose messages must never be
/// delivered.
async fn operate(client: &Client, site: &Site) -> Result<Vec<String>> {
    let mut doomed_users = Vec::new();
    let mut drop_count = 0;
    while site.goes_on(6000).await {
        let pauses_others: bool = rand::random();
        if pauses_others {
            pause_for_a_while(client, site).await;
        } else {
            drop_count += 1;
            let user = format!("doomed{drop_count}");
            let were_sent = doom_and_drop(client, &user).await?;
            doomed_users.extend(were_sent.then_some(user));
        }
    }
    Ok(doomed_users)
}

/// Pauses one user or the library. If a request fails, [`check`] ends the pause.
async fn pause_for_a_while(client: &Client, site: &Site) {
    let mut pause = TimerPause {
        name: format!("{PAUSE_PREFIX}any"),
        ..TimerPause::default()
    };
    if rand::random() {
        pause.users = vec![post::user(rand::random_range(0..USERS)).into()];
    } else {
        post::LIBRARY_NAME.clone_into(&mut pause.procedure);
    }

    let name = pause.name.clone();
    if begin_pause(client, pause).await {
        metrics::counter!("post_pauses").increment(1);
    }
    site.goes_on(3000).await;
    let _ = client.admin().resume_timers(name).await;
}

/// Returns whether the pause was acknowledged.
async fn begin_pause(client: &Client, pause: TimerPause) -> bool {
    let request = PauseTimersRequest {
        pause: Some(pause),
        lease_ms: 0,
    };
    client.admin().pause_timers(request).await.is_ok()
}

/// Sends messages that a pause or their first one holds up, and drops them. If a request fails,
/// that obstacle stays until [`check`] has dropped them. Returns whether they are known to have
/// been sent. If not, they could still arrive after the last drop.
async fn doom_and_drop(client: &Client, user: &str) -> Result<bool> {
    let pause_name = format!("{PAUSE_PREFIX}{user}");
    let pause = TimerPause {
        name: pause_name.clone(),
        users: vec![user.to_owned().into()],
        ..TimerPause::default()
    };
    let obstacle = if rand::random() && begin_pause(client, pause).await {
        Obstacle::Pause
    } else {
        Obstacle::FirstMessage
    };

    // Now and then, they take more than one step of the job.
    let count = if rand::random_ratio(1, 20) {
        1100
    } else {
        rand::random_range(2..20)
    };
    if post::doom(client, user, count, obstacle).await.is_err() {
        return Ok(false);
    }

    let job = post::drop_doomed(user);
    let Ok(dropped) = client.admin().change_matching_timers(job).await else {
        return Ok(true);
    };
    ensure!(
        dropped == count,
        "{dropped} of the {count} messages of {user} were dropped"
    );
    metrics::counter!("post_dropped").increment(dropped);

    let _ = client.admin().resume_timers(pause_name).await;
    Ok(true)
}

/// Waits until a cluster, which may be a restored one, has run everything once.
pub(super) async fn check(client: &Client) -> Result<(u64, u64)> {
    within(
        2 * PATIENCE,
        "each timer and each message has taken effect once",
        async || {
            finish_operating(client).await?;
            post::check(client).await
        },
    )
    .await
}

/// Does what the operator has left undone because of a fault, or had not done yet at the moment of
/// a backup: drops the doomed messages, and then ends the pauses.
async fn finish_operating(client: &Client) -> Result<()> {
    let admin = client.admin();
    admin.change_matching_timers(post::drop_doomed("")).await?;
    for pause in admin.list_timer_pauses().await? {
        if pause.name.starts_with(PAUSE_PREFIX) {
            admin.resume_timers(pause.name).await?;
        }
    }
    Ok(())
}
