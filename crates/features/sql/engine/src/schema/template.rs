//! Creates a database by copying pages, instead of running its schema's statements.
//!
//! The pages are those of an earlier creation on this node, from before its request's first
//! statement. They are only kept if nothing of that request can have gone into them: neither its
//! time, its random numbers, its counts of changes nor its pragmas.

use std::sync::OnceLock;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use prost::Message as _;

use super::{LARGE_FROM_BYTES, Schema};
use crate::DatabaseId;
use crate::change_counts::ChangeCounts;
use crate::sqlite::file::File;
use crate::sqlite::session::Session;
use crate::storage::page;

/// A template may be this much larger than its schema, with which it stays in memory.
const EXTRA_BYTES_MAX: usize = 64 * 1024;

/// A new database of one schema version.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    /// The limits within which it was created.
    limits: SqlLimits,
    /// All pages, in their stored form.
    pages: Vec<Bytes>,
    /// Whether its stored SQL may have double-quoted strings.
    pub(crate) may_have_strings: bool,
}

/// Unset until a database has been created, and `None` if that one was unfit as a template.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedTemplate(OnceLock<Option<Template>>);

/// A template follows from its schema, and so makes no difference between two schemas.
impl PartialEq for CachedTemplate {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Template {
    /// Writes the pages to an empty file, as SQLite would have.
    pub(crate) fn copy_to(&self, file: &mut File) {
        debug_assert_eq!(file.bytes(), 0, "only a new database gets a template");

        let mut contents = vec![0; self.limits.page_bytes];
        for stored in &self.pages {
            let is_page = page::decode(stored, &mut contents);
            assert!(is_page, "a template has encoded its pages itself");
            file.write(file.bytes(), &contents)
                .expect("a file takes whole pages");
        }
    }
}

/// Whether this is the entry of a database that does not exist yet.
fn is_missing(entry: &StoredDatabase) -> bool {
    entry.generation == 0 && entry.page_count == 0 && entry.schema_version == 0
}

impl Schema {
    /// Returns the pages that an upgrade of this database would write, if they are known.
    pub(crate) fn template_for(
        &self,
        entry: &StoredDatabase,
        limits: &SqlLimits,
    ) -> Option<&Template> {
        let template = self.template.0.get()?.as_ref()?;
        (is_missing(entry) && template.limits == *limits).then_some(template)
    }

    /// Upgrades the session's database, and may keep a new one as the template. For that, a missing
    /// database must have a new connection. `limits` are those of the node.
    ///
    /// If this fails with `SCHEMA_UPGRADE_FAILED`, the written pages must be dropped.
    pub(crate) fn upgrade(
        &self,
        session: &Session<'_>,
        id: &DatabaseId,
        entry: &StoredDatabase,
        limits: &SqlLimits,
    ) -> Result<(), Failure> {
        let is_first_creation = is_missing(entry) && self.template.0.get().is_none();
        let may_record = is_first_creation && is_untouched(session);

        self.run_upgrade(session, id, entry)?;

        if may_record {
            let template = self.record(session, limits);
            // Another thread may have been quicker, with the same pages.
            self.template.0.get_or_init(|| template);
        }
        Ok(())
    }

    /// Returns the database that has just been created, unless it is large or another one could
    /// differ.
    fn record(&self, session: &Session<'_>, limits: &SqlLimits) -> Option<Template> {
        if !session.is_deterministic() || session.file_bytes() >= LARGE_FROM_BYTES {
            return None;
        }

        let pages = session.encode_new_file()?;
        let size_bytes: usize = pages.iter().map(Bytes::len).sum();
        if size_bytes > self.stored.encoded_len() + EXTRA_BYTES_MAX {
            return None;
        }
        Some(Template {
            limits: *limits,
            pages,
            may_have_strings: session.facts().double_quoted_strings,
        })
    }
}

/// Whether the request has set nothing on its connection that an upgrade would see. A pragma at its
/// beginning is compiled before the upgrade, and that may be enough for it to take effect.
fn is_untouched(session: &Session<'_>) -> bool {
    let facts = session.facts();
    let has_other_pragma = facts.pragma && !facts.switches_foreign_keys;
    let has_counts = ChangeCounts::of(session.connection()) != ChangeCounts::default();
    !has_other_pragma && !has_counts
}
