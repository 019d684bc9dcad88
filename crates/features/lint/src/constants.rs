//! Finds the SQL statements and the names of functions that a source has as constants.
//!
//! Luau's compiler replaces constant local variables with their values, and joins constant strings.
//! This file then reads the code from start to end, as `scan` does, and forgets what a jump may
//! have skipped. So it leaves out whatever is only known at run time.

use std::collections::BTreeMap;
use std::rc::Rc;

use cirrus_lua::ModuleFields;
use cirrus_lua::bytecode::{
    CAPTURE_UPVALUE, CAPTURE_VALUE, Chunk, Function, Instruction, Kind, Unreadable, imported_names,
};
use cirrus_lua::modules::{is_path, required_path};
use cirrus_lua::sandbox::compile;
use cirrus_proto::Failure;
use cirrus_proto::name::{ProcedureName, is_name};

use super::locals;
use super::scan::created_function;

/// No longer string is taken for a name. A small source can use a long one thousands of times.
const NAME_BYTES_MAX: usize = 256;

/// What a source has as constants. Each list is sorted by line.
#[derive(Debug, Default)]
pub struct Constants {
    /// The statements that it passes to `sql.exec` and `sql.query`, if their dbname is constant,
    /// too.
    pub statements: Vec<ConstantSql>,
    /// The line of each other statement.
    pub dynamic_statement_lines: Vec<u32>,
    /// Its strings of the form "library.function", as `timer.set` and `send` take them.
    pub procedures: Vec<Mention>,
    /// The fields that it reads from the libraries and modules that it requires without a version.
    pub imports: Vec<Mention>,
    /// Its calls of fields that a module does not have.
    pub missing_functions: Vec<Mention>,
}

/// A statement that is known before its library runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConstantSql {
    /// The line of the call, counted from 1.
    pub line: u32,
    /// The dbname of the databases on which it runs.
    pub dbname: Rc<str>,
    /// Its text. Calls that pass the same constant share it.
    pub sql: Rc<str>,
}

/// A place at which a source names a function of a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mention {
    /// Counted from 1.
    pub line: u32,
    /// "library.function". An import begins with the argument of `require`, which may be a path.
    pub name: String,
}

/// Returns the constants of the file at `path`, including the strings that it reads from `modules`,
/// whose keys are paths. Fails with LIBRARY_INVALID if it does not compile.
pub fn constants(
    path: &str,
    source: &[u8],
    modules: &BTreeMap<String, ModuleFields>,
) -> Result<Constants, Failure> {
    let bytecode = compile("", source)?;
    let mut found = Chunk::read(&bytecode)
        .and_then(|chunk| search(&chunk, path, modules))
        .map_err(|Unreadable| {
            Failure::internal("the linter does not support this version of Luau")
        })?;
    found.statements.sort_by_key(|statement| statement.line);
    found.procedures.sort_by_key(|mention| mention.line);
    found.imports.sort_by_key(|mention| mention.line);
    found.dynamic_statement_lines.sort_unstable();
    found.missing_functions.sort_by_key(|mention| mention.line);
    Ok(found)
}

fn search<'a>(
    chunk: &Chunk<'a>,
    path: &'a str,
    modules: &'a BTreeMap<String, ModuleFields>,
) -> Result<Constants, Unreadable> {
    let mut search = Search {
        captured: vec![Vec::new(); chunk.functions.len()],
        path,
        modules,
        registers: BTreeMap::new(),
        shared_texts: BTreeMap::new(),
        found: Constants::default(),
    };
    // A function comes after those that it contains, which need to know what they capture.
    for (number, function) in chunk.functions.iter().enumerate().rev() {
        search.function(function, number)?;
    }
    Ok(search.found)
}

/// Whether an argument of `require` is a name without a version, or a path.
fn is_requirable(written: &str) -> bool {
    written.len() <= NAME_BYTES_MAX && (is_name(written) || is_path(written))
}

