//! Arguments that may be given in arrays.

use cirrus_lua::extension::{Access, Raised, call_memory, check_budget};
use mlua::Value;

/// Number of values that are processed between two checks of the clock.
const CHECK_VALUES: usize = 1024;

/// Converts the arguments, with each array replaced by its elements. Values for which `convert`
/// returns `None` are left out.
///
/// A call can pass one array thousands of times, so the result can be far larger than Lua's heap.
/// It therefore counts towards the call's limits on memory and time, across all arrays.
pub(super) fn flatten<T>(
    access: &Access<'_, '_>,
    arguments: &[Value],
    convert: impl Fn(&Value) -> mlua::Result<Option<T>>,
) -> Result<Vec<T>, Raised> {
    let mut converted = Vec::new();
    let mut visited: usize = 0;
    let mut visit = |value: &Value| -> Result<(), Raised> {
        visited += 1;
        if visited.is_multiple_of(CHECK_VALUES) {
            check_budget(access.budget)?;
        }

        if let Some(value) = convert(value)? {
            converted.push(value);
        }
        if size_of_val(converted.as_slice()) > access.memory_bytes {
            let log = &access.log;
            return Err(call_memory(log.library, log.function, access.memory_bytes).into());
        }
        Ok(())
    };

    for argument in arguments {
        let Value::Table(array) = argument else {
            visit(argument)?;
            continue;
        };
        for index in 1..=array.raw_len() {
            visit(&array.raw_get(index)?)?;
        }
    }
    Ok(converted)
}
