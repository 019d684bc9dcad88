//! When users were erased, in this cluster and in those from whose backups it was restored. The
//! timers and messages that were waiting then must not give these users data again.
//!
//! | key | value |
//! | --- | --- |
//! | `former-erasures/` + the time of the restore | `StoredFormerErasures` |

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_kv::effect;
use cirrus_kv::tables::FORMER_ERASURES_PREFIX;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, StoredEncryption, StoredFormerErasures, Table};
use prost::Message as _;

use crate::reads::{Committed, Reads as _, decode};
use crate::record;

/// The times of all erasures, in Unix milliseconds.
#[derive(Debug)]
pub struct ErasureTimes {
    /// By the users' leaves in this cluster's key ring.
    pub own: BTreeMap<u64, u64>,
    /// Those of other key rings.
    pub former: Vec<StoredFormerErasures>,
    /// The latest of all; `None` if nobody was erased.
    pub latest_ms: Option<u64>,
}

impl ErasureTimes {
    pub(crate) fn read(reads: &Committed<'_>) -> Result<ErasureTimes, Failure> {
        let (encryption, _) = record::<StoredEncryption>(reads.0)?;
        let own = encryption.erased_at_ms;
        let mut latest_ms = own.values().copied().max();

        let mut former = Vec::new();
        for (_, stored) in reads.entries(FORMER_ERASURES_PREFIX.as_bytes())? {
            let erasures: StoredFormerErasures = decode("list of erasures", stored)?;
            latest_ms = latest_ms.max(erasures.erased_at_ms.values().copied().max());
            former.push(erasures);
        }
        Ok(ErasureTimes {
            own,
            former,
            latest_ms,
        })
    }
}

/// Returns the effect that gives a restored cluster the old one's erasures; `None` if there were
/// none. `restored` is the old cluster's record at the restored moment, and `latest` its last one.
pub fn inherit(
    restored: &StoredEncryption,
    latest: &StoredEncryption,
    salt: Bytes,
    now_ms: u64,
) -> Option<Effect> {
    let mut erasures = StoredFormerErasures {
        salt,
        erased_at_ms: restored.erased_at_ms.clone().into_iter().collect(),
    };
    // All restored timers are older than a later erasure, even if its time is not known.
    for (leaf, generation) in &latest.generations {
        if Some(generation) > restored.generations.get(leaf) {
            erasures.erased_at_ms.insert(*leaf, now_ms);
        }
    }
    if erasures.erased_at_ms.is_empty() {
        return None;
    }

    let key = format!("{FORMER_ERASURES_PREFIX}{now_ms:016x}");
    let stored = erasures.encode_to_vec();
    Some(effect::put(Table::Catalog, key.into(), stored.into()))
}
