//! For the tests of Redis's protocol.

mod appends;
mod client;
mod comparison;
mod generator;
mod real_server;

pub use appends::Appends;
pub use client::{RedisClient, show};
pub use comparison::{COMMAND_TEMPLATES, Comparison};
pub use real_server::RealRedis;
