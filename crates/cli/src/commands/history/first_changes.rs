//! Finds the users whom a request or a procedure has changed, and for each the moment before the
//! first such change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_client::v1::{Cause, Change, ChangeAddress, FollowRequest, Moment, RequestId};
use cirrus_client::{Client, ClientError, Reason};
use cirrus_proto::counted;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::routing_key;

use super::{explain_beginning, read_since, shell_words};
use crate::arguments::RestoreUserArgs;
use crate::failure::CommandError;
use crate::moments::now_ms;
use crate::output::{self, cell, time};

/// How far back the search reaches by default.
const SEARCHED_MS: u64 = 24 * 3600 * 1000;
/// A search that begins at a library's upload starts this much earlier, since a data shard's clock
/// may be behind the catalog's.
const SKEW_MS: u64 = 10_000;

/// Tracks whether a user's data is damaged, which means that it contains one of the changes that
/// are to be undone. A restore may remove these changes, or bring them back.
#[derive(Default)]
struct Damage {
    /// The changes that have altered what [`Damage::begins_after`] returns, in their order.
    turns: Vec<Turn>,
}

/// A change after which a user's damage begins at another moment, or is gone.
struct Turn {
    address: ChangeAddress,
    at_ms: u64,
    /// What [`Damage::begins_after`] returns from then on.
    begins_after: Option<Moment>,
}

impl Damage {
    /// Returns the moment before the first change to be undone that the data contains now; `None`
    /// if it contains no such change.
    fn begins_after(&self) -> Option<Moment> {
        self.turns.last()?.begins_after
    }

    /// Returns what [`Damage::begins_after`] returned at a past moment.
    fn as_of(&self, moment: Moment) -> Option<Moment> {
        let last_turn = self
            .turns
            .iter()
            .rfind(|turn| moment.includes_change(turn.address, turn.at_ms))?;
        last_turn.begins_after
    }

    /// Adds the user's next change, which is a restore, or one that is to be undone.
    fn add(&mut self, change: &Change) {
        let address = change.address.unwrap_or_default();
        let before = self.begins_after();
        let after = if change.cause() == Cause::Restore {
            // The data is as damaged as it was at the restored moment.
            change.restored_to.and_then(|moment| self.as_of(moment))
        } else if before.is_some() {
            // Only the first change counts, since undoing it also undoes the later ones.
            before
        } else {
            Some(Moment::just_before(address, change.at_ms))
        };

        if after != before {
            self.turns.push(Turn {
                address,
                at_ms: change.at_ms,
                begins_after: after,
            });
        }
    }
}

/// A search of the history for the changes that are to be undone.
struct Search<'a> {
    /// The users whose changes count. If there are none, those of all users do.
    named_users: &'a BTreeSet<Bytes>,
    /// The procedures of `--changed-by`; empty with `--before`.
    procedure: String,
    /// The request of `--before`, as text.
    request_id: Option<String>,
    since_ms: u64,
    /// When the library's version was uploaded, if the search begins there.
    uploaded_ms: Option<u64>,
}

impl<'a> Search<'a> {
    /// Plans a search. It begins at `--since`, or else at the upload of the library's version, or
    /// else a day ago.
    async fn plan(
        client: &Client,
        named_users: &'a BTreeSet<Bytes>,
        arguments: &RestoreUserArgs,
    ) -> Result<Self, ClientError> {
        let procedure = arguments.changed_by.clone().unwrap_or_default();
        let uploaded_ms = match arguments.since {
            Some(_) => None,
            None => upload_time(client, &procedure).await?,
        };
        let since_ms = match (arguments.since, uploaded_ms) {
            (Some(since_ms), _) => since_ms,
            (None, Some(uploaded_ms)) => uploaded_ms.saturating_sub(SKEW_MS),
            (None, None) => now_ms().saturating_sub(SEARCHED_MS),
        };

        Ok(Search {
            named_users,
            procedure,
            request_id: arguments.before.as_ref().map(RequestId::to_text),
            since_ms,
            uploaded_ms,
        })
    }

    /// Reads the history, and returns the damage of each user whom the changes have affected.
    async fn run(&self, client: &Client) -> Result<BTreeMap<Bytes, Damage>, CommandError> {
        // The cluster can filter for only one user. Otherwise, it sends the changes of all.
        let user = match self.named_users.first() {
            Some(user) if self.named_users.len() == 1 => user.clone(),
            _ => Bytes::new(),
        };
        let request = FollowRequest {
            user,
            procedure: self.procedure.clone(),
            with_restores: true,
            ..Default::default()
        };

        // A user's changes arrive in their order.
        let mut damages = BTreeMap::new();
        let record = |change: Change| self.record(&change, &mut damages);
        let begins_at_ms = read_since(client, request, self.since_ms, record).await?;

        self.check_beginning(begins_at_ms)?;
        Ok(damages)
    }

