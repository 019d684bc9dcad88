//! Reads a script's SQL request.
//!
//! | Lua | parameter |
//! | --- | --- |
//! | nil, `json.null` | NULL |
//! | boolean | 0 or 1 |
//! | whole number, `integer` | a 64-bit integer |
//! | other number | a double |
//! | string | text; it must be UTF-8 |
//! | buffer, for example from `sql.blob` | a blob |
//!
//! Instead of a list of parameters, one table can name them: `{name = value}` is bound to `:name`.

use bytes::Bytes;
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{SqlCell, SqlDatabase, SqlNamedParameter, SqlNull, SqlStatement, sql_cell};
use cirrus_proto::{Failure, counted};
use mlua::{Lua, Table, Value};

use super::super::kv::{options, unknown_option, whole_number};
use super::super::pure::Context;
use super::super::{Raised, expect_text};
use crate::text::type_name;
use crate::trace::StepDescription;
use crate::walk::Ticks;

/// Number of bytes that each statement and each parameter adds to the size of a request, in
/// addition to its own length.
const VALUE_BYTES: usize = 16;

/// Maximum length of a statement's text in a description, in characters.
const TEXT_CHARS: usize = 200;

/// Maximum number of bytes of a statement that are read for a description. It leaves room for
/// white space, which is collapsed, and for characters of several bytes.
const TEXT_BYTES: usize = TEXT_CHARS * 8;

/// Maximum number of parameters in a description.
const DESCRIBED_PARAMETERS_MAX: usize = 16;

pub(super) struct ParsedRequest {
    pub(super) database: SqlDatabase,
    pub(super) statements: Vec<SqlStatement>,
    /// Whether the statements were given as a list. If so, the results are a list, too.
    pub(super) is_list: bool,
}

impl ParsedRequest {
    /// Reads the arguments `database, statement, parameter…` or `database, list`.
    /// `key` is the call's key.
    pub(super) fn read(
        lua: &Lua,
        context: &Context,
        limits: &Limits,
        key: Option<&Bytes>,
        arguments: &[Value],
    ) -> Result<ParsedRequest, Raised> {
        let database = database(lua, key, &arguments[0])?;
        let mut reader = Reader {
            context,
            bytes: 0,
            bytes_max: limits.write_set_bytes,
            ticks: Ticks::default(),
        };

        let is_list = arguments[1].is_table();
        let parameters = &arguments[2..];
        let statements = match &arguments[1] {
            Value::Table(list) if parameters.is_empty() => reader.list(list)?,
            Value::Table(_) => {
                let problem = "parameters cannot follow a list of statements; put each statement \
                               in a table with its parameters: {{sql, parameter, ...}, ...}";
                return Err(Raised::Misuse(problem.to_owned()));
            }
            text => vec![reader.statement(text, parameters)?],
        };
        Ok(ParsedRequest {
            database,
            statements,
            is_list,
        })
    }
}

/// Reads the argument that names a database: its dbname, or `{dbname=, dbfile=, user=}`. The user
/// defaults to that of the call's `key`.
fn database(lua: &Lua, key: Option<&Bytes>, argument: &Value) -> Result<SqlDatabase, Raised> {
    let mut dbname = None;
    let mut dbfile = 0;
    let mut user = key.map(|key| key.slice_ref(routing_key(key)));
    if argument.is_table() {
        for (name, value) in options(Some(argument))? {
            match &*name {
                "dbname" => dbname = Some(expect_text(lua, &name, &value)?),
                "dbfile" => dbfile = whole_number(&name, &value, 0..=i64::from(u32::MAX))? as u32,
                "user" => user = Some(expect_text(lua, &name, &value)?),
                _ => return Err(unknown_option(&name)),
            }
        }
    } else {
        dbname = Some(expect_text(lua, "dbname", argument)?);
    }

    let Some(user) = user else {
        let problem =
            "a database needs a user outside a procedure call; pass {dbname = ..., user = ...}";
        return Err(Raised::Misuse(problem.to_owned()));
    };
    let Some(dbname) = dbname else {
        return Err(Raised::Misuse(
            "a database needs a dbname; pass the name as a string, or as {dbname = ...}".to_owned(),
        ));
    };
    let Ok(dbname) = String::from_utf8(dbname.into()) else {
        return Err(Raised::Misuse("dbname must be UTF-8".to_owned()));
    };
    Ok(SqlDatabase {
        dbfile,
        user,
        dbname,
    })
}

/// Copies statements out of Lua's memory, up to a limit on their total size.
struct Reader<'a> {
    context: &'a Context,
    /// Total size of the data copied out of Lua's memory, in bytes.
    bytes: usize,
    bytes_max: usize,
    ticks: Ticks,
}

