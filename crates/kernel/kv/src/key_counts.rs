//! Counts keys, and brings a count up to date by looking only at those that may have changed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyCount, Table};

use crate::View;
use crate::state::encoding::{decode_expiry_key, decode_header, is_expired};
use crate::state::view::{stop_if, try_scan};
use crate::tables::database_keys::past;

/// Work is measured in bytes that a scan reads. Stepping to the next key counts as this many.
const STEP_WORK: usize = 128;
/// The work of looking up a key in two states.
const LOOKUP_WORK: usize = 1024;
/// The work for each byte of a changed key. A budget thus also bounds the memory for such keys.
const KEY_BYTE_WORK: usize = 16;

/// Returns the first key after all with this prefix, if there is one.
pub(crate) fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    Some(past(prefix)).filter(|end| !end.is_empty())
}

/// The keys that count.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// What all of them begin with.
    pub prefix: &'a [u8],
    /// Chooses among the keys with that prefix.
    pub filter: &'a dyn Fn(&[u8]) -> bool,
}

/// The selected keys of one state that are live at one time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    at_ms: u64,
    keys: u64,
    expiring_keys: u64,
    expiry_sum_ms: u128,
    scan_work: usize,
}

impl Tally {
    /// Counts by reading all keys with the prefix.
    pub fn scan(view: &dyn View, selection: Selection<'_>, at_ms: u64) -> Result<Tally, Failure> {
        let mut tally = Tally {
            at_ms,
            ..Tally::default()
        };
        let end = end_of(selection.prefix);
        try_scan(
            |visit| view.scan(Table::Data, selection.prefix, end.as_deref(), visit),
            |key, stored| {
                tally.scan_work += STEP_WORK + key.len() + stored.len();
                if (selection.filter)(key) {
                    tally.add(stored)?;
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(tally)
    }

    /// Turns the tally of the state `old` into that of `new` at the time `now_ms`. `changed` must
    /// have all keys that were written in between. Returns `None` if its budget does not suffice.
    pub fn update(
        mut self,
        old: &dyn View,
        new: &dyn View,
        mut changed: ChangedKeys<'_>,
        now_ms: u64,
    ) -> Result<Option<Tally>, Failure> {
        let now_ms = now_ms.max(self.at_ms);
        changed.add_expired(new, self.at_ms, now_ms)?;
        if changed.work_left == 0 {
            return Ok(None);
        }

        for key in &changed.keys {
            if let Some(stored) = old.get(Table::Data, key)? {
                self.subtract(&stored)?;
            }
        }
        self.at_ms = now_ms;
        for key in &changed.keys {
            if let Some(stored) = new.get(Table::Data, key)? {
                self.add(&stored)?;
            }
        }
        Ok(Some(self))
    }

    /// Returns the work of the scan with which this tally began.
    pub fn scan_work(&self) -> usize {
        self.scan_work
    }

    /// Returns the figures for a client.
    pub fn count(&self) -> KeyCount {
        let passed_ms = u128::from(self.at_ms) * u128::from(self.expiring_keys);
        KeyCount {
            keys: self.keys,
            expiring_keys: self.expiring_keys,
            total_ttl_ms: self.expiry_sum_ms.saturating_sub(passed_ms) as f64,
        }
    }

    fn add(&mut self, stored: &[u8]) -> Result<(), Failure> {
        let expires_at_ms = decode_header(stored)?.expires_at_ms;
        if !is_expired(expires_at_ms, self.at_ms) {
            self.keys += 1;
            self.expiring_keys += u64::from(expires_at_ms != 0);
            self.expiry_sum_ms += u128::from(expires_at_ms);
        }
        Ok(())
    }

    fn subtract(&mut self, stored: &[u8]) -> Result<(), Failure> {
        let expires_at_ms = decode_header(stored)?.expires_at_ms;
        if !is_expired(expires_at_ms, self.at_ms) {
            self.keys -= 1;
            self.expiring_keys -= u64::from(expires_at_ms != 0);
            self.expiry_sum_ms -= u128::from(expires_at_ms);
        }
        Ok(())
    }
}

/// Collects the selected keys that may have changed since a [`Tally`], within a budget of work.
pub struct ChangedKeys<'a> {
    selection: Selection<'a>,
    keys: BTreeSet<Vec<u8>>,
    /// 0 once keys may have been missed.
    work_left: usize,
}

impl<'a> ChangedKeys<'a> {
    /// `budget` has the unit of [`Tally::scan_work`].
    pub fn new(selection: Selection<'a>, budget: usize) -> Self {
        ChangedKeys {
            selection,
            keys: BTreeSet::new(),
            work_left: budget,
        }
    }

    /// Adds a key if it is selected. Breaks once the budget is used up.
    pub fn add(&mut self, key: &[u8]) -> ControlFlow<()> {
        let is_selected = key.starts_with(self.selection.prefix) && (self.selection.filter)(key);
        let mut work = STEP_WORK;
        if is_selected && !self.keys.contains(key) {
            self.keys.insert(key.to_vec());
            work += LOOKUP_WORK + KEY_BYTE_WORK * key.len();
        }

        self.work_left = self.work_left.saturating_sub(work);
        stop_if(self.work_left == 0)
    }

    /// Adds the keys that have expired between two times, and that no sweep has removed yet.
    fn add_expired(
        &mut self,
        view: &dyn View,
        after_ms: u64,
        until_ms: u64,
    ) -> Result<(), Failure> {
        let start = after_ms.saturating_add(1).to_be_bytes();
        let end = until_ms.saturating_add(1).to_be_bytes();

        try_scan(
            |visit| view.scan(Table::Expiry, &start, Some(&end), visit),
            |index_key, _| {
                let (_, key) = decode_expiry_key(index_key)?;
                Ok(self.add(key))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{MemoryShard, MemoryView};

    fn selection() -> Selection<'static> {
        Selection {
            prefix: b"1",
            filter: &|key| key != b"13",
        }
    }

    #[test]
    fn an_updated_tally_equals_a_new_scan() {
        let mut shard = MemoryShard::default();
        let mut old = MemoryView::new();
        let mut tally = Tally::default();

        for now_ms in 1..2000 {
            shard.advance_to(now_ms);
            let key = Bytes::from((now_ms * 7 % 23).to_string());
            let mut transaction = shard.begin();
            if now_ms % 5 == 0 {
                transaction.delete(&key).unwrap();
            } else {
                let expires_at_ms = if now_ms % 3 == 0 {
                    0
                } else {
                    now_ms + now_ms % 41
                };
                transaction
                    .put(key.clone(), "v".into(), expires_at_ms, 0)
                    .unwrap();
            }
            let (effects, head) = transaction.finish();
            shard.apply(effects.clone(), head);

            let mut changed = ChangedKeys::new(selection(), usize::MAX);
            assert!(changed.add(&key).is_continue());
            let updated = tally.update(&old, &shard.view, changed, now_ms);
            tally = updated.unwrap().unwrap();
            old.apply(&effects);

            let scanned = Tally::scan(&shard.view, selection(), now_ms).unwrap();
            assert_eq!(tally.count(), scanned.count(), "at {now_ms}");
        }
    }

    #[test]
    fn an_update_beyond_its_budget_gives_no_tally() {
        let view = MemoryView::new();
        let mut changed = ChangedKeys::new(selection(), LOOKUP_WORK);
        assert!(changed.add(b"1").is_break());
        let updated = Tally::default().update(&view, &view, changed, 1);
        assert!(updated.unwrap().is_none());
    }
}
