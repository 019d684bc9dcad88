//! Runs a request's statements on an open connection.

use std::cell::{Cell as StdCell, RefCell};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Instant;

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason, counted};
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::limits::Limit;
use rusqlite::{Batch, Connection, Error, Params, Row};

use crate::limits::spent::Spent;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::errors;
use crate::sqlite::running::Running;
use crate::statement::{Cell, Column, Parameters, Part, ResultSet, Statement, TakeParts};
use crate::text::ddl::{first_word, type_as_written};

/// The declared types that SQLite stores as a code, not as text, and therefore returns in capitals.
const STANDARD_TYPES: &[&str] = &["ANY", "BLOB", "INT", "INTEGER", "REAL", "TEXT"];

/// Maximum length of CREATE VIRTUAL TABLE. Tokenizers take quadratic time to read their options,
/// and cannot be stopped while they do.
pub(crate) const VIRTUAL_TABLE_BYTES_MAX: usize = 32 * 1024;

pub(crate) struct Session<'s> {
    connection: &'s Connection,
    running: &'s Running<'s>,
    limits: &'s SqlLimits,
    /// Number of rows and bytes in the results of earlier requests that share this request's
    /// limits.
    reply_before: (usize, usize),
    /// Number of rows and bytes in the results so far.
    reply: StdCell<(usize, usize)>,
    /// The part of these bytes that describes columns.
    column_bytes: StdCell<usize>,
    /// Number of rows that the last INSERT, UPDATE or DELETE in the current script affected, like
    /// `sqlite3_changes` on a new connection.
    changes: StdCell<u64>,
    /// Whether to return declared types as they are spelled in CREATE TABLE.
    types_as_written: bool,
    /// If set, results are streamed to this callback instead of being collected.
    parts: Option<RefCell<&'s mut TakeParts<'s>>>,
    /// Whether to refuse statements that return two columns with the same name.
    distinct_columns: bool,
}

impl<'s> Session<'s> {
    pub(crate) fn new(
        connection: &'s Connection,
        running: &'s Running<'s>,
        limits: &'s SqlLimits,
    ) -> Self {
        Session {
            connection,
            running,
            limits,
            reply_before: (0, 0),
            reply: StdCell::default(),
            column_bytes: StdCell::default(),
            changes: StdCell::default(),
            types_as_written: false,
            distinct_columns: false,
            parts: None,
        }
    }

    /// Applies the options of a client's request.
    pub(crate) fn with_options(
        self,
        types_as_written: bool,
        distinct_columns: bool,
        spent: Spent,
    ) -> Self {
        Session {
            types_as_written,
            distinct_columns,
            reply_before: (spent.rows, spent.bytes),
            ..self
        }
    }

    /// Returns the number of rows and bytes in the results so far.
    pub(crate) fn reply(&self) -> (usize, usize) {
        self.reply.get()
    }

    pub(crate) fn with_parts(self, parts: Option<&'s mut TakeParts<'s>>) -> Self {
        Session {
            parts: parts.map(RefCell::new),
            ..self
        }
    }

    pub(crate) fn connection(&self) -> &Connection {
        self.connection
    }

    /// Switches foreign keys on or off, even within a transaction. Returns whether they were on.
    pub(crate) fn enforce_foreign_keys(&self, enforced: bool) -> Result<bool, Failure> {
        let setting = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        let switch = |before| {
            self.connection
                .set_db_config(setting, enforced)
                .map(|_| before)
        };
        self.connection
            .db_config(setting)
            .and_then(switch)
            .map_err(|error| self.failure(&error))
    }

    /// Runs a statement of a client's connection, without a transaction around it.
    pub(crate) fn run_alone(
        &self,
        statement: &Statement,
        read_only: bool,
    ) -> Result<ResultSet, Failure> {
        self.running.authorizer.enter(Mode::Connection);
        let result = self.one(statement, read_only)?;
        // Virtual tables run pragmas, too.
        match self
            .running
            .authorizer
            .facts()
            .tuning
            .filter(|_| begins_with_pragma(&statement.sql))
        {
            Some(name) if result.columns.is_empty() => {
                self.one(&Statement::new(format!("PRAGMA {name}")), false)
            }
            _ => Ok(result),
        }
    }

