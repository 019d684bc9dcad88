//! Places in sorted sets. A score interleaves 26 bits of longitude with 26 of latitude, exactly as
//! in Redis.
//!
//! The map is a grid of cells, with columns from west to east and rows from south to north. With 2
//! bits for each instead of 26, the cells would have these scores:
//!
//! ```text
//!           ┌───────┬───────┐
//!   row 11  │  5  7 │ 13 15 │
//!   row 10  │  4  6 │ 12 14 │     column 10, row 01:   1 . 0 .
//!           ├───────┼───────┤                          . 0 . 1
//!   row 01  │  1  3 │  9 11 │                          ───────
//!   row 00  │  0  2 │  8 10 │                          1 0 0 1 = 9
//!           └───────┴───────┘
//!   column    00 01   10 11
//! ```
//!
//! The cells whose scores begin with the same pairs of bits form a square, such as 8..12.

pub(crate) mod search;

use bytes::Bytes;

use super::zset::{self, AddEntry, AddOptions, ZAdd};
use crate::arguments::{Words, double, is};
use crate::number::format_fixed;
use crate::{Context, Error, Reply, Result, fail};

/// The length of a column's or a row's number.
const AXIS_BITS: u32 = 26;
const AXIS_CELLS: i64 = 1 << AXIS_BITS;

const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const POLE_LATITUDE: f64 = 90.0;
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// The units of length, each with its metres.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];

