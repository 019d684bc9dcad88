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
    Moment, Partners, RestoreUsersRequest, RestoreUsersResponse, UserDifference, UserToRestore,
};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::Quarantine;
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT, Router};
use cirrus_sql::DatabaseId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::desired_state::{DesiredState, has_data};
use self::partners::find_partners;
use self::shared_commands::shared_commands;
use crate::past::Past;
use crate::past::excerpt::Excerpt;
use crate::token::new_token;

const USERS_MAX: usize = 10_000;
const PARTNERS_SHOWN: usize = 1000;
/// How long to keep trying for one user, from the first failed attempt on.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();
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

fn target(user: &UserToRestore) -> &Bytes {
    if user.as_user.is_empty() {
        &user.user
    } else {
        &user.as_user
    }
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
        let send = async |response| {
            let unread = |_| {
                Failure::new(
                    Reason::OutcomeUnknown,
                    "the client does not read the answers",
                )
            };
            finished.send(response).await.map_err(unread)
        };
        if let Some(partners) = self.add_partners(&mut request).await? {
            if request.with_partners {
                groups = self.checked_groups(&request.users)?;
            }
            send(RestoreUsersResponse {
                partners: Some(partners),
                finished: None,
            })
            .await?;
        }
        while let Some(mut users) = groups.pop() {
            let (sources, mut present) = match self.read_users(&users, request.dry_run).await {
                Err(failure) if failure.reason == Reason::ResultTooLarge && users.len() > 1 => {
                    let half = users.split_off(users.len() / 2);
                    groups.extend([half, users]);
                    continue;
                }
                other => other?,
            };
            for user in &users {
                let name = target(user);
                let data = sources.data(&user.user)?;
                if *name != user.user && !has_data(data, self.cluster.now_ms()) {
                    let text = format!(
                        "user {} has no keys and no databases at that moment",
                        user.user.escape_ascii()
                    );
                    return Err(Failure::new(Reason::ChangeRefused, text));
                }
                let own_moment = user.moment.filter(|_| *name == user.user);
                let desired = DesiredState::new(
                    name.clone(),
                    data.clone(),
                    own_moment,
                    *name == user.user || request.replace,
                )?;
                desired.check_may_replace(present.excerpt.data(name)?, self.cluster.now_ms())?;
                let erasures = key_ring
                    .as_ref()
                    .map_or(0, |ring| ring.generation(ring.leaf(name)));
                let difference = match request.dry_run {
                    true => self.describe_restore(desired, &present).await?,
                    false => self.restore_user(&desired, erasures, &mut present).await?,
                };
                send(RestoreUsersResponse {
                    finished: Some(difference),
                    partners: None,
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Finds the partners of the users who return to their own past; `None` if there are no such
    /// users. If the request asks for that, adds them to its users.
    async fn add_partners(
        &self,
        request: &mut RestoreUsersRequest,
    ) -> Result<Option<Partners>, Failure> {
        let own = request
            .users
            .iter()
            .filter(|user| *target(user) == user.user);
        let mut moments: BTreeMap<Bytes, Moment> = own
            .filter_map(|user| Some((user.user.clone(), user.moment?)))
            .collect();
        let is_transitive = request.with_partners;
        if is_transitive && moments.len() < request.users.len() {
            return Err(Failure::invalid_field(
                "with_partners",
                "cannot be combined with as_user",
            ));
        }
        if moments.is_empty() {
            return Ok(None);
        }
        let mut users = match shared_commands(&self.past, &self.keys, &moments, is_transitive).await
        {
            Ok(shared) => find_partners(&moments, &shared, is_transitive),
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
            moments.extend(
                users
                    .iter()
                    .filter_map(|partner| Some((partner.user.clone(), partner.moment?))),
            );
            if moments.len() > USERS_MAX {
                let problem = format!(
                    "would restore {} users, the limit is {USERS_MAX}",
                    moments.len()
                );
                return Err(Failure::invalid_field("with_partners", problem));
            }
            // A partner's moment may be earlier than all that were asked for. That must not fail
            // after the first users are done.
            let earliest_ms = moments
                .values()
                .map(|moment| moment.at_ms)
                .min()
                .unwrap_or(u64::MAX);
            self.past
                .archive()
                .await?
                .manifest_until(earliest_ms)
                .await?;
            let to_restore = |(user, moment)| UserToRestore {
                user,
                moment: Some(moment),
                as_user: Bytes::new(),
            };
            request.users = moments.into_iter().map(to_restore).collect();
        }
        let count = users.len() as u64;
        users.truncate(PARTNERS_SHOWN);
        Ok(Some(Partners {
            count,
            users,
            problem: String::new(),
        }))
    }

    /// Returns the wanted and the present data of a group.
    async fn read_users(
        &self,
        users: &[UserToRestore],
        with_present_pages: bool,
    ) -> Result<(Excerpt, Present), Failure> {
        let moments = users
            .iter()
            .map(|user| (user.user.clone(), user.moment.unwrap_or(PRESENT)));
        let mut sources = Excerpt::of_users(moments.collect::<Vec<_>>(), true);
        match users[0].moment {
            Some(_) => self.past.read_past(&mut sources).await?,
            None => drop(self.past.read_present(&mut sources).await?),
        }
        let targets: Vec<_> = users
            .iter()
            .map(|user| (target(user).clone(), PRESENT))
            .collect();
        let mut excerpt = Excerpt::of_users(targets, with_present_pages);
        Ok((
            sources,
            Present {
                cursors: self.past.read_present(&mut excerpt).await?,
                excerpt,
            },
        ))
    }

    /// Checks the users, and groups those that need the same scans.
    fn checked_groups(&self, users: &[UserToRestore]) -> Result<Vec<Vec<UserToRestore>>, Failure> {
        if !(1..=USERS_MAX).contains(&users.len()) {
            return Err(Failure::invalid_field(
                "users",
                format!("must be 1 to {USERS_MAX}, not {}", users.len()),
            ));
        }
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut named = HashSet::new();
        for user in users {
            for name in BTreeSet::from([&user.user, target(user)]) {
                DatabaseId::new(0, name.clone(), "any").check(self.cluster.sql_limits())?;
                if name.contains(&b'}') {
                    return Err(Failure::invalid_field(
                        "users",
                        format!(
                            "{} has a }}, which no hash tag can have",
                            name.escape_ascii()
                        ),
                    ));
                }
                if !named.insert(name) {
                    return Err(Failure::invalid_field(
                        "users",
                        format!("name {} twice", name.escape_ascii()),
                    ));
                }
            }
            if user.moment.is_some() || *target(user) == user.user {
                self.past.checked_moment(user.moment)?;
            }
            let group = (
                self.router.shard_of_user(&user.user)?,
                self.router.shard_of_user(target(user))?,
                user.moment.is_some(),
            );
            groups.entry(group).or_default().push(user.clone());
        }
        Ok(groups.into_values().rev().collect())
    }

    async fn describe_restore(
        &self,
        desired: DesiredState,
        present: &Present,
    ) -> Result<UserDifference, Failure> {
        let present = present.excerpt.data(&desired.user)?.clone();
        let now_ms = self.cluster.now_ms();
        let limits = *self.cluster.sql_limits();
        let quarantine = self.quarantine.clone();
        let comparing = threads::spawn_blocking(move || {
            let (mut difference, _) = desired.compare(&present, now_ms)?;
            desired.compare_rows(&present, &mut difference, limits, &quarantine);
            Ok(difference)
        });
        comparing.await.map_err(Failure::internal)?
    }

    async fn restore_user(
        &self,
        desired: &DesiredState,
        erasures: u32,
        present: &mut Present,
    ) -> Result<UserDifference, Failure> {
        let (difference, _) =
            desired.compare(present.excerpt.data(&desired.user)?, self.cluster.now_ms())?;
        let mut tokens = vec![new_token()];
        let mut staged = Staged::default();
        let mut retries = None;
        let mut may_have_happened = false;
        loop {
            let Err(failure) = self
                .attempt_restore(desired, erasures, present, &tokens, &mut staged)
                .await
            else {
                return Ok(difference);
            };
            may_have_happened |= failure.reason == Reason::OutcomeUnknown;
            let retries =
                retries.get_or_insert_with(|| RETRY.start_until(Instant::now() + RETRIES_TIMEOUT));
            let has_time = retries.can_retry();
            match failure.reason {
                Reason::ConditionFailed if has_time => {}
                // A late copy of a command must not touch the pages of the next attempt, so these
                // get another token.
                _ if has_time && !failure.is_permanent() => {
                    tokens.insert(0, new_token());
                    staged = Staged::default();
                    retries.pause().await;
                }
                reason => {
                    let hint = if reason == Reason::ConditionFailed {
                        ", again and again: stop its writers for a moment"
                    } else {
                        ""
                    };
                    let message = format!(
                        "user {}: {}{hint}",
                        desired.user.escape_ascii(),
                        failure.message
                    );
                    return Err(Failure {
                        reason: if may_have_happened {
                            Reason::OutcomeUnknown
                        } else {
                            reason
                        },
                        message,
                        ..failure
                    });
                }
            }
        }
    }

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
        let take = |step| async move {
            let command = Command::own(Kind::RestoreUser(RestoreUser {
                user: user.clone(),
                token,
                step: Some(step),
                erasures,
                moment,
            }));
            self.router
                .command(
                    self.router.shard_of_user(user)?,
                    command,
                    Instant::now() + REQUEST_TIMEOUT,
                    true,
                )
                .await
                .map(drop)
        };
        for id in desired.missing_databases(present.excerpt.data(user)?)? {
            if staged.databases.insert(id.clone()) {
                for part in desired.parts(&id)? {
                    take(Step::Stage(part)).await?;
                }
            }
        }
        for part in
            desired.collection_parts(present.excerpt.data(user)?, token, &mut staged.page_sets)?
        {
            take(Step::StageCollections(part)).await?;
        }
        let creations_only = desired.sends_all_keys() && desired.may_replace;
        take(Step::GuardCreationsOnly(creations_only)).await?;
        // If this fails halfway, the next attempt applies some entries again, which leads to the
        // same data.
        present.cursors = self
            .past
            .replay(&mut present.excerpt, present.cursors.clone())
            .await?;
        // If only the reply was lost, publishing again would undo what clients have written since.
        if tokens
            .iter()
            .any(|token| present.excerpt.published.contains(token))
        {
            return Ok(());
        }
        desired.check_may_replace(present.excerpt.data(user)?, self.cluster.now_ms())?;
        take(Step::Publish(
            desired
                .compare(present.excerpt.data(user)?, self.cluster.now_ms())?
                .1,
        ))
        .await
    }
}