impl Reader<'_> {
    /// Reads a list of statements: `{text, {text, parameter, …}, …}`.
    fn list(&mut self, list: &Table) -> Result<Vec<SqlStatement>, Raised> {
        let mut statements = Vec::new();
        for element in self.elements(list, "the list of statements")? {
            let statement = match &element {
                Value::Table(table) => self.statement_in_table(table)?,
                text => self.statement(text, &[])?,
            };
            statements.push(statement);
        }
        Ok(statements)
    }

    /// Reads `{text, parameter, …}`.
    fn statement_in_table(&mut self, table: &Table) -> Result<SqlStatement, Raised> {
        let elements = self.elements(table, "a statement with its parameters")?;
        let Some((text, parameters)) = elements.split_first() else {
            let problem = "a table in the list of statements is empty; write {sql, parameter, ...}";
            return Err(Raised::Misuse(problem.to_owned()));
        };
        self.statement(text, parameters)
    }

    /// Returns a table's elements. Fails if the table has other keys, or a nil between the
    /// elements, since the elements after it would be lost. `label` names the table in errors.
    fn elements(&mut self, table: &Table, label: &str) -> Result<Vec<Value>, Raised> {
        let length = table.raw_len();
        let mut key_count = 0;
        for pair in table.pairs::<Value, Value>() {
            self.count_empty_value()?;
            let (key, _) = pair?;
            if !matches!(key, Value::Integer(position) if (1..=length as i64).contains(&position)) {
                let problem =
                    format!("{label} is not a list, or contains nil; use json.null instead of nil");
                return Err(Raised::Misuse(problem));
            }
            key_count += 1;
        }
        if key_count != length {
            let problem = format!("{label} contains nil; use json.null instead of nil");
            return Err(Raised::Misuse(problem));
        }

        let mut elements = Vec::with_capacity(length);
        for position in 1..=length {
            elements.push(table.raw_get::<Value>(position)?);
        }
        Ok(elements)
    }

    /// Reads a statement. Its parameters are given either in order, or by name in a single table.
    fn statement(&mut self, text: &Value, parameters: &[Value]) -> Result<SqlStatement, Raised> {
        let Value::String(text) = text else {
            let problem = format!("a statement must be a string, got {}", type_name(text));
            return Err(Raised::Misuse(problem));
        };
        let mut statement = SqlStatement {
            sql: self.text(&text.as_bytes(), "a statement")?,
            ..SqlStatement::default()
        };

        if let [Value::Table(table)] = parameters {
            for pair in table.pairs::<Value, Value>() {
                let (key, value) = pair?;
                let parameter = self.named_parameter(&key, &value)?;
                statement.named_parameters.push(parameter);
            }
        } else {
            for (number, value) in (1..).zip(parameters) {
                let cell = self.cell(value, || format!("parameter {number}"))?;
                statement.parameters.push(cell);
            }
        }
        Ok(statement)
    }

    /// Reads one field of a table of named parameters.
    fn named_parameter(&mut self, key: &Value, value: &Value) -> Result<SqlNamedParameter, Raised> {
        let Value::String(name) = key else {
            let problem = format!(
                "a parameter's name must be a string, got {}",
                type_name(key)
            );
            return Err(Raised::Misuse(problem));
        };
        let mut name = self.text(&name.as_bytes(), "a parameter's name")?;
        let cell = self.cell(value, || format!("parameter {name}"))?;

        // In SQLite, the prefix is part of the name. A script may leave the colon out.
        if !name.starts_with([':', '@', '$']) {
            name.insert(0, ':');
        }
        Ok(SqlNamedParameter {
            name,
            value: Some(cell),
        })
    }

    /// Converts a parameter's value. `label` names the parameter in errors.
    fn cell(&mut self, value: &Value, label: impl Fn() -> String) -> Result<SqlCell, Raised> {
        let kind = match value {
            Value::Nil => sql_cell::Kind::Null(SqlNull {}),
            value if value.is_null() => sql_cell::Kind::Null(SqlNull {}),
            Value::Boolean(boolean) => sql_cell::Kind::Int64(i64::from(*boolean)),
            Value::Integer(integer) => sql_cell::Kind::Int64(*integer),
            Value::Number(number) => sql_cell::Kind::Double(*number),
            Value::String(string) => {
                let bytes = string.as_bytes();
                let Ok(text) = std::str::from_utf8(&bytes) else {
                    let problem = format!(
                        "{} is not valid UTF-8; wrap binary data in sql.blob()",
                        label()
                    );
                    return Err(Raised::Misuse(problem));
                };
                self.count(text.len())?;
                sql_cell::Kind::Text(text.to_owned())
            }
            Value::Buffer(buffer) => {
                self.count(buffer.len())?;
                sql_cell::Kind::Blob(buffer.to_vec().into())
            }
            other => {
                let problem = format!(
                    "{} is a {}, which SQL does not support; pass a string, a number, sql.blob() \
                     or json.null",
                    label(),
                    type_name(other)
                );
                return Err(Raised::Misuse(problem));
            }
        };

        self.count_empty_value()?;
        Ok(SqlCell { kind: Some(kind) })
    }

    /// Copies bytes that must be UTF-8. `label` names them in errors.
    fn text(&mut self, bytes: &[u8], label: &str) -> Result<String, Raised> {
        self.count(bytes.len())?;
        let text = std::str::from_utf8(bytes)
            .map_err(|_| Raised::Misuse(format!("{label} must be UTF-8")))?;
        Ok(text.to_owned())
    }

    /// Adds only the fixed size of a value to the total, which limits the number of values.
    fn count_empty_value(&mut self) -> Result<(), Raised> {
        self.count(0)
    }

    /// Adds a value to the total size, and fails if that is too large. This happens before the
    /// value is copied, since a script could pass one long string many times.
    fn count(&mut self, bytes: usize) -> Result<(), Raised> {
        self.ticks.tick(self.context)?;
        self.bytes = self.bytes.saturating_add(VALUE_BYTES + bytes);
        if self.bytes > self.bytes_max {
            let actual = self.bytes;
            let limit = self.bytes_max;
            let problem = format!(
                "the total size is {actual} bytes or more, above the limit of {limit}; send fewer \
                 statements or smaller parameters at a time"
            );
            let failure = Failure::invalid_field("statements", problem)
                .with("actual", actual)
                .with("limit", limit);
            return Err(failure.into());
        }
        Ok(())
    }
}

