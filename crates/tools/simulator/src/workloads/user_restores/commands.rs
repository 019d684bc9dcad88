//! Sends the requests that `cirrus restore-user --with-partners` sends, and goes on after a failure
//! as that command advises.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::change_search::MadeBy;
use cirrus_proto::v1::{
    ChangeSearch, Moment, RestoreState, RestoreUsersRequest, RestoreUsersResponse, UserRestoreJob,
    UserToRestore,
};
use cirrus_tests::wait::eventually_with_backoff;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::payments::request_id_of;
use crate::progress::PATIENCE;
use crate::time::true_ms;

/// How long the operator takes to enter the next command after one has failed.
const PAUSE: Duration = Duration::from_millis(300);

/// The arguments of `cirrus restore-user`.
#[derive(Clone, Debug)]
pub(super) enum Command {
    /// Returns customers to a time.
    At { customers: Vec<String>, at_ms: u64 },
    /// Undoes the request that has made a payment.
    Before { payment_number: usize },
    /// Undoes all that the bad version has done.
    ChangedBy,
    /// Undoes an earlier command.
    Undo { restore_id: u64 },
}

impl Command {
    fn request(&self) -> RestoreUsersRequest {
        let mut request = RestoreUsersRequest {
            with_partners: true,
            ..Default::default()
        };
        let made_by = match self {
            Command::At { customers, at_ms } => {
                for customer in customers {
                    request.users.push(UserToRestore {
                        user: customer.clone().into(),
                        moment: Some(Moment::at(*at_ms)),
                        ..Default::default()
                    });
                }
                return request;
            }
            Command::Before { payment_number } => MadeBy::Request(request_id_of(*payment_number)),
            Command::ChangedBy => MadeBy::Procedure("promotion@1".to_owned()),
            Command::Undo { restore_id } => MadeBy::RestoreId(*restore_id),
        };
        request.search = Some(ChangeSearch {
            made_by: Some(made_by),
            ..Default::default()
        });
        request
    }

    /// Whether an error rightly refuses the command. The only good reason is a time that lies in
    /// the future, as that of a shard does after its clock has jumped.
    fn is_rightly_refused(&self, error: &ClientError) -> bool {
        let is_future = matches!(self, Command::At { at_ms, .. } if *at_ms > true_ms());
        is_future && error.reason() == Some(Reason::InvalidField)
    }
}

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// Its first attempt has succeeded.
    Done,
    /// Its stream has failed or was closed, and the cluster has finished it.
    Resumed,
    /// It has failed, and was repeated until it succeeded.
    Repeated,
    /// It has failed halfway, and was undone.
    Abandoned,
    /// It was rightly refused.
    Refused,
}

/// What the cluster has said during all attempts of a command.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// One for each attempt that has begun to change users.
    pub(super) restore_ids: Vec<u64>,
    pub(super) has_partners: bool,
    pub(super) finished_users: BTreeSet<String>,
}

impl Report {
    fn add(&mut self, message: &RestoreUsersResponse) {
        if message.restore_id != 0 {
            self.restore_ids.push(message.restore_id);
        }
        if let Some(partners) = &message.partners {
            self.has_partners |= partners.count > 0;
        }
        if let Some(difference) = &message.finished {
            let user = String::from_utf8_lossy(&difference.user);
            self.finished_users.insert(user.into_owned());
        }
    }
}

/// Runs a command, until it has succeeded or is undone. Sometimes presses Ctrl-C in the middle,
/// since few faults hit that short time.
///
/// # Errors
/// If the cluster keeps refusing for [`PATIENCE`].
pub(super) async fn run(client: &Client, command: &Command, report: &mut Report) -> Result<Ending> {
    if rand::random_ratio(1, 4) {
        attempt_until_first_user(client, command, report).await;
    } else {
        match attempt(client, command, report).await {
            Ok(()) => return Ok(Ending::Done),
            Err(error) => tracing::info!("the restore fails: {error}"),
        }
    }

    if let [restore_id] = report.restore_ids[..] {
        match rand::random_range(0..4) {
            0 => {
                // The undo must stop the job by itself.
                let undo = Command::Undo { restore_id };
                if let Err(error) = attempt(client, &undo, report).await {
                    tracing::info!("the undo fails: {error}");
                    repeat(client, &undo, report).await?;
                }
                return Ok(Ending::Abandoned);
            }
            1 => cancel(client, restore_id).await?,
            _ => {
                if has_finished(client, restore_id).await? {
                    return Ok(Ending::Resumed);
                }
            }
        }
    }
    repeat(client, command, report).await
}

/// Waits for a job, and returns whether it is complete.
async fn has_finished(client: &Client, restore_id: u64) -> Result<bool> {
    let jobs = await_jobs(client).await?;
    let job = jobs.iter().find(|job| job.restore_id == restore_id);
    let job = job.context("the cluster has forgotten a restore that it has announced")?;
    tracing::info!("the job has ended: {job:?}");
    Ok(job.state() == RestoreState::Done)
}

/// Cancels a job, unless it is complete.
async fn cancel(client: &Client, restore_id: u64) -> Result<()> {
    eventually_with_backoff("a restore is cancelled", async || {
        match client.admin().cancel_user_restore(restore_id).await {
            Err(error) if error.reason() != Some(Reason::ChangeRefused) => Err(error.into()),
            _ => Ok(()),
        }
    })
    .await
}

/// Waits until no job is running, and returns the latest ones. A stream may have failed before it
/// has named its job.
async fn await_jobs(client: &Client) -> Result<Vec<UserRestoreJob>> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let listed = client.admin().list_user_restores().await;
        let has_ended = |job: &UserRestoreJob| job.state() != RestoreState::Running;
        match listed {
            Ok(jobs) if jobs.iter().all(has_ended) => return Ok(jobs),
            other => ensure!(Instant::now() < deadline, "a job never ends: {other:?}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn attempt(
    client: &Client,
    command: &Command,
    report: &mut Report,
) -> Result<(), ClientError> {
    tracing::info!("the operator sends {command:?}");
    let received = |message| report.add(&message);
    client
        .admin()
        .restore_users(command.request(), received)
        .await
}

/// Begins a command, and hangs up as soon as a user is reported as done.
async fn attempt_until_first_user(client: &Client, command: &Command, report: &mut Report) {
    tracing::info!("the operator sends {command:?}, and is going to hang up");
    let first_user = Notify::new();
    let received = |message: RestoreUsersResponse| {
        report.add(&message);
        if message.finished.is_some() {
            first_user.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = first_user.notified() => {}
        ended = client.admin().restore_users(command.request(), received) => {
            tracing::info!("the restore has ended first: {ended:?}");
        }
    }
}

/// Sends a command after a failure, as often as it takes.
async fn repeat(client: &Client, command: &Command, report: &mut Report) -> Result<Ending> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        tokio::time::sleep(PAUSE).await;
        await_jobs(client).await?;
        let Err(error) = attempt(client, command, report).await else {
            return Ok(Ending::Repeated);
        };
        tracing::info!("the restore fails: {error}");

        if report.restore_ids.is_empty() && command.is_rightly_refused(&error) {
            return Ok(Ending::Refused);
        }
        ensure!(Instant::now() < deadline, "it never succeeds: {error}");
    }
}
