//! Sees each call with long arguments before SQLite runs it, and stops, refuses or answers it.
//! `crates/data/sqlite/patches/0003-guard-calls-with-long-arguments.patch` has the other side.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};

use rusqlite::{Connection, Error, Result, ffi};

use super::catalog::{Bound, bound_of};
use super::pattern::{PATTERN_BYTES_MAX, Pattern, code_points, until_nul};
use crate::sqlite::running::{ask, must_stop};

const PROCEED: c_int = 0;
const FALSE: c_int = -1;
const TRUE: c_int = -2;

/// SQLite's own LIKE and GLOB may take this many steps, which is a few milliseconds.
const PATTERN_STEPS_MAX: usize = 2 << 20;
/// Maximum number of conversions in a format. A call has at most 126 arguments to convert.
const CONVERSIONS_MAX: usize = 256;
/// Maximum number of escaped line breaks in the paths of one call. SQLite skips them again for each
/// key that it compares.
const LINE_BREAKS_MAX: usize = 64;

/// The arguments of a call that SQLite is about to run.
struct Arguments<'a>(&'a [*mut ffi::sqlite3_value]);

impl<'a> Arguments<'a> {
    /// Returns a text or a blob as it is. Unlike `sqlite3_value_text`, this leaves its type
    /// unchanged for the function.
    #[allow(unsafe_code)]
    fn bytes(&self, index: usize) -> Option<&'a [u8]> {
        let value = *self.0.get(index)?;
        // SAFETY: SQLite passed valid values. Their contents stay where they are until they are
        // converted, which nothing here does.
        unsafe {
            matches!(
                ffi::sqlite3_value_type(value),
                ffi::SQLITE_TEXT | ffi::SQLITE_BLOB
            )
            .then(|| {
                let start = ffi::sqlite3_value_blob(value).cast::<u8>();
                match start.is_null() {
                    true => &[][..],
                    false => {
                        std::slice::from_raw_parts(start, ffi::sqlite3_value_bytes(value) as usize)
                    }
                }
            })
        }
    }

    /// Returns any value but NULL as text.
    #[allow(unsafe_code)]
    fn text(&self, index: usize) -> Option<&'a [u8]> {
        self.bytes(index).or_else(|| {
            // SAFETY: the value is valid, and is a number or NULL, so no earlier result points into
            // it.
            let text = unsafe { ffi::sqlite3_value_text(*self.0.get(index)?) };
            // SAFETY: SQLite's text ends with NUL.
            (!text.is_null()).then(|| unsafe { CStr::from_ptr(text.cast()) }.to_bytes())
        })
    }
}

/// Makes SQLite ask the guard on this connection.
#[allow(unsafe_code)]
pub(super) fn install(connection: &Connection) -> Result<()> {
    // SAFETY: the connection is open. SQLite copies the name, and only our hook reads the pointer,
    // as a function of this type.
    match unsafe {
        ffi::sqlite3_set_clientdata(
            connection.handle(),
            c"cirrus_guard".as_ptr(),
            guard as *mut c_void,
            None,
        )
    } {
        ffi::SQLITE_OK => Ok(()),
        code => Err(Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

#[allow(unsafe_code)]
unsafe extern "C" fn guard(
    name: *const c_char,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: the hook passes a C string, and an array of `count` values, at least one.
    let (name, arguments) = unsafe {
        (
            CStr::from_ptr(name),
            std::slice::from_raw_parts(arguments, count as usize),
        )
    };
    let decide = || decide(name.to_str().unwrap_or_default(), &Arguments(arguments));
    catch_unwind(AssertUnwindSafe(decide)).unwrap_or(ffi::SQLITE_INTERNAL)
}

/// The empty name stands for the arguments of a virtual table, such as `json_each`.
fn decide(name: &str, arguments: &Arguments<'_>) -> c_int {
    if must_stop() {
        return ffi::SQLITE_INTERRUPT;
    }
    match if name.is_empty() {
        Some(Bound::Path)
    } else {
        bound_of(name)
    } {
        Some(Bound::Pattern) => match_long_text(name, arguments).unwrap_or(PROCEED),
        Some(Bound::Format) => {
            let format = arguments.bytes(0).unwrap_or_default();
            let signs = memchr::memchr_iter(b'%', format).count();
            let conversions = signs - 2 * memchr::memmem::find_iter(format, b"%%").count();
            at_most(conversions, CONVERSIONS_MAX, "conversions in a format")
        }
        Some(Bound::Path) => {
            // In the functions that change JSON, each path is followed by a value.
            let has_values = ["_insert", "_replace", "_set"]
                .iter()
                .any(|end| name.ends_with(end));
            let paths = (1..arguments.0.len())
                .step_by(1 + usize::from(has_values))
                .filter_map(|at| arguments.bytes(at));
            let line_breaks = paths
                .flat_map(|path| path.windows(2))
                .filter(|pair| matches!(pair, [b'\\', b'\n' | b'\r' | 0xe2]));
            at_most(
                line_breaks.count(),
                LINE_BREAKS_MAX,
                "escaped line breaks in JSON paths",
            )
        }
        Some(Bound::Linear | Bound::Replaced | Bound::Index | Bound::Refused) | None => PROCEED,
    }
}

/// Returns `None` if SQLite's own function is quick: for a short text, and for arguments that it
/// refuses.
fn match_long_text(name: &str, arguments: &Arguments<'_>) -> Option<c_int> {
    let text = arguments.bytes(1)?;
    let pattern = arguments.text(0)?;
    // Without a `%` or a `*`, the text is compared only once.
    let searches = pattern.iter().any(|byte| matches!(byte, b'%' | b'*'));
    if !searches
        || pattern.len() > PATTERN_BYTES_MAX
        || text.len() * pattern.len() <= PATTERN_STEPS_MAX
    {
        return None;
    }
    let pattern = match (name, arguments.0.len()) {
        ("glob", _) => Pattern::glob(pattern),
        (_, 2) => Pattern::like(pattern, None),
        _ => match code_points(until_nul(arguments.text(2)?))
            .take(2)
            .collect::<Vec<_>>()[..]
        {
            [escape] => Pattern::like(pattern, Some(escape)),
            _ => return None,
        },
    };
    Some(match pattern.matches(text, must_stop) {
        Some(true) => TRUE,
        Some(false) => FALSE,
        None => ffi::SQLITE_INTERRUPT,
    })
}

fn at_most(actual: usize, limit: usize, what: &str) -> c_int {
    if actual <= limit {
        return PROCEED;
    }
    ask(|running| {
        running
            .authorizer
            .refuse(format!("{actual} {what}, above the limit of {limit}"))
    });
    ffi::SQLITE_TOOBIG
}
