//! The timers and messages that a user should have after a restore, and how they differ from the
//! present ones.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::id_of_record;
use cirrus_kv::timers::restore::{Difference, Entries, entries_of, restorable_entries, timer_in};
use cirrus_kv::timers::{Timer, pause};
use cirrus_kv::{MemoryView, effect};
use cirrus_proto::Failure;
use cirrus_proto::v1::{TimerDifference, TimerState};

use super::desired_state::{Comparison, pair_bytes};

const TIMERS_SHOWN: usize = 100;

pub(super) struct DesiredTimers {
    user: Bytes,
    entries: Entries,
    /// The keys of those that have run since, and whose effects a partner keeps.
    repeated_keys: BTreeSet<Bytes>,
    /// The keys of those that are paused, since they lead to an erased user.
    paused_keys: BTreeSet<Bytes>,
    /// Only for a copy: how many the original has.
    uncopied_count: u64,
}

/// Returns the number of a user's timers and messages.
pub(super) fn count_timers(data: &MemoryView, user: &[u8]) -> u64 {
    let keys = entries_of(data, user).into_keys();
    keys.filter(|key| id_of_record(key).is_some()).count() as u64
}

/// Describes a timer or a message, without what happens to it.
fn describe(timer: Timer) -> TimerDifference {
    TimerDifference {
        id: Some(timer.id),
        procedure: timer.stored.procedure,
        at_ms: timer.stored.at_ms,
        ..TimerDifference::default()
    }
}

impl DesiredTimers {
    /// Returns those that a user has in its own past.
    pub(super) fn own(
        user: &Bytes,
        source: &MemoryView,
        repeated_keys: BTreeSet<Bytes>,
    ) -> Result<Self, Failure> {
        Ok(DesiredTimers {
            user: user.clone(),
            entries: restorable_entries(source, user)?,
            repeated_keys,
            paused_keys: BTreeSet::new(),
            uncopied_count: 0,
        })
    }

    /// Returns those of a copy, which has none: the original pays what they owe.
    pub(super) fn of_copy(user: &Bytes, source: &MemoryView, original: &[u8]) -> Self {
        DesiredTimers {
            user: user.clone(),
            entries: Entries::new(),
            repeated_keys: BTreeSet::new(),
            paused_keys: BTreeSet::new(),
            uncopied_count: count_timers(source, original),
        }
    }

    /// Lets those with one of these keys wait until somebody retries or drops them.
    pub(super) fn pause_among(&mut self, keys: &BTreeSet<Bytes>) -> Result<(), Failure> {
        for (key, stored) in &mut self.entries {
            let Some(id) = id_of_record(key).filter(|_| keys.contains(key)) else {
                continue;
            };
            self.paused_keys.insert(key.clone());

            // The other effects are on the indexes, which the leader builds from the records.
            let effects = pause(&id, stored)?;
            let on_record = effects.iter().find(|write| write.key == *key);
            if let Some(paused) = on_record.and_then(effect::value_after) {
                *stored = paused.clone();
            }
        }
        Ok(())
    }

    /// Adds those that differ to the difference, and their replacement to the command.
    pub(super) fn compare(
        &self,
        present_data: &MemoryView,
        now_ms: u64,
        comparison: &mut Comparison,
    ) -> Result<(), Failure> {
        let present = entries_of(present_data, &self.user);
        let changes = Difference::between(&present, &self.entries);
        comparison.index_bytes += changes.index_bytes()?;
        for (key, stored) in changes.undo_entries() {
            comparison.undo_bytes += pair_bytes(key, stored);
        }
        comparison.restored.timers = Some(changes.into_replacement());

        let mut timers = self.returning(&present, now_ms)?;
        for (key, stored) in &present {
            if !self.entries.contains_key(key)
                && let Some(timer) = timer_in(key, stored)?
            {
                timers.push(TimerDifference {
                    is_present: true,
                    ..describe(timer)
                });
            }
        }

        let difference = &mut comparison.difference;
        difference.uncopied_timer_count = self.uncopied_count;
        for timer in &timers {
            difference.timer_count += 1;
            difference.due_timer_count += u64::from(timer.runs_at_once);
            difference.repeated_timer_count += u64::from(timer.runs_twice);
            difference.paused_timer_count += u64::from(timer.reaches_erased_user);
        }
        timers.sort_by_key(|timer| (!timer.runs_at_once, !timer.reaches_erased_user));
        timers.truncate(TIMERS_SHOWN);
        difference.timers = timers;
        Ok(())
    }

    /// Describes the desired timers and messages that the user does not have as they are.
    fn returning(&self, present: &Entries, now_ms: u64) -> Result<Vec<TimerDifference>, Failure> {
        let mut timers = Vec::new();
        // A message without a due time follows the one before it, which has the previous key.
        let mut previous_runs_at_once = false;
        for (key, stored) in &self.entries {
            let Some(timer) = timer_in(key, stored)? else {
                continue;
            };
            let runs_at_once = match timer.stored.due_at_ms {
                0 => previous_runs_at_once && timer.stored.state() == TimerState::Waiting,
                due_at_ms => due_at_ms <= now_ms,
            };
            previous_runs_at_once = runs_at_once;

            if present.get(key) != Some(stored) {
                let is_paused = self.paused_keys.contains(key);
                timers.push(TimerDifference {
                    is_present: present.contains_key(key),
                    is_restored: true,
                    runs_at_once,
                    runs_twice: !is_paused && self.repeated_keys.contains(key),
                    reaches_erased_user: is_paused,
                    ..describe(timer)
                });
            }
        }
        Ok(timers)
    }
}
