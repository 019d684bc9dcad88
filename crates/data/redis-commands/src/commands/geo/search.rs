//! GEOSEARCH and its older forms. A square of the grid is one range of scores, so a search reads
//! the few squares that cover its area.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{BITS, EARTH_RADIUS_M, LATITUDE_MAX, Point, cell, interleave, unit_m};
use crate::arguments::{Words, double_or, integer, lower, shown};
use crate::commands::members::{ScoredMember, SortedSet, encode_score};
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result, fail};

/// A circle or a box. Lengths count from its centre.
#[derive(Clone, Copy)]
struct Area {
    east_m: f64,
    north_m: f64,
    is_box: bool,
    unit_m: f64,
}

impl Area {
    fn parse(words: &[Bytes]) -> Result<Area> {
        let (is_box, east, north) = match words {
            [width, height, _] => (
                true,
                double_or(width, "need numeric width")? / 2.0,
                double_or(height, "need numeric height")? / 2.0,
            ),
            _ => {
                double_or(&words[0], "need numeric radius").map(|radius| (false, radius, radius))?
            }
        };
        ensure(
            east.min(north) >= 0.0,
            if is_box {
                "height or width cannot be negative"
            } else {
                "radius cannot be negative"
            },
        )?;
        unit_m(&words[words.len() - 1]).map(|unit_m| Area {
            east_m: east * unit_m,
            north_m: north * unit_m,
            is_box,
            unit_m,
        })
    }

    fn contains(self, centre: Point, point: Point) -> bool {
        let corner = Point {
            longitude: centre.longitude,
            latitude: point.latitude,
        };
        match self.is_box {
            true => {
                centre.distance_m(corner) <= self.north_m && corner.distance_m(point) <= self.east_m
            }
            false => centre.distance_m(point) <= self.east_m,
        }
    }

    /// Returns ranges of scores that cover it.
    fn squares(self, centre: Point) -> BTreeSet<(i64, i64)> {
        let north = (self.north_m / EARTH_RADIUS_M).to_degrees().min(180.0);
        let narrowing = (centre.latitude.abs() + north)
            .min(LATITUDE_MAX)
            .to_radians()
            .cos();
        let east = (2.0
            * (self.east_m / (2.0 * EARTH_RADIUS_M) / narrowing)
                .min(1.0)
                .asin())
        .to_degrees();
        let [left, right] = [-east, east].map(|side| cell(centre.longitude + side, 180.0));
        let [bottom, top] = [-north, north].map(|side| cell(centre.latitude + side, LATITUDE_MAX));
        let shift = (right - left).max(top - bottom).max(2).ilog2().min(BITS) - 1;
        let column = |column: i64| {
            (bottom >> shift..=top >> shift)
                .map(move |row| interleave(column << shift, row << shift))
        };
        (left >> shift..=right >> shift)
            .flat_map(column)
            .map(|start| (start, start + (1 << (2 * shift))))
            .collect()
    }
}

#[derive(Default)]
struct Options<'a> {
    /// The point, and whether it is a member's.
    centre: Option<(Point, bool)>,
    area: Option<Area>,
    /// Whether the reply has distances, scores and coordinates.
    with: [bool; 3],
    is_descending: Option<bool>,
    count: Option<usize>,
    takes_any: bool,
    destination: Option<&'a Bytes>,
    stores_distances: bool,
}

