//! A request to one database, and the limits on its size.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};

use crate::DatabaseId;
use crate::change_counts::{ChangeCounts, CommandChanges};
use crate::limits::spent::Spent;
use crate::schema::Schema;
use crate::sqlite::quotes::DoubleQuotes;
use crate::statement::{Parameters, Statement};
use crate::text::StatementKind;

/// The flag of work that only its limits can stop.
pub(crate) static NEVER_KILLED: AtomicBool = AtomicBool::new(false);

/// A request: statements for one database.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The database.
    pub database: &'a DatabaseId,
    /// The statements. They run in order, as one transaction.
    pub statements: &'a [Statement],
    /// The schema to which the database is upgraded before the statements run.
    pub schema: Option<&'a Schema>,
    /// Whether to return declared types as they are spelled in CREATE TABLE. SQLite returns the
    /// types `int`, `integer`, `text`, `blob`, `real` and `any` in capitals, but SPHiveDB's clients
    /// expect the original spelling.
    pub types_as_written: bool,
    /// What double quotes may stand for in the statements. It does not apply to an upgrade.
    pub double_quotes: DoubleQuotes,
    /// Maximum CPU time for the statements, if it is below the general limit. If a procedure makes
    /// the request, this is the remaining time of the procedure's call.
    pub cpu: Option<Duration>,
    /// Resources already used by the larger request that contains this one; they count towards the
    /// limits.
    pub spent: Spent,
    /// The counts of that larger request, which this one continues and updates. Without them,
    /// `changes()` and `total_changes()` begin at 0.
    pub changes: Option<&'a CommandChanges>,
    /// Whether to refuse a statement that returns two columns with the same name, for callers that
    /// find columns by name.
    pub distinct_columns: bool,
    /// If another thread sets this, the request ends.
    pub killed: &'a AtomicBool,
    /// What the caller can run on a [`PrivateCopy`](crate::PrivateCopy) instead.
    pub staging: Staging,
    /// Whether a query fails if its database cannot be upgraded. By default, it reads the old
    /// version, whose rows may have another meaning.
    pub requires_upgrade: bool,
}

/// Work that is too large for a shard's executor, or for one log entry. A request that has such
/// work ends without an effect, and
/// [`Databases::take_needed_staging`](crate::Databases::take_needed_staging) names the work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Staging {
    /// Nothing: the ordinary limits apply.
    #[default]
    Nothing,
    /// The upgrade of the database.
    Upgrade,
    /// Also the request's own statements.
    Request,
}

impl<'a> Request<'a> {
    /// Creates a request with the default time limit. It cannot be killed.
    pub fn new(database: &'a DatabaseId, statements: &'a [Statement]) -> Request<'a> {
        Request {
            database,
            statements,
            schema: None,
            types_as_written: false,
            double_quotes: DoubleQuotes::Names,
            cpu: None,
            spent: Spent::default(),
            changes: None,
            distinct_columns: false,
            killed: &NEVER_KILLED,
            staging: Staging::Nothing,
            requires_upgrade: false,
        }
    }

    /// Returns the schema to which the database must be upgraded; `None` if it is up to date.
    pub(crate) fn newer_schema(&self, entry: &StoredDatabase) -> Option<&'a Schema> {
        self.schema
            .filter(|schema| schema.version() > entry.schema_version)
    }

    /// Returns what the request's command has changed in this database so far.
    pub(crate) fn change_counts(&self) -> ChangeCounts {
        self.changes
            .map(|changes| changes.get(self.database))
            .unwrap_or_default()
    }

    /// Leaves the counts for the command's next request to this database.
    pub(crate) fn record_change_counts(&self, counts: ChangeCounts) {
        if let Some(changes) = self.changes {
            changes.set(self.database, counts);
        }
    }

    pub(crate) fn is_vacuum(&self) -> bool {
        matches!(self.statements, [only] if StatementKind::of(&only.sql) == StatementKind::Vacuum)
    }

    /// Checks the request against the limits on its size.
    pub(crate) fn check(&self, limits: &SqlLimits) -> Result<(), Failure> {
        self.database.check(limits)?;

        let count = self.statements.len();
        let limit = limits.statements;
        if count == 0 {
            return Err(Failure::invalid_field(
                "statements",
                "must contain at least one statement",
            ));
        }
        if count > limit {
            let failure = Failure::new(
                Reason::TooManyOperations,
                format!(
                    "the request has {count} statements, above the limit of {limit}; split the \
                     statements across several requests"
                ),
            );
            return Err(failure
                .with("field", "statements")
                .with("actual", count)
                .with("limit", limit));
        }

        for (index, statement) in self.statements.iter().enumerate() {
            check_statement(index, statement, limits)?;
        }
        Ok(())
    }
}

fn check_statement(index: usize, statement: &Statement, limits: &SqlLimits) -> Result<(), Failure> {
    let actual = statement.sql.len();
    let limit = limits.sql_bytes;
    if actual > limit {
        let field = format!("statements[{index}].sql");
        return Err(Failure::too_large(
            Reason::SqlTooLarge,
            &field,
            actual,
            limit,
        ));
    }

    let parameter_count = match &statement.parameters {
        Parameters::Positional(cells) => cells.len(),
        Parameters::Named(cells) => cells.len(),
    };
    if statement.script && parameter_count > 0 {
        let field = format!("statements[{index}].parameters");
        return Err(Failure::invalid_field(
            &field,
            "parameters are not allowed with multiple statements; send each statement separately",
        ));
    }
    Ok(())
}
