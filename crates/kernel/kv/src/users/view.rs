//! Enumerates one user's entries.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Table, TagIndexState};
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::key_of_user;

use crate::state::per_table::is_empty_range;
use crate::state::view::stop_if;
use crate::tables::database_keys::{entries_prefix, past, with_string};
use crate::tables::{next_object_prefix, owner_of, tag_keys};
use crate::{KeyRange, ShardHead, Transaction, View, ViewError, Visit};

/// How many entries of the tag index are read before their keys are looked up.
const INDEX_BATCH: usize = 128;

/// A view whose scans seek one user's keys, databases, timers and pages. They may leave out the
/// indexes in `TABLE_OBJECTS`.
///
/// A scan also visits the other users' entries that it cannot avoid, so that its caller can bound
/// the work: one object for each seek, and all keys while the tag index is incomplete. **The caller
/// must check the owner of each entry.**
pub struct UserView<'v> {
    view: &'v dyn View,
    user: &'v [u8],
    has_tag_index: bool,
    /// A shard that has never had a key may still lack this part of the tag index.
    has_database_index: bool,
}

/// A part of the key space, and how a user's keys are found there.
struct Segment {
    range: KeyRange,
    access: Access,
}

#[derive(Clone, Copy)]
enum Access {
    /// The segment is the key `ada`.
    Get,
    /// The segment is the prefix `{ada}`, or that of the user's databases in dbfile 0.
    Scan,
    /// The tag index lists the user's keys in the segment.
    Index,
}

impl<'v> UserView<'v> {
    /// Wraps the view of a shard with this head. An empty name stands for all users.
    pub fn new(view: &'v dyn View, head: &ShardHead, user: &'v [u8]) -> Self {
        UserView {
            view,
            user,
            has_tag_index: head.has_tag_index(),
            has_database_index: head.tag_index == TagIndexState::Complete,
        }
    }

