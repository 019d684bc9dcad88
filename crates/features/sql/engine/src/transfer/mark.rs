//! Notes in an exported file which migrations it has had, so that an import repeats none.
//!
//! The mark is in the 20 bytes of SQLite's header that are reserved for expansion. SQLite ignores
//! them, and keeps them when it writes the file. VACUUM clears them, and so does an import. The
//! file format wants zeros there, so only a database that has had a migration gets a mark.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::v1::SqlSchema;
use sha2::{Digest as _, Sha256};

const MARK_AT: usize = 72;
const MAGIC: [u8; 4] = *b"Cirr";

/// How far an exported database's schema was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportMark {
    /// The numbers only have a meaning in the schema of this dbname.
    dbname_hash: [u8; 4],
    schema_version: u32,
    migration: u64,
}

impl ExportMark {
    /// Returns the mark for a database; `None` if it has had no migration.
    pub(super) fn of(dbname: &str, entry: &StoredDatabase) -> Option<ExportMark> {
        if entry.migration == 0 {
            return None;
        }
        Some(ExportMark {
            dbname_hash: hash(dbname),
            schema_version: u32::try_from(entry.schema_version).unwrap_or(u32::MAX),
            migration: entry.migration,
        })
    }

    /// Writes the mark into a file's first page.
    pub(super) fn write(&self, page: &mut [u8]) {
        let fields: [&[u8]; 4] = [
            &MAGIC,
            &self.dbname_hash,
            &self.schema_version.to_be_bytes(),
            &self.migration.to_be_bytes(),
        ];
        let mark = fields.concat();
        page[MARK_AT..MARK_AT + mark.len()].copy_from_slice(&mark);
    }

    /// Returns a file's mark, if it has one.
    pub fn read(file: &[u8]) -> Option<ExportMark> {
        let rest = file.get(MARK_AT..)?.strip_prefix(&MAGIC)?;
        let (dbname_hash, rest) = rest.split_first_chunk()?;
        let (schema_version, rest) = rest.split_first_chunk()?;
        let migration = rest.first_chunk()?;
        Some(ExportMark {
            dbname_hash: *dbname_hash,
            schema_version: u32::from_be_bytes(*schema_version),
            migration: u64::from_be_bytes(*migration),
        })
    }
}

fn hash(dbname: &str) -> [u8; 4] {
    let digest = Sha256::digest(dbname);
    [digest[0], digest[1], digest[2], digest[3]]
}

/// Returns the number of the last migration that a file has had, for an import that names none.
/// `schema` is that of the dbname under which the file is imported.
///
/// # Errors
/// `INVALID_FIELD` if the number is unknown, so that a migration could run twice or never.
pub fn last_migration_of_file(
    mark: Option<ExportMark>,
    dbname: &str,
    schema: Option<&SqlSchema>,
) -> Result<u64, Failure> {
    let own_mark = mark.filter(|mark| mark.dbname_hash == hash(dbname));
    let Some(schema) = schema else {
        return Ok(own_mark.map_or(0, |mark| mark.migration));
    };

    if let Some(mark) = own_mark {
        let version = u64::from(mark.schema_version);
        let mut withdrawn = schema.withdrawn_versions.iter();
        if withdrawn.any(|withdrawn| withdrawn.version == version) {
            let cause = format!("the file has the withdrawn version {version} of the schema");
            return Err(unknown_migration(&cause, schema));
        }
        return Ok(mark.migration);
    }

    if schema.migrations.is_empty() {
        return Ok(0);
    }
    // A tool's history table proves nothing, since it lacks the migrations that Cirrus has run.
    let cause = match mark {
        Some(_) => "the file was exported from a database with another name",
        None => "the file does not say which migrations it has had",
    };
    Err(unknown_migration(cause, schema))
}

fn unknown_migration(cause: &str, schema: &SqlSchema) -> Failure {
    let dbname = &schema.dbname;
    let newest = schema.migrations.last().map_or(0, |newest| newest.number);
    let problem = format!(
        "is required, because {cause}; the schema of {dbname} has migrations up to number \
         {newest}, so name the last one that the file has had, or 0 if it has had none \
         beyond those in its migration tool's history table (on the command line: \
         --last-migration N)"
    );
    Failure::invalid_field("migration", problem)
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat, SqlWithdrawnVersion};

    use super::*;

    fn exported(dbname: &str, schema_version: u64, migration: u64) -> Option<ExportMark> {
        let entry = StoredDatabase {
            schema_version,
            migration,
            ..StoredDatabase::default()
        };
        let mut page = [0; 512];
        ExportMark::of(dbname, &entry)?.write(&mut page);
        assert!(page[92..].iter().all(|byte| *byte == 0));
        ExportMark::read(&page)
    }

    #[test]
    fn an_import_knows_the_last_migration_or_is_refused() {
        let mut schema = SqlSchema {
            migrations: vec![SqlMigration::default()],
            withdrawn_versions: vec![SqlWithdrawnVersion {
                version: 3,
                ..Default::default()
            }],
            ..Default::default()
        };
        let last =
            |mark, schema: Option<&SqlSchema>| last_migration_of_file(mark, "shop", schema).ok();

        assert_eq!(last(exported("shop", 2, 7), Some(&schema)), Some(7));
        assert_eq!(exported("shop", 1, 0), None);
        assert_eq!(last(exported("shop", 2, 7), None), Some(7));
        assert_eq!(last(exported("blog", 2, 7), None), Some(0));
        for unknown in [None, exported("blog", 2, 7), exported("shop", 3, 7)] {
            assert_eq!(last(unknown, Some(&schema)), None, "{unknown:?}");
        }

        schema.migrations[0].set_format(SqlMigrationFormat::Prisma);
        assert_eq!(last(None, Some(&schema)), None);
    }
}
