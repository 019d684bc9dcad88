//! Creates Lua objects faster, by avoiding a protected call for each of them.

use mlua::Lua;

/// Memory reserved in addition to the objects themselves, since Luau's string table doubles in size
/// when it is full.
const MARGIN_BYTES: usize = 4 * 1024 * 1024;

/// The memory limit that mlua takes for none.
pub(super) const NO_LIMIT: usize = 0;

/// Runs `build`, which creates objects with a total size of about `bytes`. Under a memory limit,
/// mlua creates each object in a protected call, which takes longer than creating most objects.
/// Therefore, if the objects are certain to fit, the limit is lifted while `build` runs.
pub fn unprotected<T>(
    lua: &Lua,
    bytes: usize,
    build: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    // mlua only reports the limit when it is replaced, so lift it before it is known to be safe.
    let limit = lua.set_memory_limit(NO_LIMIT)?;
    let may_not_fit = limit != NO_LIMIT && lua.used_memory() + bytes + MARGIN_BYTES >= limit;
    if may_not_fit {
        lua.set_memory_limit(limit)?;
        return build();
    }

    let built = build();
    lua.set_memory_limit(limit)?;
    built
}

/// Whether mlua expects that an allocation can fail. That is not so within [`unprotected`].
pub(super) fn is_protected(lua: &Lua) -> mlua::Result<bool> {
    let limit = lua.set_memory_limit(NO_LIMIT)?;
    lua.set_memory_limit(limit)?;
    Ok(limit != NO_LIMIT)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_limit_holds_for_what_does_not_fit_and_stays() {
        let lua = Lua::new();
        let limit = lua.used_memory() + 2 * MARGIN_BYTES;
        lua.set_memory_limit(limit).unwrap();
        let make = |bytes: usize| unprotected(&lua, bytes, || lua.create_string(vec![b'x'; bytes]));
        assert!(make(1000).is_ok());
        assert!(matches!(
            make(3 * MARGIN_BYTES),
            Err(mlua::Error::MemoryError(_))
        ));
        assert_eq!(lua.set_memory_limit(0).unwrap(), limit);
    }
}
