//! The functions `median`, `percentile`, `percentile_cont` and `percentile_disc` of SQLite's shell.
//!
//! SQLite's own are not compiled in: chosen values make their sort take quadratic time, during
//! which a request cannot be stopped.

use rusqlite::functions::{Aggregate, Context, FunctionFlags, WindowAggregate};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result, ffi};

use crate::limits::memory::Reserved;
use crate::sqlite::errors;

/// As in SQLite, the fractions of two rows count as equal if they differ by at most this much.
const FRACTION_TOLERANCE: f64 = 0.001;

/// Number of values for which memory is reserved at first.
const CAPACITY_MIN: usize = 16;

#[derive(Clone, Copy)]
struct Percentile {
    name: &'static str,
    /// The second argument's value for the greatest input; `None` if there is no second argument.
    scale: Option<f64>,
    /// Whether the result is one of the inputs, instead of lying between two.
    discrete: bool,
}

const FUNCTIONS: [Percentile; 4] = [
    Percentile {
        name: "median",
        scale: None,
        discrete: false,
    },
    Percentile {
        name: "percentile",
        scale: Some(100.0),
        discrete: false,
    },
    Percentile {
        name: "percentile_cont",
        scale: Some(1.0),
        discrete: false,
    },
    Percentile {
        name: "percentile_disc",
        scale: Some(1.0),
        discrete: true,
    },
];

pub(crate) fn define(connection: &Connection, flags: FunctionFlags) -> Result<()> {
    for function in FUNCTIONS {
        let argument_count = if function.scale.is_some() { 2 } else { 1 };
        connection.create_window_function(function.name, argument_count, flags, function)?;
    }
    Ok(())
}

struct Inputs {
    fraction: f64,
    values: Vec<f64>,
    /// A window asks for a result after each row. From the first time on, the values are kept in
    /// order.
    sorted: bool,
    memory: Reserved,
}

impl Inputs {
    fn sort(&mut self) {
        if !self.sorted {
            self.values.sort_unstable_by(f64::total_cmp);
            self.sorted = true;
        }
    }

    /// Adds a value. Fails if the request may not use the memory for it.
    fn add(&mut self, value: f64) -> Result<()> {
        // The vector is doubled here, so that its memory is counted before it is allocated.
        if self.values.len() == self.values.capacity() {
            let added_capacity = self.values.len().max(CAPACITY_MIN);
            if !self.memory.grow(added_capacity * size_of::<f64>()) {
                return Err(errors::with_code(ffi::SQLITE_NOMEM));
            }
            self.values.reserve_exact(added_capacity);
        }

        if self.sorted {
            let place = self.place(value);
            self.values.insert(place, value);
        } else {
            self.values.push(value);
        }
        Ok(())
    }

    /// Returns the index of the first sorted value that is not less than this one.
    fn place(&self, value: f64) -> usize {
        self.values
            .partition_point(|other| other.total_cmp(&value).is_lt())
    }
}

impl Percentile {
    /// Returns the place of the result among the inputs, from 0 for the least to 1 for the
    /// greatest.
    fn fraction(&self, context: &Context<'_>) -> Result<f64> {
        // Only the median has no second argument.
        let Some(scale) = self.scale else {
            return Ok(0.5);
        };

        if let Some(given) = as_number(context.get_raw(1)) {
            let fraction = given / scale;
            if (0.0..=1.0).contains(&fraction) {
                return Ok(fraction);
            }
        }
        Err(refused(format!(
            "the fraction argument to {}() is not between 0.0 and {scale:.1}",
            self.name
        )))
    }

    /// Returns a row's value; `None` for NULL, which is ignored.
    fn input(&self, context: &Context<'_>) -> Result<Option<f64>> {
        match context.get_raw(0) {
            ValueRef::Null => Ok(None),
            ValueRef::Integer(integer) => Ok(Some(integer as f64)),
            ValueRef::Real(real) if real.is_finite() => Ok(Some(real)),
            ValueRef::Real(_) => Err(refused(format!("Inf input to {}()", self.name))),
            ValueRef::Text(_) | ValueRef::Blob(_) => {
                Err(refused(format!("input to {}() is not numeric", self.name)))
            }
        }
    }
}

impl Aggregate<Inputs, Option<f64>> for Percentile {
    fn init(&self, context: &mut Context<'_>) -> Result<Inputs> {
        Ok(Inputs {
            fraction: self.fraction(context)?,
            values: Vec::new(),
            sorted: false,
            memory: Reserved::default(),
        })
    }

    fn step(&self, context: &mut Context<'_>, inputs: &mut Inputs) -> Result<()> {
        let fraction = self.fraction(context)?;
        if (fraction - inputs.fraction).abs() > FRACTION_TOLERANCE {
            return Err(refused(format!(
                "the fraction argument to {}() is not the same for all input rows",
                self.name
            )));
        }

        match self.input(context)? {
            Some(value) => inputs.add(value),
            None => Ok(()),
        }
    }

    fn finalize(&self, _: &mut Context<'_>, mut inputs: Option<Inputs>) -> Result<Option<f64>> {
        self.value(inputs.as_mut())
    }
}

impl WindowAggregate<Inputs, Option<f64>> for Percentile {
    fn value(&self, inputs: Option<&mut Inputs>) -> Result<Option<f64>> {
        let Some(inputs) = inputs.filter(|inputs| !inputs.values.is_empty()) else {
            return Ok(None);
        };
        inputs.sort();

        // The place may lie between two inputs.
        let place = inputs.fraction * (inputs.values.len() - 1) as f64;
        let below = inputs.values[place.floor() as usize];
        let above = inputs.values[place.ceil() as usize];
        Ok(Some(if self.discrete {
            below
        } else {
            below + (above - below) * place.fract()
        }))
    }

    fn inverse(&self, context: &mut Context<'_>, inputs: &mut Inputs) -> Result<()> {
        let Some(value) = self.input(context)? else {
            return Ok(());
        };
        inputs.sort();
        let place = inputs.place(value);
        if inputs.values.get(place) == Some(&value) {
            inputs.values.remove(place);
        }
        Ok(())
    }
}

/// Returns a number, or the number that a text spells.
fn as_number(value: ValueRef<'_>) -> Option<f64> {
    match value {
        ValueRef::Integer(integer) => Some(integer as f64),
        ValueRef::Real(real) => Some(real),
        ValueRef::Text(bytes) => {
            let text = str::from_utf8(bytes).ok()?;
            text.trim().parse().ok()
        }
        ValueRef::Null | ValueRef::Blob(_) => None,
    }
}

fn refused(problem: String) -> Error {
    Error::UserFunctionError(problem.into())
}
