//! Changes to one user's collections that are too large for a log entry.
//!
//! Such a change runs on a snapshot, and copies each page on its first write. The copies have
//! numbers above the collection's `last_page`, so they can be stored in many commands while
//! readers see the old tree. One small commit then switches the keys to their new roots.
//!
//! ```text
//! command   root's children   last_page   free_lists   pages      free list 1   record
//!           1 2 3             3           0            1 2 3      -             -
//! stage     1 2 3             3           0            1 2 3 4    "1 2"         staged
//! commit    4 3               4           1            1 2 3 4    "1 2"         retired
//! sweep     4 3               4           1            3 4        -             -
//! ```
//!
//! Without the commit, a sweep would have deleted page 4 and the list, since the key counts
//! neither.
//!
//! Invariants:
//! 1. Pages are only staged while their set's owner has the version of the snapshot, so they
//!    overwrite no page that is in use.
//! 2. A change commits only if all keys that it has read are unchanged, and its sets' records still
//!    have its tag. So no other change and no sweep has touched its pages.
//! 3. A number up to `last_page` is never given out again, so a free list stays true.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

use bytes::Bytes;
use cirrus_proto::internal::v1::{
    ChangeCommit, ChangePages, ChangePart, ChangeSets, Effect, KeyVersion, StoredCollection, Table,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::routing_key;
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::collections::{OWNER_PAGE, free_lists_start};
use crate::state::encoding::{decode_header, encode_value, is_expired};
use crate::tables::collection_keys::PageSet;
use crate::{Transaction, View, ViewError, Visit, effect, page_sets, restoring};

/// Maximum number of keys that a change reads, and that it writes. Its commit looks at each.
const KEYS_MAX: usize = 10_000;
/// The number of pages that one free list names.
const FREE_LIST_PAGES: usize = 128;

/// The view of a change's snapshot. It notes the versions of the keys that are read.
pub struct ReadSet<'v> {
    snapshot: &'v dyn View,
    now_ms: u64,
    versions: RefCell<BTreeMap<Bytes, u64>>,
    has_scanned: Cell<bool>,
}

impl<'v> ReadSet<'v> {
    /// `now_ms` is the time of the transaction that reads.
    pub fn new(snapshot: &'v dyn View, now_ms: u64) -> Self {
        ReadSet {
            snapshot,
            now_ms,
            versions: RefCell::default(),
            has_scanned: Cell::new(false),
        }
    }

    /// Whether a scan was refused. A commit could not check that its range is unchanged.
    pub fn has_scanned(&self) -> bool {
        self.has_scanned.get()
    }

    /// Returns the keys that were read; `None` if they were too many to note.
    pub fn keys(&self) -> Option<Vec<Bytes>> {
        let versions = self.versions.borrow();
        (versions.len() <= KEYS_MAX).then(|| versions.keys().cloned().collect())
    }

    fn live_version(&self, stored: Option<&Bytes>) -> Result<u64, ViewError> {
        let Some(stored) = stored else {
            return Ok(0);
        };
        let header = decode_header(stored).map_err(|failure| ViewError(failure.to_string()))?;
        let has_expired = is_expired(header.expires_at_ms, self.now_ms);
        Ok(if has_expired { 0 } else { header.version })
    }

    /// Returns the key that has a set in the snapshot; `None` if the change has created the set.
    fn owner_of(&self, set: &PageSet<'_>) -> Result<Option<KeyVersion>, ViewError> {
        let Some(key) = self
            .snapshot
            .get(Table::Objects, &set.page_key(OWNER_PAGE))?
        else {
            return Ok(None);
        };
        let stored = self.snapshot.get(Table::Data, &key)?;
        let version = self.live_version(stored.as_ref())?;
        Ok(Some(KeyVersion { key, version }))
    }
}

impl View for ReadSet<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = self.snapshot.get(table, key)?;

        // A page only changes together with its key. One key above the limit shows that there are
        // too many.
        let mut versions = self.versions.borrow_mut();
        if table == Table::Data && versions.len() <= KEYS_MAX {
            versions.insert(
                Bytes::copy_from_slice(key),
                self.live_version(stored.as_ref())?,
            );
        }
        Ok(stored)
    }

    fn scan_in(
        &self,
        _: Direction,
        _: Table,
        _: &[u8],
        _: Option<&[u8]>,
        _: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.has_scanned.set(true);
        Err(ViewError(
            "a large Redis write tried to scan keys while committing; this is a bug in Cirrus, \
             please report it"
                .to_owned(),
        ))
    }
}

