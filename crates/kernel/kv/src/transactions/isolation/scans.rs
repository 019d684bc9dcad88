//! Scans users whose data is partly here and partly fetched from other shards, and notes the gaps.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{RemoteRead, ScanAllowance, Table};
use cirrus_proto::merge::{Direction, scan_merged};
use cirrus_proto::v1::SlotRange;

use super::{ALL_USERS, Isolation};
use crate::state::isolated::{IsolatedView as _, Reach};
use crate::state::per_table::is_empty_range;
use crate::tables::stash_keys;
use crate::transactions::wide_scans::NextRead;
use crate::transactions::{RemoteData, wide_scans};
use crate::{KeyRange, ViewError, Visit};

/// The part of a scan that lies in other shards' slots.
#[derive(Clone, Copy)]
pub(super) struct RemotePart<'u> {
    slots: SlotRange,
    /// The one user that the scan needs there, or [`ALL_USERS`].
    user: &'u [u8],
}

impl<'u> RemotePart<'u> {
    fn of_user(user: &'u [u8]) -> Self {
        RemotePart {
            slots: SlotRange::of_key(user),
            user,
        }
    }

    fn of_slots(first: u32, last: u32) -> Self {
        RemotePart {
            slots: SlotRange { first, last },
            user: ALL_USERS,
        }
    }
}

/// The rest of a scan in some slots, which the transaction has not read yet.
struct Gap<'u> {
    part: RemotePart<'u>,
    range: KeyRange,
    /// Set if the part is for all users.
    allowance: Option<ScanAllowance>,
}

impl<'v> Isolation<'v> {
    /// Discards the run, and asks for the rest of a scan.
    fn miss_range(&self, direction: Direction, table: Table, gap: Gap<'_>) {
        let RemotePart { slots, user } = gap.part;
        self.is_discarded.set(true);
        if user != ALL_USERS {
            self.miss_user(user);
        }

        let read = RemoteRead {
            table: table.into(),
            key: gap.range.start,
            end: Some(gap.range.end),
            reverse: direction.is_reverse(),
            slots: Some(slots),
            user: Bytes::copy_from_slice(user),
            allowance: gap.allowance,
        };
        self.notes.borrow_mut().needs.add_range(read);
    }

