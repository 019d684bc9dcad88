//! A state's tables in memory, for simulations. A flush writes all of them to one file, which
//! replaces the previous one.
//!
//! A damaged block is a few adjacent keys whose reads fail. The file lists these keys, so that the
//! damage outlasts a restart and is part of every copy, as it is with RocksDB's files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::{self as pb, Effect, Proposal, effect};
use cirrus_proto::merge::Direction;
use parking_lot::RwLock;
use prost::Message as _;

use super::empty_ranges::bounds;
use super::recent::Buffer;
use super::store::{Coverage, InMemory, Store, StoreScan, StoreSnapshot, applied};
use super::tables::{APPLIED, APPLIED_LOG_ID, APPLIED_MEMBERSHIP, NAMES, TABLES, table_name};
use super::{Applied, DropProgress, Leftovers, SimulatedDamage, StateStatistics, Visit};
use crate::StorageError;
use crate::durable_files::{create_directory, replace_file};

const FILE_NAME: &str = "TABLES";
/// The file begins with a checksum of the rest.
const CHECKSUM_BYTES: usize = 4;

/// The number of keys in a damaged block, unless its table ends before.
const BLOCK_KEYS: usize = 4;

/// Dropping a table's leftovers takes about this many steps, so that simulations also meet a part
/// of them.
const DROP_STEPS: usize = 4;

/// One of this many keys is cold: only the disk has it, unless it was read lately. So simulations
/// also run the code that waits for the disk.
const COLD_ONE_IN: u32 = 8;
/// Fewer keys stop a scan, so that some scans succeed.
const COLD_FOR_SCANS_ONE_IN: u32 = 8 * COLD_ONE_IN;
/// A prime, so that the cold keys use all slots. It is small, so that some keys are evicted before
/// their readers come back.
const CACHE_SLOTS: usize = 31;

/// Stands in for the block cache. It has the checksums of the cold keys that were read last.
#[derive(Default)]
struct Cache([AtomicU32; CACHE_SLOTS]);

impl Cache {
    fn slot(&self, checksum: u32) -> &AtomicU32 {
        &self.0[checksum as usize % CACHE_SLOTS]
    }

    fn misses(&self, key: &[u8], cold_one_in: u32) -> bool {
        let checksum = crc32c::crc32c(key);
        checksum.is_multiple_of(cold_one_in)
            && self.slot(checksum).load(Ordering::Relaxed) != checksum
    }

    fn fill(&self, key: &[u8], cold_one_in: u32) {
        let checksum = crc32c::crc32c(key);
        if checksum.is_multiple_of(cold_one_in) {
            self.slot(checksum).store(checksum, Ordering::Relaxed);
        }
    }
}

#[derive(Clone, Default)]
struct Table {
    values: BTreeMap<Bytes, Bytes>,
    /// The keys in damaged blocks.
    unreadable: BTreeSet<Bytes>,
}

/// The tables, in the order of [`NAMES`].
type Tables = [Table; NAMES.len()];

pub(super) struct MemoryStore {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    newest: RwLock<Arc<Tables>>,
    flushed: RwLock<Arc<Tables>>,
    /// Why all writes fail, as they may in RocksDB after a damaged block or a full disk.
    write_refusal: OnceLock<StorageError>,
    cache: Cache,
}

struct Snapshot<'store> {
    tables: Arc<Tables>,
    cache: &'store Cache,
}

impl MemoryStore {
    pub(super) fn open(disk: Arc<dyn Disk>, directory: &Path) -> Result<Self, StorageError> {
        create_directory(&*disk, directory)?;
        let tables = if disk.exists(&directory.join(FILE_NAME)) {
            Arc::new(read(&*disk, directory)?)
        } else {
            Arc::default()
        };

        let newest = RwLock::new(tables.clone());
        let flushed = RwLock::new(tables);
        Ok(MemoryStore {
            disk,
            directory: directory.to_owned(),
            newest,
            flushed,
            write_refusal: OnceLock::new(),
            cache: Cache::default(),
        })
    }

    fn check_writable(&self) -> Result<(), StorageError> {
        match self.write_refusal.get() {
            Some(refusal) => Err(refusal.clone()),
            None => Ok(()),
        }
    }

    pub(super) fn applied_of_checkpoint(
        disk: &dyn Disk,
        directory: &Path,
    ) -> Result<Applied, StorageError> {
        let tables = read(disk, directory)?;
        applied(|table, key| get(&tables, table, key))
    }
}

impl Store for MemoryStore {
    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError> {
        if self.cache.misses(key, COLD_ONE_IN) {
            return Ok(InMemory::Unknown);
        }
        get(&self.newest.read(), table, key).map(InMemory::Found)
    }

