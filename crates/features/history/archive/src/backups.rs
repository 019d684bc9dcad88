//! Manifests, and the chunks of the bases that they name.

use bytes::Bytes;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{
    Base, Chunk, Effect, LogCursor, Manifest, ShardBackup, StatePage, Table,
};
use cirrus_proto::v1::Backup;
use cirrus_proto::{Failure, Reason};

use crate::blocks::{self, Block, HEADER_BYTES_MAX};
use crate::{Archive, Swap};

pub(crate) const BACKUPS: &str = "backups";
pub(crate) const BASES: &str = "bases";
/// A chunk's description has this much of its first and last key.
const KEY_BYTES_KEPT: usize = 64;

pub(crate) fn manifest_name(number: u64) -> String {
    format!("{BACKUPS}/{number:06}")
}

pub(crate) fn chunk_name(base: &Base, chunk: &Chunk) -> String {
    format!(
        "{BASES}/{}/{:06}-{:016x}",
        base.start.unwrap_or_default().shard_id,
        base.backup_number,
        chunk.id
    )
}

/// Returns the number of the backup for which a chunk was written.
pub(crate) fn backup_of_chunk(name: &str) -> Option<u64> {
    let (_folder, file_name) = name.rsplit_once('/')?;
    let (number, _chunk_id) = file_name.split_once('-')?;
    number.parse().ok()
}

/// Returns the number of the backup whose manifest has this name.
fn backup_of_manifest(name: &str) -> Option<u64> {
    let (_folder, number) = name.rsplit_once('/')?;
    number.parse().ok()
}

/// Returns as much of a pair's key as a chunk's description has. Without a pair, that is empty.
fn key_beginning(pair: Option<&Effect>) -> Bytes {
    let Some(pair) = pair else {
        return Bytes::new();
    };
    let length = pair.key.len().min(KEY_BYTES_KEPT);
    Bytes::copy_from_slice(&pair.key[..length])
}

/// Describes a chunk or a block, except for its size.
pub(crate) fn describe_pairs(id: u64, table: Table, pairs: &[Effect]) -> Chunk {
    Chunk {
        id,
        table: table.into(),
        first_key: key_beginning(pairs.first()),
        last_key: key_beginning(pairs.last()),
        bytes: 0,
    }
}

/// Returns the place up to which a backup needs a shard's log.
pub fn end_of(shard: &ShardBackup) -> LogCursor {
    shard.log.and_then(|log| log.end).unwrap_or_default()
}

/// Returns the place in a shard's log up to which a backup includes everything. All changes after
/// the backup's time come after it.
pub fn included_by(shard: &ShardBackup) -> LogCursor {
    shard.included.unwrap_or_else(|| end_of(shard))
}

/// Returns the earliest moment for which a restore may begin at a backup. That is the backup's own
/// time, unless a clock has gone back before it was made, so that it includes changes with later
/// times.
pub fn usable_from_ms(manifest: &Manifest) -> u64 {
    manifest
        .shards
        .iter()
        .map(|shard| included_by(shard).clock_ms)
        .fold(manifest.at_ms, u64::max)
}

/// Returns a shard's base, and the cursor from which the log completes it. The cursor has the slots
/// that the shard had in the backup.
pub fn base_of(shard: &ShardBackup) -> (Base, LogCursor) {
    let base = shard.base.clone().unwrap_or_default();
    let start = LogCursor {
        slots: end_of(shard).slots,
        ..base.start.unwrap_or_default()
    };
    (base, start)
}

