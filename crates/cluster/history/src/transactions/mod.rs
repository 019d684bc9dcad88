//! What the readers of the history must know about transactions across shards
//! ([decision 75](../../../../../docs/decisions/0075-the-history-keeps-transactions-whole.md)).
//!
//! | file | holds |
//! | --- | --- |
//! | `ledger` | a shard's locks and commit records, as its log shows them |
//! | `releases` | the wait for the parts of acknowledged transactions that are still on their way |
//! | `torn` | the search for the transactions of which a recovery has lost a part |

#[cfg(test)]
pub(crate) mod examples;
pub(crate) mod ledger;
pub(crate) mod releases;
pub(crate) mod torn;

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::tables::owner_of;
use cirrus_kv::tables::timer_keys::is_timer_entry;
use cirrus_proto::internal::v1::Effect;

/// Returns the users whose keys or databases these effects change.
pub(crate) fn users_of(effects: &[Effect]) -> BTreeSet<Bytes> {
    owners_of(effects, |_| false)
}

/// Like [`users_of`], but also those whose timers or messages they change. A delivery may change
/// nothing else in its sender's shard.
pub(crate) fn users_with_timers_of(effects: &[Effect]) -> BTreeSet<Bytes> {
    owners_of(effects, |effect| {
        is_timer_entry(effect.table(), &effect.key)
    })
}

/// Returns the owners of the keys and databases that effects change. A page, a timer or a message
/// only counts if `also_counts` accepts its effect.
fn owners_of(effects: &[Effect], also_counts: fn(&Effect) -> bool) -> BTreeSet<Bytes> {
    let owners = effects
        .iter()
        .filter_map(|effect| owner_of(effect.table(), &effect.key, also_counts(effect)));
    owners.map(|owner| Bytes::copy_from_slice(&owner)).collect()
}
