//! Attaches Redis's commands to a node's shards.
//!
//! | module | what it does |
//! | --- | --- |
//! | `feature`, `shard` | implement the traits of `cirrus-evaluator`, for a node and for a shard |
//! | `guard` | gives commands their caller's rights, and runs scripts through the quarantine |
//! | `large_units`, `budget` | run what is too large for the executor |
//! | `open_replies`, `reply_reader`, `reply_rights` | keep and serve the replies of large units |
//! | `key_counts` | counts keys for DBSIZE and INFO |
//!
//! `cirrus-redis-commands` runs the commands themselves, and knows neither shards nor rights.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod budget;
mod feature;
mod guard;
mod key_counts;
mod large_units;
mod open_replies;
mod reply_reader;
mod reply_rights;
mod shard;

pub use feature::RedisFeature;
pub use reply_reader::ReplyReader;
