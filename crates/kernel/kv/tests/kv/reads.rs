//! Tests reads that bypass the executor.

use bytes::Bytes;
use cirrus_kv::{ExpiryCheck, filter_page, shard_scan};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ShardScan, ShardScanResult};
use cirrus_proto::v1::{GetRequest, PutRequest, SlotRange};
use proptest::prelude::*;

use crate::shard::{Shard, bytes, put};

fn shard_with(keys: &[&str]) -> Shard {
    let mut shard = Shard::new();
    for key in keys {
        shard
            .run(Kind::Put(put(key, &format!("value of {key}"))))
            .unwrap();
    }
    shard
}

fn page(shard: &Shard, request: &ShardScan) -> ShardScanResult {
    shard_scan(
        &shard.memory.view,
        &ExpiryCheck::at(shard.now_ms),
        request,
        &shard.memory.limits,
    )
    .unwrap()
}

fn keys(result: &ShardScanResult) -> Vec<&str> {
    result
        .pairs
        .iter()
        .map(|pair| std::str::from_utf8(&pair.key).unwrap())
        .collect()
}

#[test]
fn a_filtered_page_does_not_keep_its_other_pairs_in_memory() {
    let mut found = page(&shard_with(&["a", "b", "c"]), &ShardScan::default());
    let unwanted_value = found.pairs[1].value.clone();

    filter_page(&mut found, |key| key != b"b");
    assert_eq!(keys(&found), ["a", "c"]);
    assert!(unwanted_value.is_unique());
}

#[test]
fn a_get_refuses_keys_that_cannot_exist() {
    let shard = Shard::new();
    for (key, reason) in [
        (vec![], Reason::KeyEmpty),
        (vec![0; 4097], Reason::KeyTooLarge),
    ] {
        let request = GetRequest {
            key: key.into(),
            ..GetRequest::default()
        };
        assert_eq!(
            cirrus_kv::get(
                &shard.memory.view,
                &ExpiryCheck::at(0),
                &request,
                &shard.memory.limits
            )
            .unwrap_err()
            .reason,
            reason
        );
    }
}

#[test]
fn a_scan_reads_its_range_in_order_with_what_is_stored_beside_values() {
    let shard = shard_with(&["b", "a", "d", "c"]);
    let all = page(&shard, &ShardScan::default());
    assert_eq!(keys(&all), ["a", "b", "c", "d"]);
    assert!(all.next_start.is_empty());
    assert_eq!(
        (all.pairs[0].version, &all.pairs[0].value[..]),
        (2, &b"value of a"[..])
    );
    let range = |start: &str, end: &str| ShardScan {
        start: bytes(start),
        end: bytes(end),
        ..ShardScan::default()
    };
    assert_eq!(keys(&page(&shard, &range("b", "d"))), ["b", "c"]);
    assert_eq!(keys(&page(&shard, &range("bb", ""))), ["c", "d"]);
    assert!(page(&shard, &range("c", "c")).pairs.is_empty());
    assert!(page(&shard, &range("d", "b")).pairs.is_empty());
}

#[test]
fn a_page_ends_at_its_bounds_and_says_where_the_next_one_starts() {
    let shard = shard_with(&["a", "b", "c"]);
    let pair_bytes = "a".len() + "value of a".len();
    let cases = [
        // Each row contains `max_pairs`, `max_bytes`, the expected number of keys, and whether more
        // pairs are left.
        (1, 0, 1, true),
        (2, 0, 2, true),
        (3, 0, 3, false),
        (0, 1, 1, true),
        (0, 2 * pair_bytes - 1, 1, true),
        (0, 2 * pair_bytes, 2, true),
        (0, 3 * pair_bytes, 3, false),
        (1, 2 * pair_bytes, 1, true),
    ];
    for (max_pairs, max_bytes, count, more) in cases {
        let result = page(
            &shard,
            &ShardScan {
                max_pairs,
                max_bytes: max_bytes as u32,
                ..ShardScan::default()
            },
        );
        assert_eq!(
            result.pairs.len(),
            count,
            "{max_pairs} pairs, {max_bytes} bytes"
        );
        let next = if more {
            [&result.pairs[count - 1].key[..], b"\0"].concat()
        } else {
            vec![]
        };
        assert_eq!(result.next_start, next);
    }
}

#[test]
fn the_nodes_own_limits_bound_a_page() {
    let mut shard = shard_with(&["a", "b", "c"]);
    shard.memory.limits.scan_page_pairs = 2;
    assert_eq!(
        page(
            &shard,
            &ShardScan {
                max_pairs: 100,
                ..ShardScan::default()
            }
        )
        .pairs
        .len(),
        2
    );
    shard.memory.limits.scan_page_bytes = 1;
    assert_eq!(
        page(
            &shard,
            &ShardScan {
                max_bytes: 100,
                ..ShardScan::default()
            }
        )
        .pairs
        .len(),
        1
    );
}

