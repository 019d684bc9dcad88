//! Tokyo Cabinet's block-sorting compression, `tcbs`.
//!
//! The data is split into units of 8,192 bytes. Each unit is replaced with the last column of its
//! sorted rotations (the Burrows-Wheeler transform), preceded by the number of the row that
//! contains the plain text (two bytes, little-endian). The transformed units are then encoded as
//! one stream of bits, with a move-to-front list and the Elias gamma code. The stream fills each
//! byte from its lowest bit. The first three bits hold the number of used bits in the last byte.
//! Source: Tokyo Cabinet's `tcutil.c`.

use cirrus_lua::extension::{CpuBudget, Raised, check_budget};

use super::output::{CodecError, Output};

/// Size of a unit, in bytes.
const UNIT_BYTES: usize = 8192;

/// Size in bits of the header, which holds the number of used bits in the last byte.
const HEAD_BITS: u32 = 3;

/// Selects the header in the first byte.
const HEAD_MASK: u8 = (1 << HEAD_BITS) - 1;

/// Size of a transformed unit with the number of its plain row, in bytes.
const BLOCK_BYTES: usize = size_of::<u16>() + UNIT_BYTES;

/// Compresses data.
pub(super) fn encode(
    data: &[u8],
    budget: &CpuBudget,
    output: &mut Output<'_>,
) -> Result<(), CodecError> {
    let mut list = MoveToFront::new();
    let mut bits = BitWriter {
        output,
        last: 0,
        used: HEAD_BITS,
    };

    for unit in data.chunks(UNIT_BYTES) {
        for byte in transform(unit, budget)? {
            // The gamma code has no 0, so positions are written counted from 1.
            let position = list.promote_byte(byte);
            bits.gamma(u32::from(position) + 1)?;
        }
    }
    bits.finish()?;
    Ok(())
}

/// Applies the Burrows-Wheeler transform. Returns the number of the row that contains the plain
/// text, in two bytes, followed by the last column of the sorted rotations.
fn transform(unit: &[u8], budget: &CpuBudget) -> Result<Vec<u8>, Raised> {
    let rotation_starts = sorted_rotations(unit, budget)?;
    let plain_row = rotation_starts.iter().position(|&start| start == 0);
    let plain_row = plain_row.unwrap_or(0) as u16;

    let mut block = Vec::with_capacity(size_of::<u16>() + unit.len());
    block.extend(plain_row.to_le_bytes());
    for start in rotation_starts {
        // A rotation ends with the byte before its start.
        let last = (usize::from(start) + unit.len() - 1) % unit.len();
        block.push(unit[last]);
    }
    Ok(block)
}

/// Decompresses data.
pub(super) fn decode(
    data: &[u8],
    budget: &CpuBudget,
    output: &mut Output<'_>,
) -> Result<(), CodecError> {
    let mut bits = BitReader::new(data).ok_or(CodecError::Damaged)?;
    let mut list = MoveToFront::new();

    loop {
        check_budget(budget)?;
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        while block.len() < BLOCK_BYTES && !bits.is_at_end() {
            let position = bits.list_position().ok_or(CodecError::Damaged)?;
            block.push(list.promote_position(position));
        }
        if block.is_empty() {
            return Ok(());
        }

        let (plain_row, column) = block.split_first_chunk().ok_or(CodecError::Damaged)?;
        restore(column, u16::from_le_bytes(*plain_row), output)?;
    }
}

/// Returns the start of each rotation of the unit, in sorted order. Sorts by the first byte, then
/// by twice as many bytes in each round, so that a unit of equal bytes takes no longer than others.
fn sorted_rotations(unit: &[u8], budget: &CpuBudget) -> Result<Vec<u16>, Raised> {
    let length = unit.len();
    let mut starts: Vec<u16> = (0..length as u16).collect();
    // For each start, a number that orders its rotation by the bytes compared so far.
    let mut ranks: Vec<u16> = unit.iter().map(|&byte| u16::from(byte)).collect();
    // How many bytes that is. The first round has 0 here, and so compares only the first byte.
    let mut width = 0;

    loop {
        check_budget(budget)?;

        // The next `width` bytes of a rotation are the first ones of another, which has a rank.
        let sort_key = |start: u16| {
            let start = usize::from(start);
            (ranks[start], ranks[(start + width) % length])
        };
        starts.sort_unstable_by_key(|&start| sort_key(start));

        let mut new_ranks = vec![0; length];
        let mut highest_rank: u16 = 0;
        for neighbours in starts.windows(2) {
            if sort_key(neighbours[0]) != sort_key(neighbours[1]) {
                highest_rank += 1;
            }
            new_ranks[usize::from(neighbours[1])] = highest_rank;
        }
        ranks = new_ranks;
        width = (width * 2).max(1);

        let are_all_distinct = usize::from(highest_rank) + 1 == length;
        if are_all_distinct || width >= length {
            return Ok(starts);
        }
    }
}