    /// Scans the user's keys, or the entries of its databases.
    fn scan_segments(
        &self,
        direction: Direction,
        table: Table,
        wanted: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let segments = match table {
            Table::Data => segments_of(self.user),
            _ => database_segments_of(self.user),
        };
        for segment in direction.arrange(segments.into_iter()) {
            let range = segment
                .range
                .rest(Direction::Ascending, wanted.start.clone())
                .rest(Direction::Descending, wanted.end.clone());
            if range.is_empty() {
                continue;
            }

            let flow = match segment.access {
                Access::Get => self.visit_key(table, self.user, visit)?,
                Access::Scan => self.visit_range(direction, table, &range, visit)?,
                Access::Index => self.visit_indexed(direction, table, &range, visit)?,
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn visit_key(
        &self,
        table: Table,
        key: &[u8],
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, ViewError> {
        match self.view.get(table, key)? {
            Some(stored) => Ok(visit(key, &stored)),
            None => Ok(ControlFlow::Continue(())),
        }
    }

    fn visit_range(
        &self,
        direction: Direction,
        table: Table,
        range: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, ViewError> {
        let mut flow = ControlFlow::Continue(());
        let mut pass_on = |key: &[u8], stored: &[u8]| {
            flow = visit(key, stored);
            flow
        };
        self.view
            .scan_in(direction, table, &range.start, range.end(), &mut pass_on)?;
        Ok(flow)
    }

    fn visit_indexed(
        &self,
        direction: Direction,
        table: Table,
        range: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, ViewError> {
        let prefix = match table {
            Table::Data => tag_keys::user_prefix(self.user),
            _ => tag_keys::databases_prefix(self.user),
        };
        let mut remaining = KeyRange {
            start: [&prefix[..], &range.start].concat().into(),
            end: match range.end() {
                Some(end) => [&prefix[..], end].concat().into(),
                None => past(&prefix).into(),
            },
        };

        loop {
            let batch = self.index_batch(direction, &remaining)?;
            for index_key in &batch {
                if self
                    .visit_key(table, &index_key[prefix.len()..], visit)?
                    .is_break()
                {
                    return Ok(ControlFlow::Break(()));
                }
            }

            let Some(last) = batch.get(INDEX_BATCH - 1) else {
                return Ok(ControlFlow::Continue(()));
            };
            remaining = remaining.rest(direction, direction.boundary_after(last));
        }
    }

    /// Returns the first entries in a range of the tag index. They are copied, since a view need
    /// not allow a get during one of its scans.
    fn index_batch(&self, direction: Direction, range: &KeyRange) -> Result<Vec<Bytes>, ViewError> {
        let mut batch = Vec::new();
        let mut collect = |index_key: &[u8], _: &[u8]| {
            batch.push(Bytes::copy_from_slice(index_key));
            stop_if(batch.len() == INDEX_BATCH)
        };
        self.view.scan_in(
            direction,
            Table::Objects,
            &range.start,
            range.end(),
            &mut collect,
        )?;
        Ok(batch)
    }

    /// A skip scan: the first key after one of the user's prefixes tells where to seek next.
    fn scan_objects(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let mut next_start = Some(Bytes::copy_from_slice(start));
        while let Some(from) = next_start.take()
            && let Some(prefix) = next_object_prefix(self.user, &from)
        {
            let first = Ord::max(&prefix[..], &from[..]);
            self.view
                .scan(Table::Objects, first, end, &mut |key, stored| {
                    visit(key, stored)?;
                    if key.starts_with(&prefix) {
                        return ControlFlow::Continue(());
                    }
                    next_start = Some(Direction::Ascending.boundary_after(key));
                    ControlFlow::Break(())
                })?;
        }
        Ok(())
    }
}

impl View for UserView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.view.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let may_seek = !self.user.is_empty() && !is_empty_range(start, end);
        match table {
            Table::Data if may_seek && self.has_tag_index => {
                self.scan_segments(direction, table, &KeyRange::between(start, end), visit)
            }
            Table::Objects if may_seek && self.has_database_index && ends_before_pages(end) => {
                self.scan_segments(direction, table, &KeyRange::between(start, end), visit)
            }
            Table::Objects if may_seek && direction == Direction::Ascending => {
                self.scan_objects(start, end, visit)
            }
            _ => self.view.scan_in(direction, table, start, end, visit),
        }
    }
}

/// Whether a user of this shard had a key or a database before a transaction. This takes a few
/// seeks, and so misses what an incomplete tag index does not list yet.
///
/// # Errors
/// Fails if the state is unreadable.
pub fn has_data(user: &[u8], transaction: &Transaction<'_>) -> Result<bool, ViewError> {
    has_entry(user, transaction, |_| true)
}

/// Like [`has_data`], but the key that is the user's name does not count.
///
/// # Errors
/// Fails if the state is unreadable.
pub fn has_tagged_data(user: &[u8], transaction: &Transaction<'_>) -> Result<bool, ViewError> {
    has_entry(user, transaction, |key| key != user)
}

fn has_entry(
    user: &[u8],
    transaction: &Transaction<'_>,
    counts: impl Fn(&[u8]) -> bool,
) -> Result<bool, ViewError> {
    let view = UserView::new(transaction.base_view(), transaction.head(), user);
    let everything = KeyRange::between(&[], None);

    for table in [Table::Objects, Table::Data] {
        let mut is_found = false;
        view.scan_segments(Direction::Ascending, table, &everything, &mut |key, _| {
            is_found = counts(key) && owner_of(table, key, false).as_deref() == Some(user);
            stop_if(is_found)
        })?;
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Divides the key space for a user, in ascending order.
fn segments_of(user: &[u8]) -> Vec<Segment> {
    let segment = |start: &[u8], end: Option<&[u8]>, access| Segment {
        range: KeyRange::between(start, end),
        access,
    };
    let after_name = Direction::Ascending.boundary_after(user);
    let untagged = segment(user, Some(&after_name), Access::Get);
    // No hash tag contains a closing brace.
    if user.contains(&b'}') {
        return vec![untagged];
    }

    let tag = key_of_user(user);
    let tagged = segment(&tag, Some(&past(&tag)), Access::Scan);
    let [lower, upper] = if user < &tag[..] {
        [untagged, tagged]
    } else {
        [tagged, untagged]
    };

    let before = segment(&[], Some(&lower.range.start), Access::Index);
    let between = segment(&lower.range.end, Some(&upper.range.start), Access::Index);
    let after = segment(&upper.range.end, None, Access::Index);
    vec![before, lower, between, upper, after]
}

/// Whether a scan of `TABLE_OBJECTS` with this end can only find the entries of databases.
fn ends_before_pages(end: Option<&[u8]>) -> bool {
    end.is_some_and(|end| end <= &tag_keys::indexed_databases().end[..])
}

/// Divides the entries of databases for a user, in ascending order.
fn database_segments_of(user: &[u8]) -> Vec<Segment> {
    let prefix = with_string(entries_prefix(Some(0), &[]), user);

    let first_dbfile = Segment {
        range: KeyRange::between(&prefix, Some(&past(&prefix))),
        access: Access::Scan,
    };
    let other_dbfiles = Segment {
        range: tag_keys::indexed_databases(),
        access: Access::Index,
    };
    vec![first_dbfile, other_dbfiles]
}