#[test]
fn expired_pairs_neither_show_nor_count() {
    let mut shard = shard_with(&["a", "d"]);
    for key in ["b", "c", "e"] {
        shard
            .run(Kind::Put(PutRequest {
                ttl_ms: 10,
                ..put(key, "x")
            }))
            .unwrap();
    }
    shard.now_ms += 10;
    let result = page(
        &shard,
        &ShardScan {
            max_pairs: 2,
            ..ShardScan::default()
        },
    );
    assert_eq!(keys(&result), ["a", "d"]);
    assert!(
        result.next_start.is_empty(),
        "an expired pair is nothing to come back for"
    );
}

#[test]
fn keys_only_leaves_values_out_of_pairs_and_of_the_byte_bound() {
    let shard = shard_with(&["a", "b", "c"]);
    let result = page(
        &shard,
        &ShardScan {
            keys_only: true,
            max_bytes: 3,
            ..ShardScan::default()
        },
    );
    assert_eq!(keys(&result), ["a", "b", "c"]);
    assert!(
        result
            .pairs
            .iter()
            .all(|pair| pair.value.is_empty() && pair.version > 0)
    );
}

proptest! {
    #[test]
    fn pages_read_one_after_the_other_give_every_pair_once(
        stored in proptest::collection::btree_set(proptest::collection::vec(0u8..3, 1..5), 0..30),
        max_pairs in 1u32..5,
        max_bytes in 0u32..20,
    ) {
        let mut shard = Shard::new();
        for key in &stored {
            shard.run(Kind::Put(PutRequest { key: key.clone().into(), ..PutRequest::default() })).unwrap();
        }
        let mut request = ShardScan { max_pairs, max_bytes, ..ShardScan::default() };
        let mut found: Vec<Bytes> = Vec::new();
        loop {
            let result = page(&shard, &request);
            found.extend(result.pairs.into_iter().map(|pair| pair.key));
            if result.next_start.is_empty() {
                break;
            }
            prop_assert!(request.start < result.next_start, "every page makes progress");
            request.start = result.next_start;
        }
        prop_assert_eq!(found, stored.into_iter().map(Bytes::from).collect::<Vec<_>>());
    }
}

/// The clock that a read uses may be ahead of the shard's stored clock. A read therefore reports
/// the latest expiry on which it relied, so that the shard can advance the stored clock before the
/// client gets the answer.
#[test]
fn a_read_reports_an_expiry_that_the_stored_clock_has_not_reached() {
    let mut shard = Shard::new();
    shard
        .run(Kind::Put(PutRequest {
            ttl_ms: 100,
            ..put("short", "1")
        }))
        .unwrap();
    shard
        .run(Kind::Put(PutRequest {
            ttl_ms: 900,
            ..put("long", "2")
        }))
        .unwrap();
    let written_ms = shard.now_ms;
    let request = GetRequest {
        key: "short".into(),
        ..GetRequest::default()
    };
    for (now_ms, found, latest_ms) in [
        (written_ms + 99, true, 0),
        (written_ms + 100, false, written_ms + 100),
    ] {
        let expiry = ExpiryCheck::at(now_ms);
        assert_eq!(
            cirrus_kv::get(&shard.memory.view, &expiry, &request, &shard.memory.limits)
                .unwrap()
                .found,
            found
        );
        assert_eq!(expiry.latest_ms(), latest_ms);
        let expiry = ExpiryCheck::at(now_ms);
        shard_scan(
            &shard.memory.view,
            &expiry,
            &ShardScan::default(),
            &shard.memory.limits,
        )
        .unwrap();
        assert_eq!(expiry.latest_ms(), latest_ms);
    }
    // Once the shard's stored clock has passed the expiry, there is nothing to report.
    shard.now_ms += 200;
    shard.run(Kind::Put(put("other", "3"))).unwrap();
    let expiry = ExpiryCheck::at(shard.now_ms);
    assert!(
        !cirrus_kv::get(&shard.memory.view, &expiry, &request, &shard.memory.limits)
            .unwrap()
            .found
    );
    assert_eq!(expiry.latest_ms(), 0);
}

#[test]
fn a_page_ends_among_the_keys_of_another_shard() {
    let mut shard = Shard::new();
    shard.memory.run(|transaction| {
        for key in (0..25_000)
            .map(|nth| format!("{{foo}}{nth}"))
            .chain(["{g}".to_owned()])
        {
            transaction.put(key.into(), Bytes::new(), 0, 0).unwrap();
        }
    });
    let slots = SlotRange::ALL
        .halves()
        .unwrap()
        .into_iter()
        .find(|half| !half.has_key(b"foo"));
    let mut request = ShardScan {
        slots,
        ..ShardScan::default()
    };
    for _ in 0..2 {
        let skipped = page(&shard, &request);
        assert!(
            skipped.pairs.is_empty() && skipped.next_start > request.start,
            "{skipped:?}"
        );
        request.start = skipped.next_start;
    }
    let last = page(&shard, &request);
    assert_eq!((keys(&last), &last.next_start[..]), (vec!["{g}"], &b""[..]));
}
