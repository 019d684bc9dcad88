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
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{GetRequest, GetResponse, KeyValuePair, ValueType};

use crate::commands::single_key::get_response;
use crate::state::bounds::check_key;
use crate::state::encoding::{ValueHeader, decode_borrowed, decode_value, is_expired};
use crate::state::view::try_scan;
use crate::users::UserView;
use crate::{ExpiryCheck, ShardHead, Value, View};

/// Maximum number of keys that one page skips because they have expired or belong to other slots.
const SKIPPED_KEYS_MAX: usize = 10_000;

/// A page ends once it has looked at this many bytes, even if it returns none of them.
const VISITED_BYTES_MAX: usize = 16 << 20;

/// A page reserves at most this much memory for the pairs that it expects, in bytes.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// Returns the value of a key. Fails with `KEY_EMPTY`, `KEY_TOO_LARGE` or `WRONG_TYPE`.
pub fn get(
    view: &dyn View,
    expiry: &ExpiryCheck,
    request: &GetRequest,
    limits: &Limits,
) -> Result<GetResponse, Failure> {
    check_key(&request.key, limits)?;

    let found = read_live(view, expiry, &request.key)?;
    Ok(get_response(found.map(Value::into_string).transpose()?))
}

/// Returns a key's value, unless it has expired by the shard's stored clock or by the node's.
#[inline]
fn read_live(view: &dyn View, expiry: &ExpiryCheck, key: &[u8]) -> Result<Option<Value>, Failure> {
    let mut found = read_stored(view, key)?;
    while let Some(value) = found {
        let never_expires = value.expires_at_ms == 0;
        if never_expires {
            return Ok(Some(value));
        }

        let stored_clock_ms = ShardHead::load(view)?.clock_ms;
        if !is_expired(value.expires_at_ms, stored_clock_ms) {
            if expiry.has_passed(value.expires_at_ms) {
                return Ok(None);
            }
            return Ok(Some(value));
        }

        // The clock was read after the value, so the value may have been replaced in between.
        found = read_stored(view, key)?.filter(|newer| newer.version != value.version);
    }
    Ok(None)
}

/// Returns a key's value even if it has expired.
#[inline]
fn read_stored(view: &dyn View, key: &[u8]) -> Result<Option<Value>, Failure> {
    view.get(Table::Data, key)?.map(decode_value).transpose()
}

/// Returns one page of a shard's live (not expired) pairs in `[start, end)`. If `end` is empty, the
/// range extends to the last key.
///
/// The page ends before the pair that would exceed `max_pairs`, or `max_bytes` of keys and values.
/// If one of these limits is 0 or above the node's own limit, the node's limit applies.
/// `next_start` is then the [boundary](Direction) after its last key. A page also ends after it has
/// skipped many keys or looked at many bytes, and only then can it be empty although it has a
/// `next_start`.
///
/// The pairs share their memory, so one that is kept keeps that of the whole page.
///
/// All reads of `view` must see the same state, so that the clock and the pairs match.
pub fn shard_scan(
    view: &dyn View,
    expiry: &ExpiryCheck,
    request: &ShardScan,
    limits: &Limits,
) -> Result<ShardScanResult, Failure> {
    let direction = Direction::from_reverse(request.reverse);
    let head = ShardHead::load(view)?;
    let view = UserView::new(view, &head, &request.user);
    let mut page = Page {
        direction,
        request,
        expiry,
        stored_clock_ms: head.clock_ms,
        pairs: Vec::new(),
        contents: Vec::new(),
        next_start: Bytes::new(),
        pairs_left: effective_limit(request.max_pairs, limits.scan_page_pairs),
        bytes_left: effective_limit(request.max_bytes, limits.scan_page_bytes),
        skips_left: SKIPPED_KEYS_MAX,
        visited_bytes: 0,
    };

    let end = (!request.end.is_empty()).then_some(&request.end[..]);
    try_scan(
        |visit| view.scan_in(direction, Table::Data, &request.start, end, visit),
        |key, stored| page.visit(key, stored),
    )?;
    Ok(page.into_result())
}

/// Keeps only those pairs of a page whose keys are wanted.
///
/// A page's pairs share one buffer, and whoever holds pairs only counts their own sizes. So the
/// remaining ones are copied, or a few bytes could keep a whole page in memory.
pub fn filter_page(page: &mut ShardScanResult, is_wanted: impl Fn(&[u8]) -> bool) {
    let count_before = page.pairs.len();
    page.pairs.retain(|pair| is_wanted(&pair.key));
    if page.pairs.len() == count_before {
        return;
    }

    for pair in &mut page.pairs {
        pair.key = Bytes::copy_from_slice(&pair.key);
        pair.value = Bytes::copy_from_slice(&pair.value);
    }
}

