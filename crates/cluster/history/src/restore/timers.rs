//! Counts the timers and messages that a restore has loaded, and pauses them if it is asked to.
//! They may have run in the old cluster since.

use bytes::Bytes;
use cirrus_encryption::Keys;
use cirrus_kv::tables::timer_keys::{RECORDS, id_of_record};
use cirrus_kv::{effect, timers};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ReadState, Table};
use cirrus_routing::ReplicaReader;

use super::loader::Loader;

/// Returns the number of timers and messages in the cluster, and pauses them if `pauses` is set.
/// The cluster must still be closed.
pub(super) async fn count_and_pause(
    reader: &ReplicaReader,
    keys: &Keys,
    mut loader: Loader<'_>,
    pauses: bool,
) -> Result<u64, Failure> {
    let mut count = 0;
    for shard_id in 1..=loader.map.shard_count() {
        let mut next_key = Some(Bytes::from_static(&[RECORDS]));
        while let Some(start) = next_key.filter(|key| key.starts_with(&[RECORDS])) {
            let request = ReadState {
                table: Table::Objects.into(),
                start,
                ..ReadState::default()
            };
            let page = reader.read_state(shard_id, request).await?;

            for pair in &page.pairs {
                let Some(id) = id_of_record(&pair.key) else {
                    continue;
                };
                // The record of an erased user opens as a deletion.
                let opened = keys.open_effect(pair)?;
                let Some(record) = effect::value_after(&opened) else {
                    continue;
                };
                count += 1;
                if pauses {
                    for effect in timers::pause(&id, record)? {
                        loader.push(shard_id, effect).await?;
                    }
                }
            }
            next_key = page.next_key;
        }
    }

    loader.flush().await?;
    Ok(count)
}