/// Returns the database's name and a description of the statements, for traces. Shows only the
/// sizes of parameters, not their values.
pub(super) fn description(database: &SqlDatabase, statements: &[SqlStatement]) -> StepDescription {
    let mut name = [&database.user[..], b"/", database.dbname.as_bytes()].concat();
    // The default dbfile, 0, goes without saying.
    if database.dbfile != 0 {
        name.extend(format!(" in dbfile {}", database.dbfile).bytes());
    }

    let text = match statements {
        [] => String::new(),
        [only] => describe_statement(only),
        [first, others @ ..] => format!("{} and {} more", describe_statement(first), others.len()),
    };
    StepDescription {
        key: name.into(),
        text,
    }
}

/// Describes a statement, as in `SELECT * FROM t WHERE id = ? [integer]`.
fn describe_statement(statement: &SqlStatement) -> String {
    let text = abbreviated(&statement.sql);
    let parameters = describe_parameters(statement);
    if parameters.is_empty() {
        return text;
    }
    format!("{text} [{}]", parameters.join(", "))
}

/// Returns the beginning of a statement on one line, with "…" if it is cut.
fn abbreviated(sql: &str) -> String {
    // Process only as much of the text as can be shown.
    let head = &sql[..sql.floor_char_boundary(TEXT_BYTES)];
    let one_line = head.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut text: String = one_line.chars().take(TEXT_CHARS).collect();

    let is_cut = text.len() < one_line.len() || head.len() < sql.len();
    if is_cut {
        text.push('…');
    }
    text
}

/// Describes a statement's first parameters, followed by "…" if there are more.
fn describe_parameters(statement: &SqlStatement) -> Vec<String> {
    let positional = &statement.parameters;
    let named = &statement.named_parameters;

    let named_cells = named.iter().filter_map(|named| named.value.as_ref());
    let cells = positional.iter().chain(named_cells);
    let mut descriptions: Vec<String> = cells
        .take(DESCRIBED_PARAMETERS_MAX)
        .map(describe_cell)
        .collect();

    if positional.len().max(named.len()) > DESCRIBED_PARAMETERS_MAX {
        descriptions.push("…".to_owned());
    }
    descriptions
}

/// Returns a cell's type and size, but not its value.
fn describe_cell(cell: &SqlCell) -> String {
    match &cell.kind {
        None | Some(sql_cell::Kind::Null(_)) => "null".to_owned(),
        Some(sql_cell::Kind::Int64(_)) => "integer".to_owned(),
        Some(sql_cell::Kind::Double(_)) => "double".to_owned(),
        Some(sql_cell::Kind::Text(text)) => format!("text of {}", counted(text.len(), "byte")),
        Some(sql_cell::Kind::Blob(blob)) => format!("blob of {}", counted(blob.len(), "byte")),
    }
}
