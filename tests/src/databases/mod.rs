//! Requests for SQLite databases, and comparisons with plain SQLite.

pub mod random_database;
pub mod sql;
pub mod sql_logic;
