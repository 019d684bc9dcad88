//! Sees each call with long arguments before SQLite runs it, and stops, refuses or answers it.
//! `crates/data/sqlite/patches/0003-guard-calls-with-long-arguments.patch` has the other side.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};

use rusqlite::{Connection, Error, Result, ffi};

use super::catalog::{Bound, bound_of};
use super::pattern::{PATTERN_BYTES_MAX, Pattern, code_points, until_nul};
use crate::sqlite::running::{ask, must_stop};

/// The guard's answers, apart from SQLite's error codes: SQLite runs the function itself, or takes
/// false or true as its result.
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
/// Maximum number of bytes that one call may search for JSON paths. The whole document counts once
/// for each path, and for each escaped line break. A stored value never reaches this by default.
const SEARCHED_BYTES_MAX: usize = 192 << 20;

/// The arguments of a call that SQLite is about to run.
struct Arguments<'a>(&'a [*mut ffi::sqlite3_value]);

impl<'a> Arguments<'a> {
    fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns a text or a blob as it is. Unlike `sqlite3_value_text`, this leaves its type
    /// unchanged for the function.
    #[allow(unsafe_code)]
    fn bytes(&self, index: usize) -> Option<&'a [u8]> {
        let value = *self.0.get(index)?;
        // SAFETY: SQLite passed valid values.
        let kind = unsafe { ffi::sqlite3_value_type(value) };
        if !matches!(kind, ffi::SQLITE_TEXT | ffi::SQLITE_BLOB) {
            return None;
        }

        // SAFETY: the value is valid. Its contents stay where they are until they are converted,
        // which nothing here does.
        unsafe {
            // An empty value has no address.
            let start = ffi::sqlite3_value_blob(value).cast::<u8>();
            if start.is_null() {
                return Some(&[]);
            }
            let length = ffi::sqlite3_value_bytes(value) as usize;
            Some(std::slice::from_raw_parts(start, length))
        }
    }

    /// Returns any value but NULL as text.
    #[allow(unsafe_code)]
    fn text(&self, index: usize) -> Option<&'a [u8]> {
        if let Some(bytes) = self.bytes(index) {
            return Some(bytes);
        }

        let value = *self.0.get(index)?;
        // SAFETY: the value is valid, and is a number or NULL, so no earlier result points into it.
        let text = unsafe { ffi::sqlite3_value_text(value) };
        if text.is_null() {
            return None;
        }
        // SAFETY: SQLite's text ends with NUL.
        Some(unsafe { CStr::from_ptr(text.cast()) }.to_bytes())
    }
}

/// Makes SQLite ask the guard on this connection.
#[allow(unsafe_code)]
pub(super) fn install(connection: &Connection) -> Result<()> {
    // SAFETY: the connection is open. SQLite copies the name, and only our hook reads the pointer,
    // as a function of this type.
    let code = unsafe {
        ffi::sqlite3_set_clientdata(
            connection.handle(),
            c"cirrus_guard".as_ptr(),
            guard as *mut c_void,
            None,
        )
    };
    match code {
        ffi::SQLITE_OK => Ok(()),
        code => Err(Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// The hook that SQLite calls. It catches panics, which must not unwind through C code.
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

/// Returns the guard's answer to a call of the function `name`.
fn decide(name: &str, arguments: &Arguments<'_>) -> c_int {
    if must_stop() {
        return ffi::SQLITE_INTERRUPT;
    }

    // The empty name stands for the arguments of a virtual table, such as `json_each`.
    let bound = if name.is_empty() {
        Some(Bound::Path)
    } else {
        bound_of(name)
    };
    match bound {
        Some(Bound::Pattern) => match_long_text(name, arguments).unwrap_or(PROCEED),
        Some(Bound::Format) => check_format(arguments),
        Some(Bound::Path) => check_paths(name, arguments),
        Some(Bound::Linear | Bound::Replaced | Bound::Index | Bound::Refused) | None => PROCEED,
    }
}

/// Refuses a format with too many conversions. `%%` is none.
fn check_format(arguments: &Arguments<'_>) -> c_int {
    let format = arguments.bytes(0).unwrap_or_default();
    let signs = memchr::memchr_iter(b'%', format).count();
    let doubled_signs = memchr::memmem::find_iter(format, b"%%").count();
    let conversions = signs - 2 * doubled_signs;
    at_most(conversions, CONVERSIONS_MAX, "conversions in a format")
}

/// Refuses JSON paths that take too long to follow. The paths come after the first argument.
fn check_paths(name: &str, arguments: &Arguments<'_>) -> c_int {
    // In the functions that change JSON, each path is followed by a value.
    let has_values = ["_insert", "_replace", "_set"]
        .iter()
        .any(|suffix| name.ends_with(suffix));
    let stride = if has_values { 2 } else { 1 };

    // 0xe2 begins Unicode's line and paragraph separators.
    let is_escaped_break = |pair: &&[u8]| matches!(pair, [b'\\', b'\n' | b'\r' | 0xe2]);
    let mut paths = 0;
    let mut line_breaks = 0;
    for index in (1..arguments.count()).step_by(stride) {
        let path = arguments.bytes(index).unwrap_or_default();
        paths += 1;
        line_breaks += path.windows(2).filter(is_escaped_break).count();
    }

    let verdict = at_most(
        line_breaks,
        LINE_BREAKS_MAX,
        "escaped line breaks in JSON paths",
    );
    if verdict != PROCEED {
        return verdict;
    }

    let document_bytes = arguments.bytes(0).unwrap_or_default().len();
    at_most(
        document_bytes * (paths + line_breaks),
        SEARCHED_BYTES_MAX,
        "bytes to search for JSON paths",
    )
}

/// Answers `like(pattern, text[, escape])` or `glob(pattern, text)`. Returns `None` if SQLite's own
/// function is quick: for a short text, and for arguments that it refuses.
fn match_long_text(name: &str, arguments: &Arguments<'_>) -> Option<c_int> {
    let text = arguments.bytes(1)?;
    let pattern = arguments.text(0)?;

    // Without a `%` or a `*`, the text is compared only once.
    let searches = pattern.iter().any(|byte| matches!(byte, b'%' | b'*'));
    let is_refused = pattern.len() > PATTERN_BYTES_MAX;
    if !searches || is_refused {
        return None;
    }
    if text.len() * pattern.len() <= PATTERN_STEPS_MAX {
        return None;
    }

    let parsed = if name == "glob" {
        Pattern::glob(pattern)
    } else if arguments.count() == 2 {
        Pattern::like(pattern, None)
    } else {
        let escape = only_character(arguments.text(2)?)?;
        Pattern::like(pattern, Some(escape))
    };
    Some(match parsed.matches(text, must_stop) {
        Some(true) => TRUE,
        Some(false) => FALSE,
        None => ffi::SQLITE_INTERRUPT,
    })
}

/// Returns a text's character, if it has exactly one.
fn only_character(text: &[u8]) -> Option<u32> {
    let mut characters = code_points(until_nul(text));
    let first = characters.next()?;
    characters.next().is_none().then_some(first)
}

/// Lets a call proceed if it has at most `limit` of the `counted` things. Otherwise refuses it, and
/// records the reason for the request's failure.
fn at_most(actual: usize, limit: usize, counted: &str) -> c_int {
    if actual <= limit {
        return PROCEED;
    }
    let reason = format!("{actual} {counted}, above the limit of {limit}");
    ask(|running| running.authorizer.refuse(reason));
    ffi::SQLITE_TOOBIG
}
