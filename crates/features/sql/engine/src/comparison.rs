//! Compares the rows of two states of a database, for the dry run of a restore and for shadows.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;

use cirrus_kv::View;
use cirrus_proto::Failure;
use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::v1::TableDifference;

use crate::{Cell, DatabaseId, Databases, Part, Request, Statement};

/// The inner tables of a search index are left out, since the same texts can be indexed in many
/// ways.
const SELECT_TABLES: &str = r"SELECT name, sql LIKE '%PRIMARY%KEY%' FROM sqlite_schema AS t
    WHERE type = 'table' AND name NOT LIKE 'sqlite\_%' ESCAPE '\' AND NOT EXISTS (
        SELECT 1 FROM sqlite_schema AS v WHERE v.type = 'table' AND v.rootpage = 0
        AND t.name IN (v.name || '_data', v.name || '_idx'))";

/// Whether the rowid is a part of a row, in a table that has no primary key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rowids {
    /// Rows with equal columns are equal.
    Ignored,
    /// Each such row begins with a cell such as "rowid 7".
    Included,
}

impl Databases {
    /// Returns the tables whose rows differ. A side without a database has no rows. Fails like
    /// [`Databases::query`].
    pub fn compare(
        &mut self,
        present: Option<(&dyn View, &DatabaseId)>,
        restored: Option<(&dyn View, &DatabaseId)>,
    ) -> Result<Vec<TableDifference>, Failure> {
        let mut tally = RowTally::default();
        if let Some((view, id)) = present {
            self.tally_rows(view, id, -1, &mut tally)?;
        }
        if let Some((view, id)) = restored {
            self.tally_rows(view, id, 1, &mut tally)?;
        }
        Ok(tally.into_differences())
    }

    /// Adds `gain` to the tally for each row of a database.
    fn tally_rows(
        &mut self,
        view: &dyn View,
        id: &DatabaseId,
        gain: i64,
        tally: &mut RowTally,
    ) -> Result<(), Failure> {
        let now_ms = 0;
        self.visit_rows(
            view,
            now_ms,
            Request::new(id, &[]),
            Rowids::Ignored,
            &mut |table, cells| {
                // Cells cannot be hashed, since they may be floating-point numbers.
                let hash = tally.hasher.hash_one(format!("{cells:?}"));
                let gains = tally.tables.entry(table.to_owned()).or_default();
                *gains.entry(hash).or_default() += gain;
                ControlFlow::Continue(())
            },
        )
    }

    /// Visits each row of a request's database with its table's name, except in SQLite's own
    /// tables. Ignores the request's statements. Fails like [`Databases::stream`].
    pub fn visit_rows(
        &mut self,
        view: &dyn View,
        now_ms: u64,
        request: Request<'_>,
        rowids: Rowids,
        visit: &mut impl FnMut(&str, &[Cell]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let statements = &[Statement::new(SELECT_TABLES)];
        let results = self.query(
            view,
            now_ms,
            Request {
                statements,
                ..request
            },
        )?;

        for row in results.into_iter().flat_map(|result| result.rows) {
            let [Cell::Text(table), Cell::Integer(has_primary_key)] = &row[..] else {
                continue;
            };
            let columns = if rowids == Rowids::Included && *has_primary_key == 0 {
                "'rowid ' || rowid, *"
            } else {
                "*"
            };
            let statements = &[Statement::new(format!(
                "SELECT {columns} FROM {}",
                quoted(table)
            ))];
            let select_rows = Request {
                statements,
                ..request
            };
            self.stream(view, now_ms, select_rows, &mut |part| match part {
                Part::Row(cells) => visit(table, &cells),
                Part::Columns(_) | Part::End => ControlFlow::Continue(()),
            })?;
        }
        Ok(())
    }
}

/// Counts how a restore changes the number of copies of each row.
#[derive(Default)]
struct RowTally {
    /// For each table: the hash of each row, with the number of copies that it gains. That is
    /// negative if it loses some.
    tables: BTreeMap<String, BTreeMap<u64, i64>>,
    hasher: RandomState,
}

impl RowTally {
    /// Returns the tables that lose or gain any row.
    fn into_differences(self) -> Vec<TableDifference> {
        let mut differences = Vec::new();
        for (table, gains) in self.tables {
            let mut rows_going = 0;
            let mut rows_returning = 0;
            for gain in gains.into_values() {
                if gain < 0 {
                    rows_going += gain.unsigned_abs();
                } else {
                    rows_returning += gain.unsigned_abs();
                }
            }

            if rows_going > 0 || rows_returning > 0 {
                differences.push(TableDifference {
                    table,
                    rows_going,
                    rows_returning,
                });
            }
        }
        differences
    }
}
