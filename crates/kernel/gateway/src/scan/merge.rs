//! Merges the shards' pages into one sequence in key order, ascending or descending.
//!
//! Every shard has a cursor, which contains the pairs that have been read but not returned, and the
//! start of the shard's next page. The earliest key in all cursors is the scan's next key, unless a
//! cursor is empty although its shard has more pairs. Since keys are distributed by their hash, all
//! cursors run low at about the same time. One refill can therefore read the next pages of all
//! shards.
//!
//! A shard's first page has a little more than its share of the wanted pairs. Neighbouring keys
//! with the same hash tag are all in one shard, though, so each further page is twice as large as
//! the one before. For a scan of 100 pairs, these are the sizes of a shard's pages:
//!
//! | shards | first | second | third |
//! | --- | --- | --- | --- |
//! | 1 | 101 | | |
//! | 8 | 26 | 52 | the rest |
//! | 400 | 4 | 8 | 16 |
//!
//! A scan with a limit reads one more pair than it returns, whose key tells the client where to
//! continue.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::ShardScanResult;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{KeyValuePair, ScanResponse};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

/// A shard's pages grow up to this fraction of the pairs in one page of the scan.
const GROWTH_DIVISOR: usize = 4;
/// A shard's page may always have this many bytes, so that a scan over many shards does not cause
/// many tiny reads.
const SHARD_PAGE_BYTES_MIN: usize = 64 * 1024;

/// Reads the pairs of one shard.
pub(crate) trait PageSource: Sync {
    /// Reads a shard's next page. It may be empty although pairs are left, but the next page then
    /// begins further on.
    fn page(
        &self,
        request: PageRequest,
    ) -> impl Future<Output = Result<ShardScanResult, Failure>> + Send;

    /// Returns the order of the pairs in each page.
    fn direction(&self) -> Direction;

    /// Returns how many pages one refill may read at the same time: at least one.
    fn concurrent_pages(&self) -> usize;

    /// If a page has failed because of a split, switches to the newer shard map, and returns the
    /// ids of the parent and of the new shard for each split. Any other failure is returned as the
    /// error.
    fn follow_splits(&mut self, failure: Failure) -> Result<Vec<(u32, u32)>, Failure> {
        Err(failure)
    }
}

/// Names the next page of a shard.
pub(crate) struct PageRequest {
    pub(crate) shard_id: u32,
    /// The [boundary](Direction) at which the page begins.
    pub(crate) start: Bytes,
    pub(crate) size: PageSize,
    /// Whether the scan has already returned a page.
    pub(crate) is_long_scan: bool,
}

/// Maximum size of a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize {
    pub(crate) pairs: usize,
    pub(crate) bytes: usize,
}

/// A running scan over all shards.
pub(crate) struct Merge<S> {
    source: S,
    cursors: Vec<Cursor>,
    /// The first key of every cursor that contains pairs.
    heads: BinaryHeap<Head>,
    /// Number of cursors that are empty although their shards have more pairs.
    empty_cursors: usize,
    page: PageSize,
    /// Number of pairs that the scan may still return.
    remaining: u64,
    has_returned_page: bool,
}

/// The first key of a cursor. The key that the scan visits first is the greatest.
#[derive(PartialEq, Eq)]
struct Head {
    key: Bytes,
    cursor_index: usize,
    direction: Direction,
}

impl Ord for Head {
    fn cmp(&self, other: &Head) -> Ordering {
        let by_key = self.direction.compare(&other.key, &self.key);
        by_key.then(other.cursor_index.cmp(&self.cursor_index))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Head) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

struct Cursor {
    shard_id: u32,
    pairs: VecDeque<KeyValuePair>,
    /// The boundary at which the next page begins. `None` if nothing is left to read.
    next_start: Option<Bytes>,
    /// How many pairs it has asked for last; 0 if it has not asked, or has dropped them.
    asked_pairs: usize,
}

impl Cursor {
    fn new(shard_id: u32, next_start: Option<Bytes>) -> Cursor {
        Cursor {
            shard_id,
            pairs: VecDeque::new(),
            next_start,
            asked_pairs: 0,
        }
    }

