//! Walks through nested tables. Limits the depth, and checks the CPU time regularly.

use std::collections::BTreeMap;

use cirrus_proto::Failure;

use crate::api::pure::Context;
use crate::path::{Path, Step, shortened};
use crate::vm::value_stack::{Cursor, Item, Reader, TableRef};

/// Number of values between two checks of the CPU time.
const VALUES_PER_CHECK: usize = 256;

/// This many bytes of a string take about as long as a value.
const BYTES_PER_VALUE: usize = 64;

/// Passing this many empty slots of a table takes about as long as a value.
const SLOTS_PER_VALUE: usize = 16;

/// A map with up to this many fields is sorted in one step, while its fields wait on Luau's stack.
const FEW_FIELDS_MAX: usize = 64;

/// Most maps have no more fields than this.
const USUAL_FIELDS: usize = 16;

/// What a conversion allows, and the words of its messages.
pub(crate) struct Format {
    pub(crate) depth_max: usize,
    pub(crate) a_list: &'static str,
    pub(crate) the_list: &'static str,
    pub(crate) a_map: &'static str,
    /// Whether a message shows a key such as 1.5, or only its type.
    pub(crate) shows_fractions: bool,
}

/// The reason why a walk has ended early.
pub(crate) enum WalkError {
    /// The time or the memory has run out.
    Lua(mlua::Error),
    /// The output is too large.
    Failure(Failure),
    /// A value cannot be converted.
    Refused { path: Path, problem: String },
}

/// The error is boxed, so that the result of each step fits into a register.
pub(crate) type WalkResult<T> = Result<T, Box<WalkError>>;

impl WalkError {
    /// Refuses the current value. Its path is added while the walk returns.
    #[cold]
    pub(crate) fn refused(problem: String) -> Box<Self> {
        let path = Path::default();
        Box::new(WalkError::Refused { path, problem })
    }

    #[cold]
    fn within(mut self: Box<Self>, step: Step) -> Box<Self> {
        if let WalkError::Refused { path, .. } = &mut *self {
            path.prepend(step);
        }
        self
    }
}

impl From<mlua::Error> for Box<WalkError> {
    #[cold]
    fn from(error: mlua::Error) -> Self {
        Box::new(WalkError::Lua(error))
    }
}

pub(crate) struct Walk<'a> {
    pub(crate) context: &'a Context,
    format: &'static Format,
    /// The addresses of the tables from the whole value to the current one.
    ancestors: Vec<usize>,
    ticks: Ticks,
}

/// Whether a table counts as a list or a map.
pub(crate) enum Shape {
    /// A list with this many elements, and no other keys.
    List(usize),
    Map,
}

impl<'a> Walk<'a> {
    #[inline]
    pub(crate) fn new(context: &'a Context, format: &'static Format) -> Self {
        Walk {
            context,
            format,
            ancestors: Vec::new(),
            ticks: Ticks::default(),
        }
    }

    /// See [`Ticks::tick`].
    #[inline(always)]
    pub(crate) fn tick(&mut self) -> WalkResult<()> {
        self.tick_string(&[])
    }

    /// Like [`Self::tick`], but a long string counts as many values.
    #[inline(always)]
    pub(crate) fn tick_string(&mut self, bytes: &[u8]) -> WalkResult<()> {
        if self.ticks.advance(1 + bytes.len() / BYTES_PER_VALUE) {
            self.context.check_budget()?;
        }
        Ok(())
    }

    /// Enters a table. The caller must call [`leave`](Self::leave) when it has finished with the
    /// table. A table is a list if its length is not 0 or if it is marked as an array. Any other
    /// table is a map.
    pub(crate) fn enter(
        &mut self,
        reader: &mut Reader<'_, '_>,
        table: TableRef<'_>,
    ) -> WalkResult<Shape> {
        let address = reader.address(table);
        if self.ancestors.contains(&address) {
            return Err(WalkError::refused(
                "the table contains itself; remove the circular reference".to_owned(),
            ));
        }
        let depth_max = self.format.depth_max;
        if self.ancestors.len() == depth_max {
            return Err(WalkError::refused(format!(
                "nested deeper than {depth_max} levels; flatten the tables"
            )));
        }
        self.ancestors.push(address);

        // Even an empty table can have millions of slots.
        if self.ticks.advance(reader.capacity(table) / SLOTS_PER_VALUE) {
            self.context.check_budget()?;
        }

        let length = reader.length(table);
        if length == 0 && reader.metatable_address(table) != self.context.array_address {
            return Ok(Shape::Map);
        }
        self.check_list_keys(reader, table, length)?;
        Ok(Shape::List(length))
    }

