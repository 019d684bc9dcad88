//! Finds out how a function uses its local variables.

use cirrus_lua::bytecode::{ALL, CAPTURE_REFERENCE, Function, Instruction, Kind, Unreadable};

/// A function's uses of one local variable.
#[derive(Clone, Copy, Default)]
pub(super) struct LocalUse {
    pub(super) read: bool,
    /// Whether the variable is assigned again after its declaration.
    pub(super) written: bool,
    /// Whether the syntax requires the variable, which is true for parameters and loop variables.
    pub(super) implicit: bool,
}

/// The end of a forward jump. The code there can be reached in more than one way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Join {
    pub(super) target: usize,
    /// The position of the jump.
    pub(super) source: usize,
}

/// Returns the uses of each local variable, and all forward jumps, sorted by their targets.
pub(super) fn uses(function: &Function<'_>) -> Result<(Vec<LocalUse>, Vec<Join>), Unreadable> {
    let mut uses = vec![LocalUse::default(); function.locals.len()];
    let mut joins = Vec::new();
    // The latest local variable in each register, as an index into the function's `locals`.
    let mut latest_locals: [Option<usize>; ALL as usize] = [None; ALL as usize];
    let mut next_local = 0;
    let mut follows_loop = false;

    let mut place = 0;
    while place < function.code.len() {
        let instruction = Instruction::read(&function.code, place)?;

        // Declare the variables whose scope begins here.
        while let Some(local) = function.locals.get(next_local)
            && local.start <= place
        {
            let is_parameter = local.register < function.parameters;
            latest_locals[usize::from(local.register)] = Some(next_local);
            uses[next_local].implicit = follows_loop || is_parameter;
            next_local += 1;
        }

        let local_in = |register: u16| {
            let local = (*latest_locals.get(usize::from(register))?)?;
            let is_in_scope = place < function.locals[local].end;
            is_in_scope.then_some(local)
        };
        note_uses(&instruction, &local_in, &mut uses);

        if let Some(target) = instruction.forward_target(place) {
            let source = place;
            joins.push(Join { target, source });
        }

        // If the body of a numeric loop assigns the loop's variable, Luau first copies the internal
        // counter to it, so the variable's scope only begins after this copy.
        follows_loop = matches!(instruction.kind, Kind::ForPrepare | Kind::ForInPrepare)
            || (follows_loop && instruction.kind == Kind::Move);
        place += instruction.length;
    }

    // Variables whose scope begins after the last instruction are not reported as unused.
    for local in uses.iter_mut().skip(next_local) {
        local.implicit = true;
    }
    joins.sort_unstable();
    Ok((uses, joins))
}

/// Marks the local variables that an instruction reads or writes. `local_in` returns the variable
/// in a register, as an index into `uses`.
fn note_uses(
    instruction: &Instruction,
    local_in: &dyn Fn(u16) -> Option<usize>,
    uses: &mut [LocalUse],
) {
    // Ignore calls: their operands are copies, in registers above those of all local variables.
    if instruction.kind == Kind::Call {
        return;
    }

    // Luau only captures a variable by reference if it changes after its declaration.
    let captures_reference =
        instruction.kind == Kind::Capture && instruction.a == CAPTURE_REFERENCE;
    let read_registers = instruction.reads.iter().cloned().flatten();
    for local in read_registers.filter_map(local_in) {
        uses[local].read = true;
        uses[local].written |= captures_reference;
    }

    for local in instruction.writes.clone().filter_map(local_in) {
        uses[local].written = true;
    }
}
