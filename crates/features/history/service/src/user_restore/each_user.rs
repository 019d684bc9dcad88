//! Gives users their data, one after the other.
//!
//! This node reads the users' present data from their shard, and keeps that copy current from the
//! log. For each user, it
//! 1. stages the pages of the databases and collections that differ,
//! 2. asks the leader to notice changes to the user (the guard), and reads the log up to there,
//! 3. publishes the keys, timers and messages and switches the databases, in one log entry. If the
//!    leader has noticed a change, it begins again at step 2.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_encryption::KeyRing;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{Command, LogCursor, RestoreUser};
use cirrus_proto::v1::{Moment, RestoreUsersResponse, UserDifference, UserToRestore};
use cirrus_proto::{Failure, Reason, refused};
use cirrus_routing::REQUEST_TIMEOUT;
use cirrus_sql::DatabaseId;
use cirrus_sql_evaluator::database_id;
use tokio::time::Instant;

use super::attempt::{Attempt, RepeatedRuns};
use super::claim::Claim;
use super::desired_state::{DesiredState, has_data};
use super::desired_timers::DesiredTimers;
use super::erased_users::timers_reaching_erased_users;
use super::erasures::{counts_of, erasure_count, was_erased_since};
use super::{UserRestore, own_moments, recorded_moment};
use crate::past::excerpt::Excerpt;
use crate::token::new_token;

/// How long to keep trying for one user, from the first failed attempt on.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();
/// Stands for the current data: a moment that includes every change.
const PRESENT: Moment = Moment {
    at_ms: u64::MAX,
    before: None,
    is_exact: false,
};

/// Users who need the same scans, with what these have found.
struct Group {
    users: Vec<UserToRestore>,
    sources: Sources,
    present: Present,
}

/// The data that a group's users are to get.
struct Sources {
    excerpt: Excerpt,
    /// As it was before the data was read; `None` if the cluster does not encrypt.
    key_ring: Option<Arc<KeyRing>>,
    /// The keys of the timers and messages that lead to erased users.
    paused_keys: BTreeSet<Bytes>,
}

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

/// Adds the user's name to the failure with which a restore gives up.
fn with_user(failure: Failure, user: &[u8]) -> Failure {
    let hint = if failure.reason == Reason::ConditionFailed {
        ". This happened repeatedly, so pause the writes to this user first"
    } else {
        ""
    };
    let message = format!("user {}: {}{hint}", user.escape_ascii(), failure.message);
    Failure { message, ..failure }
}

