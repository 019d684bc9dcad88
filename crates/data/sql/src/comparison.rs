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
        // For each table: the hash of each row, with the number of copies that it gains.
        let mut tables: BTreeMap<String, BTreeMap<u64, i64>> = BTreeMap::new();
        let hasher = RandomState::new();
        let names = [Statement::new(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' \
             ESCAPE '\\'",
        )];
        for ((view, id), gain) in [(present, -1), (restored, 1)]
            .into_iter()
            .filter_map(|(side, gain)| Some((side?, gain)))
        {
            for row in self
                .query(view, 0, Request::new(id, &names))?
                .into_iter()
                .flat_map(|result| result.rows)
            {
                let [Cell::Text(name)] = &row[..] else {
                    continue;
                };
                let rows = tables.entry(name.clone()).or_default();
                let all = [Statement::new(format!("SELECT * FROM {}", quoted(name)))];
                self.stream(view, 0, Request::new(id, &all), &mut |part| {
                    if let Part::Row(cells) = part {
                        *rows
                            .entry(hasher.hash_one(format!("{cells:?}")))
                            .or_default() += gain;
                    }
                    ControlFlow::Continue(())
                })?;
            }
        }
        let difference = |(table, rows): (String, BTreeMap<u64, i64>)| {
            let count = |sign: i64| rows.values().map(|gain| (gain * sign).max(0) as u64).sum();
            TableDifference {
                table,
                rows_going: count(-1),
                rows_returning: count(1),
            }
        };
        Ok(tables
            .into_iter()
            .map(difference)
            .filter(|table| table.rows_going + table.rows_returning > 0)
            .collect())
    }
}
