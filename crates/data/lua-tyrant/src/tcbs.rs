//! Tokyo Cabinet's block-sorting compression, `tcbs`.
//!
//! The data is split into units of 8,192 bytes. Each unit is replaced with the last column of its
//! sorted rotations (the Burrows-Wheeler transform), preceded by the number of the row that
//! contains the plain text (two bytes, little-endian). The transformed units are then encoded as
//! one stream of bits, with a move-to-front list and the Elias gamma code. The stream fills each
//! byte from its lowest bit. The first three bits hold the number of used bits in the last byte.
//! Source: Tokyo Cabinet's `tcutil.c`.

use cirrus_lua::extension::{CpuBudget, Raised, check_budget};

use super::output::Output;

/// Size of a unit, in bytes.
const UNIT: usize = 8192;

/// Size in bits of the header, which holds the number of used bits in the last byte.
const HEAD_BITS: u32 = 3;

pub(super) fn encode(
    data: &[u8],
    budget: &CpuBudget,
    out: &mut Output<'_>,
) -> Result<bool, Raised> {
    let mut list = MoveToFront::new();
    let mut bits = BitWriter {
        out,
        last: 0,
        used: HEAD_BITS,
        head: None,
    };
    for unit in data.chunks(UNIT) {
        let rows = sorted_rotations(unit, budget)?;
        let plain = rows.iter().position(|&start| start == 0).unwrap_or(0) as u16;
        let column = rows
            .iter()
            .map(|&start| unit[(usize::from(start) + unit.len() - 1) % unit.len()]);
        for byte in plain.to_le_bytes().into_iter().chain(column) {
            bits.gamma(u32::from(list.place_of(byte)) + 1)?;
        }
    }
    bits.finish()?;
    Ok(true)
}

/// Decodes data. Returns false if it is damaged.
pub(super) fn decode(
    data: &[u8],
    budget: &CpuBudget,
    out: &mut Output<'_>,
) -> Result<bool, Raised> {
    let Some(mut bits) = BitReader::new(data) else {
        return Ok(false);
    };
    let mut list = MoveToFront::new();
    loop {
        check_budget(budget)?;
        let mut unit = Vec::with_capacity(2 + UNIT);
        while unit.len() < 2 + UNIT && !bits.is_at_end() {
            let Some(place) = bits.gamma() else {
                return Ok(false);
            };
            unit.push(list.byte_at(place));
        }
        match &*unit {
            [] => return Ok(true),
            [low, high, column @ ..] => plain_text(column, u16::from_le_bytes([*low, *high]), out)?,
            _ => return Ok(false),
        }
    }
}

/// Returns the start of each rotation of the unit, in sorted order. Sorts by the first byte, then
/// by twice as many bytes in each round, so that a unit of equal bytes takes no longer than others.
fn sorted_rotations(unit: &[u8], budget: &CpuBudget) -> Result<Vec<u16>, Raised> {
    let length = unit.len();
    let mut rows: Vec<u16> = (0..length as u16).collect();
    let mut ranks: Vec<u16> = unit.iter().map(|&byte| u16::from(byte)).collect();
    let mut width = 0;
    loop {
        check_budget(budget)?;
        let rank = |start: u16| {
            let start = usize::from(start);
            (ranks[start], ranks[(start + width) % length])
        };
        rows.sort_unstable_by_key(|&start| rank(start));
        let mut next = vec![0; length];
        let mut distinct = 0;
        for pair in rows.windows(2) {
            distinct += u16::from(rank(pair[0]) != rank(pair[1]));
            next[usize::from(pair[1])] = distinct;
        }
        ranks = next;
        width = (width * 2).max(1);
        if usize::from(distinct) + 1 == length || width >= length {
            return Ok(rows);
        }
    }
}

/// Restores a unit from the last column of its sorted rotations. Begins at the row of the plain
/// text, and follows the links from row to row, each of which leads to the next byte.
fn plain_text(column: &[u8], plain: u16, out: &mut Output<'_>) -> Result<(), Raised> {
    let mut rows: Vec<u16> = (0..column.len() as u16).collect();
    rows.sort_by_key(|&row| column[usize::from(row)]);
    let mut row = usize::from(plain);
    if row >= column.len() {
        row = 0;
    }
    for _ in 0..column.len() {
        row = usize::from(rows[row]);
        out.push(column[row])?;
    }
    Ok(())
}

/// A list of all bytes, the most recently used first.
struct MoveToFront([u8; 256]);

impl MoveToFront {
    fn new() -> Self {
        MoveToFront(std::array::from_fn(|byte| byte as u8))
    }

    fn place_of(&mut self, byte: u8) -> u8 {
        let place = self
            .0
            .iter()
            .position(|&listed| listed == byte)
            .unwrap_or(0);
        self.0[..=place].rotate_right(1);
        place as u8
    }

    fn byte_at(&mut self, place: u8) -> u8 {
        self.0[..=usize::from(place)].rotate_right(1);
        self.0[0]
    }
}

struct BitWriter<'a, 'b> {
    out: &'a mut Output<'b>,
    last: u8,
    /// Number of used bits in `last`.
    used: u32,
    /// The first byte of the output, once it is written. Its header is only filled in at the end.
    head: Option<u8>,
}

impl BitWriter<'_, '_> {
    fn bit(&mut self, is_set: bool) -> Result<(), Raised> {
        self.make_room()?;
        self.last |= u8::from(is_set) << self.used;
        self.used += 1;
        Ok(())
    }

    fn make_room(&mut self) -> Result<(), Raised> {
        if self.used == u8::BITS {
            self.head.get_or_insert(self.last);
            self.out.push(self.last)?;
            self.last = 0;
            self.used = 0;
        }
        Ok(())
    }

    /// Writes a number in the Elias gamma code: first a zero for each bit after its highest one,
    /// then all its bits, the highest first.
    fn gamma(&mut self, number: u32) -> Result<(), Raised> {
        let tail = number.ilog2();
        for _ in 0..tail {
            self.bit(false)?;
        }
        for place in (0..=tail).rev() {
            self.bit(number & (1 << place) != 0)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), Raised> {
        self.make_room()?;
        let count = self.used as u8;
        match self.head {
            Some(head) => {
                self.out.push(self.last)?;
                self.out.set_first(head | count);
            }
            None => self.out.push(self.last | count)?,
        }
        Ok(())
    }
}

struct BitReader<'a> {
    data: &'a [u8],
    at: usize,
    end: usize,
}

impl<'a> BitReader<'a> {
    fn new(data: &'a [u8]) -> Option<Self> {
        let end = (data.len().checked_sub(1)? * 8).checked_add(usize::from(data[0] & 7))?;
        Some(BitReader {
            data,
            at: HEAD_BITS as usize,
            end,
        })
    }

    fn is_at_end(&self) -> bool {
        self.at >= self.end
    }

    fn bit(&mut self) -> Option<bool> {
        let byte = self.data.get(self.at / 8).filter(|_| !self.is_at_end())?;
        let is_set = byte & (1 << (self.at % 8)) != 0;
        self.at += 1;
        Some(is_set)
    }

    /// Reads a number in the Elias gamma code. Returns the number minus one, which is a position in
    /// the list.
    fn gamma(&mut self) -> Option<u8> {
        let mut tail = 0;
        while !self.bit()? {
            tail += 1;
        }
        let mut number: u32 = 1;
        for _ in 0..tail {
            number = number << 1 | u32::from(self.bit()?);
            if number > 256 {
                return None;
            }
        }
        Some((number - 1) as u8)
    }
}
