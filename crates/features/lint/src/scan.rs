//! Scans a compiled source once for probable mistakes.
//!
//! The scan reads each function's code from start to end, and tracks which function or table of the
//! sandbox each register holds. At the target of a jump, it forgets everything that it has learned
//! since that jump. It also ignores a local variable that is assigned more than once. Therefore
//! each finding is true on every path, and doubtful cases are not reported.
//!
//! Nothing here recurses, however deeply the source is nested, and the work is proportional to the
//! code's length.

use std::collections::HashSet;

use cirrus_lua::bytecode::{
    ALL, CAPTURE_REFERENCE, CAPTURE_UPVALUE, CAPTURE_VALUE, Chunk, Function, Instruction, Kind,
    Unreadable, imported_names,
};

use super::locals::{self, LocalUse};
use super::sandbox::{Global, Sandbox};

/// A probable mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Finding<'a> {
    pub(super) line: u32,
    pub(super) kind: FindingKind<'a>,
}

/// The kinds of mistakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FindingKind<'a> {
    /// Reads a global variable that nothing defines.
    UnknownGlobal { name: &'a [u8] },
    /// Reads a field that a table of the sandbox does not have.
    UnknownField { table: &'a [u8], name: &'a [u8] },
    /// Calls a function of a sandbox table with a colon, like a method.
    MethodCall { table: &'a [u8], name: &'a [u8] },
    /// Calls a function that is only useful for its result, and ignores the result.
    UnusedResult { path: Path<'a> },
    /// Calls a function with a number of arguments that it refuses.
    ArgumentCount { path: Path<'a>, count: usize },
    /// Declares a local variable that nothing reads.
    UnusedLocal { name: &'a [u8] },
}

/// A name in the sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Path<'a> {
    /// The name of a global variable.
    pub(super) global: &'a [u8],
    /// The name of a field, if the variable is a table.
    pub(super) field: Option<&'a [u8]>,
}

impl<'a> Path<'a> {
    fn of_global(global: &'a [u8]) -> Self {
        Path {
            global,
            field: None,
        }
    }

    /// Returns the name of the global variable, unless the path goes on to one of its fields.
    fn as_global(self) -> Option<&'a [u8]> {
        self.field.is_none().then_some(self.global)
    }

    fn is_environment(self) -> bool {
        self.field.is_none() && self.global == ENVIRONMENT
    }
}

/// The name of the table that contains the source's own global variables.
const ENVIRONMENT: &[u8] = b"_G";

/// Returns all findings, in no particular order.
pub(super) fn scan<'a>(
    chunk: &Chunk<'a>,
    sandbox: &Sandbox,
) -> Result<Vec<Finding<'a>>, Unreadable> {
    let mut scan = Scan {
        sandbox,
        assigned: HashSet::new(),
        environment_escapes: false,
        found: Vec::new(),
    };

    // For each function, the names of the values that it captures, as far as they are known.
    let mut captured: Vec<Vec<Option<Path<'a>>>> = Vec::new();
    captured.resize_with(chunk.functions.len(), Vec::new);

    // A function comes after those that it contains. Scan in reverse order, so that a function's
    // captured names are known before its scan.
    for number in (0..chunk.functions.len()).rev() {
        let upvalues = std::mem::take(&mut captured[number]);
        scan.function(&chunk.functions[number], number, &upvalues, &mut captured)?;
    }
    Ok(scan.result())
}

struct Scan<'a, 's> {
    sandbox: &'s Sandbox,
    /// The global variables that the source sets.
    assigned: HashSet<&'a [u8]>,
    /// Whether the source uses `_G` in a way that may set global variables whose names lint cannot
    /// know.
    environment_escapes: bool,
    found: Vec<Finding<'a>>,
}

