//! Returns users to a past moment, or copies them, while the cluster serves.
//!
//! | file | holds |
//! | --- | --- |
//! | `search` | the users whom a procedure, a request or a restore has changed |
//! | `procedures` | the library versions that a search for a release means |
//! | `dependants` | the versions that run these through `require` |
//! | `attempt` | the order in which a request's users and their partners are dealt with |
//! | `claim`, `runner` | how the cluster finishes a restore that has lost its node or its store |
//! | `partner_search` | which parts of the logs are read to find the partners |
//! | `timelines`, `partners` | what each user's data contains, and who does not fit |
//! | `cordons` | what keeps the users out of new transactions meanwhile |
//! | `each_user` | the steps that give one user its data |
//! | `desired_state`, `desired_timers` | that data, and how it differs from the present |
//! | `erasures` | the users who are erased while their restore runs |
//! | `erased_users` | the timers and messages that lead to an erased user, and must not run |

mod attempt;
mod claim;
mod cordons;
mod dependants;
mod desired_state;
mod desired_timers;
mod each_user;
mod erased_users;
mod erasures;
mod partner_search;
mod partners;
mod procedures;
mod restore_id;
mod runner;
mod search;
mod timelines;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::restoring::USERS_MAX;
use cirrus_proto::v1::change_search::MadeBy;
use cirrus_proto::v1::{
    CancelUserRestoreRequest, CancelUserRestoreResponse, ChangeSearch, ListUserRestoresRequest,
    ListUserRestoresResponse, Moment, RestoreState, RestoreUsersRequest, RestoreUsersResponse,
    UserRestoreJob, UserToRestore,
};
use cirrus_proto::{Failure, Reason, refused};
use cirrus_routing::{REQUEST_TIMEOUT, RequestPath};
use cirrus_sql::DatabaseId;
use futures::FutureExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::attempt::Attempt;
use self::claim::Claim;
use self::cordons::Cordons;
use self::partners::Treatment;
use self::restore_id::new_restore_id;
use crate::past::Past;

/// Whether all of a user's data goes back to what it was.
fn returns_to_own_past(user: &UserToRestore) -> bool {
    !user.is_copy() && user.only_database.is_none()
}

/// Returns the moment that the log's record of a user's restore has. A copy has none. That of a
/// single database tells a search that an earlier restore of it has been undone.
fn recorded_moment(user: &UserToRestore) -> Option<Moment> {
    user.moment.filter(|_| !user.is_copy())
}

/// Returns the moments of those among these users who [return to their past](returns_to_own_past).
fn own_moments(users: &[UserToRestore]) -> BTreeMap<Bytes, Moment> {
    let mut moments = BTreeMap::new();
    for user in users {
        if returns_to_own_past(user)
            && let Some(moment) = user.moment
        {
            moments.insert(user.user.clone(), moment);
        }
    }
    moments
}

/// Returns the id of the restore that a search undoes. A copy of what a restore has replaced undoes
/// nothing, and must not stop it halfway.
fn restore_undone_by(search: &ChangeSearch) -> Option<u64> {
    match search.made_by {
        Some(MadeBy::RestoreId(id)) if search.as_user.is_empty() => Some(id),
        _ => None,
    }
}

fn client_has_left() -> Failure {
    Failure::new(
        Reason::OutcomeUnknown,
        "the client has stopped reading the restore's responses, so the outcome is unknown; check \
         `cirrus jobs`",
    )
}

/// Serves the requests that restore or copy users.
pub struct UserRestore {
    pub(crate) path: RequestPath,
    past: Arc<Past>,
}

impl UserRestore {
    /// Creates the service. A restore begins only when somebody asks for it.
    pub fn new(path: &RequestPath, past: &Arc<Past>) -> Arc<Self> {
        Arc::new(UserRestore {
            path: path.clone(),
            past: past.clone(),
        })
    }

