//! GEOSEARCH and its older forms. A square of the grid is one range of scores, so a search reads
//! the few squares that cover its area.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    AXIS_BITS, EARTH_RADIUS_M, LATITUDE_MAX, LONGITUDE_MAX, Point, cell_of, distance_reply,
    interleave, parse_unit_m,
};
use crate::arguments::{Words, double_or, integer, shown};
use crate::commands::members::{Members, ScoredMember, encode_score};
use crate::commands::zset;
use crate::context::KEY_WORK;
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result, fail};

/// ```text
/// GEOSEARCH key centre area selection details
/// GEOSEARCHSTORE destination key centre area selection [STOREDIST]
/// GEORADIUS key longitude latitude radius unit selection details [STORE key | STOREDIST key]
/// GEORADIUS_RO key longitude latitude radius unit selection details
/// GEORADIUSBYMEMBER key member radius unit selection details [STORE key | STOREDIST key]
/// GEORADIUSBYMEMBER_RO key member radius unit selection details
///
/// centre:    FROMMEMBER member | FROMLONLAT longitude latitude
/// area:      BYRADIUS radius unit | BYBOX width height unit
/// unit:      M | KM | FT | MI
/// selection: [ASC | DESC] [COUNT count [ANY]]
/// details:   [WITHCOORD] [WITHDIST] [WITHHASH]
/// ```
pub(crate) fn search(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    command: Command,
) -> Result<Reply> {
    let mut words = Words(&arguments[1..]);
    let mut options = Options::default();
    if command == Command::SearchStore {
        options.destination = Some(words.value()?);
    }

    // The key is opened before the options are read, since the centre may be one of its members.
    let places = zset::open(context, words.value()?)?;
    options.read(context, &places, command, words)?;
    let query = options.to_query(command, &arguments[0])?;

    let found = query.run(context, &places)?;
    match options.destination {
        Some(destination) => store(context, destination, found, options.stored_score),
        None => {
            let replies = found
                .into_iter()
                .map(|place| place.into_reply(options.details));
            Ok(Reply::array(replies))
        }
    }
}

fn store(
    context: &mut Context<'_, '_>,
    destination: &[u8],
    places: Vec<Place>,
    stored_score: StoredScore,
) -> Result<Reply> {
    let mut members = Vec::with_capacity(places.len());
    for place in places {
        let score = match stored_score {
            StoredScore::Position => place.score,
            StoredScore::Distance => place.distance,
        };
        members.push(ScoredMember {
            name: place.name,
            score,
        });
    }

    Members::store_sorted_set(context, destination, &members)?;
    Ok(members.len().into())
}

/// The commands that search.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Command {
    Search,
    SearchStore,
    Radius,
    RadiusReadOnly,
    RadiusByMember,
    RadiusByMemberReadOnly,
}

impl Command {
    /// The older forms have a centre and a radius right after the key, without keywords. Returns
    /// how they give that centre.
    fn positional_centre(self) -> Option<CentreKind> {
        match self {
            Command::Search | Command::SearchStore => None,
            Command::Radius | Command::RadiusReadOnly => Some(CentreKind::Coordinates),
            Command::RadiusByMember | Command::RadiusByMemberReadOnly => Some(CentreKind::Member),
        }
    }

    /// Whether it accepts `STORE key` and `STOREDIST key`.
    fn has_destination_option(self) -> bool {
        matches!(self, Command::Radius | Command::RadiusByMember)
    }
}

/// What a command's words have said so far.
#[derive(Default)]
struct Options<'a> {
    centre: Option<Centre>,
    area: Option<Area>,
    order: Option<Order>,
    count: Option<usize>,
    takes_any: bool,
    details: Details,
    destination: Option<&'a Bytes>,
    stored_score: StoredScore,
}

/// An order by the distance from the centre.
#[derive(Clone, Copy)]
enum Order {
    Ascending,
    Descending,
}

/// What a reply says about each place, besides its name.
#[derive(Clone, Copy, Default)]
struct Details {
    distance: bool,
    hash: bool,
    coordinates: bool,
}

