//! Lists a shard's timers and messages.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::View;
use cirrus_kv::tables::database_keys::past;
use cirrus_kv::tables::timer_keys::{RECORDS, id_of_record, user_prefix};
use cirrus_kv::timers::{Timer, decode};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ShardTimers, StoredTimer, Table};
use cirrus_proto::v1::{self, ListTimersRequest, ListTimersResponse, SlotRange};
use prost::Message as _;

use crate::{PAGE_SIZE_MAX, filter};

const DEFAULT_PAGE_SIZE: usize = 100;
/// A page ends once this many bytes were read, or once it has this size.
const READ_BYTES_MAX: usize = 8 << 20;
const PAGE_BYTES_MAX: usize = 512 << 10;

/// Returns the most timers that a page may have.
///
/// # Errors
/// INVALID_FIELD.
pub fn page_size(request: &ListTimersRequest) -> Result<usize, Failure> {
    match request.page_size as usize {
        0 => Ok(DEFAULT_PAGE_SIZE),
        size @ 1..=PAGE_SIZE_MAX => Ok(size),
        size => Err(Failure::invalid_field(
            "page_size",
            format!("is {size}, above the limit of {PAGE_SIZE_MAX}"),
        )),
    }
}

/// Returns one page. Its token is the key at which the next page begins.
///
/// # Errors
/// INVALID_FIELD; INTERNAL if the state is unreadable.
pub fn list(view: &dyn View, query: &ShardTimers) -> Result<ListTimersResponse, Failure> {
    let request = query.request.clone().unwrap_or_default();
    let slots = query.slots.unwrap_or(SlotRange::ALL);
    let timers_max = page_size(&request)?;

    let prefix = if request.user.is_empty() {
        vec![RECORDS]
    } else {
        user_prefix(&request.user)
    };
    // The first page has an empty token, and no token may lead to keys before the prefix.
    let start = prefix.as_slice().max(&request.page_token[..]);
    let end = past(&prefix);

    let mut page = ListTimersResponse::default();
    let mut outcome = Ok(());
    let mut read_bytes = 0;
    let mut page_bytes = 0;
    view.scan(Table::Objects, start, Some(&end), &mut |key, stored| {
        let is_full = page.timers.len() == timers_max || page_bytes >= PAGE_BYTES_MAX;
        if is_full || read_bytes >= READ_BYTES_MAX {
            page.next_page_token = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }

        read_bytes += key.len() + stored.len();
        match listed_if_wanted(&request, slots, query.drop_token, key, stored) {
            Ok(Some(timer)) => {
                page_bytes += timer.encoded_len();
                page.timers.push(timer);
            }
            Ok(None) => {}
            Err(failure) => outcome = Err(failure),
        }
        ControlFlow::Continue(())
    })?;

    outcome?;
    Ok(page)
}

/// Returns what the list shows of an entry; `None` unless it is a timer or a message in these slots
/// that the request asks for, and that the drop with this token does not spare.
fn listed_if_wanted(
    request: &ListTimersRequest,
    slots: SlotRange,
    drop_token: u64,
    key: &[u8],
    stored: &[u8],
) -> Result<Option<v1::Timer>, Failure> {
    let Some(id) = id_of_record(key) else {
        return Ok(None);
    };
    if !slots.has_key(&id.user) {
        return Ok(None);
    }

    let timer = Timer {
        id,
        stored: decode::<StoredTimer>(stored)?,
    };
    let is_spared = timer.stored.spared_by.contains(&drop_token);
    if is_spared || !filter::matches(request, &timer.id, &timer.summary()) {
        return Ok(None);
    }

    let value = if request.with_values {
        Some(decode(timer.stored.value.clone())?)
    } else {
        None
    };
    Ok(Some(v1::Timer {
        value,
        ..timer.listed()
    }))
}
