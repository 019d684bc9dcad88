//! Compares the databases that two runs of a call would leave.
//!
//! Equal pages mean equal rows, and are the usual case. But equal rows can be on different pages,
//! so otherwise all rows are read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Transaction, View, ViewError, Visit};
use cirrus_platform::threads::CpuTimer;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::ShadowDifference;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{Cell, DatabaseId, Databases, Request, Rowids, Statement, database_of_page};
use cirrus_sql_evaluator::schema_of;

use super::comparison::{Comparison, NOTHING, Run, difference};

/// Maximum memory for the rows of all databases that one call's comparison reads.
const ROWS_BYTES_MAX: usize = 32 << 20;
/// Maximum processor time for reading them.
const ROWS_TIME_MAX: Duration = Duration::from_secs(2);
/// About what a row takes in a map, besides its text.
const ROW_OVERHEAD_BYTES: usize = 64;
const SHOWN_ROWS_MAX: usize = 16;

/// The text of each row of a table, with the number of its copies.
type Rows = BTreeMap<String, u64>;
type RowsByTable = BTreeMap<String, Rows>;

/// Returns a difference for each table whose rows differ.
pub(super) fn differences(comparison: &Comparison<'_>) -> Result<Vec<ShadowDifference>, Failure> {
    let mut reader = RowReader {
        comparison,
        read_bytes: 0,
        timer: CpuTimer::start(),
    };
    let mut differences = Vec::new();
    for id in databases_with_other_pages(comparison) {
        let mut active = reader.read(&comparison.active, &id)?;
        let mut candidate = reader.read(&comparison.candidate, &id)?;

        let tables: BTreeSet<String> = active.keys().chain(candidate.keys()).cloned().collect();
        for table in tables {
            let active = active.remove(&table).unwrap_or_default();
            let candidate = candidate.remove(&table).unwrap_or_default();
            if active != candidate {
                let subject = format!(
                    "rows of {table} in {}/{}",
                    id.user.escape_ascii(),
                    id.dbname
                );
                differences.push(difference(
                    &subject,
                    &surplus(&active, &candidate),
                    &surplus(&candidate, &active),
                ));
            }
        }
    }
    Ok(differences)
}

fn databases_with_other_pages(comparison: &Comparison<'_>) -> BTreeSet<DatabaseId> {
    let [active, candidate] = [&comparison.active, &comparison.candidate]
        .map(|run| BTreeSet::from_iter(run.transaction.written_after(run.start, Table::Objects)));
    let other_writes = active.symmetric_difference(&candidate);
    other_writes
        .filter_map(|(key, _)| database_of_page(key))
        .collect()
}

/// Lists the rows of which the other side has fewer copies.
fn surplus(rows: &Rows, others: &Rows) -> String {
    let surplus = rows
        .iter()
        .filter(|(row, count)| others.get(*row) < Some(*count));
    let shown: Vec<&str> = surplus
        .take(SHOWN_ROWS_MAX)
        .map(|(row, _)| row.as_str())
        .collect();
    if shown.is_empty() {
        return NOTHING.to_owned();
    }
    shown.join(", ")
}

struct RowReader<'r> {
    comparison: &'r Comparison<'r>,
    read_bytes: usize,
    timer: CpuTimer,
}

impl RowReader<'_> {
    /// Returns a database's rows after a run, and after an upgrade to the candidate's schema: what
    /// the active version writes now would get that upgrade, too.
    fn read(&mut self, run: &Run<'_>, id: &DatabaseId) -> Result<RowsByTable, Failure> {
        let Comparison { context, job, .. } = self.comparison;
        let limits = context.sql_limits;
        let schema = match job.candidate.schemas.get(&id.dbname) {
            Some(schema) => Some(schema.clone()),
            None => schema_of(&job.active.catalog, &id.dbname)?,
        };
        let request = Request {
            schema: schema.as_deref(),
            requires_upgrade: true,
            ..Request::new(id, &[])
        };

        let mut tables = RowsByTable::new();
        let mut add_row = |table: &str, cells: &[Cell]| {
            let row = row_text(cells);
            self.read_bytes += row.len() + ROW_OVERHEAD_BYTES;
            if self.read_bytes > ROWS_BYTES_MAX || self.timer.used() > ROWS_TIME_MAX {
                return ControlFlow::Break(());
            }
            let rows = tables.entry(table.to_owned()).or_default();
            *rows.entry(row).or_default() += 1;
            ControlFlow::Continue(())
        };

        let view = StateAfter(&run.transaction);
        let mut databases = Databases::new(limits)?;
        match databases.visit_rows(&view, job.time_ms, request, Rowids::Included, &mut add_row) {
            Ok(()) => {}
            // Only the other run has created it.
            Err(failure) if failure.reason == Reason::DatabaseNotFound => return Ok(tables),
            Err(failure) => return Err(failure),
        }

        // Without a schema, procedures create their own tables, indexes and triggers.
        if schema.is_none() {
            let statements = [Statement::new(
                "SELECT sql FROM sqlite_schema WHERE sql NOT NULL",
            )];
            let results = databases.query(&view, job.time_ms, Request::new(id, &statements))?;
            let definitions = results.iter().flat_map(|result| &result.rows);
            tables.insert(
                "sqlite_schema".to_owned(),
                definitions.map(|cells| (row_text(cells), 1)).collect(),
            );
        }
        Ok(tables)
    }
}

/// Returns a text that no other row has.
fn row_text(cells: &[Cell]) -> String {
    let cell_text = |cell: &Cell| match cell {
        Cell::Null => "NULL".to_owned(),
        Cell::Integer(integer) => integer.to_string(),
        Cell::Real(real) => format!("{real:?}"),
        Cell::Text(text) => format!("{text:?}"),
        Cell::Blob(blob) => format!("{blob:?}"),
    };
    let texts: Vec<String> = cells.iter().map(cell_text).collect();
    format!("({})", texts.join(", "))
}

/// The state that a transaction would leave.
struct StateAfter<'t>(&'t Transaction<'t>);

impl View for StateAfter<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0
            .read(table, key)
            .map_err(|failure| ViewError(failure.message))
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0
            .scan_table_in(direction, table, start, end, visit)
            .map_err(|failure| ViewError(failure.message))
    }
}
