//! The functions `median`, `percentile`, `percentile_cont` and `percentile_disc` of SQLite's shell.
//!
//! SQLite's own are not compiled in: chosen values make their sort take quadratic time, during
//! which a request cannot be stopped.

use rusqlite::functions::{Aggregate, Context, FunctionFlags, WindowAggregate};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result, ffi};

use crate::limits::memory::Reserved;

/// As in SQLite, the fractions of two rows count as equal if they differ by at most this much.
const FRACTION_TOLERANCE: f64 = 0.001;

#[derive(Clone, Copy)]
struct Percentile {
    name: &'static str,
    /// The second argument's value for the greatest input; `None` if there is no second argument.
    scale: Option<f64>,
    /// Whether the result is one of the inputs, instead of lying between two.
    discrete: bool,
}

pub(crate) fn define(connection: &Connection, flags: FunctionFlags) -> Result<()> {
    for (name, scale, discrete) in [
        ("median", None, false),
        ("percentile", Some(100.0), false),
        ("percentile_cont", Some(1.0), false),
        ("percentile_disc", Some(1.0), true),
    ] {
        let arguments = 1 + i32::from(scale.is_some());
        connection.create_window_function(
            name,
            arguments,
            flags,
            Percentile {
                name,
                scale,
                discrete,
            },
        )?;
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
        if !std::mem::replace(&mut self.sorted, true) {
            self.values.sort_unstable_by(f64::total_cmp);
        }
    }

    fn place(&self, value: f64) -> usize {
        self.values
            .partition_point(|other| other.total_cmp(&value).is_lt())
    }
}

impl Percentile {
    fn fraction(&self, context: &Context<'_>) -> Result<f64> {
        let Some(scale) = self.scale else {
            return Ok(0.5);
        };
        let given = match context.get_raw(1) {
            ValueRef::Integer(integer) => Some(integer as f64),
            ValueRef::Real(real) => Some(real),
            ValueRef::Text(text) => str::from_utf8(text)
                .ok()
                .and_then(|text| text.trim().parse().ok()),
            ValueRef::Null | ValueRef::Blob(_) => None,
        };
        let fraction = given
            .map(|given| given / scale)
            .filter(|fraction| (0.0..=1.0).contains(fraction));
        fraction.ok_or_else(|| {
            refused(format!(
                "the fraction argument to {}() is not between 0.0 and {scale:.1}",
                self.name
            ))
        })
    }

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
        if (self.fraction(context)? - inputs.fraction).abs() > FRACTION_TOLERANCE {
            return Err(refused(format!(
                "the fraction argument to {}() is not the same for all input rows",
                self.name
            )));
        }
        let Some(value) = self.input(context)? else {
            return Ok(());
        };
        if inputs.values.len() == inputs.values.capacity() {
            let more = inputs.values.len().max(16);
            if !inputs.memory.grow(more * size_of::<f64>()) {
                return Err(Error::SqliteFailure(
                    ffi::Error::new(ffi::SQLITE_NOMEM),
                    None,
                ));
            }
            inputs.values.reserve_exact(more);
        }
        let place = if inputs.sorted {
            inputs.place(value)
        } else {
            inputs.values.len()
        };
        inputs.values.insert(place, value);
        Ok(())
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

fn refused(problem: String) -> Error {
    Error::UserFunctionError(problem.into())
}
