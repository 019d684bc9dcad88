//! Parses the output of Luau's compiler as far as safepoints and lint need it: instructions,
//! constants, lines and local variables.
//!
//! The layout is that of `BytecodeBuilder.cpp` and `Bytecode.h` in Luau. It is not stable, but this
//! bytecode was compiled by the same process a moment ago. An unknown version of the layout is
//! refused; a test compiles all of Luau's syntax, and fails if an update of Luau introduces a new
//! version.

use std::ops::Range;

/// The supported versions of the bytecode.
const VERSIONS: std::ops::RangeInclusive<u8> = 6..=9;

/// The supported versions of the bytecode's type information, which is skipped.
const TYPE_VERSIONS: std::ops::RangeInclusive<u8> = 1..=3;

/// The error for bytes that are not bytecode of a known version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unreadable;

/// A compiled source.
pub struct Chunk<'a> {
    /// The source's functions, each after the functions that it contains. The last one is the
    /// source's top level.
    pub functions: Vec<Function<'a>>,
}

/// A function of a compiled source.
pub struct Function<'a> {
    /// The number of its named parameters.
    pub parameters: u8,
    /// The instructions. Some take more than one word.
    pub code: Vec<u32>,
    constants: Vec<Constant<'a>>,
    /// The functions that it contains, as indexes into the chunk's `functions`.
    pub children: Vec<usize>,
    /// The line of each word of the code, counted from 1; empty if unknown.
    lines: Vec<u32>,
    first_line: u32,
    /// The local variables, sorted by where they begin.
    pub locals: Vec<Local<'a>>,
    /// Where the bytecode has the instructions, with their count.
    pub(super) code_bytes: Range<usize>,
    /// Where it has the lines, with the flag that says whether there are any.
    pub(super) line_bytes: Range<usize>,
}

/// A constant of a function.
#[derive(Clone, Copy)]
enum Constant<'a> {
    Text(&'a [u8]),
    /// A function, as an index into the chunk's `functions`.
    Function(usize),
    Other,
}

/// A local variable or a parameter, with the part of the code in which it exists.
pub struct Local<'a> {
    /// Its name.
    pub name: &'a [u8],
    /// The register that holds it.
    pub register: u8,
    /// The first word of that part.
    pub start: usize,
    /// The first word after it.
    pub end: usize,
}

impl<'a> Function<'a> {
    /// Returns the line of the word at `place`.
    pub fn line(&self, place: usize) -> u32 {
        self.lines.get(place).copied().unwrap_or(self.first_line)
    }

    /// Returns the constant with this index, which must be a string.
    pub fn text(&self, index: u32) -> Result<&'a [u8], Unreadable> {
        match self.constants.get(index as usize) {
            Some(Constant::Text(text)) => Ok(text),
            _ => Err(Unreadable),
        }
    }

    /// Returns the constant with this index, if it is a function.
    pub fn shared_function(&self, index: u32) -> Option<usize> {
        match self.constants.get(index as usize) {
            Some(Constant::Function(function)) => Some(*function),
            _ => None,
        }
    }
}

impl<'a> Chunk<'a> {
    /// Reads bytecode.
    pub fn read(bytecode: &'a [u8]) -> Result<Self, Unreadable> {
        let mut reader = Reader {
            rest: bytecode,
            total_bytes: bytecode.len(),
        };
        if !VERSIONS.contains(&reader.byte()?) || !TYPE_VERSIONS.contains(&reader.byte()?) {
            return Err(Unreadable);
        }
        let count = reader.count()?;
        let mut strings = Vec::with_capacity(count);
        for _ in 0..count {
            let length = reader.count()?;
            strings.push(reader.bytes(length)?);
        }
        // Skip the list of userdata types, which ends with a 0.
        while reader.byte()? != 0 {
            reader.number()?;
        }
        let count = reader.count()?;
        let mut functions = Vec::with_capacity(count);
        for _ in 0..count {
            functions.push(read_function(&mut reader, &strings)?);
        }
        reader.number()?;
        if functions.is_empty() || !reader.rest.is_empty() {
            return Err(Unreadable);
        }
        Ok(Chunk { functions })
    }
}

