//! Describes Luau's instructions: which registers each one reads and writes.
//!
//! The numbers of the instructions and the meanings of their operands are those of `LuauOpcode` in
//! Luau's `Bytecode.h`.

use std::ops::Range;

use super::chunk::{Function, Unreadable};

/// Registers of a function's stack frame.
pub type Registers = Range<u16>;

const NONE: Registers = 0..0;

/// The end of a range that includes all further registers, for instructions with a variable number
/// of values.
pub const ALL: u16 = 256;

/// The kinds of instructions that lint or the escape analysis distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Loads the constant with the number `index`.
    LoadConstant,
    /// Copies a register.
    Move,
    /// `and` and `or`, whose result is one of their operands.
    Select,
    /// Negates a value, compares it with a constant, or measures its length.
    Test,
    /// Jumps unless `a` is false or nil.
    JumpIfTrue,
    /// Jumps if `a` is false or nil.
    JumpIfFalse,
    /// Reads a global variable.
    GetGlobal,
    /// Reads up to three joined names, as in `kv.get`.
    GetImport,
    /// Assigns a global variable.
    SetGlobal,
    /// Reads the captured variable with the index `b`.
    GetUpvalue,
    /// Assigns the captured variable with the index `b`.
    SetUpvalue,
    /// Reads from the table in `b`, with the key in `c`.
    Index,
    /// Reads from the table in `b`, with a small number as the key.
    GetElement,
    /// Reads from the table in `b`, with a name as the key.
    GetField,
    /// Writes to the table in `b`, with a name as the key.
    SetField,
    /// Creates a table from the constant with the number `index`.
    CopyTemplate,
    /// Fills the new table in `a` with the registers from `b` on.
    SetList,
    /// Creates a function. A [`Kind::Capture`] follows for each variable that it captures.
    NewClosure,
    /// Like [`Kind::NewClosure`], but the function may be created once, and then reused.
    SharedClosure,
    /// Captures `b` in the way that `a` names.
    Capture,
    /// Looks up a method, for the call that follows.
    Method,
    /// Calls the function in `a`, with the registers after it as arguments.
    Call,
    /// Leaves the function.
    Return,
    /// Always jumps.
    Jump,
    /// Begins a loop over numbers.
    ForPrepare,
    /// Begins a loop with `in`, whose iterator is in `a`. The loop's body follows, but this jumps
    /// to its end first.
    ForInPrepare,
    /// Any other instruction.
    Other,
}

/// One instruction.
#[derive(Clone, Debug)]
pub struct Instruction {
    /// What it does.
    pub kind: Kind,
    /// The first operand, which is usually the register for the result.
    pub a: u8,
    /// The second operand.
    pub b: u8,
    /// The third operand.
    pub c: u8,
    /// The index of a constant or a child function; for some instructions, the next word.
    pub index: u32,
    /// Number of words that the instruction takes.
    pub length: usize,
    /// If the instruction may jump, the target, relative to the word after the instruction's first
    /// one.
    pub jump: Option<i32>,
    /// The registers that it may read.
    pub reads: [Registers; 3],
    /// The registers whose values are gone afterwards.
    pub writes: Registers,
}

/// A function captures a local variable that never changes after its declaration.
pub const CAPTURE_VALUE: u8 = 0;
/// A function captures a local variable that is assigned again.
pub const CAPTURE_REFERENCE: u8 = 1;
/// A function captures a variable that the enclosing function has itself captured.
pub const CAPTURE_UPVALUE: u8 = 2;

