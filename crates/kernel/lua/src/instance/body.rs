//! A function as the escape analysis sees it: its code, and the values of what it has captured.

use std::collections::{HashMap, HashSet};

use mlua::{Function, Lua, MultiValue, Table, Value, ffi};

use crate::compiling::chunk::{self, Chunk, Unreadable};
use crate::compiling::instruction::{CAPTURE_REFERENCE, CAPTURE_UPVALUE, Instruction, Kind};

/// One library of an instance.
pub(super) struct Library<'a> {
    pub(super) chunk: Chunk<'a>,
    /// Its global variables.
    pub(super) environment: &'a Table,
    /// The chunk's name. A function belongs to the library if it has this name and environment.
    pub(super) name: Option<String>,
}

/// A variable that a function has captured.
#[derive(Clone)]
pub(super) enum Upvalue {
    /// It is part of the instance, and has this value.
    OfInstance(Value),
    /// The call itself has declared it.
    OfCall,
}

/// A function of a library.
pub(super) struct Body<'a> {
    pub(super) library: &'a Library<'a>,
    pub(super) function: &'a chunk::Function<'a>,
    upvalues: Vec<Upvalue>,
    /// The registers that an inner function captures by reference, anywhere in the code. Whatever
    /// is put into one of them may reach that function.
    pub(super) captured_registers: HashSet<u8>,
    /// For each call whose function is certain to come from an import: its place, and the import's
    /// operand.
    pub(super) imports_called: HashMap<usize, u32>,
}

impl<'a> Body<'a> {
    /// Reads the function with this index in the library's chunk.
    pub(super) fn new(
        library: &'a Library<'a>,
        index: usize,
        upvalues: Vec<Upvalue>,
    ) -> Result<Self, Unreadable> {
        let function = library.chunk.functions.get(index).ok_or(Unreadable)?;
        let instructions = instructions(function)?;

        let mut captured_registers = HashSet::new();
        for Placed { instruction, .. } in &instructions {
            if instruction.kind == Kind::Capture && instruction.a == CAPTURE_REFERENCE {
                captured_registers.insert(instruction.b);
            }
        }

        Ok(Body {
            library,
            function,
            upvalues,
            captured_registers,
            imports_called: imports_called(&instructions),
        })
    }

    /// Returns the function that the instruction at `place` creates.
    pub(super) fn inner(&self, place: usize) -> Result<Body<'a>, Unreadable> {
        let creation = self.instruction(place)?;
        let index = match creation.kind {
            Kind::NewClosure => self.function.children.get(creation.index as usize).copied(),
            _ => self.function.shared_function(creation.index),
        };

        let mut upvalues = Vec::new();
        for capture_place in place + creation.length.. {
            let capture = self.instruction(capture_place)?;
            if capture.kind != Kind::Capture {
                break;
            }
            let upvalue = match capture.a {
                CAPTURE_UPVALUE => self.upvalue(capture.b)?.clone(),
                _ => Upvalue::OfCall,
            };
            upvalues.push(upvalue);
        }

        Body::new(self.library, index.ok_or(Unreadable)?, upvalues)
    }

    pub(super) fn instruction(&self, place: usize) -> Result<Instruction, Unreadable> {
        Instruction::read(&self.function.code, place)
    }

    pub(super) fn upvalue(&self, index: u8) -> Result<&Upvalue, Unreadable> {
        self.upvalues.get(usize::from(index)).ok_or(Unreadable)
    }
}

/// An instruction, and the index of its first word.
pub(super) struct Placed {
    pub(super) place: usize,
    pub(super) instruction: Instruction,
}

/// Decodes a function's code.
pub(super) fn instructions(function: &chunk::Function<'_>) -> Result<Vec<Placed>, Unreadable> {
    let mut instructions = Vec::new();
    let mut place = 0;
    while place < function.code.len() {
        let instruction = Instruction::read(&function.code, place)?;
        let length = instruction.length;
        instructions.push(Placed { place, instruction });
        place += length;
    }
    Ok(instructions)
}

/// Finds the calls such as `table.concat(list)`: see [`Body::imports_called`].
fn imports_called(instructions: &[Placed]) -> HashMap<usize, u32> {
    let mut jump_targets = HashSet::new();
    for Placed { place, instruction } in instructions {
        // A safepoint jumps to the next instruction, which adds no path.
        if instruction.jump != Some(0) {
            jump_targets.extend(instruction.target(*place));
        }
    }

    let mut calls = HashMap::new();
    // The registers that hold an import, with its operand.
    let mut imports: HashMap<u8, u32> = HashMap::new();
    for Placed { place, instruction } in instructions {
        // On the other path, the registers may hold something else.
        if jump_targets.contains(place) {
            imports.clear();
        }
        if instruction.kind == Kind::Call
            && let Some(&operand) = imports.get(&instruction.a)
        {
            calls.insert(*place, operand);
        }

        imports.retain(|&register, _| !instruction.writes_register(register));
        if instruction.kind == Kind::GetImport {
            imports.insert(instruction.a, instruction.index);
        }
    }
    calls
}

/// What Luau knows about a function that is written in Lua.
pub(super) struct Closure {
    /// The index of its code in its chunk.
    pub(super) index: usize,
    pub(super) upvalues: Vec<Upvalue>,
}

impl Closure {
    /// Looks into a function of the instance. Fails if it is not written in Lua.
    #[allow(unsafe_code)]
    pub(super) fn of(lua: &Lua, function: &Function) -> mlua::Result<Closure> {
        let mut index = -1;
        // SAFETY: the function is the only value on the stack, which is made large enough for its
        // upvalues. All zeros are a valid `lua_Debug`. Nothing here has a destructor that an error
        // could skip.
        let values: MultiValue = unsafe {
            lua.exec_raw(function, |state| {
                let mut info: ffi::lua_Debug = std::mem::zeroed();
                ffi::lua_getinfo(state, -1, c"pu".as_ptr(), &raw mut info);
                index = info.bytecodeid;

                ffi::lua_rawcheckstack(state, info.nupvals.into());
                for number in 1..=info.nupvals {
                    ffi::lua_getupvalue(state, 1, number.into());
                }
                ffi::lua_remove(state, 1);
            })
        }?;

        Ok(Closure {
            index: usize::try_from(index).map_err(mlua::Error::runtime)?,
            upvalues: values.into_iter().map(Upvalue::OfInstance).collect(),
        })
    }
}