    /// Whether it holds at most a quarter of a page, both in pairs and in bytes.
    fn runs_low(&self, page_bytes: usize) -> bool {
        if self.pairs.len() > self.asked_pairs / 4 {
            return false;
        }
        let held_bytes: usize = self.pairs.iter().map(size_of_pair).sum();
        held_bytes <= page_bytes / 4
    }
}

impl<S: PageSource> Merge<S> {
    /// Creates a scan over `shard_ids` that begins at `start`. It returns at most `limit` pairs (0:
    /// no limit).
    pub(crate) fn new(
        source: S,
        shard_ids: &[u32],
        start: &Bytes,
        limit: u64,
        page: PageSize,
    ) -> Self {
        let cursor = |&shard_id| Cursor::new(shard_id, Some(start.clone()));
        Merge {
            source,
            cursors: shard_ids.iter().map(cursor).collect(),
            heads: BinaryHeap::new(),
            empty_cursors: shard_ids.len(),
            page,
            remaining: if limit == 0 { u64::MAX } else { limit },
            has_returned_page: false,
        }
    }

    /// Returns the next page in key order; `None` at the end.
    pub(crate) async fn next_page(&mut self) -> Result<Option<ScanResponse>, Failure> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while self.remaining > 0 && pairs.len() < self.page.pairs {
            while self.empty_cursors > 0 {
                self.refill().await?;
            }

            let Some(index) = self.heads.peek().map(|head| head.cursor_index) else {
                break;
            };
            let size = self.cursors[index].pairs.front().map_or(0, size_of_pair);
            // The first pair is always taken, however large it is, so that the scan advances.
            if !pairs.is_empty() && bytes + size > self.page.bytes {
                break;
            }

            self.heads.pop();
            pairs.extend(self.cursors[index].pairs.pop_front());
            bytes += size;
            self.remaining -= 1;
            self.show_head(index);
        }

        if pairs.is_empty() {
            return Ok(None);
        }

        let mut response = ScanResponse {
            pairs,
            ..ScanResponse::default()
        };
        if self.remaining == 0 {
            response.cursor = self.peek_key().await?.unwrap_or_default();
        }
        self.has_returned_page = true;
        Ok(Some(response))
    }

    /// Returns the key that would come next without the limit.
    async fn peek_key(&mut self) -> Result<Option<Bytes>, Failure> {
        while self.empty_cursors > 0 {
            self.refill().await?;
        }
        // The key is copied, since it would keep its whole page in memory.
        Ok(self
            .heads
            .peek()
            .map(|head| Bytes::copy_from_slice(&head.key)))
    }

    /// Whether it is known, without a further read, that no page follows.
    pub(crate) fn is_finished(&self) -> bool {
        self.remaining == 0 || (self.heads.is_empty() && self.empty_cursors == 0)
    }

    /// Drops all pairs that were read but not returned. They are read again for the next page.
    pub(crate) fn release(&mut self) {
        self.heads.clear();
        for cursor in &mut self.cursors {
            if let Some(pair) = cursor.pairs.front() {
                cursor.next_start = Some(self.source.direction().boundary_before(&pair.key));
            }
            cursor.pairs = VecDeque::new();
            cursor.asked_pairs = 0;
        }
        self.empty_cursors = self
            .cursors
            .iter()
            .filter(|cursor| cursor.next_start.is_some())
            .count();
    }

    /// Adds the key of a cursor's first pair to `heads`, or counts the cursor as empty.
    fn show_head(&mut self, index: usize) {
        let cursor = &self.cursors[index];
        match cursor.pairs.front() {
            Some(pair) => self.heads.push(Head {
                key: pair.key.clone(),
                cursor_index: index,
                direction: self.source.direction(),
            }),
            None if cursor.next_start.is_some() => self.empty_cursors += 1,
            None => {}
        }
    }

    /// Reads a page for every cursor that has few pairs left.
    async fn refill(&mut self) -> Result<(), Failure> {
        let requests = self.plan_refill();
        let concurrent_pages = self.source.concurrent_pages();

        let mut pages = Vec::with_capacity(requests.len());
        let mut reads = FuturesUnordered::new();
        for (index, request) in requests {
            if reads.len() == concurrent_pages {
                // One read must end before the next begins.
                pages.extend(reads.next().await);
            }
            reads.push(read(&self.source, index, request));
        }
        while let Some(page) = reads.next().await {
            pages.push(page);
        }
        drop(reads);

        for (index, page) in pages {
            match page {
                Ok(page) => self.accept(index, page)?,
                Err(failure) => return self.follow_splits(failure),
            }
        }
        Ok(())
    }

