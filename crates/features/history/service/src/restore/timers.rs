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
        let request = ReadState {
            table: Table::Objects.into(),
            start: Bytes::from_static(&[RECORDS]),
            ..ReadState::default()
        };
        let mut scan = reader.scan(shard_id, request);
        while let Some(pairs) = scan.next_page().await? {
            for pair in &pairs {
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
        }
    }

    loader.flush().await?;
    Ok(count)
}
