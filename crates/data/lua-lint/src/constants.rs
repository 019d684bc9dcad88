//! Finds the SQL statements and the names of functions that a source has as constants.
//!
//! Luau's compiler replaces constant local variables with their values, and joins constant strings.
//! This file then reads the code from start to end, as `scan` does, and forgets what a jump may
//! have skipped. So it leaves out whatever is only known at run time.

use std::collections::BTreeMap;
use std::rc::Rc;

use cirrus_lua::bytecode::{
    CAPTURE_UPVALUE, CAPTURE_VALUE, Chunk, Function, Instruction, Kind, Unreadable, imported_names,
};
use cirrus_lua::modules::is_path;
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
    /// Its strings of the form "library.function", as `timer.set` and `send` take them.
    pub procedures: Vec<Mention>,
    /// The fields that it reads from the libraries and modules that it requires without a version.
    pub imports: Vec<Mention>,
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

/// Returns the constants of a source. Fails with LIBRARY_INVALID if it does not compile.
pub fn constants(source: &[u8]) -> Result<Constants, Failure> {
    let bytecode = compile("", source)?;
    let mut found = Chunk::read(&bytecode)
        .and_then(|chunk| search(&chunk))
        .map_err(|Unreadable| Failure::internal("this version of Luau is not known to lint"))?;
    found.statements.sort_by_key(|statement| statement.line);
    found.procedures.sort_by_key(|mention| mention.line);
    found.imports.sort_by_key(|mention| mention.line);
    Ok(found)
}

fn search(chunk: &Chunk<'_>) -> Result<Constants, Unreadable> {
    let mut search = Search {
        captured: vec![Vec::new(); chunk.functions.len()],
        ..Search::default()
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
}

struct Register<'a> {
    value: Value<'a>,
    /// The position of the instruction that wrote it.
    written_at: usize,
}

#[derive(Default)]
struct Search<'a> {
    /// The known registers of the function that is being read.
    registers: BTreeMap<u16, Register<'a>>,
    /// For each variable that each function captures, the library in it, if any.
    captured: Vec<Vec<Option<&'a str>>>,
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
        upvalues: &[Option<&'a str>],
    ) {
        let library = match capture.a {
            CAPTURE_VALUE => self.library_in(capture.b),
            CAPTURE_UPVALUE => upvalues.get(usize::from(capture.b)).copied().flatten(),
            // A variable that is captured by reference may change at any time.
            _ => None,
        };
        if let Some(captured) = child.and_then(|child| self.captured.get_mut(child)) {
            captured.push(library);
        }
    }

    /// Notes what an instruction shows. Returns the value that it leaves in `a`, if that is known.
    fn evaluate(
        &mut self,
        function: &Function<'a>,
        instruction: &Instruction,
        place: usize,
        upvalues: &[Option<&'a str>],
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
            Kind::GetUpvalue => {
                let library = upvalues.get(usize::from(instruction.b)).copied();
                library.flatten().map(Value::Library)
            }
            // Sources that are slow to optimize are compiled without imports.
            Kind::GetGlobal if text() == Some("sql") => Some(Value::SqlTable),
            Kind::GetGlobal if text() == Some("require") => Some(Value::Require),
            Kind::GetField => text().and_then(|field| self.get_field(instruction.b, field, line)),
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

    fn get_field(&mut self, table: u8, field: &str, line: u32) -> Option<Value<'a>> {
        match self.get(table.into())? {
            Value::SqlTable if matches!(field, "exec" | "query") => {
                return Some(Value::SqlFunction);
            }
            Value::Library(library) if field.len() <= NAME_BYTES_MAX => {
                let name = format!("{library}.{field}");
                self.found.imports.push(Mention { line, name });
            }
            _ => {}
        }
        None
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
        let first_argument = operands.next()??;

        let dbname = match (callee, first_argument) {
            (Value::Require, &Value::Text(name)) if is_requirable(name) => {
                return Some(Value::Library(name));
            }
            (Value::SqlFunction, &(Value::Text(dbname) | Value::Database(dbname))) => dbname,
            _ => return None,
        };
        let statements = match operands.next()?? {
            Value::Text(sql) => vec![Some(*sql)],
            Value::List(list) => list.clone(),
            _ => return None,
        };

        for sql in statements.into_iter().flatten() {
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

    fn library_in(&self, register: u8) -> Option<&'a str> {
        match self.get(register.into())? {
            Value::Library(name) => Some(name),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns the statements in the body of a function, as "dbname: statement".
    fn statements(body: &str) -> Vec<String> {
        let source = format!("local DB, HEAD = 'desk', 'A'\nfunction f(key, x) {body} end");
        let found = constants(source.as_bytes()).unwrap().statements;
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
    fn handlers_and_required_functions_are_found_with_their_lines() {
        let source = "local rules = require('rules')
            function f(key)
                timer.set('t', 1, 'desk.remind')
                return function() return rules.allowed(key) end
            end";
        let found = constants(source.as_bytes()).unwrap();
        let mention = |line, name: &str| Mention {
            line,
            name: name.to_owned(),
        };
        assert_eq!(found.procedures, [mention(3, "desk.remind")]);
        assert_eq!(found.imports, [mention(4, "rules.allowed")]);
    }
}
