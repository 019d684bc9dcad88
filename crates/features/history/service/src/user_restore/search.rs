//! Finds the users whom a release, a procedure, a request or a restore has changed, and for each
//! the moment before the first such change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_encryption::KeyRing;
use cirrus_kv::restoring::USERS_MAX;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{CommandRecord, LogCursor};
use cirrus_proto::v1::change_search::MadeBy;
use cirrus_proto::v1::{
    ChangeSearch, Moment, RequestId, RestoreState, SearchResult, SlotRange, SqlDatabase,
    UserToRestore,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, refused, time_with_ms};
use cirrus_routing::REQUEST_TIMEOUT;
use tokio::time::Instant;

use super::UserRestore;
use super::partner_search::{changed_users, is_deletion_step, is_published_restore};
use super::procedures::{Involvement, Procedures};
use super::restore_id::backup_number_of;
use super::timelines::Position;
use crate::changes::filter::ProcedurePattern;
use crate::log_reader::{LogStart, cursors_after};

/// A request is first sought among the changes of this time, since it is usually recent.
const RECENT_MS: u64 = 24 * 3600 * 1000;
/// The search for a library's version begins with a backup that is this much older than its upload,
/// since a backup copies the shards one after the other.
const BEFORE_UPLOAD_MS: u64 = 10_000;
/// Maximum number of users whom one search may find, including those who are left out.
const FOUND_USERS_MAX: usize = 500_000;
const LEFT_OUT_USERS_SHOWN: usize = 1000;
const INVALID_NAMES_SHOWN: usize = 100;

/// What has made the changes that are to be undone.
enum Author {
    Procedures(Procedures),
    Request(RequestId),
    Restore(u64),
}

impl Author {
    fn involvement_in(&self, record: &CommandRecord) -> Involvement {
        let has_made = match self {
            Author::Procedures(procedures) => return procedures.involvement_in(record),
            Author::Request(id) => {
                record.client_id == id.client_id && record.sequence == id.sequence
            }
            Author::Restore(id) => is_published_restore(record) && record.transaction_id == *id,
        };
        if has_made {
            Involvement::Yes
        } else {
            Involvement::No
        }
    }

    /// Whether the search singles out the command that has deleted a user. A whole release or
    /// library does not, since users also close their accounts on purpose while it runs.
    fn names_deletion(&self, record: &CommandRecord) -> bool {
        match self {
            Author::Procedures(procedures) => procedures.names_function_of(record),
            Author::Request(_) | Author::Restore(_) => {
                self.involvement_in(record) == Involvement::Yes
            }
        }
    }
}

/// Tracks whether a user's data is damaged, which means that it contains one of the changes that
/// are to be undone. A restore may remove these changes, or bring them back. The user's deletion
/// removes them.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// The changes that have altered what [`Damage::begins_after`] returns, in their order.
    turns: Vec<Turn>,
    /// Set if the change to be undone is the restore of this one database. The user's other data is
    /// then not damaged, and must keep its changes.
    only_database: Option<SqlDatabase>,
}

/// A change after which a user's damage begins at another moment, or is gone.
#[derive(Debug)]
struct Turn {
    position: Position,
    /// What [`Damage::begins_after`] returns from then on.
    begins_after: Option<Moment>,
    /// Whether the change is a step of the user's deletion.
    is_deletion: bool,
}

impl Damage {
    /// Returns the moment before the first change to be undone that the data contains now; `None`
    /// if it contains no such change.
    fn begins_after(&self) -> Option<Moment> {
        self.turns.last()?.begins_after
    }

    /// Returns what [`Damage::begins_after`] returned at a past moment.
    pub(super) fn as_of(&self, moment: Moment) -> Option<Moment> {
        let included = self
            .turns
            .iter()
            .take_while(|turn| turn.position.is_included_in(moment));
        let last_turn = included.last()?;
        last_turn.begins_after
    }

    /// Whether the damage is gone because the user was deleted.
    fn has_ended_by_deletion(&self) -> bool {
        self.turns.last().is_some_and(|turn| turn.is_deletion)
    }

