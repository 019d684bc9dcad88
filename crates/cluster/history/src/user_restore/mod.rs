//! Returns users to a past moment, or copies them, while the cluster serves.
//!
//! Nothing lists a user's keys, so this node finds them by scanning the shard, and keeps its list
//! current from the log. For each user, it
//! 1. stages the pages of the databases and collections that differ,
//! 2. asks the leader to notice changes to the user (the guard), and reads the log up to there,
//! 3. publishes the keys and switches the databases, in one log entry. If the leader has noticed a
//!    change, it begins again at step 2.
//!
//! Before that, `partners` finds the users who have shared transactions with the changes that are
//! undone.

mod desired_state;
mod partners;
mod shared_commands;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_encryption::Keys;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{Command, LogCursor, RestoreUser};
use cirrus_proto::v1::{
    Moment, Partner, Partners, RestoreUsersRequest, RestoreUsersResponse, UserDifference,
    UserToRestore,
};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::Quarantine;
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT, Router};
use cirrus_sql::DatabaseId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::desired_state::{DesiredState, has_data};
use self::partners::find_partners;
use self::shared_commands::{earliest_ms, shared_commands};
use crate::past::Past;
use crate::past::excerpt::Excerpt;
use crate::token::new_token;

const USERS_MAX: usize = 10_000;
const PARTNERS_SHOWN: usize = 1000;
/// How long to keep trying for one user, from the first failed attempt on.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();
/// Stands for the current data: a moment that includes every change.
const PRESENT: Moment = Moment {
    at_ms: u64::MAX,
    before: None,
};

/// The present data of the users who are changed.
struct Present {
    excerpt: Excerpt,
    cursors: Vec<LogCursor>,
}

/// What has been staged under one token.
#[derive(Default)]
struct Staged {
    databases: BTreeSet<DatabaseId>,
    page_sets: BTreeSet<u64>,
}

/// Users for whom this is equal need the same scans.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    source_shard_id: u32,
    target_shard_id: u32,
    reads_past: bool,
}

/// Returns the name of the user who gets the data.
fn target(user: &UserToRestore) -> &Bytes {
    if user.as_user.is_empty() {
        &user.user
    } else {
        &user.as_user
    }
}

/// Whether a user's data goes to another user.
fn is_copy(user: &UserToRestore) -> bool {
    *target(user) != user.user
}

/// Returns the moments of the users who return to their own past.
fn own_moments(users: &[UserToRestore]) -> BTreeMap<Bytes, Moment> {
    let mut moments = BTreeMap::new();
    for user in users {
        if !is_copy(user)
            && let Some(moment) = user.moment
        {
            moments.insert(user.user.clone(), moment);
        }
    }
    moments
}

async fn send(
    responses: &mpsc::Sender<RestoreUsersResponse>,
    response: RestoreUsersResponse,
) -> Result<(), Failure> {
    responses.send(response).await.map_err(|_| {
        Failure::new(
            Reason::OutcomeUnknown,
            "the client does not read the answers",
        )
    })
}

/// Adds the user's name to the failure with which a restore gives up.
fn with_user(failure: Failure, user: &[u8]) -> Failure {
    let hint = if failure.reason == Reason::ConditionFailed {
        ", again and again: stop its writers for a moment"
    } else {
        ""
    };
    let message = format!("user {}: {}{hint}", user.escape_ascii(), failure.message);
    Failure { message, ..failure }
}

/// Serves the requests that restore or copy users.
pub struct UserRestore {
    keys: Keys,
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    past: Arc<Past>,
    quarantine: Arc<Quarantine>,
}

impl UserRestore {
    /// Creates the service. A restore begins only when somebody asks for it.
    pub fn new(
        keys: Keys,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        past: &Arc<Past>,
        quarantine: Arc<Quarantine>,
    ) -> Arc<Self> {
        Arc::new(UserRestore {
            keys,
            cluster: cluster.clone(),
            router: router.clone(),
            past: past.clone(),
            quarantine,
        })
    }

