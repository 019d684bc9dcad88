//! Describes and evaluates the deletion of a range, one bounded step at a time.
//!
//! The steps visit the shards in the order of their slots. A step depends only on its request, so a
//! repeated request reaches the same slot, and gets the stored reply.
//!
//! It writes no range tombstone, since watchers, quotas and the history need each deleted key.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{Cause, DeleteRangeRequest, DeleteRangeResponse, SlotRange};
use cirrus_proto::{Failure, Reason};

use super::description::{Cost, Description, Properties, Require, Right, Space, has_request_id};
use super::scope::Scope;
use crate::transactions::{Reach, only_user};
use crate::{KeyRange, KeyScope, Transaction, Value, check_bound, common_prefix};

/// A step ends once it has visited this many keys or bytes, so that it never holds up its shard
/// for long. Keys that have expired, or that a split has given away, count too.
const STEP_KEYS: usize = 500;
const STEP_BYTES: usize = 4 << 20;
/// A step passes over this many keys or bytes that its caller may not read. It cannot end among
/// such keys, since its cursor would show one of them.
const HIDDEN_KEYS_MAX: usize = 50_000;
const HIDDEN_BYTES_MAX: usize = 64 << 20;

impl Description for DeleteRangeRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        // Each key is read, and then deleted.
        let cost = Cost::Values(2 * STEP_KEYS);
        Properties::in_data_shards(Cause::Delete, cost, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        if has_one_user(&range_of(self)) {
            return Scope::Keys(Ord::max(&self.start, &self.prefix), &[]);
        }

        // A malformed cursor has no slot, and `validate` refuses it.
        let cursor = Cursor::decode(&self.cursor).ok();
        Scope::Slots(cursor.map(|cursor| SlotRange {
            first: cursor.slot,
            last: cursor.slot,
        }))
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_bound("start", &self.start, limits)?;
        check_bound("end", &self.end, limits)?;
        check_bound("prefix", &self.prefix, limits)?;
        Cursor::decode(&self.cursor)?;

        // An unset variable in a client must not widen the range. Beside a prefix, an empty bound
        // could not be told from a missing one.
        let has_bound = !self.start.is_empty() || !self.end.is_empty();
        if has_bound && !self.prefix.is_empty() {
            let problem = "cannot be combined with start or end; set both bounds instead";
            return Err(Failure::invalid_field("prefix", problem));
        }
        let is_unbounded = self.prefix.is_empty() && (self.start.is_empty() || self.end.is_empty());
        if is_unbounded && !self.all {
            let problem = "is empty; set a prefix, or both start and end, or confirm the unbounded \
                           range with `all`";
            return Err(Failure::invalid_field("prefix", problem));
        }
        Ok(())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let range = range_of(self);
        let prefix = common_prefix(&range.start, &range.end);
        require(Right::WritePrefix(prefix))?;
        // The count and the cursor show stored keys.
        require(Right::ReadPrefix(prefix))
    }
}

fn range_of(request: &DeleteRangeRequest) -> KeyRange {
    KeyRange::new(&request.start, &request.end, &request.prefix)
}

/// Whether all keys of a range have the same hash tag, and so are in one shard.
fn has_one_user(range: &KeyRange) -> bool {
    only_user(&range.start, range.end()).is_some()
}

/// Where the next step begins.
#[derive(Default)]
struct Cursor {
    /// The first slot of the step's shard. All lower slots are done. A split leaves this slot with
    /// the old shard, and the new shard's turn comes next, from the start of the range.
    slot: u32,
    /// All lower keys are done in that shard.
    start: Bytes,
}

impl Cursor {
    fn encode(&self) -> Bytes {
        [&self.slot.to_be_bytes()[..], &self.start].concat().into()
    }

    fn decode(encoded: &Bytes) -> Result<Cursor, Failure> {
        if encoded.is_empty() {
            return Ok(Cursor::default());
        }

        if let Some((slot_bytes, start)) = encoded.split_first_chunk() {
            let slot = u32::from_be_bytes(*slot_bytes);
            if slot <= SlotRange::ALL.last {
                return Ok(Cursor {
                    slot,
                    start: encoded.slice_ref(start),
                });
            }
        }
        Err(Failure::invalid_field(
            "cursor",
            "must be empty, or the cursor of the previous DeleteRange response",
        ))
    }
}