/// The commands that store a change.
#[derive(Default)]
pub struct StagedChange {
    /// Each must be [staged](stage), in this order.
    pub parts: Vec<ChangePart>,
    /// For [`commit`].
    pub commit: ChangeCommit,
}

/// What a change has done to one set.
#[derive(Default)]
struct SetChange {
    written: Vec<Effect>,
    freed: Vec<u64>,
}

impl StagedChange {
    /// Plans how to store a transaction that has read through `reads`, and has overwritten no page.
    /// Returns `None` if its keys are not all the user's, or are too many for one command. The tag
    /// must be random.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn plan(
        user: &[u8],
        tag: NonZeroU32,
        transaction: Transaction<'_>,
        reads: &ReadSet<'_>,
        limits: &Limits,
    ) -> Result<Option<StagedChange>, Failure> {
        let (effects, head) = transaction.finish();
        let (mut writes, mut set_changes) = keys_and_sets(effects);
        let mut parts = Parts::new(tag, limits);

        // The pages of a collection that the change has deleted again are left out.
        for write in &mut writes {
            if let Some(mut value) = restoring::value_of(write)?
                && let Some(collection) = &mut value.collection
                && let Some(change) = set_changes.remove(&collection.page_set)
            {
                let set = PageSet::new(user, collection.page_set);
                let pages = change.with_free_lists(&set, collection);
                parts.add_set(set.id, reads.owner_of(&set)?, pages);
                *write = effect::put(Table::Data, write.key.clone(), encode_value(value));
            }
        }

        let versions = reads.versions.take().into_iter();
        let commit = ChangeCommit {
            staged: Some(parts.sets),
            reads: versions
                .map(|(key, version)| KeyVersion { key, version })
                .collect(),
            writes,
            revision: head.revision,
            shown_time_us: head.shown_time_us,
        };
        let fits = fits_one_command(&commit, user, limits);
        Ok(fits.then_some(StagedChange {
            parts: parts.parts,
            commit,
        }))
    }
}

/// Separates the writes of keys from those of pages, which are grouped by their sets. The commit
/// derives all other effects from the keys again.
fn keys_and_sets(effects: Vec<Effect>) -> (Vec<Effect>, BTreeMap<u64, SetChange>) {
    let mut keys = Vec::new();
    let mut sets = BTreeMap::<u64, SetChange>::new();
    for write in effects {
        if write.table() == Table::Data {
            keys.push(write);
        } else if write.table() == Table::Objects
            && let Some((PageSet { id, .. }, Some(number))) = PageSet::parse(&write.key.clone())
            && number != OWNER_PAGE
        {
            let change = sets.entry(id).or_default();
            match effect::value_after(&write) {
                Some(_) => change.written.push(write),
                None => change.freed.push(number),
            }
        }
    }
    (keys, sets)
}

fn fits_one_command(commit: &ChangeCommit, user: &[u8], limits: &Limits) -> bool {
    let read_keys = commit.reads.iter().map(|read| &read.key);
    let mut keys = read_keys.chain(commit.writes.iter().map(|write| &write.key));

    commit.reads.len().max(commit.writes.len()) <= KEYS_MAX
        && commit.encoded_len() <= limits.write_set_bytes
        && keys.all(|key| routing_key(key) == user)
}

impl SetChange {
    /// Returns the pages to stage, and counts the free lists among them in the collection.
    fn with_free_lists(self, set: &PageSet<'_>, collection: &mut StoredCollection) -> Vec<Effect> {
        let mut pages = self.written;
        for numbers in self.freed.chunks(FREE_LIST_PAGES) {
            collection.free_lists += 1;
            let key = set.page_key(free_lists_start(collection.free_lists));
            let list = numbers.iter().flat_map(|number| number.to_be_bytes());
            pages.push(effect::put(Table::Objects, key, list.collect()));
        }
        pages
    }
}

/// Cuts the pages of a change into parts.
struct Parts {
    sets: ChangeSets,
    parts: Vec<ChangePart>,
    part_bytes: usize,
    /// What is left of that in the last part.
    room_bytes: usize,
}

