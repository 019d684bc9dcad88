//! The names of a state's tables.

use cirrus_proto::internal::v1::Table;

use crate::StorageError;

/// The table with the applied id and the membership.
pub(super) const APPLIED: &str = "applied";
pub(super) const APPLIED_LOG_ID: &[u8] = b"log_id";
pub(super) const APPLIED_MEMBERSHIP: &[u8] = b"membership";
/// The slots outside of which the state has dropped all leftovers. Replicas may differ in this.
pub(super) const APPLIED_CLEANED_SLOTS: &[u8] = b"cleaned_slots";

/// Tables that are missing in states written by older versions. They are created when the state is
/// opened.
pub(super) const NEWER: [&str; 1] = ["sql"];

/// Makes the lists of tables from the arms of a `match`, so that a table without a name does not
/// compile.
macro_rules! names {
    ($($table:ident => $name:literal,)*) => {
        const COUNT: usize = [$($name),*].len();

        /// All tables that an effect can change.
        pub(super) const TABLES: [Table; COUNT] = [$(Table::$table),*];

        /// The names of all tables of a state.
        pub(super) const NAMES: [&str; COUNT + 1] = [$($name,)* APPLIED];

        pub(super) fn table_name(table: Table) -> Result<&'static str, StorageError> {
            match table {
                $(Table::$table => Ok($name),)*
                Table::Unspecified => Err(StorageError::Refused("no table is named".to_owned())),
            }
        }
    };
}

// Neither rename nor reorder them: the names are on disk, and the hash of a replica follows this
// order.
names! {
    Data => "data",
    Expiry => "expiry",
    Sessions => "sessions",
    Meta => "meta",
    Catalog => "catalog",
    Objects => "sql",
}