/// A key that a step has visited.
struct Candidate {
    key: Bytes,
    /// `None` if the key has expired, or belongs to another shard.
    value: Option<Value>,
}

/// The keys of one step.
#[derive(Default)]
struct Step {
    candidates: Vec<Candidate>,
    /// Whether the shard has further keys in the range.
    has_more: bool,
}

/// Deletes the next keys of a range in the shard with these slots. After a failure, the caller must
/// roll the transaction back.
///
/// As in a scan, keys that `scope` does not show are left out. Fails with `PERMISSION_DENIED` if a
/// key is shown but must not be written, or if too many keys in a row are hidden.
/// A hidden key alone is no failure, or any user could block the deletion of a shared prefix.
pub fn delete_range(
    request: &DeleteRangeRequest,
    shard_slots: SlotRange,
    scope: &dyn KeyScope,
    transaction: &mut Transaction<'_>,
) -> Result<DeleteRangeResponse, Failure> {
    let range = range_of(request);
    let is_last_shard =
        range.is_empty() || has_one_user(&range) || shard_slots.last == SlotRange::ALL.last;
    let cursor = Cursor::decode(&request.cursor)?;
    let step = plan_step(
        &range.rest(Direction::Ascending, cursor.start),
        scope,
        transaction,
    )?;

    let mut response = DeleteRangeResponse::default();
    for Candidate { key, value } in &step.candidates {
        if let Some(value) = value {
            scope.check_write(key)?;
            transaction.remove_value(key.clone(), value)?;
            response.deleted += 1;
        }
    }

    let next = match step.candidates.last() {
        Some(last) if step.has_more => Cursor {
            slot: shard_slots.first,
            start: Direction::Ascending.boundary_after(&last.key),
        },
        _ if is_last_shard => return Ok(response),
        _ => Cursor {
            slot: shard_slots.last + 1,
            start: Bytes::new(),
        },
    };
    response.cursor = next.encode();
    Ok(response)
}

/// Reads the first keys of a range, as many as one step may delete.
fn plan_step(
    range: &KeyRange,
    scope: &dyn KeyScope,
    transaction: &Transaction<'_>,
) -> Result<Step, Failure> {
    let write_set_bytes = transaction.limits().write_set_bytes;
    let mut step = Step::default();
    let mut read_bytes = 0;
    let mut written_bytes = 0;
    let mut hidden_keys = 0;
    let mut hidden_bytes = 0;

    let mut visit = |key: &[u8], value: Option<Value>| {
        let value_bytes = value.as_ref().map_or(0, |value| value.value.len());
        if !scope.shows(key) {
            hidden_keys += 1;
            hidden_bytes += key.len() + value_bytes;
            if hidden_keys <= HIDDEN_KEYS_MAX && hidden_bytes <= HIDDEN_BYTES_MAX {
                return ControlFlow::Continue(());
            }
            step.has_more = true;
            return ControlFlow::Break(());
        }

        written_bytes += deletion_bytes_max(key);
        let is_full = step.candidates.len() == STEP_KEYS
            || read_bytes >= STEP_BYTES
            || written_bytes > write_set_bytes;
        if is_full && !step.candidates.is_empty() {
            step.has_more = true;
            return ControlFlow::Break(());
        }

        read_bytes += value_bytes;
        step.candidates.push(Candidate {
            key: Bytes::copy_from_slice(key),
            value,
        });
        ControlFlow::Continue(())
    };
    transaction.scan_within(
        Direction::Ascending,
        Reach::Shard,
        &range.start,
        range.end(),
        &mut visit,
    )?;

    if step.has_more && step.candidates.is_empty() {
        let message = format!(
            "the range has more than {HIDDEN_KEYS_MAX} keys or {HIDDEN_BYTES_MAX} bytes in a row \
             that the caller may not read; choose a narrower range"
        );
        return Err(Failure::new(Reason::PermissionDenied, message));
    }
    Ok(step)
}

/// Returns more than a key's deletion adds to a write set. The key, or its escaped hash tag, also
/// appears in indexes and in the record of a collection's pages.
fn deletion_bytes_max(key: &[u8]) -> usize {
    const COPIES_MAX: usize = 8;
    const OVERHEAD_BYTES: usize = 64;
    COPIES_MAX * key.len() + OVERHEAD_BYTES
}