    /// Restores users one after the other, and sends each one's difference when it is done.
    /// Closing the receiver of `responses` ends the restore, unless that has become a job. Dropping
    /// the future leaves no user half done, and lifts the cordons. The catalog's leader then
    /// finishes a job.
    ///
    /// # Errors
    /// Like [`Past::get_past`]; WRITE_SET_TOO_LARGE, RESULT_TOO_LARGE, CHANGE_REFUSED,
    /// CONDITION_FAILED; OUTCOME_UNKNOWN, also if the cluster continues the job.
    pub async fn restore_users(
        &self,
        request: RestoreUsersRequest,
        responses: mpsc::Sender<RestoreUsersResponse>,
    ) -> Result<(), Failure> {
        self.path.cluster.check_knows_cluster()?;
        self.path.cluster.check_not_restoring(None)?;
        self.check_request(&request)?;
        let mut attempt = self.first_attempt(&request, &responses).await?;

        let users = tokio::select! {
            biased;
            () = responses.closed() => return Err(client_has_left()),
            users = self.find_users(request, &mut attempt) => users?,
        };
        attempt.supervise(attempt.run(users).boxed()).await?;

        // A client that has missed messages must not take the others for all.
        if responses.is_closed() {
            return Err(client_has_left());
        }
        Ok(())
    }

    /// Returns the jobs that are running, and the latest that have ended.
    ///
    /// # Errors
    /// Those of a query of the catalog.
    pub async fn list(
        &self,
        request: ListUserRestoresRequest,
        deadline: Instant,
    ) -> Result<ListUserRestoresResponse, Failure> {
        self.path.cluster.check_speaks_for_cluster()?;
        let answer = self
            .path
            .router
            .ask_catalog(request.into(), deadline)
            .await?;
        answer.try_into()
    }

    /// Ends a job. Once this has returned, the job changes no further user.
    ///
    /// # Errors
    /// INVALID_FIELD if there is no such job; CHANGE_REFUSED if it is complete; OUTCOME_UNKNOWN if
    /// it is cancelled, but some shard may not know that yet.
    pub async fn cancel(
        &self,
        request: CancelUserRestoreRequest,
        deadline: Instant,
    ) -> Result<CancelUserRestoreResponse, Failure> {
        match claim::cancel(&self.path.router, request.restore_id, deadline).await? {
            None => Err(UserRestoreJob::unknown(request.restore_id)),
            Some(RestoreState::Done) => Err(refused(
                "the restore is complete already, and can no longer be cancelled; to revert the \
                 restore, use `cirrus restore-user --undo`",
            )),
            Some(_) => Ok(CancelUserRestoreResponse {}),
        }
    }

    /// Returns the users whom a request names, or whom its search finds.
    async fn find_users(
        &self,
        request: RestoreUsersRequest,
        attempt: &mut Attempt<'_>,
    ) -> Result<Vec<UserToRestore>, Failure> {
        let Some(search) = &request.search else {
            return Ok(request.users);
        };
        // The search would miss a user whom the restore changes after it.
        if let Some(undone_id) = restore_undone_by(search)
            && !request.dry_run
        {
            self.stop_restore(undone_id).await?;
        }

        let found = self.search(search).await?;
        let has_single_databases = found.users.iter().any(|user| user.only_database.is_some());
        if request.with_partners && has_single_databases {
            let problem = "cannot be used to undo the restore of single databases; omit this \
                           option";
            return Err(Failure::invalid_field("with_partners", problem));
        }

        let response = RestoreUsersResponse {
            found: Some(found.result),
            ..RestoreUsersResponse::default()
        };
        attempt.send(response).await?;

        if !found.users.is_empty() {
            self.check_users(&found.users)?;
        }
        attempt.damages = found.damages;
        Ok(found.users)
    }

