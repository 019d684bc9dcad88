//! What each command does. The order of its checks is that of Redis, since it decides which error a
//! client gets.
//!
//! A command's function gets the [`Context`](crate::Context), and all of the command's words as
//! `arguments`. The name is at index 0, and [`table::find`](crate::table::find) has checked that
//! their number fits the arity.

pub(crate) mod algebra;
pub(crate) mod bitmap;
mod description;
pub(crate) mod dump;
pub(crate) mod expiry;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod key;
pub(crate) mod lcs;
pub(crate) mod list;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod pop;
pub(crate) mod scan;
pub(crate) mod server;
pub(crate) mod set;
pub(crate) mod sort;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod zrange;
pub(crate) mod zset;
