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

/// The kinds of constants: `LuauBytecodeTag` in Luau's `Bytecode.h`.
mod constant_kind {
    pub(super) const NIL: u8 = 0;
    pub(super) const BOOLEAN: u8 = 1;
    pub(super) const NUMBER: u8 = 2;
    pub(super) const STRING: u8 = 3;
    pub(super) const IMPORT: u8 = 4;
    pub(super) const TABLE: u8 = 5;
    pub(super) const CLOSURE: u8 = 6;
    pub(super) const VECTOR: u8 = 7;
    pub(super) const TABLE_WITH_CONSTANTS: u8 = 8;
    pub(super) const INTEGER: u8 = 9;
}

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
enum Constant<'a> {
    /// The template of a table, some of whose fields have constant values.
    Table(Vec<TemplateField>),
    Text(&'a [u8]),
    /// A function, as an index into the chunk's `functions`.
    Function(usize),
    Other,
}

/// Both are indexes of constants. No constant has that of a value which is set later.
struct TemplateField {
    key: u32,
    value: u32,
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
    /// Returns the line of the word at `place`, or the function's first line if that is unknown.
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

    /// Returns the string in a field of the constant with this index, if that is such a table.
    pub fn text_in_template(&self, index: u32, name: &[u8]) -> Option<&'a [u8]> {
        let Constant::Table(fields) = self.constants.get(index as usize)? else {
            return None;
        };
        let field = fields
            .iter()
            .find(|field| self.text(field.key) == Ok(name))?;
        self.text(field.value).ok()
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
            unread: bytecode,
            total_bytes: bytecode.len(),
        };
        let version = reader.byte()?;
        let type_version = reader.byte()?;
        if !VERSIONS.contains(&version) || !TYPE_VERSIONS.contains(&type_version) {
            return Err(Unreadable);
        }

        let strings = read_strings(&mut reader)?;
        // Skip the list of userdata types, which ends with a 0.
        while reader.byte()? != 0 {
            reader.number()?;
        }

        let function_count = reader.count()?;
        let mut functions = Vec::with_capacity(function_count);
        for _ in 0..function_count {
            functions.push(read_function(&mut reader, &strings)?);
        }
        let _main_function = reader.number()?;

        if functions.is_empty() || !reader.unread.is_empty() {
            return Err(Unreadable);
        }
        Ok(Chunk { functions })
    }
}

/// Reads the strings that all functions of a chunk share.
fn read_strings<'a>(reader: &mut Reader<'a>) -> Result<Vec<&'a [u8]>, Unreadable> {
    let count = reader.count()?;
    let mut strings = Vec::with_capacity(count);
    for _ in 0..count {
        let length = reader.count()?;
        strings.push(reader.bytes(length)?);
    }
    Ok(strings)
}

