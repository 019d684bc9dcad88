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

use super::{dump, input, load, results, statement};
use crate::arguments::{Format, Global};
use crate::commands::export::file_and_migration;
use crate::failure::{CommandError, Outcome};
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
    let name = format!("{}/{}", output::cell(&database.user), database.dbname);
    let client = global.client().await?;
    let connection = client
        .database(&database.user, &database.dbname)
        .in_dbfile(database.dbfile)
        .connect();
    let mut shell = Shell {
        client,
        connection: if repair {
            connection.for_repair()
        } else {
            connection
        },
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
        // A carriage return may belong to a string, so it stays.
        let (sender, mut lines) = tokio::sync::mpsc::channel(64);
        std::thread::spawn(move || {
            (1..)
                .zip(io::stdin().lock().split(b'\n'))
                .try_for_each(|line| sender.blocking_send(line))
        });
        while let Some((number, line)) = shell.wait_for(lines.recv()).await {
            let line = String::from_utf8(line?)
                .map_err(|_| CommandError::local(format!("line {number} is not UTF-8")))?;
            shell.take(&line).await?;
            if shell.ended {
                break;
            }
        }
        shell.finish().await?;
        return Ok(if shell.failed {
            ExitCode::from(2)
        } else {
            ExitCode::SUCCESS
        });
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
        let prompt = match (shell.typed.is_empty(), shell.connection.in_transaction()) {
            (true, false) => format!("{name}> "),
            (true, true) => format!("{name} (until COMMIT)> "),
            (false, _) => "   ...> ".to_owned(),
        };
        let typed;
        let reading = tokio::task::spawn_blocking(move || (editor.readline(&prompt), editor));
        (typed, editor) = shell
            .wait_for(reading)
            .await
            .map_err(|error| CommandError::local(format!("the terminal: {error}")))?;
        match typed {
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
        output::explain(format!(
            "the history is not kept: {}: {error}",
            history.display()
        ));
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
    connection: Connection,
    may_precede_dump: bool,
    /// The statements of what may be a dump, which have not run yet, and their size in bytes.
    dump: Option<(Vec<String>, usize)>,
    failed: bool,
    /// Whether to read no more input.
    ended: bool,
}

impl Shell {
    /// Waits for input. A person types more slowly than a transaction may idle.
    async fn wait_for<T>(&mut self, input: impl Future<Output = T>) -> T {
        let mut input = std::pin::pin!(input);
        while self.connection.in_transaction() {
            match tokio::time::timeout(KEEP_ALIVE, &mut input).await {
                Ok(input) => return input,
                // The next statement gets the same error.
                Err(_) if self.connection.keep_alive().await.is_err() => break,
                Err(_) => {}
            }
        }
        input.await
    }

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
        let (statements, rest) = text::split(&typed);
        for sql in statements {
            self.execute(sql).await?;
        }
        if !text::is_blank(rest) {
            self.typed = rest.trim_start().to_owned();
        }
        Ok(())
    }

    /// Runs the remaining text: the last statement of a file needs no semicolon.
    async fn finish(&mut self) -> Result<(), CommandError> {
        let typed = std::mem::take(&mut self.typed);
        if !text::is_blank(&typed) {
            self.execute(typed.trim()).await?;
        }
        if self.dump.is_some() || self.connection.in_transaction() {
            self.tell(
                CommandError::local(
                    "the transaction has no COMMIT, so none of its statements takes effect",
                ),
                false,
            );
        }
        Ok(self.connection.close().await?)
    }

    async fn execute(&mut self, sql: &str) -> Result<(), CommandError> {
        let kind = StatementKind::of(sql);
        let follows_pragma =
            std::mem::replace(&mut self.may_precede_dump, load::precedes_dump(sql));
        let begins = kind == StatementKind::Begin
            && tokens(sql).all(|word| word.is_any(&["begin", "transaction"]));
        if follows_pragma
            && begins
            && self.is_script
            && self.dump.is_none()
            && self.connection.state().handle.is_empty()
        {
            let described = self
                .client
                .admin()
                .describe_database(self.database.clone())
                .await;
            self.dump = described
                .is_err_and(|error| error.reason() == Some(Reason::DatabaseNotFound))
                .then(Default::default);
        }
        let Some((mut statements, bytes)) = self.dump.take().filter(|_| !self.ended) else {
            return self.send(sql).await;
        };
        if kind == StatementKind::Commit && load::is_dump(&statements[1..]) {
            return self.load(&statements[1..], sql).await;
        }
        statements.push(sql.to_owned());
        if !matches!(kind, StatementKind::Commit | StatementKind::Rollback)
            && bytes <= DUMP_BYTES_MAX
        {
            self.dump = Some((statements, bytes + sql.len()));
            return Ok(());
        }
        for sql in statements {
            self.send(&sql).await?;
        }
        Ok(())
    }

    /// Stores a dump as a new database.
    async fn load(&mut self, statements: &[String], commit: &str) -> Result<(), CommandError> {
        let stored = async {
            let migration = load::migration(commit)?;
            let loaded = load::load(statements)?;
            let answer = self
                .client
                .admin()
                .import_migrated_database(self.database.clone(), loaded.file.into(), migration)
                .await?;
            Ok::<_, CommandError>((answer.size_bytes, loaded.last_insert_rowid))
        };
        match stored.await {
            Ok((size_bytes, last_insert_rowid)) => {
                self.connection.set_last_insert_rowid(last_insert_rowid);
                match self.format {
                    Format::Json => output::json(&serde_json::json!({ "size_bytes": size_bytes }))?,
                    Format::Table => output::explain(format!("{size_bytes} bytes stored")),
                }
            }
            Err(error) => self.tell(error, true),
        }
        Ok(())
    }

    /// Prints the rows of a query as they arrive, however many there are. Returns false if it must
    /// run on the connection.
    async fn stream(&mut self, sql: &str) -> Result<bool, CommandError> {
        let state = self.connection.state();
        let asks_connection = |name: &str| {
            ["last_insert_rowid", "changes", "total_changes"].contains(&name)
                || name.starts_with("pragma_")
        };
        if !input::may_only_read(sql)
            || !state.handle.is_empty()
            || state.pragmas.contains_key("reverse_unordered_selects")
            || tokens(sql)
                .filter_map(|token| token.name())
                .any(|name| asks_connection(&name.to_ascii_lowercase()))
        {
            return Ok(false);
        }
        let request = SqlQueryStreamRequest {
            database: Some(self.database.clone()),
            statements: vec![statement(sql.to_owned())],
            ..Default::default()
        };
        match results::print_parts(self.format, self.client.raw().stream_sql(request)).await? {
            Ok(()) => {}
            // The statement writes after all, or the database does not exist yet. A transaction
            // treats a missing database as empty. Nothing has been printed so far.
            Err(error)
                if matches!(
                    error.reason(),
                    Some(
                        Reason::SqlReadOnly
                            | Reason::DatabaseNotFound
                            | Reason::SchemaUpgradeFailed
                    )
                ) =>
            {
                return Ok(false);
            }
            Err(error) => self.tell(error.into(), false),
        }
        Ok(true)
    }

    async fn send(&mut self, sql: &str) -> Result<(), CommandError> {
        if self.ended || self.stream(sql).await? {
            return Ok(());
        }
        let controls = [
            "begin",
            "commit",
            "end",
            "rollback",
            "savepoint",
            "release",
            "pragma",
            "attach",
        ];
        let was_open = self.connection.in_transaction();
        let sets = tokens(sql)
            .next()
            .is_some_and(|first| first.is_any(&controls));
        let had_handle = !self.connection.state().handle.is_empty();
        match self.connection.send(statement(sql.to_owned())).await {
            Ok(result) if sets && result.columns.is_empty() => {}
            Ok(result) => results::print(self.format, &[result])?,
            Err(error) => {
                let is_open = self.connection.in_transaction();
                let has_lost = had_handle && self.connection.state().handle.is_empty();
                let is_undone = self.is_script && is_open && !error.outcome_unknown;
                let error = CommandError::from(error).map_message(|text| {
                    text + if is_undone {
                        "; the whole transaction is rolled back"
                    } else {
                        ""
                    }
                });
                self.tell(error, sets || was_open || has_lost);
                if self.ended {
                    self.connection.close().await?;
                }
            }
        }
        Ok(())
    }

    /// Prints an error. If the statements after it rely on what has failed, a script ends.
    fn tell(&mut self, error: CommandError, is_relied_on: bool) {
        self.failed = true;
        let ends = self.is_script && (is_relied_on || self.bails);
        self.ended |= ends;
        error
            .map_message(|message| message + if ends { "; the script ends here" } else { "" })
            .report(self.format);
    }

    async fn command(&mut self, command: &str) -> Result<(), CommandError> {
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            [".quit" | ".exit"] => self.ended = true,
            [".help"] => output::line(HELP)?,
            [".bail", value @ ("on" | "off" | "ON" | "OFF")] => {
                self.bails = value.eq_ignore_ascii_case("on")
            }
            [".schema" | ".dump"] if self.dump.is_some() || self.connection.in_transaction() => {
                self.tell(
                    CommandError::local(format!(
                        "{command} would not see the transaction: COMMIT it first"
                    )),
                    false,
                );
            }
            [".tables"] => {
                let tables = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND \
                              name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name";
                self.execute(tables).await?;
            }
            [".schema"] => match self
                .client
                .admin()
                .describe_database(self.database.clone())
                .await
            {
                Ok(answer) => {
                    for one in answer.objects.iter().filter(|one| !one.sql.is_empty()) {
                        output::line(format!("{};", one.sql))?;
                    }
                }
                Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => {}
                Err(error) => self.tell(error.into(), false),
            },
            [".dump"] => match file_and_migration(&self.client, &self.database, None).await {
                Ok((file, migration)) => {
                    dump::dump(&file, migration, &mut BufWriter::new(io::stdout().lock())).map_err(
                        |error| {
                            error
                                .downcast::<io::Error>()
                                .map_or_else(CommandError::from, CommandError::from)
                        },
                    )?
                }
                Err(error) => self.tell(error.into(), false),
            },
            ref words => {
                let sets = words
                    .first()
                    .is_some_and(|name| SETTING_COMMANDS.contains(name));
                self.tell(
                    CommandError::local(format!("there is no command {command}; .help lists them")),
                    sets,
                );
            }
        }
        Ok(())
    }
}