/// What is known about the value in a register.
#[derive(Clone)]
enum Value<'a> {
    Text(&'a str),
    /// A list of statements, or one statement with its parameters. Has each element's text, or the
    /// first text of an element that is a list itself.
    List(Vec<Option<&'a str>>),
    /// A table with this `dbname`.
    Database(&'a str),
    SqlTable,
    /// `sql.exec` or `sql.query`.
    SqlFunction,
    Require,
    /// What `require` has returned for this argument.
    Library(&'a str),
    /// A field that a module does not have.
    Missing {
        module: &'a str,
        field: &'a str,
    },
}

struct Register<'a> {
    value: Value<'a>,
    /// The position of the instruction that wrote it.
    written_at: usize,
}

struct Search<'a> {
    path: &'a str,
    modules: &'a BTreeMap<String, ModuleFields>,
    /// The known registers of the function that is being read.
    registers: BTreeMap<u16, Register<'a>>,
    /// For each variable that each function captures, its value, if that is known.
    captured: Vec<Vec<Option<Value<'a>>>>,
    /// A small source can use one long constant thousands of times.
    shared_texts: BTreeMap<&'a str, Rc<str>>,
    found: Constants,
}

impl<'a> Search<'a> {
    fn function(&mut self, function: &Function<'a>, number: usize) -> Result<(), Unreadable> {
        self.registers.clear();
        let upvalues = std::mem::take(&mut self.captured[number]);
        let (_, joins) = locals::uses(function)?;
        let mut joins = joins.into_iter().peekable();
        // The function to which the next captures belong.
        let mut child = None;

        let mut place = 0;
        while place < function.code.len() {
            while let Some(join) = joins.next_if(|join| join.target <= place) {
                self.registers
                    .retain(|_, register| register.written_at <= join.source);
            }

            let instruction = Instruction::read(&function.code, place)?;
            match instruction.kind {
                Kind::NewClosure | Kind::SharedClosure => {
                    child = created_function(function, &instruction);
                }
                Kind::Capture => self.capture(&instruction, child, &upvalues),
                _ => {}
            }
            let result = self.evaluate(function, &instruction, place, &upvalues)?;
            self.write(&instruction, result, place);
            place += instruction.length;
        }
        Ok(())
    }

    fn capture(
        &mut self,
        capture: &Instruction,
        child: Option<usize>,
        upvalues: &[Option<Value<'a>>],
    ) {
        let value = match capture.a {
            CAPTURE_VALUE => self.lasting_value(capture.b),
            CAPTURE_UPVALUE => upvalues.get(usize::from(capture.b)).cloned().flatten(),
            // A variable that is captured by reference may change at any time.
            _ => None,
        };
        if let Some(captured) = child.and_then(|child| self.captured.get_mut(child)) {
            captured.push(value);
        }
    }

    /// Notes what an instruction shows. Returns the value that it leaves in `a`, if that is known.
    fn evaluate(
        &mut self,
        function: &Function<'a>,
        instruction: &Instruction,
        place: usize,
        upvalues: &[Option<Value<'a>>],
    ) -> Result<Option<Value<'a>>, Unreadable> {
        let line = function.line(place);
        let text = || str::from_utf8(function.text(instruction.index).ok()?).ok();

        Ok(match instruction.kind {
            Kind::LoadConstant => text().map(|text| self.load_text(text, line)),
            Kind::GetImport => match imported_names(function, instruction.index)?[..] {
                [b"sql", b"exec" | b"query"] => Some(Value::SqlFunction),
                [b"require"] => Some(Value::Require),
                _ => None,
            },
            Kind::GetUpvalue => upvalues.get(usize::from(instruction.b)).cloned().flatten(),
            // Sources that are slow to optimize are compiled without imports.
            Kind::GetGlobal if text() == Some("sql") => Some(Value::SqlTable),
            Kind::GetGlobal if text() == Some("require") => Some(Value::Require),
            Kind::GetField | Kind::Method => {
                text().and_then(|field| self.get_field(instruction.b, field, line))
            }
            Kind::CopyTemplate => function
                .text_in_template(instruction.index, b"dbname")
                .and_then(|dbname| str::from_utf8(dbname).ok())
                .map(Value::Database),
            Kind::SetField if text() == Some("dbname") => {
                self.set_dbname(instruction, place);
                None
            }
            Kind::SetList => Some(self.list(instruction)),
            Kind::Call => self.call(instruction, line),
            _ => None,
        })
    }

    fn get_field(&mut self, table: u8, field: &'a str, line: u32) -> Option<Value<'a>> {
        match *self.get(table.into())? {
            Value::SqlTable if matches!(field, "exec" | "query") => Some(Value::SqlFunction),
            Value::Library(library) if field.len() <= NAME_BYTES_MAX => {
                let name = format!("{library}.{field}");
                self.found.imports.push(Mention { line, name });
                self.module_field(library, field)
            }
            _ => None,
        }
    }

    fn module_field(&self, module: &'a str, field: &'a str) -> Option<Value<'a>> {
        let fields = self.modules.get(&required_path(self.path, module)?)?;
        match fields.get(field) {
            Some(text) => text.as_deref().map(Value::Text),
            None => Some(Value::Missing { module, field }),
        }
    }

    fn load_text(&mut self, text: &'a str, line: u32) -> Value<'a> {
        let is_procedure = text.len() <= NAME_BYTES_MAX
            && ProcedureName::parse(text)
                .is_ok_and(|name| is_name(name.library) && is_name(name.function));
        if is_procedure {
            let name = text.to_owned();
            self.found.procedures.push(Mention { line, name });
        }
        Value::Text(text)
    }

    fn set_dbname(&mut self, instruction: &Instruction, written_at: usize) {
        let table = u16::from(instruction.b);
        self.registers.remove(&table);
        if let Some(&Value::Text(dbname)) = self.get(instruction.a.into()) {
            let value = Value::Database(dbname);
            self.registers.insert(table, Register { value, written_at });
        }
    }

    /// Returns a new list after an instruction has added elements. A long one is filled in parts.
    fn list(&mut self, instruction: &Instruction) -> Value<'a> {
        let mut texts = match self.registers.remove(&instruction.a.into()) {
            Some(Register {
                value: Value::List(earlier),
                ..
            }) => earlier,
            _ => Vec::new(),
        };
        let [_table, elements, _] = &instruction.reads;
        for register in elements.clone() {
            texts.push(match self.get(register) {
                Some(Value::Text(text)) => Some(*text),
                Some(Value::List(inner)) => inner.first().copied().flatten(),
                _ => None,
            });
        }
        Value::List(texts)
    }

    fn call(&mut self, call: &Instruction, line: u32) -> Option<Value<'a>> {
        let [operands, ..] = &call.reads;
        let mut operands = operands.clone().map(|register| self.get(register));
        let callee = operands.next()??;
        let first_argument = operands.next().flatten();
        let second_argument = operands.next().flatten();

        let dbname = match (callee, first_argument) {
            (Value::Require, Some(&Value::Text(name))) if is_requirable(name) => {
                return Some(Value::Library(name));
            }
            (Value::Missing { module, field }, _) => {
                let name = format!("{module}.{field}");
                self.found.missing_functions.push(Mention { line, name });
                return None;
            }
            (Value::SqlFunction, Some(&(Value::Text(dbname) | Value::Database(dbname)))) => {
                Some(dbname)
            }
            (Value::SqlFunction, _) => None,
            _ => return None,
        };
        let statements = match second_argument {
            Some(Value::Text(sql)) => vec![Some(*sql)],
            Some(Value::List(list)) => list.clone(),
            _ => vec![None],
        };

        for sql in statements {
            let (Some(dbname), Some(sql)) = (dbname, sql) else {
                self.found.dynamic_statement_lines.push(line);
                continue;
            };
            let statement = ConstantSql {
                line,
                dbname: self.share(dbname),
                sql: self.share(sql),
            };
            self.found.statements.push(statement);
        }
        None
    }

    fn share(&mut self, text: &'a str) -> Rc<str> {
        let shared = self.shared_texts.entry(text);
        shared.or_insert_with(|| text.into()).clone()
    }

    fn write(&mut self, instruction: &Instruction, result: Option<Value<'a>>, written_at: usize) {
        self.registers
            .retain(|number, _| !instruction.writes.contains(number));
        if let Some(value) = result {
            self.registers
                .insert(instruction.a.into(), Register { value, written_at });
        }
    }

    fn get(&self, register: u16) -> Option<&Value<'a>> {
        Some(&self.registers.get(&register)?.value)
    }

    /// Returns a register's value, unless that is a table which may be changed later.
    fn lasting_value(&self, register: u8) -> Option<Value<'a>> {
        match self.get(register.into())? {
            Value::List(_) | Value::Database(_) => None,
            value => Some(value.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns the constants of a library whose project has the module "lib/db".
    fn constants_of(source: &str) -> Constants {
        let fields = ModuleFields::from([
            ("NAME".to_owned(), Some("desk".to_owned())),
            ("LIST".to_owned(), Some("AB".to_owned())),
            ("open".to_owned(), None),
        ]);
        let modules = BTreeMap::from([("lib/db".to_owned(), fields)]);
        constants("desk", source.as_bytes(), &modules).unwrap()
    }

    /// Returns the statements in the body of a function, as "dbname: statement".
    fn statements(body: &str) -> Vec<String> {
        let source = format!("local DB, HEAD = 'desk', 'A'\nfunction f(key, x) {body} end");
        let found = constants_of(&source).statements;
        let describe = |one: &ConstantSql| format!("{}: {}", one.dbname, one.sql);
        found.iter().map(describe).collect()
    }

    #[test]
    fn each_way_to_write_a_constant_statement_is_found() {
        for body in [
            "sql.exec('desk', 'AB', x, 'parameter')",
            "return sql.query(DB, [[AB]], x or 1, tostring(x))[1]",
            &format!(
                "sql.exec('desk', 'AB') --[[ not optimized: {} ]]",
                ".. ".repeat(2000)
            ),
            "sql.query(DB, HEAD .. 'B')",
            "local db = require('./lib/db') sql.query(db.NAME, db.LIST)",
            "local name = require('./lib/db').NAME return function() sql.query(name, 'AB') end",
            "sql.query({ user = x, dbname = DB }, 'AB')",
            "if x then sql.exec(DB, { { 'AB', 'parameter' }, x, { x, 'parameter' } }) end",
        ] {
            assert_eq!(statements(body), ["desk: AB"], "{body}");
        }
        assert_eq!(
            statements("sql.exec(DB, { 'A', 'B' })"),
            ["desk: A", "desk: B"]
        );
    }

    #[test]
    fn what_is_only_known_at_run_time_is_left_out() {
        for body in [
            "sql.exec(DB, 'A' .. x)",
            "sql.exec(x, 'A')",
            "sql.exec(x and 'one' or 'other', 'A')",
            "local s = 'A' if x then s ..= 'B' end sql.exec(DB, s)",
            "local sql = x sql.exec(DB, 'A')",
            "sql.exec(DB, string.format('A %s', x))",
        ] {
            assert_eq!(statements(body), [""; 0], "{body}");
        }
    }

    #[test]
    fn dynamic_statements_and_calls_of_missing_fields_are_found_with_their_lines() {
        let source = "local db = require('./lib/db')
            function f(key, x)
                sql.exec(x, 'A')
                sql.exec(db.NAME, { db.LIST, x })
                if db.OPTIONAL then db.open() end
                db.opne()
            end";
        let found = constants_of(source);
        assert_eq!(found.dynamic_statement_lines, [3, 4]);

        let name = "./lib/db.opne".to_owned();
        assert_eq!(found.missing_functions, [Mention { line: 6, name }]);
    }

    #[test]
    fn handlers_and_required_functions_are_found_with_their_lines() {
        let source = "local rules = require('rules')
            function f(key)
                timer.set('t', 1, 'desk.remind')
                return function() return rules.allowed(key) end
            end";
        let found = constants_of(source);
        let mention = |line, name: &str| Mention {
            line,
            name: name.to_owned(),
        };
        assert_eq!(found.procedures, [mention(3, "desk.remind")]);
        assert_eq!(found.imports, [mention(4, "rules.allowed")]);
    }
}
