//! `cirrus sql shell`: runs typed statements and commands.

use std::io::{self, BufRead as _, BufWriter, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;

use cirrus_client::v1::{SqlDatabase, SqlExecuteRequest, SqlQueryStreamRequest};
use cirrus_client::{Client, Reason};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;

use super::effect::{Effect, effect};
use super::transactions::{Block, Transactions};
use super::{dump, input, load, results, statement};
use crate::arguments::{Format, Global};
use crate::commands::export::file_and_migration;
use crate::failure::{CommandError, Outcome};
use crate::output;

const HELP: &str = "\
Statements end with a semicolon and may have several lines. Each is a transaction of its own.
Those after BEGIN are sent together, at COMMIT or ROLLBACK. If one of them fails, none takes effect.
.tables   the tables and views
.schema   the statements that create everything
.dump     the database as SQL text
.bail on  end a script at its first error
.help     this text
.quit     leave, as Ctrl-D does";

/// Commands of SQLite's shell that change what the statements after them do.
const SETTING_COMMANDS: [&str; 10] =
    [".bail", ".connection", ".dbconfig", ".import", ".limit", ".load", ".open", ".parameter", ".read", ".restore"];

pub(super) async fn run(global: &Global, database: SqlDatabase) -> Outcome {
    let name = format!("{}/{}", output::cell(&database.user), database.dbname);
    let mut shell = Shell {
        client: global.client().await?,
        database,
        format: global.output,
        is_script: !io::stdin().is_terminal(),
        bails: false,
        typed: String::new(),
        transactions: Transactions::default(),
        failed: false,
        ended: false,
    };
    if shell.is_script {
        // A carriage return may belong to a string, so it stays.
        for (number, line) in (1..).zip(io::stdin().lock().split(b'\n')) {
            let line =
                String::from_utf8(line?).map_err(|_| CommandError::local(format!("line {number} is not UTF-8")))?;
            shell.take(&line).await?;
            if shell.ended {
                break;
            }
        }
        shell.finish().await?;
        return Ok(if shell.failed { ExitCode::from(2) } else { ExitCode::SUCCESS });
    }
    let broken = |error: ReadlineError| CommandError::local(format!("the terminal: {error}"));
    let mut editor = DefaultEditor::new().map_err(broken)?;
    let history = history_file();
    if let Some(history) = &history {
        // Ignore a missing file: there is no history yet.
        let _ = editor.load_history(history);
    }
    output::explain(format!("{name}: .help says what there is"));
    while !shell.ended {
        let prompt = match (shell.typed.is_empty(), shell.transactions.is_open()) {
            (true, false) => format!("{name}> "),
            (true, true) => format!("{name} (until COMMIT)> "),
            (false, _) => "   ...> ".to_owned(),
        };
        match editor.readline(&prompt) {
            Ok(line) => {
                if !line.trim().is_empty() {
                    editor.add_history_entry(&line).map_err(broken)?;
                }
                shell.take(&line).await?;
            }
            // Ctrl-C discards the typed text.
            Err(ReadlineError::Interrupted) => shell.typed.clear(),
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(broken(error)),
        }
    }
    shell.typed.clear();
    shell.finish().await?;
    if let Some(history) = &history
        && let Err(error) = editor.save_history(history)
    {
        output::explain(format!("the history is not kept: {}: {error}", history.display()));
    }
    Ok(ExitCode::SUCCESS)
}

fn history_file() -> Option<PathBuf> {
    std::env::home_dir().map(|home| home.join(".cirrus_sql_history"))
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
    transactions: Transactions,
    failed: bool,
    /// Whether to read no more input.
    ended: bool,
}

impl Shell {
    /// Processes a line, and runs the statements that it completes.
    async fn take(&mut self, line: &str) -> Result<(), CommandError> {
        if self.typed.is_empty() && line.trim_start().starts_with('.') {
            return self.command(line.trim()).await;
        }
        // Do not search a long statement again for a line that ends neither it nor a comment.
        let only_continues = !self.typed.is_empty() && !line.contains(';') && !line.contains("*/");
        self.typed.push_str(line);
        self.typed.push('\n');
        if only_continues {
            return Ok(());
        }
        let typed = std::mem::take(&mut self.typed);
        let (statements, rest) = input::split(&typed);
        for sql in statements {
            self.execute(sql).await?;
        }
        if !input::is_blank(rest) {
            self.typed = rest.trim_start().to_owned();
        }
        Ok(())
    }

    /// Runs the remaining text: the last statement of a file needs no semicolon.
    async fn finish(&mut self) -> Result<(), CommandError> {
        let typed = std::mem::take(&mut self.typed);
        if !input::is_blank(&typed) {
            self.execute(typed.trim()).await?;
        }
        if self.transactions.is_open() {
            self.tell(CommandError::local("the transaction has no COMMIT, so none of its statements has run"), false);
        }
        Ok(())
    }

    async fn execute(&mut self, sql: &str) -> Result<(), CommandError> {
        if self.ended {
            return Ok(());
        }
        match self.transactions.take(sql) {
            Ok(None) => {}
            Ok(Some(block)) => {
                if !self.load(&block).await? && !self.stream(&block).await? {
                    self.send(block).await?;
                }
            }
            Err(problem) => self.tell(CommandError::local(problem), true),
        }
        Ok(())
    }

    /// Stores a dump as a new database. Returns false if the block is no dump, or if the database exists.
    async fn load(&mut self, block: &Block) -> Result<bool, CommandError> {
        let Some(commit) = block.end_of_dump.as_ref().filter(|_| load::is_dump(&block.statements)) else {
            return Ok(false);
        };
        let described = self.client.admin().describe_database(self.database.clone()).await;
        if !described.is_err_and(|error| error.reason() == Some(Reason::DatabaseNotFound)) {
            return Ok(false);
        }
        let stored = async {
            let (migration, loaded) = (load::migration(commit)?, load::load(&block.statements)?);
            let answer = self
                .client
                .admin()
                .import_migrated_database(self.database.clone(), loaded.file.into(), migration)
                .await?;
            Ok::<_, CommandError>((answer.size_bytes, loaded.last_insert_rowid))
        };
        match stored.await {
            Ok((size_bytes, last_insert_rowid)) => {
                self.transactions.inserted(last_insert_rowid);
                match self.format {
                    Format::Json => output::json(&serde_json::json!({ "size_bytes": size_bytes }))?,
                    Format::Table => output::explain(format!("{size_bytes} bytes stored")),
                }
            }
            Err(error) => self.tell(error, true),
        }
        Ok(true)
    }

    /// Prints the rows of a single query as they arrive. Returns false if the block must run as a write.
    async fn stream(&mut self, block: &Block) -> Result<bool, CommandError> {
        let [sql] = &block.statements[..] else { return Ok(false) };
        if block.is_explicit || !input::may_only_read(sql) || self.transactions.matters_to(sql) {
            return Ok(false);
        }
        let request = SqlQueryStreamRequest {
            database: Some(self.database.clone()),
            statements: vec![statement(sql.clone())],
            ..Default::default()
        };
        match results::print_parts(self.format, self.client.raw().stream_sql(request)).await? {
            Ok(()) => {}
            // The statement writes after all, or the database does not exist yet. A transaction treats a missing database as empty.
            // Nothing has been printed so far.
            Err(error) if matches!(error.reason(), Some(Reason::SqlReadOnly | Reason::DatabaseNotFound)) => {
                return Ok(false);
            }
            Err(error) => self.tell(error.into(), false),
        }
        Ok(true)
    }

    async fn send(&mut self, block: Block) -> Result<(), CommandError> {
        let (is_explicit, is_rolled_back) = (block.is_explicit, block.is_rolled_back);
        let sets = block.statements.iter().any(|sql| matches!(effect(sql), Effect::Pragma(_) | Effect::Attach));
        let mut request = match self.transactions.request(block) {
            Ok(request) => request,
            Err(problem) => {
                let consequence = if is_explicit { "; none of the transaction's statements has run" } else { "" };
                self.tell(CommandError::local(problem + consequence), true);
                return Ok(());
            }
        };
        let statements = std::mem::take(&mut request.statements).into_iter().map(statement).collect::<Vec<_>>();
        match self
            .client
            .raw()
            .send(SqlExecuteRequest { database: Some(self.database.clone()), statements, request_id: None })
            .await
        {
            Ok(answer) => {
                self.transactions.answered(&request, &answer.results);
                results::print(self.format, answer.results.get(request.own).unwrap_or_default())?;
                if is_rolled_back && matches!(self.format, Format::Table) {
                    output::explain("rolled back");
                }
                // A script fails only if it goes on. A person is told at once.
                if !self.is_script
                    && let Err(problem) = self.transactions.check_nothing_lost()
                {
                    output::explain(problem);
                }
            }
            Err(error) => {
                let error = CommandError::from(error);
                let is_undone = is_explicit && !error.is_outcome_unknown();
                let error = error.map_message(|message| {
                    let message = renumbered(&message, request.own.start, is_explicit).unwrap_or(message);
                    message + if is_undone { "; the whole transaction is rolled back" } else { "" }
                });
                self.tell(error, is_explicit || sets);
            }
        }
        Ok(())
    }

    /// Prints an error. If the statements after it rely on what has failed, a script ends.
    fn tell(&mut self, error: CommandError, is_relied_on: bool) {
        self.failed = true;
        let ends = self.is_script && (is_relied_on || self.bails);
        self.ended |= ends;
        error.map_message(|message| message + if ends { "; the script ends here" } else { "" }).report(self.format);
    }

    async fn command(&mut self, command: &str) -> Result<(), CommandError> {
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            [".quit" | ".exit"] => self.ended = true,
            [".help"] => output::line(HELP)?,
            [".bail", value @ ("on" | "off" | "ON" | "OFF")] => self.bails = value.eq_ignore_ascii_case("on"),
            [".tables" | ".schema" | ".dump"] if self.transactions.is_open() => {
                self.tell(
                    CommandError::local(format!("{command} would not see the transaction: COMMIT it first")),
                    false,
                );
            }
            [".tables"] => {
                let tables = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') \
                              AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name";
                self.execute(tables).await?;
            }
            [".schema"] => match self.client.admin().describe_database(self.database.clone()).await {
                Ok(answer) => {
                    for one in answer.objects.iter().filter(|one| !one.sql.is_empty()) {
                        output::line(format!("{};", one.sql))?;
                    }
                }
                Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => {}
                Err(error) => self.tell(error.into(), false),
            },
            [".dump"] => match file_and_migration(&self.client, &self.database, None).await {
                Ok((file, migration)) => dump::dump(&file, migration, &mut BufWriter::new(io::stdout().lock()))
                    .map_err(|error| {
                        error.downcast::<io::Error>().map_or_else(CommandError::from, CommandError::from)
                    })?,
                Err(error) => self.tell(error.into(), false),
            },
            ref words => {
                let sets = words.first().is_some_and(|name| SETTING_COMMANDS.contains(name));
                self.tell(CommandError::local(format!("there is no command {command}; .help lists them")), sets);
            }
        }
        Ok(())
    }
}

/// A node's message names the failed statement by its position in the request, which may begin with statements that the shell has added.
fn renumbered(message: &str, added: usize, is_explicit: bool) -> Option<String> {
    let (position, problem) = message.strip_prefix("statements[")?.split_once("]: ")?;
    let number = position.parse::<usize>().ok()?.checked_sub(added)? + 1;
    Some(if is_explicit { format!("statement {number} of the transaction: {problem}") } else { problem.to_owned() })
}
