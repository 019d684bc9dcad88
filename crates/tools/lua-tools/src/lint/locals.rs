//! Finds out how a function uses its local variables.

use super::instruction::{CAPTURE_REFERENCE, Instruction, Kind};
use cirrus_lua::bytecode::{Function, Unreadable};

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
    // The local variable in each register, as an index into the function's `locals`.
    let mut present: [Option<usize>; 256] = [None; 256];
    let mut next = 0;
    let mut follows_loop = false;
    let mut place = 0;
    while place < function.code.len() {
        let instruction = Instruction::read(&function.code, place)?;
        while let Some(local) = function
            .locals
            .get(next)
            .filter(|local| local.start <= place)
        {
            present[usize::from(local.register)] = Some(next);
            uses[next].implicit = follows_loop || local.register < function.parameters;
            next += 1;
        }
        let here = |register: u16| {
            let local = present.get(usize::from(register)).copied().flatten();
            local.filter(|&local| place < function.locals[local].end)
        };
        let changes = instruction.kind == Kind::Capture && instruction.a == CAPTURE_REFERENCE;
        // Ignore calls: their operands are copies, in registers above those of all local variables.
        if instruction.kind != Kind::Call {
            for local in instruction.reads.iter().cloned().flatten().filter_map(here) {
                uses[local].read = true;
                uses[local].written |= changes;
            }
            for local in instruction.writes.clone().filter_map(here) {
                uses[local].written = true;
            }
        }
        joins.extend(instruction.forward_target(place).map(|target| Join {
            target,
            source: place,
        }));
        // If the body of a numeric loop assigns the loop's variable, Luau first copies the internal
        // counter to it, so the variable's scope only begins after this copy.
        follows_loop = instruction.kind == Kind::ForPrepare
            || (follows_loop && instruction.kind == Kind::Move);
        place += instruction.length;
    }
    for local in uses.iter_mut().skip(next) {
        local.implicit = true;
    }
    joins.sort_unstable();
    Ok((uses, joins))
}
