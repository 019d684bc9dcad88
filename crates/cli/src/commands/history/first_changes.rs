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

const SEARCHED_MS: u64 = 24 * 3600 * 1000;
/// A data shard's clock may be behind the catalog's.
const SKEW_MS: u64 = 10_000;

/// Follows whether a user's data contains one of the changes that are to be undone. A restore may
/// take them out, or bring them back.
#[derive(Default)]
struct Damage {
    /// The changes that have altered the answer, in their order, each with its time and the answer
    /// from then on.
    turns: Vec<(ChangeAddress, u64, Option<Moment>)>,
}

impl Damage {
    /// Returns the moment before the first such change that the data contains now.
    fn begins_after(&self) -> Option<Moment> {
        self.turns.last().and_then(|(.., moment)| *moment)
    }

    fn add(&mut self, change: &Change) {
        let address = change.address.unwrap_or_default();
        let from_now_on = match change.cause() {
            Cause::Restore => change.restored_to.and_then(|restored_to| {
                self.turns
                    .iter()
                    .rfind(|(address, at_ms, _)| restored_to.includes_change(*address, *at_ms))?
                    .2
            }),
            _ => self
                .begins_after()
                .or(Some(Moment::just_before(address, change.at_ms))),
        };
        if from_now_on != self.begins_after() {
            self.turns.push((address, change.at_ms, from_now_on));
        }
    }
}

/// Unless users are named, leaves out those whom a restore has rid of these changes, so that a
/// repetition undoes no new writes.
pub(super) async fn find_moments(
    client: &Client,
    named: &BTreeSet<Bytes>,
    args: &RestoreUserArgs,
) -> Result<Vec<(Bytes, Moment)>, CommandError> {
    let procedure = args.changed_by.clone().unwrap_or_default();
    let wanted = args.before.as_ref().map(RequestId::to_text);
    let by = wanted
        .as_ref()
        .map_or_else(|| procedure.clone(), |id| format!("request {id}"));
    let uploaded_ms = if args.since.is_none() {
        upload_time(client, &procedure).await?
    } else {
        None
    };
    let since_ms = args
        .since
        .or(uploaded_ms.map(|ms| ms.saturating_sub(SKEW_MS)))
        .unwrap_or(now_ms().saturating_sub(SEARCHED_MS));
    let user = named
        .first()
        .filter(|_| named.len() == 1)
        .cloned()
        .unwrap_or_default();
    let request = FollowRequest {
        user,
        procedure,
        with_restores: true,
        ..Default::default()
    };
    // A user's changes arrive in their order.
    let mut damages: BTreeMap<Bytes, Damage> = BTreeMap::new();
    let begins_at_ms = read_since(client, request, since_ms, |change| {
        let is_it =
            wanted.is_none() || wanted == change.request_id.as_ref().map(RequestId::to_text);
        for user in users_of(&change).filter(|user| named.is_empty() || named.contains(user)) {
            if change.cause() == Cause::Restore {
                damages
                    .get_mut(&user)
                    .filter(|_| named.is_empty())
                    .into_iter()
                    .for_each(|damage| damage.add(&change));
            } else if is_it {
                damages.entry(user).or_default().add(&change);
            }
        }
    })
    .await?;
    let first: BTreeMap<Bytes, Moment> = damages
        .iter()
        .filter_map(|(user, damage)| Some((user.clone(), damage.begins_after()?)))
        .collect();
    let restored: Vec<Bytes> = damages
        .into_keys()
        .filter(|user| !first.contains_key(user))
        .collect();
    match uploaded_ms {
        Some(uploaded_ms) if begins_at_ms > uploaded_ms => {
            let uploaded = time(uploaded_ms);
            let begins = time(begins_at_ms);
            return Err(CommandError::local(format!(
                "{by} was uploaded at {uploaded}, but the history begins at {begins}. To undo \
                 only the later changes, use --since"
            )));
        }
        Some(_) => {}
        None => explain_beginning(begins_at_ms),
    }
    let missing = named.iter().find(|user| !first.contains_key(*user));
    if missing.is_some() || (first.is_empty() && restored.is_empty()) {
        let whom = missing.map_or_else(|| "any user".to_owned(), |user| cell(user));
        let text = format!(
            "{by} has not changed {whom} since {}; --since searches further back",
            time(since_ms)
        );
        return Err(CommandError::local(text).into_answer());
    }
    if !restored.is_empty() {
        let count = counted(restored.len(), "user");
        let names = shell_words(&restored);
        output::explain(format!(
            "Left out, since they were restored already: {count}. To restore them again, name \
             them: {names}"
        ));
    }
    let is_name = |(user, _): &(Bytes, Moment)| {
        !user.contains(&b'}') && user.len() <= SqlLimits::DEFAULT.user_bytes
    };
    let (users, others): (Vec<_>, Vec<_>) = first.into_iter().partition(is_name);
    for (key, moment) in others {
        output::explain(format!(
            "Left out, since it is no user's name: {}. See `cirrus get --at {}`.",
            cell(&key),
            moment.at_ms
        ));
    }
    Ok(users)
}

/// Returns when the version in "library@version" or "library@version.function" was uploaded; `None`
/// if there is no such version.
async fn upload_time(client: &Client, procedure: &str) -> Result<Option<u64>, ClientError> {
    let library = procedure
        .split_once('.')
        .map_or(procedure, |(library, _)| library);
    let Some((name, Ok(version))) = library
        .split_once('@')
        .map(|(name, version)| (name, version.parse()))
    else {
        return Ok(None);
    };
    match client.admin().get_library(name, version).await {
        Ok(found) => Ok(found.library.map(|library| library.uploaded_at_ms)),
        Err(error) if error.reason() == Some(Reason::LibraryNotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

fn users_of(change: &Change) -> impl Iterator<Item = Bytes> {
    let keys = change
        .keys
        .iter()
        .flat_map(|key| &key.pair)
        .map(|pair| Bytes::copy_from_slice(routing_key(&pair.key)));
    keys.chain(
        change
            .databases
            .iter()
            .flat_map(|one| &one.database)
            .map(|database| database.user.clone()),
    )
}
