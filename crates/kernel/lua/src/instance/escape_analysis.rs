//! Proves that calling a function cannot change an instance.
//!
//! A call can only change the instance by assigning a global variable, by assigning a variable that
//! one of the instance's functions has captured, or through one of its objects: a table, a buffer,
//! a coroutine, or an iterator such as that of `string.gmatch`. The analysis reads the bytecode of
//! each function that the call could get hold of, and looks up the actual values that it loads:
//!
//! | the code loads | then |
//! | --- | --- |
//! | a number, a string, or something of the sandbox | nothing: these cannot be changed |
//! | a function of a library | its code is read, too |
//! | a table | its register is followed along all paths, until it is overwritten |
//! | anything else | there is no proof |
//!
//! A table may be indexed, measured and iterated over, which loads its members in turn. With any
//! other use it *escapes*: the analysis loses track of it, so it must be frozen, and its members
//! escape, too.
//!
//! ```lua
//! local PRICES, sold = {tea = {cents = 250}}, {}
//! function price(item) return PRICES[item].cents end  -- two tables are followed, and only indexed
//! function offer(item) return PRICES[item] end        -- the inner table escapes
//! function sell(item) sold[item] = true end           -- `sold` escapes
//! ```
//!
//! Whatever the analysis does not know counts as a change. It does not recurse, and its work is
//! limited.

use std::collections::{HashMap, HashSet};
use std::ffi::c_void;
use std::rc::Rc;

use mlua::{Function, Table, Value};

use super::body::{Body, Closure, Library, Placed, Upvalue, instructions};
use crate::compiling::chunk::{Chunk, Unreadable};
use crate::compiling::instruction::{Instruction, Kind, imported_names};
use crate::vm::machine::VirtualMachine;

/// The analysis gives up after it has looked at this many instructions and values.
const STEPS_MAX: usize = 100_000;

/// Hashing or copying this many bytes of a name counts as a step. A name can fill a source.
const NAME_BYTES_PER_STEP: usize = 64;

/// The functions of the sandbox that return an iterator over their argument.
const ITERATORS: [&[u8]; 2] = [b"pairs", b"ipairs"];

/// Functions of the sandbox that neither change, keep nor return a table that they get. They may
/// return its members.
const READERS: [&[u8]; 8] = [
    b"type",
    b"next",
    b"unpack",
    b"table.unpack",
    b"table.concat",
    b"table.find",
    b"table.clone",
    b"json.encode",
];

/// A loop with `in` has this many hidden registers before its variables.
const LOOP_STATE_REGISTERS: u8 = 3;

/// The address of a table or a function, which identifies it while the instance exists.
type Address = *const c_void;

/// The call might change the instance, or the analysis cannot tell.
struct NoProof;

impl From<Unreadable> for NoProof {
    fn from(_: Unreadable) -> Self {
        NoProof
    }
}

impl From<mlua::Error> for NoProof {
    fn from(_: mlua::Error) -> Self {
        NoProof
    }
}

/// A source whose top level has run.
pub struct Source<'a> {
    /// What it was compiled to.
    pub bytecode: &'a [u8],
    /// The top level, as it was loaded from that.
    pub main: &'a Function,
    /// The environment in which it has run.
    pub environment: &'a Table,
}

/// Whether it is certain that no call to one of `entries` changes what `sources` have created.
/// `sandbox` has the read-only globals. Code that the call compiles itself is not covered.
pub(super) fn leaves_unchanged(
    machine: &VirtualMachine,
    sandbox: &Table,
    sources: &[Source<'_>],
    entries: &[Value],
) -> bool {
    prove(machine, sandbox, sources, entries).is_ok()
}

fn prove(
    machine: &VirtualMachine,
    sandbox: &Table,
    sources: &[Source<'_>],
    entries: &[Value],
) -> Result<(), NoProof> {
    let mut libraries = Vec::with_capacity(sources.len());
    for source in sources {
        libraries.push(Library {
            chunk: Chunk::read(source.bytecode)?,
            environment: source.environment,
            name: source.main.info().source,
        });
    }

    let mut analysis = Analysis::new(machine, sandbox, &libraries)?;
    analysis.load_all(entries, None)?;
    analysis.finish()
}

/// A register of a function, just before the instruction at `place` runs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Slot {
    /// An index into [`Analysis::bodies`].
    body: usize,
    place: usize,
    register: u8,
}

/// Something that has yet to be shown harmless.
enum Task {
    /// The function with this index in [`Analysis::bodies`] may run.
    Run(usize),
    /// The register may hold the table.
    Follow(Slot, Table),
    /// Anything may be done with the table.
    Escape(Table),
}

/// Those keys and values of a table that are objects.
#[derive(Default)]
struct Members {
    keys: Vec<Value>,
    values: Vec<Value>,
}

struct Analysis<'a> {
    machine: &'a VirtualMachine,
    libraries: &'a [Library<'a>],
    /// The tables and functions of the sandbox.
    builtins: HashSet<Address>,
    /// The functions that may run.
    bodies: Vec<Rc<Body<'a>>>,
    tasks: Vec<Task>,
    /// The functions and tables that have had a [`Task::Run`] or a [`Task::Escape`].
    visited: HashSet<Address>,
    /// What has had a [`Task::Follow`].
    followed: HashSet<(Slot, Address)>,
    members: HashMap<Address, Rc<Members>>,
    steps: usize,
}

