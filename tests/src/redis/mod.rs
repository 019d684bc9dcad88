//! For the tests of Redis's protocol.

mod appends;
mod client;
mod real_server;

pub use appends::Appends;
pub use client::{RedisClient, show};
pub use real_server::RealRedis;