    /// Returns the moment before the user's first damage, if a restore or a deletion has ever
    /// changed that.
    pub(super) fn restored_since(&self) -> Option<Moment> {
        match &self.turns[..] {
            [first, _, ..] => first.begins_after,
            _ => None,
        }
    }

    /// Adds a change that is to be undone. Only the first one counts, since undoing it also undoes
    /// the later ones.
    fn add_change(&mut self, command: &LoggedCommand<'_>) {
        if self.begins_after().is_none() {
            let moment = Moment::exactly_before(command.address, command.at_ms);
            self.add_turn(command, Some(moment));
            self.only_database = restored_database(command.record);
        }
    }

    /// Whether a restore has replaced all the data that is damaged.
    fn is_covered_by(&self, restore: &CommandRecord) -> bool {
        let database = restored_database(restore);
        database.is_none() || database == self.only_database
    }

    /// Adds a restore. The data is as damaged as it was at the restored moment, and not at all if
    /// it is another user's.
    fn add_restore(&mut self, command: &LoggedCommand<'_>) {
        let restored_to = command.record.restored_to;
        let begins_after = restored_to.and_then(|moment| self.as_of(moment));
        self.add_turn(command, begins_after);
    }

    /// Adds a restore that has followed the one which is to be undone. Going back even further does
    /// not undo that one, since what it has replaced is then still missing.
    fn add_later_restore(&mut self, command: &LoggedCommand<'_>) {
        let Some(first) = self.turns.first() else {
            return;
        };
        let begins_after = match command.record.restored_to {
            Some(moment) if moment.before == Some(first.position.address) => None,
            Some(moment) if first.position.is_included_in(moment) => self.as_of(moment),
            _ => first.begins_after,
        };
        self.add_turn(command, begins_after);
    }

    fn add_turn(&mut self, command: &LoggedCommand<'_>, begins_after: Option<Moment>) {
        if begins_after == self.begins_after() {
            return;
        }
        self.turns.push(Turn {
            position: Position::of(command),
            begins_after,
            is_deletion: begins_after.is_none() && is_deletion_step(command),
        });
    }
}

/// Returns the database of a command that has restored only this one.
fn restored_database(record: &CommandRecord) -> Option<SqlDatabase> {
    if !is_published_restore(record) || record.dbname.is_empty() {
        return None;
    }
    Some(SqlDatabase {
        dbfile: record.dbfile,
        user: Bytes::copy_from_slice(&record.routing_key),
        dbname: record.dbname.clone(),
    })
}

/// Collects the damage of each user from the log.
struct Survey {
    author: Author,
    /// The users whose changes count. If there are none, those of all users do.
    named_users: BTreeSet<Bytes>,
    /// Earlier changes do not count.
    since_ms: u64,
    damages: BTreeMap<Bytes, Damage>,
}

impl Survey {
    fn add(&mut self, command: &LoggedCommand<'_>, ring: Option<&KeyRing>) -> Result<(), Failure> {
        let record = command.record;
        let is_lasting_deletion = self.heeds_later_changes()
            && is_deletion_step(command)
            && !self.author.names_deletion(record);
        let involvement = self.author.involvement_in(record);

        if is_lasting_deletion {
            // Whoever has the name afterwards begins without damage.
            if let Some(damage) = self.damages.get_mut(&record.routing_key) {
                damage.add_turn(command, None);
            }
        } else if involvement != Involvement::No && command.at_ms >= self.since_ms {
            for user in changed_users(command, ring) {
                if self.named_users.is_empty() || self.named_users.contains(&user) {
                    check_is_known(involvement, record)?;
                    self.damages.entry(user).or_default().add_change(command);
                }
            }
        } else if self.heeds_later_changes()
            && is_published_restore(record)
            && let Some(damage) = self.damages.get_mut(&record.routing_key)
            && damage.is_covered_by(record)
        {
            match self.author {
                Author::Restore(_) => damage.add_later_restore(command),
                Author::Procedures(_) | Author::Request(_) => damage.add_restore(command),
            }
        }

        if self.damages.len() > FOUND_USERS_MAX {
            let text = format!(
                "cannot undo changes that affect more than {FOUND_USERS_MAX} users: list the users \
                 to restore, or restore the whole cluster"
            );
            return Err(Failure::new(Reason::ResultTooLarge, text));
        }
        Ok(())
    }

