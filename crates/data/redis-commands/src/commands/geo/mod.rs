//! Places in sorted sets. A score interleaves 26 bits of longitude with 26 of latitude, exactly as
//! in Redis.

pub(crate) mod search;

use bytes::Bytes;

use super::members::SortedSet;
use super::zset;
use crate::arguments::{double, is};
use crate::error::ensure;
use crate::number::format_fixed;
use crate::{Context, Reply, Result, fail};

const BITS: u32 = 26;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// In degrees.
#[derive(Clone, Copy)]
struct Point {
    longitude: f64,
    latitude: f64,
}

/// Returns the cell of a coordinate within ±`most`. A coordinate outside gets a cell outside.
fn cell(degrees: f64, most: f64) -> i64 {
    ((degrees + most) / (2.0 * most) * f64::from(1 << BITS)).floor() as i64
}

fn interleave(column: i64, row: i64) -> i64 {
    (0..BITS).fold(0, |hash, bit| {
        hash | (column >> bit & 1) << (2 * bit + 1) | (row >> bit & 1) << (2 * bit)
    })
}

impl Point {
    fn parse(words: &[Bytes]) -> Result<Point> {
        let longitude = double(&words[0])?;
        let latitude = double(&words[1])?;
        if longitude.abs() > 180.0 || latitude.abs() > LATITUDE_MAX {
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
        let middle = |hash: u64, most: f64| {
            let cell = (0..BITS).fold(0, |cell, bit| cell | (hash >> (2 * bit) & 1) << bit);
            let edge = |cell: u64| -most + cell as f64 / f64::from(1 << BITS) * (2.0 * most);
            (edge(cell) + edge(cell + 1)) / 2.0
        };
        Point {
            longitude: middle(score as u64 >> 1, 180.0),
            latitude: middle(score as u64, LATITUDE_MAX),
        }
    }

    fn hash(self, latitude_max: f64) -> i64 {
        let last = (1 << BITS) - 1;
        interleave(
            cell(self.longitude, 180.0).min(last),
            cell(self.latitude, latitude_max).min(last),
        )
    }

    /// By the haversine formula.
    fn distance_m(self, other: Point) -> f64 {
        let half_sine = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
        let north = half_sine(self.latitude, other.latitude);
        let east = half_sine(self.longitude, other.longitude);
        let narrowing = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        2.0 * EARTH_RADIUS_M
            * (north * north + narrowing * east * east)
                .sqrt()
                .min(1.0)
                .asin()
    }

    fn reply(self) -> Reply {
        Reply::array(
            [self.longitude, self.latitude]
                .map(|degrees| Reply::Double(format_fixed(degrees).into())),
        )
    }
}

fn unit_m(name: &[u8]) -> Result<f64> {
    let unit = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)]
        .into_iter()
        .find(|(unit, _)| is(name, unit));
    unit.map_or_else(
        || fail("unsupported unit provided. please use M, KM, FT, MI"),
        |(_, metres)| Ok(metres),
    )
}

pub(crate) fn geoadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let flag_count = arguments[2..]
        .iter()
        .take_while(|word| ["nx", "xx", "ch"].iter().any(|flag| is(word, flag)))
        .count();
    let (head, places) = arguments.split_at(2 + flag_count);
    let is_contrary = ["nx", "xx"]
        .iter()
        .all(|flag| head[2..].iter().any(|word| is(word, flag)));
    ensure(
        places.len().is_multiple_of(3) && !is_contrary,
        "syntax error",
    )?;
    let mut words = head.to_vec();
    for place in places.chunks(3) {
        words.extend([
            Point::parse(place)?.hash(LATITUDE_MAX).to_string().into(),
            place[2].clone(),
        ]);
    }
    zset::zadd(context, &words)
}

pub(crate) fn geodist(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    ensure(arguments.len() <= 5, "syntax error")?;
    let unit = arguments.get(4).map_or(Ok(1.0), |name| unit_m(name))?;
    let places = SortedSet::open(context, &arguments[1])?;
    let both = places
        .score(context, &arguments[2])?
        .zip(places.score(context, &arguments[3])?);
    Ok(both
        .map(|(one, other)| {
            format!(
                "{:.4}",
                Point::of_score(one).distance_m(Point::of_score(other)) / unit
            )
        })
        .into())
}

pub(crate) fn geopos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let position =
        |score: Option<f64>| score.map_or(Reply::NullArray, |score| Point::of_score(score).reply());
    SortedSet::open(context, &arguments[1])?.reply_for_each(context, &arguments[2..], position)
}

/// A standard geohash reaches to the poles. Its eleventh digit would need more bits than a score
/// has.
pub(crate) fn geohash(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    SortedSet::open(context, &arguments[1])?.reply_for_each(context, &arguments[2..], |score| {
        let Some(hash) = score.map(|score| Point::of_score(score).hash(90.0)) else {
            return Reply::Null;
        };
        let digits = (0..10)
            .map(|at| b"0123456789bcdefghjkmnpqrstuvwxyz"[(hash >> (47 - 5 * at) & 31) as usize]);
        Bytes::from_iter(digits.chain([b'0'])).into()
    })
}