    /// Rebuilds the database, in a second one that is attached in memory.
    pub(crate) fn vacuum(&self) -> Result<(), Failure> {
        let attach = |count| {
            self.connection
                .set_limit(Limit::SQLITE_LIMIT_ATTACHED, count)
        };
        attach(1).map_err(|error| self.failure(&error))?;
        let outcome = self.internal("VACUUM");
        attach(0).map_err(|error| self.failure(&error)).and(outcome)
    }

    /// Runs a client's statements as one transaction, after `prepare`. Leading
    /// `PRAGMA foreign_keys` statements run before the transaction, since SQLite ignores them
    /// inside one.
    pub(crate) fn run(
        &self,
        statements: &[Statement],
        read_only: bool,
        prepare: impl FnOnce(&Self) -> Result<(), Failure>,
    ) -> Result<Vec<ResultSet>, Failure> {
        let mode = Mode::Client { read_only };
        let mut results = Vec::with_capacity(statements.len());
        for statement in statements {
            if !begins_with_pragma(&statement.sql) || !self.switch_foreign_keys(statement, mode)? {
                break;
            }
            self.pass(|| Part::Columns(Vec::new()))?;
            self.pass(|| Part::End)?;
            results.push(ResultSet::default());
        }
        prepare(self)?;
        self.transaction(|| {
            for (index, statement) in statements.iter().enumerate().skip(results.len()) {
                self.running.authorizer.enter(mode);
                let result = if statement.script {
                    self.script(&statement.sql, read_only)
                } else {
                    self.one(statement, read_only)
                };
                results.push(
                    result.map_err(|failure| at_statement(index, statements.len(), failure))?,
                );
            }
            Ok(results)
        })
    }

    /// Runs `work` as a transaction, which is rolled back if it fails.
    pub(crate) fn transaction<R>(
        &self,
        work: impl FnOnce() -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        self.internal("BEGIN")?;
        self.running.authorizer.transaction_began();
        let outcome = work().and_then(|result| self.internal("COMMIT").map(|()| result));
        if outcome.is_err() && !self.connection.is_autocommit() {
            // After a stop, the rollback may be stopped as well. The connection is then closed
            // instead.
            self.internal("ROLLBACK")
                .or_else(|failure| self.running.budget.stopped().map(drop).ok_or(failure))?;
        }
        outcome
    }

    /// Runs any number of statements, and ignores their rows.
    pub(crate) fn batch(&self, sql: &str, mode: Mode) -> Result<(), Failure> {
        self.running.authorizer.enter(mode);
        self.each(sql, |statement| {
            if mode == Mode::Ddl {
                check_creates(&statement.expanded_sql().unwrap_or_default())?;
            }
            let mut rows = statement.raw_query();
            while rows.next().map_err(|error| self.failure(&error))?.is_some() {}
            Ok(())
        })
    }

    /// Runs this crate's own statements.
    pub(crate) fn internal(&self, sql: &str) -> Result<(), Failure> {
        self.running.authorizer.enter(Mode::Internal);
        self.connection
            .execute_batch(sql)
            .map_err(|error| self.failure(&error))
    }