impl<'a> Scan<'a, '_> {
    /// Scans the chunk's function with this number. `upvalues` names the values that it has
    /// captured. What the functions inside it capture is added to `captured`, under their numbers.
    fn function(
        &mut self,
        function: &Function<'a>,
        number: usize,
        upvalues: &[Option<Path<'a>>],
        captured: &mut [Vec<Option<Path<'a>>>],
    ) -> Result<(), Unreadable> {
        let (uses, joins) = locals::uses(function)?;
        self.report_unused_locals(function, &uses);

        let mut registers = Registers::new(function, &uses);
        let mut joins = joins.into_iter().peekable();
        // The function to which the next captures belong.
        let mut child = None;
        let mut place = 0;
        while place < function.code.len() {
            while let Some(join) = joins.next_if(|join| join.target <= place) {
                registers.forget_since(join.source);
            }
            registers.enter(place);
            let instruction = Instruction::read(&function.code, place)?;

            if matches!(instruction.kind, Kind::NewClosure | Kind::SharedClosure) {
                // Functions with higher numbers were scanned already, so what they capture no
                // longer matters.
                child =
                    created_function(function, &instruction).filter(|&created| created < number);
            }
            if instruction.kind == Kind::Capture
                && let Some(child) = child
                && let Some(child_upvalues) = captured.get_mut(child)
            {
                child_upvalues.push(captured_path(&instruction, &registers, upvalues));
            }

            let result = self.instruction(&instruction, &registers, upvalues)?;
            self.environment_escapes |= registers.environment_escapes(&instruction);
            registers.write(&instruction, result, place);
            place += instruction.length;
        }
        Ok(())
    }

    fn report(&mut self, line: u32, kind: FindingKind<'a>) {
        self.found.push(Finding { line, kind });
    }

    fn report_unused_locals(&mut self, function: &Function<'a>, uses: &[LocalUse]) {
        for (local, local_use) in function.locals.iter().zip(uses) {
            let is_meant_unused = local.name.starts_with(b"_");
            if local_use.read || local_use.implicit || is_meant_unused {
                continue;
            }
            // A variable's scope begins after the instruction that gives it its value.
            let line = function.line(local.start.saturating_sub(1));
            self.report(line, FindingKind::UnusedLocal { name: local.name });
        }
    }

    /// Checks the instruction that `registers` has entered. Returns the name of the value that it
    /// writes, if that is known.
    fn instruction(
        &mut self,
        instruction: &Instruction,
        registers: &Registers<'_, 'a>,
        upvalues: &[Option<Path<'a>>],
    ) -> Result<Option<Path<'a>>, Unreadable> {
        let Instruction { a, b, c, index, .. } = *instruction;
        let function = registers.function;
        let line = function.line(registers.place);
        let name = || function.text(index);

        match instruction.kind {
            Kind::Move => return Ok(registers.get(b)),
            Kind::GetGlobal => return Ok(Some(self.global(name()?, line))),
            Kind::GetImport => return self.import(function, index, line),
            Kind::GetUpvalue => return Ok(upvalue(upvalues, b)),
            Kind::GetField => return Ok(self.field(registers.get(b), name()?, line)),
            Kind::SetGlobal => {
                self.assigned.insert(name()?);
            }
            Kind::SetField if registers.is_environment(b) => {
                self.assigned.insert(name()?);
            }
            Kind::Method => self.method(registers.get(b), name()?, line),
            Kind::Call => self.call(registers.get(a), b, c, line),
            _ => {}
        }
        Ok(None)
    }

    /// Checks the reading of joined names, such as `kv.get`. Returns the name of the result.
    fn import(
        &mut self,
        function: &Function<'a>,
        operand: u32,
        line: u32,
    ) -> Result<Option<Path<'a>>, Unreadable> {
        let names = imported_names(function, operand)?;
        let (&global, fields) = names.split_first().ok_or(Unreadable)?;

        let mut path = Some(self.global(global, line));
        for &name in fields {
            path = self.field(path, name, line);
        }
        Ok(path)
    }

    /// Checks the reading of a global variable. Returns the name of the result.
    fn global(&mut self, name: &'a [u8], line: u32) -> Path<'a> {
        if self.sandbox.global(name).is_none() {
            self.report(line, FindingKind::UnknownGlobal { name });
        }
        Path::of_global(name)
    }

    /// Checks the reading of a field of the value that `base` names. Returns the name of the
    /// result.
    fn field(&mut self, base: Option<Path<'a>>, name: &'a [u8], line: u32) -> Option<Path<'a>> {
        let table = base?.as_global()?;
        // `_G.kv` is the same as `kv`.
        if table == ENVIRONMENT {
            return Some(Path::of_global(name));
        }

        let Some(Global::Table(fields)) = self.sandbox.global(table) else {
            return None;
        };
        if !fields.contains(name) {
            self.report(line, FindingKind::UnknownField { table, name });
            return None;
        }
        Some(Path {
            global: table,
            field: Some(name),
        })
    }

    /// Checks `base:name(…)`, which is always a mistake if `base` is a table of the sandbox.
    fn method(&mut self, base: Option<Path<'a>>, name: &'a [u8], line: u32) {
        let Some(table) = base.and_then(Path::as_global) else {
            return;
        };
        let Some(Global::Table(fields)) = self.sandbox.global(table) else {
            return;
        };

        if fields.contains(name) {
            self.report(line, FindingKind::MethodCall { table, name });
        } else {
            self.report(line, FindingKind::UnknownField { table, name });
        }
    }

    /// Checks a call. `arguments` and `results` are the numbers of values plus one, or 0 if the
    /// code does not determine them.
    fn call(&mut self, function: Option<Path<'a>>, arguments: u8, results: u8, line: u32) {
        let Some(path) = function else { return };
        let argument_count = usize::from(arguments).checked_sub(1);
        let result_count = results.checked_sub(1);

        if let Some(count) = argument_count
            && let Some(expected) = self.sandbox.arguments(path)
            && !expected.contains(&count)
        {
            self.report(line, FindingKind::ArgumentCount { path, count });
        }
        if result_count == Some(0) && self.sandbox.is_for_its_result(path) {
            self.report(line, FindingKind::UnusedResult { path });
        }
    }

    /// Returns the findings, except those about names that the source itself defines.
    fn result(self) -> Vec<Finding<'a>> {
        let Scan {
            assigned,
            environment_escapes,
            mut found,
            ..
        } = self;
        found.retain(|finding| match finding.kind {
            FindingKind::UnknownGlobal { name } => !environment_escapes && !assigned.contains(name),
            FindingKind::UnknownField { table, .. } | FindingKind::MethodCall { table, .. } => {
                !assigned.contains(table)
            }
            FindingKind::UnusedResult { path } | FindingKind::ArgumentCount { path, .. } => {
                !assigned.contains(path.global)
            }
            FindingKind::UnusedLocal { .. } => true,
        });
        found
    }
}