impl Attempt<'_> {
    /// Fails if one of these users could not get its data, for example because of its size. That
    /// must be known before the first one changes, although it means reading all of them twice.
    pub(super) async fn check_each(&self, users: &[UserToRestore]) -> Result<(), Failure> {
        // These cannot stop halfway, and find the same failures by themselves.
        if self.dry_run || users.len() < 2 {
            return Ok(());
        }

        let mut unread = self.service.groups(users)?;
        while let Some(group) = self.read_next_group(&mut unread).await? {
            for user in &group.users {
                let desired = self.desired_state(user, &group.sources, &RepeatedRuns::new())?;
                let present_data = group.present.excerpt.data(&desired.user)?;
                let now_ms = self.service.path.cluster.now_ms();
                desired.check_may_replace(present_data, now_ms)?;
                desired.compare(present_data, now_ms)?;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Restores or copies these users, and sends each one's difference when it is done.
    pub(super) async fn restore_each(
        &self,
        users: &[UserToRestore],
        repeated_runs: &RepeatedRuns,
    ) -> Result<(), Failure> {
        let mut unread = self.service.groups(users)?;
        while let Some(mut group) = self.read_next_group(&mut unread).await? {
            for user in &group.users {
                let restoring =
                    self.restore_one(user, &group.sources, repeated_runs, &mut group.present);
                let mut response = RestoreUsersResponse::default();
                match restoring.await {
                    Ok(difference) => response.finished = Some(difference),
                    Err(failure) if failure.is_erased_during_restore() => {
                        self.leave_out_erased(user)?;
                        response.has_skipped_erased_user = true;
                    }
                    Err(failure) => return Err(failure),
                }
                self.send(response).await?;
            }
        }
        Ok(())
    }

    /// Goes on without a user who was erased. Fails if the user was to be copied.
    pub(super) fn leave_out_erased(&self, user: &UserToRestore) -> Result<(), Failure> {
        if user.is_copy() {
            return Err(Failure::erased_during_restore());
        }
        if let Some(cordons) = &self.cordons {
            cordons.forget(&user.user);
        }
        Ok(())
    }

    /// Takes the last group off a list, and reads its data. Returns `None` if the list is empty.
    async fn read_next_group(
        &self,
        unread: &mut Vec<Vec<UserToRestore>>,
    ) -> Result<Option<Group>, Failure> {
        while let Some(mut users) = unread.pop() {
            match self.read_group(&users).await {
                Ok(group) => return Ok(Some(group)),
                Err(failure) if failure.reason != Reason::ResultTooLarge => return Err(failure),
                Err(failure) if users.len() == 1 => return Err(with_user(failure, &users[0].user)),
                // The group's data does not fit into memory, so its halves are tried in turn.
                Err(_) => {
                    let second_half = users.split_off(users.len() / 2);
                    unread.extend([second_half, users]);
                }
            }
        }
        Ok(None)
    }

    async fn read_group(&self, users: &[UserToRestore]) -> Result<Group, Failure> {
        let service = self.service;
        // The ring is taken before the data is read, so that an erasure in between is noticed.
        let key_ring = service.past.keys.ring()?;
        // Only a dry run compares rows, for which it needs the present pages.
        let with_present_pages = self.dry_run;
        let (excerpt, present) = service.read_users(users, with_present_pages).await?;

        let mut paused_keys = BTreeSet::new();
        if let Some(ring) = &key_ring {
            let moments = own_moments(users);
            paused_keys =
                timers_reaching_erased_users(&service.past, ring, moments, &excerpt).await?;
        }

        let sources = Sources {
            excerpt,
            key_ring,
            paused_keys,
        };
        Ok(Group {
            users: users.to_vec(),
            sources,
            present,
        })
    }

    /// Returns the data that the target of one of the request's users should have. Refuses to copy
    /// a user without data.
    fn desired_state(
        &self,
        user: &UserToRestore,
        sources: &Sources,
        repeated_runs: &RepeatedRuns,
    ) -> Result<DesiredState, Failure> {
        let data = sources.excerpt.data(&user.user)?;
        if user.is_copy() && !has_data(data, self.service.path.cluster.now_ms()) {
            let text = format!(
                "user {} has no keys and no databases at the requested time, so there is nothing \
                 to copy; check the user's name and the time",
                user.user.escape_ascii()
            );
            return Err(refused(text));
        }

        let name = user.target();
        let timers = if user.is_copy() {
            DesiredTimers::of_copy(name, data, &user.user)
        } else {
            let repeated_keys = repeated_runs.get(name).cloned().unwrap_or_default();
            let mut own = DesiredTimers::own(name, data, repeated_keys)?;
            own.pause_among(&sources.paused_keys)?;
            own
        };
        let may_replace = !user.is_copy() || self.may_replace;

        let mut desired = DesiredState::new(name.clone(), data.clone(), Some(timers), may_replace)?;
        if let Some(database) = &user.only_database {
            desired.restrict_to(database_id(database));
        }
        Ok(desired)
    }

    /// Gives one user the desired data, unless this is a dry run. Returns how the data differed
    /// before.
    async fn restore_one(
        &self,
        user: &UserToRestore,
        sources: &Sources,
        repeated_runs: &RepeatedRuns,
        present: &mut Present,
    ) -> Result<UserDifference, Failure> {
        // The shard notices an erasure that has come after the data was read.
        let ring = sources.key_ring.as_deref();
        let first_counts = counts_of(self.first_ring.as_deref(), std::slice::from_ref(user));
        if was_erased_since(&first_counts, ring, user) {
            return Err(Failure::erased_during_restore());
        }

        let service = self.service;
        let desired = self.desired_state(user, sources, repeated_runs)?;
        let present_data = present.excerpt.data(&desired.user)?;
        desired.check_may_replace(present_data, service.path.cluster.now_ms())?;
        if self.dry_run {
            return service.describe_restore(desired, present).await;
        }

        let command = RestoreUser {
            user: desired.user.clone(),
            erasures: erasure_count(ring, &desired.user),
            moment: recorded_moment(user),
            restore_id: self.restore_id,
            only_database: user.only_database.clone(),
            attempt: self.claim.as_ref().map_or(0, Claim::attempt),
            ..RestoreUser::default()
        };
        let claim = self.claim.as_ref();
        let difference = service
            .restore_user(&desired, &command, claim, present)
            .await?;
        if let Some(cordons) = &self.cordons {
            cordons.forget(&desired.user);
        }
        if let Some(claim) = claim {
            claim.count_finished_user();
        }
        Ok(difference)
    }
}

impl UserRestore {
    /// Groups the users who need the same scans. The last group is to be restored first.
    fn groups(&self, users: &[UserToRestore]) -> Result<Vec<Vec<UserToRestore>>, Failure> {
        let mut groups: BTreeMap<GroupKey, Vec<UserToRestore>> = BTreeMap::new();
        for user in users {
            let key = GroupKey {
                source_shard_id: self.path.router.shard_of_user(&user.user)?,
                target_shard_id: self.path.router.shard_of_user(user.target())?,
                reads_past: user.moment.is_some(),
            };
            groups.entry(key).or_default().push(user.clone());
        }
        Ok(groups.into_values().rev().collect())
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
            .map(|user| (user.target().clone(), PRESENT))
            .collect();
        let mut excerpt = Excerpt::of_users(targets, with_present_pages);
        let cursors = self.past.read_present(&mut excerpt).await?;
        Ok((sources, Present { excerpt, cursors }))
    }

    /// Returns what a restore would change, down to the rows of the databases.
    async fn describe_restore(
        &self,
        desired: DesiredState,
        present: &Present,
    ) -> Result<UserDifference, Failure> {
        let present_data = present.excerpt.data(&desired.user)?.clone();
        let now_ms = self.path.cluster.now_ms();
        let limits = *self.path.cluster.sql_limits();
        let quarantine = self.path.evaluators.quarantine().clone();
        let comparing = threads::spawn_blocking(move || {
            let mut difference = desired.compare(&present_data, now_ms)?.difference;
            desired.compare_rows(&present_data, &mut difference, limits, &quarantine);
            Ok(difference)
        });
        comparing.await?
    }

    /// Gives one user the desired data, in several attempts if necessary. Returns how the data
    /// differed before. `command` has what all steps have in common.
    async fn restore_user(
        &self,
        desired: &DesiredState,
        command: &RestoreUser,
        claim: Option<&Claim<'_>>,
        present: &mut Present,
    ) -> Result<UserDifference, Failure> {
        let present_data = present.excerpt.data(&desired.user)?;
        let difference = desired
            .compare(present_data, self.path.cluster.now_ms())?
            .difference;

        let mut tokens = vec![new_token()];
        let mut staged = Staged::default();
        let mut retries = None;
        let mut may_have_happened = false;
        loop {
            let outcome = self
                .attempt_restore(desired, command, claim, present, &tokens, &mut staged)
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
        command: &RestoreUser,
        claim: Option<&Claim<'_>>,
        present: &mut Present,
        tokens: &[u64],
        staged: &mut Staged,
    ) -> Result<(), Failure> {
        let user = &desired.user;
        let token = tokens[0];
        let send_step = |step| async move {
            let command = Command::own(Kind::RestoreUser(Box::new(RestoreUser {
                token,
                step: Some(step),
                ..command.clone()
            })));
            let shard_id = self.path.router.shard_of_user(user)?;
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            self.path
                .router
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
        desired.check_may_replace(data_at_guard, self.path.cluster.now_ms())?;
        let comparison = desired.compare(data_at_guard, self.path.cluster.now_ms())?;
        if comparison.difference.is_too_large_to_undo
            && let Some(claim) = claim
        {
            claim.store_too_large_to_undo().await?;
        }
        send_step(Step::Publish(comparison.restored)).await
    }
}
