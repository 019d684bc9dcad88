//! Runs a request's statements on an open connection.

use std::cell::{Cell as StdCell, RefCell};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Instant;

use bytes::Bytes;
use cirrus_platform::chance::{Generator, Seed, Source};
use cirrus_proto::limits::{SqlLimits, response_bytes_max};
use cirrus_proto::{Failure, Reason, counted};
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::limits::Limit;
use rusqlite::types::FromSql;
use rusqlite::{Batch, CachedStatement, Connection, Error, Params, Row, StatementStatus, ffi};

use crate::limits::encoded;
use crate::limits::size::{Intent, SizeLimit};
use crate::request::Request;
use crate::sqlite::authorizer::{Mode, StatementFacts, WriteCounts};
use crate::sqlite::errors;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::running::Running;
use crate::statement::{Cell, Column, Parameters, Part, ResultSet, Statement, TakeParts};
use crate::text::ddl::{begins_with, first_word, type_as_written};

/// The declared types that SQLite stores as a code, not as text, and therefore returns in capitals.
const STANDARD_TYPES: &[&str] = &["ANY", "BLOB", "INT", "INTEGER", "REAL", "TEXT"];

/// The characters with which the name of a parameter can begin. `?1` counts as a name, too.
const PARAMETER_SIGNS: [char; 4] = [':', '@', '$', '?'];

/// Maximum length of CREATE VIRTUAL TABLE. Tokenizers take quadratic time to read their options,
/// and cannot be stopped while they do.
const VIRTUAL_TABLE_BYTES_MAX: usize = 32 * 1024;

/// The size of results, as the limits on a reply count it.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReplySize {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

