//! `cirrus restore-user` and `cirrus fork-user`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::v1::{
    DatabaseDifference, KeyDifference, Moment, RestoreUsersRequest, RestoreUsersResponse,
    SearchResult, UserDifference, UserRestoreJob, UserToRestore,
};
use cirrus_client::{Client, ClientError, Failure, Reason};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::json::{array, null_if_unset, object_with_bytes};
use cirrus_proto::{counted, json_object};
use serde_json::Value;

use super::aftermath::{Aftermath, Ending, undo_command};
use super::partners::{self, Treatment};
use super::search::{self, search_of};
use super::{WHAT_A_USER_IS, database_name, shell_words, timers, user_jobs};
use crate::arguments::{ForkUserArgs, Format, Global, RestoreUserArgs};
use crate::failure::{CommandError, Outcome};
use crate::moments::now_ms;
use crate::output::{self, argument_bytes, cell, insert_bytes, shell_cell, time_with_ms};

pub(crate) async fn fork(global: &Global, arguments: ForkUserArgs) -> Outcome {
    let user = argument_bytes(arguments.user);
    let as_user = name_of_copy(&user, argument_bytes(arguments.new_user))?;
    let copy = UserToRestore {
        user,
        moment: arguments.at.map(Moment::at),
        as_user,
        ..UserToRestore::default()
    };

    let request = RestoreUsersRequest {
        users: vec![copy],
        dry_run: arguments.options.dry_run,
        replace: arguments.options.replace,
        ..RestoreUsersRequest::default()
    };
    let client = global.client().await?;
    run(global, &client, request).await
}

pub(crate) async fn restore(global: &Global, arguments: RestoreUserArgs) -> Outcome {
    let named_users: BTreeSet<Bytes> = arguments
        .users
        .iter()
        .cloned()
        .map(argument_bytes)
        .collect();

    // With an empty name, each user is restored in place.
    let mut as_user = Bytes::new();
    if let Some(name) = arguments.as_user.clone() {
        if named_users.len() > 1 {
            let problem = format!("--as requires exactly one user, got {}", named_users.len());
            return Err(CommandError::local(problem));
        }
        // Without a named user, the node compares the name with the one that it finds.
        let user = named_users.first().cloned().unwrap_or_default();
        as_user = name_of_copy(&user, argument_bytes(name))?;
    }

    let mut request = RestoreUsersRequest {
        dry_run: arguments.options.dry_run,
        replace: arguments.options.replace,
        with_partners: arguments.with_partners,
        without_partners: arguments.without_partners,
        // During a rolling upgrade, a node of version 0.4 only stops if it is asked to.
        stop_at_partners: !arguments.with_partners && !arguments.without_partners,
        ..RestoreUsersRequest::default()
    };
    match arguments.at {
        Some(at_ms) => {
            let to_restore = |user| UserToRestore {
                user,
                moment: Some(Moment::at(at_ms)),
                as_user: as_user.clone(),
                ..UserToRestore::default()
            };
            request.users = named_users.into_iter().map(to_restore).collect();
        }
        None => request.search = Some(search_of(&arguments, named_users, as_user)),
    }

    let client = global.client().await?;
    run(global, &client, request).await
}

/// Checks the name for a copy of a user, and returns it. Refuses an empty name and the user's own,
/// since with those the request would overwrite the user instead of making a copy.
fn name_of_copy(user: &Bytes, name: Bytes) -> Result<Bytes, CommandError> {
    if name.is_empty() || name == user {
        return Err(CommandError::local(
            "the copy's name must not be empty, and must differ from the original user's name",
        ));
    }
    Ok(name)
}

