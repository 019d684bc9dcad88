//! Reads many keys in order.

use std::ops::Bound;

use bytes::Bytes;
use cirrus_proto::v1::ScanRequest;
use futures::{Stream, StreamExt as _, stream};

use crate::entry::owned;
use crate::raw::{Pairs, RawClient};
use crate::{Consistency, Entry, Result};

/// The entries of [`Client::scan`](crate::Client::scan) and
/// [`Client::scan_prefix`](crate::Client::scan_prefix), in key order.
///
/// A scan is no snapshot: it reads the shards page by page, and the client's timeout applies to
/// each page. If a node is lost, another one continues after the last entry.
#[must_use = "a scan reads nothing until it is asked for entries"]
pub struct Scan {
    client: RawClient,
    request: ScanRequest,
    /// The number of entries that may still be returned. `None`: all.
    remaining: Option<u64>,
    /// The key of the entry that was returned last.
    last: Option<Bytes>,
    pairs: Option<Pairs>,
}

impl Scan {
    pub(crate) fn of_prefix(client: RawClient, prefix: Bytes, consistency: Consistency) -> Scan {
        let request = ScanRequest {
            prefix,
            consistency: consistency.to_field(),
            ..Default::default()
        };
        Scan {
            client,
            request,
            remaining: None,
            last: None,
            pairs: None,
        }
    }

    pub(crate) fn of_range(
        client: RawClient,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
        consistency: Consistency,
    ) -> Scan {
        let start = match start {
            Bound::Included(key) => owned(key),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Bytes::new(),
        };
        let end = match end {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(owned(key)),
            Bound::Unbounded => None,
        };

        // An empty range is not sent, because the protocol takes an empty end for no end at all.
        let remaining = match &end {
            Some(end) if *end <= start => Some(0),
            _ => None,
        };

        let end = end.unwrap_or_default();
        let consistency = consistency.to_field();
        Scan {
            client,
            request: ScanRequest {
                start,
                end,
                consistency,
                ..Default::default()
            },
            remaining,
            last: None,
            pairs: None,
        }
    }

    /// Ends the scan after at most this many further entries.
    pub fn limit(mut self, entries: u64) -> Scan {
        self.remaining = match self.remaining {
            Some(remaining) => Some(remaining.min(entries)),
            None => Some(entries),
        };
        self
    }

    /// Leaves the values out. This has no effect after the first entry was read.
    pub fn keys_only(mut self) -> Scan {
        self.request.keys_only = true;
        self
    }

    /// Returns the next entry, or `None` after the last one. After an error, a later call tries
    /// again at the same key.
    pub async fn next(&mut self) -> Result<Option<Entry>> {
        let limit = match self.remaining {
            Some(0) => return Ok(None),
            Some(remaining) => remaining,
            // In a request, 0 means no limit.
            None => 0,
        };
        let pairs = self.pairs.get_or_insert_with(|| {
            let start = match &self.last {
                Some(last) => successor(last),
                None => self.request.start.clone(),
            };
            self.client.scan(ScanRequest {
                start,
                limit,
                ..self.request.clone()
            })
        });

        match pairs.next().await {
            Some(Ok(pair)) => {
                self.remaining = self.remaining.map(|remaining| remaining - 1);
                self.last = Some(pair.key.clone());
                Ok(Some(Entry::from_pair(pair)))
            }
            Some(Err(error)) => {
                self.pairs = None;
                Err(error)
            }
            None => {
                self.remaining = Some(0);
                Ok(None)
            }
        }
    }

    /// Reads all remaining entries into memory.
    pub async fn collect(mut self) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        while let Some(entry) = self.next().await? {
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns the remaining entries as a stream, which ends after an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut scan| async move {
            Ok(scan.next().await?.map(|entry| (entry, scan)))
        }))
    }
}

/// Returns the first possible key after this one.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
