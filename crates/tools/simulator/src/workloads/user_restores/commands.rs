//! Sends the requests that `cirrus restore-user --with-partners` sends, and goes on after a failure
//! as that command advises.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::change_search::MadeBy;
use cirrus_proto::v1::{
    ChangeSearch, Moment, RestoreUsersRequest, RestoreUsersResponse, UserToRestore,
};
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
    if rand::random_ratio(1, 6) {
        attempt_until_first_user(client, command, report).await;
    } else {
        match attempt(client, command, report).await {
            Ok(()) => return Ok(Ending::Done),
            Err(error) => tracing::info!("the restore fails: {error}"),
        }
    }

    if let [restore_id] = report.restore_ids[..]
        && rand::random_ratio(1, 3)
    {
        repeat(client, &Command::Undo { restore_id }, report).await?;
        return Ok(Ending::Abandoned);
    }
    repeat(client, command, report).await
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