    #[inline]
    pub(crate) fn leave(&mut self) {
        self.ancestors.pop();
    }

    /// Fails unless the table's keys are exactly the numbers from 1 to `length`.
    fn check_list_keys(
        &mut self,
        reader: &mut Reader<'_, '_>,
        table: TableRef<'_>,
        length: usize,
    ) -> WalkResult<()> {
        let mut key_count = 0;
        for_each_key(reader, table, |key, _| {
            key_count += 1;
            match key {
                Item::Integer(position) if (1..=length as i64).contains(&position) => self.tick(),
                _ => Err(unexpected_key(self.format, key, self.format.a_list)),
            }
        })?;

        if key_count != length {
            let problem = format!(
                "{} contains nil; use json.null instead of nil",
                self.format.the_list
            );
            return Err(WalkError::refused(problem));
        }
        Ok(())
    }

    /// Sorts the fields of a map by their names, which must be strings. `admit` sees each name
    /// once, and may end the walk.
    pub(crate) fn fields<'s, 'r: 's>(
        &mut self,
        reader: &mut Reader<'r, '_>,
        table: TableRef<'s>,
        mut admit: impl FnMut(&[u8]) -> WalkResult<()>,
    ) -> WalkResult<Fields<'s>> {
        let mut fields = Vec::with_capacity(USUAL_FIELDS);
        let mut cursor = Cursor::default();
        while let Some(entry) = reader.entry(table, cursor) {
            if fields.len() == FEW_FIELDS_MAX {
                return self.many_fields(reader, table, admit);
            }
            let name = self.name(entry.key)?;
            admit(name)?;
            fields.push(Field {
                name,
                value: entry.value,
            });
            cursor = entry.next;
        }

        // The first bytes usually decide, which saves a call of `memcmp`.
        fields.sort_unstable_by(|left, right| {
            let by_first_byte = left.name.first().cmp(&right.name.first());
            by_first_byte.then_with(|| left.name.cmp(right.name))
        });
        Ok(Fields::Few(fields))
    }

    /// Sorts a large map without taking the call's memory, and checks the time meanwhile. `admit`
    /// has seen the first [`FEW_FIELDS_MAX`] names.
    fn many_fields<'s>(
        &mut self,
        reader: &mut Reader<'_, '_>,
        table: TableRef<'s>,
        mut admit: impl FnMut(&[u8]) -> WalkResult<()>,
    ) -> WalkResult<Fields<'s>> {
        let mut cursors = BTreeMap::new();
        for_each_key(reader, table, |key, cursor| {
            let name = self.name(key)?;
            if cursors.len() >= FEW_FIELDS_MAX {
                admit(name)?;
            }
            cursors.insert(name.to_vec(), cursor);
            Ok(())
        })?;
        Ok(Fields::Many { table, cursors })
    }

    #[inline(always)]
    fn name<'s>(&mut self, key: Item<'s>) -> WalkResult<&'s [u8]> {
        let Item::String(name) = key else {
            return Err(unexpected_key(self.format, key, self.format.a_map));
        };
        self.tick_string(name)?;
        Ok(name)
    }
}

pub(crate) struct Field<'s> {
    name: &'s [u8],
    value: Item<'s>,
}

/// The fields of a map, in the byte order of their names.
pub(crate) enum Fields<'s> {
    Few(Vec<Field<'s>>),
    Many {
        table: TableRef<'s>,
        cursors: BTreeMap<Vec<u8>, Cursor>,
    },
}

