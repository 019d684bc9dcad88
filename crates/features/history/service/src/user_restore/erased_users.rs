//! Finds the timers and messages that would give an erased user data again if a restore brought
//! them back.
//!
//! Every shard's log records each erasure. So the restored user's own log says who was erased after
//! the moment, and to whom its timers and messages have written. No other shard is needed.
//!
//! ```text
//! ada's log                                      origin
//! the moment: she has the timer `order`
//! `order` runs, and sets the timer `payment`     order
//! `payment` runs, and writes to bob              order
//! bob is erased                                  so `order` returns paused
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_encryption::KeyRing;
use cirrus_kv::tables::timer_keys::{id_of_record, is_timer_entry};
use cirrus_kv::timers::restore::entries_of;
use cirrus_kv::{effect, erasures};
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{Effect, LogCursor};
use cirrus_proto::v1::{ChangeAddress, Moment, SlotRange, TimerId};

use super::partner_search::{by_slots, handler_of};
use crate::log_reader::cursors_after;
use crate::past::Past;
use crate::past::excerpt::Excerpt;
use crate::transactions::ledger::commit_stored_by;
use crate::transactions::users_of;

/// Returns the keys of those timers and messages in `sources` that lead to a user who was erased
/// after their own user's moment.
pub(super) async fn timers_reaching_erased_users(
    past: &Past,
    ring: &KeyRing,
    mut moments: BTreeMap<Bytes, Moment>,
    sources: &Excerpt,
) -> Result<BTreeSet<Bytes>, Failure> {
    let has_erasures = ring.generations().next().is_some();
    if !has_erasures {
        return Ok(BTreeSet::new());
    }

    let mut restored = BTreeMap::new();
    let mut owners = BTreeSet::new();
    for user in moments.keys() {
        for key in entries_of(sources.data(user)?, user).into_keys() {
            if let Some(id) = id_of_record(&key) {
                restored.insert(key, id);
                owners.insert(user.clone());
            }
        }
    }
    moments.retain(|user, _| owners.contains(user));
    if moments.is_empty() {
        return Ok(BTreeSet::new());
    }

    let mut search = ErasureSearch::new(ring, moments, restored);
    match search.read_logs(past).await {
        Ok(()) => Ok(search.found_keys),
        // The archive has a gap after the moment, so none of them is known to be harmless.
        Err(failure) if failure.is_only_purged() => Ok(search.restored.into_keys().collect()),
        Err(failure) => Err(failure),
    }
}

/// Where a shard's log records an erasure.
struct Erasure {
    address: ChangeAddress,
    at_ms: u64,
    /// The slots that the shard had then.
    slots: Option<SlotRange>,
}

impl Erasure {
    /// Whether it comes after a user's moment. The place of an exact moment is just before the
    /// user's next change, which may be long after the time that was asked for. So both count.
    fn is_after(&self, user: &[u8], moment: Moment) -> bool {
        let slot = SlotRange::of_user(user);
        let is_in_users_log = self.slots.is_some_and(|slots| slots.covers(slot));
        let is_later =
            self.at_ms > moment.at_ms || !moment.includes_change(self.address, self.at_ms);
        is_in_users_log && is_later
    }
}

struct ErasureSearch<'r> {
    ring: &'r KeyRing,
    moments: BTreeMap<Bytes, Moment>,
    /// The timers and messages that the users had at these moments, by their keys.
    restored: BTreeMap<Bytes, TimerId>,
    /// By the erased users' leaves in the key ring.
    erasures: BTreeMap<u64, Vec<Erasure>>,
    /// For each waiting timer or message that a handler has stored, the key of the restored one
    /// with which that chain of runs began.
    origins: BTreeMap<Bytes, Bytes>,
    found_keys: BTreeSet<Bytes>,
}

impl<'r> ErasureSearch<'r> {
    fn new(
        ring: &'r KeyRing,
        moments: BTreeMap<Bytes, Moment>,
        restored: BTreeMap<Bytes, TimerId>,
    ) -> Self {
        ErasureSearch {
            ring,
            moments,
            restored,
            erasures: BTreeMap::new(),
            origins: BTreeMap::new(),
            found_keys: BTreeSet::new(),
        }
    }

