//! Lists users in byte order.
//!
//! Nothing stores a list. A page merges the names in the keys that begin with a hash tag, in the
//! tag index, in the timers and in dbfile 0. A name costs one seek, whatever its user's size. No
//! index has the keys without a hash tag, so a list with those reads all keys.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ShardUsers, Table};
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::{ListUsersResponse, SlotRange};

use super::tag_index;
use crate::tables::database_keys::{entries_prefix, past, unescape, with_string};
use crate::tables::{self, tag_keys, timer_keys};
use crate::{ShardHead, View};

const PAGE_SIZE_MAX: usize = 1000;
/// A page also ends once its names have this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// It also ends once the search for keys without a hash tag has read this many entries or bytes.
const READ_ENTRIES_MAX: usize = 10_000;
const READ_BYTES_MAX: usize = 4 << 20;

/// Returns the most users that a page with this limit may have.
///
/// # Errors
/// INVALID_FIELD.
pub fn page_size(limit: u32) -> Result<usize, Failure> {
    match limit as usize {
        0 => Ok(PAGE_SIZE_MAX),
        size @ 1..=PAGE_SIZE_MAX => Ok(size),
        size => {
            let problem = format!(
                "is {size}, above the limit of {PAGE_SIZE_MAX}; use the cursor to get more users"
            );
            Err(Failure::invalid_field("limit", problem))
        }
    }
}

/// Returns one page of a shard's users.
///
/// # Errors
/// INVALID_FIELD; NOT_READY while the tag index is incomplete; INTERNAL if the state is unreadable.
pub fn list(view: &dyn View, query: &ShardUsers) -> Result<ListUsersResponse, Failure> {
    tag_index::require(view, &ShardHead::load(view)?)?;
    let mut search = Search {
        view,
        first_name: &query.cursor,
        slots: query.slots.unwrap_or(SlotRange::ALL),
        page: Page::new(page_size(query.limit)?),
    };

    search.add_leading_tags()?;
    search.add_owners(&[tag_keys::KEYS])?;
    search.add_owners(&[tag_keys::DATABASES])?;
    search.add_owners(&[timer_keys::RECORDS])?;
    search.add_owners(&entries_prefix(Some(0), &[]))?;
    if query.with_untagged_keys {
        search.add_untagged_keys()?;
    }
    Ok(search.page.finish())
}

/// Merges pages of different shards that began at the same cursor.
pub fn merge_pages(parts: [ListUsersResponse; 2], size: usize) -> ListUsersResponse {
    let mut page = Page::new(size);
    // Beyond a part's cursor, that shard's users are not known.
    let cursors = parts.iter().map(|part| part.cursor.clone());
    page.end = cursors.filter(|cursor| !cursor.is_empty()).min();

    for user in parts.iter().flat_map(|part| &part.users) {
        page.add(user, true);
    }
    page.finish()
}

/// The lowest of the names that were added.
struct Page {
    /// Whether each name is listed. The other names take room, too, which bounds a page's work.
    names: BTreeMap<Bytes, bool>,
    size: usize,
    bytes: usize,
    /// The lowest name for which there was no room.
    end: Option<Bytes>,
}

impl Page {
    fn new(size: usize) -> Page {
        Page {
            names: BTreeMap::new(),
            size,
            bytes: 0,
            end: None,
        }
    }

    fn ends_before(&self, name: &[u8]) -> bool {
        self.end.as_ref().is_some_and(|end| &end[..] <= name)
    }

    fn add(&mut self, name: &[u8], is_listed: bool) {
        if self.ends_before(name) {
            return;
        }
        if let Some(was_listed) = self.names.get_mut(name) {
            *was_listed |= is_listed;
            return;
        }

        self.names.insert(Bytes::copy_from_slice(name), is_listed);
        self.bytes += name.len();
        while self.is_overfull()
            && let Some((highest, _)) = self.names.pop_last()
        {
            self.bytes -= highest.len();
            self.end = Some(highest);
        }
    }

    /// Leaves this name and all higher ones to the next page.
    fn end_at(&mut self, name: &[u8]) {
        for left_out in self.names.split_off(name).keys() {
            self.bytes -= left_out.len();
        }
        self.end = Some(Bytes::copy_from_slice(name));
    }