    /// Checks this shard's locks for a scan, and returns what it needs of other shards. `only_user`
    /// is the user of all keys in the scan's range, if there is one.
    pub(super) fn begin_scan<'u>(
        &self,
        reach: Reach<'u>,
        only_user: Option<&'u [u8]>,
    ) -> Result<Vec<RemotePart<'u>>, ViewError> {
        let sees_whole_shard = matches!(reach, Reach::Shard | Reach::Cluster);
        if sees_whole_shard {
            match only_user {
                Some(user) => self.check_user(user)?,
                None => self.check_all_users()?,
            }
        }

        let mut parts = Vec::new();
        if matches!(reach, Reach::Cluster) && only_user.is_none() {
            parts = self.all_other_slots();
        }
        // A run with a fixed time must lock its range in this shard like that in any other.
        if sees_whole_shard && only_user.is_none() && self.fixed_time_ms().is_some() {
            let own_slots = self.shard_slots;
            parts.push(RemotePart::of_slots(own_slots.first, own_slots.last));
        }

        let named_users = match reach {
            Reach::Users(users) => users,
            Reach::Shard => &[],
            Reach::Cluster => only_user.as_slice(),
        };
        for &user in named_users {
            if only_user.is_some_and(|only_user| only_user != user) {
                continue;
            }
            if self.is_remote_user(user) {
                parts.push(RemotePart::of_user(user));
            } else {
                self.check_user(user)?;
            }
        }

        Ok(parts)
    }

    /// Returns the slots below this shard's and those above them, for all users.
    fn all_other_slots(&self) -> Vec<RemotePart<'static>> {
        let own_slots = self.shard_slots;
        let mut parts = Vec::new();
        if own_slots.first > 0 {
            parts.push(RemotePart::of_slots(0, own_slots.first - 1));
        }
        if own_slots.last < SlotRange::ALL.last {
            parts.push(RemotePart::of_slots(
                own_slots.last + 1,
                SlotRange::ALL.last,
            ));
        }
        parts
    }

    /// Scans this shard's keys, merged with the data fetched for `parts` of other shards, up to the
    /// first key that is not fetched yet. If the visitor wants more, discards the run and requests
    /// the rest. For tables other than `TABLE_DATA`, only the fetched data is visited.
    pub(super) fn scan_known(
        &self,
        direction: Direction,
        table: Table,
        parts: &[RemotePart<'_>],
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let nothing = RemoteData::default();
        let remote = match self.remote {
            Some(remote) if !parts.is_empty() => remote,
            _ => &nothing,
        };

        // Pairs are visited in order, so the scan cannot go beyond the first gap of any part.
        let gaps = find_gaps(remote, direction, table, parts, start, end);
        let mut known_start = start;
        let mut known_end = end;
        for gap in &gaps {
            match (direction, gap.range.end()) {
                (Direction::Ascending, _) => {
                    let gap_start = &gap.range.start[..];
                    known_end = Some(known_end.map_or(gap_start, |end| end.min(gap_start)));
                }
                (Direction::Descending, Some(gap_end)) => known_start = known_start.max(gap_end),
                // Not even the last key is known.
                (Direction::Descending, None) => known_end = Some(start),
            }
        }

        let mut has_stopped = false;
        if !is_empty_range(known_start, known_end) {
            let scan_local = |visit: Visit<'_>| match table {
                Table::Data => self.scan_local_keys(direction, known_start, known_end, visit),
                _ => Ok(()),
            };
            let remote_values = direction.arrange(remote.values(table, known_start, known_end));
            scan_merged(direction, scan_local, remote_values, &mut |key, stored| {
                if !parts.is_empty() {
                    self.note_progress();
                }
                let converted = self.on_home_clock(table, key, stored);
                let flow = visit(key, converted.as_deref().unwrap_or(stored));
                has_stopped = flow == ControlFlow::Break(());
                flow
            })?;
        }

        // A visitor that has seen enough before the first gap has missed nothing.
        if !has_stopped {
            for gap in gaps {
                self.miss_range(direction, table, gap);
            }
        }
        if !parts.is_empty() {
            self.note_progress();
        }
        Ok(())
    }

    /// Visits this shard's keys. One that a split has given away comes with an empty value.
    fn scan_local_keys(
        &self,
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.local
            .scan_in(direction, Table::Data, start, end, &mut |key, stored| {
                let is_leftover = self.may_have_leftovers && !self.shard_slots.has_key(key);
                visit(key, if is_leftover { &[] } else { stored })
            })
    }

    pub(super) fn scan_stash(
        &self,
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if self.is_remote_user(stash_keys::USER) {
            let part = RemotePart::of_user(stash_keys::USER);
            return self.scan_known(direction, Table::Objects, &[part], start, end, visit);
        }

        self.check_user(stash_keys::USER)?;
        self.local
            .scan_in(direction, Table::Objects, start, end, visit)
    }
}

/// Returns what must be read next of these parts of a scan of `start <= key < end`. Nothing is
/// unknown before the nearest of these gaps.
fn find_gaps<'u>(
    remote: &RemoteData,
    direction: Direction,
    table: Table,
    parts: &[RemotePart<'u>],
    start: &[u8],
    end: Option<&[u8]>,
) -> Vec<Gap<'u>> {
    if parts.is_empty() {
        return Vec::new();
    }

    let from = direction.first_boundary(start, end);
    let whole = KeyRange::between(start, end);
    let rest = |boundary: &Bytes| whole.clone().rest(direction, boundary.clone());

    let mut gaps = Vec::new();
    let mut of_all_users = Vec::new();
    for &part in parts {
        for unread in remote.unread(direction, table, from, part.slots, part.user) {
            let range = rest(&unread.boundary);
            if range.is_empty() {
                continue;
            }
            if part.user == ALL_USERS {
                of_all_users.push(unread);
            } else {
                gaps.push(Gap {
                    part,
                    range,
                    allowance: None,
                });
            }
        }
    }

    for NextRead { unread, allowance } in wide_scans::next_reads(direction, from, of_all_users) {
        gaps.push(Gap {
            part: RemotePart::of_slots(unread.slots.first, unread.slots.last),
            range: rest(&unread.boundary),
            allowance: Some(allowance),
        });
    }
    gaps
}