    /// Reads the users' logs for erasures. If there are any, reads them again for the runs, which
    /// mostly come before them.
    async fn read_logs(&mut self, past: &Past) -> Result<(), Failure> {
        let slot_moments = by_slots(&self.moments);
        let manifest = past.backup_before(&slot_moments, u64::MAX).await?;
        let is_wanted = |slots: SlotRange| slot_moments.iter().any(|(slot, _)| slots.covers(*slot));
        let mut log = past.log_reader();

        let add_erasures = |command: &LoggedCommand<'_>, cursor: &LogCursor| {
            self.add_erasures(command, cursor);
            Ok(())
        };
        log.visit(cursors_after(&manifest), 0, is_wanted, add_erasures)
            .await?;
        if self.erasures.is_empty() {
            return Ok(());
        }

        self.find_messages();
        let add_run = |command: &LoggedCommand<'_>, _: &LogCursor| self.add_run(command);
        log.visit(cursors_after(&manifest), 0, is_wanted, add_run)
            .await?;
        Ok(())
    }

    fn add_erasures(&mut self, command: &LoggedCommand<'_>, cursor: &LogCursor) {
        for (leaf, _generation) in command.effects.iter().filter_map(erasures::stored_by) {
            self.erasures.entry(leaf).or_default().push(Erasure {
                address: command.address,
                at_ms: command.at_ms,
                slots: cursor.slots,
            });
        }
    }

    /// Whether somebody was erased after the moment of `owner`.
    fn was_erased_since(&self, somebody: &[u8], owner: &[u8]) -> bool {
        let Some(moment) = self.moments.get(owner) else {
            return false;
        };
        let erasures = self.erasures.get(&self.ring.leaf(somebody));
        let mut erasures = erasures.into_iter().flatten();
        erasures.any(|erasure| erasure.is_after(owner, *moment))
    }

    /// Finds the messages whose receivers were erased, whether they were delivered or not.
    fn find_messages(&mut self) {
        for (key, id) in &self.restored {
            let is_message = !id.receiver.is_empty();
            if is_message && self.was_erased_since(&id.receiver, &id.user) {
                self.found_keys.insert(key.clone());
            }
        }
    }

    /// Follows a command, if it has run a restored timer or message, or one that stems from these.
    /// A message in a batch reaches only its receiver, who was checked when it was sent.
    fn add_run(&mut self, command: &LoggedCommand<'_>) -> Result<(), Failure> {
        if let Some(run) = handler_of(command)
            && let Some(moment) = self.moments.get(&run.user)
            && !moment.includes(command)
            && let Some(origin) = self.origin_of(&run.record_key)
        {
            let reached = reached_users(command)?;
            let mut users = reached.iter();
            if users.any(|user| self.was_erased_since(user, &run.user)) {
                self.found_keys.insert(origin.clone());

                // If a handler has set it again, it would also run by itself.
                if self.restored.contains_key(&run.record_key) {
                    self.found_keys.insert(run.record_key);
                }
            }
            self.add_successors(command, &run.user, &origin);
        }

        for effect in command.effects {
            let is_deletion = effect::value_after(effect).is_none();
            if is_deletion && is_timer_entry(effect.table(), &effect.key) {
                self.origins.remove(&effect.key);
            }
        }
        Ok(())
    }

    fn origin_of(&self, key: &Bytes) -> Option<Bytes> {
        match self.origins.get(key) {
            Some(origin) => Some(origin.clone()),
            None => self.restored.contains_key(key).then(|| key.clone()),
        }
    }

    /// Notes the origin of the timers and messages that a run has stored for its own user.
    fn add_successors(&mut self, command: &LoggedCommand<'_>, user: &Bytes, origin: &Bytes) {
        for effect in command.effects {
            let Some(id) = stored_timer(effect) else {
                continue;
            };
            // A delivery also writes the next message of its queue, only to make it due.
            let is_in_same_queue =
                !id.receiver.is_empty() && id.receiver == command.record.timer_source;
            let was_waiting = is_in_same_queue && self.origin_of(&effect.key).is_some();
            if id.user == *user && !was_waiting {
                // The key is copied, since a slice would keep the log's entry in memory.
                let key = Bytes::copy_from_slice(&effect.key);
                self.origins.insert(key, origin.clone());
            }
        }
    }
}

/// Returns the timer or the message that an effect stores, if it stores one.
fn stored_timer(effect: &Effect) -> Option<TimerId> {
    let is_put = effect::value_after(effect).is_some();
    if !is_put || !is_timer_entry(effect.table(), &effect.key) {
        return None;
    }
    id_of_record(&effect.key)
}