    /// Makes sure that a restore changes no further user, whether or not it is a job.
    async fn stop_restore(&self, restore_id: u64) -> Result<(), Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        claim::cancel(&self.path.router, restore_id, deadline).await?;
        cordons::revoke(&self.path.router, restore_id).await
    }

    async fn first_attempt<'a>(
        &'a self,
        request: &RestoreUsersRequest,
        responses: &'a mpsc::Sender<RestoreUsersResponse>,
    ) -> Result<Attempt<'a>, Failure> {
        let mut attempt = Attempt {
            service: self,
            responses: Some(responses),
            dry_run: request.dry_run,
            may_replace: request.replace,
            treatment: Treatment::of(request.with_partners),
            stops_at_partners: !request.without_partners && !request.dry_run,
            restore_id: 0,
            cordons: None,
            claim: None,
            first_ring: self.past.keys.ring()?,
            damages: BTreeMap::new(),
        };

        if !request.dry_run {
            let backup_number = self.newest_backup_number(request).await?;
            attempt.restore_id = new_restore_id(backup_number.unwrap_or(0), attempt.treatment);
            attempt.cordons = Some(Cordons::new(&self.path.router, attempt.restore_id));

            // A later attempt finds the restore's changes by its id, as an undo does.
            if backup_number.is_some() {
                attempt.claim = Some(Claim::first(&self.path.router, attempt.restore_id));
            }
        }
        Ok(attempt)
    }

    /// Returns the number of the archive's newest backup; `None` if it has none, or if the request
    /// only copies the present, which must work while the archive is down.
    async fn newest_backup_number(
        &self,
        request: &RestoreUsersRequest,
    ) -> Result<Option<u64>, Failure> {
        let reads_past =
            request.search.is_some() || request.users.iter().any(|user| user.moment.is_some());
        let has_archive = self.path.cluster.backups().archive().is_some();
        if !has_archive || !reads_past {
            return Ok(None);
        }
        let numbers = self.past.archive().await?.backup_numbers().await?;
        Ok(numbers.last().copied())
    }

    fn check_request(&self, request: &RestoreUsersRequest) -> Result<(), Failure> {
        let mut has_copies = !request.users.iter().all(returns_to_own_past);
        match &request.search {
            Some(_) if !request.users.is_empty() => {
                let problem = "cannot be combined with users; either list the users, or search for \
                               them";
                return Err(Failure::invalid_field("search", problem));
            }
            Some(search) => has_copies |= !search.as_user.is_empty(),
            None => self.check_users(&request.users)?,
        }

        if request.without_partners && (request.with_partners || request.stop_at_partners) {
            let problem = "cannot be combined with with_partners or stop_at_partners; set only one \
                           of these fields";
            return Err(Failure::invalid_field("without_partners", problem));
        }
        if request.with_partners && has_copies {
            let problem = "cannot be combined with as_user or only_database; omit one of these \
                           options";
            return Err(Failure::invalid_field("with_partners", problem));
        }
        Ok(())
    }

    fn check_users(&self, users: &[UserToRestore]) -> Result<(), Failure> {
        if !(1..=USERS_MAX).contains(&users.len()) {
            return Err(Failure::invalid_field(
                "users",
                format!("must list 1 to {USERS_MAX} users, not {}", users.len()),
            ));
        }

        let mut seen_names = HashSet::new();
        for user in users {
            // The set has only one name unless this is a copy.
            for name in BTreeSet::from([&user.user, user.target()]) {
                self.check_name(name)?;
                let is_new = seen_names.insert(name);
                if !is_new {
                    let problem = format!("must not list the user {} twice", name.escape_ascii());
                    return Err(Failure::invalid_field("users", problem));
                }
            }

            // Only a copy may lack a moment. It then takes the present data.
            if user.moment.is_some() || !user.is_copy() {
                self.past.checked_moment(user.moment)?;
            }

            if let Some(database) = &user.only_database
                && (database.user != user.user || user.is_copy())
            {
                let problem = "must name a database of the user that is restored, and cannot be \
                               combined with as_user";
                return Err(Failure::invalid_field("only_database", problem));
            }
        }
        Ok(())
    }

    /// Checks that a name can be both the user of a database and the hash tag of a key.
    fn check_name(&self, name: &Bytes) -> Result<(), Failure> {
        DatabaseId::new(0, name.clone(), "any").check(self.path.cluster.sql_limits())?;
        if name.contains(&b'}') {
            let problem = format!(
                "the user name {} must not contain }}, because the name is used as a hash tag",
                name.escape_ascii()
            );
            return Err(Failure::invalid_field("users", problem));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copying_what_a_restore_has_replaced_does_not_stop_it() {
        let mut search = ChangeSearch {
            made_by: Some(MadeBy::RestoreId(7)),
            ..ChangeSearch::default()
        };
        assert_eq!(restore_undone_by(&search), Some(7));

        search.as_user = Bytes::from_static(b"ada-before");
        assert_eq!(restore_undone_by(&search), None);
    }
}