    /// Restores users one after the other, and sends each one's difference when it is done.
    /// Dropping the future leaves no user half done.
    ///
    /// # Errors
    /// Like [`Past::get_past`]; WRITE_SET_TOO_LARGE, RESULT_TOO_LARGE, CHANGE_REFUSED,
    /// CONDITION_FAILED, OUTCOME_UNKNOWN.
    pub async fn restore_users(
        &self,
        mut request: RestoreUsersRequest,
        finished: mpsc::Sender<RestoreUsersResponse>,
    ) -> Result<(), Failure> {
        self.cluster.check_has_history()?;
        let mut groups = self.checked_groups(&request.users)?;
        let key_ring = self.keys.ring()?;

        if let Some(partners) = self.add_partners(&mut request).await? {
            if request.with_partners {
                groups = self.checked_groups(&request.users)?;
            }
            let response = RestoreUsersResponse {
                partners: Some(partners),
                finished: None,
            };
            send(&finished, response).await?;
        }

        while let Some(mut users) = groups.pop() {
            // Only a dry run compares rows, for which it needs the present pages.
            let with_present_pages = request.dry_run;
            let (sources, mut present) = match self.read_users(&users, with_present_pages).await {
                // The group's data does not fit into memory, so its halves are tried in turn.
                Err(failure) if failure.reason == Reason::ResultTooLarge && users.len() > 1 => {
                    let second_half = users.split_off(users.len() / 2);
                    groups.extend([second_half, users]);
                    continue;
                }
                other => other?,
            };

            for user in &users {
                let desired = self.desired_state(&request, user, &sources)?;
                let present_data = present.excerpt.data(&desired.user)?;
                desired.check_may_replace(present_data, self.cluster.now_ms())?;

                let difference = if request.dry_run {
                    self.describe_restore(desired, &present).await?
                } else {
                    let erasures = match &key_ring {
                        Some(ring) => ring.generation(ring.leaf(&desired.user)),
                        None => 0,
                    };
                    self.restore_user(&desired, erasures, &mut present).await?
                };
                let response = RestoreUsersResponse {
                    finished: Some(difference),
                    partners: None,
                };
                send(&finished, response).await?;
            }
        }
        Ok(())
    }