/// Returns the number of the function of which an instruction makes a closure.
pub(super) fn created_function(parent: &Function<'_>, instruction: &Instruction) -> Option<usize> {
    match instruction.kind {
        Kind::NewClosure => parent.children.get(instruction.index as usize).copied(),
        _ => parent.shared_function(instruction.index),
    }
}

/// Returns the name of the value that a capture passes to a closure, if that is known.
fn captured_path<'a>(
    capture: &Instruction,
    registers: &Registers<'_, 'a>,
    upvalues: &[Option<Path<'a>>],
) -> Option<Path<'a>> {
    match capture.a {
        CAPTURE_VALUE => registers.get(capture.b),
        CAPTURE_UPVALUE => upvalue(upvalues, capture.b),
        // A variable that is captured by reference may change at any time.
        _ => None,
    }
}

fn upvalue<'a>(upvalues: &[Option<Path<'a>>], index: u8) -> Option<Path<'a>> {
    upvalues.get(usize::from(index)).copied().flatten()
}

/// What is known about the value in a register.
#[derive(Clone, Copy)]
struct KnownValue<'a> {
    path: Path<'a>,
    /// The position of the instruction that wrote it.
    written_at: usize,
}

/// What a function's registers contain at one place in its code.
struct Registers<'f, 'a> {
    function: &'f Function<'a>,
    uses: &'f [LocalUse],
    /// The value in each register.
    known: [Option<KnownValue<'a>>; ALL as usize],
    /// All registers from this one on are unknown.
    unknown_from: usize,
    /// The local variable in each register, as an index into the function's `locals`.
    locals: [Option<usize>; ALL as usize],
    next_local: usize,
    place: usize,
    /// Whether some register has contained `_G`.
    has_environment: bool,
}

impl<'f, 'a> Registers<'f, 'a> {
    fn new(function: &'f Function<'a>, uses: &'f [LocalUse]) -> Self {
        Registers {
            function,
            uses,
            known: [None; ALL as usize],
            unknown_from: 0,
            locals: [None; ALL as usize],
            next_local: 0,
            place: 0,
            has_environment: false,
        }
    }

