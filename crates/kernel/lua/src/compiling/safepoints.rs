//! Adds safepoints to bytecode, so that code without loops or calls also ends when its time is up.
//!
//! Luau only checks the time at calls, returns and loops. But one instruction can compare or copy
//! megabytes, and a function can have tens of thousands of them. This module follows all paths
//! through a function, and inserts a safepoint wherever one has gone too far without. A safepoint
//! is a long jump to the next instruction, since Luau checks the time at long jumps. Most functions
//! need none.
//!
//! The patches of Luau do not replace this, since comparing long strings allocates nothing. Luau's
//! single-step mode would slow down every instruction. A library that recurses through metamethods
//! or caught errors can still outlast its limit, by up to 16 slow instructions for each level.

use super::chunk::{Chunk, Function, Unreadable};
use super::instruction;

/// How often code checks its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safepoints {
    /// At least once in 16 slow instructions of a function. For libraries, whose ordinary calls
    /// should not pay for it.
    Sparse,
    /// At least once in 4, also across metamethods and caught errors, which enter and leave
    /// functions without a check. For scripts.
    Dense,
}

/// The weight of an instruction whose time grows with its operands. The others weigh 1.
const SLOW_WEIGHT: usize = 64;

impl Safepoints {
    /// Maximum weight of a path between two safepoints.
    fn weight_max(self) -> usize {
        match self {
            Safepoints::Sparse => 16 * SLOW_WEIGHT,
            Safepoints::Dense => 4 * SLOW_WEIGHT,
        }
    }

    /// The weight with which a path comes from another function.
    fn weight_on_entry(self) -> usize {
        match self {
            Safepoints::Sparse => 0,
            // Just enough that the first slow instruction gets a safepoint.
            Safepoints::Dense => self.weight_max() - SLOW_WEIGHT + 1,
        }
    }
}

/// The numbers of `LuauOpcode` in Luau's `Bytecode.h`. A range of them is named by its first and
/// its last.
mod op {
    pub(super) const LOADB: u8 = 3;
    pub(super) const GETTABLE: u8 = 13;
    pub(super) const SETTABLE: u8 = 14;
    pub(super) const SETTABLEKS: u8 = 16;
    pub(super) const CALL: u8 = 21;
    pub(super) const RETURN: u8 = 22;
    pub(super) const JUMP: u8 = 23;
    pub(super) const JUMPBACK: u8 = 24;
    pub(super) const JUMPIFLE: u8 = 28;
    pub(super) const JUMPIFLT: u8 = 29;
    pub(super) const JUMPIFNOTLE: u8 = 31;
    pub(super) const JUMPIFNOTLT: u8 = 32;
    pub(super) const ADD: u8 = 33;
    pub(super) const POWK: u8 = 44;
    pub(super) const CONCAT: u8 = 49;
    pub(super) const MINUS: u8 = 51;
    pub(super) const SETLIST: u8 = 55;
    pub(super) const FORNPREP: u8 = 56;
    pub(super) const FORNLOOP: u8 = 57;
    pub(super) const FORGLOOP: u8 = 58;
    pub(super) const FASTCALL3: u8 = 60;
    pub(super) const GETVARARGS: u8 = 63;
    pub(super) const JUMPX: u8 = 67;
    pub(super) const FASTCALL: u8 = 68;
    pub(super) const CAPTURE: u8 = 70;
    pub(super) const SUBRK: u8 = 71;
    pub(super) const DIVRK: u8 = 72;
    pub(super) const FASTCALL1: u8 = 73;
    pub(super) const FASTCALL2K: u8 = 75;
    pub(super) const IDIV: u8 = 81;
    pub(super) const IDIVK: u8 = 82;
}

/// A word of code becomes at most four: a safepoint, a trampoline of two, and itself. Longer jumps
/// may then no longer fit into 16 bits.
const SHORT_JUMP_WORDS_MAX: usize = i16::MAX as usize / 4 - 2;
const LONG_JUMP_WORDS_MAX: usize = (1 << 23) - 1;

/// How an instruction can leave the straight line, and to which word of the code.
#[derive(Clone, Copy)]
enum Jump {
    None,
    /// Skips a few instructions, which must stay together. A built-in function skips the call that
    /// it replaces, and that call's check.
    Skip(usize),
    /// With an offset of 16 bits.
    Short(usize),
    /// With an offset of 24 bits.
    Long(usize),
}

struct Instruction {
    opcode: u8,
    /// The index of its first word in the original code.
    position: usize,
    /// The position of the next instruction. Some opcodes have an operand in a second word.
    end: usize,
    jump: Jump,
    needs_safepoint: bool,
}