    /// Returns the data that the target of one of the request's users should have. Refuses to copy
    /// a user without data.
    fn desired_state(
        &self,
        request: &RestoreUsersRequest,
        user: &UserToRestore,
        sources: &Excerpt,
    ) -> Result<DesiredState, Failure> {
        let data = sources.data(&user.user)?;
        if is_copy(user) && !has_data(data, self.cluster.now_ms()) {
            let text = format!(
                "user {} has no keys and no databases at that moment",
                user.user.escape_ascii()
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }

        let own_moment = if is_copy(user) { None } else { user.moment };
        let may_replace = !is_copy(user) || request.replace;
        DesiredState::new(target(user).clone(), data.clone(), own_moment, may_replace)
    }

    /// Finds the partners of the users who return to their own past; `None` if there are no such
    /// users. If the request asks for that, adds them to its users.
    async fn add_partners(
        &self,
        request: &mut RestoreUsersRequest,
    ) -> Result<Option<Partners>, Failure> {
        let moments = own_moments(&request.users);
        let is_transitive = request.with_partners;
        let has_copies = moments.len() < request.users.len();
        if is_transitive && has_copies {
            return Err(Failure::invalid_field(
                "with_partners",
                "cannot be combined with as_user",
            ));
        }
        if moments.is_empty() {
            return Ok(None);
        }

        let shared = shared_commands(&self.past, &self.keys, &moments, is_transitive).await;
        let mut partners = match shared {
            Ok(transactions) => find_partners(&moments, &transactions, is_transitive),
            Err(failure) if is_transitive => return Err(failure),
            // One user can be restored while other shards are down, or the log has a gap after the
            // moment.
            Err(failure) => {
                return Ok(Some(Partners {
                    problem: failure.message,
                    ..Partners::default()
                }));
            }
        };
        if is_transitive {
            request.users = self.users_with_partners(moments, &partners).await?;
        }

        let count = partners.len() as u64;
        partners.truncate(PARTNERS_SHOWN);
        Ok(Some(Partners {
            count,
            users: partners,
            problem: String::new(),
        }))
    }

    /// Returns the users with these moments, together with their partners. Checks that they are not
    /// too many, and that the archive reaches back far enough.
    async fn users_with_partners(
        &self,
        mut moments: BTreeMap<Bytes, Moment>,
        partners: &[Partner],
    ) -> Result<Vec<UserToRestore>, Failure> {
        for partner in partners {
            if let Some(moment) = partner.moment {
                moments.insert(partner.user.clone(), moment);
            }
        }
        if moments.len() > USERS_MAX {
            let problem = format!(
                "would restore {} users, the limit is {USERS_MAX}",
                moments.len()
            );
            return Err(Failure::invalid_field("with_partners", problem));
        }

        // A partner's moment may be earlier than all that were asked for. That must not fail after
        // the first users are done.
        let archive = self.past.archive().await?;
        archive.manifest_until(earliest_ms(&moments)).await?;

        let to_restore = |(user, moment)| UserToRestore {
            user,
            moment: Some(moment),
            as_user: Bytes::new(),
        };
        Ok(moments.into_iter().map(to_restore).collect())
    }

    /// Returns the wanted and the present data of a group.
    async fn read_users(
        &self,
        users: &[UserToRestore],
        with_present_pages: bool,
    ) -> Result<(Excerpt, Present), Failure> {
        let source_moments: Vec<_> = users
            .iter()
            .map(|user| (user.user.clone(), user.moment.unwrap_or(PRESENT)))
            .collect();
        // The sources are always read with their pages, since these may have to be copied.
        let mut sources = Excerpt::of_users(source_moments, true);
        // Either all users of a group have a moment, or none.
        if users[0].moment.is_some() {
            self.past.read_past(&mut sources).await?;
        } else {
            self.past.read_present(&mut sources).await?;
        }

        let targets: Vec<_> = users
            .iter()
            .map(|user| (target(user).clone(), PRESENT))
            .collect();
        let mut excerpt = Excerpt::of_users(targets, with_present_pages);
        let cursors = self.past.read_present(&mut excerpt).await?;
        Ok((sources, Present { excerpt, cursors }))
    }

    /// Checks the users, and groups those that need the same scans. The last group is to be
    /// restored first.
    fn checked_groups(&self, users: &[UserToRestore]) -> Result<Vec<Vec<UserToRestore>>, Failure> {
        if !(1..=USERS_MAX).contains(&users.len()) {
            return Err(Failure::invalid_field(
                "users",
                format!("must be 1 to {USERS_MAX}, not {}", users.len()),
            ));
        }

        let mut groups: BTreeMap<GroupKey, Vec<UserToRestore>> = BTreeMap::new();
        let mut seen_names = HashSet::new();
        for user in users {
            // The set has only one name unless this is a copy.
            for name in BTreeSet::from([&user.user, target(user)]) {
                self.check_name(name)?;
                let is_new = seen_names.insert(name);
                if !is_new {
                    let problem = format!("name {} twice", name.escape_ascii());
                    return Err(Failure::invalid_field("users", problem));
                }
            }

            // Only a copy may lack a moment. It then takes the present data.
            if user.moment.is_some() || !is_copy(user) {
                self.past.checked_moment(user.moment)?;
            }

            let key = GroupKey {
                source_shard_id: self.router.shard_of_user(&user.user)?,
                target_shard_id: self.router.shard_of_user(target(user))?,
                reads_past: user.moment.is_some(),
            };
            groups.entry(key).or_default().push(user.clone());
        }
        Ok(groups.into_values().rev().collect())
    }

    /// Checks that a name can be both the user of a database and the hash tag of a key.
    fn check_name(&self, name: &Bytes) -> Result<(), Failure> {
        DatabaseId::new(0, name.clone(), "any").check(self.cluster.sql_limits())?;
        if name.contains(&b'}') {
            let problem = format!(
                "{} has a }}, which no hash tag can have",
                name.escape_ascii()
            );
            return Err(Failure::invalid_field("users", problem));
        }
        Ok(())
    }

    /// Returns what a restore would change, down to the rows of the databases.
    async fn describe_restore(
        &self,
        desired: DesiredState,
        present: &Present,
    ) -> Result<UserDifference, Failure> {
        let present_data = present.excerpt.data(&desired.user)?.clone();
        let now_ms = self.cluster.now_ms();
        let limits = *self.cluster.sql_limits();
        let quarantine = self.quarantine.clone();
        let comparing = threads::spawn_blocking(move || {
            let mut difference = desired.compare(&present_data, now_ms)?.difference;
            desired.compare_rows(&present_data, &mut difference, limits, &quarantine);
            Ok(difference)
        });
        comparing.await.map_err(Failure::internal)?
    }

    /// Gives one user the desired data, in several attempts if necessary. Returns how the data
    /// differed before. `erasures` says how often the user had been erased when the data was read.
    async fn restore_user(
        &self,
        desired: &DesiredState,
        erasures: u32,
        present: &mut Present,
    ) -> Result<UserDifference, Failure> {
        let present_data = present.excerpt.data(&desired.user)?;
        let difference = desired
            .compare(present_data, self.cluster.now_ms())?
            .difference;

        let mut tokens = vec![new_token()];
        let mut staged = Staged::default();
        let mut retries = None;
        let mut may_have_happened = false;
        loop {
            let outcome = self
                .attempt_restore(desired, erasures, present, &tokens, &mut staged)
                .await;
            let Err(failure) = outcome else {
                return Ok(difference);
            };
            may_have_happened |= failure.reason == Reason::OutcomeUnknown;

            let retries =
                retries.get_or_insert_with(|| RETRY.start_until(Instant::now() + RETRIES_TIMEOUT));
            let has_time = retries.can_retry();
            if has_time && failure.reason == Reason::ConditionFailed {
                // A client has changed the user meanwhile. The staged pages still serve.
                continue;
            }
            if !has_time || failure.is_permanent() {
                let mut reported = with_user(failure, &desired.user);
                if may_have_happened {
                    reported.reason = Reason::OutcomeUnknown;
                }
                return Err(reported);
            }

            // A late copy of a command must not touch the pages of the next attempt, so these get
            // another token.
            tokens.insert(0, new_token());
            staged = Staged::default();
            retries.pause().await;
        }
    }

    /// Stages what is not staged yet, sets the guard, reads the log up to it, and publishes.
    /// `tokens` has this attempt's token, and then those of the earlier ones.
    async fn attempt_restore(
        &self,
        desired: &DesiredState,
        erasures: u32,
        present: &mut Present,
        tokens: &[u64],
        staged: &mut Staged,
    ) -> Result<(), Failure> {
        let user = &desired.user;
        let token = tokens[0];
        let moment = desired.own_moment;
        let send_step = |step| async move {
            let command = Command::own(Kind::RestoreUser(RestoreUser {
                user: user.clone(),
                token,
                step: Some(step),
                erasures,
                moment,
            }));
            let shard_id = self.router.shard_of_user(user)?;
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            self.router
                .command(shard_id, command, deadline, true)
                .await
                .map(drop)
        };

        let data_before_guard = present.excerpt.data(user)?;
        for id in desired.missing_databases(data_before_guard)? {
            let is_new = staged.databases.insert(id.clone());
            if is_new {
                for part in desired.parts(&id)? {
                    send_step(Step::Stage(part)).await?;
                }
            }
        }
        for part in desired.collection_parts(data_before_guard, token, &mut staged.page_sets)? {
            send_step(Step::StageCollections(part)).await?;
        }

        // The guard makes the leader refuse the publishing step if the user changes from now on. If
        // that step overwrites all known keys anyway, the guard only needs to watch for new ones.
        let creations_only = desired.sends_all_keys() && desired.may_replace;
        send_step(Step::GuardCreationsOnly(creations_only)).await?;

        // If this fails halfway, the next attempt applies some entries again, which leads to the
        // same data.
        present.cursors = self
            .past
            .replay(&mut present.excerpt, present.cursors.clone())
            .await?;

        // If only the reply was lost, publishing again would undo what clients have written since.
        let published = &present.excerpt.published;
        if tokens.iter().any(|token| published.contains(token)) {
            return Ok(());
        }

        let data_at_guard = present.excerpt.data(user)?;
        desired.check_may_replace(data_at_guard, self.cluster.now_ms())?;
        let comparison = desired.compare(data_at_guard, self.cluster.now_ms())?;
        send_step(Step::Publish(comparison.restored)).await
    }
}