/// Returns the users to whom a command has written or sent a message, in any shard.
fn reached_users(command: &LoggedCommand<'_>) -> Result<BTreeSet<Bytes>, Failure> {
    let mut writes = command.effects.to_vec();
    for effect in command.effects {
        if let Some(commit) = commit_stored_by(effect)? {
            writes.extend(commit.writes);
        }
    }

    let mut users = users_of(&writes);
    for id in writes.iter().filter_map(stored_timer) {
        if !id.receiver.is_empty() {
            users.insert(id.receiver);
        }
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::tables::timer_keys::record_key;
    use cirrus_proto::internal::v1::{CommandRecord, Table};
    use cirrus_proto::v1::Cause;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::transactions::examples::{ADA, BOB, commit, cursor, write};

    const CHAIN_COUNT: usize = 4;
    const MOMENT_MS: u64 = 100;

    /// Each of ada's chains has a timer of its own for each run.
    fn timer(chain: usize, run_count: usize) -> TimerId {
        TimerId {
            user: ADA.into(),
            name: format!("{chain}/{run_count}").into(),
            ..TimerId::default()
        }
    }

    fn store(id: &TimerId) -> Effect {
        effect::put(Table::Objects, record_key(id), Bytes::new())
    }

    fn message_to(receiver: &'static str) -> TimerId {
        TimerId {
            user: ADA.into(),
            receiver: receiver.into(),
            sequence: 1,
            ..TimerId::default()
        }
    }

    fn logged<'a>(
        at_ms: u64,
        record: &'a CommandRecord,
        effects: &'a [Effect],
    ) -> LoggedCommand<'a> {
        let address = ChangeAddress {
            shard_id: 1,
            index: at_ms,
            number: 0,
        };
        LoggedCommand {
            address,
            at_ms,
            record,
            effects,
        }
    }

    /// Returns the search for ada's timers and messages, after it has met the erasure of bob.
    fn search_with<'r>(ring: &'r KeyRing, ids: &[TimerId], erased_ms: u64) -> ErasureSearch<'r> {
        let moments = BTreeMap::from([(Bytes::from(ADA), Moment::at(MOMENT_MS))]);
        let restored = ids.iter().map(|id| (record_key(id), id.clone())).collect();
        let mut search = ErasureSearch::new(ring, moments, restored);

        let leaf = ring.leaf(BOB.as_bytes());
        let key = [erasures::PREFIX, &leaf.to_be_bytes()].concat();
        let generation = Bytes::copy_from_slice(&1_u32.to_be_bytes());
        let effects = [effect::put(Table::Meta, key.into(), generation)];
        let record = CommandRecord::default();
        search.add_erasures(&logged(erased_ms, &record, &effects), &cursor(1));
        search
    }

    #[test]
    fn a_message_is_found_only_if_its_receiver_was_erased_after_the_moment() {
        let ring = KeyRing::generate();
        let messages = [message_to(BOB), message_to("eve")];

        let mut search = search_with(&ring, &messages, MOMENT_MS + 1);
        search.find_messages();
        assert_eq!(
            search.found_keys,
            BTreeSet::from([record_key(&messages[0])])
        );

        let mut for_next_holder = search_with(&ring, &messages, MOMENT_MS);
        for_next_holder.find_messages();
        assert!(for_next_holder.found_keys.is_empty());
    }

    #[test]
    fn exactly_the_timers_whose_runs_have_led_to_an_erased_user_are_found() {
        let ring = KeyRing::generate();
        let first_timers: Vec<TimerId> = (0..CHAIN_COUNT).map(|chain| timer(chain, 0)).collect();
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut search = search_with(&ring, &first_timers, 1000);
            let mut run_counts = [0; CHAIN_COUNT];
            let mut expected = BTreeSet::new();

            for at_ms in MOMENT_MS + 1..MOMENT_MS + 12 {
                let chain = random.random_range(0..CHAIN_COUNT);
                let running = timer(chain, run_counts[chain]);
                run_counts[chain] += 1;
                let mut effects = vec![
                    store(&timer(chain, run_counts[chain])),
                    effect::delete(Table::Objects, record_key(&running)),
                    write("eve", at_ms),
                ];

                let to_bob = match random.random_range(0..12) {
                    0 => Some(write(BOB, at_ms)),
                    1 => Some(commit(at_ms, 1, at_ms, at_ms)),
                    2 => Some(store(&message_to(BOB))),
                    _ => None,
                };
                if let Some(to_bob) = to_bob {
                    effects.push(to_bob);
                    expected.insert(record_key(&first_timers[chain]));
                }

                let record = CommandRecord {
                    cause: Cause::Timer.into(),
                    routing_key: ADA.into(),
                    timer_source: running.name,
                    ..CommandRecord::default()
                };
                search.add_run(&logged(at_ms, &record, &effects)).unwrap();
            }
            assert_eq!(search.found_keys, expected, "seed {seed}");
        }
    }
}
