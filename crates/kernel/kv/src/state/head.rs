//! A shard's head: its clock, its revision, and the catalog index that it requires.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, OwnSlots, StoredHead, Table, TagIndexState};
use cirrus_proto::v1::SlotRange;
use prost::Message;

use crate::state::encoding::decode_message;
use crate::{View, effect, tables};

/// The current time, which the caller must pass in since the engine reads no clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The time on the leader's clock, in Unix milliseconds.
    pub now_ms: u64,
}

/// A shard's clock, revision and catalog requirement, stored in `TABLE_META` under
/// [`ShardHead::KEY`]. A new leader loads it, updates it with each command, and adds
/// [`ShardHead::effect`] to each proposal. The next leader therefore starts with the head that the
/// last applied proposal stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardHead {
    /// The latest time at which a command was evaluated, in Unix milliseconds.
    pub clock_ms: u64,
    /// The latest result of [`next_time_us`](crate::Transaction::next_time_us); 0 if there is none.
    pub shown_time_us: u64,
    /// The version of the value that was written last. Increases by one with each written value.
    pub revision: u64,
    /// A node may evaluate this shard's procedure calls only after its replica of the catalog
    /// (shard 0) has applied the log up to this index.
    pub catalog_index: u64,
    /// The same for all requests, since rights or keys changed at this index. 0: they never did.
    pub security_index: u64,
    /// Number of stored values with an expiry, including expired ones. Leftovers that the replicas
    /// have dropped by themselves stay in the count.
    /// So a shard that had such values at its split keeps reading each key before overwriting it.
    pub expiring_values: u64,
    /// No timer or message is due before this time, in Unix milliseconds. 0: none is due at any
    /// time. Each new entry of the due index lowers it, and only
    /// [`Transaction::set_next_timer`](crate::Transaction::set_next_timer) raises it.
    pub next_timer_ms: u64,
    /// The fingerprint of the pauses and drops because of which `next_timer_ms` has passed entries
    /// that are due. 0: it has passed none.
    pub timer_holds: u64,
    /// Whether the index of failed timers and messages has ever had an entry.
    pub has_timer_failures: bool,
    /// The shard's slots, if it has taken part in a split. Otherwise no shard map, however old,
    /// sends it the keys of another shard.
    pub own_slots: Option<OwnSlots>,
    /// One bit for each bucket of [`locks`](crate::transactions::locks) that exists. 0: nothing is
    /// locked.
    pub lock_buckets: u64,
    /// Number of [commit records](crate::transactions::commits).
    pub commit_records: u32,
    /// Whether a [collection](crate::collections) has ever had pages here.
    pub has_page_sets: bool,
    /// How far the [tag index](crate::users::tag_index) is built.
    pub tag_index: TagIndexState,
    /// The user who is being restored. This is not stored, so it is lost together with the
    /// leadership.
    pub guard: Option<Guard>,
}

/// Stays in a leader's head until data in one slot changes. The restore of a user can thus tell
/// that it has missed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guard {
    pub(crate) token: u64,
    pub(crate) slot: u16,
    /// Whether keys that exist may change. Databases that exist always may.
    pub(crate) creations_only: bool,
}

impl ShardHead {
    /// The head's key in `TABLE_META`.
    pub const KEY: &'static [u8] = b"head";

    /// Loads the head from a shard's state. For a new shard, all its fields are 0.
    pub fn load(view: &dyn View) -> Result<ShardHead, Failure> {
        match view.get(Table::Meta, Self::KEY)? {
            Some(stored) => Self::decode(stored),
            None => Ok(ShardHead::default()),
        }
    }

    /// Returns the head that an effect stores, if it stores one.
    pub fn stored_by(effect: &Effect) -> Result<Option<ShardHead>, Failure> {
        if effect.table() != Table::Meta || effect.key != Self::KEY {
            return Ok(None);
        }
        let stored = effect::value_after(effect).cloned();
        stored.map(Self::decode).transpose()
    }

    fn decode(stored: Bytes) -> Result<ShardHead, Failure> {
        let stored: StoredHead = decode_message(stored, "the shard's stored metadata")?;
        Ok(ShardHead {
            clock_ms: stored.clock_ms,
            shown_time_us: stored.shown_time_us,
            revision: stored.revision,
            catalog_index: stored.catalog_index,
            security_index: stored.security_index,
            expiring_values: stored.expiring_values,
            next_timer_ms: stored.next_timer_ms,
            timer_holds: stored.timer_holds,
            has_timer_failures: stored.has_timer_failures,
            own_slots: stored.own_slots,
            lock_buckets: stored.lock_buckets,
            commit_records: stored.commit_records,
            has_page_sets: stored.has_page_sets,
            tag_index: stored.tag_index(),
            guard: None,
        })
    }

    /// Returns the effect that stores the head.
    pub fn effect(&self) -> Effect {
        let stored = StoredHead {
            clock_ms: self.clock_ms,
            shown_time_us: self.shown_time_us,
            revision: self.revision,
            catalog_index: self.catalog_index,
            security_index: self.security_index,
            expiring_values: self.expiring_values,
            next_timer_ms: self.next_timer_ms,
            timer_holds: self.timer_holds,
            has_timer_failures: self.has_timer_failures,
            own_slots: self.own_slots,
            lock_buckets: self.lock_buckets,
            commit_records: self.commit_records,
            has_page_sets: self.has_page_sets,
            tag_index: self.tag_index.into(),
        };
        effect::put(
            Table::Meta,
            Bytes::from_static(Self::KEY),
            stored.encode_to_vec().into(),
        )
    }

    /// Whether a value may have pages or an entry in the expiry index, so that it must be read
    /// before it is replaced.
    #[inline]
    pub(crate) fn has_dependent_entries(&self) -> bool {
        self.expiring_values > 0 || self.has_page_sets
    }

    /// Returns the slots outside of which the shard has given up all data, if it has done so.
    #[inline]
    pub fn kept_slots(&self) -> Option<SlotRange> {
        self.own_slots?.kept_slots
    }

    /// Whether an entry is a leftover that counts as deleted. Any replica may have dropped it, and
    /// none would drop it again, so it must not be written.
    #[inline]
    pub fn has_given_up(&self, table: Table, key: &[u8]) -> bool {
        self.kept_slots()
            .is_some_and(|slots| tables::is_outside(slots, table, key))
    }

    /// Whether the tag index lacks no key. That also holds if the shard has never had a key.
    pub fn has_tag_index(&self) -> bool {
        self.tag_index == TagIndexState::Complete || self.revision == 0
    }

    /// Advances the shard's clock, which never goes backwards.
    pub fn advance_to(&mut self, moment: Moment) {
        self.clock_ms = self.clock_ms.max(moment.now_ms);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::MemoryView;

    #[test]
    fn a_stored_head_loads_as_it_was_and_a_new_shard_starts_at_zero() {
        let mut view = MemoryView::new();
        assert_eq!(ShardHead::load(&view).unwrap(), ShardHead::default());
        let head = ShardHead {
            clock_ms: 5,
            shown_time_us: 5001,
            revision: 6,
            catalog_index: 7,
            expiring_values: 8,
            ..ShardHead::default()
        };
        view.apply(&[head.effect()]);
        assert_eq!(ShardHead::load(&view).unwrap(), head);
    }

    #[test]
    fn the_clock_never_goes_backwards() {
        let mut head = ShardHead::default();
        head.advance_to(Moment { now_ms: 10 });
        head.advance_to(Moment { now_ms: 9 });
        assert_eq!(head.clock_ms, 10);
    }
}
