//! Lists the extensions of the Lua runtime, so that nodes, lint and the test runner agree on them.
//!
//! The evaluator and the catalog do not depend on this crate. The node passes the list to them.

use cirrus_lua::Extensions;

/// The extensions that procedures have on a node.
pub static EXTENSIONS: Extensions = &[
    &cirrus_timer_engine::EXTENSION,
    &cirrus_lua_redis::EXTENSION,
    &cirrus_lua_tyrant::EXTENSION,
];
