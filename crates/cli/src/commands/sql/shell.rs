//! `cirrus sql shell`: runs typed statements and commands.

use std::io::{self, BufRead as _, BufWriter, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::sql::Connection;
use cirrus_client::v1::{SqlDatabase, SqlQueryStreamRequest};
use cirrus_client::{Client, Reason};
use cirrus_sql::text::{self, StatementKind, tokens};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use tokio::sync::mpsc;

use super::{dump, input, load, results, statement};
use crate::arguments::{Format, Global};
use crate::exported_database::ExportedDatabase;
use crate::failure::{CommandError, EXIT_ERROR, Outcome};
use crate::output;

const HELP: &str = "\
Statements end with a semicolon and may have several lines.
From BEGIN to COMMIT or ROLLBACK, the database's other writers wait.
.tables   the tables and views
.schema   the statements that create everything
.dump     the database as SQL text
.bail on  end a script at its first error
.help     this text
.quit     leave, as Ctrl-D does";

/// How often an open transaction is kept alive while the shell waits for input.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Maximum length of a dump's statements, in bytes. That of the largest database fits.
const DUMP_BYTES_MAX: usize = 3 << 30;
/// Maximum number of a script's lines that are read before they can run.
const READ_AHEAD_LINES: usize = 64;

/// The first words of statements that change what the statements after them do.
const CONTROL_KEYWORDS: [&str; 8] = [
    "begin",
    "commit",
    "end",
    "rollback",
    "savepoint",
    "release",
    "pragma",
    "attach",
];

/// Commands of SQLite's shell that change what the statements after them do.
const SETTING_COMMANDS: [&str; 10] = [
    ".bail",
    ".connection",
    ".dbconfig",
    ".import",
    ".limit",
    ".load",
    ".open",
    ".parameter",
    ".read",
    ".restore",
];

pub(super) async fn run(global: &Global, database: SqlDatabase, repair: bool) -> Outcome {
    let client = global.client().await?;
    let mut connection = client
        .database(&database.user, &database.dbname)
        .in_dbfile(database.dbfile)
        .connect();
    if repair {
        connection = connection.for_repair();
    }

    let shell = Shell {
        client,
        connection,
        database,
        format: global.output,
        is_script: !io::stdin().is_terminal(),
        bails: false,
        typed: String::new(),
        may_precede_dump: false,
        dump: None,
        failed: false,
        ended: false,
    };
    if shell.is_script {
        run_script(shell).await
    } else {
        run_interactively(shell).await
    }
}

async fn run_script(mut shell: Shell) -> Outcome {
    let mut lines = read_lines_in_background();
    let mut line_number = 0_u64;
    while let Some(read) = shell.wait_for(lines.recv()).await {
        line_number += 1;
        let line =
            String::from_utf8(read?).map_err(|_| format!("line {line_number} is not UTF-8"))?;
        shell.take_line(&line).await?;
        if shell.ended {
            break;
        }
    }

    shell.finish().await?;
    Ok(if shell.failed {
        ExitCode::from(EXIT_ERROR)
    } else {
        ExitCode::SUCCESS
    })
}

/// Reads standard input in another thread, so that this one can keep a transaction alive meanwhile.
fn read_lines_in_background() -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_LINES);
    std::thread::spawn(move || {
        // A carriage return may belong to a string, so it stays.
        for line in io::stdin().lock().split(b'\n') {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    receiver
}

async fn run_interactively(mut shell: Shell) -> Outcome {
    let mut editor = DefaultEditor::new().map_err(terminal_error)?;
    let history = history_file();
    if let Some(history) = &history {
        // Ignore a missing file: there is no history yet.
        let _ = editor.load_history(history);
    }
    output::explain(format!("{}: .help lists the commands", shell.name()));

    while !shell.ended {
        // The editor blocks, so it moves to another thread, and comes back with the input.
        let prompt = shell.prompt();
        let reading = tokio::task::spawn_blocking(move || (editor.readline(&prompt), editor));
        let (input, returned_editor) = shell.wait_for(reading).await.map_err(terminal_error)?;
        editor = returned_editor;

        match input {
            Ok(line) => {
                if !line.trim().is_empty() {
                    editor.add_history_entry(&line).map_err(terminal_error)?;
                }
                shell.take_line(&line).await?;
            }
            // Ctrl-C discards the typed text.
            Err(ReadlineError::Interrupted) => shell.typed.clear(),
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(terminal_error(error)),
        }
    }

    // Unlike the end of a script, a statement that a person has left unfinished does not run.
    shell.typed.clear();
    shell.finish().await?;

    if let Some(history) = &history
        && let Err(error) = editor.save_history(history)
    {
        output::explain(format!(
            "cannot save the shell history: {}: {error}",
            history.display()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn terminal_error(error: impl std::fmt::Display) -> CommandError {
    CommandError::local(format!("terminal error: {error}"))
}

fn history_file() -> Option<PathBuf> {
    std::env::home_dir().map(|home| home.join(".cirrus_sql_history"))
}

/// Whether a statement's result depends on what its connection has done before.
fn reads_connection_state(sql: &str) -> bool {
    let mut names = tokens(sql).filter_map(|token| token.name());
    names.any(|name| {
        let lowercase = name.to_ascii_lowercase();
        ["last_insert_rowid", "changes", "total_changes"].contains(&lowercase.as_str())
            || lowercase.starts_with("pragma_")
    })
}

/// The statements of a transaction that may be a dump. They have not run yet.
#[derive(Default)]
struct PossibleDump {
    /// The first one is BEGIN.
    statements: Vec<String>,
    bytes: usize,
}

struct Shell {
    client: Client,
    database: SqlDatabase,
    format: Format,
    /// Whether the input is a file or a pipe, and not a person.
    is_script: bool,
    /// Whether every error ends the script.
    bails: bool,
    /// The lines typed so far, if their statement is not complete yet.
    typed: String,
    connection: Connection,
    /// Whether the last statement was the pragma that a dump has before its BEGIN.
    may_precede_dump: bool,
    dump: Option<PossibleDump>,
    failed: bool,
    /// Whether to read no more input.
    ended: bool,
}

impl Shell {
    /// Returns USER/DBNAME.
    fn name(&self) -> String {
        let user = output::cell(&self.database.user);
        format!("{user}/{}", self.database.dbname)
    }

    fn prompt(&self) -> String {
        if !self.typed.is_empty() {
            "   ...> ".to_owned()
        } else if self.connection.in_transaction() {
            format!("{} (until COMMIT)> ", self.name())
        } else {
            format!("{}> ", self.name())
        }
    }

    /// Whether the input has begun a transaction, and not ended it.
    fn awaits_commit(&self) -> bool {
        self.dump.is_some() || self.connection.in_transaction()
    }

    /// Whether the shard's leader keeps a transaction or temporary tables for the connection.
    fn has_state_on_leader(&self) -> bool {
        !self.connection.state().handle.is_empty()
    }

    /// Waits for input, and keeps an open transaction alive meanwhile. A person types more slowly
    /// than a transaction may idle.
    async fn wait_for<T>(&mut self, input: impl Future<Output = T>) -> T {
        let mut input = std::pin::pin!(input);
        while self.connection.in_transaction() {
            if let Ok(arrived) = tokio::time::timeout(KEEP_ALIVE, &mut input).await {
                return arrived;
            }
            // The error is not printed, since the next statement gets the same one.
            if self.connection.keep_alive().await.is_err() {
                break;
            }
        }
        input.await
    }

    /// Processes a line, and runs the statements that it completes.
    async fn take_line(&mut self, line: &str) -> Result<(), CommandError> {
        let continues_statement = !self.typed.is_empty();
        if !continues_statement && line.trim_start().starts_with('.') {
            return self.dot_command(line.trim()).await;
        }

        self.typed.push_str(line);
        self.typed.push('\n');
        // Avoid parsing a long statement again for each of its lines: only a line with `;` or `*/`
        // can end a statement or a comment.
        let may_end_something = line.contains(';') || line.contains("*/");
        if continues_statement && !may_end_something {
            return Ok(());
        }

        let typed = std::mem::take(&mut self.typed);
        let (statements, unfinished) = text::split(&typed);
        for sql in statements {
            self.execute(sql).await?;
        }
        if !text::is_blank(unfinished) {
            self.typed = unfinished.trim_start().to_owned();
        }
        Ok(())
    }

    /// Runs the remaining text, since the last statement of a file needs no semicolon. Then closes
    /// the connection.
    async fn finish(&mut self) -> Result<(), CommandError> {
        let typed = std::mem::take(&mut self.typed);
        if !text::is_blank(&typed) {
            self.execute(typed.trim()).await?;
        }

        if self.awaits_commit() {
            self.report(CommandError::local(
                "the transaction has no COMMIT, so none of its statements takes effect; end the \
                 script with COMMIT",
            ));
        }
        Ok(self.connection.close().await?)
    }

    /// Runs a statement, or holds it back if it may be part of a dump.
    async fn execute(&mut self, sql: &str) -> Result<(), CommandError> {
        if self.may_begin_dump(sql) && self.database_is_missing().await {
            self.dump = Some(PossibleDump::default());
        }
        self.may_precede_dump = load::precedes_dump(sql);

        match self.dump.take() {
            // After the script has ended, a dump is dropped like everything else.
            _ if self.ended => Ok(()),
            Some(dump) => self.continue_dump(dump, sql).await,
            None => self.send(sql).await,
        }
    }

    /// Whether this is a script's plain BEGIN after a dump's pragma, with nothing else under way.
    fn may_begin_dump(&self, sql: &str) -> bool {
        let is_plain_begin = StatementKind::of(sql) == StatementKind::Begin
            && tokens(sql).all(|word| word.is_any(&["begin", "transaction"]));
        let looks_like_dump = self.may_precede_dump && is_plain_begin;
        let is_idle = self.dump.is_none() && !self.has_state_on_leader();
        self.is_script && looks_like_dump && is_idle
    }

    async fn database_is_missing(&self) -> bool {
        let database = self.database.clone();
        let description = self.client.admin().describe_database(database).await;
        description.is_err_and(|error| error.reason() == Some(Reason::DatabaseNotFound))
    }

    /// Holds one more statement back. At the end of the transaction, stores it as a dump if it is
    /// one, and otherwise runs its statements.
    async fn continue_dump(
        &mut self,
        mut dump: PossibleDump,
        sql: &str,
    ) -> Result<(), CommandError> {
        let kind = StatementKind::of(sql);
        if kind == StatementKind::Commit {
            let after_begin = &dump.statements[1..];
            if load::is_dump(after_begin) {
                return self.load(after_begin, sql).await;
            }
        }

        dump.statements.push(sql.to_owned());
        let ends_transaction = matches!(kind, StatementKind::Commit | StatementKind::Rollback);
        if !ends_transaction && dump.bytes <= DUMP_BYTES_MAX {
            dump.bytes += sql.len();
            self.dump = Some(dump);
            return Ok(());
        }

        // This is no dump after all, or it is too large for one.
        for held_back in dump.statements {
            self.send(&held_back).await?;
        }
        Ok(())
    }

    /// Stores a dump as a new database, and prints the outcome.
    async fn load(&mut self, statements: &[String], commit: &str) -> Result<(), CommandError> {
        let size_bytes = match self.import_dump(statements, commit).await {
            Ok(size_bytes) => size_bytes,
            Err(error) => {
                self.report_and_end_script(error);
                return Ok(());
            }
        };

        match self.format {
            Format::Json => output::json(&serde_json::json!({ "size_bytes": size_bytes }))?,
            Format::Table => output::explain(format!("{size_bytes} bytes stored")),
        }
        Ok(())
    }

    /// Builds a file from a dump, and imports it. Returns the database's size in bytes.
    async fn import_dump(
        &mut self,
        statements: &[String],
        commit: &str,
    ) -> Result<u64, CommandError> {
        let migration = load::migration(commit)?;
        let loaded = load::load(statements)?;
        let admin = self.client.admin();
        let database = self.database.clone();
        let file = loaded.file.into();
        let imported = match migration {
            Some(number) => admin.import_migrated_database(database, file, number).await,
            None => admin.import_database(database, file).await,
        };
        let answer = imported.map_err(load::with_advice_for_dump)?;

        // To later statements, it must look as if the dump had run on this connection.
        self.connection
            .set_last_insert_rowid(loaded.last_insert_rowid);
        Ok(answer.size_bytes)
    }

    /// Whether a statement seems to be a query that gives the same result without the connection.
    fn can_stream(&self, sql: &str) -> bool {
        let pragmas = &self.connection.state().pragmas;
        let connection_matters = self.has_state_on_leader()
            || pragmas.contains_key("reverse_unordered_selects")
            || reads_connection_state(sql);
        input::may_only_read(sql) && !connection_matters
    }

    /// Prints the rows of a query as they arrive, however many there are. Returns false if it must
    /// run on the connection.
    async fn stream(&mut self, sql: &str) -> Result<bool, CommandError> {
        let request = SqlQueryStreamRequest {
            database: Some(self.database.clone()),
            statements: vec![statement(sql.to_owned())],
            ..Default::default()
        };
        let parts = self.client.raw().stream_sql(request);
        let Err(error) = results::print_parts(self.format, parts).await? else {
            return Ok(true);
        };

        // The statement writes after all, or the database does not exist yet. A transaction treats
        // a missing database as empty. Nothing has been printed so far.
        let needs_connection = matches!(
            error.reason(),
            Some(Reason::SqlReadOnly | Reason::DatabaseNotFound | Reason::SchemaUpgradeFailed)
        );
        if needs_connection {
            return Ok(false);
        }
        self.report(error.into());
        Ok(true)
    }

    /// Runs a statement in the cluster, and prints its result or its error.
    async fn send(&mut self, sql: &str) -> Result<(), CommandError> {
        if self.ended {
            return Ok(());
        }
        if self.can_stream(sql) {
            let has_run = self.stream(sql).await?;
            if has_run {
                return Ok(());
            }
        }
        self.send_on_connection(sql).await
    }

    async fn send_on_connection(&mut self, sql: &str) -> Result<(), CommandError> {
        let is_control = tokens(sql)
            .next()
            .is_some_and(|first| first.is_any(&CONTROL_KEYWORDS));
        let was_in_transaction = self.connection.in_transaction();
        let had_state_on_leader = self.has_state_on_leader();

        let failure = match self.connection.send(statement(sql.to_owned())).await {
            // "0 rows changed" would say nothing about a statement such as BEGIN.
            Ok(result) if is_control && result.columns.is_empty() => return Ok(()),
            Ok(result) => return Ok(results::print(self.format, &[result])?),
            Err(failure) => failure,
        };

        // A script ends at an error in a transaction, and closing the connection rolls that back.
        let is_still_open = self.connection.in_transaction() && !failure.outcome_unknown;
        let mut error = CommandError::from(failure);
        if self.is_script && is_still_open {
            error = error.map_message(|message| message + "; the whole transaction is rolled back");
        }

        let has_lost_state = had_state_on_leader && !self.has_state_on_leader();
        let later_statements_rely_on_it = is_control || was_in_transaction || has_lost_state;
        if later_statements_rely_on_it {
            self.report_and_end_script(error);
        } else {
            self.report(error);
        }

        if self.ended {
            self.connection.close().await?;
        }
        Ok(())
    }

    /// Prints an error. A script goes on after it, unless it has said `.bail on`.
    fn report(&mut self, error: CommandError) {
        if self.bails {
            self.report_and_end_script(error);
        } else {
            self.failed = true;
            error.print(self.format);
        }
    }

    /// Prints an error, and ends the shell if it runs a script. An interactive shell continues.
    fn report_and_end_script(&mut self, mut error: CommandError) {
        self.failed = true;
        if self.is_script {
            self.ended = true;
            error = error.map_message(|message| message + "; the script ends here");
        }
        error.print(self.format);
    }

    /// Runs a command of the shell itself, such as `.tables`.
    async fn dot_command(&mut self, command: &str) -> Result<(), CommandError> {
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            [".quit" | ".exit"] => self.ended = true,
            [".help"] => output::line(HELP)?,
            [".bail", "on" | "ON"] => self.bails = true,
            [".bail", "off" | "OFF"] => self.bails = false,
            [".schema" | ".dump"] if self.awaits_commit() => {
                let problem = format!(
                    "{command} cannot see uncommitted changes; COMMIT the transaction first"
                );
                self.report(CommandError::local(problem));
            }
            [".tables"] => {
                let tables = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND \
                              name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name";
                self.execute(tables).await?;
            }
            [".schema"] => self.print_schema().await?,
            [".dump"] => self.print_dump().await?,
            _ => self.refuse_command(command),
        }
        Ok(())
    }

    /// Reports an unsupported dot command. If it would have changed what later statements do, a
    /// script ends here.
    fn refuse_command(&mut self, command: &str) {
        let problem = format!("unknown command {command}; .help lists the commands");
        let name = command.split_whitespace().next().unwrap_or_default();
        if SETTING_COMMANDS.contains(&name) {
            self.report_and_end_script(CommandError::local(problem));
        } else {
            self.report(CommandError::local(problem));
        }
    }

    async fn print_schema(&mut self) -> io::Result<()> {
        let database = self.database.clone();
        let description = self.client.admin().describe_database(database).await;
        match description {
            Ok(description) => {
                for object in description.objects {
                    // An index that a constraint creates has no statement.
                    if !object.sql.is_empty() {
                        output::line(format!("{};", object.sql))?;
                    }
                }
            }
            // A database that does not exist yet counts as empty.
            Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => {}
            Err(error) => self.report(error.into()),
        }
        Ok(())
    }

    async fn print_dump(&mut self) -> Result<(), CommandError> {
        let exported = match ExportedDatabase::fetch(&self.client, &self.database).await {
            Ok(exported) => exported,
            Err(error) => {
                self.report(error.into());
                return Ok(());
            }
        };

        exported.warn_if_withdrawn(&self.client).await;

        let mut out = BufWriter::new(io::stdout().lock());
        let written = dump::dump(&exported.file, exported.migration, &mut out);
        // An I/O error keeps its type, so that a closed pipe is recognised.
        written.map_err(|error| match error.downcast::<io::Error>() {
            Ok(io_error) => CommandError::from(io_error),
            Err(other) => CommandError::from(other),
        })
    }
}