fn parse<'a>(
    context: &Context<'_, '_>,
    name: &str,
    places: &SortedSet,
    mut words: Words<'a>,
    destination: Option<&'a Bytes>,
) -> Result<Options<'a>> {
    let centre = |words: &mut Words<'_>, is_member: bool| {
        if !is_member {
            return Ok(Some((Point::parse(words.values(2)?)?, false)));
        }
        let score = places
            .score(context, words.value()?)?
            .or(places.is_empty().then_some(0.0));
        score.map_or_else(
            || fail("could not decode requested zset member"),
            |score| Ok(Some((Point::of_score(score), true))),
        )
    };
    let mut options = Options {
        destination,
        ..Options::default()
    };
    let is_old = name.starts_with("georadius");
    if is_old {
        options.centre = centre(&mut words, name.contains("member"))?;
        options.area = Some(Area::parse(words.values(2)?)?);
    }
    while let Some(keyword) = words.keyword() {
        let is_member = keyword == "frommember";
        let is_box = keyword == "bybox";
        match (&*keyword, is_old) {
            ("withdist", _) => options.with[0] = true,
            ("withhash", _) => options.with[1] = true,
            ("withcoord", _) => options.with[2] = true,
            ("any", _) => options.takes_any = true,
            ("asc" | "desc", _) => options.is_descending = Some(keyword == "desc"),
            ("count", _) => options.count = Some(integer(words.value()?)?.max(0) as usize),
            ("store" | "storedist", true) if !name.ends_with("_ro") => {
                options.destination = Some(words.value()?);
                options.stores_distances = keyword == "storedist";
            }
            ("storedist", false) if destination.is_some() => options.stores_distances = true,
            ("frommember" | "fromlonlat", false)
                if options
                    .centre
                    .is_none_or(|(_, was_member)| was_member == is_member) =>
            {
                options.centre = centre(&mut words, is_member)?;
            }
            ("byradius" | "bybox", false)
                if options.area.is_none_or(|area| area.is_box == is_box) =>
            {
                options.area = Some(Area::parse(words.values(2 + usize::from(is_box))?)?);
            }
            _ => return Err(Error::SYNTAX),
        }
        ensure(options.count != Some(0), "COUNT must be > 0")?;
    }
    if options.destination.is_some() && options.with.contains(&true) {
        let what = if is_old {
            "STORE option in GEORADIUS"
        } else {
            "GEOSEARCHSTORE"
        };
        return fail(format!(
            "{what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        ));
    }
    Ok(options)
}

pub(crate) fn search(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let name = lower(&arguments[0]);
    let mut words = Words(&arguments[1..]);
    let destination = (name == "geosearchstore")
        .then(|| words.value())
        .transpose()?;
    let places = SortedSet::open(context, words.value()?)?;
    let options = parse(context, &name, &places, words, destination)?;
    let missing = |what: &str| {
        Error::new(format!(
            "exactly one of {what} can be specified for {}",
            shown(&arguments[0])
        ))
    };
    let (centre, _) = options
        .centre
        .ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
    let area = options.area.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
    ensure(
        !options.takes_any || options.count.is_some(),
        "the ANY argument requires COUNT argument",
    )?;
    let mut found = Vec::new();
    let count = options.count.unwrap_or(usize::MAX);
    for (start, end) in area.squares(centre) {
        let rank = |score: i64| places.count_below(context, encode_score(score as f64));
        for ScoredMember { name, score } in
            places.range(context, rank(start)?..rank(end)?, End::Front)?
        {
            context.spend(crate::context::KEY_WORK)?;
            let point = Point::of_score(score);
            if area.contains(centre, point) && !(options.takes_any && found.len() == count) {
                found.push((name, score, centre.distance_m(point) / area.unit_m));
            }
        }
    }
    if let Some(is_descending) = options
        .is_descending
        .or((options.count.is_some() && !options.takes_any).then_some(false))
    {
        found.sort_by(|one, other| {
            if is_descending {
                other.2.total_cmp(&one.2)
            } else {
                one.2.total_cmp(&other.2)
            }
        });
    }
    let found = found.into_iter().take(count);
    if let Some(key) = options.destination {
        let scored = Vec::from_iter(found.map(|(name, score, distance)| ScoredMember {
            name,
            score: if options.stores_distances {
                distance
            } else {
                score
            },
        }));
        SortedSet::store(context, key, &scored)?;
        return Ok(scored.len().into());
    }
    Ok(Reply::array(found.map(|(member, score, distance)| {
        if !options.with.contains(&true) {
            return member.into();
        }
        let details = [
            format!("{distance:.4}").into(),
            Reply::Integer(score as i64),
            Point::of_score(score).reply(),
        ];
        let wanted = details
            .into_iter()
            .zip(options.with)
            .filter_map(|(detail, is_wanted)| is_wanted.then_some(detail));
        Reply::array([member.into()].into_iter().chain(wanted))
    })))
}