impl Parts {
    fn new(tag: NonZeroU32, limits: &Limits) -> Parts {
        Parts {
            sets: ChangeSets {
                tag: tag.get(),
                page_sets: Vec::new(),
            },
            parts: Vec::new(),
            part_bytes: page_sets::PART_BYTES.min(limits.write_set_bytes),
            room_bytes: 0,
        }
    }

    fn add_set(&mut self, page_set: u64, owner: Option<KeyVersion>, pages: Vec<Effect>) {
        self.sets.page_sets.push(page_set);

        let mut remaining = pages.into_iter();
        let mut continues = false;
        while remaining.len() > 0 {
            if self.room_bytes == 0 {
                self.parts.push(ChangePart {
                    tag: self.sets.tag,
                    sets: Vec::new(),
                });
                self.room_bytes = self.part_bytes;
            }

            let mut pages = Vec::new();
            while self.room_bytes > 0
                && let Some(page) = remaining.next()
            {
                self.room_bytes = self.room_bytes.saturating_sub(page.encoded_len());
                pages.push(page);
            }

            let part = self.parts.last_mut().expect("only a part has room");
            part.sets.push(ChangePages {
                page_set,
                owner: owner.clone(),
                continues,
                pages,
            });
            continues = true;
        }
    }
}

/// Stores a part's pages, to which no key refers yet.
///
/// # Errors
/// CONDITION_FAILED if the change is outdated.
pub fn stage(
    user: &[u8],
    part: &ChangePart,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for pages in &part.sets {
        let set = PageSet::new(user, pages.page_set);
        if let Some(owner) = &pages.owner {
            check_unchanged(owner, transaction)?;
        }
        if pages.continues && !has_tag(&set, part.tag, transaction)? {
            return Err(outdated());
        }
        page_sets::stage(&set, pages.pages.iter().cloned(), part.tag, transaction)?;
    }
    Ok(())
}

/// Makes a change take effect, once all its parts are staged.
///
/// # Errors
/// CONDITION_FAILED if the change is outdated.
pub fn commit(
    user: &[u8],
    commit: &ChangeCommit,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for read in &commit.reads {
        check_unchanged(read, transaction)?;
    }
    if let Some(staged) = &commit.staged {
        let intact_count = end_staging(user, staged, transaction)?;
        if intact_count < staged.page_sets.len() {
            return Err(outdated());
        }
    }

    // The change's stamps were made from its revisions, which later writes must not use again.
    restoring::continue_above(commit.revision, transaction)?;
    let head = transaction.head_mut();
    head.shown_time_us = head.shown_time_us.max(commit.shown_time_us);

    // The plan has checked the size of the keys. What depends on them must not fail the commit.
    transaction.raise_limits(usize::MAX);

    for write in &commit.writes {
        let Some(value) = restoring::value_of(write)? else {
            transaction.delete(&write.key)?;
            continue;
        };
        if value.page_set() != 0 {
            let owner_page = PageSet::new(user, value.page_set()).page_key(OWNER_PAGE);
            transaction.write(Table::Objects, owner_page, write.key.clone())?;
        }
        transaction.put_any(write.key.clone(), value)?;
    }
    Ok(())
}

/// Leaves to the sweep those of a change's sets that still have its tag, and returns their number.
/// Without a commit, this discards the change.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn end_staging(
    user: &[u8],
    staged: &ChangeSets,
    transaction: &mut Transaction<'_>,
) -> Result<usize, Failure> {
    let mut count = 0;
    for id in &staged.page_sets {
        let set = PageSet::new(user, *id);
        if has_tag(&set, staged.tag, transaction)? {
            page_sets::retire(&set, transaction)?;
            count += 1;
        }
    }
    Ok(count)
}

/// A collection's pages are not counted, so its record has the tag in place of their count.
fn has_tag(set: &PageSet<'_>, tag: u32, transaction: &Transaction<'_>) -> Result<bool, Failure> {
    Ok(page_sets::staged_page_count(set, transaction)? == Some(tag))
}

fn check_unchanged(read: &KeyVersion, transaction: &Transaction<'_>) -> Result<(), Failure> {
    let value = transaction.get_any(&read.key)?;
    if value.map_or(0, |value| value.version) != read.version {
        return Err(outdated());
    }
    Ok(())
}

fn outdated() -> Failure {
    let message = "the keys of a large command changed concurrently, so the command had no effect; \
                   retry the command";
    Failure::new(Reason::ConditionFailed, message)
}