fn read_function<'a>(
    reader: &mut Reader<'a>,
    strings: &[&'a [u8]],
) -> Result<Function<'a>, Unreadable> {
    // Strings are numbered from 1.
    let name = |number: usize| {
        number
            .checked_sub(1)
            .and_then(|index| strings.get(index).copied())
    };
    let _stack_size = reader.byte()?;
    let parameters = reader.byte()?;
    let _upvalues = reader.byte()?;
    let _is_vararg = reader.byte()?;
    let _flags = reader.byte()?;
    let types = reader.count()?;
    reader.bytes(types)?;

    let code_start = reader.position();
    let count = reader.count()?;
    let code = reader
        .bytes(count.checked_mul(4).ok_or(Unreadable)?)?
        .chunks_exact(4);
    let code: Vec<u32> = code
        .map(|word| u32::from_le_bytes([word[0], word[1], word[2], word[3]]))
        .collect();
    let code_bytes = code_start..reader.position();

    let count = reader.count()?;
    let mut constants = Vec::with_capacity(count);
    for _ in 0..count {
        constants.push(read_constant(reader, &name)?);
    }
    let count = reader.count()?;
    let mut children = Vec::with_capacity(count);
    for _ in 0..count {
        children.push(reader.number()?);
    }
    let first_line = reader.number()? as u32;
    let _name = reader.number()?;
    let lines_start = reader.position();
    let lines = match reader.byte()? {
        0 => Vec::new(),
        _ => read_lines(reader, code.len())?,
    };
    let line_bytes = lines_start..reader.position();
    let mut locals = Vec::new();
    if reader.byte()? != 0 {
        for _ in 0..reader.count()? {
            let name = name(reader.number()?).ok_or(Unreadable)?;
            let start = reader.number()?;
            let end = reader.number()?;
            let register = reader.byte()?;
            locals.push(Local {
                name,
                register,
                start,
                end,
            });
        }
        for _ in 0..reader.count()? {
            let _upvalue_name = reader.number()?;
        }
    }
    locals.sort_by_key(|local| local.start);
    Ok(Function {
        parameters,
        code,
        constants,
        children,
        lines,
        first_line,
        locals,
        code_bytes,
        line_bytes,
    })
}

fn read_constant<'a>(
    reader: &mut Reader<'a>,
    text: &impl Fn(usize) -> Option<&'a [u8]>,
) -> Result<Constant<'a>, Unreadable> {
    match reader.byte()? {
        // nil
        0 => {}
        // A boolean.
        1 => drop(reader.byte()?),
        // A double.
        2 => drop(reader.bytes(8)?),
        3 => return text(reader.number()?).map(Constant::Text).ok_or(Unreadable),
        // An import: three indices of ten bits.
        4 => drop(reader.bytes(4)?),
        // A table's keys.
        5 => {
            for _ in 0..reader.count()? {
                reader.number()?;
            }
        }
        6 => return Ok(Constant::Function(reader.number()?)),
        // A vector.
        7 => drop(reader.bytes(16)?),
        // A table's keys and constant values.
        8 => {
            for _ in 0..reader.count()? {
                reader.number()?;
                reader.bytes(4)?;
            }
        }
        // A 64-bit integer: its sign, and its absolute value.
        9 => {
            reader.byte()?;
            reader.number()?;
        }
        _ => return Err(Unreadable),
    }
    Ok(Constant::Other)
}

/// Reads the line of each word of code. It is the sum of two numbers: one for the word itself, and
/// one for the span of words to which it belongs. Both are stored as differences: from the previous
/// word's number, and from the previous span's.
fn read_lines(reader: &mut Reader<'_>, count: usize) -> Result<Vec<u32>, Unreadable> {
    let span_bits = reader.byte()?;
    let mut offset = 0_u8;
    let mut offsets = Vec::with_capacity(count);
    for &difference in reader.bytes(count)? {
        offset = offset.wrapping_add(difference);
        offsets.push(offset);
    }
    let spans = match count {
        0 => 0,
        _ => (count - 1).checked_shr(span_bits.into()).unwrap_or(0) + 1,
    };
    let mut base = 0_u32;
    let mut bases = Vec::with_capacity(spans);
    for word in reader
        .bytes(spans.checked_mul(4).ok_or(Unreadable)?)?
        .chunks_exact(4)
    {
        base = base.wrapping_add(u32::from_le_bytes([word[0], word[1], word[2], word[3]]));
        bases.push(base);
    }
    let line = |(place, offset): (usize, u8)| {
        bases[place.checked_shr(span_bits.into()).unwrap_or(0)].wrapping_add(u32::from(offset))
    };
    Ok(offsets.into_iter().enumerate().map(line).collect())
}

struct Reader<'a> {
    rest: &'a [u8],
    total_bytes: usize,
}

impl<'a> Reader<'a> {
    fn position(&self) -> usize {
        self.total_bytes - self.rest.len()
    }

    fn byte(&mut self) -> Result<u8, Unreadable> {
        let (&first, rest) = self.rest.split_first().ok_or(Unreadable)?;
        self.rest = rest;
        Ok(first)
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Unreadable> {
        let (bytes, rest) = self.rest.split_at_checked(count).ok_or(Unreadable)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads a number that is stored with seven bits in each byte, the lowest first.
    fn number(&mut self) -> Result<usize, Unreadable> {
        let mut number = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return usize::try_from(number).map_err(|_| Unreadable);
            }
        }
        Err(Unreadable)
    }

    /// Reads the number of items that follow. Fails if there are fewer bytes left than items, since
    /// each item takes at least one byte.
    fn count(&mut self) -> Result<usize, Unreadable> {
        let count = self.number()?;
        if count > self.rest.len() {
            Err(Unreadable)
        } else {
            Ok(count)
        }
    }
}