/// A page of a scan, while it is being filled.
struct Page<'r> {
    direction: Direction,
    request: &'r ShardScan,
    expiry: &'r ExpiryCheck,
    stored_clock_ms: u64,
    pairs: Vec<PairLayout>,
    /// The key and the value of each pair, one after the other.
    contents: Vec<u8>,
    next_start: Bytes,
    pairs_left: usize,
    bytes_left: usize,
    skips_left: usize,
    /// The size of all values that were looked at, including skipped ones.
    visited_bytes: usize,
}

/// A pair whose key and value are in a page's `contents`.
struct PairLayout {
    header: ValueHeader,
    key_bytes: usize,
    value_bytes: usize,
}

impl Page<'_> {
    /// Adds or skips the next stored pair, or ends the page before it.
    fn visit(&mut self, key: &[u8], stored: &[u8]) -> Result<ControlFlow<()>, Failure> {
        if self.visited_bytes >= VISITED_BYTES_MAX {
            self.next_start = self.direction.boundary_before(key);
            return Ok(ControlFlow::Break(()));
        }
        self.visited_bytes += stored.len();

        if self.request.slots.is_some_and(|slots| !slots.has_key(key)) {
            return Ok(self.skip(key));
        }
        let (header, value) = decode_borrowed(stored)?;
        if self.has_expired(header.expires_at_ms) {
            return Ok(self.skip(key));
        }

        let value: &[u8] = if self.request.keys_only { &[] } else { value };
        Ok(self.add(key, value, header))
    }

    /// Whether an expiry has passed on the shard's stored clock, or on the node's.
    fn has_expired(&self, expires_at_ms: u64) -> bool {
        is_expired(expires_at_ms, self.stored_clock_ms) || self.expiry.has_passed(expires_at_ms)
    }

    /// Passes over a key, or ends the page before it if too many were skipped.
    fn skip(&mut self, key: &[u8]) -> ControlFlow<()> {
        if self.skips_left == 0 {
            self.next_start = self.direction.boundary_before(key);
            return ControlFlow::Break(());
        }
        self.skips_left -= 1;
        ControlFlow::Continue(())
    }

    /// Adds a pair, or ends the page if it has no room.
    fn add(&mut self, key: &[u8], value: &[u8], header: ValueHeader) -> ControlFlow<()> {
        let pair_bytes = key.len() + value.len();
        let has_room = self.pairs_left > 0 && pair_bytes <= self.bytes_left;
        // The first pair is added whatever its size, or the scan would never get past it.
        if !has_room && let Some(last) = self.pairs.last() {
            let key_end = self.contents.len() - last.value_bytes;
            let last_key = &self.contents[key_end - last.key_bytes..key_end];
            self.next_start = self.direction.boundary_after(last_key);
            return ControlFlow::Break(());
        }

        // The other pairs are probably about as large as the first.
        if self.pairs.is_empty() {
            let expected_bytes = pair_bytes.saturating_mul(self.pairs_left);
            self.contents
                .reserve(expected_bytes.min(RESERVED_BYTES_MAX));
        }
        self.pairs_left = self.pairs_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(pair_bytes);

        self.contents.extend_from_slice(key);
        self.contents.extend_from_slice(value);
        self.pairs.push(PairLayout {
            header,
            key_bytes: key.len(),
            value_bytes: value.len(),
        });
        ControlFlow::Continue(())
    }

    /// Cuts the contents into keys and values, without copying them.
    fn into_result(self) -> ShardScanResult {
        let mut contents = Bytes::from(self.contents);
        let mut pairs = Vec::with_capacity(self.pairs.len());
        for layout in self.pairs {
            let key = contents.split_to(layout.key_bytes);
            let value = contents.split_to(layout.value_bytes);
            let header = layout.header;
            let value_type = match header.collection {
                Some(collection) => collection.value_type,
                None => i32::from(ValueType::STRING),
            };
            pairs.push(KeyValuePair {
                key,
                value,
                version: header.version,
                expires_at_ms: header.expires_at_ms,
                flags: header.flags,
                is_cache_item: header.is_cache_item,
                value_type,
            });
        }
        debug_assert!(contents.is_empty(), "all bytes must belong to a pair");

        ShardScanResult {
            pairs,
            next_start: self.next_start,
        }
    }
}

/// Returns the lower one of a request's limit and the node's. A request without a limit has 0.
fn effective_limit(requested: u32, node_limit: usize) -> usize {
    if requested == 0 {
        node_limit
    } else {
        node_limit.min(requested as usize)
    }
}
