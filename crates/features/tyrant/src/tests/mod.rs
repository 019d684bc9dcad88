//! Runs scripts that use Tokyo Tyrant's functions.
#![allow(clippy::unwrap_used)]

mod data;
mod hostile;
mod iteration;
mod lightcloud;
mod records;
mod scripts;
mod server;
#[allow(dead_code, reason = "the tests of `cirrus-lua` use the rest")]
#[path = "../../../../kernel/lua/tests/procedures/shard.rs"]
mod shard;

static EXTENSIONS: cirrus_lua::Extensions = &[&crate::EXTENSION];
