//! Frees pages.

use cirrus_kv::{Transaction, collections};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::SweepOutcome;

/// Deletes some pages that no database and no collection uses.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn sweep_pages(transaction: &mut Transaction<'_>) -> Result<SweepOutcome, Failure> {
    let of_databases = cirrus_sql::sweep_page_sets(transaction)?;
    let of_collections = collections::sweep(transaction)?;
    Ok(SweepOutcome {
        removed: of_databases.removed + of_collections.removed,
        more: of_databases.more || of_collections.more,
    })
}
