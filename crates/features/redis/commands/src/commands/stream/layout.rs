//! The keys and values of a stream's tree. The [parent module](super) has a table of them.

use bytes::{Buf as _, Bytes};

use super::id::Id;

/// The first byte of a key in the tree, which says what the element is.
const ENTRY: u8 = 0;
const HEAD: u8 = 1;
const GROUP: u8 = 2;
const CONSUMER: u8 = 3;
const PENDING_BY_ID: u8 = 4;
const PENDING_BY_CONSUMER: u8 = 5;

/// The key of the [`Head`].
pub(super) const HEAD_KEY: &[u8] = &[HEAD];

/// The size of the length before a name in a key.
const NAME_LENGTH_BYTES: usize = size_of::<u32>();

/// Stands for an unknown [`Group::entries_read`], both in the tree and in XGROUP.
pub(super) const ENTRIES_READ_UNKNOWN: i64 = -1;

/// The elements whose keys have a common prefix, and which are therefore adjacent.
#[derive(Clone, Copy)]
pub(super) struct Region<'n> {
    tag: u8,
    group: Option<&'n [u8]>,
    consumer: Option<&'n [u8]>,
}

impl<'n> Region<'n> {
    /// The entries, by id.
    pub(super) const ENTRIES: Region<'static> = Region::new(ENTRY, None);
    /// The groups, by name.
    pub(super) const GROUPS: Region<'static> = Region::new(GROUP, None);

    /// A group's consumers, by name.
    pub(super) fn consumers(group: &'n [u8]) -> Region<'n> {
        Region::new(CONSUMER, Some(group))
    }

    /// A group's pending entries, by id.
    pub(super) fn pending(group: &'n [u8]) -> Region<'n> {
        Region::new(PENDING_BY_ID, Some(group))
    }

    /// A group's pending entries, by consumer and then by id.
    pub(super) fn pending_by_consumer(group: &'n [u8]) -> Region<'n> {
        Region::new(PENDING_BY_CONSUMER, Some(group))
    }

    /// One consumer's pending entries, by id.
    pub(super) fn pending_of(group: &'n [u8], consumer: &'n [u8]) -> Region<'n> {
        Region {
            consumer: Some(consumer),
            ..Region::pending_by_consumer(group)
        }
    }

    const fn new(tag: u8, group: Option<&'n [u8]>) -> Region<'n> {
        Region {
            tag,
            group,
            consumer: None,
        }
    }

    /// Returns what all of the region's keys begin with.
    pub(super) fn prefix(self) -> Vec<u8> {
        self.key(b"")
    }

    /// Returns the region's key that ends with this id.
    pub(super) fn id_key(self, id: Id) -> Vec<u8> {
        self.key(&id.encode())
    }

    /// Returns the region's key that ends with these bytes.
    pub(super) fn key(self, suffix: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.prefix_bytes() + suffix.len());
        key.push(self.tag);

        // Without the lengths, the region of the group "a" would contain that of "ab".
        for name in self.names() {
            key.extend_from_slice(&(name.len() as u32).to_be_bytes());
            key.extend_from_slice(name);
        }

        key.extend_from_slice(suffix);
        key
    }

    /// Returns what follows the prefix in one of the region's keys.
    pub(super) fn suffix_of(self, key: &Bytes) -> Bytes {
        key.slice(self.prefix_bytes()..)
    }

    fn prefix_bytes(self) -> usize {
        let mut bytes = size_of_val(&self.tag);
        for name in self.names() {
            bytes += NAME_LENGTH_BYTES + name.len();
        }
        bytes
    }

    fn names(self) -> impl Iterator<Item = &'n [u8]> {
        self.group.into_iter().chain(self.consumer)
    }
}

/// What a stream remembers of its entries, even after they are gone.
#[derive(Default)]
pub(super) struct Head {
    /// A new entry's id must be higher.
    pub(super) last_id: Id,
    /// The highest id that XDEL has removed. Trimming does not change it.
    pub(super) max_deleted_id: Id,
    pub(super) entries_added: i64,
}

impl Head {
    pub(super) fn decode(mut stored: Bytes) -> Head {
        let last_id = Id::decode(&mut stored);
        let max_deleted_id = Id::decode(&mut stored);
        let entries_added = stored.get_i64();
        Head {
            last_id,
            max_deleted_id,
            entries_added,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [
            &self.last_id.encode()[..],
            &self.max_deleted_id.encode(),
            &self.entries_added.to_be_bytes(),
        ]
        .concat()
    }
}

/// How far a group has read.
#[derive(Clone, Copy)]
pub(super) struct Group {
    pub(super) last_delivered_id: Id,
    /// How many entries were added up to that id; `None` if that is not known.
    pub(super) entries_read: Option<i64>,
}

impl Group {
    pub(super) fn decode(mut stored: Bytes) -> Group {
        let last_delivered_id = Id::decode(&mut stored);
        let entries_read = stored.get_i64();
        Group {
            last_delivered_id,
            entries_read: (entries_read >= 0).then_some(entries_read),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let entries_read = self.entries_read.unwrap_or(ENTRIES_READ_UNKNOWN);
        [
            &self.last_delivered_id.encode()[..],
            &entries_read.to_be_bytes(),
        ]
        .concat()
    }
}

/// An entry that a group has delivered, and that nobody has acknowledged yet.
pub(super) struct PendingEntry {
    pub(super) id: Id,
    /// When it was last delivered, in Unix milliseconds.
    pub(super) delivered_at_ms: u64,
    pub(super) delivery_count: u64,
    pub(super) consumer: Bytes,
}

impl PendingEntry {
    pub(super) fn decode(id: Id, mut stored: Bytes) -> PendingEntry {
        let delivered_at_ms = stored.get_u64();
        let delivery_count = stored.get_u64();
        PendingEntry {
            id,
            delivered_at_ms,
            delivery_count,
            consumer: stored,
        }
    }

    /// Encodes all but the id, which is in the key.
    pub(super) fn encode(&self) -> Vec<u8> {
        [
            &self.delivered_at_ms.to_be_bytes()[..],
            &self.delivery_count.to_be_bytes(),
            &self.consumer,
        ]
        .concat()
    }

    /// Returns the time since the last delivery.
    pub(super) fn idle_ms(&self, now_ms: u64) -> i64 {
        now_ms.saturating_sub(self.delivered_at_ms) as i64
    }
}