    fn is_overfull(&self) -> bool {
        self.names.len() > self.size || (self.names.len() > 1 && self.bytes > PAGE_BYTES)
    }

    fn finish(mut self) -> ListUsersResponse {
        self.names.retain(|_, is_listed| *is_listed);
        ListUsersResponse {
            users: self.names.into_keys().collect(),
            cursor: self.end.unwrap_or_default(),
        }
    }
}

/// Fills one shard's page.
struct Search<'s> {
    view: &'s dyn View,
    first_name: &'s [u8],
    slots: SlotRange,
    page: Page,
}

impl Search<'_> {
    /// Adds the users of the keys that begin with a hash tag.
    fn add_leading_tags(&mut self) -> Result<(), Failure> {
        let mut start = [b"{", self.first_name].concat();
        while let Some(key) = self.seek(Table::Data, b"{", &start)? {
            let closing_brace = key.iter().position(|byte| *byte == b'}');
            let name = &key[1..closing_brace.unwrap_or(key.len())];
            if self.page.ends_before(name) {
                return self.add_shorter_tags(name);
            }

            if !name.is_empty() && name >= self.first_name {
                self.page
                    .add(name, closing_brace.is_some() && self.slots.has_key(name));
            }
            start = match closing_brace {
                Some(position) => past(&key[..=position]),
                None => [&key[..], &[0]].concat(),
            };
        }
        Ok(())
    }

    /// Adds the hash tags with which a name begins. Only those can be lower names with higher keys:
    /// `{ada}` comes after `{adam}`.
    fn add_shorter_tags(&mut self, longer_name: &[u8]) -> Result<(), Failure> {
        for length in 1..longer_name.len() {
            let name = &longer_name[..length];
            if name < self.first_name || self.page.ends_before(name) {
                continue;
            }

            let tag = key_of_user(name);
            if self.seek(Table::Data, &tag, &tag)?.is_some() {
                self.page.add(name, self.slots.has_key(name));
            }
        }
        Ok(())
    }

    /// Adds the users whose names follow this prefix in `TABLE_OBJECTS`.
    fn add_owners(&mut self, prefix: &[u8]) -> Result<(), Failure> {
        let mut start = with_string(prefix.to_vec(), self.first_name);
        while let Some(key) = self.seek(Table::Objects, prefix, &start)? {
            let (name, after_name) = unescape(&key[prefix.len()..]).ok_or_else(malformed_key)?;
            if self.page.ends_before(&name) {
                break;
            }

            // The sums of a user's timers come first. The stash and the marks of imports have none.
            let has_data = prefix != [timer_keys::RECORDS] || key == timer_keys::usage_key(&name);
            let slot = tables::slot_of(Table::Objects, &key).ok_or_else(malformed_key)?;
            self.page.add(&name, has_data && self.slots.covers(slot));
            start = past(&key[..key.len() - after_name.len()]);
        }
        Ok(())
    }

    /// Adds the keys that are their own users. This comes last, so that a full page ends it early.
    fn add_untagged_keys(&mut self) -> Result<(), Failure> {
        let mut read_entries = 0;
        let mut read_bytes = 0;
        self.view
            .scan(Table::Data, self.first_name, None, &mut |key, stored| {
                if self.page.ends_before(key) {
                    return ControlFlow::Break(());
                }
                if read_entries == READ_ENTRIES_MAX || read_bytes >= READ_BYTES_MAX {
                    self.page.end_at(key);
                    return ControlFlow::Break(());
                }

                read_entries += 1;
                read_bytes += key.len() + stored.len();
                if routing_key(key) == key && self.slots.has_key(key) {
                    self.page.add(key, true);
                }
                ControlFlow::Continue(())
            })?;
        Ok(())
    }

    /// Returns the first key with a prefix, from `start` on.
    fn seek(&self, table: Table, prefix: &[u8], start: &[u8]) -> Result<Option<Bytes>, Failure> {
        let mut found = None;
        self.view
            .scan(table, start, Some(&past(prefix)), &mut |key, _| {
                found = Some(Bytes::copy_from_slice(key));
                ControlFlow::Break(())
            })?;
        Ok(found)
    }
}

fn malformed_key() -> Failure {
    Failure::corrupt("a stored key lacks its user name")
}
