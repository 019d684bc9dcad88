//! Takes the users of one request and their partners through a restore.
//!
//! ```text
//! cordon users ────► find their partners ─► restore each ─► check: does everybody fit? ─► done
//!        ▲                   │                   ▲                      │
//!        └── new partners ◄──┘                   └── late partners ◄────┘
//! ```
//!
//! No user changes until all that were found at first are known to be within the limits. Then the
//! catalog stores them, and from there on the restore no longer depends on its client or its node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_encryption::KeyRing;
use cirrus_kv::restoring::USERS_MAX;
use cirrus_proto::internal::v1::UserRestorePlan;
use cirrus_proto::v1::{Moment, Partner, Partners, RestoreUsersResponse, UserToRestore};
use cirrus_proto::{Failure, Reason, counted, refused};
use cirrus_routing::REQUEST_TIMEOUT;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::claim::{Claim, StoredPlan};
use super::cordons::Cordons;
use super::erasures::{counts_of, was_erased_since};
use super::partner_search::{PartnerSearch, by_slots};
use super::partners::{Findings, Goal, Treatment};
use super::search::Damage;
use super::{UserRestore, client_has_left, own_moments, recorded_moment};

const PARTNERS_SHOWN: usize = 1000;
/// The round of the request's users, and of the partners that were found at first.
const FIRST_ROUND: u32 = 0;
/// How often a restore takes late partners along, before it gives up.
const LATE_ROUNDS_MAX: u32 = 5;

/// One attempt's work on a request.
pub(super) struct Attempt<'a> {
    pub(super) service: &'a UserRestore,
    /// `None` if the attempt has no client.
    pub(super) responses: Option<&'a mpsc::Sender<RestoreUsersResponse>>,
    pub(super) dry_run: bool,
    pub(super) may_replace: bool,
    pub(super) treatment: Treatment,
    /// Whether partners who would keep their parts make the restore fail.
    pub(super) stops_at_partners: bool,
    /// 0 in a dry run.
    pub(super) restore_id: u64,
    /// `None` if the restore has no id.
    pub(super) cordons: Option<Cordons<'a>>,
    /// `None` if the restore's id cannot be found again in the history. It then cannot be undone,
    /// and ends with its client.
    pub(super) claim: Option<Claim<'a>>,
    /// The key ring as it was when the attempt began; `None` if the cluster does not encrypt.
    pub(super) first_ring: Option<Arc<KeyRing>>,
    /// What the request's search has found, if it has one.
    pub(super) damages: BTreeMap<Bytes, Damage>,
}

/// The users who go back for a goal, including the partners.
struct Plan {
    moments: BTreeMap<Bytes, Moment>,
    partners: Vec<Partner>,
}

