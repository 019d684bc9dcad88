//! The entries that must follow each change of a value, such as those for expiry and hash tags.

use bytes::Bytes;
use cirrus_proto::internal::v1::{Table, TagIndexState};
use cirrus_proto::{Failure, routing};

use super::Transaction;
use crate::page_sets;
use crate::state::encoding::expiry_key;
use crate::state::value::Value;
use crate::tables::collection_keys::PageSet;
use crate::tables::tag_keys;
use crate::tables::timer_keys::NOT_DUE;

impl<'v> Transaction<'v> {
    /// Stores or removes a key's entry in the tag index, if the key needs one. Another shard keeps
    /// its own index.
    #[inline]
    pub(crate) fn write_tag_entry(&mut self, table: Table, key: &[u8], entry: Option<Bytes>) {
        if let Some(index_key) = self.tag_index_key(table, key) {
            self.write_unlimited(Table::Objects, index_key, entry);
        }
    }

    #[inline]
    pub(super) fn tag_index_key(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        if self.head.tag_index == TagIndexState::Unspecified {
            return None;
        }
        tag_keys::index_key_in(table, key).filter(|_| !self.is_remote(table, key))
    }

    /// Sets [`next_timer_ms`](crate::ShardHead::next_timer_ms) and
    /// [`timer_holds`](crate::ShardHead::timer_holds), after a pass through the due index.
    pub fn set_next_timer(&mut self, next_timer_ms: u64, timer_holds: u64) {
        self.head.next_timer_ms = next_timer_ms;
        self.head.timer_holds = timer_holds;
    }

    /// Lowers the head's time of the next timer for a new entry of the due index, or notes a new
    /// entry of the index of failures.
    pub(super) fn note_due_time(&mut self, due_at_ms: u64) {
        if due_at_ms == NOT_DUE {
            self.head.has_timer_failures = true;
            return;
        }

        let is_none_due = self.head.next_timer_ms == 0;
        if is_none_due || due_at_ms < self.head.next_timer_ms {
            self.head.next_timer_ms = due_at_ms;
        }
    }

    /// Drops the [`Guard`](crate::Guard) if it covers a key that is about to change.
    pub(crate) fn note_change(&mut self, key: &[u8]) -> Result<(), Failure> {
        let Some(guard) = self.head.guard else {
            return Ok(());
        };
        if guard.slot != routing::slot(key) {
            return Ok(());
        }

        let may_change = guard.creations_only && self.read(Table::Data, key)?.is_some();
        if !may_change {
            self.head.guard = None;
        }
        Ok(())
    }

    /// Updates the entries that depend on a key's value, after `old` was replaced or removed: moves
    /// the key's entry in the expiry index, and retires the old value's pages, so that a sweep
    /// deletes them. `expires_at_ms` and `page_set` are those of the new value; 0 means none.
    #[inline]
    pub(crate) fn move_dependent_entries(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        expires_at_ms: u64,
        page_set: u64,
    ) {
        let old_expires_at_ms = old.map_or(0, |old| old.expires_at_ms);
        self.move_expiry(key, old_expires_at_ms, expires_at_ms);

        if page_set != 0 {
            self.head.has_page_sets = true;
        }
        let old_page_set = old.map_or(0, Value::page_set);
        if old_page_set != 0 && old_page_set != page_set {
            let unused = PageSet::new(routing::routing_key(key), old_page_set);
            let record = Bytes::from_static(page_sets::RETIRED);
            self.write_unlimited(Table::Objects, unused.record_key(), Some(record));
        }
    }

    /// Moves a key's entry in the expiry index after its value was written. The time 0 stands for
    /// no entry. Does not check the write-set limit, so that it cannot fail after that write.
    pub(crate) fn move_expiry(&mut self, key: &Bytes, from_ms: u64, to_ms: u64) {
        // Another shard keeps its own index.
        if from_ms == to_ms || self.is_remote(Table::Data, key) {
            return;
        }

        if from_ms != 0 {
            self.write_unlimited(Table::Expiry, expiry_key(from_ms, key), None);
            self.head.expiring_values = self.head.expiring_values.saturating_sub(1);
        }
        if to_ms != 0 {
            self.write_unlimited(Table::Expiry, expiry_key(to_ms, key), Some(Bytes::new()));
            self.head.expiring_values += 1;
        }
    }
}
