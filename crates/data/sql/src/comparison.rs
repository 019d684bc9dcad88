//! Compares the rows of two states of a database, for the dry run of a restore.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;

use cirrus_kv::View;
use cirrus_proto::Failure;
use cirrus_proto::v1::TableDifference;

use crate::text::ddl::quoted;
use crate::{Cell, DatabaseId, Databases, Part, Request, Statement};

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

    /// Adds `gain` to the tally for each row of a database, except in SQLite's own tables.
    fn tally_rows(
        &mut self,
        view: &dyn View,
        id: &DatabaseId,
        gain: i64,
        tally: &mut RowTally,
    ) -> Result<(), Failure> {
        let now_ms = 0;
        let select_tables = [Statement::new(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' \
             ESCAPE '\\'",
        )];
        let results = self.query(view, now_ms, Request::new(id, &select_tables))?;

        for row in results.into_iter().flat_map(|result| result.rows) {
            let [Cell::Text(table)] = &row[..] else {
                continue;
            };
            let gains = tally.tables.entry(table.clone()).or_default();
            let select_rows = [Statement::new(format!("SELECT * FROM {}", quoted(table)))];
            self.stream(view, now_ms, Request::new(id, &select_rows), &mut |part| {
                if let Part::Row(cells) = part {
                    // Cells cannot be hashed, since they may be floating-point numbers.
                    let hash = tally.hasher.hash_one(format!("{cells:?}"));
                    *gains.entry(hash).or_default() += gain;
                }
                ControlFlow::Continue(())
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
