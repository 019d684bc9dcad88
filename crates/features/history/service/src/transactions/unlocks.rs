//! Waits for the unlocks of transactions. A client gets its answer at the commit, before the other
//! shards' logs have their parts.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::transactions::locks;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::internal::v1::{ReadState, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use cirrus_routing::{REQUEST_TIMEOUT, ReplicaReader};
use tokio::time::Instant;

use super::ledger::{Ledger, LockId};

const RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(5), Duration::from_millis(200)).without_margin();

/// Waits for the unlocks that end the present locks on users in the wanted slots, if they were
/// taken up to `until_ms`. Fails with DEADLINE_EXCEEDED if one of them stays.
pub(crate) async fn await_unlocks(
    reader: &ReplicaReader,
    is_wanted: impl Fn(SlotRange) -> bool,
    until_ms: u64,
) -> Result<(), Failure> {
    let mut retries = RETRY.start_until(Instant::now() + REQUEST_TIMEOUT);
    let mut previously_held: Option<BTreeSet<LockId>> = None;
    loop {
        // The shards are looked up each time, since a split takes locks along.
        let ends = reader.log_ends(&is_wanted).await?;
        let reading: Vec<_> = ends
            .iter()
            .map(|end| read_locks(reader, end.shard_id))
            .collect();
        let ledgers = futures::future::try_join_all(reading).await?;
        let mut held: BTreeSet<_> = ledgers
            .iter()
            .flat_map(|ledger| ledger.locks_on(&is_wanted, until_ms))
            .collect();

        // Locks that were taken during the wait do not count, or a busy shard would never end it.
        if let Some(previously_held) = &previously_held {
            held.retain(|lock| previously_held.contains(lock));
        }
        let Some(first_lock) = held.first().copied() else {
            return Ok(());
        };
        previously_held = Some(held);

        if !retries.can_retry() {
            let text = format!(
                "timed out waiting for transaction {}, which still holds a lock; retry the \
                 request, and see `cirrus status` if the error persists",
                transaction_text(first_lock.transaction_id)
            );
            return Err(Failure::new(Reason::DeadlineExceeded, text));
        }
        retries.pause().await;
    }
}

async fn read_locks(reader: &ReplicaReader, shard_id: u32) -> Result<Ledger, Failure> {
    let mut ledger = Ledger::default();
    let request = ReadState {
        table: Table::Meta.into(),
        start: Bytes::from_static(locks::PREFIX),
        ..ReadState::default()
    };
    let mut scan = reader.scan(shard_id, request);
    while let Some(pairs) = scan.next_page().await? {
        ledger.apply(&pairs)?;
    }
    Ok(ledger)
}
