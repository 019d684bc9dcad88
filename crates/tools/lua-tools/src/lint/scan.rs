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

use super::instruction::{
    ALL, CAPTURE_REFERENCE, CAPTURE_UPVALUE, CAPTURE_VALUE, Instruction, Kind,
};
use super::locals::{self, LocalUse};
use super::sandbox::{Global, Sandbox};
use cirrus_lua::bytecode::{Chunk, Function, Local, Unreadable};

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

impl Path<'_> {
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
    fn function(
        &mut self,
        function: &Function<'a>,
        number: usize,
        upvalues: &[Option<Path<'a>>],
        captured: &mut [Vec<Option<Path<'a>>>],
    ) -> Result<(), Unreadable> {
        let (uses, joins) = locals::uses(function)?;
        let is_unused = |(local, local_use): &(&Local<'_>, &LocalUse)| {
            !local_use.read && !local_use.implicit && !local.name.starts_with(b"_")
        };
        let unused = function.locals.iter().zip(&uses).filter(is_unused);
        for (local, _) in unused {
            let line = function.line(local.start.saturating_sub(1));
            self.found.push(Finding {
                line,
                kind: FindingKind::UnusedLocal { name: local.name },
            });
        }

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
            let Instruction {
                kind,
                a,
                b,
                c,
                index,
                ..
            } = instruction;
            let line = function.line(place);
            let name = || function.text(index);
            let mut value = None;
            match kind {
                Kind::Move => value = registers.get(b),
                Kind::GetGlobal => value = Some(self.global(name()?, line)),
                Kind::GetImport => {
                    // The two highest bits contain the number of names, followed by ten bits for
                    // each name.
                    let name = |place: u32| function.text((index >> (20 - 10 * place)) & 1023);
                    value = Some(self.global(name(0)?, line));
                    for place in 1..index >> 30 {
                        value = self.field(value, name(place)?, line);
                    }
                }
                Kind::SetGlobal => drop(self.assigned.insert(name()?)),
                Kind::GetUpvalue => value = upvalues.get(usize::from(b)).copied().flatten(),
                Kind::GetField => value = self.field(registers.get(b), name()?, line),
                Kind::SetField if registers.is_environment(b) => {
                    self.assigned.insert(name()?);
                }
                Kind::Method => self.method(registers.get(b), name()?, line),
                Kind::Call => self.call(registers.get(a), b, c, line),
                Kind::NewClosure | Kind::SharedClosure => {
                    let made = match kind {
                        Kind::NewClosure => function.children.get(index as usize).copied(),
                        _ => function.shared_function(index),
                    };
                    // Functions with higher numbers were scanned already, so what they capture no
                    // longer matters.
                    child = made.filter(|&made| made < number);
                }
                Kind::Capture => {
                    let path = match a {
                        CAPTURE_VALUE => registers.get(b),
                        CAPTURE_UPVALUE => upvalues.get(usize::from(b)).copied().flatten(),
                        _ => None,
                    };
                    if let Some(captured) = child.and_then(|child| captured.get_mut(child)) {
                        captured.push(path);
                    }
                }
                Kind::SetField | Kind::Index | Kind::ForPrepare | Kind::Other => {}
            }
            self.environment_escapes |= registers.environment_escapes(&instruction);
            registers.write(&instruction, value, place);
            place += instruction.length;
        }
        Ok(())
    }

    fn global(&mut self, name: &'a [u8], line: u32) -> Path<'a> {
        if self.sandbox.global(name).is_none() {
            self.found.push(Finding {
                line,
                kind: FindingKind::UnknownGlobal { name },
            });
        }
        Path {
            global: name,
            field: None,
        }
    }

    /// Reads a field of the value that `base` names. Returns the name of the result.
    fn field(&mut self, base: Option<Path<'a>>, name: &'a [u8], line: u32) -> Option<Path<'a>> {
        let Path {
            global: table,
            field: None,
        } = base?
        else {
            return None;
        };
        if table == ENVIRONMENT {
            return Some(Path {
                global: name,
                field: None,
            });
        }
        let Some(Global::Table(fields)) = self.sandbox.global(table) else {
            return None;
        };
        if !fields.contains(name) {
            self.found.push(Finding {
                line,
                kind: FindingKind::UnknownField { table, name },
            });
            return None;
        }
        Some(Path {
            global: table,
            field: Some(name),
        })
    }

    fn method(&mut self, base: Option<Path<'a>>, name: &'a [u8], line: u32) {
        let Some(Path {
            global: table,
            field: None,
        }) = base
        else {
            return;
        };
        if let Some(Global::Table(fields)) = self.sandbox.global(table) {
            let kind = match fields.contains(name) {
                true => FindingKind::MethodCall { table, name },
                false => FindingKind::UnknownField { table, name },
            };
            self.found.push(Finding { line, kind });
        }
    }

    /// Checks a call. `arguments` and `results` are the numbers of values plus one, or 0 if the
    /// code does not determine them.
    fn call(&mut self, function: Option<Path<'a>>, arguments: u8, results: u8, line: u32) {
        let Some(path) = function else { return };
        if let Some(count) = usize::from(arguments).checked_sub(1)
            && self
                .sandbox
                .arguments(path)
                .is_some_and(|expected| !expected.contains(&count))
        {
            self.found.push(Finding {
                line,
                kind: FindingKind::ArgumentCount { path, count },
            });
        }
        if results == 1 && self.sandbox.is_for_its_result(path) {
            self.found.push(Finding {
                line,
                kind: FindingKind::UnusedResult { path },
            });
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
            FindingKind::UnknownField { table: global, .. }
            | FindingKind::MethodCall { table: global, .. }
            | FindingKind::UnusedResult {
                path: Path { global, .. },
            }
            | FindingKind::ArgumentCount {
                path: Path { global, .. },
                ..
            } => !assigned.contains(global),
            FindingKind::UnusedLocal { .. } => true,
        });
        found
    }
}