    /// Whether users are left out if a restore has undone their damage, so that repeating a request
    /// does not undo the writes since then, or if they were deleted. Named users are restored in
    /// any case.
    fn heeds_later_changes(&self) -> bool {
        self.named_users.is_empty()
    }
}

/// Fails unless it is known whether a change is to be undone. Guessing would either leave damage,
/// or undo good changes.
fn check_is_known(involvement: Involvement, record: &CommandRecord) -> Result<(), Failure> {
    let Involvement::Unknown(explanation) = involvement else {
        return Ok(());
    };
    let text = format!(
        "cannot tell whether to undo the changes of {} in version {}: that version {explanation}. \
         To leave out all calls through require, add --direct-calls-only",
        record.procedure, record.library_version
    );
    Err(refused(text))
}

/// The outcome of a search.
pub(super) struct Found {
    /// For the client.
    pub(super) result: SearchResult,
    pub(super) users: Vec<UserToRestore>,
    /// Those of all users with valid names, including the ones who are left out. The damage of a
    /// single database is not among them.
    pub(super) damages: BTreeMap<Bytes, Damage>,
}

impl UserRestore {
    /// Searches the history for the users to restore.
    pub(super) async fn search(&self, search: &ChangeSearch) -> Result<Found, Failure> {
        if search.users.len() > USERS_MAX {
            let count = search.users.len();
            let problem = format!("has {count} users, above the limit of {USERS_MAX}");
            return Err(Failure::invalid_field("search.users", problem));
        }
        let mut survey = Survey {
            author: self.author_of(search).await?,
            named_users: search.users.iter().cloned().collect(),
            since_ms: 0,
            damages: BTreeMap::new(),
        };

        let named_users = survey.named_users.iter();
        let slots: BTreeSet<u32> = named_users
            .map(|user| SlotRange::of_user(user).first)
            .collect();
        let has_user = |range: SlotRange| {
            slots.is_empty() || slots.range(range.first..=range.last).next().is_some()
        };
        self.past.await_unlocks(has_user, u64::MAX).await?;

        let is_request = matches!(survey.author, Author::Request(_));
        let mut begins_at_ms = 0;
        if is_request && search.since_ms.is_none() {
            let recent_ms = self.path.cluster.now_ms().saturating_sub(RECENT_MS);
            self.survey(&mut survey, Some(recent_ms), has_user).await?;
        }
        if survey.damages.is_empty() {
            begins_at_ms = self.survey(&mut survey, search.since_ms, has_user).await?;
        }

        let mut found = self.evaluate(survey);
        found.result.begins_at_ms = begins_at_ms;
        if !search.as_user.is_empty() {
            found.copy_to(&search.as_user)?;
        }
        Ok(found)
    }

