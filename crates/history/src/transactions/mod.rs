//! What the readers of the history must know about transactions across shards
//! ([decision 75](../../../../docs/decisions/0075-the-history-keeps-transactions-whole.md)).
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
use cirrus_engine::tables::owner_of;
use cirrus_proto::internal::v1::Effect;

/// Returns the users whose data these effects change.
pub(crate) fn users_of(effects: &[Effect]) -> BTreeSet<Bytes> {
    let owners = effects.iter().filter_map(|effect| owner_of(effect.table(), &effect.key, false));
    owners.map(|owner| Bytes::copy_from_slice(&owner)).collect()
}