impl Attempt<'_> {
    /// Does an attempt's work while it keeps up the cordons and the claim, and then ends both.
    pub(super) async fn supervise(
        &self,
        work: BoxFuture<'_, Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let outcome = tokio::select! {
            biased;
            Some(failure) = async { Some(self.cordons.as_ref()?.keep_up().await) } => Err(failure),
            Some(failure) = async { Some(self.claim.as_ref()?.keep_up().await) } => Err(failure),
            Some(failure) = self.abandonment() => Err(failure),
            outcome = self.work_and_check_history(work) => outcome,
        };

        let outcome = match &self.claim {
            Some(claim) => claim.end(outcome).await,
            None => outcome,
        };

        // Without cordons, each transaction until the next attempt would make further partners.
        let is_continued = self.belongs_to_cluster()
            && outcome
                .as_ref()
                .is_err_and(|failure| !failure.is_permanent());
        match &self.cordons {
            Some(cordons) if is_continued && self.treatment == Treatment::Restored => {
                cordons.hand_over();
            }
            Some(cordons) => cordons.lift().await,
            None => {}
        }
        outcome
    }

    /// Does an attempt's work. If that misses a part of the history, stores whether an undo would
    /// miss one, too. The undo still works if only the users' moments were pruned.
    async fn work_and_check_history(
        &self,
        work: BoxFuture<'_, Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let Err(failure) = work.await else {
            return Ok(());
        };

        if failure.reason == Reason::HistoryPurged
            && self.belongs_to_cluster()
            && let Some(claim) = &self.claim
            && !self.service.can_read_logs_of(self.restore_id).await?
        {
            claim.store_incomplete_history().await?;
        }
        Err(failure)
    }

    /// Waits until the client has left. Returns `None` if the restore goes on without it.
    async fn abandonment(&self) -> Option<Failure> {
        self.responses?.closed().await;
        (!self.belongs_to_cluster()).then(client_has_left)
    }

    fn belongs_to_cluster(&self) -> bool {
        self.claim.as_ref().is_some_and(Claim::has_begun)
    }

    /// Restores the users of a stored plan whom earlier attempts have left, and then goes on as
    /// those would have. The check finds the transactions that the missing cordons let through.
    pub(super) async fn resume(&self, taken: &StoredPlan) -> Result<(), Failure> {
        let plan = &taken.plan;
        let pending = self.cordon_pending_users(taken).await?;
        if let Some(claim) = &self.claim {
            claim.set_finished_count(taken.user_count - pending.len() as u64);
        }
        self.restore_each(&pending, &RepeatedRuns::new()).await?;

        // The outage that has ended an earlier attempt may have left a gap in another shard's log.
        if let Some(claim) = &self.claim
            && !self.service.has_history_of(self.restore_id).await?
        {
            claim.store_incomplete_history().await?;
        }

        let mut goal = Goal {
            restored: own_moments(&plan.users),
            ..Goal::default()
        };
        if self.treatment == Treatment::Named || goal.restored.is_empty() {
            return Ok(());
        }
        let search = PartnerSearch::begin(&self.service.past, self.treatment, &mut goal).await?;
        self.restore_late_partners(search, goal.restored, plan.round)
            .await
    }

    /// Returns the users of a stored plan who still have to be restored, and cordons just these.
    async fn cordon_pending_users(
        &self,
        taken: &StoredPlan,
    ) -> Result<Vec<UserToRestore>, Failure> {
        let plan = &taken.plan;
        // It takes the store to know who is done, and the store may be down for long.
        if self.treatment == Treatment::Restored {
            self.cordon(&own_moments(&plan.users)).await?;
        }

        // The logs are only complete once no earlier attempt can add to them.
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let router = &self.service.path.router;
        router.propagate(taken.catalog_index, deadline).await?;
        let restored_to = self.service.restored_to(self.restore_id, plan).await?;

        let mut pending = Vec::new();
        for user in &plan.users {
            // An earlier round may have taken the user back to another moment.
            if restored_to.get(user.target()) == Some(&recorded_moment(user)) {
                if let Some(cordons) = &self.cordons {
                    cordons.forget(user.target());
                }
            } else if was_erased_since(&plan.erasure_counts, self.first_ring.as_deref(), user) {
                self.leave_out_erased(user)?;
            } else {
                pending.push(user.clone());
            }
        }
        self.cordon(&own_moments(&pending)).await?;
        Ok(pending)
    }

    /// Restores the request's users, and reports or restores their partners.
    pub(super) async fn run(&self, users: Vec<UserToRestore>) -> Result<(), Failure> {
        let goal = self.goal_of(&users);
        if goal.moments.is_empty() && goal.restored.is_empty() {
            self.check_each(&users).await?;
            self.begin_job(&users).await?;
            return self.restore_each(&users, &BTreeMap::new()).await;
        }

        self.check_reachable(&goal.moments).await?;
        self.cordon(&goal.moments).await?;
        match self.treatment {
            Treatment::Restored => self.restore_with_partners(goal).await,
            Treatment::Named => self.restore_without_partners(users, goal).await,
        }
    }

    fn goal_of(&self, users: &[UserToRestore]) -> Goal {
        let mut goal = Goal {
            moments: own_moments(users),
            ..Goal::default()
        };

        // An earlier restore of the same damage may have left out partners, or was interrupted.
        for (user, damage) in &self.damages {
            if let Some(moment) = damage.restored_since() {
                goal.restored.insert(user.clone(), moment);
            }
        }
        goal
    }

    async fn restore_with_partners(&self, mut goal: Goal) -> Result<(), Failure> {
        let mut search =
            PartnerSearch::begin(&self.service.past, self.treatment, &mut goal).await?;
        let plan = self.plan(&mut search, goal, &self.damages).await?;
        self.send_partners(summary_of(&plan.partners)).await?;

        let users = users_at(&plan.moments);
        self.check_each(&users).await?;
        self.begin_job(&users).await?;
        self.restore_each(&users, &RepeatedRuns::new()).await?;
        if self.dry_run {
            return Ok(());
        }
        self.restore_late_partners(search, plan.moments, FIRST_ROUND)
            .await
    }

    /// Checks the users whom a round has restored: a transaction may have passed a cordon, and has
    /// then been undone for only some. Restores the others in further rounds.
    async fn restore_late_partners(
        &self,
        mut search: PartnerSearch<'_>,
        mut restored: BTreeMap<Bytes, Moment>,
        mut round: u32,
    ) -> Result<(), Failure> {
        loop {
            let check = Goal {
                restored,
                ..Goal::default()
            };
            search.catch_up().await?;
            let plan = self.plan(&mut search, check, &BTreeMap::new()).await?;
            if plan.moments.is_empty() {
                return Ok(());
            }
            self.send_late_partners(&plan.partners).await?;

            round += 1;
            if round > LATE_ROUNDS_MAX {
                let text = format!(
                    "{} shared transactions with the restored users during the restore, \
                     repeatedly; pause the writes to these users, and repeat the restore",
                    counted(plan.moments.len(), "user")
                );
                return Err(Failure::new(Reason::ConditionFailed, text));
            }

            let users = users_at(&plan.moments);
            self.store_plan(round, &users).await?;
            self.restore_each(&users, &RepeatedRuns::new()).await?;
            restored = plan.moments;
        }
    }

    /// Finds the partners of a goal's users, and cordons them, until that brings no further ones.
    /// Fails if some of them could not be restored.
    async fn plan(
        &self,
        search: &mut PartnerSearch<'_>,
        mut goal: Goal,
        damages: &BTreeMap<Bytes, Damage>,
    ) -> Result<Plan, Failure> {
        loop {
            let partners = search.find(&goal).await?.partners;
            let mut moments = goal.moments.clone();
            for partner in &partners {
                if let Some(moment) = partner.moment {
                    moments.insert(partner.user.clone(), moment);
                }
            }
            self.check_restorable(&moments)?;

            // A partner must not return to a state that has the very damage which is undone.
            let mut has_found_damage = false;
            for (user, moment) in &moments {
                let damage = damages.get(user);
                if let Some(undamaged) = damage.and_then(|damage| damage.as_of(*moment)) {
                    goal.moments.insert(user.clone(), undamaged);
                    has_found_damage = true;
                }
            }
            if has_found_damage {
                continue;
            }

            // Until they are cordoned, partners may share further transactions.
            let has_new_cordons = self.cordon(&moments).await?;
            if !has_new_cordons {
                self.check_reachable(&moments).await?;
                return Ok(Plan { moments, partners });
            }
            search.catch_up().await?;
        }
    }

    async fn restore_without_partners(
        &self,
        mut users: Vec<UserToRestore>,
        mut goal: Goal,
    ) -> Result<(), Failure> {
        // The users can be restored even if other shards are down, or the log has a gap after the
        // moment.
        let (search, findings) = match self.find_partners(&mut goal).await {
            Ok((search, findings)) => {
                self.report_partners(summary_of(&findings.partners)).await?;
                (Some(search), findings)
            }
            Err(failure) => {
                self.report_partners(unknown_partners(failure)).await?;
                (None, Findings::default())
            }
        };

        // The search has made the moments exact.
        for user in &mut users {
            if let Some(moment) = goal.moments.get(&user.user) {
                user.moment = Some(*moment);
            }
        }
        self.check_each(&users).await?;
        self.begin_job(&users).await?;
        self.restore_each(&users, &findings.repeated_runs).await?;

        let Some(mut search) = search.filter(|_| !self.dry_run) else {
            return Ok(());
        };
        match late_partners(&mut search, goal, &findings.partners).await {
            Ok(late) if late.is_empty() => Ok(()),
            Ok(late) => self.send_late_partners(&late).await,
            Err(failure) => self.send_partners(unknown_partners(failure)).await,
        }
    }

    /// Sends the partners who would keep their parts, and fails if the request forbids any.
    async fn report_partners(&self, partners: Partners) -> Result<(), Failure> {
        let obstacle = if !partners.problem.is_empty() {
            Some(
                "it is not known whether other users shared transactions with the selected users"
                    .to_owned(),
            )
        } else if partners.count > 0 {
            let users = counted(partners.count, "other user");
            Some(format!(
                "{users} shared transactions with the selected users"
            ))
        } else {
            None
        };
        self.send_partners(partners).await?;

        match obstacle {
            Some(obstacle) if self.stops_at_partners => {
                let text = format!(
                    "no user was restored, since {obstacle}. Add --with-partners to restore those \
                     other users too, or --without-partners to leave their data unchanged"
                );
                Err(refused(text))
            }
            _ => Ok(()),
        }
    }

    async fn find_partners(
        &self,
        goal: &mut Goal,
    ) -> Result<(PartnerSearch<'_>, Findings), Failure> {
        let mut search = PartnerSearch::begin(&self.service.past, self.treatment, goal).await?;
        let findings = search.find(goal).await?;
        Ok((search, findings))
    }

    /// Checks that users with their partners are not too many, and have valid names.
    fn check_restorable(&self, moments: &BTreeMap<Bytes, Moment>) -> Result<(), Failure> {
        let count = moments.len();
        if count > USERS_MAX {
            let problem = format!(
                "would restore {count} users, the limit is {USERS_MAX}; choose a later time, or \
                 restore the whole cluster with `cirrus restore`"
            );
            return Err(Failure::invalid_field("with_partners", problem));
        }
        moments
            .keys()
            .try_for_each(|user| self.service.check_name(user))
    }

    /// Checks that the archive reaches back to these moments, so that this cannot fail after the
    /// first users are done.
    async fn check_reachable(&self, moments: &BTreeMap<Bytes, Moment>) -> Result<(), Failure> {
        if !moments.is_empty() {
            let slot_moments = by_slots(moments);
            let past = &self.service.past;
            past.backup_before(&slot_moments, u64::MAX).await?;
        }
        Ok(())
    }

    /// Cordons these users. Returns whether one of them was not cordoned before.
    async fn cordon(&self, moments: &BTreeMap<Bytes, Moment>) -> Result<bool, Failure> {
        match &self.cordons {
            Some(cordons) => cordons.raise(moments.keys().cloned().collect()).await,
            None => Ok(false),
        }
    }

    /// Makes the restore of these users a job, and tells the client how to follow or undo it,
    /// before any of them changes.
    async fn begin_job(&self, users: &[UserToRestore]) -> Result<(), Failure> {
        let Some(claim) = &self.claim else {
            return Ok(());
        };
        if users.is_empty() {
            return Ok(());
        }
        // A restore that another one has revoked would fail halfway.
        if let Some(cordons) = &self.cordons {
            cordons.confirm().await?;
        }
        let has_incomplete_history = !self.service.has_history_of(self.restore_id).await?;
        self.store_plan(FIRST_ROUND, users).await?;
        if has_incomplete_history {
            claim.store_incomplete_history().await?;
        }

        let response = RestoreUsersResponse {
            restore_id: self.restore_id,
            is_job: true,
            has_incomplete_history,
            ..RestoreUsersResponse::default()
        };
        self.send(response).await
    }

    async fn store_plan(&self, round: u32, users: &[UserToRestore]) -> Result<(), Failure> {
        let Some(claim) = &self.claim else {
            return Ok(());
        };

        // An erasure that is complete would not delete these names from the catalog again.
        let first_ring = self.first_ring.as_deref();
        let first_counts = counts_of(first_ring, users);
        let ring = self.service.past.keys.ring()?;
        let mut planned = Vec::new();
        for user in users {
            if was_erased_since(&first_counts, ring.as_deref(), user) {
                self.leave_out_erased(user)?;
            } else {
                planned.push(user.clone());
            }
        }

        let plan = UserRestorePlan {
            round,
            erasure_counts: counts_of(first_ring, &planned),
            users: planned,
            replace: self.may_replace,
            with_partners: self.treatment == Treatment::Restored,
        };
        claim.store_plan(plan).await
    }

    /// Sends a message to the client. Fails if the client has left, and the restore is no job.
    pub(super) async fn send(&self, response: RestoreUsersResponse) -> Result<(), Failure> {
        let Some(responses) = self.responses else {
            return Ok(());
        };
        let is_lost = responses.send(response).await.is_err();
        if is_lost && !self.belongs_to_cluster() {
            return Err(client_has_left());
        }
        Ok(())
    }

    async fn send_partners(&self, partners: Partners) -> Result<(), Failure> {
        let response = RestoreUsersResponse {
            partners: Some(partners),
            ..RestoreUsersResponse::default()
        };
        self.send(response).await
    }

    async fn send_late_partners(&self, partners: &[Partner]) -> Result<(), Failure> {
        let late = Partners {
            are_late: true,
            ..summary_of(partners)
        };
        self.send_partners(late).await
    }
}

