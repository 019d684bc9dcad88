//! Where the catalog keeps its records about rights, secrets and keys.

use crate::internal::v1::{SecurityRecord, Table};

impl SecurityRecord {
    /// Returns the record's key in `TABLE_CATALOG`.
    pub const fn key(self) -> &'static [u8] {
        match self {
            SecurityRecord::Unspecified => b"security/",
            SecurityRecord::Access => b"security/access",
            SecurityRecord::Secrets => b"security/secrets",
            SecurityRecord::Encryption => b"security/encryption",
        }
    }

    /// Whether an entry of a shard's state must stay out of backups.
    pub fn is_secret(table: Table, key: &[u8]) -> bool {
        table == Table::Catalog && key == SecurityRecord::Secrets.key()
    }
}