/// What a function's registers contain at one place in its code.
struct Registers<'f, 'a> {
    function: &'f Function<'a>,
    uses: &'f [LocalUse],
    /// For each register, the name of its value, and the position at which the value was written.
    known: [Option<(Path<'a>, usize)>; ALL as usize],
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

    /// Moves to the instruction at `place`.
    fn enter(&mut self, place: usize) {
        self.place = place;
        while let Some(local) = self
            .function
            .locals
            .get(self.next_local)
            .filter(|local| local.start <= place)
        {
            self.locals[usize::from(local.register)] = Some(self.next_local);
            self.next_local += 1;
        }
    }

    fn get(&self, register: u8) -> Option<Path<'a>> {
        let (path, _) = self.known[usize::from(register)]?;
        let changes = self.locals[usize::from(register)].is_some_and(|local| {
            self.uses[local].written && self.place < self.function.locals[local].end
        });
        if changes { None } else { Some(path) }
    }

    fn is_environment(&self, register: u8) -> bool {
        self.get(register).is_some_and(Path::is_environment)
    }

    /// Whether the instruction may use `_G` to set variables that are not named in the source.
    fn environment_escapes(&self, instruction: &Instruction) -> bool {
        if !self.has_environment {
            return false;
        }
        let is_read = |register: u16| match instruction.kind {
            Kind::Move | Kind::GetField | Kind::Index => false,
            Kind::Capture => {
                instruction.a == CAPTURE_REFERENCE && register == u16::from(instruction.b)
            }
            Kind::SetField => register == u16::from(instruction.a),
            _ => instruction
                .reads
                .iter()
                .any(|read| read.contains(&register)),
        };
        let known = (0..).zip(&self.known[..self.unknown_from]);
        known
            .filter_map(|(register, known)| known.map(|(path, _)| (register, path)))
            .any(|(register, path)| path.is_environment() && is_read(register))
    }

    fn write(&mut self, instruction: &Instruction, value: Option<Path<'a>>, place: usize) {
        let start = usize::from(instruction.writes.start);
        let end = usize::from(instruction.writes.end);
        if start < self.unknown_from {
            self.known[start..end.min(self.unknown_from).max(start)].fill(None);
        }
        if end >= self.unknown_from {
            self.unknown_from = self.unknown_from.min(start);
        }
        if let Some(path) = value {
            self.known[start] = Some((path, place));
            self.unknown_from = self.unknown_from.max(start + 1);
            self.has_environment |= path.is_environment();
        }
    }

    /// Forgets everything learned since `source`, because a jump from there ends here.
    fn forget_since(&mut self, source: usize) {
        for known in &mut self.known[..self.unknown_from] {
            if known.is_some_and(|(_, written)| written > source) {
                *known = None;
            }
        }
    }
}