impl Details {
    fn is_empty(self) -> bool {
        !(self.distance || self.hash || self.coordinates)
    }
}

/// What the scores in a stored result are.
#[derive(Clone, Copy, Default)]
enum StoredScore {
    #[default]
    Position,
    Distance,
}

impl<'a> Options<'a> {
    /// Reads all that follows the key.
    fn read(
        &mut self,
        context: &Context<'_, '_>,
        places: &Members,
        command: Command,
        mut words: Words<'a>,
    ) -> Result<()> {
        if let Some(kind) = command.positional_centre() {
            self.read_centre(context, places, kind, &mut words)?;
            self.read_area(Shape::Circle, &mut words)?;
        }

        let is_geosearch = matches!(command, Command::Search | Command::SearchStore);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "frommember" if is_geosearch => {
                    self.read_centre(context, places, CentreKind::Member, &mut words)?;
                }
                "fromlonlat" if is_geosearch => {
                    self.read_centre(context, places, CentreKind::Coordinates, &mut words)?;
                }
                "byradius" if is_geosearch => self.read_area(Shape::Circle, &mut words)?,
                "bybox" if is_geosearch => self.read_area(Shape::Box, &mut words)?,

                "asc" => self.order = Some(Order::Ascending),
                "desc" => self.order = Some(Order::Descending),
                "count" => {
                    let count = integer(words.value()?)?;
                    ensure(count > 0, "COUNT must be > 0")?;
                    self.count = Some(count as usize);
                }
                "any" => self.takes_any = true,

                "withdist" => self.details.distance = true,
                "withhash" => self.details.hash = true,
                "withcoord" => self.details.coordinates = true,

                "store" if command.has_destination_option() => {
                    self.destination = Some(words.value()?);
                    self.stored_score = StoredScore::Position;
                }
                "storedist" if command.has_destination_option() => {
                    self.destination = Some(words.value()?);
                    self.stored_score = StoredScore::Distance;
                }
                "storedist" if command == Command::SearchStore => {
                    self.stored_score = StoredScore::Distance;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(())
    }

    /// Reads a centre. It may replace an earlier one, but only of the same kind.
    fn read_centre(
        &mut self,
        context: &Context<'_, '_>,
        places: &Members,
        kind: CentreKind,
        words: &mut Words<'_>,
    ) -> Result<()> {
        if self.centre.is_some_and(|earlier| earlier.kind != kind) {
            return Err(Error::SYNTAX);
        }

        let point = match kind {
            CentreKind::Member => position_of_member(context, places, words.value()?)?,
            CentreKind::Coordinates => {
                let coordinates = words.values(2)?;
                Point::parse(&coordinates[0], &coordinates[1])?
            }
        };
        self.centre = Some(Centre { kind, point });
        Ok(())
    }

    /// Reads an area. It may replace an earlier one, but only of the same shape.
    fn read_area(&mut self, shape: Shape, words: &mut Words<'_>) -> Result<()> {
        if self.area.is_some_and(|earlier| earlier.shape != shape) {
            return Err(Error::SYNTAX);
        }

        let area = match shape {
            Shape::Circle => Area::parse_circle(words)?,
            Shape::Box => Area::parse_box(words)?,
        };
        self.area = Some(area);
        Ok(())
    }

    /// Checks that the options are complete and fit together. Errors repeat the command's name as
    /// the client wrote it.
    fn to_query(&self, command: Command, command_name: &[u8]) -> Result<Query> {
        if self.destination.is_some() && !self.details.is_empty() {
            let subject = match command {
                Command::SearchStore => "GEOSEARCHSTORE",
                _ => "STORE option in GEORADIUS",
            };
            return fail(format!(
                "{subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            ));
        }

        let Some(centre) = self.centre else {
            return Err(missing_choice("FROMMEMBER or FROMLONLAT", command_name));
        };
        let Some(area) = self.area else {
            return Err(missing_choice("BYRADIUS and BYBOX", command_name));
        };
        ensure(
            !self.takes_any || self.count.is_some(),
            "the ANY argument requires COUNT argument",
        )?;

        // Without ANY, a count asks for the nearest places.
        let order = match self.order {
            None if self.count.is_some() && !self.takes_any => Some(Order::Ascending),
            order => order,
        };

        Ok(Query {
            centre: centre.point,
            area,
            order,
            count: self.count.unwrap_or(usize::MAX),
            takes_any: self.takes_any,
        })
    }
}

fn missing_choice(choices: &str, command_name: &[u8]) -> Error {
    Error::new(format!(
        "exactly one of {choices} can be specified for {}",
        shown(command_name)
    ))
}

/// The point around which to search.
#[derive(Clone, Copy)]
struct Centre {
    kind: CentreKind,
    point: Point,
}

/// How a command gives its centre.
#[derive(Clone, Copy, PartialEq)]
enum CentreKind {
    Member,
    Coordinates,
}

fn position_of_member(context: &Context<'_, '_>, places: &Members, name: &[u8]) -> Result<Point> {
    match places.score(context, name)? {
        Some(score) => Ok(Point::of_score(score)),
        // A missing key is no error. Nothing is found in it, so any point will do.
        None if places.is_empty() => Ok(Point::of_score(0.0)),
        None => fail("could not decode requested zset member"),
    }
}

/// A complete search.
struct Query {
    centre: Point,
    area: Area,
    /// `None` leaves the places in the order of their scores.
    order: Option<Order>,
    count: usize,
    /// Whether the first places that are found will do. Otherwise, all are sorted before the count
    /// applies.
    takes_any: bool,
}

impl Query {
    fn run(&self, context: &Context<'_, '_>, places: &Members) -> Result<Vec<Place>> {
        let mut found = self.places_in_area(context, places)?;

        match self.order {
            Some(Order::Ascending) => {
                found.sort_by(|one, other| one.distance.total_cmp(&other.distance));
            }
            Some(Order::Descending) => {
                found.sort_by(|one, other| other.distance.total_cmp(&one.distance));
            }
            None => {}
        }

        found.truncate(self.count);
        Ok(found)
    }

    fn places_in_area(&self, context: &Context<'_, '_>, places: &Members) -> Result<Vec<Place>> {
        let mut found = Vec::new();
        for square in self.area.covering_squares(self.centre) {
            for member in square.members(context, places)? {
                context.spend(KEY_WORK)?;

                let point = Point::of_score(member.score);
                let has_enough = self.takes_any && found.len() == self.count;
                if has_enough || !self.area.contains(self.centre, point) {
                    continue;
                }

                found.push(Place {
                    name: member.name,
                    score: member.score,
                    distance: self.centre.distance_m(point) / self.area.unit_m,
                });
            }
        }
        Ok(found)
    }
}

/// A member that a search has found.
struct Place {
    name: Bytes,
    score: f64,
    /// From the centre, in the area's unit.
    distance: f64,
}

impl Place {
    fn into_reply(self, details: Details) -> Reply {
        if details.is_empty() {
            return self.name.into();
        }

        // There is room for the name and all three details.
        let mut replies = Vec::with_capacity(4);
        replies.push(self.name.into());
        if details.distance {
            replies.push(distance_reply(self.distance));
        }
        if details.hash {
            replies.push(Reply::Integer(self.score as i64));
        }
        if details.coordinates {
            replies.push(Point::of_score(self.score).reply());
        }
        Reply::Array(replies)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Shape {
    Circle,
    Box,
}

/// A circle or a box.
#[derive(Clone, Copy)]
struct Area {
    shape: Shape,
    /// How far it reaches from its centre to the east and west: the radius, or half the width.
    east_m: f64,
    /// The same to the north and south.
    north_m: f64,
    /// The unit in which it was given, which is also that of the distances in the result.
    unit_m: f64,
}

impl Area {
    /// Reads `radius unit`.
    fn parse_circle(words: &mut Words<'_>) -> Result<Area> {
        let values = words.values(2)?;
        let radius = double_or(&values[0], "need numeric radius")?;
        ensure(radius >= 0.0, "radius cannot be negative")?;
        let unit_m = parse_unit_m(&values[1])?;

        Ok(Area {
            shape: Shape::Circle,
            east_m: radius * unit_m,
            north_m: radius * unit_m,
            unit_m,
        })
    }

    /// Reads `width height unit`.
    fn parse_box(words: &mut Words<'_>) -> Result<Area> {
        let values = words.values(3)?;
        let half_width = double_or(&values[0], "need numeric width")? / 2.0;
        let half_height = double_or(&values[1], "need numeric height")? / 2.0;
        ensure(
            half_width >= 0.0 && half_height >= 0.0,
            "height or width cannot be negative",
        )?;
        let unit_m = parse_unit_m(&values[2])?;

        Ok(Area {
            shape: Shape::Box,
            east_m: half_width * unit_m,
            north_m: half_height * unit_m,
            unit_m,
        })
    }

    fn contains(self, centre: Point, point: Point) -> bool {
        match self.shape {
            Shape::Circle => centre.distance_m(point) <= self.east_m,
            Shape::Box => {
                // The width is measured at the point's latitude, and not at the centre's.
                let corner = Point {
                    longitude: centre.longitude,
                    latitude: point.latitude,
                };
                centre.distance_m(corner) <= self.north_m && corner.distance_m(point) <= self.east_m
            }
        }
    }

    /// Returns squares of one size that together cover the area, in the order of their scores.
    fn covering_squares(self, centre: Point) -> BTreeSet<Square> {
        let cells = self.bounding_cells(centre);

        // A square's side has 2^shift cells. That is from a quarter to half of the longer span,
        // but at least one cell, and at most half of the grid.
        let longer_span = (cells.right - cells.left).max(cells.top - cells.bottom);
        let shift = longer_span.max(2).ilog2().min(AXIS_BITS) - 1;

        // Squares beyond the grid's edges wrap around, so the same one may come up twice.
        let mut squares = BTreeSet::new();
        for column in (cells.left >> shift)..=(cells.right >> shift) {
            for row in (cells.bottom >> shift)..=(cells.top >> shift) {
                let start_score = interleave(column << shift, row << shift);
                squares.insert(Square {
                    start_score,
                    end_score: start_score + (1 << (2 * shift)),
                });
            }
        }
        squares
    }

    fn bounding_cells(self, centre: Point) -> BoundingCells {
        let north_degrees = (self.north_m / EARTH_RADIUS_M).to_degrees().min(180.0);

        // Meridians converge, so the area spans the most longitude where it is nearest to a pole.
        let outermost_latitude = (centre.latitude.abs() + north_degrees).min(LATITUDE_MAX);
        let narrowing = outermost_latitude.to_radians().cos();
        let sine_of_half_angle = self.east_m / (2.0 * EARTH_RADIUS_M) / narrowing;
        let east_degrees = (2.0 * sine_of_half_angle.min(1.0).asin()).to_degrees();

        BoundingCells {
            left: cell_of(centre.longitude - east_degrees, LONGITUDE_MAX),
            right: cell_of(centre.longitude + east_degrees, LONGITUDE_MAX),
            bottom: cell_of(centre.latitude - north_degrees, LATITUDE_MAX),
            top: cell_of(centre.latitude + north_degrees, LATITUDE_MAX),
        }
    }
}

/// The outermost columns and rows that an area may touch. They can lie outside the grid.
struct BoundingCells {
    left: i64,
    right: i64,
    bottom: i64,
    top: i64,
}

/// A square of the grid: the cells with `start_score <= score < end_score`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Square {
    start_score: i64,
    end_score: i64,
}

impl Square {
    fn members(&self, context: &Context<'_, '_>, places: &Members) -> Result<Vec<ScoredMember>> {
        let start_rank = places.count_below(context, encode_score(self.start_score as f64))?;
        let end_rank = places.count_below(context, encode_score(self.end_score as f64))?;
        places.range(context, start_rank..end_rank, End::Front)
    }
}