    /// Adds a change to the damage of each user whom it affects.
    fn record(&self, change: &Change, damages: &mut BTreeMap<Bytes, Damage>) {
        let is_for_all_users = self.named_users.is_empty();
        let must_be_undone = self.matches_request(change);

        for user in users_of(change) {
            if !is_for_all_users && !self.named_users.contains(&user) {
                continue;
            }
            if change.cause() == Cause::Restore {
                // Named users are restored even if they were before, so their restores are ignored.
                if is_for_all_users && let Some(damage) = damages.get_mut(&user) {
                    damage.add(change);
                }
            } else if must_be_undone {
                damages.entry(user).or_default().add(change);
            }
        }
    }

    /// Returns whether the request of `--before` has made a change. Without that flag, all changes
    /// match, since the cluster has filtered them by their procedures.
    fn matches_request(&self, change: &Change) -> bool {
        self.request_id.is_none()
            || self.request_id == change.request_id.as_ref().map(RequestId::to_text)
    }

    /// Fails if the history begins after the version's upload, since its first changes may then be
    /// missing. Other searches only say where the history begins.
    fn check_beginning(&self, begins_at_ms: u64) -> Result<(), CommandError> {
        let Some(uploaded_ms) = self.uploaded_ms else {
            explain_beginning(begins_at_ms);
            return Ok(());
        };
        if begins_at_ms <= uploaded_ms {
            return Ok(());
        }

        let author = self.author();
        let uploaded = time(uploaded_ms);
        let begins = time(begins_at_ms);
        Err(CommandError::local(format!(
            "{author} was uploaded at {uploaded}, but the history begins at {begins}. To undo \
             only the later changes, use --since"
        )))
    }

    /// Returns the error for a search that has found no change to the data of `whom`.
    fn nothing_found(&self, whom: &str) -> CommandError {
        let author = self.author();
        let since = time(self.since_ms);
        let text =
            format!("{author} has not changed {whom} since {since}; --since searches further back");
        CommandError::local(text).into_answer()
    }

    /// Names the request or the procedures, for messages.
    fn author(&self) -> String {
        match &self.request_id {
            Some(request_id) => format!("request {request_id}"),
            None => self.procedure.clone(),
        }
    }
}

/// Returns each user whom the request or the procedures have changed, with the moment before the
/// first such change.
///
/// If no users are named, leaves out those for whom a restore has undone these changes already, so
/// that repeating the command does not undo the writes since then.
pub(super) async fn find_moments(
    client: &Client,
    named_users: &BTreeSet<Bytes>,
    arguments: &RestoreUserArgs,
) -> Result<Vec<(Bytes, Moment)>, CommandError> {
    let search = Search::plan(client, named_users, arguments).await?;
    let damages = search.run(client).await?;

    let mut moments = BTreeMap::new();
    let mut restored_users = Vec::new();
    for (user, damage) in damages {
        if let Some(moment) = damage.begins_after() {
            moments.insert(user, moment);
        } else {
            restored_users.push(user);
        }
    }

    if let Some(user) = named_users.iter().find(|user| !moments.contains_key(*user)) {
        return Err(search.nothing_found(&cell(user)));
    }
    if moments.is_empty() && restored_users.is_empty() {
        return Err(search.nothing_found("any user"));
    }

    if !restored_users.is_empty() {
        let count = counted(restored_users.len(), "user");
        let names = shell_words(&restored_users);
        output::explain(format!(
            "Left out, since they were restored already: {count}. To restore them again, name \
             them: {names}"
        ));
    }
    Ok(leave_out_invalid_names(moments))
}

/// Leaves out the routing keys that cannot be a user's name, and says so. A key without a hash tag
/// is its own routing key, so it may be too long, or contain a closing brace.
fn leave_out_invalid_names(moments: BTreeMap<Bytes, Moment>) -> Vec<(Bytes, Moment)> {
    let mut users = Vec::new();
    for (name, moment) in moments {
        let is_valid = !name.contains(&b'}') && name.len() <= SqlLimits::DEFAULT.user_bytes;
        if is_valid {
            users.push((name, moment));
        } else {
            output::explain(format!(
                "Left out, since it is no user's name: {}. See `cirrus get --at {}`.",
                cell(&name),
                moment.at_ms
            ));
        }
    }
    users
}

/// Returns when the version in "library@version" or "library@version.function" was uploaded; `None`
/// if there is no such version.
async fn upload_time(client: &Client, procedure: &str) -> Result<Option<u64>, ClientError> {
    let library = match procedure.split_once('.') {
        Some((library, _function)) => library,
        None => procedure,
    };
    let Some((name, digits)) = library.split_once('@') else {
        return Ok(None);
    };
    let Ok(version) = digits.parse::<u64>() else {
        return Ok(None);
    };

    match client.admin().get_library(name, version).await {
        Ok(found) => Ok(found.library.map(|library| library.uploaded_at_ms)),
        Err(error) if error.reason() == Some(Reason::LibraryNotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the user of each key and database that a change has written. A key's user is its routing
/// key.
fn users_of(change: &Change) -> Vec<Bytes> {
    let mut users = Vec::new();
    for changed in &change.keys {
        if let Some(pair) = &changed.pair {
            users.push(Bytes::copy_from_slice(routing_key(&pair.key)));
        }
    }
    for changed in &change.databases {
        if let Some(database) = &changed.database {
            users.push(database.user.clone());
        }
    }
    users
}