impl Archive {
    /// Returns the numbers of the complete backups, in ascending order.
    pub async fn backup_numbers(&self) -> Result<Vec<u64>, Failure> {
        let files = self.list(BACKUPS).await?;
        let mut numbers: Vec<u64> = files
            .iter()
            .filter_map(|file| backup_of_manifest(&file.name))
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the URL of the last successor that has a complete backup, if there is one. This
    /// archive then lacks all changes since a recovery.
    pub async fn superseded_by(&self) -> Result<Option<String>, Failure> {
        let mut newest_url = None;
        let mut successor = self.successor();
        while successor.marker().await?.is_some() {
            if !successor.backup_numbers().await?.is_empty() {
                newest_url = Some(successor.url().to_owned());
            }
            successor = successor.successor();
        }
        Ok(newest_url)
    }

    /// Returns a backup's manifest.
    pub async fn manifest(&self, number: u64) -> Result<Manifest, Failure> {
        self.read(&manifest_name(number)).await
    }

    /// Returns the intact manifests from the oldest to the newest, and the numbers of the damaged
    /// ones.
    pub async fn manifests(&self) -> Result<(Vec<Manifest>, Vec<u64>), Failure> {
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for number in self.backup_numbers().await? {
            match self.read_if_present(&manifest_name(number)).await {
                Ok(Some(manifest)) => intact.push(manifest),
                // The backup has just been pruned.
                Ok(None) => {}
                Err(failure) if failure.reason == Reason::ArchiveDamaged => damaged.push(number),
                Err(failure) => return Err(failure),
            }
        }
        Ok((intact, damaged))
    }

    /// Returns the newest intact backup up to a time. If all are later, returns the oldest one, and
    /// if there is none, `None`.
    pub async fn nearest_manifest(&self, at_ms: u64) -> Result<Option<Manifest>, Failure> {
        let mut oldest = None;
        let mut damage = None;
        for number in self.backup_numbers().await?.into_iter().rev() {
            let name = manifest_name(number);
            match self.read_if_present::<Manifest>(&name).await {
                Ok(Some(manifest)) if usable_from_ms(&manifest) <= at_ms => {
                    return Ok(Some(manifest));
                }
                Ok(Some(manifest)) => oldest = Some(manifest),
                // The backup has just been pruned.
                Ok(None) => {}
                // An earlier backup and the log lead to the same moments.
                Err(failure) if failure.reason == Reason::ArchiveDamaged => damage = Some(failure),
                Err(failure) => return Err(failure),
            }
        }

        // No intact backup is early enough, but a damaged one may have been.
        match damage {
            Some(failure) => Err(failure),
            None => Ok(oldest),
        }
    }

    /// Returns the newest backup up to a time. Fails with HISTORY_PURGED if there is none.
    pub async fn manifest_until(&self, at_ms: u64) -> Result<Manifest, Failure> {
        let text = match self.nearest_manifest(at_ms).await? {
            Some(manifest) if usable_from_ms(&manifest) <= at_ms => return Ok(manifest),
            Some(oldest) => {
                let asked = cirrus_proto::time_with_ms(at_ms);
                let first = cirrus_proto::time_with_ms(usable_from_ms(&oldest));
                format!(
                    "{asked} is before the oldest backup at {}, which dates from {first}; choose \
                     a later time",
                    self.url()
                )
            }
            None => format!(
                "{} has no complete backup; check the URL, or wait until a backup is complete",
                self.url()
            ),
        };
        Err(Failure::new(Reason::HistoryPurged, text))
    }

    /// Completes a backup. Fails with ARCHIVE_DAMAGED if a file that it needs is missing. Fills in
    /// the manifest's `bytes`.
    ///
    /// An intact manifest never changes, since its moment has been offered for restores. If an
    /// earlier attempt has written one, `manifest` becomes that one. Fails with NOT_LEADER if
    /// another leader writes it at the same time.
    pub async fn write_manifest(&self, manifest: &mut Manifest) -> Result<(), Failure> {
        let name = manifest_name(manifest.number);
        let (written, precondition) = self.read_for_swap(&name).await?;
        if let Some(written) = written {
            *manifest = written;
            return self.check_complete(manifest).await.map(drop);
        }

        manifest.bytes = self.check_complete(manifest).await?;
        match self
            .compare_and_swap(&name, precondition, manifest.clone())
            .await?
        {
            Swap::Done => Ok(()),
            Swap::Conflict => Err(Failure::new(
                Reason::NotLeader,
                format!(
                    "the leader has changed, and another node now writes the backup file \
                     {}/{name}; check the backup with `cirrus backup status`",
                    self.url()
                ),
            )),
        }
    }

    /// Writes consecutive pairs of one table as a chunk of a base, and returns the chunk's
    /// description.
    pub async fn write_chunk(
        &self,
        base: &Base,
        table: Table,
        page: StatePage,
    ) -> Result<Chunk, Failure> {
        // A deposed leader may still be writing. With random names, it cannot replace its
        // successor's files.
        let chunk = describe_pairs(rand::random(), table, &page.pairs);
        let name = chunk_name(base, &chunk);

        // Readers only look for blocks in a base with a tag index.
        let bytes = if base.has_tag_index {
            let file_name = name.clone();
            let encoding = threads::spawn_blocking(move || blocks::encode(&file_name, table, page));
            let file = encoding.await?;
            self.write_encoded(&name, file).await?
        } else {
            self.write(&name, page).await?
        };
        Ok(Chunk { bytes, ..chunk })
    }

    /// Returns the pairs in a chunk.
    pub async fn read_chunk(&self, base: &Base, chunk: &Chunk) -> Result<Vec<Effect>, Failure> {
        let page: StatePage = self.read(&chunk_name(base, chunk)).await?;
        Ok(page.pairs)
    }

    /// Returns the pairs in the wanted blocks of a chunk, which are described like chunks. Returns
    /// all pairs if the chunk is tiny, or has no blocks.
    pub async fn read_blocks(
        &self,
        base: &Base,
        chunk: &Chunk,
        is_wanted: impl Fn(&Chunk) -> bool,
    ) -> Result<Vec<Effect>, Failure> {
        let Some(mut blocks) = self.read_block_index(base, chunk).await? else {
            return self.read_chunk(base, chunk).await;
        };
        blocks.retain(|block| is_wanted(&block.description));

        let name = chunk_name(base, chunk);
        let ranges = blocks.iter().map(|block| block.range.clone()).collect();
        let contents = self.fetch_ranges(&name, ranges).await?;

        let archive = self.clone();
        let decoding = threads::spawn_blocking(move || {
            let mut pairs = Vec::new();
            for (block, bytes) in blocks.iter().zip(contents) {
                let decoded = block.decode(&name, &bytes);
                pairs.extend(decoded.map_err(|problem| archive.damaged(&name, problem))?);
            }
            Ok(pairs)
        });
        decoding.await?
    }

    /// Returns a chunk's blocks; `None` if the chunk is to be read whole.
    async fn read_block_index(
        &self,
        base: &Base,
        chunk: &Chunk,
    ) -> Result<Option<Vec<Block>>, Failure> {
        if !base.has_tag_index || chunk.bytes <= HEADER_BYTES_MAX {
            return Ok(None);
        }

        // A store refuses a range beyond the end of a file, which would look like an outage.
        let name = chunk_name(base, chunk);
        let file_bytes = self.size_of(&name).await?;
        if file_bytes != chunk.bytes {
            let problem = format!(
                "is damaged: it has {file_bytes} bytes instead of {}; use another backup, or \
                 create a new full backup",
                chunk.bytes
            );
            return Err(self.damaged(&name, problem));
        }

        let header_range = 0..HEADER_BYTES_MAX;
        let header = self.fetch_ranges(&name, vec![header_range]).await?.concat();
        if !blocks::has_blocks(&header) {
            return Ok(None);
        }
        blocks::decode_index(&name, &header, file_bytes)
            .map(Some)
            .map_err(|problem| self.damaged(&name, problem))
    }

    /// Whether a chunk may have keys with this prefix.
    pub fn may_have_prefix(chunk: &Chunk, prefix: &[u8]) -> bool {
        // The description has only the beginnings of its keys, so the prefix is cut likewise.
        let prefix = &prefix[..prefix.len().min(KEY_BYTES_KEPT)];
        let ends_before = &chunk.last_key[..] < prefix;
        let begins_after = &chunk.first_key[..] > prefix && !chunk.first_key.starts_with(prefix);
        !ends_before && !begins_after
    }

    /// Whether a chunk may have this key.
    pub fn may_have_key(chunk: &Chunk, key: &[u8]) -> bool {
        &chunk.first_key[..] <= key && Archive::may_have_prefix(chunk, key)
    }

    /// Describes a backup for clients.
    pub fn summary(&self, manifest: &Manifest) -> Backup {
        let Manifest {
            number,
            at_ms,
            automatic,
            bytes,
            new_bytes,
            ..
        } = *manifest;
        // One of the shards is the catalog, which does not count.
        let shard_count = manifest.shards.len().saturating_sub(1) as u32;
        Backup {
            url: self.url().to_owned(),
            number,
            at_ms,
            bytes,
            new_bytes,
            shard_count,
            automatic,
        }
    }
}