/// Reads the number of one of `strings`, counted from 1, and returns that string.
fn read_string<'a>(reader: &mut Reader<'a>, strings: &[&'a [u8]]) -> Result<&'a [u8], Unreadable> {
    let index = reader.number()?.checked_sub(1).ok_or(Unreadable)?;
    strings.get(index).copied().ok_or(Unreadable)
}

fn read_function<'a>(
    reader: &mut Reader<'a>,
    strings: &[&'a [u8]],
) -> Result<Function<'a>, Unreadable> {
    let _stack_size = reader.byte()?;
    let parameters = reader.byte()?;
    let _upvalues = reader.byte()?;
    let _is_vararg = reader.byte()?;
    let _flags = reader.byte()?;
    let types_length = reader.count()?;
    let _types = reader.bytes(types_length)?;

    let code_start = reader.position();
    let word_count = reader.count()?;
    let code = reader.words(word_count)?;
    let code_bytes = code_start..reader.position();

    let constant_count = reader.count()?;
    let mut constants = Vec::with_capacity(constant_count);
    for _ in 0..constant_count {
        constants.push(read_constant(reader, strings)?);
    }

    let child_count = reader.count()?;
    let mut children = Vec::with_capacity(child_count);
    for _ in 0..child_count {
        children.push(reader.number()?);
    }

    let first_line = reader.number()? as u32;
    let _name = reader.number()?;

    let lines_start = reader.position();
    let has_lines = reader.byte()? != 0;
    let lines = if has_lines {
        read_lines(reader, code.len())?
    } else {
        Vec::new()
    };
    let line_bytes = lines_start..reader.position();

    let locals = read_locals(reader, strings)?;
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

/// Reads a function's debug information. Returns its local variables, sorted by where they begin.
fn read_locals<'a>(
    reader: &mut Reader<'a>,
    strings: &[&'a [u8]],
) -> Result<Vec<Local<'a>>, Unreadable> {
    let has_debug_information = reader.byte()? != 0;
    if !has_debug_information {
        return Ok(Vec::new());
    }

    let mut locals = Vec::new();
    for _ in 0..reader.count()? {
        let name = read_string(reader, strings)?;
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
    locals.sort_by_key(|local| local.start);

    for _ in 0..reader.count()? {
        let _upvalue_name = reader.number()?;
    }
    Ok(locals)
}

/// Reads a constant. Those that are of no interest are skipped.
fn read_constant<'a>(
    reader: &mut Reader<'a>,
    strings: &[&'a [u8]],
) -> Result<Constant<'a>, Unreadable> {
    match reader.byte()? {
        constant_kind::STRING => return Ok(Constant::Text(read_string(reader, strings)?)),
        constant_kind::CLOSURE => return Ok(Constant::Function(reader.number()?)),
        constant_kind::NIL => {}
        constant_kind::BOOLEAN => reader.skip(1)?,
        constant_kind::NUMBER => reader.skip(size_of::<f64>())?,
        // Three indices of ten bits.
        constant_kind::IMPORT => reader.skip(size_of::<u32>())?,
        constant_kind::VECTOR => reader.skip(size_of::<[f32; 4]>())?,
        constant_kind::TABLE => {
            for _ in 0..reader.count()? {
                let _key = reader.number()?;
            }
        }
        constant_kind::TABLE_WITH_CONSTANTS => {
            let mut fields = Vec::new();
            for _ in 0..reader.count()? {
                let key = reader.number()? as u32;
                let value = reader.words(1)?[0];
                fields.push(TemplateField { key, value });
            }
            return Ok(Constant::Table(fields));
        }
        constant_kind::INTEGER => {
            let _sign = reader.byte()?;
            let _absolute_value = reader.number()?;
        }
        _ => return Err(Unreadable),
    }
    Ok(Constant::Other)
}

/// Reads the line of each word of code. It is the sum of two numbers: one for the word itself, and
/// one for the span of words to which it belongs. Both are stored as differences: from the previous
/// word's number, and from the previous span's.
fn read_lines(reader: &mut Reader<'_>, word_count: usize) -> Result<Vec<u32>, Unreadable> {
    // Each span has 2^`span_bits` words.
    let span_bits = u32::from(reader.byte()?);
    let span_of = |word: usize| word.checked_shr(span_bits).unwrap_or(0);
    let span_count = match word_count {
        0 => 0,
        _ => span_of(word_count - 1) + 1,
    };
    let word_differences = reader.bytes(word_count)?;
    let span_differences = reader.words(span_count)?;

    let mut span_line = 0_u32;
    let mut span_lines = Vec::with_capacity(span_count);
    for difference in span_differences {
        span_line = span_line.wrapping_add(difference);
        span_lines.push(span_line);
    }

    let mut offset = 0_u8;
    let mut lines = Vec::with_capacity(word_count);
    for (word, &difference) in word_differences.iter().enumerate() {
        offset = offset.wrapping_add(difference);
        lines.push(span_lines[span_of(word)].wrapping_add(u32::from(offset)));
    }
    Ok(lines)
}

struct Reader<'a> {
    unread: &'a [u8],
    total_bytes: usize,
}

impl<'a> Reader<'a> {
    fn position(&self) -> usize {
        self.total_bytes - self.unread.len()
    }

    fn byte(&mut self) -> Result<u8, Unreadable> {
        self.unread.split_off_first().copied().ok_or(Unreadable)
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Unreadable> {
        self.unread.split_off(..count).ok_or(Unreadable)
    }

    fn skip(&mut self, count: usize) -> Result<(), Unreadable> {
        self.bytes(count)?;
        Ok(())
    }

    /// Reads little-endian words of 32 bits.
    fn words(&mut self, count: usize) -> Result<Vec<u32>, Unreadable> {
        let length = count.checked_mul(size_of::<u32>()).ok_or(Unreadable)?;
        let (words, _) = self.bytes(length)?.as_chunks::<4>();
        Ok(words.iter().copied().map(u32::from_le_bytes).collect())
    }

    /// Reads a number that is stored with seven bits in each byte, the lowest first. The top bit is
    /// set in all bytes but the last.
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
        if count > self.unread.len() {
            Err(Unreadable)
        } else {
            Ok(count)
        }
    }
}