impl Instruction {
    /// Decodes the instruction at `position`. Fails if it is unknown, or jumps out of the code.
    fn decode(code: &[u32], position: usize) -> Result<Instruction, Unreadable> {
        let decoded = instruction::Instruction::read(code, position)?;
        // The lowest byte is the opcode.
        let opcode = code[position] as u8;

        // Offsets count from the next word.
        let target = |offset: i32| match (position + 1).checked_add_signed(offset as isize) {
            Some(target) if target < code.len() => Ok(target),
            _ => Err(Unreadable),
        };
        let jump = match (opcode, decoded.jump) {
            // The offset leads to the call that the built-in function replaces, which is skipped.
            (op::FASTCALL | op::FASTCALL1..=op::FASTCALL2K | op::FASTCALL3, _) => {
                Jump::Skip(target(i32::from(decoded.c) + 1)?)
            }
            (op::LOADB, Some(offset)) => Jump::Skip(target(offset)?),
            (op::JUMPX, Some(offset)) => Jump::Long(target(offset)?),
            (_, Some(offset)) => Jump::Short(target(offset)?),
            (_, None) => Jump::None,
        };

        Ok(Instruction {
            opcode,
            position,
            end: position + decoded.length,
            jump,
            needs_safepoint: false,
        })
    }

    /// Returns [`SLOW_WEIGHT`] if the instruction's time grows with its operands, and otherwise 1.
    fn weight(&self) -> usize {
        match self.opcode {
            op::JUMPIFLE | op::JUMPIFLT | op::JUMPIFNOTLE | op::JUMPIFNOTLT | op::CONCAT => {
                SLOW_WEIGHT
            }
            // Arithmetic parses strings of any length as numbers.
            op::ADD..=op::POWK
            | op::MINUS
            | op::SUBRK
            | op::DIVRK
            | op::IDIV
            | op::IDIVK
            | op::FORNPREP => SLOW_WEIGHT,
            // Keys can collide, and a new one can make Luau rebuild the table.
            op::GETTABLE | op::SETTABLE | op::SETTABLEKS | op::GETVARARGS => SLOW_WEIGHT,
            op::FASTCALL | op::FASTCALL1..=op::FASTCALL2K | op::FASTCALL3 => SLOW_WEIGHT,
            _ => 1,
        }
    }

    /// Whether this is a short jump whose target may be out of its reach once safepoints are
    /// inserted. It then gets there by way of a long jump, its trampoline.
    fn needs_trampoline(&self) -> bool {
        let Jump::Short(target) = self.jump else {
            return false;
        };
        target.abs_diff(self.position) > SHORT_JUMP_WORDS_MAX
    }

    /// Returns the number of words that are inserted before the instruction.
    fn inserted_words(&self) -> usize {
        let safepoint_words = usize::from(self.needs_safepoint);
        let trampoline_words = if self.needs_trampoline() { 2 } else { 0 };
        safepoint_words + trampoline_words
    }
}

/// Returns the bytecode with safepoints. It must not have the names of local variables, whose
/// ranges are not adjusted.
pub(super) fn insert(bytecode: &[u8], safepoints: Safepoints) -> mlua::Result<Vec<u8>> {
    let unknown = |Unreadable| {
        mlua::Error::runtime(
            "the bytecode of this Luau version is not supported; this is a bug in Cirrus, please \
             report it",
        )
    };
    let chunk = Chunk::read(bytecode).map_err(unknown)?;

    let mut output = Vec::with_capacity(bytecode.len());
    let mut copied_until = 0;
    for function in chunk.functions {
        assert!(function.locals.is_empty(), "the debug level is at most 1");
        let instructions = plan(&function.code, safepoints).map_err(unknown)?;
        let needs_safepoints = instructions
            .iter()
            .any(|instruction| instruction.needs_safepoint);
        if !needs_safepoints {
            continue;
        }

        let code = rewrite(&function, &instructions);
        let words = code.words.len();
        if words > LONG_JUMP_WORDS_MAX {
            return Err(mlua::Error::runtime(format!(
                "a function has {words} words of bytecode, above the limit of \
                 {LONG_JUMP_WORDS_MAX}; split the function"
            )));
        }

        // Replace the function's code and lines, and copy everything around them.
        output.extend_from_slice(&bytecode[copied_until..function.code_bytes.start]);
        code.write_words(&mut output);
        output.extend_from_slice(&bytecode[function.code_bytes.end..function.line_bytes.start]);
        code.write_lines(&mut output);
        copied_until = function.line_bytes.end;
    }
    output.extend_from_slice(&bytecode[copied_until..]);
    Ok(output)
}