/// Sends the request, and prints each user's difference as it arrives, and then a summary.
pub(crate) async fn run(global: &Global, client: &Client, request: RestoreUsersRequest) -> Outcome {
    let search = request.search.clone();
    let mut report = Report::new(global.output, &request);
    let outcome = client
        .admin()
        .restore_users(request, |message| report.add(message))
        .await;

    if let Err(error) = outcome {
        let Some(restore_id) = report.job_that_outlives(&error) else {
            return Err(report.failure(client, error).await);
        };
        output::explain(format!(
            "{}. Waiting for the cluster, which does not report the further users one by one.",
            output::on_one_line(&error.message)
        ));
        return user_jobs::follow(global, client, restore_id).await;
    }
    if let Some(error) = report.print_error {
        return Err(error.into());
    }
    if let Some(search) = &search {
        let found = report.found.clone().unwrap_or_default();
        search::check_has_found(search, &found)?;
        // The search has left out all users that it found, and has said why.
        if report.finished_count == 0 {
            return Ok(ExitCode::SUCCESS);
        }
    }

    if global.output == Format::Table {
        output::line(report.summary())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the messages of a running restore, and remembers how far it is.
struct Report {
    format: Format,
    dry_run: bool,
    with_partners: bool,
    stops_at_partners: bool,
    is_copy: bool,
    /// The number of users in the request, without their partners.
    requested_count: usize,
    /// What the request's search has found, once that is known.
    found: Option<SearchResult>,
    /// Known once the first user is about to change.
    restore_id: Option<u64>,
    /// Whether the cluster finishes the restore by itself.
    is_job: bool,
    began_ms: u64,
    finished_count: usize,
    /// The finished users whose data has changed, or would change in a dry run.
    changed_users: BTreeSet<Bytes>,
    /// Whether one of the finished users is too large for an undo.
    is_too_large_to_undo: bool,
    /// Whether the history lacks what an undo would need.
    has_incomplete_history: bool,
    /// Why printing has failed. It is reported at the end, since a closed pipe must not stop the
    /// restore halfway.
    print_error: Option<io::Error>,
}

impl Report {
    fn new(format: Format, request: &RestoreUsersRequest) -> Report {
        let search = request.search.as_ref();
        let mut copy_names = request.users.iter().map(|user| &user.as_user);
        let is_copy = copy_names.any(|name| !name.is_empty())
            || search.is_some_and(|search| !search.as_user.is_empty());

        Report {
            format,
            dry_run: request.dry_run,
            with_partners: request.with_partners,
            stops_at_partners: request.stop_at_partners,
            is_copy,
            requested_count: request.users.len(),
            found: None,
            restore_id: None,
            is_job: false,
            began_ms: now_ms(),
            finished_count: 0,
            changed_users: BTreeSet::new(),
            is_too_large_to_undo: false,
            has_incomplete_history: false,
            print_error: None,
        }
    }

    /// Prints and counts a message from the node.
    fn add(&mut self, message: RestoreUsersResponse) {
        if let Some(found) = message.found {
            search::explain_dependants(&found);
            search::warn_if_running(&found);
            search::explain_left_out(&found);
            self.requested_count = found.user_count as usize;
            self.found = Some(found);
        }

        if message.restore_id != 0 {
            self.restore_id = Some(message.restore_id);
            self.is_job = message.is_job;
            self.has_incomplete_history = message.has_incomplete_history;
            if let Some(note) = self.note_on_interruption(message.restore_id)
                && self.format == Format::Table
            {
                output::explain(note);
            }
        }

        if message.has_skipped_erased_user {
            output::explain("A user was erased during the restore, and is left out.");
        }

        if let Some(found) = message.partners {
            let treatment = if self.with_partners {
                Treatment::Restored
            } else if self.stops_at_partners && !found.are_late {
                Treatment::Undecided
            } else {
                Treatment::Unchanged
            };
            if self.print_error.is_none() {
                self.print_error =
                    partners::print(self.format, &found, treatment, self.dry_run).err();
            }
        }

        if let Some(difference) = message.finished {
            self.finished_count += 1;
            self.is_too_large_to_undo |= difference.is_too_large_to_undo;
            let has_changed = difference.key_count > 0
                || difference.timer_count > 0
                || !difference.databases.is_empty();
            if has_changed {
                self.changed_users.insert(difference.user.clone());
            }
            if self.print_error.is_none() {
                self.print_error = self.print_difference(&difference).err();
            }
        }
    }

    /// Says what Ctrl-C would do, since Ctrl-C itself prints nothing.
    fn note_on_interruption(&self, restore_id: u64) -> Option<String> {
        if !self.is_job {
            // Half of such a restore leaves transactions split.
            let advice = self.aftermath().describe(Ending::Unfinished);
            let note = format!("If this is interrupted: {advice}");
            return self.with_partners.then_some(note);
        }
        if !io::stderr().is_terminal() {
            return None;
        }
        let name = UserRestoreJob::name_of(restore_id);
        Some(format!(
            "The cluster continues if this command ends. To stop it: `cirrus jobs cancel {name}`."
        ))
    }

    /// Returns the id of the restore if the cluster goes on with it after this error.
    fn job_that_outlives(&self, error: &ClientError) -> Option<u64> {
        let has_ended = error.failure.as_ref().is_some_and(Failure::is_permanent);
        self.restore_id.filter(|_| self.is_job && !has_ended)
    }

    fn print_difference(&self, difference: &UserDifference) -> io::Result<()> {
        match self.format {
            Format::Json => output::json(&difference_object(
                difference,
                self.dry_run,
                self.restore_id,
            )),
            Format::Table if self.dry_run => output::line(detailed_text(difference)),
            Format::Table => output::line(brief_text(difference)),
        }
    }

    /// Returns the error of a restore that has failed, with a note on how far it has come.
    async fn failure(&self, client: &Client, error: ClientError) -> CommandError {
        // The cluster knows more about a job. If it does not answer, the messages have to do.
        if let Some(restore_id) = self.restore_id.filter(|_| self.is_job)
            && let Ok(job) = user_jobs::find(client, restore_id).await
        {
            return user_jobs::explain_failure(&job, error.into());
        }

        let finished = self.finished_count;
        // The first user may have changed, although its message has not arrived.
        let may_have_begun = finished > 0 || self.restore_id.is_some();
        if !may_have_begun || self.dry_run || self.is_copy {
            return error.into();
        }

        // With partners, more users are restored than the request names.
        let progress = if self.with_partners {
            format!("Users who are done: {finished}")
        } else {
            format!("{finished} of {} users are done", self.requested_count)
        };
        let reason = error.failure.as_ref().map(|failure| failure.reason);
        let mut aftermath = self.aftermath();
        aftermath.has_missed_history = reason == Some(Reason::HistoryPurged);

        let note = format!("{progress}. {}", aftermath.describe(Ending::Unfinished));
        let error = CommandError::from(error).map_message(|message| format!("{message}. {note}"));
        match self.restore_id {
            Some(id) => error.with("restore_id", transaction_text(id)),
            None => error,
        }
    }

    fn aftermath(&self) -> Aftermath {
        let command = match self.restore_id {
            Some(id) => undo_command(id, self.with_partners),
            None => {
                let began = time_with_ms(self.began_ms);
                let users = shell_words(&self.changed_users);
                format!("cirrus restore-user --at {began} {users}")
            }
        };
        Aftermath {
            is_copy: self.is_copy,
            with_partners: self.with_partners,
            is_too_large_to_undo: self.is_too_large_to_undo,
            has_incomplete_history: self.has_incomplete_history,
            has_missed_history: false,
            undo_command: command,
        }
    }

    /// Returns the last line of a restore that has succeeded.
    fn summary(&self) -> String {
        let users = counted(self.changed_users.len(), "user");
        if self.dry_run {
            format!("This was a dry run: nothing has changed. {users} would change.")
        } else if self.changed_users.is_empty() && !self.is_copy {
            format!("Nothing had to change. {WHAT_A_USER_IS}")
        } else {
            self.aftermath().describe(Ending::Complete { users })
        }
    }
}

/// Returns a line such as "ada: 2 keys, 1 database".
fn counts_text(difference: &UserDifference) -> String {
    let mut text = format!(
        "{}: {}, {}",
        cell(&difference.user),
        counted(difference.key_count, "key"),
        counted(difference.databases.len(), "database")
    );
    if difference.timer_count > 0 {
        text.push_str(&format!(", {}", timers::count_text(difference.timer_count)));
    }
    text
}

/// Returns a line for each consequence that an operator may not expect.
fn warning_lines(difference: &UserDifference) -> Vec<String> {
    let mut lines = timers::warning_lines(difference);
    if difference.is_too_large_to_undo {
        let warning = "  too large to undo: only `cirrus restore` brings back what is replaced";
        lines.push(warning.to_owned());
    }
    lines
}

/// Returns the counts, followed by the warnings.
fn brief_text(difference: &UserDifference) -> String {
    let mut lines = vec![counts_text(difference)];
    lines.extend(warning_lines(difference));
    lines.join("\n")
}

/// Returns the counts, followed by a line for each key, database, timer and message that differs.
fn detailed_text(difference: &UserDifference) -> String {
    let mut lines = vec![counts_text(difference)];

    for key in &difference.keys {
        let name = shell_cell(&key.key);
        let present = value_text(key.present.as_deref());
        let restored = value_text(key.restored.as_deref());
        lines.push(format!("  {name}: {present} → {restored}"));
    }

    // The node counts all keys that differ, but lists only the first ones.
    let listed_count = difference.keys.len() as u64;
    if difference.key_count > listed_count {
        let unlisted_count = difference.key_count - listed_count;
        lines.push(format!("  and {unlisted_count} more keys"));
    }

    for database in &difference.databases {
        let name = database_name(database.database.as_ref());
        lines.push(format!("  {name}: {}", database_text(database)));
    }
    lines.extend(timers::detail_lines(difference));
    lines.extend(warning_lines(difference));
    lines.join("\n")
}

fn value_text(value: Option<&[u8]>) -> String {
    match value {
        Some(bytes) => shell_cell(bytes),
        None => "(none)".to_owned(),
    }
}

/// Says what a restore does to a database.
fn database_text(database: &DatabaseDifference) -> String {
    let mut parts = Vec::new();
    if !database.is_present {
        parts.push("is created".to_owned());
    }
    if !database.is_restored {
        parts.push("is removed".to_owned());
    }
    for table in &database.tables {
        parts.push(format!(
            "table {} loses {} and gets {}",
            table.table,
            counted(table.rows_going, "row"),
            table.rows_returning
        ));
    }
    if !database.problem.is_empty() {
        parts.push(format!("the rows were not compared: {}", database.problem));
    }

    if parts.is_empty() {
        "has the same rows in other pages".to_owned()
    } else {
        output::on_one_line(&parts.join("; "))
    }
}

fn difference_object(difference: &UserDifference, dry_run: bool, restore_id: Option<u64>) -> Value {
    json_object!(difference {
        user,
        key_count,
        keys: array(&difference.keys, key_object),
        databases: array(&difference.databases, database_object),
        timer_count,
        due_timer_count,
        repeated_timer_count,
        paused_timer_count,
        uncopied_timer_count,
        timers: array(&difference.timers, timers::object),
        is_too_large_to_undo,
        dry_run: dry_run,
        restore_id: restore_id.map(transaction_text)
    })
}

fn key_object(key: &KeyDifference) -> Value {
    let mut object = object_with_bytes("key", &key.key);
    if let Some(value) = &key.present {
        insert_bytes(&mut object, "present", value);
    }
    if let Some(value) = &key.restored {
        insert_bytes(&mut object, "restored", value);
    }
    object.into()
}

fn database_object(difference: &DatabaseDifference) -> Value {
    let name = difference.database.clone().unwrap_or_default();

    json_object!(difference {
        dbname: name.dbname,
        dbfile: name.dbfile,
        is_present,
        is_restored,
        tables,
        problem: null_if_unset(&difference.problem)
    })
}
