//! Reads as much of the logs as it takes to know the partners of a restore.
//!
//! The search begins with the shards of the restored users, from their moments on. It reads again,
//! more widely or from earlier on, whenever its result depends on something that it has not seen.
//! So no assumption about clocks limits what it finds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_archive::usable_from_ms;
use cirrus_encryption::KeyRing;
use cirrus_kv::tables::timer_keys::{id_of_record, is_timer_entry, source_name};
use cirrus_kv::users::DELETION_TIMER;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{CommandRecord, Effect, LogCursor, LoggedProposal, StoredCommit};
use cirrus_proto::v1::{Cause, ChangeAddress, Moment, SlotRange, TimerId};
use cirrus_proto::{Failure, Reason};

use super::partners::{Findings, Goal, Treatment, find_partners};
use super::timelines::{HandlerRuns, Position, RestoredTo, Timelines, Transaction};
use crate::log_reader::cursors_after;
use crate::past::Past;
use crate::transactions::ledger::commit_stored_by;
use crate::transactions::{is_visible, user_of, users_of};

/// A search that must go further back goes this much further than it must, and twice as much each
/// further time. So a chain of overlapping transactions does not make it read again for each.
const FIRST_HEAD_START_MS: u64 = 1000;

/// Returns the users whom a command has changed. Leaves out those who were erased afterwards: a new
/// user with the same name has another generation, and took no part in it.
pub(super) fn changed_users(
    command: &LoggedCommand<'_>,
    ring: Option<&KeyRing>,
) -> BTreeSet<Bytes> {
    let record = command.record;
    if !is_visible(record) {
        return BTreeSet::new();
    }

    let mut users = users_of(command.effects);
    // A restore is a step of its user even if the data was the same before.
    if is_published_restore(record) {
        users.insert(Bytes::copy_from_slice(&record.routing_key));
    }
    users.retain(|user| {
        let holder = ring.and_then(|ring| ring.generation_of(user));
        holder.is_none_or(|holder| record.generations.contains(&holder))
    });
    users
}

/// Whether a command is the last step of one user's restore. Only that has the token in its record.
pub(super) fn is_published_restore(record: &CommandRecord) -> bool {
    record.cause() == Cause::Restore && record.sequence != 0 && record.client_id.is_empty()
}

/// Whether a command is a step of the deletion of the user who is its routing key. The log does not
/// say which step is the last one.
pub(super) fn is_deletion_step(command: &LoggedCommand<'_>) -> bool {
    let record = command.record;
    if record.cause() != Cause::Timer || record.timer_source != DELETION_TIMER.as_bytes() {
        return record.is_delete_user;
    }

    // A run that has failed only stores its timer again.
    let removes_data = |effect: &Effect| {
        matches!(effect.change, Some(Change::Delete(_))) && user_of(effect).is_some()
    };
    command.effects.iter().any(removes_data)
}

/// Returns the slots of these users, each with the user's moment.
pub(super) fn by_slots<'m>(
    moments: impl IntoIterator<Item = (&'m Bytes, &'m Moment)>,
) -> Vec<(SlotRange, Moment)> {
    let with_slot = |(user, moment): (&Bytes, &Moment)| (SlotRange::of_user(user), *moment);
    moments.into_iter().map(with_slot).collect()
}

/// The search for the partners of one restore. It goes on while the restore runs.
pub(super) struct PartnerSearch<'a> {
    past: &'a Past,
    treatment: Treatment,
    window: Window,
    head_start_ms: u64,
}

impl<'a> PartnerSearch<'a> {
    /// Reads the logs of the goal's users. Makes the goal's moments exact, so that the users get
    /// just the changes with which the search has reckoned.
    pub(super) async fn begin(
        past: &'a Past,
        treatment: Treatment,
        goal: &mut Goal,
    ) -> Result<PartnerSearch<'a>, Failure> {
        let window = Window::open(past, goal, Scope::OwnShards, goal.earliest_ms()).await?;