    /// Moves to the instruction at `place`, and declares the variables whose scope has begun.
    fn enter(&mut self, place: usize) {
        self.place = place;
        while let Some(local) = self.function.locals.get(self.next_local)
            && local.start <= place
        {
            self.locals[usize::from(local.register)] = Some(self.next_local);
            self.next_local += 1;
        }
    }

    /// Returns the name of a register's value, if it is the same on every path.
    fn get(&self, register: u8) -> Option<Path<'a>> {
        let value = self.known[usize::from(register)]?;

        // A variable that is assigned again may have changed in a loop, or in a closure.
        if let Some(local) = self.locals[usize::from(register)] {
            let is_in_scope = self.place < self.function.locals[local].end;
            if is_in_scope && self.uses[local].written {
                return None;
            }
        }
        Some(value.path)
    }

    fn is_environment(&self, register: u8) -> bool {
        self.get(register).is_some_and(Path::is_environment)
    }

    /// Whether the instruction may use `_G` to set variables that are not named in the source.
    fn environment_escapes(&self, instruction: &Instruction) -> bool {
        if !self.has_environment {
            return false;
        }
        for (register, value) in (0..).zip(&self.known[..self.unknown_from]) {
            let is_environment = value.is_some_and(|value| value.path.is_environment());
            if is_environment && lets_escape(instruction, register) {
                return true;
            }
        }
        false
    }

    /// Forgets the registers that the instruction at `place` overwrites. `value` names what it
    /// writes to the first of them.
    fn write(&mut self, instruction: &Instruction, value: Option<Path<'a>>, place: usize) {
        let start = usize::from(instruction.writes.start);
        let end = usize::from(instruction.writes.end);

        // A call overwrites all higher registers, of which only the known ones need clearing.
        let known_end = end.min(self.unknown_from);
        if start < known_end {
            self.known[start..known_end].fill(None);
        }
        if end >= self.unknown_from {
            self.unknown_from = self.unknown_from.min(start);
        }

        if let Some(path) = value {
            self.known[start] = Some(KnownValue {
                path,
                written_at: place,
            });
            self.unknown_from = self.unknown_from.max(start + 1);
            self.has_environment |= path.is_environment();
        }
    }

    /// Forgets everything learned since `source`, because a jump from there ends here.
    fn forget_since(&mut self, source: usize) {
        for known in &mut self.known[..self.unknown_from] {
            if known.is_some_and(|value| value.written_at > source) {
                *known = None;
            }
        }
    }
}

/// Whether an instruction uses the table in a register in a way that the scan cannot follow.
fn lets_escape(instruction: &Instruction, register: u16) -> bool {
    match instruction.kind {
        // The scan follows a copy, and reading a field changes nothing.
        Kind::Move | Kind::GetField | Kind::Index => false,
        Kind::Capture => instruction.a == CAPTURE_REFERENCE && register == u16::from(instruction.b),
        // `a` is the value that is stored. The table in `b` only gets a field whose name is known.
        Kind::SetField => register == u16::from(instruction.a),
        _ => instruction
            .reads
            .iter()
            .any(|read| read.contains(&register)),
    }
}
