//! Reads that bypass the executor and use the applied state directly.
//!
//! They run concurrently, and use the clock of the node that serves them. They also compare
//! expiries with the shard's stored clock: once a command has found that a value is expired, the
//! value must not reappear on a node whose clock is behind.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ShardScan, ShardScanResult, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{GetRequest, GetResponse, KeyValuePair};

use crate::commands::single_key::get_response;
use crate::state::bounds::check_key;
use crate::state::encoding::{decode_header, decode_value, is_expired};
use crate::{ExpiryCheck, ShardHead, View};

/// Maximum number of keys that one page skips because they have expired or belong to other slots.
const SKIPPED_KEYS_MAX: usize = 10_000;

/// A page ends once it has looked at this many bytes, even if it returns none of them.
const VISITED_BYTES_MAX: usize = 16 << 20;

/// Returns the value of a key. Fails with `KEY_EMPTY`, `KEY_TOO_LARGE` or `WRONG_TYPE`.
pub fn get(
    view: &dyn View,
    expiry: &ExpiryCheck,
    request: &GetRequest,
    limits: &Limits,
) -> Result<GetResponse, Failure> {
    check_key(&request.key, limits)?;
    let read = || {
        view.get(Table::Data, &request.key)?
            .map(decode_value)
            .transpose()
    };
    let mut found = read()?;
    while let Some(value) = &found
        && value.expires_at_ms != 0
    {
        if is_expired(value.expires_at_ms, ShardHead::load(view)?.clock_ms) {
            // The clock was read after the value, so the value may have been replaced in between.
            let again = read()?;
            found = again.filter(|again| again.version != value.version);
        } else {
            found = found.filter(|value| !expiry.has_passed(value.expires_at_ms));
            break;
        }
    }
    Ok(get_response(
        found.map(crate::Value::into_string).transpose()?,
    ))
}

/// Returns one page of a shard's live (not expired) pairs in `[start, end)`. If `end` is empty, the
/// range extends to the last key.
///
/// The page ends before the pair that would exceed `max_pairs`, or `max_bytes` of keys and values.
/// If one of these limits is 0 or above the node's own limit, the node's limit applies.
/// `next_start` is then the page's last key followed by a zero byte. A page also ends after it has
/// skipped many keys or looked at many bytes, and only then can it be empty although it has a
/// `next_start`.
///
/// `view` must be a snapshot, so that the clock and the pairs match.
pub fn shard_scan(
    view: &dyn View,
    expiry: &ExpiryCheck,
    request: &ShardScan,
    limits: &Limits,
) -> Result<ShardScanResult, Failure> {
    let stored_clock_ms = ShardHead::load(view)?.clock_ms;
    let is_over = |expires_at_ms| {
        is_expired(expires_at_ms, stored_clock_ms) || expiry.has_passed(expires_at_ms)
    };
    let mut page = Page {
        result: ShardScanResult::default(),
        keys_only: request.keys_only,
        pairs_left: at_most(request.max_pairs, limits.scan_page_pairs),
        bytes_left: at_most(request.max_bytes, limits.scan_page_bytes),
        skips_left: SKIPPED_KEYS_MAX,
    };
    let mut failed = None;
    let mut visited_bytes = 0;
    let end = (!request.end.is_empty()).then_some(&request.end[..]);
    view.scan(Table::Data, &request.start, end, &mut |key, stored| {
        if visited_bytes >= VISITED_BYTES_MAX {
            page.result.next_start = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        visited_bytes += stored.len();
        if request.slots.is_some_and(|slots| !slots.has_key(key)) {
            return page.skip(key);
        }
        page.add(key, stored, &is_over).unwrap_or_else(|failure| {
            failed = Some(failure);
            ControlFlow::Break(())
        })
    })?;
    failed.map_or(Ok(page.result), Err)
}

struct Page {
    result: ShardScanResult,
    keys_only: bool,
    pairs_left: usize,
    bytes_left: usize,
    skips_left: usize,
}

impl Page {
    fn skip(&mut self, key: &[u8]) -> ControlFlow<()> {
        if self.skips_left == 0 {
            self.result.next_start = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        self.skips_left -= 1;
        ControlFlow::Continue(())
    }

    fn add(
        &mut self,
        key: &[u8],
        stored: &[u8],
        is_over: &dyn Fn(u64) -> bool,
    ) -> Result<ControlFlow<()>, Failure> {
        let header = decode_header(stored)?;
        if is_over(header.expires_at_ms) {
            return Ok(self.skip(key));
        }
        let value = if self.keys_only {
            Bytes::new()
        } else {
            decode_value(stored)?.value
        };
        let pair_bytes = key.len() + value.len();
        if let Some(last) = self.result.pairs.last()
            && (self.pairs_left == 0 || pair_bytes > self.bytes_left)
        {
            self.result.next_start = [&last.key[..], &[0]].concat().into();
            return Ok(ControlFlow::Break(()));
        }
        self.pairs_left = self.pairs_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(pair_bytes);
        self.result.pairs.push(KeyValuePair {
            key: Bytes::copy_from_slice(key),
            value,
            version: header.version,
            expires_at_ms: header.expires_at_ms,
            flags: header.flags,
            value_type: header
                .collection
                .map_or(0, |collection| collection.value_type),
        });
        Ok(ControlFlow::Continue(()))
    }
}

fn at_most(asked: u32, limit: usize) -> usize {
    if asked == 0 {
        limit
    } else {
        limit.min(asked as usize)
    }
}
