//! Keeps timers and messages from running during an export. One that ran after the export had read
//! its user's data, but before the export listed it, would be lost together with its writes.
//!
//! The pause has a lease, so that it ends if the command is killed. Renewing it under the same name
//! would hide that it had ended in between. So each renewal stores a new pause, and then checks
//! that the previous one is still there.

use std::time::Duration;

use bytes::Bytes;
use cirrus_client::Client;
use cirrus_client::v1::{PauseTimersRequest, TimerPause};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::failure::CommandError;

const LEASE: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// A pause that a task renews.
pub(super) struct ExportPause {
    stop: oneshot::Sender<()>,
    renewing: JoinHandle<Result<(), CommandError>>,
}

impl ExportPause {
    /// Pauses one user's timers and messages, or all.
    pub(super) async fn begin(client: &Client, user: Option<&Bytes>) -> Result<Self, CommandError> {
        let client = client.clone();
        let users = Vec::from_iter(user.cloned());
        let mut name = store(&client, &users).await?;

        let (stop, mut stopped) = oneshot::channel();
        let renewing = tokio::spawn(async move {
            while tokio::time::timeout(RENEWAL_INTERVAL, &mut stopped)
                .await
                .is_err()
            {
                let next_name = store(&client, &users).await?;
                remove(&client, &name).await?;
                name = next_name;
            }
            remove(&client, &name).await
        });
        Ok(ExportPause { stop, renewing })
    }

    /// Lets the timers and messages run again. Fails unless they were paused all the time.
    pub(super) async fn end(self) -> Result<(), CommandError> {
        drop(self.stop);
        self.renewing.await.map_err(|error| error.to_string())?
    }
}

/// Stores a new pause, and returns its name. Without users, it covers everybody.
async fn store(client: &Client, users: &[Bytes]) -> Result<String, CommandError> {
    let name = format!("export-{:016x}", rand::random::<u64>());
    let pause = TimerPause {
        name: name.clone(),
        all: users.is_empty(),
        users: users.to_vec(),
        reason: "an export is running".to_owned(),
        ..TimerPause::default()
    };
    let request = PauseTimersRequest {
        pause: Some(pause),
        lease_ms: LEASE.as_millis() as u64,
    };

    client
        .admin()
        .pause_timers(request)
        .await
        .map_err(|error| {
            CommandError::from(error).map_message(|text| {
                format!("cannot pause timers and messages for the export: {text}")
            })
        })?;
    Ok(name)
}

/// Ends a pause. Fails if it has ended before.
async fn remove(client: &Client, name: &str) -> Result<(), CommandError> {
    // The answer to a repeated request to resume would not say whether the pause was there.
    let pauses = client.admin().list_timer_pauses().await?;
    if !pauses.iter().any(|pause| pause.name == name) {
        return Err(CommandError::local(format!(
            "the pause {name} has ended during the export, so timers and messages may be missing \
             together with their writes; export again"
        )));
    }
    client.admin().resume_timers(name).await?;
    Ok(())
}