    fn scan_in_memory(
        &self,
        direction: Direction,
        table: &str,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<Coverage, StorageError> {
        let scan = StoreScan {
            direction,
            table,
            start,
            end,
            fills_cache: false,
            note_empty: &|_, _, _| {},
        };

        let mut coverage = Coverage::Complete;
        self.snapshot().scan(&scan, &mut |key, value| {
            if self.cache.misses(key, COLD_FOR_SCANS_ONE_IN) {
                coverage = Coverage::GaveUp;
                return ControlFlow::Break(());
            }
            visit(key, value)
        })?;
        Ok(coverage)
    }

    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = get(&self.newest.read(), table, key)?;
        self.cache.fill(key, COLD_ONE_IN);
        Ok(value)
    }

    fn flushed(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get(&self.flushed.read(), APPLIED, key)
    }

    fn write(&self, buffer: &Buffer) -> Result<u64, StorageError> {
        self.check_writable()?;
        let mut newest = self.newest.write();
        let tables = Arc::make_mut(&mut newest);
        for table in TABLES {
            let contents = &mut tables[position_of(table_name(table)?)?].values;
            for (key, value) in buffer.sorted(table) {
                match value {
                    Some(value) => {
                        contents.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
                    }
                    None => contents.remove(key),
                };
            }
        }

        let applied = &mut tables[position_of(APPLIED)?].values;
        if let Some(log_id) = &buffer.applied {
            applied.insert(
                Bytes::from_static(APPLIED_LOG_ID),
                log_id.encode_to_vec().into(),
            );
        }
        if let Some(membership) = &buffer.membership {
            applied.insert(
                Bytes::from_static(APPLIED_MEMBERSHIP),
                membership.encode_to_vec().into(),
            );
        }
        Ok(buffer.bytes as u64)
    }

    fn write_note(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.check_writable()?;
        let mut newest = self.newest.write();
        let applied = &mut Arc::make_mut(&mut newest)[position_of(APPLIED)?].values;
        applied.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.check_writable()?;
        let tables = self.newest.read().clone();
        write(&*self.disk, &self.directory, &tables).inspect_err(|error| {
            if StorageError::is_full_disk_in(&error.to_string()) {
                self.write_refusal.get_or_init(|| error.clone());
            }
        })?;
        *self.flushed.write() = tables;
        Ok(())
    }

    fn compact(&self, _: &str, _: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        // A deleted value takes no space here.
        Ok(None)
    }

    fn drop_leftovers(
        &self,
        leftovers: Leftovers,
        table: pb::Table,
        start: &[u8],
        room_bytes: u64,
    ) -> Result<DropProgress, StorageError> {
        self.check_writable()?;
        let position = position_of(table_name(table)?)?;
        let newest = self.newest.read().clone();
        let stored = &newest[position].values;
        let dropped_keys: Vec<Bytes> = stored
            .range::<[u8], _>(bounds(start, None))
            .map(|(key, _)| key.clone())
            .filter(|key| leftovers.contain(table, key))
            .take((stored.len() / 2).div_ceil(DROP_STEPS).max(1))
            .collect();

        // A compaction would write about as much as it drops.
        let entry_bytes = |key: &Bytes| (key.len() + stored[key].len()) as u64;
        let step_bytes: u64 = dropped_keys.iter().map(entry_bytes).sum();
        if step_bytes > room_bytes {
            let missing_bytes = step_bytes - room_bytes;
            return Ok(DropProgress::NoRoom { missing_bytes });
        }

        // Like a compaction, this also changes the flushed tables, whatever entry they are at.
        for tables in [&self.newest, &self.flushed] {
            let mut tables = tables.write();
            let values = &mut Arc::make_mut(&mut tables)[position].values;
            for key in &dropped_keys {
                values.remove(key);
            }
        }
        write(&*self.disk, &self.directory, &self.flushed.read())?;
        Ok(DropProgress::Advanced)
    }

    fn sequence_number(&self) -> u64 {
        0
    }

    fn has_snapshot_before(&self, _: u64) -> Result<bool, StorageError> {
        // A snapshot is a copy here, which nothing changes.
        Ok(false)
    }

    fn snapshot(&self) -> Box<dyn StoreSnapshot + '_> {
        Box::new(Snapshot {
            tables: self.newest.read().clone(),
            cache: &self.cache,
        })
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), StorageError> {
        self.flush()?;
        self.copy_flushed(directory)
    }

    fn copy_flushed(&self, directory: &Path) -> Result<(), StorageError> {
        create_directory(&*self.disk, directory)?;
        write(&*self.disk, directory, &self.flushed.read())
    }

    fn resume_compactions(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn statistics(&self) -> StateStatistics {
        let tables = self.newest.read();
        let bytes = tables
            .iter()
            .flat_map(|table| &table.values)
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>() as u64;
        let entries_estimate = key_count(&tables) as u64;
        StateStatistics {
            disk_bytes: bytes,
            memory_bytes: bytes,
            table_reader_bytes: 0,
            entries_estimate,
        }
    }

    fn simulate_damage(&self, damage: SimulatedDamage) -> Option<String> {
        let description = {
            let mut newest = self.newest.write();
            damage_block(Arc::make_mut(&mut newest), damage.choice)?
        };
        // If the disk fails now, the damage only lasts until the node restarts.
        let _ = self.flush();
        if damage.stops_writes {
            self.write_refusal.get_or_init(damaged_block);
        }
        Some(description)
    }

    fn has_simulated_damage(&self) -> bool {
        let tables = self.newest.read();
        tables.iter().any(|table| !table.unreadable.is_empty())
    }
}

