//! Converts the results of statements to Lua values.
//!
//! | cell | Lua |
//! | --- | --- |
//! | NULL | nil, so the row has no such field |
//! | integer | a number up to 2^53, beyond that Luau's `integer` |
//! | double | number |
//! | text, blob | string |
//!
//! Lists are marked as JSON arrays, so that `json.encode` writes an empty one as `[]`.

use cirrus_proto::v1::sql_cell::Kind;
use cirrus_proto::v1::{SqlCell, SqlResult};

use super::super::pure::Context;
use super::Mode;
use crate::vm::value_stack::{Builder, Slot};
use crate::walk::Ticks;

pub(super) struct Tables<'a, 'l> {
    builder: &'a mut Builder<'l>,
    context: &'a Context,
    mode: Mode,
    ticks: Ticks,
}

impl<'a, 'l> Tables<'a, 'l> {
    pub(super) fn new(builder: &'a mut Builder<'l>, context: &'a Context, mode: Mode) -> Self {
        Tables {
            builder,
            context,
            mode,
            ticks: Ticks::default(),
        }
    }

    /// Pushes the results of a list of statements, as a list.
    pub(super) fn push_all_results(&mut self, results: Vec<SqlResult>) -> mlua::Result<Slot> {
        let list = self.push_list(results.len())?;
        for (result, position) in results.into_iter().zip(1..) {
            self.push_result(result)?;
            self.builder.set_element(list, position);
        }
        Ok(list)
    }

    /// Pushes the result of a request with a single statement.
    pub(super) fn push_single_result(&mut self, results: Vec<SqlResult>) -> mlua::Result<Slot> {
        match results.into_iter().next() {
            Some(result) => self.push_result(result),
            None => Ok(self.builder.push_nil()),
        }
    }

    fn push_result(&mut self, result: SqlResult) -> mlua::Result<Slot> {
        match self.mode {
            Mode::Execute => self.push_changes(result),
            Mode::Query => self.push_rows(result),
        }
    }

    /// Pushes `{affected_rows=, last_insert_rowid=, rows=}`.
    fn push_changes(&mut self, result: SqlResult) -> mlua::Result<Slot> {
        let affected_rows = i64::try_from(result.affected_rows).unwrap_or(i64::MAX);

        self.builder.push_string(b"affected_rows");
        self.builder.push_integer(affected_rows);
        self.builder.push_string(b"last_insert_rowid");
        self.builder.push_integer(result.last_insert_rowid);
        self.builder.push_string(b"rows");
        self.push_rows(result)?;
        Ok(self.builder.collect_map(3))
    }

    /// Pushes a result's rows as a list of tables, whose fields are named after the columns.
    fn push_rows(&mut self, result: SqlResult) -> mlua::Result<Slot> {
        let rows = self.push_list(result.rows.len())?;
        if result.rows.is_empty() {
            return Ok(rows);
        }

        for column in &result.columns {
            self.builder.push_string(column.name.as_bytes());
        }
        let template = self.builder.push_template(result.columns.len());

        for (row, position) in result.rows.into_iter().zip(1..) {
            assert_eq!(row.cells.len(), result.columns.len());
            for cell in &row.cells {
                self.ticks.tick(self.context)?;
                self.push_cell(cell);
            }
            self.builder.collect_like(template);
            self.builder.set_element(rows, position);
        }
        self.builder.pop_above(rows);
        Ok(rows)
    }

    #[inline]
    fn push_cell(&mut self, cell: &SqlCell) -> Slot {
        match &cell.kind {
            None | Some(Kind::Null(_)) => self.builder.push_nil(),
            Some(Kind::Int64(integer)) => self.builder.push_integer(*integer),
            Some(Kind::Double(number)) => self.builder.push_number(*number),
            Some(Kind::Text(text)) => self.builder.push_string(text.as_bytes()),
            Some(Kind::Blob(blob)) => self.builder.push_string(blob),
        }
    }

    /// Pushes an empty table that is marked as a JSON array, with room for `length` elements.
    fn push_list(&mut self, length: usize) -> mlua::Result<Slot> {
        let table = self.builder.push_list(length);
        self.builder.set_metatable(table, &self.context.array)?;
        Ok(table)
    }
}