impl Instruction {
    /// Reads the instruction at `place`.
    ///
    /// Fails for an instruction that this file does not describe.
    pub fn read(code: &[u32], place: usize) -> Result<Self, Unreadable> {
        let word = *code.get(place).ok_or(Unreadable)?;
        let [operation, a, b, c] = word.to_le_bytes();
        // Some instructions have one 16-bit operand in place of `b` and `c`.
        let distance = i32::from((word >> 16) as u16 as i16);
        // Only instructions with a length of 2 use the next word.
        let next_word = code.get(place + 1).copied().unwrap_or(0);

        // Each case below states only how it differs from this.
        let other = Instruction {
            kind: Kind::Other,
            a,
            b,
            c,
            index: 0,
            length: 1,
            jump: None,
            reads: [NONE, NONE, NONE],
            writes: NONE,
        };
        Ok(match operation {
            // LOADNIL, LOADN
            2 | 4 => Instruction {
                writes: one(a),
                ..other
            },
            // LOADK
            5 => Instruction {
                kind: Kind::LoadConstant,
                index: word >> 16,
                writes: one(a),
                ..other
            },
            // LOADB
            3 => Instruction {
                writes: one(a),
                jump: Some(i32::from(c)),
                ..other
            },
            // MOVE
            6 => Instruction {
                kind: Kind::Move,
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // GETGLOBAL
            7 => Instruction {
                kind: Kind::GetGlobal,
                index: next_word,
                length: 2,
                writes: one(a),
                ..other
            },
            // SETGLOBAL
            8 => Instruction {
                kind: Kind::SetGlobal,
                index: next_word,
                length: 2,
                reads: [one(a), NONE, NONE],
                ..other
            },
            // GETUPVAL
            9 => Instruction {
                kind: Kind::GetUpvalue,
                writes: one(a),
                ..other
            },
            // SETUPVAL
            10 => Instruction {
                kind: Kind::SetUpvalue,
                reads: [one(a), NONE, NONE],
                ..other
            },
            // CLOSEUPVALS, PREPVARARGS
            11 | 65 => other,
            // GETIMPORT
            12 => Instruction {
                kind: Kind::GetImport,
                index: next_word,
                length: 2,
                writes: one(a),
                ..other
            },
            // GETTABLE
            13 => Instruction {
                kind: Kind::Index,
                reads: [one(b), one(c), NONE],
                writes: one(a),
                ..other
            },
            // SETTABLE
            14 => Instruction {
                reads: [one(a), one(b), one(c)],
                ..other
            },
            // GETTABLEKS
            15 => Instruction {
                kind: Kind::GetField,
                index: next_word,
                length: 2,
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // SETTABLEKS
            16 => Instruction {
                kind: Kind::SetField,
                index: next_word,
                length: 2,
                reads: [one(a), one(b), NONE],
                ..other
            },
            // GETTABLEN
            17 => Instruction {
                kind: Kind::GetElement,
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // SETTABLEN
            18 => Instruction {
                reads: [one(a), one(b), NONE],
                ..other
            },
            // NEWCLOSURE
            19 => Instruction {
                kind: Kind::NewClosure,
                index: word >> 16,
                writes: one(a),
                ..other
            },
            // NAMECALL
            20 => Instruction {
                kind: Kind::Method,
                index: next_word,
                length: 2,
                reads: [one(b), NONE, NONE],
                writes: u16::from(a)..u16::from(a) + 2,
                ..other
            },
            // CALL. It may overwrite the function's register and all above it.
            21 => Instruction {
                kind: Kind::Call,
                reads: [function_and_arguments(a, b), NONE, NONE],
                writes: u16::from(a)..ALL,
                ..other
            },
            // RETURN
            22 => Instruction {
                kind: Kind::Return,
                reads: [several(a, b), NONE, NONE],
                ..other
            },
            // JUMP, JUMPBACK
            23 | 24 => Instruction {
                kind: Kind::Jump,
                jump: Some(distance),
                ..other
            },
            // JUMPIF
            25 => Instruction {
                kind: Kind::JumpIfTrue,
                jump: Some(distance),
                reads: [one(a), NONE, NONE],
                ..other
            },
            // JUMPIFNOT
            26 => Instruction {
                kind: Kind::JumpIfFalse,
                jump: Some(distance),
                reads: [one(a), NONE, NONE],
                ..other
            },
            // JUMPIFEQ, JUMPIFLE, JUMPIFLT and their opposites
            27..=32 => Instruction {
                jump: Some(distance),
                length: 2,
                reads: [one(a), one(next_word as u8), NONE],
                ..other
            },
            // ADD, SUB, MUL, DIV, MOD, POW, IDIV
            33..=38 | 81 => Instruction {
                reads: [one(b), one(c), NONE],
                writes: one(a),
                ..other
            },
            // The same with a constant; also MINUS
            39..=44 | 51 | 82 => Instruction {
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // AND, OR
            45 | 46 => Instruction {
                kind: Kind::Select,
                reads: [one(b), one(c), NONE],
                writes: one(a),
                ..other
            },
            // ANDK, ORK
            47 | 48 => Instruction {
                kind: Kind::Select,
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // NOT, LENGTH
            50 | 52 => Instruction {
                kind: Kind::Test,
                reads: [one(b), NONE, NONE],
                writes: one(a),
                ..other
            },
            // SUBRK, DIVRK
            71 | 72 => Instruction {
                reads: [one(c), NONE, NONE],
                writes: one(a),
                ..other
            },
            // CONCAT
            49 => Instruction {
                reads: [u16::from(b)..u16::from(c) + 1, NONE, NONE],
                writes: one(a),
                ..other
            },
            // NEWTABLE
            53 => Instruction {
                length: 2,
                writes: one(a),
                ..other
            },
            // DUPTABLE
            54 => Instruction {
                kind: Kind::CopyTemplate,
                index: word >> 16,
                writes: one(a),
                ..other
            },
            // SETLIST
            55 => Instruction {
                kind: Kind::SetList,
                length: 2,
                reads: [one(a), several(b, c), NONE],
                ..other
            },
            // FORNPREP
            56 => Instruction {
                kind: Kind::ForPrepare,
                jump: Some(distance),
                reads: [three(a), NONE, NONE],
                writes: three(a),
                ..other
            },
            // FORGPREP_INEXT, FORGPREP_NEXT, FORGPREP
            59 | 61 | 76 => Instruction {
                kind: Kind::ForInPrepare,
                jump: Some(distance),
                reads: [three(a), NONE, NONE],
                writes: three(a),
                ..other
            },
            // FORNLOOP
            57 => Instruction {
                jump: Some(distance),
                reads: [three(a), NONE, NONE],
                writes: three(a),
                ..other
            },
            // FORGLOOP. The lowest byte of the next word is the number of the loop's variables.
            58 => Instruction {
                jump: Some(distance),
                length: 2,
                reads: [three(a), NONE, NONE],
                writes: u16::from(a)..u16::from(a) + 3 + (next_word & 0xff) as u16,
                ..other
            },
            // FASTCALL, FASTCALL1: the ordinary call follows, and has the same effect.
            68 | 73 => other,
            // FASTCALL2, FASTCALL2K, FASTCALL3
            60 | 74 | 75 => Instruction { length: 2, ..other },
            // DUPCLOSURE
            64 => Instruction {
                kind: Kind::SharedClosure,
                index: word >> 16,
                writes: one(a),
                ..other
            },
            // GETVARARGS
            63 => Instruction {
                writes: several(a, b),
                ..other
            },
            // LOADKX
            66 => Instruction {
                length: 2,
                writes: one(a),
                ..other
            },
            // JUMPX
            67 => Instruction {
                kind: Kind::Jump,
                jump: Some((word as i32) >> 8),
                ..other
            },
            // CAPTURE
            70 => match a {
                CAPTURE_VALUE | CAPTURE_REFERENCE => Instruction {
                    kind: Kind::Capture,
                    reads: [one(b), NONE, NONE],
                    ..other
                },
                CAPTURE_UPVALUE => Instruction {
                    kind: Kind::Capture,
                    ..other
                },
                _ => return Err(Unreadable),
            },
            // JUMPXEQKNIL, JUMPXEQKB, JUMPXEQKN, JUMPXEQKS
            77..=80 => Instruction {
                kind: Kind::Test,
                jump: Some(distance),
                length: 2,
                reads: [one(a), NONE, NONE],
                ..other
            },
            _ => return Err(Unreadable),
        })
    }

    /// Returns the target if the instruction may jump forwards.
    pub fn forward_target(&self, place: usize) -> Option<usize> {
        let distance = self.jump?;
        if distance <= 0 {
            return None;
        }
        Some(place + 1 + distance as usize)
    }

    /// Returns the target if the instruction, which is at `place`, may jump.
    pub(crate) fn target(&self, place: usize) -> Option<usize> {
        (place + 1).checked_add_signed(self.jump? as isize)
    }

    /// Returns the places of the instructions that may run after this one, which is at `place`, if
    /// the register `truthy` holds neither false nor nil.
    pub(crate) fn successors(&self, place: usize, truthy: u8) -> [Option<usize>; 2] {
        let next = Some(place + self.length);
        let target = self.target(place);
        match self.kind {
            Kind::Return => [None, None],
            Kind::Jump | Kind::ForInPrepare => [None, target],
            Kind::JumpIfTrue if self.a == truthy => [None, target],
            Kind::JumpIfFalse if self.a == truthy => [next, None],
            _ => [next, target],
        }
    }

    pub(crate) fn reads_register(&self, register: u8) -> bool {
        let register = u16::from(register);
        self.reads.iter().any(|read| read.contains(&register))
    }

    pub(crate) fn writes_register(&self, register: u8) -> bool {
        self.writes.contains(&u16::from(register))
    }
}

/// Returns the names that a [`Kind::GetImport`] with this operand joins.
pub fn imported_names<'a>(
    function: &Function<'a>,
    operand: u32,
) -> Result<Vec<&'a [u8]>, Unreadable> {
    // The two highest bits contain the number of names, followed by ten bits for each name.
    let name_count = operand >> 30;
    let name_at = |position: u32| function.text((operand >> (20 - 10 * position)) & 1023);
    (0..name_count).map(name_at).collect()
}

fn one(register: u8) -> Registers {
    u16::from(register)..u16::from(register) + 1
}

fn three(first: u8) -> Registers {
    u16::from(first)..u16::from(first) + 3
}

/// Returns the registers of a list of values. `count` is their number plus one, or 0 if that is
/// only known at run time.
fn several(first: u8, count: u8) -> Registers {
    let first = u16::from(first);
    match count {
        0 => first..ALL,
        _ => first..first + u16::from(count) - 1,
    }
}

/// Returns the registers that a call reads. `count` is the number of its arguments plus one, or 0
/// if that is only known at run time.
fn function_and_arguments(function: u8, count: u8) -> Registers {
    let first = u16::from(function);
    match count {
        0 => first..ALL,
        _ => first..first + u16::from(count),
    }
}