/// Decides which instructions get a safepoint. One pass is enough, since every jump backwards
/// checks the time.
fn plan(code: &[u32], safepoints: Safepoints) -> Result<Vec<Instruction>, Unreadable> {
    let mut instructions = Vec::new();
    // The weight of the heaviest path that jumps to each word.
    let mut jumped_weights = vec![0; code.len()];
    // The weight of the heaviest path from a check of the time to here.
    let mut weight = safepoints.weight_on_entry();
    // Nothing may be inserted before this position, since a `Jump::Skip` leads across it.
    let mut skipped_until = 0;
    let mut position = 0;

    while position < code.len() {
        let mut instruction = Instruction::decode(code, position)?;
        weight = weight.max(jumped_weights[position]) + instruction.weight();
        let is_too_heavy = weight > safepoints.weight_max();
        let can_insert = position >= skipped_until;

        match instruction.opcode {
            // Luau checks the time at these by itself.
            op::CALL => weight = safepoints.weight_on_entry(),
            op::RETURN | op::JUMPBACK | op::JUMPX | op::FORNLOOP | op::FORGLOOP => weight = 0,
            // These belong to the instruction before them.
            op::CAPTURE | op::SETLIST => {}
            _ if is_too_heavy && can_insert => {
                instruction.needs_safepoint = true;
                weight = instruction.weight();
            }
            _ => {}
        }

        if let Jump::Skip(target) | Jump::Short(target) = instruction.jump {
            jumped_weights[target] = jumped_weights[target].max(weight);
        }
        if let Jump::Skip(target) = instruction.jump {
            skipped_until = skipped_until.max(target);
        }
        position = instruction.end;
        instructions.push(instruction);
    }
    Ok(instructions)
}

/// Returns a function's code with the planned safepoints, and with its jumps adjusted to them.
fn rewrite(function: &Function<'_>, instructions: &[Instruction]) -> Code {
    // Where each instruction will begin, with what is inserted before it.
    let mut new_positions = vec![0; function.code.len()];
    let mut inserted = 0;
    for instruction in instructions {
        new_positions[instruction.position] = instruction.position + inserted;
        inserted += instruction.inserted_words();
    }

    let mut code = Code::default();
    for instruction in instructions {
        assert_eq!(code.words.len(), new_positions[instruction.position]);
        if instruction.needs_safepoint {
            // Luau checks the time at a long jump, even at one to the next word.
            code.push_long_jump(code.words.len() + 1);
        }

        let word = function.code[instruction.position];
        let here = code.words.len();
        match instruction.jump {
            Jump::None => code.words.push(word),
            Jump::Skip(target) => {
                assert_eq!(
                    new_positions[target] - here,
                    target - instruction.position,
                    "nothing is inserted in between"
                );
                code.words.push(word);
            }
            // As in Luau's compiler, the instruction jumps back to a long jump, which the straight
            // line skips.
            Jump::Short(target) if instruction.needs_trampoline() => {
                let trampoline = here + 1;
                code.push_short_jump(op::JUMP.into(), trampoline + 1);
                code.push_long_jump(new_positions[target]);
                code.push_short_jump(word, trampoline);
            }
            Jump::Short(target) => code.push_short_jump(word, new_positions[target]),
            Jump::Long(target) => code.push_long_jump(new_positions[target]),
        }

        let operand_words = &function.code[instruction.position + 1..instruction.end];
        code.words.extend_from_slice(operand_words);

        // The inserted words belong to the instruction's line, too.
        let line = function.line(instruction.position);
        code.lines.resize(code.words.len(), line);
    }
    code
}

/// A function's new code, with the line of each word.
#[derive(Default)]
struct Code {
    words: Vec<u32>,
    lines: Vec<u32>,
}

impl Code {
    /// Returns the offset for a jump that is pushed next. Offsets count from the word after a jump.
    fn offset_to(&self, target: usize) -> i32 {
        target as i32 - self.words.len() as i32 - 1
    }

    /// Pushes the instruction `word`, with its upper 16 bits replaced by the offset to `target`.
    fn push_short_jump(&mut self, word: u32, target: usize) {
        let offset = i16::try_from(self.offset_to(target)).expect("longer jumps have trampolines");
        self.words.push((word & 0xffff) | ((offset as u32) << 16));
    }

    /// Pushes a `JUMPX`, whose upper 24 bits are the offset to `target`.
    fn push_long_jump(&mut self, target: usize) {
        let offset = self.offset_to(target);
        self.words
            .push(u32::from(op::JUMPX) | ((offset as u32) << 8));
    }

    /// Writes the number of words, and then the words.
    fn write_words(&self, output: &mut Vec<u8>) {
        // The count has seven bits in each byte, the lowest first.
        let mut count = self.words.len();
        while count >= 0x80 {
            output.push(count as u8 | 0x80);
            count >>= 7;
        }
        output.push(count as u8);

        for word in &self.words {
            output.extend(word.to_le_bytes());
        }
    }

    /// Writes the lines in the format of `read_lines`. Each word gets a span of its own, so all
    /// offsets within spans are 0, and each span holds the difference from the previous line.
    fn write_lines(&self, output: &mut Vec<u8>) {
        const HAS_LINES: u8 = 1;
        const SPAN_BITS: u8 = 0;
        output.extend([HAS_LINES, SPAN_BITS]);
        output.resize(output.len() + self.lines.len(), 0);

        let mut previous = 0;
        for &line in &self.lines {
            output.extend(line.wrapping_sub(previous).to_le_bytes());
            previous = line;
        }
    }
}
