//! Lists a shard's timers and messages.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ShardTimers, StoredTimer, Table};
use cirrus_proto::v1::{ListTimersRequest, ListTimersResponse, SlotRange, TimerState};
use prost::Message as _;

use super::PAGE_SIZE_MAX;
use super::record::{Timer, decode};
use crate::View;
use crate::tables::database_keys::past;
use crate::tables::timer_keys::{RECORDS, id_of_record, user_prefix};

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
    let size = page_size(&request)?;
    let prefix = if request.user.is_empty() {
        vec![RECORDS]
    } else {
        user_prefix(&request.user)
    };
    let mut page = ListTimersResponse::default();
    let mut failed = None;
    let mut read_bytes = 0;
    let mut page_bytes = 0;
    view.scan(
        Table::Objects,
        prefix.as_slice().max(&request.page_token[..]),
        Some(&past(&prefix)),
        &mut |key, stored| {
            if page.timers.len() == size
                || read_bytes >= READ_BYTES_MAX
                || page_bytes >= PAGE_BYTES_MAX
            {
                page.next_page_token = Bytes::copy_from_slice(key);
                return ControlFlow::Break(());
            }
            read_bytes += key.len() + stored.len();
            let Some(id) = id_of_record(key).filter(|id| slots.has_key(&id.user)) else {
                return ControlFlow::Continue(());
            };
            match decode::<StoredTimer>(stored) {
                Ok(stored)
                    if (request.name.is_empty() || request.name == id.name)
                        && passes(&request, &stored) =>
                {
                    let listed = Timer { id, stored }.listed();
                    page_bytes += listed.encoded_len();
                    page.timers.push(listed);
                }
                Ok(_) => {}
                Err(failure) => failed = Some(failure),
            }
            ControlFlow::Continue(())
        },
    )?;
    failed.map_or(Ok(page), Err)
}

fn passes(request: &ListTimersRequest, stored: &StoredTimer) -> bool {
    let library = stored.procedure.split('.').next().unwrap_or_default();
    ["", library, stored.procedure.as_str()].contains(&request.procedure.as_str())
        && (request.state() == TimerState::Unspecified || request.state == stored.state)
}