    /// Adds a cursor for each new shard, at the position of the one that has covered its keys so
    /// far.
    fn follow_splits(&mut self, failure: Failure) -> Result<(), Failure> {
        // The pairs that were read ahead belong to both shards.
        self.release();
        for (parent, shard_id) in self.source.follow_splits(failure)? {
            let next_start = self
                .cursors
                .iter()
                .find(|cursor| cursor.shard_id == parent)
                .and_then(|cursor| cursor.next_start.clone());
            if next_start.is_some() {
                self.empty_cursors += 1;
            }
            self.cursors.push(Cursor::new(shard_id, next_start));
        }
        Ok(())
    }

    /// Adds a shard's page to the cursor with this index.
    fn accept(&mut self, index: usize, page: ShardScanResult) -> Result<(), Failure> {
        let cursor = &mut self.cursors[index];
        // The last page has an empty `next_start`. Any other must advance, or the scan never ends.
        let next_start = Some(page.next_start).filter(|next| !next.is_empty());
        if let (Some(next), Some(previous)) = (&next_start, &cursor.next_start)
            && self
                .source
                .direction()
                .compare_boundaries(next, previous)
                .is_le()
        {
            return Err(Failure::bug(format!(
                "a scan of shard {} makes no progress",
                cursor.shard_id
            )));
        }

        cursor.next_start = next_start;
        if cursor.pairs.is_empty() {
            cursor.pairs = page.pairs.into();
            self.empty_cursors -= 1;
            self.show_head(index);
        } else {
            cursor.pairs.extend(page.pairs);
        }
        Ok(())
    }

    /// Returns the pages to read, each with the index of its cursor. Notes their sizes there.
    fn plan_refill(&mut self) -> Vec<(usize, PageRequest)> {
        let shards = self.cursors.len();
        let wanted = usize::try_from(self.remaining.saturating_add(1))
            .unwrap_or(usize::MAX)
            .min(self.page.pairs);
        let share = generous_share(wanted, shards);
        let grown_max = self.page.pairs / GROWTH_DIVISOR;
        let bytes = (2 * self.page.bytes / shards)
            .max(SHARD_PAGE_BYTES_MIN)
            .min(self.page.bytes);

        let mut requests = Vec::new();
        for (index, cursor) in self.cursors.iter_mut().enumerate() {
            let needs_page = cursor.pairs.len() < wanted && cursor.runs_low(bytes);
            let Some(start) = cursor.next_start.clone().filter(|_| needs_page) else {
                continue;
            };

            let grown = (2 * cursor.asked_pairs).min(grown_max);
            let pairs = share.max(grown).min(wanted);
            cursor.asked_pairs = pairs;
            let request = PageRequest {
                shard_id: cursor.shard_id,
                start,
                size: PageSize { pairs, bytes },
                is_long_scan: self.has_returned_page,
            };
            requests.push((index, request));
        }
        requests
    }
}

/// Returns a number of pairs that rarely runs out in any shard, if the next `wanted` keys are
/// spread by chance: the mean, three standard deviations, and a little for small means.
fn generous_share(wanted: usize, shards: usize) -> usize {
    let mean = wanted as f64 / shards as f64;
    (mean + 3.0 * mean.sqrt()) as usize + 3
}

/// Reads one page for the cursor with this index.
async fn read<S: PageSource>(
    source: &S,
    index: usize,
    request: PageRequest,
) -> (usize, Result<ShardScanResult, Failure>) {
    (index, source.page(request).await)
}

