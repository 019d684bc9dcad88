//! Collects the rows of many databases in one table, for a statement that sums them up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_kv::MemoryView;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::sql_tokens::quoted;

use crate::request::NEVER_KILLED;
use crate::sqlite::errors;
use crate::{Cell, DatabaseId, PrivateCopy, Request, ResultSet, Statement};

/// Maximum number of rows that one request adds.
const ROWS_PER_REQUEST: usize = 1000;

/// A database in memory with the table `results`. It has the limits of any other database. Its
/// methods block.
pub struct Summary {
    id: DatabaseId,
    copy: PrivateCopy,
    insert: String,
}

impl Summary {
    /// Creates the table with these columns. SQLite numbers the names that repeat: `id`, `id:1`.
    pub fn new<'c>(
        columns: impl Iterator<Item = &'c str>,
        limits: SqlLimits,
        now_ms: u64,
    ) -> Result<Summary, Failure> {
        let columns: Vec<String> = columns
            .map(|name| format!("NULL AS {}", quoted(name)))
            .collect();

        // The copy is of an empty shard, and is never stored, so any valid id will do.
        let id = DatabaseId::new(0, "-", "-");
        let mut copy = PrivateCopy::open(Arc::new(MemoryView::new()), id.clone(), limits, now_ms)?;
        let create = Statement::new(format!(
            "CREATE TABLE results AS SELECT {} WHERE false",
            columns.join(", ")
        ));
        let read_only = false;
        copy.run(&create, read_only, &NEVER_KILLED)?;

        let placeholders = vec!["?"; columns.len()].join(", ");
        let insert = format!("INSERT INTO results VALUES ({placeholders})");
        Ok(Summary { id, copy, insert })
    }

    /// Adds rows. Fails with `DATABASE_TOO_LARGE`.
    pub fn add(&mut self, rows: Vec<Vec<Cell>>) -> Result<(), Failure> {
        let inserts: Vec<Statement> = rows
            .into_iter()
            .map(|row| Statement::with_parameters(&self.insert, row))
            .collect();
        for batch in inserts.chunks(ROWS_PER_REQUEST) {
            self.copy.execute(Request::new(&self.id, batch))?;
        }
        Ok(())
    }

    /// Fails if the statement does not compile, or writes.
    pub fn check(&mut self, statement: &Statement) -> Result<(), Failure> {
        let described = self.copy.describe(&statement.sql, &NEVER_KILLED)?;
        if !described.is_read_only {
            return Err(errors::query_writes());
        }
        Ok(())
    }

    /// Runs the statement, unless another thread sets `killed`.
    pub fn query(
        mut self,
        statement: &Statement,
        killed: &AtomicBool,
    ) -> Result<ResultSet, Failure> {
        let read_only = false;
        self.copy.run(statement, read_only, killed)
    }
}