impl Fields<'_> {
    pub(crate) fn count(&self) -> usize {
        match self {
            Fields::Few(fields) => fields.len(),
            Fields::Many { cursors, .. } => cursors.len(),
        }
    }

    /// Visits each name with its value.
    #[inline]
    pub(crate) fn for_each(
        &self,
        reader: &mut Reader<'_, '_>,
        mut visit: impl FnMut(&mut Reader<'_, '_>, &[u8], Item<'_>) -> WalkResult<()>,
    ) -> WalkResult<()> {
        match self {
            Fields::Few(fields) => {
                for field in fields {
                    let visited = visit(reader, field.name, field.value);
                    visited.map_err(|error| error.within(Step::Field(field.name.to_vec())))?;
                }
            }
            Fields::Many { table, cursors } => {
                for (name, cursor) in cursors {
                    let visited = reader.scope(|reader| {
                        let entry = reader
                            .entry(*table, *cursor)
                            .expect("a walk changes no table");
                        visit(reader, name, entry.value)
                    });
                    visited.map_err(|error| error.within(Step::Field(name.clone())))?;
                }
            }
        }
        Ok(())
    }
}

/// Visits the elements of a list in order.
#[inline]
pub(crate) fn for_each_element(
    reader: &mut Reader<'_, '_>,
    table: TableRef<'_>,
    length: usize,
    mut visit: impl FnMut(&mut Reader<'_, '_>, Item<'_>) -> WalkResult<()>,
) -> WalkResult<()> {
    for position in 1..=length {
        let visited = reader.scope(|reader| {
            let element = reader.element(table, position);
            visit(reader, element)
        });
        visited.map_err(|error| error.within(Step::Element(position)))?;
    }
    Ok(())
}

/// Visits each key of a table, with the cursor that finds its entry.
#[inline]
fn for_each_key(
    reader: &mut Reader<'_, '_>,
    table: TableRef<'_>,
    mut visit: impl FnMut(Item<'_>, Cursor) -> WalkResult<()>,
) -> WalkResult<()> {
    let mut next = Some(Cursor::default());
    while let Some(cursor) = next {
        next = reader.scope(|reader| match reader.entry(table, cursor) {
            Some(entry) => visit(entry.key, cursor).map(|()| Some(entry.next)),
            None => Ok(None),
        })?;
    }
    Ok(())
}

/// Returns the error for a key that is not allowed in this kind of table.
#[cold]
fn unexpected_key(format: &Format, key: Item<'_>, kind: &str) -> Box<WalkError> {
    let of_type = |name: &str| format!("a key that is a {name}");
    let key = match key {
        Item::String(name) => format!("the key {:?}", shortened(name)),
        Item::Integer(number) | Item::LargeNumber(number) => format!("the key {number}"),
        Item::Number(number) if format.shows_fractions => format!("the key {number}"),
        Item::Number(_) => of_type("number"),
        Item::Nil => of_type("nil"),
        Item::Null => of_type("lightuserdata"),
        Item::Boolean(_) => of_type("boolean"),
        Item::Table(_) => of_type("table"),
        Item::Other(name) => of_type(name),
    };
    WalkError::refused(format!(
        "the table would be {kind}, but has {key}; use only the keys 1 to n, or only strings"
    ))
}

/// Counts values, and checks the CPU time after every [`VALUES_PER_CHECK`] of them.
#[derive(Default)]
pub(crate) struct Ticks {
    unchecked: usize,
}

impl Ticks {
    /// Counts a value, and checks the CPU time if that is due.
    #[inline(always)]
    pub(crate) fn tick(&mut self, context: &Context) -> mlua::Result<()> {
        if self.advance(1) {
            context.check_budget()?;
        }
        Ok(())
    }

    /// Counts values, and returns whether the caller must check the time now.
    #[inline(always)]
    fn advance(&mut self, values: usize) -> bool {
        self.unchecked += values;
        let is_due = self.unchecked >= VALUES_PER_CHECK;
        if is_due {
            self.unchecked = 0;
        }
        is_due
    }
}