pub(crate) struct Session<'s> {
    connection: &'s Connection,
    running: &'s Running<'s>,
    limits: &'s SqlLimits,
    /// Number of rows and bytes in the results of earlier requests that share this request's
    /// limits.
    reply_before: ReplySize,
    /// Number of rows and bytes in the results so far.
    reply: StdCell<ReplySize>,
    /// The part of these bytes that describes columns.
    column_bytes: StdCell<usize>,
    /// The size of the results so far in a message. It stays 0 if they are streamed.
    encoded_bytes: StdCell<usize>,
    /// Number of rows that the last INSERT, UPDATE or DELETE in the current script affected, like
    /// `sqlite3_changes` on a new connection.
    changes: StdCell<u64>,
    /// Whether to return declared types as they are spelled in CREATE TABLE.
    types_as_written: bool,
    /// What double quotes may stand for in the client's statements.
    double_quotes: DoubleQuotes,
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
            reply_before: ReplySize::default(),
            reply: StdCell::default(),
            column_bytes: StdCell::default(),
            encoded_bytes: StdCell::default(),
            changes: StdCell::default(),
            types_as_written: false,
            double_quotes: DoubleQuotes::Names,
            distinct_columns: false,
            parts: None,
        }
    }

    /// Applies the options of a client's request.
    pub(crate) fn with_options_of(self, request: &Request<'_>) -> Self {
        Session {
            types_as_written: request.types_as_written,
            double_quotes: request.double_quotes,
            distinct_columns: request.distinct_columns,
            reply_before: ReplySize {
                rows: request.spent.rows,
                bytes: request.spent.bytes,
            },
            ..self
        }
    }

    /// Returns the number of rows and bytes in the results so far.
    pub(crate) fn reply(&self) -> ReplySize {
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

    pub(crate) fn limits(&self) -> &SqlLimits {
        self.limits
    }

    /// Returns the size of the database's file, without what an open transaction has not written
    /// to it yet.
    pub(crate) fn file_bytes(&self) -> usize {
        self.running.file.borrow().bytes()
    }

    /// Returns all pages in their stored form, if this request has written each of them.
    pub(crate) fn encode_new_file(&self) -> Option<Vec<Bytes>> {
        self.running.file.borrow().encode_if_new()
    }

    /// Whether the statements so far have used neither the time nor random numbers.
    pub(crate) fn is_deterministic(&self) -> bool {
        self.running.is_deterministic.get()
    }

    /// Returns what is known about the statements so far.
    pub(crate) fn facts(&self) -> StatementFacts {
        self.running.authorizer.facts()
    }

    /// Runs `work` with the random numbers of this seed. The request's own ones go on afterwards.
    pub(crate) fn with_random_seed<R>(&self, seed: Seed, work: impl FnOnce() -> R) -> R {
        let seeded = Generator::new(Some(seed), Source::Sql, 0);
        let of_request = self.running.generator.replace(seeded);
        let outcome = work();
        self.running.generator.replace(of_request);
        outcome
    }

    /// Switches foreign keys on or off, even within a transaction. Returns whether they were on.
    pub(crate) fn enforce_foreign_keys(&self, enforced: bool) -> Result<bool, Failure> {
        let setting = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        let were_enforced = self.translate(self.connection.db_config(setting))?;
        self.translate(self.connection.set_db_config(setting, enforced))?;
        Ok(were_enforced)
    }

    /// Runs `work`, in whose statements double quotes have this meaning. The earlier meaning is
    /// restored even if `work` fails.
    pub(crate) fn with_double_quotes<R>(
        &self,
        double_quotes: DoubleQuotes,
        work: impl FnOnce() -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let before = self.translate(DoubleQuotes::in_statements(self.connection))?;
        self.set_double_quotes(double_quotes)?;
        let outcome = work();
        self.translate(before.apply_to_statements(self.connection))?;
        outcome
    }

    /// Sets what double quotes mean in the next statements. Strings that these store, in a view for
    /// example, must go on working for all later statements.
    pub(crate) fn set_double_quotes(&self, double_quotes: DoubleQuotes) -> Result<(), Failure> {
        if double_quotes == DoubleQuotes::NamesOrStrings {
            self.running.authorizer.note_double_quoted_strings();
            self.translate(double_quotes.apply_to_stored_sql(self.connection))?;
        }
        self.translate(double_quotes.apply_to_statements(self.connection))
    }

    /// Returns the table of the main database that a statement would drop, without running it.
    /// Fails if the statement is invalid.
    pub(crate) fn table_dropped_by(&self, sql: &str) -> Result<Option<String>, Failure> {
        // SQLite only asks the authorizer about a statement that does not come from the cache.
        self.connection.flush_prepared_statement_cache();

        self.running.authorizer.enter(Mode::Connection);
        self.compile_single(sql)?.discard();
        Ok(self.running.authorizer.take_dropped_table())
    }

    /// Returns where a statement may write, without running it. It must not be a pragma, which can
    /// take effect when it is compiled. Fails if the statement is invalid.
    pub(crate) fn writes_of(&self, sql: &str) -> Result<WriteCounts, Failure> {
        let authorizer = &self.running.authorizer;
        authorizer.enter(Mode::Connection);

        authorizer.begin_counting_writes();
        let outcome = self.for_each_statement(sql, |_| Ok(()));
        let counts = authorizer.take_write_counts();
        outcome.map(|()| counts)
    }

    /// Runs a statement of a client's connection, without a transaction around it.
    pub(crate) fn run_alone(
        &self,
        statement: &Statement,
        read_only: bool,
    ) -> Result<ResultSet, Failure> {
        self.running.authorizer.enter(Mode::Connection);
        let result = self.run_single(statement, read_only)?;

        let Some(tuning_pragma) = self.running.authorizer.facts().tuning else {
            return Ok(result);
        };
        // Virtual tables run pragmas, too, so the text must show that this one is the client's.
        let was_ignored = begins_with(&statement.sql, "pragma") && result.columns.is_empty();
        if !was_ignored {
            return Ok(result);
        }

        // The authorizer ignores attempts to set a tuning pragma. The pragma is read instead, so
        // that the client gets the value that is in effect.
        let read_only = false;
        self.run_single(
            &Statement::new(format!("PRAGMA {tuning_pragma}")),
            read_only,
        )
    }

    /// Rebuilds the database, in a second one that is attached in memory.
    pub(crate) fn vacuum(&self) -> Result<(), Failure> {
        let allow_attached = |count| {
            self.translate(
                self.connection
                    .set_limit(Limit::SQLITE_LIMIT_ATTACHED, count),
            )
        };

        // VACUUM runs the stored CREATE statements again, and stores nothing that is new.
        let quotes_before = self.translate(DoubleQuotes::in_statements(self.connection))?;
        self.translate(DoubleQuotes::NamesOrStrings.apply_to_statements(self.connection))?;
        allow_attached(1)?;

        let outcome = self.internal("VACUUM");

        allow_attached(0)?;
        self.translate(quotes_before.apply_to_statements(self.connection))?;
        outcome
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
            if !begins_with(&statement.sql, "pragma") {
                break;
            }
            let has_switched = self.switch_foreign_keys(statement, mode)?;
            if !has_switched {
                break;
            }
            self.stream(|| Part::Columns(Vec::new()))?;
            self.stream(|| Part::End)?;
            results.push(ResultSet::default());
        }
        let leading_pragmas = results.len();

        prepare(self)?;
        self.set_double_quotes(self.double_quotes)?;

        let size_limit = SizeLimit::for_transaction(self)?;
        let results = self.transaction(|| {
            for (index, statement) in statements.iter().enumerate().skip(leading_pragmas) {
                self.running.authorizer.enter(mode);
                let outcome = if statement.script {
                    let watch = &self.running.budget.watch;
                    watch.run(&statement.sql, self.double_quotes, || {
                        self.run_script(&statement.sql, read_only)
                    })
                } else {
                    self.run_single(statement, read_only)
                };
                match outcome {
                    Ok(result) => results.push(result),
                    Err(failure) => return Err(at_statement(index, statements.len(), failure)),
                }
            }
            Ok(results)
        })?;

        size_limit.check(self, || {
            let texts = statements.iter().map(|statement| statement.sql.as_str());
            texts.fold(Intent::default(), Intent::after)
        })?;
        Ok(results)
    }

    /// Runs `work` as a transaction, which is rolled back if it fails.
    pub(crate) fn transaction<R>(
        &self,
        work: impl FnOnce() -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        self.internal("BEGIN")?;
        self.running.authorizer.transaction_began();

        let outcome = work().and_then(|result| {
            self.internal("COMMIT")?;
            Ok(result)
        });
        if outcome.is_err() {
            self.roll_back()?;
        }
        outcome
    }

    /// Rolls the transaction back, unless SQLite has done so by itself.
    pub(crate) fn roll_back(&self) -> Result<(), Failure> {
        if self.connection.is_autocommit() {
            return Ok(());
        }
        let outcome = self.internal("ROLLBACK");

        // If the request was stopped, for example by its time limit, the rollback may be
        // interrupted as well. Its error is ignored, since the connection is then closed.
        if self.running.budget.stopped().is_some() {
            return Ok(());
        }
        outcome
    }

    /// Runs any number of statements, and ignores their rows.
    pub(crate) fn batch(&self, sql: &str, mode: Mode) -> Result<(), Failure> {
        self.running.authorizer.enter(mode);
        self.for_each_statement(sql, |statement| {
            if mode == Mode::Ddl {
                check_creates(&self.text_of(statement)?.unwrap_or_default())?;
            }
            let mut rows = statement.raw_query();
            while self.translate(rows.next())?.is_some() {}
            Ok(())
        })
    }

    /// Runs this crate's own statements.
    pub(crate) fn internal(&self, sql: &str) -> Result<(), Failure> {
        self.running.authorizer.enter(Mode::Internal);
        self.translate(self.connection.execute_batch(sql))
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
        self.translate(rows())
    }

    /// Runs one of this crate's own statements, and returns the first column of its first row.
    pub(crate) fn first_value<R: FromSql>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<Option<R>, Failure> {
        let values = self.rows(sql, parameters, |row| row.get(0))?;
        Ok(values.into_iter().next())
    }

    /// Runs one of this crate's own statements, and returns whether it has found a row.
    pub(crate) fn finds_row(&self, sql: &str, parameters: impl Params) -> Result<bool, Failure> {
        let rows = self.rows(sql, parameters, |_| Ok(()))?;
        Ok(!rows.is_empty())
    }

    /// Replaces an error of SQLite with the request's failure.
    #[inline]
    pub(crate) fn translate<R>(&self, outcome: rusqlite::Result<R>) -> Result<R, Failure> {
        outcome.map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &Error) -> Failure {
        errors::failure(error, self.running, self.limits)
    }

    /// Fails if the request must end. For long work outside of SQLite's virtual machine, which
    /// checks that by itself.
    pub(crate) fn check_time(&self) -> Result<(), Failure> {
        if self.running.budget.is_exhausted() {
            return Err(self.failure(&errors::with_code(ffi::SQLITE_INTERRUPT)));
        }
        Ok(())
    }

    /// Returns a statement's text with its parameters; `None` if that is too large.
    fn text_of(&self, statement: &rusqlite::Statement<'_>) -> Result<Option<String>, Failure> {
        let text = statement.expanded_sql();
        // SQLite also returns none if the allocator has refused because the request must end.
        self.check_time()?;
        Ok(text)
    }

    /// Runs the statement if it switches foreign keys on or off. Returns whether it did. SQLite
    /// already switches them when it compiles the statement.
    fn switch_foreign_keys(&self, statement: &Statement, mode: Mode) -> Result<bool, Failure> {
        self.running.authorizer.enter(mode);
        self.running.authorizer.next_statement();
        let compiled = self.connection.prepare(&statement.sql);

        // Any other pragma is compiled again in the transaction, which reports its errors.
        if !self.running.authorizer.facts().switches_foreign_keys {
            return Ok(false);
        }
        match compiled {
            Ok(_) => Ok(true),
            Err(Error::MultipleStatement) => Err(Failure::new(
                Reason::SqlInvalid,
                "PRAGMA foreign_keys cannot share its SQL text with other statements; send the \
                 pragma separately",
            )),
            Err(error) => Err(self.failure(&error)),
        }
    }

    /// Compiles a text that must be exactly one statement, or takes it from the cache.
    fn compile_single(&self, sql: &str) -> Result<CachedStatement<'s>, Failure> {
        self.running.authorizer.next_statement();
        let compiled = self.connection.prepare_cached(sql);
        compiled.map_err(|error| match error {
            Error::MultipleStatement => Failure::new(
                Reason::SqlInvalid,
                "expected one statement, but the SQL text has several; send each statement \
                 separately",
            ),
            Error::Empty => Failure::new(Reason::SqlInvalid, "the SQL text contains no statement"),
            error => self.failure(&error),
        })
    }

    /// Runs a text that must be exactly one statement, with its parameters.
    fn run_single(&self, statement: &Statement, read_only: bool) -> Result<ResultSet, Failure> {
        let mut compiled = self.compile_single(&statement.sql)?;

        let watch = &self.running.budget.watch;
        let outcome = watch.run(&statement.sql, self.double_quotes, || {
            self.bind(&mut compiled, &statement.parameters)?;
            self.run_compiled(&mut compiled, read_only)
        });

        // Do not cache a pragma, since it may take effect when it is compiled, not when it runs.
        // Nor what only a connection may send: a later `Execute` would not ask the authorizer.
        let facts = self.facts();
        if facts.pragma || facts.controls_transaction || outcome.is_err() {
            compiled.discard();
        }
        outcome
    }

    /// Runs any number of statements. Their result has the columns and rows of the first one.
    fn run_script(&self, sql: &str, read_only: bool) -> Result<ResultSet, Failure> {
        let mut first_result: Option<ResultSet> = None;
        self.changes.set(0);
        self.for_each_statement(sql, |statement| {
            let result = self.run_compiled(statement, read_only)?;
            match &mut first_result {
                None => first_result = Some(result),
                // A result without columns reports the last row id of the whole script.
                Some(first) if first.columns.is_empty() => {
                    first.last_insert_rowid = result.last_insert_rowid;
                }
                Some(_) => {}
            }
            Ok(())
        })?;

        // SPHiveDB's clients expect the number of rows that an earlier statement changed, even if a
        // CREATE TABLE follows it.
        Ok(ResultSet {
            affected_rows: self.changes.get(),
            ..first_result.unwrap_or_default()
        })
    }

    /// Compiles the statements in `sql` one by one. Each is compiled only after `act` has run the
    /// previous one, which may create a table that it uses.
    fn for_each_statement(
        &self,
        sql: &str,
        mut act: impl FnMut(&mut rusqlite::Statement<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut batch = Batch::new(self.connection, sql);
        loop {
            self.running.authorizer.next_statement();
            let Some(mut statement) = self.translate(batch.next())? else {
                return Ok(());
            };
            act(&mut statement)?;
        }
    }

    /// Gives each of the statement's parameters its value. Fails if one is missing, or if a value
    /// without a name is left over.
    fn bind(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        parameters: &Parameters,
    ) -> Result<(), Failure> {
        match parameters {
            Parameters::Positional(cells) => self.bind_positional(statement, cells),
            Parameters::Named(cells) => self.bind_named(statement, cells),
        }
    }

    fn bind_positional(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        cells: &[Cell],
    ) -> Result<(), Failure> {
        let expected = statement.parameter_count();
        if cells.len() != expected {
            let problem = format!(
                "the statement has {}, and got {}; pass exactly one value for each parameter",
                counted(expected, "parameter"),
                counted(cells.len(), "value")
            );
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }

        // SQLite counts parameters from 1.
        for (index, cell) in cells.iter().enumerate() {
            self.translate(statement.raw_bind_parameter(index + 1, cell))?;
        }
        Ok(())
    }

    fn bind_named(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        cells: &[(String, Cell)],
    ) -> Result<(), Failure> {
        let mut is_bound = vec![false; statement.parameter_count()];

        // A name with its sign is more exact than one without, so it is bound later, and wins.
        let has_sign = |name: &str| name.starts_with(PARAMETER_SIGNS);
        let without_sign = cells.iter().filter(|(name, _)| !has_sign(name));
        let with_sign = cells.iter().filter(|(name, _)| has_sign(name));
        for (name, cell) in without_sign.chain(with_sign) {
            // Looking up a name is linear in the number of parameters, so this loop can take long.
            self.check_time()?;

            // Programs pass whole objects, of whose fields a statement uses only some.
            for number in parameter_numbers(statement, name) {
                self.translate(statement.raw_bind_parameter(number, cell))?;
                is_bound[number - 1] = true;
            }
        }

        if let Some(index) = is_bound.iter().position(|is_bound| !is_bound) {
            let number = index + 1;
            let name = statement.parameter_name(number).unwrap_or("?");
            let problem = format!("no value is given for parameter {number} ({name})");
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }
        Ok(())
    }

    /// Runs one compiled statement completely.
    fn run_compiled(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        read_only: bool,
    ) -> Result<ResultSet, Failure> {
        if read_only {
            self.check_only_reads(statement)?;
        }
        if self.running.authorizer.facts().virtual_table {
            let sql_bytes = self.text_of(statement)?.map_or(usize::MAX, |sql| sql.len());
            check_virtual_table_size(sql_bytes)?;
        }
        // SQLite only checks the time every so many operations, which a short statement never
        // reaches.
        self.check_time()?;

        self.running.authorizer.statement_compiled();
        let change_counts = || (self.connection.total_changes(), self.connection.changes());
        let counts_before = change_counts();
        let outcome = self.read_result(statement);

        // A statement that has run out of time counts, too: it may be the one that lacks an index.
        let steps = statement.reset_status(StatementStatus::FullscanStep);
        let watch = &self.running.budget.watch;
        watch.add_rows_scanned(steps.cast_unsigned().into());
        let mut result = outcome?;

        // Compare both counts: an UPDATE that matches no row leaves `total_changes` unchanged, but
        // sets `changes` to 0.
        if change_counts() != counts_before {
            result.affected_rows = self.connection.changes();
            self.changes.set(result.affected_rows);
        }
        result.last_insert_rowid = self.connection.last_insert_rowid();
        Ok(result)
    }

    /// Refuses the statement that was compiled last, if it writes.
    fn check_only_reads(&self, statement: &rusqlite::Statement<'_>) -> Result<(), Failure> {
        // SQLite calls `PRAGMA optimize` read-only, although it stores statistics.
        if statement.readonly() && !self.running.authorizer.facts().optimizes {
            return Ok(());
        }
        // SQLite reports these two pragmas as writes, even if they only read a value.
        let tuning_pragma = self.running.authorizer.facts().tuning;
        if matches!(tuning_pragma, Some("journal_mode" | "wal_checkpoint")) {
            return Ok(());
        }
        Err(errors::query_writes())
    }

    /// Steps through a statement. Returns its columns, and its rows unless they are streamed.
    fn read_result(&self, statement: &mut rusqlite::Statement<'_>) -> Result<ResultSet, Failure> {
        let mut result = ResultSet::default();

        // If the schema has changed, SQLite recompiles a cached statement when it runs its first
        // step. The columns are only correct after that.
        let mut rows = statement.raw_query();
        while let Some(row) = self.translate(rows.next())? {
            if result.columns.is_empty() {
                result.columns = self.columns(row.as_ref())?;
                self.stream(|| Part::Columns(result.columns.clone()))?;
            }
            let cells = self.read_row(row, result.columns.len())?;
            match self.parts {
                Some(_) => self.stream(|| Part::Row(cells))?,
                None => result.rows.push(cells),
            }
        }
        drop(rows);

        // There was no row.
        if result.columns.is_empty() {
            result.columns = self.columns(statement)?;
            self.stream(|| Part::Columns(result.columns.clone()))?;
        }
        self.stream(|| Part::End)?;
        Ok(result)
    }

    /// Passes a part of the results to the callback, if there is one. The time in the callback is
    /// not charged to the request.
    fn stream(&self, part: impl FnOnce() -> Part) -> Result<(), Failure> {
        let Some(parts) = &self.parts else {
            return Ok(());
        };

        let began = Instant::now();
        let flow = (*parts.borrow_mut())(part());
        self.running.budget.excuse(began.elapsed());

        if flow.is_break() {
            return Err(Failure::new(
                Reason::DeadlineExceeded,
                "the client has stopped reading the rows, so the result is incomplete; run the \
                 query again",
            ));
        }
        Ok(())
    }

    /// Returns a statement's columns, and counts them towards the reply.
    pub(crate) fn columns(
        &self,
        statement: &rusqlite::Statement<'_>,
    ) -> Result<Vec<Column>, Failure> {
        if self.distinct_columns {
            check_distinct(statement)?;
        }
        self.count_columns(statement)?;

        let mut columns: Vec<Column> = statement
            .columns()
            .map(|column| Column {
                name: column.name().to_owned(),
                declared_type: column.decl_type().map(str::to_owned),
            })
            .collect();
        if self.types_as_written {
            self.respell_types(statement, &mut columns)?;
        }
        self.count_encoded(encoded::columns_bytes(&columns))?;
        Ok(columns)
    }

    /// Gives each of the [`STANDARD_TYPES`] the spelling that it has in its CREATE TABLE.
    fn respell_types(
        &self,
        statement: &rusqlite::Statement<'_>,
        columns: &mut [Column],
    ) -> Result<(), Failure> {
        // Reading the schema switches the authorizer to this crate's own mode.
        let mode = self.running.authorizer.mode();

        let mut create_tables: HashMap<String, Option<String>> = HashMap::new();
        for (column, origin) in columns.iter_mut().zip(statement.columns_with_metadata()) {
            let Some(declared) = column.declared_type.as_deref() else {
                continue;
            };
            if !STANDARD_TYPES.contains(&declared) {
                continue;
            }
            let (Some(table), Some(name)) = (origin.table_name(), origin.origin_name()) else {
                continue;
            };

            let create_table = match create_tables.entry(table.to_owned()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.create_table_text(table)?),
            };
            if let Some(create_table) = create_table
                && let Some(written) = type_as_written(create_table, name, declared)
            {
                column.declared_type = Some(written);
            }
        }

        self.running.authorizer.enter(mode);
        Ok(())
    }

    /// Returns the CREATE TABLE that SQLite keeps for a table of the database.
    fn create_table_text(&self, table: &str) -> Result<Option<String>, Failure> {
        let sql = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE";
        self.first_value(sql, [table])
    }

    /// Counts the columns' names and types towards the reply. Unlike its rows, a stream keeps them
    /// until it ends.
    fn count_columns(&self, statement: &rusqlite::Statement<'_>) -> Result<(), Failure> {
        let mut added_bytes = 0;
        for column in statement.columns() {
            added_bytes += column.name().len() + column.decl_type().map_or(0, str::len);
        }

        let mut reply = self.reply.get();
        reply.bytes += added_bytes;
        self.reply.set(reply);
        self.column_bytes.set(self.column_bytes.get() + added_bytes);

        // A stream holds only its columns in memory; otherwise the whole reply is held.
        let held_bytes = match self.parts {
            Some(_) => self.column_bytes.get(),
            None => reply.bytes,
        };
        self.check_reply_bytes(held_bytes)
    }

    fn check_reply_bytes(&self, bytes: usize) -> Result<(), Failure> {
        let limit = self.limits.reply_bytes;
        if self.reply_before.bytes + bytes > limit {
            return Err(reply_too_large("bytes", limit));
        }
        Ok(())
    }

    /// Counts a part of the results towards its message. In a stream, it can have one of its own.
    fn count_encoded(&self, part_bytes: usize) -> Result<(), Failure> {
        let bytes = self.encoded_bytes.get() + part_bytes;
        let limit = response_bytes_max(self.limits.reply_bytes);
        if bytes > limit {
            return Err(reply_too_large("bytes", limit));
        }

        if self.parts.is_none() {
            self.encoded_bytes.set(bytes);
        }
        Ok(())
    }

    /// Returns a row's cells, and counts them towards the reply. A stream may have any number.
    fn read_row(&self, row: &Row<'_>, column_count: usize) -> Result<Vec<Cell>, Failure> {
        let is_limited = self.parts.is_none();
        let mut reply = self.reply.get();
        reply.rows += 1;
        if is_limited && self.reply_before.rows + reply.rows > self.limits.reply_rows {
            return Err(reply_too_large("rows", self.limits.reply_rows));
        }

        let mut cells = Vec::with_capacity(column_count);
        for index in 0..column_count {
            let value = self.translate(row.get_ref(index))?;
            reply.bytes += Cell::reply_bytes(value);
            if is_limited {
                self.check_reply_bytes(reply.bytes)?;
            }
            cells.push(Cell::read(value));
        }
        self.count_encoded(encoded::row_bytes(&cells))?;

        self.reply.set(reply);
        Ok(cells)
    }
}