        for (user, moment) in &mut goal.moments {
            *moment = window.exact_moment(user, *moment)?;
        }
        Ok(PartnerSearch {
            past,
            treatment,
            window,
            head_start_ms: FIRST_HEAD_START_MS,
        })
    }

    /// Reads what has happened since the last reading. The search is useless if this fails.
    pub(super) async fn catch_up(&mut self) -> Result<(), Failure> {
        self.window.read_on(self.past).await
    }

    /// Returns the partners of a goal's users, as of the last reading.
    pub(super) async fn find(&mut self, goal: &Goal) -> Result<Findings, Failure> {
        let mut findings = self.read_until_known(goal).await?;
        for partner in &mut findings.partners {
            if let Some(moment) = partner.moment {
                partner.was_deleted = self.window.was_deleted_after(&partner.user, moment);
            }
        }
        Ok(findings)
    }

    /// Widens the window until it has all that the partners depend on.
    async fn read_until_known(&mut self, goal: &Goal) -> Result<Findings, Failure> {
        loop {
            let findings = find_partners(&self.window.timelines, goal, self.treatment);
            let transactions = &self.window.timelines.transactions;
            let examined: Vec<&Transaction> = findings
                .examined
                .iter()
                .map(|place| &transactions[*place])
                .collect();

            if let Some(scope) = self.wider_scope(&examined) {
                let after_ms = self.window.after_ms;
                self.window = Window::open(self.past, goal, scope, after_ms).await?;
                continue;
            }

            // Without all parts of a transaction, the result would be wrong. Without the
            // transactions that an earlier restore has switched, it only has too many partners.
            let incomplete = self.window.first_incomplete(&examined);
            let unknown_ms = examined.iter().filter_map(|one| one.unknown_since_ms);
            let incomplete_ms = incomplete.map(|incomplete| incomplete.since_ms);
            let Some(since_ms) = unknown_ms.chain(incomplete_ms).min() else {
                return Ok(findings);
            };
            let has_gone_back = self.go_back(goal, since_ms).await?;
            if has_gone_back {
                continue;
            }

            let Some(incomplete) = incomplete else {
                return Ok(findings);
            };
            let is_only_need = incomplete.since_ms == since_ms;
            if is_only_need || !self.go_back(goal, incomplete.since_ms).await? {
                return Err(incomplete.into_failure());
            }
        }
    }

    /// Returns what to read instead, if these transactions lead out of the shards that were read.
    fn wider_scope(&self, examined: &[&Transaction]) -> Option<Scope> {
        if !matches!(self.window.scope, Scope::OwnShards) || examined.is_empty() {
            return None;
        }
        if self.treatment == Treatment::Restored {
            return Some(Scope::Everything);
        }

        // One user can be restored while other shards are down, so these are only read if needed.
        let ids = examined.iter().map(|transaction| transaction.id);
        let ids: BTreeSet<u64> = ids.filter(|id| *id != 0).collect();
        let mut parts = examined.iter().flat_map(|transaction| &transaction.parts);
        let timelines = &self.window.timelines.timelines;
        let has_moved_away = parts.any(|part| {
            let user = &timelines[part.timeline].user;
            self.window.cursor_of(user).is_none()
        });
        (has_moved_away || !ids.is_empty()).then_some(Scope::Transactions(ids))
    }

    /// Reads again, from before a time on. Returns whether the history reaches further back than
    /// the last reading.
    async fn go_back(&mut self, goal: &Goal, since_ms: u64) -> Result<bool, Failure> {
        if self.window.begins_at_oldest_backup() {
            return Ok(false);
        }

        let after_ms = since_ms.min(self.window.after_ms);
        let after_ms = after_ms.saturating_sub(self.head_start_ms);
        self.head_start_ms = self.head_start_ms.saturating_mul(2);
        let scope = match self.treatment {
            Treatment::Restored => Scope::Everything,
            Treatment::Named => Scope::OwnShards,
        };
        match Window::open(self.past, goal, scope, after_ms).await {
            Ok(window) => {
                self.window = window;
                Ok(true)
            }
            // The archive has a gap.
            Err(failure) if failure.is_only_purged() => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}

/// Which commands a window needs.
enum Scope {
    /// Those of the goal's users.
    OwnShards,
    /// Also the parts that other users have in the transactions with these ids.
    Transactions(BTreeSet<u64>),
    /// All that tie users together.
    Everything,
}

/// A transaction of which a part may lie before a window.
#[derive(Clone, Copy)]
struct Incomplete {
    id: u64,
    /// No part has an earlier time.
    since_ms: u64,
}

impl Incomplete {
    fn into_failure(self) -> Failure {
        let text = format!(
            "cannot find all users who shared transactions: the archive lacks a part of \
             transaction {}, which is older than the oldest backup or lies in a gap; choose a \
             later time",
            transaction_text(self.id)
        );
        Failure::new(Reason::HistoryPurged, text)
    }
}

/// What a window has seen of a transaction across shards with a time before its beginning.
enum EarlyTransaction {
    /// Only unlocks.
    Unlocked { committed_at_ms: u64 },
    /// The commit, which has writes for these users of other shards.
    Committed {
        locked_at_ms: u64,
        remote_users: BTreeSet<Bytes>,
    },
}

/// The timelines of a part of the logs, from some places up to the present.
struct Window {
    scope: Scope,
    /// The time after which it was to begin.
    after_ms: u64,
    /// It has all commands with a later time than this.
    complete_after_ms: u64,
    starts: Vec<LogCursor>,
    ends: Vec<LogCursor>,
    /// The goal's users with their moments, and their slots.
    moments: BTreeMap<Bytes, Moment>,
    slots: BTreeSet<u32>,
    /// For those whose moments are not exact: just before their first changes after them.
    exact_moments: BTreeMap<Bytes, Moment>,
    /// Whether the first reading is over. The later ones are short, and keep all commands.
    has_been_read: bool,
    early_transactions: BTreeMap<u64, EarlyTransaction>,
    /// The latest step of a deletion, for those users who have a timeline.
    deletions: BTreeMap<Bytes, Position>,
    timelines: Timelines,
}

impl Window {
    /// Reads the logs after a time, or from the oldest backup on if that is later.
    async fn open(
        past: &Past,
        goal: &Goal,
        scope: Scope,
        after_ms: u64,
    ) -> Result<Window, Failure> {
        let slot_moments = by_slots(goal.moments.iter().chain(&goal.restored));
        let manifest = past.backup_before(&slot_moments, after_ms).await?;

        let mut moments = goal.restored.clone();
        moments.extend(goal.moments.clone());
        let mut window = Window {
            scope,
            after_ms,
            complete_after_ms: after_ms.max(usable_from_ms(&manifest)),
            starts: cursors_after(&manifest),
            ends: Vec::new(),
            moments,
            slots: slot_moments.iter().map(|(slot, _)| slot.first).collect(),
            exact_moments: BTreeMap::new(),
            has_been_read: false,
            early_transactions: BTreeMap::new(),
            deletions: BTreeMap::new(),
            timelines: Timelines::default(),
        };
        window.skip_to_beginning(past, &slot_moments).await?;
        window.read_on(past).await?;
        Ok(window)
    }

    fn begins_at_oldest_backup(&self) -> bool {
        self.complete_after_ms > self.after_ms
    }

    /// Returns a function that says whether a shard with some slots is read.
    fn shard_filter(&self) -> impl Fn(SlotRange) -> bool + Send + Sync + use<> {
        let reads_all = !matches!(self.scope, Scope::OwnShards);
        let slots = self.slots.clone();
        move |range: SlotRange| reads_all || slots.range(range.first..=range.last).next().is_some()
    }

    /// Moves the starts on from the backup, to the first entries that are after the window's time
    /// or after one of these moments.
    async fn skip_to_beginning(
        &mut self,
        past: &Past,
        slot_moments: &[(SlotRange, Moment)],
    ) -> Result<(), Failure> {
        // Searching all moments for each entry would take long, so each shard's result is kept.
        let mut first_indexes: BTreeMap<u32, u64> = BTreeMap::new();
        let after_ms = self.after_ms;
        let stop_at_beginning = |entry: &LoggedProposal, cursor: &LogCursor| {
            let first_index = first_indexes.entry(cursor.shard_id).or_insert_with(|| {
                let followed = slot_moments
                    .iter()
                    .filter(|(slot, _)| cursor.follows(*slot));
                let places = followed.filter_map(|(_, moment)| moment.place_in(cursor.shard_id));
                places.map(|place| place.index).min().unwrap_or(u64::MAX)
            });
            let at_ms = entry
                .proposal
                .as_ref()
                .map_or(0, |proposal| proposal.clock_ms);
            if at_ms > after_ms || entry.index >= *first_index {
                Ok(ControlFlow::Break(()))
            } else {
                Ok(ControlFlow::Continue(()))
            }
        };

        let has_shard = self.shard_filter();
        self.starts = past
            .log_reader()
            .walk(self.starts.clone(), after_ms, has_shard, stop_at_beginning)
            .await?;
        self.ends = self.starts.clone();
        Ok(())
    }

    /// Reads on, up to all parts of the transactions that have committed.
    async fn read_on(&mut self, past: &Past) -> Result<(), Failure> {
        let has_shard = self.shard_filter();
        past.await_unlocks(&has_shard, u64::MAX).await?;

        let ring = past.keys.ring()?;
        let cursors = self.ends.clone();
        let add = |command: &LoggedCommand<'_>, _: &LogCursor| self.add(command, ring.as_deref());
        let ends = past.log_reader().visit(cursors, 0, has_shard, add).await?;

        self.ends = ends;
        self.has_been_read = true;
        Ok(())
    }

    fn add(&mut self, command: &LoggedCommand<'_>, ring: Option<&KeyRing>) -> Result<(), Failure> {
        let record = command.record;
        let users = changed_users(command, ring);
        for user in &users {
            self.note_first_change(user, command);
        }
        if is_deletion_step(command) && self.timelines.timeline_of(&record.routing_key).is_some() {
            let user = Bytes::copy_from_slice(&record.routing_key);
            self.deletions.insert(user, Position::of(command));
        }

        // A copy, or the return of one database, is an ordinary write to one user.
        if let Some(moment) = record.restored_to
            && record.dbname.is_empty()
        {
            for user in users {
                let restored_to = self.locate(&user, moment);
                let position = Position::of(command);
                self.timelines
                    .add_restore(record.transaction_id, user, position, restored_to)?;
            }
            return Ok(());
        }

        let is_shared = record.transaction_id != 0 || users.len() >= 2;
        if !is_shared || !record.cause().ties_users() {
            return Ok(());
        }
        self.note_if_early(command)?;
        if !self.needs(record.transaction_id, &users) {
            return Ok(());
        }
        let position = Position::of(command);
        self.timelines
            .add_write(record.transaction_id, users, position, handlers_of(command))
    }

    fn was_deleted_after(&self, user: &Bytes, moment: Moment) -> bool {
        self.deletions
            .get(user)
            .is_some_and(|step| !step.is_included_in(moment))
    }

    fn needs(&self, transaction_id: u64, users: &BTreeSet<Bytes>) -> bool {
        let has_own_user = users.iter().any(|user| self.moments.contains_key(user));
        match &self.scope {
            Scope::OwnShards => has_own_user,
            Scope::Transactions(ids) => {
                has_own_user || self.has_been_read || ids.contains(&transaction_id)
            }
            Scope::Everything => true,
        }
    }

    /// Notes where a user's moment lies in the log, if a command is the first change after it.
    fn note_first_change(&mut self, user: &Bytes, command: &LoggedCommand<'_>) {
        let Some(moment) = self.moments.get(user) else {
            return;
        };
        // A moment that names a change ends there, even if a split has come in the same
        // millisecond.
        let is_named = moment.before == Some(command.address);
        let is_first = !moment.includes(command) && !self.exact_moments.contains_key(user);
        if is_named || is_first {
            let exact = Moment::exactly_before(command.address, command.at_ms);
            let at_ms = exact.at_ms.min(moment.at_ms);
            self.exact_moments
                .insert(user.clone(), Moment { at_ms, ..exact });
        }
    }

    /// Returns a moment of one of the goal's users as a place in the log.
    fn exact_moment(&self, user: &Bytes, moment: Moment) -> Result<Moment, Failure> {
        if moment.is_exact && moment.before.is_some() {
            return Ok(moment);
        }
        if let Some(exact) = self.exact_moments.get(user) {
            return Ok(*exact);
        }

        // The user has not changed since.
        let end = self
            .cursor_of(user)
            .ok_or_else(|| Failure::bug("the restore has not read a user's history"))?;
        let next = ChangeAddress {
            shard_id: end.shard_id,
            index: end.index + 1,
            number: 0,
        };
        Ok(Moment {
            at_ms: moment.at_ms,
            before: Some(next),
            is_exact: true,
        })
    }

    /// Returns how far a user's log has been read; `None` if it is not read.
    fn cursor_of(&self, user: &[u8]) -> Option<&LogCursor> {
        let slot = SlotRange::of_user(user);
        self.ends.iter().find(|end| end.follows(slot))
    }

    /// Says whether the window has all changes of a user after a moment.
    fn locate(&self, user: &[u8], moment: Moment) -> RestoredTo {
        let slot = SlotRange::of_user(user);
        let start = self.starts.iter().find(|start| start.follows(slot));
        let is_known = start.is_some_and(|start| match moment.place_in(start.shard_id) {
            Some(place) => place.index > start.index,
            None => moment.at_ms >= self.complete_after_ms,
        });

        if is_known {
            RestoredTo::Known(moment)
        } else {
            RestoredTo::Unknown {
                at_ms: moment.at_ms,
            }
        }
    }

    /// Notes a part of a transaction across shards, if another part may lie before the window. A
    /// commit has the times of its locks, and an unlock the time of its commit, each by the clock
    /// of the shard concerned.
    fn note_if_early(&mut self, command: &LoggedCommand<'_>) -> Result<(), Failure> {
        let id = command.record.transaction_id;
        if command.is_unlock() {
            let committed_at_ms = command.committed_at_ms();
            if committed_at_ms <= self.complete_after_ms {
                let unlocked = EarlyTransaction::Unlocked { committed_at_ms };
                self.early_transactions.entry(id).or_insert(unlocked);
            }
            return Ok(());
        }

        for effect in command.effects {
            if let Some(commit) = commit_stored_by(effect)? {
                self.note_commit_if_early(&commit);
            }
        }
        Ok(())
    }

    fn note_commit_if_early(&mut self, commit: &StoredCommit) {
        // A receipt without a time stands for a lock whose answer was lost, and has no writes.
        let lock_times_ms = commit.receipts.iter().map(|receipt| receipt.locked_at_ms);
        let known_times_ms = lock_times_ms.filter(|locked_at_ms| *locked_at_ms != 0);
        let locked_at_ms = known_times_ms.min().unwrap_or(u64::MAX);
        let has_early_lock = locked_at_ms <= self.complete_after_ms;
        if !has_early_lock && commit.committed_at_ms > self.complete_after_ms {
            return;
        }

        let remote_users = if has_early_lock {
            users_of(&commit.writes)
        } else {
            BTreeSet::new()
        };
        let committed = EarlyTransaction::Committed {
            locked_at_ms,
            remote_users,
        };
        self.early_transactions
            .insert(commit.transaction_id, committed);
    }

    /// Returns the earliest of these transactions of which a part may lie before the window.
    fn first_incomplete(&self, transactions: &[&Transaction]) -> Option<Incomplete> {
        let incomplete = transactions.iter().filter_map(|transaction| {
            let since_ms = self.missing_since_ms(transaction)?;
            Some(Incomplete {
                id: transaction.id,
                since_ms,
            })
        });
        incomplete.min_by_key(|incomplete| incomplete.since_ms)
    }

    fn missing_since_ms(&self, transaction: &Transaction) -> Option<u64> {
        match self.early_transactions.get(&transaction.id)? {
            EarlyTransaction::Unlocked { committed_at_ms } => Some(*committed_at_ms),
            EarlyTransaction::Committed {
                locked_at_ms,
                remote_users,
            } => {
                let timelines = &self.timelines.timelines;
                let seen: BTreeSet<&Bytes> = transaction
                    .parts
                    .iter()
                    .map(|part| &timelines[part.timeline].user)
                    .collect();
                let has_all = remote_users.iter().all(|user| seen.contains(user));
                (!has_all).then_some(*locked_at_ms)
            }
        }
    }
}

/// Returns the timer or the messages that a transaction has used up, if this command is its part in
/// the shard of their user.
fn handlers_of(command: &LoggedCommand<'_>) -> Option<HandlerRuns> {
    let record = command.record;
    let is_batch = record.cause() == Cause::Message && record.timer_source.is_empty();
    let keys = if is_batch {
        delivered_by_batch(command)
    } else {
        vec![handler_of(command)?.record_key]
    };

    let mut record_keys: BTreeMap<Bytes, Vec<Bytes>> = BTreeMap::new();
    for key in keys {
        let receiver = id_of_record(&key)?.receiver;
        record_keys.entry(receiver).or_default().push(key);
    }
    (!record_keys.is_empty()).then(|| HandlerRuns {
        user: Bytes::copy_from_slice(&record.routing_key),
        record_keys,
    })
}

/// Returns the keys of the messages that a part of a batch deletes. A batch commits in its
/// receivers' shard, so only its unlock has any.
fn delivered_by_batch(command: &LoggedCommand<'_>) -> Vec<Bytes> {
    let is_of_sender = |id: TimerId| id.user == command.record.routing_key;
    let deletions = command.effects.iter().filter(|effect| {
        matches!(effect.change, Some(Change::Delete(_)))
            && is_timer_entry(effect.table(), &effect.key)
            && id_of_record(&effect.key).is_some_and(is_of_sender)
    });
    deletions
        .map(|effect| Bytes::copy_from_slice(&effect.key))
        .collect()
}

/// A timer, or a message that had a transaction of its own.
pub(super) struct HandlerRun {
    pub(super) user: Bytes,
    pub(super) record_key: Bytes,
}

/// Returns the timer or the single message that a command has run, if it has run one.
pub(super) fn handler_of(command: &LoggedCommand<'_>) -> Option<HandlerRun> {
    let record = command.record;
    if !matches!(record.cause(), Cause::Timer | Cause::Message) || command.is_unlock() {
        return None;
    }

    // The handler may have stored the record again, and others before it. Of the messages in one
    // queue, the delivered one is written first.
    let has_run = |id: TimerId| {
        let is_message = !id.receiver.is_empty();
        id.user == record.routing_key
            && is_message == (record.cause() == Cause::Message)
            && *source_name(&id) == record.timer_source
    };
    let write = command.effects.iter().find(|effect| {
        is_timer_entry(effect.table(), &effect.key)
            && id_of_record(&effect.key).is_some_and(has_run)
    })?;
    Some(HandlerRun {
        user: Bytes::copy_from_slice(&record.routing_key),
        record_key: Bytes::copy_from_slice(&write.key),
    })
}
