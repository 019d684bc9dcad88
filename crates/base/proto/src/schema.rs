//! Converts between a stored schema and what clients see of it.

use crate::internal::v1::StoredSchema;
use crate::v1::SqlSchema;

/// Leaves out the plan, which only nodes need.
impl From<StoredSchema> for SqlSchema {
    fn from(stored: StoredSchema) -> Self {
        SqlSchema {
            dbname: stored.dbname,
            version: stored.version,
            ddl: stored.ddl,
            migrations: stored.migrations,
            created_at_ms: stored.created_at_ms,
            foreign_keys: stored.foreign_keys,
            rollout: None,
        }
    }
}

/// Returns the schema without a plan, as version 0.2 would have stored it.
impl From<SqlSchema> for StoredSchema {
    fn from(public: SqlSchema) -> Self {
        StoredSchema {
            dbname: public.dbname,
            version: public.version,
            ddl: public.ddl,
            migrations: public.migrations,
            created_at_ms: public.created_at_ms,
            foreign_keys: public.foreign_keys,
            plan: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::internal::v1::SqlUpgradePlan;
    use crate::v1::SqlMigration;

    /// Version 0.2 knows only the public message.
    #[test]
    fn both_messages_have_the_same_numbers() {
        let stored = StoredSchema {
            dbname: "book".into(),
            version: 2,
            ddl: "CREATE TABLE pages (text)".into(),
            migrations: vec![SqlMigration::default()],
            created_at_ms: 3,
            foreign_keys: true,
            plan: Some(SqlUpgradePlan::default()),
        };
        let decoded = SqlSchema::decode(&stored.encode_to_vec()[..]).unwrap();
        assert_eq!(decoded, SqlSchema::from(stored));
    }
}
