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

use cirrus_proto::v1::{SqlCell, SqlResult, sql_cell};
use mlua::{Lua, LuaString, Table, Value};

use super::super::pure::{Context, Returned};
use super::Mode;
use crate::walk::Ticks;

pub(super) struct Tables<'a> {
    lua: &'a Lua,
    context: &'a Context,
    mode: Mode,
    ticks: Ticks,
}

impl<'a> Tables<'a> {
    pub(super) fn new(lua: &'a Lua, context: &'a Context, mode: Mode) -> Self {
        Tables {
            lua,
            context,
            mode,
            ticks: Ticks::default(),
        }
    }

    /// Converts the results of a list of statements to a list.
    pub(super) fn all_results(&mut self, results: Vec<SqlResult>) -> mlua::Result<Value> {
        let list = self.list(results.len())?;
        for (result, position) in results.into_iter().zip(1..) {
            list.raw_set(position, self.result(result)?)?;
        }
        Ok(Value::Table(list))
    }

    /// Converts the result of a request with a single statement.
    pub(super) fn single_result(&mut self, results: Vec<SqlResult>) -> mlua::Result<Value> {
        match results.into_iter().next() {
            Some(result) => Ok(Value::Table(self.result(result)?)),
            None => Ok(Value::Nil),
        }
    }

    fn result(&mut self, result: SqlResult) -> mlua::Result<Table> {
        match self.mode {
            Mode::Execute => self.changes(result),
            Mode::Query => self.rows(result),
        }
    }

    /// Converts a result to `{affected_rows=, last_insert_rowid=, rows=}`.
    fn changes(&mut self, result: SqlResult) -> mlua::Result<Table> {
        let row_count = i64::try_from(result.affected_rows).unwrap_or(i64::MAX);
        let affected_rows = Returned::from_integer(row_count);
        let rowid = Returned::from_integer(result.last_insert_rowid);

        let table = self.lua.create_table_with_capacity(0, 3)?;
        self.context.set(&table, "affected_rows", affected_rows)?;
        self.context.set(&table, "last_insert_rowid", rowid)?;
        table.raw_set("rows", self.rows(result)?)?;
        Ok(table)
    }

    /// Converts a result's rows to a list of tables, whose fields are named after the columns.
    fn rows(&mut self, result: SqlResult) -> mlua::Result<Table> {
        let mut names: Vec<LuaString> = Vec::with_capacity(result.columns.len());
        for column in &result.columns {
            names.push(self.lua.create_string(&column.name)?);
        }

        let rows = self.list(result.rows.len())?;
        for (row, position) in result.rows.into_iter().zip(1..) {
            let table = self.lua.create_table_with_capacity(0, names.len())?;
            for (name, cell) in names.iter().zip(row.cells) {
                self.ticks.tick(self.context)?;
                if let Some(value) = self.cell(cell)? {
                    self.context.set(&table, name, value)?;
                }
            }
            rows.raw_set(position, table)?;
        }
        Ok(rows)
    }

    /// Converts a cell. Returns `None` for NULL.
    fn cell(&self, cell: SqlCell) -> mlua::Result<Option<Returned>> {
        let value = match cell.kind {
            None | Some(sql_cell::Kind::Null(_)) => return Ok(None),
            Some(sql_cell::Kind::Int64(number)) => return Ok(Some(Returned::from_integer(number))),
            Some(sql_cell::Kind::Double(number)) => Value::Number(number),
            Some(sql_cell::Kind::Text(text)) => Value::String(self.lua.create_string(text)?),
            Some(sql_cell::Kind::Blob(blob)) => Value::String(self.lua.create_string(blob)?),
        };
        Ok(Some(Returned::Value(value)))
    }

    /// Creates an empty table that is marked as a JSON array, with room for `length` elements.
    fn list(&self, length: usize) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(length, 0)?;
        table.set_metatable(Some(self.context.array.clone()))?;
        Ok(table)
    }
}
