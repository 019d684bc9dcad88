//! Tests what uploaded libraries can do, and what they cannot.

#![allow(clippy::unwrap_used)]

mod conversions;
mod crypto;
mod declared;
mod differential;
mod generated;
mod hostile;
mod instances;
mod interrupts;
mod isolation;
mod json;
mod key_value;
mod libraries;
mod log;
mod modules;
mod results;
mod shard;
mod sql;
mod stacks;
mod status;
mod sweeps;
mod time_limits;
mod values;

static EXTENSIONS: cirrus_lua::Extensions = &[&cirrus_lua_tyrant::EXTENSION];
