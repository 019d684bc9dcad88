//! SQLite databases in a shard's executor. Changes to them are written to TABLE_OBJECTS, in the
//! transaction of the command or call that makes them.

mod calls;
mod commands;
mod engine;
pub(crate) mod messages;
pub(crate) mod metrics;
pub(crate) mod one_shot;
mod schema_changes;
mod schema_engine;

pub use self::calls::{databases_for_shadow, databases_in_memory};
pub use self::commands::SchemasByDbname;
pub(crate) use self::commands::{CallUpgrades, Schemas, SharedPool, SqlCommands};
pub use self::messages::{database_id, database_message, result_sets, results, statements};
pub(crate) use self::metrics::describe;
pub use self::schema_changes::{SchemaChange, SchemaCorrection};
pub use self::schema_engine::{SqliteSchemas, schema_of};