/// Restores a unit from the last column of its sorted rotations. Begins at the row of the plain
/// text, and follows the links from row to row, each of which leads to the next byte.
fn restore(column: &[u8], plain_row: u16, output: &mut Output<'_>) -> Result<(), Raised> {
    // Sorting the last column gives the first. The sort is stable, so it links each row to the one
    // whose rotation starts a byte later.
    let mut next_rows: Vec<u16> = (0..column.len() as u16).collect();
    next_rows.sort_by_key(|&row| column[usize::from(row)]);

    // Damaged data may name a row that does not exist.
    let mut row = usize::from(plain_row);
    if row >= column.len() {
        row = 0;
    }

    for _ in 0..column.len() {
        row = usize::from(next_rows[row]);
        output.push(column[row])?;
    }
    Ok(())
}

/// A list of all bytes, the most recently used first.
struct MoveToFront {
    bytes: [u8; 256],
}

impl MoveToFront {
    fn new() -> Self {
        MoveToFront {
            bytes: std::array::from_fn(|byte| byte as u8),
        }
    }

    /// Moves a byte to the front, and returns the position that it had.
    fn promote_byte(&mut self, byte: u8) -> u8 {
        // The list has every byte, so the search cannot fail.
        let found = self.bytes.iter().position(|&listed| listed == byte);
        let position = found.unwrap_or(0);
        self.bytes[..=position].rotate_right(1);
        position as u8
    }

    /// Moves the byte at this position to the front, and returns it.
    fn promote_position(&mut self, position: u8) -> u8 {
        self.bytes[..=usize::from(position)].rotate_right(1);
        self.bytes[0]
    }
}

struct BitWriter<'a, 'b> {
    output: &'a mut Output<'b>,
    /// The byte that is being filled.
    last: u8,
    /// Number of used bits in `last`.
    used: u32,
}

impl BitWriter<'_, '_> {
    fn bit(&mut self, is_set: bool) -> Result<(), Raised> {
        self.flush_full_byte()?;
        self.last |= u8::from(is_set) << self.used;
        self.used += 1;
        Ok(())
    }

    /// If the current byte is full, writes it and begins the next one.
    fn flush_full_byte(&mut self) -> Result<(), Raised> {
        if self.used < u8::BITS {
            return Ok(());
        }

        self.output.push(self.last)?;
        self.last = 0;
        self.used = 0;
        Ok(())
    }

    /// Writes a number in the Elias gamma code: first a zero for each bit after its highest one,
    /// then all its bits, the highest first.
    fn gamma(&mut self, number: u32) -> Result<(), Raised> {
        let lower_bits = number.ilog2();
        for _ in 0..lower_bits {
            self.bit(false)?;
        }
        for place in (0..=lower_bits).rev() {
            self.bit(number & (1 << place) != 0)?;
        }
        Ok(())
    }

    /// Writes the last byte, and puts the number of its used bits into the header.
    fn finish(mut self) -> Result<(), Raised> {
        // The header cannot hold an 8, so a full byte is followed by an empty one.
        self.flush_full_byte()?;

        self.output.push(self.last)?;
        self.output.set_bits_of_first(self.used as u8);
        Ok(())
    }
}

struct BitReader<'a> {
    data: &'a [u8],
    /// The position of the next bit.
    position: usize,
    /// The position after the last used bit.
    end: usize,
}

impl<'a> BitReader<'a> {
    /// Begins to read after the header. Returns `None` if there is none.
    fn new(data: &'a [u8]) -> Option<Self> {
        let bits_in_last_byte = usize::from(data.first()? & HEAD_MASK);
        let full_bytes = data.len() - 1;
        Some(BitReader {
            data,
            position: HEAD_BITS as usize,
            end: full_bytes * 8 + bits_in_last_byte,
        })
    }

    fn is_at_end(&self) -> bool {
        self.position >= self.end
    }

    /// Reads the next bit. Returns `None` at the end.
    fn bit(&mut self) -> Option<bool> {
        if self.is_at_end() {
            return None;
        }

        let byte = self.data.get(self.position / 8)?;
        let is_set = byte & (1 << (self.position % 8)) != 0;
        self.position += 1;
        Some(is_set)
    }

    /// Reads a position in the move-to-front list, which is stored plus one, in the Elias gamma
    /// code. Returns `None` if the data ends early, or the position is beyond the list.
    fn list_position(&mut self) -> Option<u8> {
        // There is a zero for each bit that follows the number's highest one.
        let mut lower_bits = 0;
        while !self.bit()? {
            lower_bits += 1;
        }

        let mut number: u32 = 1;
        for _ in 0..lower_bits {
            number = number << 1 | u32::from(self.bit()?);
            if number > 256 {
                return None;
            }
        }
        Some((number - 1) as u8)
    }
}
