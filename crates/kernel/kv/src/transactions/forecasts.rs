//! Skips the first run of a request if it is known what that would miss in other shards.
//!
//! A call names its users, but not the entries that it uses. Those are learned from earlier calls:
//!
//! | call | its first run | afterwards |
//! | --- | --- | --- |
//! | `pay(ada, bob)` | misses `{bob}balance` | the forecast is `{_}balance` of the second key |
//! | `pay(cy, eve)`, and two more | misses `{eve}balance` | the forecast is trusted |
//! | `pay(ada, max)` | is skipped: `{max}balance` is fetched at once | |
//! | a call that then needs more, or nothing | | the forecast is dropped |
//!
//! Invariant: a forecast only decides what is locked and fetched first, and only for users whom the
//! request names. So a wrong one changes neither a procedure's result nor its writes. It costs a
//! round, or makes the call depend on the shard of a user whom it names without using it.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, SlotRange};

use super::footprint::lock_name;
use super::needs::MissedKey;
use super::read_ahead::with_user;
use crate::state::isolated::{IsolatedView, RemoteUse};
use crate::{Scope, Transaction};

/// A forecast is trusted once this many first runs in a row have agreed with it.
const RUNS_IN_A_ROW: u8 = 4;
/// Calls with more keys, or whose runs miss more or longer entries, have no forecast.
const KEYS_MAX: usize = 16;
const ENTRIES_MAX: usize = 16;
const ENTRY_KEY_BYTES_MAX: usize = 256;
/// Maximum number of forecasts. If there is no room for another, all must be learned anew.
const FORECASTS_MAX: usize = 1024;
/// Stands for the user in a [`Pattern`].
const ANY_USER: &[u8] = b"_";

/// An entry of the user of one of a call's further keys.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Pattern {
    /// The index in `more_keys`.
    position: usize,
    /// The entry, as it would be for [`ANY_USER`].
    entry: MissedKey,
}

struct Forecast {
    /// What is needed besides the call's keys themselves.
    patterns: BTreeSet<Pattern>,
    runs_in_a_row: u8,
}

/// Names the calls that share a forecast: those of one procedure whose keys at the same positions
/// lie in other shards. Two kinds with the same hash only spoil each other's forecasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallKind(u64);

impl CallKind {
    /// Returns `None` unless the call names a few keys, and some of them are in other shards.
    #[inline]
    pub fn of(request: &CallRequest, transaction: &Transaction<'_>) -> Option<CallKind> {
        if !(1..KEYS_MAX).contains(&request.more_keys.len()) {
            return None;
        }
        let isolation = isolation_among_shards(transaction)?;

        let mut remote_positions = 0_u32;
        for (position, key) in request.more_keys.iter().enumerate() {
            if isolation.is_remote(Table::Data, key) {
                remote_positions |= 1 << position;
            }
        }
        if remote_positions == 0 {
            return None;
        }

        let mut hasher = DefaultHasher::new();
        (&request.procedure, remote_positions).hash(&mut hasher);
        Some(CallKind(hasher.finish()))
    }
}

/// What one shard's leader has learned about the first runs of calls.
#[derive(Default)]
pub struct Forecasts {
    by_kind: HashMap<CallKind, Forecast>,
}

impl Forecasts {
    /// If this would be the call's first run, and it is known what that would miss, notes these
    /// entries as missed, and discards the run. The procedure then need not be called.
    pub fn skip_if_foreseen(
        &self,
        kind: CallKind,
        request: &CallRequest,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        let Some(isolation) = isolation_among_shards(transaction) else {
            return Ok(());
        };
        let Some(forecast) = self.by_kind.get(&kind) else {
            return Ok(());
        };
        if forecast.runs_in_a_row < RUNS_IN_A_ROW || isolation.is_across_shards() {
            return Ok(());
        }

        isolation.skip_run();
        for pattern in &forecast.patterns {
            if let Some(named_key) = request.more_keys.get(pattern.position)
                && let Some(key) = with_user(&pattern.entry, routing_key(named_key))
            {
                // To read an entry of another shard is to ask for it.
                isolation.get(pattern.entry.table, &key)?;
            }
        }
        Ok(())
    }

    /// Learns from a run that was not cut short, whether it is the call's first or a later one.
    pub fn learn(&mut self, kind: CallKind, request: &CallRequest, transaction: &Transaction<'_>) {
        let Some(isolation) = isolation_among_shards(transaction) else {
            return;
        };

        let patterns = match isolation.remote_use() {
            RemoteUse::Unknown | RemoteUse::AsFetched => return,
            RemoteUse::Missed(entries) => patterns_of(entries, request),
            RemoteUse::Other => None,
        };
        match patterns {
            Some(patterns) => self.note_first_run(kind, patterns),
            None => {
                self.by_kind.remove(&kind);
            }
        }
    }

    fn note_first_run(&mut self, kind: CallKind, patterns: BTreeSet<Pattern>) {
        if let Some(forecast) = self.by_kind.get_mut(&kind)
            && forecast.patterns == patterns
        {
            forecast.runs_in_a_row = forecast.runs_in_a_row.saturating_add(1);
            return;
        }

        if self.by_kind.len() >= FORECASTS_MAX {
            self.by_kind.clear();
        }
        let forecast = Forecast {
            patterns,
            runs_in_a_row: 1,
        };
        self.by_kind.insert(kind, forecast);
    }
}

/// Discards the first run of a request that is certain to use all that it names, if some of that is
/// in other shards. The request then need not be evaluated.
pub fn skip_if_remote(scope: Scope<'_>, transaction: &Transaction<'_>) {
    if let Some(isolation) = isolation_among_shards(transaction)
        && !isolation.is_across_shards()
        && !scope.slots().all(|slots| isolation.has_slots(slots))
    {
        isolation.skip_run();
    }
}

/// Returns the view of a run that can use other shards.
#[inline]
fn isolation_among_shards<'v>(transaction: &Transaction<'v>) -> Option<&'v dyn IsolatedView> {
    transaction
        .isolation()
        .filter(|isolation| !isolation.has_slots(SlotRange::ALL))
}

/// Describes missed entries by the call's keys. Returns `None` if that is not possible for all.
fn patterns_of(missed: Vec<(Table, Bytes)>, request: &CallRequest) -> Option<BTreeSet<Pattern>> {
    if missed.len() > ENTRIES_MAX {
        return None;
    }

    let mut patterns = BTreeSet::new();
    for (table, key) in missed {
        // The keys that a request names are always fetched.
        if table == Table::Data && request.more_keys.contains(&key) {
            continue;
        }
        if key.len() > ENTRY_KEY_BYTES_MAX {
            return None;
        }

        let user = lock_name(table, &key)?.into_owned();
        let mut named_users = request.more_keys.iter().map(|named| routing_key(named));
        let position = named_users.position(|named| named == user)?;
        let key = with_user(&MissedKey { table, key }, ANY_USER)?;
        let entry = MissedKey { table, key };
        patterns.insert(Pattern { position, entry });
    }
    Some(patterns)
}