    /// Adds the changes since a time, or else all changes, to a survey. If the history begins later
    /// than that, returns its beginning; otherwise 0.
    async fn survey(
        &self,
        survey: &mut Survey,
        since_ms: Option<u64>,
        has_user: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<u64, Failure> {
        let start = self.start_of(&survey.author, since_ms, has_user).await?;
        let since_ms = since_ms.unwrap_or(0);
        survey.since_ms = since_ms;

        let ring = self.past.keys.ring()?;
        let add = |command: &LoggedCommand<'_>, _: &LogCursor| survey.add(command, ring.as_deref());
        let mut log = self.past.log_reader();
        log.visit(start.cursors, since_ms, has_user, add).await?;
        Ok(start.begins_at_ms)
    }

    async fn author_of(&self, search: &ChangeSearch) -> Result<Author, Failure> {
        match &search.made_by {
            Some(MadeBy::Procedure(text)) => {
                Ok(Author::Procedures(self.procedures(text, search).await?))
            }
            Some(MadeBy::Request(id)) if !id.client_id.is_empty() => {
                Ok(Author::Request(id.clone()))
            }
            Some(MadeBy::RestoreId(id)) if *id != 0 => Ok(Author::Restore(*id)),
            _ => Err(Failure::invalid_field(
                "search.made_by",
                "must be set to one of procedure, request (with a client_id) and restore_id (not \
                 0), to select the changes to undo",
            )),
        }
    }

    /// Returns the procedures that a text names, by a catalog with all acknowledged releases.
    async fn procedures(&self, text: &str, search: &ChangeSearch) -> Result<Procedures, Failure> {
        let pattern = ProcedurePattern::parse(text)?;

        // This deadline is not the client's, which should try again.
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        if let Err(mut failure) = self.path.catch_up_with_catalog(deadline).await {
            if failure.reason == Reason::DeadlineExceeded {
                failure.reason = Reason::NotReady;
            }
            return Err(failure);
        }

        let catalog = self.path.cluster.catalog()?;
        catalog.read(|reads| {
            let mut procedures = Procedures::resolve(pattern, reads)?;
            if !search.direct_calls_only {
                procedures.add_dependants(reads)?;
            }
            Ok(procedures)
        })
    }

    /// Returns the places in the logs after which all of an author's changes since a time come.
    /// Fails if the history may lack some changes of procedures.
    async fn start_of(
        &self,
        author: &Author,
        since_ms: Option<u64>,
        has_user: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<LogStart, Failure> {
        let log = self.past.log_reader();
        let procedures = match (author, since_ms) {
            (Author::Procedures(procedures), _) => procedures,
            (Author::Restore(id), None) => return self.start_before_restore(*id).await,
            _ => return log.start_at(since_ms.unwrap_or(0), has_user).await,
        };

        // Without a version, the calls of versions that were deleted since may be older still.
        let uploaded_ms = procedures.uploaded_at_ms.unwrap_or(0);
        let earliest_call_ms = if procedures.names_versions() {
            uploaded_ms
        } else {
            0
        };
        let since_ms = since_ms.unwrap_or(0);
        let start_ms = since_ms.max(earliest_call_ms.saturating_sub(BEFORE_UPLOAD_MS));
        let mut start = log.start_at(start_ms, has_user).await?;

        start.begins_at_ms = start.begins_at_ms.max(self.restored_at_ms());
        if start.begins_at_ms > since_ms.max(uploaded_ms) {
            return Err(begins_too_late(start.begins_at_ms));
        }
        if start.begins_at_ms <= since_ms.max(earliest_call_ms) {
            start.begins_at_ms = 0;
        }
        Ok(start)
    }

    /// Returns when the cluster was restored from a backup, which brings no history; 0 if never.
    fn restored_at_ms(&self) -> u64 {
        let layout = self.path.cluster.layout();
        let restore = layout
            .restore()
            .filter(|job| job.state() == RestoreState::Done);
        restore.map_or(0, |job| job.begun_at_ms)
    }

    /// Returns the places in the logs after which all changes of a restore come.
    pub(super) async fn start_before_restore(&self, restore_id: u64) -> Result<LogStart, Failure> {
        let archive = self.past.archive().await?;
        let number = backup_number_of(restore_id);
        if !archive.backup_numbers().await?.contains(&number) {
            let text = format!(
                "restore {} is unknown: its id refers to backup {number}, which {} does not have; \
                 check the id with `cirrus history`",
                transaction_text(restore_id),
                archive.url()
            );
            return Err(Failure::new(Reason::HistoryPurged, text));
        }
        Ok(LogStart {
            cursors: cursors_after(&archive.manifest(number).await?),
            begins_at_ms: 0,
        })
    }

    /// Whether the archive, as far as it has come, has the logs that the undo of a restore reads.
    pub(super) async fn has_history_of(&self, restore_id: u64) -> Result<bool, Failure> {
        let start = match self.start_before_restore(restore_id).await {
            Ok(start) => start,
            // An undo would fail in the same way.
            Err(failure) if failure.is_permanent() => return Ok(false),
            Err(failure) => return Err(failure),
        };
        let archive = self.past.archive().await?;
        let gaps = archive.versioned_end().await?.end.gaps;

        let meets_gap = |cursor: &LogCursor| {
            let mut own_gaps = gaps.iter().filter(|gap| gap.shard_id == cursor.shard_id);
            cursor.shard_id != CATALOG_SHARD && own_gaps.any(|gap| gap.last_index > cursor.index)
        };
        Ok(!start.cursors.iter().any(meets_gap))
    }

    /// Like [`Self::has_history_of`], but reads the logs as an undo would. So it also finds a gap
    /// that the archive has not recorded yet.
    pub(super) async fn can_read_logs_of(&self, restore_id: u64) -> Result<bool, Failure> {
        match self.read_logs_of(restore_id).await {
            Ok(()) => Ok(true),
            Err(failure) if failure.is_permanent() => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    async fn read_logs_of(&self, restore_id: u64) -> Result<(), Failure> {
        let start = self.start_before_restore(restore_id).await?;
        let ignore = |_: &LoggedCommand<'_>, _: &LogCursor| Ok(());
        let mut log = self.past.log_reader();
        log.visit(start.cursors, 0, |_| true, ignore).await?;
        Ok(())
    }

    /// Sorts the users of a survey into those who are restored, and those who are left out.
    fn evaluate(&self, survey: Survey) -> Found {
        let mut found = Found {
            result: SearchResult {
                since_ms: survey.since_ms,
                ..SearchResult::default()
            },
            users: Vec::new(),
            damages: BTreeMap::new(),
        };
        let named_users = survey.named_users.into_iter();
        let result = &mut found.result;
        if let Author::Procedures(procedures) = survey.author {
            result.dependent_versions = procedures.dependent_versions();
            result.running_versions = procedures.running_versions;
            result.running_project = procedures.running_project;
        }

        result.unchanged_users = named_users
            .filter(|user| !survey.damages.contains_key(user))
            .collect();
        if !result.unchanged_users.is_empty() {
            return found;
        }

        for (name, damage) in survey.damages {
            let user = UserToRestore {
                user: name.clone(),
                moment: damage.begins_after(),
                only_database: damage.only_database.clone(),
                ..UserToRestore::default()
            };

            // A key without a hash tag is its own routing key, which may be no user's name.
            if self.check_name(&name).is_err() {
                result.invalid_name_count += 1;
                if result.invalid_names.len() < INVALID_NAMES_SHOWN {
                    result.invalid_names.push(user);
                }
                continue;
            }

            if user.moment.is_some() {
                result.user_count += 1;
                found.users.push(user);
            } else if damage.has_ended_by_deletion() {
                result.deleted_count += 1;
                if result.deleted_users.len() < LEFT_OUT_USERS_SHOWN {
                    result.deleted_users.push(name.clone());
                }
            } else {
                result.restored_count += 1;
                if result.restored_users.len() < LEFT_OUT_USERS_SHOWN {
                    result.restored_users.push(name.clone());
                }
            }

            // The return of one database is an ordinary write, for which no partners are sought.
            if damage.only_database.is_none() {
                found.damages.insert(name, damage);
            }
        }
        found
    }
}

impl Found {
    /// Makes the user who was found the original of a copy.
    fn copy_to(&mut self, name: &Bytes) -> Result<(), Failure> {
        self.damages.clear();
        match &mut self.users[..] {
            [] => Ok(()),
            [user] if user.user == *name => Err(Failure::invalid_field(
                "as_user",
                "must differ from the name of the user that is copied",
            )),
            [user] => {
                // A copy always has all of a user's data.
                user.only_database = None;
                user.as_user = name.clone();
                Ok(())
            }
            users => {
                let problem = format!(
                    "requires exactly one user to copy, not {}; name a single user",
                    users.len()
                );
                Err(Failure::invalid_field("as_user", problem))
            }
        }
    }
}

/// Returns the failure of a search that may miss the first changes of its procedures.
fn begins_too_late(begins_at_ms: u64) -> Failure {
    let time = time_with_ms(begins_at_ms);
    let text = format!(
        "cannot undo all changes of these procedures: the history only begins at {time}, and the \
         procedures may have run before. To undo only the later changes, add --since {time}"
    );
    Failure::new(Reason::HistoryPurged, text)
}