impl StoreSnapshot for Snapshot<'_> {
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = get(&self.tables, table, key)?;
        self.cache.fill(key, COLD_ONE_IN);
        Ok(value)
    }

    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError> {
        if self.cache.misses(key, COLD_ONE_IN) {
            return Ok(InMemory::Unknown);
        }
        get(&self.tables, table, key).map(InMemory::Found)
    }

    fn scan(&self, scan: &StoreScan<'_>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        let table = &self.tables[position_of(scan.table)?];
        let range = bounds(scan.start, scan.end);
        let direction = scan.direction;
        let first_unreadable = direction
            .arrange(table.unreadable.range::<[u8], _>(range))
            .next();

        for (key, value) in direction.arrange(table.values.range::<[u8], _>(range)) {
            if first_unreadable.is_some_and(|unreadable| direction.compare(key, unreadable).is_ge())
            {
                break;
            }
            if scan.fills_cache {
                self.cache.fill(key, COLD_FOR_SCANS_ONE_IN);
            }
            if visit(key, value).is_break() {
                return Ok(());
            }
        }
        match first_unreadable {
            Some(_) => Err(damaged_block()),
            None => Ok(()),
        }
    }
}

fn key_count(tables: &Tables) -> usize {
    tables.iter().map(|table| table.values.len()).sum()
}

/// Makes a block unreadable, and says which. `choice` picks its first key among those of all
/// tables. Returns `None` if there are no keys.
fn damage_block(tables: &mut Tables, choice: u64) -> Option<String> {
    let mut skipped = choice.checked_rem(key_count(tables) as u64)? as usize;
    for (table, name) in tables.iter_mut().zip(NAMES) {
        if skipped >= table.values.len() {
            skipped -= table.values.len();
            continue;
        }
        let keys = table.values.keys().skip(skipped).take(BLOCK_KEYS);
        let block: Vec<Bytes> = keys.cloned().collect();
        let description = format!("the keys {block:?} of the table {name}");
        table.unreadable.extend(block);
        return Some(description);
    }
    None
}

fn damaged_block() -> StorageError {
    StorageError::Damaged("a block does not match its checksum".to_owned())
}

fn position_of(table: &str) -> Result<usize, StorageError> {
    let found = NAMES.iter().position(|name| *name == table);
    found.ok_or_else(|| StorageError::Damaged(format!("the state has no table {table}")))
}

fn get(tables: &Tables, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
    let table = &tables[position_of(table)?];
    if table.unreadable.contains(key) {
        return Err(damaged_block());
    }
    Ok(table.values.get(key).cloned())
}

/// Writes the tables as a list of effects. Each names its table by its position in [`NAMES`]. A
/// deletion stands for an unreadable key.
fn write(disk: &dyn Disk, directory: &Path, tables: &Tables) -> Result<(), StorageError> {
    let mut effects = Vec::new();
    for (contents, table) in tables.iter().zip(0..) {
        let effect_on = |key: &Bytes, change| Effect {
            table,
            key: key.clone(),
            change: Some(change),
        };
        for (key, value) in &contents.values {
            effects.push(effect_on(key, effect::Change::Put(value.clone())));
        }
        for key in &contents.unreadable {
            effects.push(effect_on(key, effect::Change::Delete(true)));
        }
    }

    let list = Proposal {
        effects,
        ..Proposal::default()
    };
    let bytes = list.encode_to_vec();
    let checked = [&crc32c::crc32c(&bytes).to_le_bytes(), &bytes[..]].concat();
    replace_file(disk, &directory.join(FILE_NAME), &checked)
}

fn read(disk: &dyn Disk, directory: &Path) -> Result<Tables, StorageError> {
    let path = directory.join(FILE_NAME);
    let damaged = || StorageError::Damaged(format!("{} is damaged", path.display()));
    let bytes = Bytes::from(
        disk.read(&path)
            .map_err(StorageError::file("read", &path))?,
    );

    let checksum = bytes.first_chunk::<CHECKSUM_BYTES>().ok_or_else(damaged)?;
    let encoded = bytes.slice(CHECKSUM_BYTES..);
    if crc32c::crc32c(&encoded) != u32::from_le_bytes(*checksum) {
        return Err(damaged());
    }
    let list = Proposal::decode(encoded).map_err(|_| damaged())?;

    let mut tables = Tables::default();
    for effect in list.effects {
        let contents = tables.get_mut(effect.table as usize).ok_or_else(damaged)?;
        if let Some(effect::Change::Put(value)) = effect.change {
            contents.values.insert(effect.key, value);
        } else {
            contents.unreadable.insert(effect.key);
        }
    }
    Ok(tables)
}