    /// Runs one of this crate's own statements, and returns its rows.
    pub(crate) fn rows<R>(
        &self,
        sql: &str,
        parameters: impl Params,
        row: impl FnMut(&Row<'_>) -> rusqlite::Result<R>,
    ) -> Result<Vec<R>, Failure> {
        self.running.authorizer.enter(Mode::Internal);
        let rows = || {
            self.connection
                .prepare(sql)?
                .query_map(parameters, row)?
                .collect::<rusqlite::Result<Vec<R>>>()
        };
        rows().map_err(|error| self.failure(&error))
    }

    pub(crate) fn failure(&self, error: &Error) -> Failure {
        errors::failure(error, self.running, self.limits)
    }

    /// Fails if the request must end. For long work outside of SQLite's virtual machine, which
    /// checks that by itself.
    pub(crate) fn check_time(&self) -> Result<(), Failure> {
        if self.running.budget.is_exhausted() {
            return Err(self.failure(&errors::interrupted()));
        }
        Ok(())
    }

    /// Runs the statement if it switches foreign keys on or off. Returns whether it did. SQLite
    /// already switches them when it compiles the statement.
    fn switch_foreign_keys(&self, statement: &Statement, mode: Mode) -> Result<bool, Failure> {
        self.running.authorizer.enter(mode);
        self.running.authorizer.next_statement();
        let compiled = self.connection.prepare(&statement.sql);
        let switched = self.running.authorizer.facts().switches_foreign_keys;
        if switched {
            compiled.map_err(|error| match error {
                Error::MultipleStatement => Failure::new(
                    Reason::SqlInvalid,
                    "PRAGMA foreign_keys stands alone in its text",
                ),
                error => self.failure(&error),
            })?;
        }
        Ok(switched)
    }

    fn one(&self, statement: &Statement, read_only: bool) -> Result<ResultSet, Failure> {
        self.running.authorizer.next_statement();
        let compiled = self.connection.prepare_cached(&statement.sql);
        let mut compiled = compiled.map_err(|error| match error {
            Error::MultipleStatement => Failure::new(
                Reason::SqlInvalid,
                "one statement is expected, and there are several",
            ),
            Error::Empty => Failure::new(Reason::SqlInvalid, "there is no statement"),
            error => self.failure(&error),
        })?;
        let outcome = self
            .bind(&mut compiled, &statement.parameters)
            .and_then(|()| self.step(&mut compiled, read_only));
        // Do not cache a pragma, since it may take effect when it is compiled, not when it runs.
        if self.running.authorizer.facts().pragma || outcome.is_err() {
            compiled.discard();
        }
        outcome
    }

    fn script(&self, sql: &str, read_only: bool) -> Result<ResultSet, Failure> {
        let mut result: Option<ResultSet> = None;
        self.changes.set(0);
        self.each(sql, |statement| {
            let answered = self.step(statement, read_only)?;
            match &mut result {
                Some(first) if !first.columns.is_empty() => {}
                Some(last) => last.last_insert_rowid = answered.last_insert_rowid,
                none => *none = Some(answered),
            }
            Ok(())
        })?;
        // SPHiveDB's clients expect the number of rows that an earlier statement changed, even if a
        // CREATE TABLE follows it.
        Ok(ResultSet {
            affected_rows: self.changes.get(),
            ..result.unwrap_or_default()
        })
    }

    /// Compiles the statements in `sql` one by one. Each is compiled only after `act` has run the
    /// previous one, which may create a table that it uses.
    fn each(
        &self,
        sql: &str,
        mut act: impl FnMut(&mut rusqlite::Statement<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut batch = Batch::new(self.connection, sql);
        loop {
            self.running.authorizer.next_statement();
            let Some(mut statement) = batch.next().map_err(|error| self.failure(&error))? else {
                return Ok(());
            };
            act(&mut statement)?;
        }
    }

    fn bind(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        parameters: &Parameters,
    ) -> Result<(), Failure> {
        let expected = statement.parameter_count();
        let wrong = |problem: String| Failure::new(Reason::SqlInvalid, problem);
        match parameters {
            Parameters::Positional(cells) => {
                if cells.len() != expected {
                    return Err(wrong(format!(
                        "the statement has {}, and got {}",
                        counted(expected, "parameter"),
                        counted(cells.len(), "value")
                    )));
                }
                for (index, cell) in cells.iter().enumerate() {
                    statement
                        .raw_bind_parameter(index + 1, cell)
                        .map_err(|error| self.failure(&error))?;
                }
            }
            Parameters::Named(cells) => {
                let mut bound = vec![false; expected];
                for (name, cell) in cells {
                    // SQLite searches all names for each one.
                    self.check_time()?;
                    let find = |name: &str| statement.parameter_index(name).ok().flatten();
                    let index = find(name).or_else(|| {
                        ":@$"
                            .chars()
                            .find_map(|sign| find(&format!("{sign}{name}")))
                    });
                    let index = index
                        .ok_or_else(|| wrong(format!("the statement has no parameter {name:?}")))?;
                    statement
                        .raw_bind_parameter(index, cell)
                        .map_err(|error| self.failure(&error))?;
                    bound[index - 1] = true;
                }
                if let Some(unbound) = bound.iter().position(|bound| !bound) {
                    let name = statement
                        .parameter_name(unbound + 1)
                        .unwrap_or("?")
                        .to_owned();
                    return Err(wrong(format!(
                        "no cell is given for parameter {} ({name})",
                        unbound + 1
                    )));
                }
            }
        }
        Ok(())
    }

    /// Runs one compiled statement completely.
    fn step(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        read_only: bool,
    ) -> Result<ResultSet, Failure> {
        // SQLite counts these two as writes, even if they only ask.
        let only_asks = || {
            matches!(
                self.running.authorizer.facts().tuning,
                Some("journal_mode" | "wal_checkpoint")
            )
        };
        if read_only && !statement.readonly() && !only_asks() {
            return Err(Failure::new(
                Reason::SqlReadOnly,
                "a query only reads, and the statement writes",
            ));
        }
        if self.running.authorizer.facts().virtual_table {
            let actual = statement.expanded_sql().map_or(usize::MAX, |sql| sql.len());
            let limit = VIRTUAL_TABLE_BYTES_MAX;
            if actual > limit {
                return Err(Failure::too_large(
                    Reason::SqlTooLarge,
                    "CREATE VIRTUAL TABLE",
                    actual,
                    limit,
                ));
            }
        }
        // Each statement may be too short to reach a check of its own.
        self.check_time()?;
        self.running.authorizer.statement_compiled();
        let changes = || (self.connection.total_changes(), self.connection.changes());
        let changes_before = changes();
        let mut result = ResultSet::default();
        // If the schema has changed, SQLite recompiles a cached statement when it runs its first
        // step. The columns are only correct after that.
        {
            let mut rows = statement.raw_query();
            while let Some(row) = rows.next().map_err(|error| self.failure(&error))? {
                if result.columns.is_empty() {
                    result.columns = self.columns(row.as_ref())?;
                    self.pass(|| Part::Columns(result.columns.clone()))?;
                }
                let cells = self.cells(row, result.columns.len())?;
                match self.parts {
                    Some(_) => self.pass(|| Part::Row(cells))?,
                    None => result.rows.push(cells),
                }
            }
        }
        if result.columns.is_empty() {
            result.columns = self.columns(statement)?;
            self.pass(|| Part::Columns(result.columns.clone()))?;
        }
        self.pass(|| Part::End)?;
        // Compare both counts: an UPDATE that matches no row leaves `total_changes` unchanged, but
        // sets `changes` to 0.
        if changes() != changes_before {
            result.affected_rows = self.connection.changes();
            self.changes.set(result.affected_rows);
        }
        result.last_insert_rowid = self.connection.last_insert_rowid();
        Ok(result)
    }

    /// Passes a part of the results to the callback, if there is one. The time in the callback is
    /// not charged to the request.
    fn pass(&self, part: impl FnOnce() -> Part) -> Result<(), Failure> {
        let Some(parts) = &self.parts else {
            return Ok(());
        };
        let began = Instant::now();
        let taken = (*parts.borrow_mut())(part());
        self.running.budget.excuse(began.elapsed());
        if taken.is_break() {
            return Err(Failure::new(
                Reason::DeadlineExceeded,
                "nobody takes the rows any more",
            ));
        }
        Ok(())
    }

    pub(crate) fn columns(
        &self,
        statement: &rusqlite::Statement<'_>,
    ) -> Result<Vec<Column>, Failure> {
        if self.distinct_columns {
            check_distinct(statement)?;
        }
        self.count_columns(statement)?;
        let columns = statement.columns().map(|column| Column {
            name: column.name().to_owned(),
            declared_type: column.decl_type().map(str::to_owned),
        });
        let mut columns: Vec<Column> = columns.collect();
        if !self.types_as_written {
            return Ok(columns);
        }
        let mode = self.running.authorizer.mode();
        let sql = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE";
        let mut texts: HashMap<String, Vec<String>> = HashMap::new();
        for (column, origin) in columns.iter_mut().zip(statement.columns_with_metadata()) {
            let standard = column
                .declared_type
                .as_deref()
                .filter(|declared| STANDARD_TYPES.contains(declared));
            let (Some(standard), Some(table), Some(name)) =
                (standard, origin.table_name(), origin.origin_name())
            else {
                continue;
            };
            let texts = match texts.entry(table.to_owned()) {
                Entry::Occupied(read) => read.into_mut(),
                Entry::Vacant(unread) => unread.insert(self.rows(sql, [table], |row| row.get(0))?),
            };
            if let Some(written) = texts
                .first()
                .and_then(|text| type_as_written(text, name, standard))
            {
                column.declared_type = Some(written);
            }
        }
        self.running.authorizer.enter(mode);
        Ok(columns)
    }

    /// Counts the columns' names and types towards the reply. Unlike its rows, a stream keeps them
    /// until it ends.
    fn count_columns(&self, statement: &rusqlite::Statement<'_>) -> Result<(), Failure> {
        let of_column = |column: rusqlite::Column<'_>| {
            column.name().len() + column.decl_type().map_or(0, str::len)
        };
        let more = statement.columns().map(of_column).sum::<usize>();
        let (rows, bytes) = self.reply.get();
        self.reply.set((rows, bytes + more));
        self.column_bytes.set(self.column_bytes.get() + more);
        self.check_reply_bytes(if self.parts.is_some() {
            self.column_bytes.get()
        } else {
            bytes + more
        })
    }

    fn check_reply_bytes(&self, bytes: usize) -> Result<(), Failure> {
        let limit = self.limits.reply_bytes;
        if self.reply_before.1 + bytes <= limit {
            return Ok(());
        }
        let failure = Failure::new(
            Reason::SqlReplyTooLarge,
            format!("the results have more than {limit} bytes"),
        );
        Err(failure.with("field", "bytes").with("limit", limit))
    }

    fn cells(&self, row: &Row<'_>, count: usize) -> Result<Vec<Cell>, Failure> {
        let (mut rows, mut bytes) = self.reply.get();
        let collected = self.parts.is_none();
        rows += 1;
        if collected && self.reply_before.0 + rows > self.limits.reply_rows {
            let limit = self.limits.reply_rows;
            let failure = Failure::new(
                Reason::SqlReplyTooLarge,
                format!("the results have more than {limit} rows"),
            );
            return Err(failure.with("field", "rows").with("limit", limit));
        }
        let mut cells = Vec::with_capacity(count);
        for index in 0..count {
            let value = row.get_ref(index).map_err(|error| self.failure(&error))?;
            bytes += Cell::reply_bytes(value);
            if collected {
                self.check_reply_bytes(bytes)?;
            }
            cells.push(Cell::read(value));
        }
        self.reply.set((rows, bytes));
        Ok(cells)
    }
}

/// Refuses two columns with the same name, since a caller that finds columns by name would lose one
/// of them.
fn check_distinct(statement: &rusqlite::Statement<'_>) -> Result<(), Failure> {
    let mut names: Vec<&str> = statement.column_names().collect();
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        None => Ok(()),
        Some(pair) => {
            let problem = format!(
                "two columns are named {:?}: give them different names with AS",
                pair[0]
            );
            Err(Failure::new(Reason::SqlInvalid, problem))
        }
    }
}

/// Adds the position of the failed statement to the message, if there are several statements.
fn at_statement(index: usize, count: usize, failure: Failure) -> Failure {
    let message = if count > 1 {
        format!("statements[{index}]: {}", failure.message)
    } else {
        failure.message
    };
    Failure { message, ..failure }.with("statement", index)
}

/// Refuses all statements in a schema's DDL except CREATE.
fn check_creates(sql: &str) -> Result<(), Failure> {
    let word = first_word(sql).to_ascii_uppercase();
    if word == "CREATE" {
        return Ok(());
    }
    let problem = format!(
        "{word} is refused in a schema's DDL, which creates tables, indexes, views and triggers"
    );
    Err(Failure::new(Reason::SqlNotAllowed, problem))
}

/// Whether the text's first word is PRAGMA.
fn begins_with_pragma(sql: &str) -> bool {
    first_word(sql).eq_ignore_ascii_case("pragma")
}