fn size_of_pair(pair: &KeyValuePair) -> usize {
    pair.key.len() + pair.value.len()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;

    use super::*;

    /// Shards in memory, numbered from 1.
    #[derive(Default)]
    struct Shards {
        shards: Vec<BTreeMap<Bytes, Bytes>>,
        reverse: bool,
        pages_read: AtomicUsize,
        pairs_read: AtomicUsize,
    }

    impl Shards {
        fn of(keys: &[(Vec<u8>, usize)], shard_count: usize) -> Shards {
            let mut shards = vec![BTreeMap::new(); shard_count];
            for (index, (key, value_bytes)) in keys.iter().enumerate() {
                let mut key = key.clone();
                key.extend((index as u16).to_be_bytes());
                shards[index % shard_count]
                    .insert(Bytes::from(key), Bytes::from(vec![b'v'; *value_bytes]));
            }
            Shards {
                shards,
                ..Shards::default()
            }
        }

        fn sorted_keys(&self) -> Vec<Bytes> {
            let mut keys: Vec<Bytes> = self
                .shards
                .iter()
                .flat_map(|shard| shard.keys().cloned())
                .collect();
            keys.sort();
            keys
        }
    }

    impl PageSource for &Shards {
        fn direction(&self) -> Direction {
            Direction::from_reverse(self.reverse)
        }

        fn concurrent_pages(&self) -> usize {
            3
        }

        async fn page(&self, request: PageRequest) -> Result<ShardScanResult, Failure> {
            let PageRequest {
                shard_id,
                start,
                size,
                ..
            } = request;
            self.pages_read.fetch_add(1, Ordering::Relaxed);
            let mut result = ShardScanResult::default();
            let mut bytes = 0;
            let direction = self.direction();
            let shard = &self.shards[shard_id as usize - 1];
            let rest = if self.reverse && !start.is_empty() {
                shard.range(..start)
            } else {
                shard.range(start..)
            };
            for (key, value) in direction.arrange(rest) {
                bytes += key.len() + value.len();
                let full = result.pairs.len() == size.pairs || bytes > size.bytes;
                if full && !result.pairs.is_empty() {
                    result.next_start = direction.boundary_before(key);
                    break;
                }
                let pair = KeyValuePair {
                    key: key.clone(),
                    value: value.clone(),
                    ..KeyValuePair::default()
                };
                result.pairs.push(pair);
            }
            self.pairs_read
                .fetch_add(result.pairs.len(), Ordering::Relaxed);
            Ok(result)
        }
    }

    /// Returns all pages. If `is_slow`, everything that was read ahead is dropped after each of
    /// them.
    fn merge(
        shards: &Shards,
        limit: u64,
        page: PageSize,
        is_slow: bool,
    ) -> Result<Vec<ScanResponse>, Failure> {
        let shard_ids: Vec<u32> = (1..=shards.shards.len() as u32).collect();
        let mut merge = Merge::new(shards, &shard_ids, &Bytes::new(), limit, page);
        futures::executor::block_on(async {
            let mut pages = Vec::new();
            while let Some(page) = merge.next_page().await? {
                pages.push(page);
                if is_slow {
                    merge.release();
                }
                if merge.is_finished() {
                    break;
                }
            }
            Ok(pages)
        })
    }

    proptest! {
        #[test]
        fn pages_hold_all_keys_once_in_order_within_their_bounds(
            keys in prop::collection::vec((prop::collection::vec(0u8..4, 1..5), 0usize..40), 0..300),
            shard_count in 1usize..9,
            limit in 0u64..50,
            pairs in 1usize..40,
            bytes in 1usize..200,
            is_slow: bool,
            reverse: bool,
        ) {
            let shards = Shards { reverse, ..Shards::of(&keys, shard_count) };
            let pages = merge(&shards, limit, PageSize { pairs, bytes }, is_slow).unwrap();
            let mut expected = shards.sorted_keys();
            if reverse {
                expected.reverse();
            }
            let cursor = pages.last().map(|page| &page.cursor).filter(|cursor| !cursor.is_empty());
            prop_assert_eq!(cursor, expected.get(limit as usize).filter(|_| limit > 0));
            if limit > 0 {
                expected.truncate(limit as usize);
            }
            let found: Vec<Bytes> = pages.iter().flat_map(|page| page.pairs.iter().map(|pair| pair.key.clone())).collect();
            prop_assert_eq!(found, expected);
            for page in &pages {
                let size: usize = page.pairs.iter().map(size_of_pair).sum();
                prop_assert!(page.pairs.len() <= pairs);
                prop_assert!(size <= bytes || page.pairs.len() == 1, "{} bytes in {} pairs", size, page.pairs.len());
            }
        }
    }

    const DEFAULT_PAGE: PageSize = PageSize {
        pairs: 1000,
        bytes: 1 << 20,
    };

    /// Returns keys that [`Shards::of`] deals out to all shards in turn.
    fn ascending_keys() -> Vec<(Vec<u8>, usize)> {
        (0..10_000u16)
            .map(|key| (key.to_be_bytes().to_vec(), 8))
            .collect()
    }

    #[test]
    fn a_limited_scan_reads_each_shard_once_and_little_more_than_its_share() {
        for (shard_count, limit, pairs_read) in [
            (1, 100, 101),
            (8, 10, 8 * 7),
            (8, 100, 8 * 26),
            (400, 100, 400 * 4),
        ] {
            let shards = Shards::of(&ascending_keys(), shard_count);
            let pages = merge(&shards, limit, DEFAULT_PAGE, false).unwrap();
            assert_eq!(pages[0].pairs.len() as u64, limit);
            assert_eq!(shards.pages_read.into_inner(), shard_count);
            assert_eq!(shards.pairs_read.into_inner(), pairs_read);
        }
    }

    #[test]
    fn the_pages_of_a_shard_that_has_all_the_keys_grow() {
        for (shard_count, further_pages) in [(8, 2), (400, 4)] {
            let mut shards = Shards::of(&ascending_keys(), 1);
            shards.shards.resize(shard_count, BTreeMap::new());
            let pages = merge(&shards, 100, DEFAULT_PAGE, false).unwrap();
            assert_eq!(pages[0].pairs.len(), 100);
            assert_eq!(shards.pages_read.into_inner(), shard_count + further_pages);
        }
    }

    #[test]
    fn large_values_that_are_not_due_yet_do_not_pile_up() {
        // The scan reads many pages of the first shard before it needs any of the second.
        let mut shards = Shards::of(&ascending_keys(), 1);
        let large_value = Bytes::from(vec![b'v'; DEFAULT_PAGE.bytes]);
        let later_pairs = (0..100).map(|nth| (Bytes::from(vec![0xff, nth]), large_value.clone()));
        shards.shards.push(later_pairs.collect());

        let mut merge = Merge::new(&shards, &[1, 2], &Bytes::new(), 0, DEFAULT_PAGE);
        for _ in 0..5 {
            futures::executor::block_on(merge.next_page()).unwrap();
        }
        assert_eq!(merge.cursors[1].pairs.len(), 1);
    }

    #[test]
    fn a_shard_that_stands_still_ends_the_scan() {
        struct Stuck;
        impl PageSource for Stuck {
            fn direction(&self) -> Direction {
                Direction::Ascending
            }

            fn concurrent_pages(&self) -> usize {
                1
            }

            async fn page(&self, request: PageRequest) -> Result<ShardScanResult, Failure> {
                Ok(ShardScanResult {
                    pairs: Vec::new(),
                    next_start: request.start,
                })
            }
        }
        let page = PageSize {
            pairs: 10,
            bytes: 100,
        };
        let mut merge = Merge::new(Stuck, &[1], &Bytes::from_static(b"k"), 0, page);
        let failure = futures::executor::block_on(merge.next_page()).unwrap_err();
        assert!(failure.message.contains("no progress"), "{failure}");
    }

    #[test]
    fn a_failed_page_fails_the_scan() {
        struct Failing;
        impl PageSource for Failing {
            fn direction(&self) -> Direction {
                Direction::Ascending
            }

            fn concurrent_pages(&self) -> usize {
                1
            }

            async fn page(&self, request: PageRequest) -> Result<ShardScanResult, Failure> {
                let shard_id = request.shard_id;
                Err(Failure::internal(format!("shard {shard_id} is gone")))
            }
        }
        let page = PageSize {
            pairs: 10,
            bytes: 100,
        };
        let mut merge = Merge::new(Failing, &[3], &Bytes::new(), 0, page);
        let failure = futures::executor::block_on(merge.next_page()).unwrap_err();
        assert_eq!(failure.message, "shard 3 is gone");
    }
}