/// Returns the failure for results above a limit. `unit` is "rows" or "bytes".
fn reply_too_large(unit: &str, limit: usize) -> Failure {
    let problem = format!(
        "the results have more than {limit} {unit}; select less data, or paginate with LIMIT"
    );
    Failure::new(Reason::SqlReplyTooLarge, problem)
        .with("field", unit)
        .with("limit", limit)
}

/// Returns the numbers of the parameters with this name, counted from 1. A name without a leading
/// sign stands for those with any sign.
fn parameter_numbers(statement: &rusqlite::Statement<'_>, name: &str) -> Vec<usize> {
    if let Ok(Some(number)) = statement.parameter_index(name) {
        return vec![number];
    }

    let mut numbers = Vec::new();
    for sign in PARAMETER_SIGNS {
        if let Ok(Some(number)) = statement.parameter_index(&format!("{sign}{name}")) {
            numbers.push(number);
        }
    }
    numbers
}

/// Refuses a CREATE VIRTUAL TABLE whose text is longer than [`VIRTUAL_TABLE_BYTES_MAX`].
pub(crate) fn check_virtual_table_size(sql_bytes: usize) -> Result<(), Failure> {
    Failure::check_size(
        Reason::SqlTooLarge,
        "CREATE VIRTUAL TABLE",
        sql_bytes,
        VIRTUAL_TABLE_BYTES_MAX,
    )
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
        "{word} is not allowed in a schema's DDL, which may only create tables, indexes, views and \
         triggers"
    );
    Err(Failure::new(Reason::SqlNotAllowed, problem))
}