const GEOHASH_ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
const GEOHASH_DIGIT_BITS: u32 = 5;
const GEOHASH_DIGITS: u32 = 11;

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]`
pub(crate) fn geoadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let options = parse_add_options(&mut words)?;

    let (places, incomplete) = words.remaining().as_chunks();
    if places.is_empty() || !incomplete.is_empty() {
        return Err(Error::SYNTAX);
    }

    let mut entries = Vec::with_capacity(places.len());
    for [longitude, latitude, name] in places {
        let score = Point::parse(longitude, latitude)?.score();
        entries.push(AddEntry { name, score });
    }

    let command = ZAdd {
        key: &arguments[1],
        options,
        entries,
    };
    command.run(context)
}

/// Reads those of ZADD's options that GEOADD has.
fn parse_add_options(words: &mut Words<'_>) -> Result<AddOptions> {
    let mut options = AddOptions::default();
    loop {
        if words.accept("nx") {
            options.only_new = true;
        } else if words.accept("xx") {
            options.only_existing = true;
        } else if words.accept("ch") {
            options.counts_changes = true;
        } else {
            break;
        }
    }

    if options.only_new && options.only_existing {
        return Err(Error::SYNTAX);
    }
    Ok(options)
}

/// `GEODIST key member1 member2 [M | KM | FT | MI]`
pub(crate) fn geodist(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let unit_m = match &arguments[4..] {
        [] => 1.0,
        [unit] => parse_unit_m(unit)?,
        _ => return Err(Error::SYNTAX),
    };

    let places = zset::open(context, &arguments[1])?;
    let one_score = places.score(context, &arguments[2])?;
    let other_score = places.score(context, &arguments[3])?;
    let (Some(one_score), Some(other_score)) = (one_score, other_score) else {
        return Ok(Reply::Null);
    };

    let distance_m = Point::of_score(one_score).distance_m(Point::of_score(other_score));
    Ok(distance_reply(distance_m / unit_m))
}

/// `GEOPOS key [member ...]`
pub(crate) fn geopos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let places = zset::open(context, &arguments[1])?;
    places.reply_for_each_score(context, &arguments[2..], |score| match score {
        Some(score) => Point::of_score(score).reply(),
        None => Reply::NullArray,
    })
}

/// `GEOHASH key [member ...]`
pub(crate) fn geohash(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let places = zset::open(context, &arguments[1])?;
    places.reply_for_each_score(context, &arguments[2..], |score| match score {
        Some(score) => Point::of_score(score).geohash().into(),
        None => Reply::Null,
    })
}

/// Reads the name of a unit, and returns its length.
fn parse_unit_m(word: &[u8]) -> Result<f64> {
    for (name, length_m) in UNITS {
        if is(word, name) {
            return Ok(length_m);
        }
    }
    fail("unsupported unit provided. please use M, KM, FT, MI")
}

fn distance_reply(distance: f64) -> Reply {
    format!("{distance:.4}").into()
}

/// A position on the Earth, in degrees.
#[derive(Clone, Copy)]
struct Point {
    longitude: f64,
    latitude: f64,
}

impl Point {
    fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Point> {
        let longitude = double(longitude)?;
        let latitude = double(latitude)?;
        if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
            return fail(format!(
                "invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
            ));
        }

        Ok(Point {
            longitude,
            latitude,
        })
    }

    /// Returns the middle of a score's cell.
    fn of_score(score: f64) -> Point {
        let hash = score as u64;
        let column = even_bits(hash >> 1);
        let row = even_bits(hash);
        Point {
            longitude: middle_of_cell(column, LONGITUDE_MAX),
            latitude: middle_of_cell(row, LATITUDE_MAX),
        }
    }

    /// Returns the score of the point's cell. Its 52 bits fit a double exactly.
    fn score(self) -> f64 {
        self.hash(LATITUDE_MAX) as f64
    }

    /// Returns the interleaved bits of the point's cell, in a grid that reaches to this latitude.
    fn hash(self, latitude_max: f64) -> i64 {
        // A point on the eastern or northern edge belongs to the last cell.
        let column = cell_of(self.longitude, LONGITUDE_MAX).min(AXIS_CELLS - 1);
        let row = cell_of(self.latitude, latitude_max).min(AXIS_CELLS - 1);
        interleave(column, row)
    }

    /// Returns the standard geohash, whose grid reaches to the poles.
    fn geohash(self) -> Bytes {
        let hash = self.hash(POLE_LATITUDE);

        let mut digits = Vec::with_capacity(GEOHASH_DIGITS as usize);
        for position in 1..GEOHASH_DIGITS {
            let shift = 2 * AXIS_BITS - position * GEOHASH_DIGIT_BITS;
            let digit = (hash >> shift) & ((1 << GEOHASH_DIGIT_BITS) - 1);
            digits.push(GEOHASH_ALPHABET[digit as usize]);
        }

        // The last digit would need more bits than a score has.
        digits.push(b'0');
        digits.into()
    }

    /// Returns the distance along the Earth's surface, by the haversine formula.
    fn distance_m(self, other: Point) -> f64 {
        let north = sine_of_half_difference(self.latitude, other.latitude);
        let east = sine_of_half_difference(self.longitude, other.longitude);
        let narrowing = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();

        let haversine = north * north + narrowing * east * east;
        let half_angle = haversine.sqrt().min(1.0).asin();
        2.0 * EARTH_RADIUS_M * half_angle
    }

    fn reply(self) -> Reply {
        let longitude = Reply::Double(format_fixed(self.longitude).into());
        let latitude = Reply::Double(format_fixed(self.latitude).into());
        Reply::pair(longitude, latitude)
    }
}

fn sine_of_half_difference(from_degrees: f64, to_degrees: f64) -> f64 {
    ((to_degrees.to_radians() - from_degrees.to_radians()) / 2.0).sin()
}

/// Returns the column or row of a coordinate, on an axis that spans ±`degrees_max`. A coordinate
/// outside gets a cell outside.
fn cell_of(degrees: f64, degrees_max: f64) -> i64 {
    let fraction = (degrees + degrees_max) / (2.0 * degrees_max);
    (fraction * AXIS_CELLS as f64).floor() as i64
}

/// Returns the coordinate in the middle of a column or row, on an axis that spans ±`degrees_max`.
fn middle_of_cell(cell: u64, degrees_max: f64) -> f64 {
    let lower_edge = |cell: u64| {
        let fraction = cell as f64 / AXIS_CELLS as f64;
        -degrees_max + fraction * (2.0 * degrees_max)
    };
    (lower_edge(cell) + lower_edge(cell + 1)) / 2.0
}

/// Puts a column's bits at the odd places, and a row's at the even ones. Only their lowest
/// [`AXIS_BITS`] count, so a cell outside the grid wraps around.
fn interleave(column: i64, row: i64) -> i64 {
    let mut hash = 0;
    for bit in 0..AXIS_BITS {
        hash |= ((column >> bit) & 1) << (2 * bit + 1);
        hash |= ((row >> bit) & 1) << (2 * bit);
    }
    hash
}

/// Returns the number that the bits at the even places of a hash form.
fn even_bits(hash: u64) -> u64 {
    let mut number = 0;
    for bit in 0..AXIS_BITS {
        number |= ((hash >> (2 * bit)) & 1) << bit;
    }
    number
}