/// The keys of the timers and messages that would run a second time, by their users.
pub(super) type RepeatedRuns = BTreeMap<Bytes, BTreeSet<Bytes>>;

/// Returns those who do not fit the restored users of a goal in more transactions than `reported`
/// says.
async fn late_partners(
    search: &mut PartnerSearch<'_>,
    goal: Goal,
    reported: &[Partner],
) -> Result<Vec<Partner>, Failure> {
    let check = Goal {
        restored: goal.moments,
        ..Goal::default()
    };
    search.catch_up().await?;
    let mut partners = search.find(&check).await?.partners;

    let reported_counts: BTreeMap<&Bytes, u64> = reported
        .iter()
        .map(|partner| (&partner.user, partner.transaction_count))
        .collect();
    partners.retain(|partner| {
        let reported_count = reported_counts.get(&partner.user).copied().unwrap_or(0);
        partner.transaction_count > reported_count
    });
    Ok(partners)
}

fn users_at(moments: &BTreeMap<Bytes, Moment>) -> Vec<UserToRestore> {
    let to_restore = |(user, moment): (&Bytes, &Moment)| UserToRestore {
        user: user.clone(),
        moment: Some(*moment),
        ..UserToRestore::default()
    };
    moments.iter().map(to_restore).collect()
}

fn summary_of(partners: &[Partner]) -> Partners {
    Partners {
        count: partners.len() as u64,
        users: partners.iter().take(PARTNERS_SHOWN).cloned().collect(),
        ..Partners::default()
    }
}

fn unknown_partners(failure: Failure) -> Partners {
    Partners {
        problem: failure.message,
        ..Partners::default()
    }
}
