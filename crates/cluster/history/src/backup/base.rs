//! Copies the states of the shards that this node leads, for a running backup.
//!
//! Each chunk is read from a snapshot of its own, and is noted in the shard once it is written. No
//! snapshot stays open, and any leader can write the next chunk. The chunks show different moments,
//! but effects are plain puts and deletes: applying the log from before the first chunk to after
//! the last one makes them exactly the state at the end.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::tables;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{ArchivedLogProgress, BackupTarget, Base, ReadState, Table};
use cirrus_proto::settings::BACKUP_MIB_PER_SECOND;
use cirrus_replication::Shard;
use cirrus_routing::{ClusterView, read_page};
use tokio::time::Instant;

use super::archiver::{Archiver, Archivers, note};

/// Returns the base if the archived log continues it. It does not after a gap, nor if the shard has
/// inherited the base in a split.
pub(super) fn continued_by(base: Option<Base>, log: &ArchivedLogProgress) -> Option<Base> {
    let shard_id = log.end.unwrap_or_default().shard_id;
    base.filter(|base| {
        base.start
            .is_some_and(|start| start.shard_id == shard_id && start.index >= log.unbroken_after)
    })
}

pub(super) fn is_complete(base: &Base) -> bool {
    base.next_table() == Table::Unspecified
}

pub(super) fn bytes_of(base: &Base) -> u64 {
    base.chunks.iter().map(|chunk| chunk.bytes).sum()
}

/// Whether a base will do for the target's last backup. An older one does until the log after it is
/// larger than itself, or a user is erased.
pub(super) fn serves(base: &Base, log: &ArchivedLogProgress, target: &BackupTarget) -> bool {
    let may_be_older = !target.running.is_some_and(|running| running.full)
        && !base.precedes_erasure
        && log.bytes.saturating_sub(base.log_bytes_before) <= bytes_of(base);
    is_complete(base) && (base.backup_number == target.last_number || may_be_older)
}

/// The task that copies the states to one URL.
pub(super) struct BaseCopy {
    cluster: Arc<ClusterView>,
    archivers: Arc<Archivers>,
    archiver: Arc<Archiver>,
}

impl BaseCopy {
    pub(super) fn new(
        cluster: &Arc<ClusterView>,
        archivers: &Arc<Archivers>,
        archiver: &Arc<Archiver>,
    ) -> Self {
        BaseCopy {
            cluster: cluster.clone(),
            archivers: archivers.clone(),
            archiver: archiver.clone(),
        }
    }

    async fn copy(&self, target: &BackupTarget, shard: &Arc<Shard>) -> Result<(), Failure> {
        let archiver = &self.archiver;
        let (log, base) = archiver.notes(shard).await?;
        // The log must be kept and archived from before the first chunk on.
        let Some(log) = log.filter(|log| log.end.is_some_and(|end| end.shard_id == shard.id()))
        else {
            return Ok(());
        };
        let mut base = match continued_by(base, &log) {
            Some(base) if serves(&base, &log, target) => return Ok(()),
            Some(base) if base.backup_number == target.last_number => base,
            _ => Base {
                backup_number: target.last_number,
                start: Some(self.cluster.with_slots(shard.position())),
                next_table: tables::backed_up()
                    .next()
                    .unwrap_or(Table::Unspecified)
                    .into(),
                log_bytes_before: log.bytes,
                ..Base::default()
            },
        };
        while !is_complete(&base) {
            let began = Instant::now();
            let table = base.next_table();
            let request = ReadState {
                table: table.into(),
                start: base.next_key.clone(),
                ..ReadState::default()
            };
            let (mut page, read_bytes) = read_page(shard.clone(), request).await?;
            base.last_index = base.last_index.max(page.index);
            let next_key = page.next_key.take();
            if !page.pairs.is_empty() {
                let chunk = archiver
                    .checked()
                    .await?
                    .write_chunk(&base, table, page)
                    .await?;
                metrics::counter!("cirrus_archive_bytes_total").increment(chunk.bytes);
                base.chunks.push(chunk);
            }
            if next_key.is_none() {
                base.set_next_table(
                    tables::backed_up()
                        .skip_while(|earlier| *earlier != table)
                        .nth(1)
                        .unwrap_or(Table::Unspecified),
                );
            }
            // The end of a small table is not worth a log entry.
            let is_noted = next_key.is_some() || is_complete(&base);
            base.next_key = next_key.unwrap_or_default();
            if is_noted {
                note(shard, archiver.archive_id, Some(Note::Base(base.clone()))).await?;
            }
            archiver
                .shards
                .lock()
                .entry(shard.id())
                .and_modify(|report| report.copied_bytes = bytes_of(&base));
            archiver.note_outcome(Self::NAME, Ok(()));
            let bytes_per_second = self.cluster.layout().setting(&BACKUP_MIB_PER_SECOND) << 20;
            tokio::time::sleep_until(
                began + Duration::from_secs_f64(read_bytes as f64 / bytes_per_second as f64),
            )
            .await;
        }
        archiver.awaited.lock().insert(shard.id());
        Ok(())
    }
}

impl Task for BaseCopy {
    const NAME: &str = "copying the data";
    const CADENCE: Cadence = Cadence::every_ms(100).backoff_ms(600);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(target) = self
            .archivers
            .target_of(&self.archiver)
            .filter(|target| target.running.is_some())
        else {
            return Ok(Next::Period);
        };
        let mut outcome = Ok(());
        for shard in self.archivers.led_shards().into_values() {
            let is_ready = self
                .archiver
                .shards
                .lock()
                .get(&shard.id())
                .is_some_and(|report| report.ready_for == target.last_number);
            if !is_ready {
                outcome = outcome.and(self.copy(&target, &shard).await);
            }
        }
        outcome.map(|()| Next::Period)
    }

    fn report(&mut self, failure: Option<&Failure>, _: bool) {
        self.archiver
            .note_outcome(Self::NAME, failure.cloned().map_or(Ok(()), Err));
    }
}
