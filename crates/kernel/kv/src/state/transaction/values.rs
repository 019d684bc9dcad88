//! Reads and writes of users' values, with their versions and expiry times.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;

use super::Transaction;
use crate::state::bounds::{check_key, check_value};
use crate::state::emptied_ranges::ScanId;
use crate::state::encoding::{decode_header, decode_value, encode_value};
use crate::state::isolated::{Reach, Within};
use crate::state::per_table::is_empty_range;
use crate::state::value::Value;
use crate::state::view::try_scan;
use crate::{KeyRange, View};

impl<'v> Transaction<'v> {
    /// Returns the key's value, or `None` if it is missing or expired. Fails with `WRONG_TYPE` if
    /// it is a collection.
    pub fn get(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        self.get_any(key)?.map(Value::into_string).transpose()
    }

    /// Like [`get`](Self::get), but also returns a collection.
    pub fn get_any(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        Ok(self.stored(key)?.filter(|value| self.is_live(value)))
    }

    /// Stores a value and returns its version. If `expires_at_ms` is 0, the value never expires.
    /// Fails with `KEY_EMPTY`, `KEY_TOO_LARGE`, `VALUE_TOO_LARGE` or `WRITE_SET_TOO_LARGE`.
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: u64,
        flags: u32,
    ) -> Result<u64, Failure> {
        let value = Value {
            value,
            expires_at_ms,
            flags,
            ..Value::default()
        };
        self.put_any(key, value)
    }

    /// Like [`put`](Self::put), but also stores a collection. Ignores the value's own version.
    pub fn put_any(&mut self, key: Bytes, value: Value) -> Result<u64, Failure> {
        let replaced = if self.must_read_before_put(&key) {
            self.stored(&key)?
        } else {
            None
        };
        self.put_over(replaced.as_ref(), key, value)
    }

    /// Whether a put must read the value that it replaces, to clean up after it.
    #[inline]
    fn must_read_before_put(&self, key: &[u8]) -> bool {
        if !self.head.has_dependent_entries() {
            return false;
        }

        // The shard that owns a remote key cleans up after its stored value by itself. It cannot do
        // so for a value that this transaction has written earlier, and now replaces.
        !self.is_remote(Table::Data, key) || self.writes.get(Table::Data, key).is_some()
    }

    /// Removes a key. Returns its value, or `None` if it was missing or expired.
    pub fn delete(&mut self, key: &[u8]) -> Result<Option<Value>, Failure> {
        let previous = self.get_any(key)?;
        if let Some(previous) = &previous {
            self.remove_value(Bytes::copy_from_slice(key), previous)?;
        }
        Ok(previous)
    }

    /// Visits the keys with `start <= key < end` in byte order, until `visit` returns `Break`.
    /// Without an `end`, visits all later keys.
    ///
    /// A key that has expired, or that a split has given to another shard, is visited without a
    /// value. There may be millions of those in a row, so the caller must be able to stop among
    /// them.
    pub fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        self.scan_within(Direction::Ascending, Reach::Cluster, start, end, visit)
    }

    /// Like [`scan`](Self::scan), but only asks other shards, and waits for locks, as far as
    /// `reach` requires.
    pub fn scan_within(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        // Stepping over a few deletions costs less than remembering them.
        if !self.writes.is_indexed() || is_empty_range(start, end) {
            return self.scan_values(direction, reach, start, end, visit);
        }

        let scan = ScanId::new(direction, KeyRange::between(start, end), reach);
        let rest = self.writes.emptied.borrow().rest_of(&scan);
        let mut first_key = None;
        self.scan_values(
            direction,
            reach,
            &rest.start,
            rest.end(),
            &mut |key, value| {
                if first_key.is_none() && value.is_some() {
                    first_key = Some(Bytes::copy_from_slice(key));
                }
                visit(key, value)
            },
        )?;

        if let Some(first_key) = first_key {
            self.writes.emptied.borrow_mut().note_first(scan, first_key);
        }
        Ok(())
    }

    fn scan_values(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let within = self.isolation.map(|view| Within { view, reach });
        let view: &dyn View = match &within {
            Some(within) => within,
            None => self.view,
        };

        // An isolated view deals with the keys that a split has given away: if it has no value for
        // one, it visits the key with an empty one. Otherwise, each key's slot must be checked.
        let slots_to_check = match self.head.own_slots {
            Some(own_slots) if within.is_none() => Some(own_slots),
            _ => None,
        };

        try_scan(
            |visit| self.scan_over(view, direction, Table::Data, start, end, visit),
            |key, stored| {
                let is_leftover = stored.is_empty()
                    || slots_to_check.is_some_and(|slots| !slots.range().has_key(key));
                if is_leftover {
                    return Ok(visit(key, None));
                }
                Ok(visit(key, self.decode_if_live(stored)?))
            },
        )
    }

    /// Decodes a stored value. If it has expired, decodes only its header, and returns `None`.
    fn decode_if_live(&self, stored: &[u8]) -> Result<Option<Value>, Failure> {
        let header = decode_header(stored)?;
        if self.expiry.has_passed(header.expires_at_ms) {
            return Ok(None);
        }
        Ok(Some(decode_value(stored)?))
    }

    /// Returns the expiry of a value that is written now with this time to live; 0 if it never
    /// expires. If the sum overflows, returns the largest possible time, so that the value
    /// practically never expires.
    pub(crate) fn expiry_after(&self, ttl_ms: u64) -> u64 {
        if ttl_ms == 0 {
            0
        } else {
            self.head.clock_ms.saturating_add(ttl_ms)
        }
    }

    /// Returns the key's value even if it has expired.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        let Some(stored) = self.read(Table::Data, key)? else {
            return Ok(None);
        };
        self.read_bytes.set(self.read_bytes.get() + stored.len());
        Ok(Some(decode_value(stored)?))
    }

    /// Whether a value has not expired. If it has, the [expiry check](Self::expiry) notes that.
    pub(crate) fn is_live(&self, value: &Value) -> bool {
        !self.expiry.has_passed(value.expires_at_ms)
    }

    /// Stores a value in place of `replaced`. The caller must pass the stored value even if it has
    /// expired, since its expiry index entry must be removed.
    pub(crate) fn put_over(
        &mut self,
        replaced: Option<&Value>,
        key: Bytes,
        value: Value,
    ) -> Result<u64, Failure> {
        check_key(&key, &self.limits)?;
        check_value(&value.value, &self.limits)?;
        self.note_change(&key)?;

        let version = self.head.revision + 1;
        let expires_at_ms = value.expires_at_ms;
        let page_set = value.page_set();
        let encoded = encode_value(Value { version, ..value });
        self.write(Table::Data, key.clone(), encoded)?;

        // Nothing can fail from here on, so a refused write uses up no revision.
        self.head.revision = version;
        self.move_dependent_entries(&key, replaced, expires_at_ms, page_set);
        if replaced.is_none() {
            self.write_tag_entry(Table::Data, &key, Some(Bytes::new()));
        }
        Ok(version)
    }

    /// Removes a value that the caller has read.
    pub(crate) fn remove_value(&mut self, key: Bytes, stored: &Value) -> Result<(), Failure> {
        self.note_change(&key)?;
        self.remove(Table::Data, key.clone())?;
        self.move_dependent_entries(&key, Some(stored), 0, 0);
        self.write_tag_entry(Table::Data, &key, None);
        Ok(())
    }

    /// Removes a value in a sweep. Does not check the write-set limit, since a sweep stops before
    /// its write set grows too large.
    pub(crate) fn sweep_value(&mut self, key: Bytes, expired: &Value) {
        self.write_unlimited(Table::Data, key.clone(), None);
        self.move_dependent_entries(&key, Some(expired), 0, 0);
    }
}
