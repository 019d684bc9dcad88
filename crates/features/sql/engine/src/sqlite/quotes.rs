//! Decides what `"text"` means where no column has that name.
//!
//! SQLite has two separate switches here. One is for the statements that it compiles. The other,
//! which a patch adds, is for the SQL that a database has stored: views and triggers are compiled
//! again with each statement that uses them, whoever sends it.
//!
//! A stored record without the field for this rule allows strings. Stored SQL is not rewritten with
//! single quotes, since that would change the names of a view's columns. So in a database that is
//! not strict, a misspelt name in a new view or trigger is still read as a string.

use cirrus_proto::internal::v1::StoredDatabase;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result};

use super::connection::patched_option;

/// What double quotes may stand for in a statement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DoubleQuotes {
    /// Only for names, as in standard SQL and in libSQL. An unknown column is an error.
    #[default]
    Names,
    /// For a string if no column has that name, as in SPHiveDB and in Cirrus 0.2.
    NamesOrStrings,
}

/// The value with which an option of SQLite is only read.
const UNCHANGED: i32 = -1;

impl DoubleQuotes {
    /// Returns `NamesOrStrings` if a message says that strings are allowed, and otherwise `Names`.
    pub fn with_strings_if(allows_strings: bool) -> DoubleQuotes {
        if allows_strings {
            DoubleQuotes::NamesOrStrings
        } else {
            DoubleQuotes::Names
        }
    }

    /// Returns the meaning in the SQL that a database has stored, according to its entry.
    pub(crate) fn of_database(entry: &StoredDatabase) -> DoubleQuotes {
        DoubleQuotes::with_strings_if(!entry.strict_quotes)
    }

    /// Returns the meaning in a connection's statements.
    pub(crate) fn in_statements(connection: &Connection) -> Result<DoubleQuotes> {
        let allows_strings = connection.db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML)?;
        Ok(DoubleQuotes::with_strings_if(allows_strings))
    }

    /// Returns the meaning in the SQL that a connection's database has stored.
    pub(crate) fn in_stored_sql(connection: &Connection) -> Result<DoubleQuotes> {
        let value = patched_option(connection, cirrus_sqlite::STORED_STRINGS_OPTION, UNCHANGED)?;
        Ok(DoubleQuotes::with_strings_if(value != 0))
    }

    /// Sets the meaning in a connection's statements. If it changes, SQLite compiles the cached
    /// statements again before it runs them.
    pub(crate) fn apply_to_statements(self, connection: &Connection) -> Result<()> {
        let allows_strings = self == DoubleQuotes::NamesOrStrings;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, allows_strings)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, allows_strings)?;
        Ok(())
    }

    /// Sets the meaning in the SQL that a connection's database has stored.
    pub(crate) fn apply_to_stored_sql(self, connection: &Connection) -> Result<()> {
        let value = i32::from(self == DoubleQuotes::NamesOrStrings);
        patched_option(connection, cirrus_sqlite::STORED_STRINGS_OPTION, value)?;
        Ok(())
    }
}
