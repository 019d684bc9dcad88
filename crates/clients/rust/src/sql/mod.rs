//! SQL: each user has small SQLite databases, which [`Client::database`](crate::Client::database)
//! names.

mod connection;
mod database;
mod insert;
mod row;
pub(crate) mod statement;
mod value;

pub use connection::{Connection, Transaction};
pub use database::Database;
pub use insert::InsertError;
pub use row::{FromValue, Row};
pub use statement::{Statement, StatementResult};
pub use value::Value;