impl<'a> Analysis<'a> {
    fn new(
        machine: &'a VirtualMachine,
        sandbox: &Table,
        libraries: &'a [Library<'a>],
    ) -> mlua::Result<Self> {
        Ok(Analysis {
            machine,
            libraries,
            builtins: builtins(sandbox)?,
            bodies: Vec::new(),
            tasks: Vec::new(),
            visited: HashSet::new(),
            followed: HashSet::new(),
            members: HashMap::new(),
            steps: 0,
        })
    }

    /// Works through the tasks, including those that they add.
    fn finish(mut self) -> Result<(), NoProof> {
        while let Some(task) = self.tasks.pop() {
            match task {
                Task::Run(body) => self.scan(body)?,
                Task::Follow(slot, table) => self.follow(slot, &table)?,
                Task::Escape(table) => self.check_escaped(&table)?,
            }
        }
        Ok(())
    }

    fn spend(&mut self, steps: usize) -> Result<(), NoProof> {
        self.steps += steps;
        if self.steps > STEPS_MAX {
            return Err(NoProof);
        }
        Ok(())
    }

    fn spend_on_name(&mut self, name: &[u8]) -> Result<(), NoProof> {
        self.spend(name.len() / NAME_BYTES_PER_STEP)
    }

    /// Notes that the call may get hold of a value: in a register or, with `None`, anywhere.
    fn load(&mut self, value: &Value, slot: Option<Slot>) -> Result<(), NoProof> {
        self.spend(1)?;
        if !is_object(value) || self.builtins.contains(&value.to_pointer()) {
            return Ok(());
        }

        match value {
            Value::Function(function) => self.load_function(function),
            Value::Table(table) => self.load_table(table, slot),
            _ => Err(NoProof),
        }
    }

    fn load_all(&mut self, values: &[Value], slot: Option<Slot>) -> Result<(), NoProof> {
        for value in values {
            self.load(value, slot)?;
        }
        Ok(())
    }

    fn load_function(&mut self, function: &Function) -> Result<(), NoProof> {
        let is_new = self.visited.insert(function.to_pointer());
        if !is_new {
            return Ok(());
        }

        // Any other function may have a state of its own, or lead to that of the instance.
        let environment = function.environment().ok_or(NoProof)?;
        let info = function.info();
        self.spend_on_name(info.name.unwrap_or_default().as_bytes())?;
        let name = info.source;
        let library = self
            .libraries
            .iter()
            .find(|library| *library.environment == environment && library.name == name)
            .ok_or(NoProof)?;

        let closure = Closure::of(self.machine.lua(), function)?;
        // A top level can get hold of itself with `debug.info`. All instances share that function,
        // and its environment is only this one while it runs for this instance.
        let is_top_level = closure.index + 1 == library.chunk.functions.len();
        if is_top_level {
            return Err(NoProof);
        }

        self.add_body(Body::new(library, closure.index, closure.upvalues)?)
    }

    fn add_body(&mut self, body: Body<'a>) -> Result<(), NoProof> {
        self.spend(body.function.code.len())?;
        self.tasks.push(Task::Run(self.bodies.len()));
        self.bodies.push(Rc::new(body));
        Ok(())
    }

    fn load_table(&mut self, table: &Table, slot: Option<Slot>) -> Result<(), NoProof> {
        self.check_metatable(table)?;

        let is_captured = |slot: &Slot| {
            let body = &self.bodies[slot.body];
            body.captured_registers.contains(&slot.register)
        };
        match slot.filter(|slot| !is_captured(slot)) {
            Some(slot) => self.track(slot, table),
            None => self.escape(table),
        }
        Ok(())
    }

    /// A script's metatable could pass the table to a metamethod, or let the garbage collector
    /// remove its members.
    fn check_metatable(&self, table: &Table) -> Result<(), NoProof> {
        match table.metatable() {
            Some(metatable) if !self.machine.is_own_metatable(&metatable) => Err(NoProof),
            _ => Ok(()),
        }
    }

    fn track(&mut self, slot: Slot, table: &Table) {
        let is_new = self.followed.insert((slot, table.to_pointer()));
        if is_new {
            self.tasks.push(Task::Follow(slot, table.clone()));
        }
    }

    fn escape(&mut self, table: &Table) {
        let is_new = self.visited.insert(table.to_pointer());
        if is_new {
            self.tasks.push(Task::Escape(table.clone()));
        }
    }

    fn check_escaped(&mut self, table: &Table) -> Result<(), NoProof> {
        if !table.is_readonly() {
            return Err(NoProof);
        }
        self.let_members_escape(table)
    }

    fn let_members_escape(&mut self, table: &Table) -> Result<(), NoProof> {
        let members = self.members_of(table)?;
        self.load_all(&members.keys, None)?;
        self.load_all(&members.values, None)
    }

    /// Looks for the places where a function assigns or loads a variable of the instance.
    fn scan(&mut self, index: usize) -> Result<(), NoProof> {
        let body = Rc::clone(&self.bodies[index]);
        for Placed { place, instruction } in instructions(body.function)? {
            let result = Some(Slot {
                body: index,
                place: place + instruction.length,
                register: instruction.a,
            });

            match instruction.kind {
                Kind::SetGlobal => return Err(NoProof),
                Kind::SetUpvalue => {
                    if let Upvalue::OfInstance(_) = body.upvalue(instruction.b)? {
                        return Err(NoProof);
                    }
                }
                Kind::GetUpvalue => {
                    if let Upvalue::OfInstance(value) = body.upvalue(instruction.b)? {
                        self.load(value, result)?;
                    }
                }
                Kind::GetGlobal => {
                    let name = body.function.text(instruction.index)?;
                    self.load_path(body.library.environment, &[name], result)?;
                }
                Kind::GetImport => {
                    let names = imported_names(body.function, instruction.index)?;
                    self.load_path(body.library.environment, &names, result)?;
                }
                Kind::NewClosure | Kind::SharedClosure => self.add_body(body.inner(place)?)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Loads the value that these names lead to, as in `table.name.name`. What an environment lacks
    /// comes from the sandbox, and is therefore harmless.
    fn load_path(
        &mut self,
        table: &Table,
        names: &[&[u8]],
        slot: Option<Slot>,
    ) -> Result<(), NoProof> {
        let mut value = Value::Table(table.clone());
        for name in names {
            let Value::Table(table) = &value else {
                return self.load(&value, None);
            };
            if self.builtins.contains(&table.to_pointer()) {
                return Ok(());
            }
            self.check_metatable(table)?;
            value = self.field(table, name)?;
        }
        self.load(&value, slot)
    }

    fn field(&mut self, table: &Table, name: &[u8]) -> Result<Value, NoProof> {
        self.spend_on_name(name)?;
        let key = self.machine.lua().create_string(name)?;
        Ok(table.raw_get(key)?)
    }

    /// Checks what one instruction does with a table, and follows the table to the next ones.
    fn follow(&mut self, slot: Slot, table: &Table) -> Result<(), NoProof> {
        self.spend(1)?;
        let instruction = self.bodies[slot.body].instruction(slot.place)?;

        if instruction.reads_register(slot.register) {
            self.check_use(slot, &instruction, table)?;
        }
        if !instruction.writes_register(slot.register) {
            let successors = instruction.successors(slot.place, slot.register);
            for place in successors.into_iter().flatten() {
                self.track(Slot { place, ..slot }, table);
            }
        }
        Ok(())
    }

    /// Checks an instruction that reads the register in which `table` is.
    fn check_use(
        &mut self,
        slot: Slot,
        instruction: &Instruction,
        table: &Table,
    ) -> Result<(), NoProof> {
        let result = Some(Slot {
            body: slot.body,
            place: slot.place + instruction.length,
            register: instruction.a,
        });
        let is_key = instruction.kind == Kind::Index && instruction.c == slot.register;

        match instruction.kind {
            Kind::Test | Kind::JumpIfTrue | Kind::JumpIfFalse => Ok(()),
            Kind::Move | Kind::Select => self.load_table(table, result),
            Kind::GetField => {
                let name = self.bodies[slot.body].function.text(instruction.index)?;
                self.load_path(table, &[name], result)
            }
            Kind::Index | Kind::GetElement if !is_key => {
                let members = self.members_of(table)?;
                self.load_all(&members.values, result)
            }
            Kind::ForInPrepare if instruction.a == slot.register => {
                self.iterate(slot.body, slot.place, table)
            }
            Kind::Call => self.check_call(slot, instruction, table),
            _ => {
                self.escape(table);
                Ok(())
            }
        }
    }

    /// Checks a call that gets `table` as an argument.
    fn check_call(&mut self, slot: Slot, call: &Instruction, table: &Table) -> Result<(), NoProof> {
        let body = Rc::clone(&self.bodies[slot.body]);
        let Some(name) = self.builtin_called(&body, slot.place)? else {
            self.escape(table);
            return Ok(());
        };
        if READERS.contains(&name.as_slice()) {
            return self.let_members_escape(table);
        }

        // An iterator comes with its table, so it must go straight into a loop's hidden registers.
        let next_place = slot.place + call.length;
        let next = body.instruction(next_place)?;
        let begins_loop = next.kind == Kind::ForInPrepare && next.a == call.a;
        if begins_loop && ITERATORS.contains(&name.as_slice()) {
            return self.iterate(slot.body, next_place, table);
        }

        self.escape(table);
        Ok(())
    }

    /// Returns the name of the sandbox's function that the instruction at `place` calls, if that is
    /// certain.
    fn builtin_called(
        &mut self,
        body: &Body<'_>,
        place: usize,
    ) -> Result<Option<Vec<u8>>, NoProof> {
        let Some(&operand) = body.imports_called.get(&place) else {
            return Ok(None);
        };

        let names = imported_names(body.function, operand)?;
        for name in &names {
            self.spend_on_name(name)?;
        }

        let global = names.first().ok_or(NoProof)?;
        let environment = body.library.environment;
        let is_sandbox = self.builtins.contains(&environment.to_pointer());
        let is_shadowed = !is_sandbox && !self.field(environment, global)?.is_nil();
        Ok((!is_shadowed).then(|| names.join(&b'.')))
    }

    /// Loads a table's members into the variables of the loop that begins at `place`.
    fn iterate(&mut self, body: usize, place: usize, table: &Table) -> Result<(), NoProof> {
        let start = self.bodies[body].instruction(place)?;
        // Luau reserves two variables for each such loop, so these registers exist.
        let key = Slot {
            body,
            place: place + start.length,
            register: start.a + LOOP_STATE_REGISTERS,
        };
        let value = Slot {
            register: key.register + 1,
            ..key
        };

        let members = self.members_of(table)?;
        self.load_all(&members.keys, Some(key))?;
        self.load_all(&members.values, Some(value))
    }

    fn members_of(&mut self, table: &Table) -> Result<Rc<Members>, NoProof> {
        if let Some(members) = self.members.get(&table.to_pointer()) {
            return Ok(Rc::clone(members));
        }

        // An instance's measured size is no limit for this loop: it is too low if the collector has
        // freed the garbage of earlier requests meanwhile.
        let mut members = Members::default();
        table.for_each(|key: Value, value: Value| {
            self.spend(1)
                .map_err(|NoProof| mlua::Error::runtime("the table is too large to analyse"))?;
            members.keys.extend(Some(key).filter(is_object));
            members.values.extend(Some(value).filter(is_object));
            Ok(())
        })?;

        let members = Rc::new(members);
        self.members.insert(table.to_pointer(), Rc::clone(&members));
        Ok(members)
    }
}

/// Whether a value may have a state, or lead to something that has.
fn is_object(value: &Value) -> bool {
    !matches!(
        value,
        Value::Nil
            | Value::Boolean(_)
            | Value::LightUserData(_)
            | Value::Integer(_)
            | Value::Number(_)
            | Value::Vector(_)
            | Value::String(_)
    )
}

/// Returns the addresses of the sandbox's globals, of their tables and functions, and of the
/// functions in those tables. All calls share them anyway.
fn builtins(globals: &Table) -> mlua::Result<HashSet<Address>> {
    let mut builtins = HashSet::from([globals.to_pointer()]);
    globals.for_each(|_: Value, global: Value| {
        if is_object(&global) {
            builtins.insert(global.to_pointer());
        }
        let Value::Table(table) = global else {
            return Ok(());
        };

        table.for_each(|_: Value, field: Value| {
            if field.is_function() {
                builtins.insert(field.to_pointer());
            }
            Ok(())
        })
    })?;
    Ok(builtins)
}
