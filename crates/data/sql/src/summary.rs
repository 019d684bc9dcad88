//! Collects the rows of many databases in one table, for a statement that sums them up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_kv::MemoryView;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;

use crate::request::NEVER_KILLED;
use crate::text::ddl::quoted;
use crate::{Cell, DatabaseId, PrivateCopy, Request, ResultSet, Statement};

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
        let id = DatabaseId::new(0, "-", "-");
        let mut copy = PrivateCopy::open(Arc::new(MemoryView::new()), id.clone(), limits, now_ms)?;
        let create = Statement::new(format!(
            "CREATE TABLE results AS SELECT {} WHERE false",
            columns.join(", ")
        ));
        copy.run(&create, false, &NEVER_KILLED)?;
        Ok(Summary {
            id,
            copy,
            insert: format!(
                "INSERT INTO results VALUES ({})",
                vec!["?"; columns.len()].join(", ")
            ),
        })
    }

    /// Adds rows. Fails with `DATABASE_TOO_LARGE`.
    pub fn add(&mut self, rows: Vec<Vec<Cell>>) -> Result<(), Failure> {
        let inserts: Vec<Statement> = rows
            .into_iter()
            .map(|row| Statement::with_parameters(&self.insert, row))
            .collect();
        inserts
            .chunks(1000)
            .try_for_each(|some| self.copy.execute(Request::new(&self.id, some)).map(drop))
    }

    /// Fails if the statement does not compile, or writes.
    pub fn check(&mut self, statement: &Statement) -> Result<(), Failure> {
        match self
            .copy
            .describe(&statement.sql, &NEVER_KILLED)?
            .is_read_only
        {
            true => Ok(()),
            false => Err(Failure::new(
                cirrus_proto::Reason::SqlReadOnly,
                "a query only reads, and the statement writes",
            )),
        }
    }

    /// Runs the statement, unless another thread sets `killed`.
    pub fn query(
        mut self,
        statement: &Statement,
        killed: &AtomicBool,
    ) -> Result<ResultSet, Failure> {
        self.copy.run(statement, false, killed)
    }
}
