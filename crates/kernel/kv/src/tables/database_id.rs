//! The name of a database.

use bytes::Bytes;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason, routing};

/// Identifies a database by its user, dbname and dbfile.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DatabaseId {
    /// A number that the client chooses. It only serves to separate databases.
    pub dbfile: u32,
    /// The owner: any bytes, but at least one.
    pub user: Bytes,
    /// The purpose of the database. All databases with the same dbname share a schema.
    pub dbname: String,
}

impl DatabaseId {
    /// Creates the name of a database.
    pub fn new(dbfile: u32, user: impl Into<Bytes>, dbname: impl Into<String>) -> Self {
        DatabaseId {
            dbfile,
            user: user.into(),
            dbname: dbname.into(),
        }
    }

    /// Checks the lengths. Fails with `INVALID_FIELD`.
    pub fn check(&self, limits: &SqlLimits) -> Result<(), Failure> {
        if self.user.is_empty() {
            return Err(Failure::invalid_field("user", "must not be empty"));
        }
        Failure::check_size(
            Reason::InvalidField,
            "user",
            self.user.len(),
            limits.user_bytes,
        )?;

        if self.dbname.is_empty() {
            return Err(Failure::invalid_field("dbname", "must not be empty"));
        }
        Failure::check_size(
            Reason::InvalidField,
            "dbname",
            self.dbname.len(),
            limits.dbname_bytes,
        )
    }

    /// Returns the hash slot that determines the database's shard. It is the slot of all keys with
    /// the hash tag `{user}`.
    pub fn slot(&self) -> u16 {
        routing::slot_of_user(&self.user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_lies_where_its_users_keys_lie() {
        let slot = |user: &'static str| DatabaseId::new(7, user, "addrbook").slot();
        assert_eq!(slot("alice"), routing::slot(b"alice"));
        assert_eq!(slot("alice"), routing::slot(b"{alice}.visits"));
        assert_eq!(
            slot("a}b"),
            routing::slot(b"{a}b}.visits"),
            "whatever the braces in a user do to keys"
        );
    }

    #[test]
    fn lengths_are_checked() {
        let limits = SqlLimits::DEFAULT;
        assert_eq!(DatabaseId::new(0, "u", "d").check(&limits), Ok(()));
        for (user, dbname, field) in [
            ("", "d", "user"),
            ("u", "", "dbname"),
            (&*"u".repeat(257), "d", "user"),
            ("u", &*"d".repeat(65), "dbname"),
        ] {
            let failure = DatabaseId::new(0, user.to_owned(), dbname)
                .check(&limits)
                .unwrap_err();
            assert_eq!(failure.metadata["field"], field, "{failure}");
        }
    }
}
