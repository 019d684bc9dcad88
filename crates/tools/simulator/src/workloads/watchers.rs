//! Watches counters while the faults go on, and checks that each increment arrives once and in
//! order.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::Client;
use cirrus_proto::Reason;
use cirrus_proto::v1::WatchRequest;
use cirrus_tests::wait::within;

use super::Site;
use crate::progress::PATIENCE;

/// Enough to have some in every shard.
const COUNTERS: usize = 6;
/// A quick watcher of all counters, and a slow one of the first.
const WATCHERS: [Watcher; 2] = [
    Watcher {
        prefix: "watched",
        batch_size: 0,
        pause_ms_max: 0,
    },
    Watcher {
        prefix: "watched{0}",
        batch_size: 1,
        pause_ms_max: 3000,
    },
];

#[derive(Clone, Copy)]
struct Watcher {
    prefix: &'static str,
    /// 0 leaves the size to the cluster.
    batch_size: u32,
    pause_ms_max: u64,
}

/// The last value that a watcher has seen of each counter.
type Seen = Rc<RefCell<BTreeMap<Bytes, i64>>>;

fn key(counter: usize) -> String {
    format!("watched{{{counter}}}")
}

pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    let seen = WATCHERS.map(|_| Seen::default());
    let watching = WATCHERS
        .iter()
        .zip(&seen)
        .map(|(watcher, seen)| watch(&client, *watcher, seen));
    let writing = async {
        while site.goes_on(600).await {
            // Any request may fail during a fault.
            let _ = client
                .increment(key(rand::random_range(0..COUNTERS)), 1)
                .await;
        }
        for counter in (0..COUNTERS).map(key) {
            // A watcher that has just begun again sees only later increments, so each attempt makes
            // a new one.
            let mut first = None;
            within(PATIENCE, "the watchers have caught up", async || {
                let sum = client.increment(counter.clone(), 1).await?;
                let wanted = *first.get_or_insert(sum);
                tokio::time::sleep(Duration::from_millis(100)).await;
                for (watcher, seen) in WATCHERS.iter().zip(&seen) {
                    if !counter.starts_with(watcher.prefix) {
                        continue;
                    }
                    let last = seen.borrow().get(counter.as_bytes()).copied();
                    ensure!(
                        last >= Some(wanted),
                        "{counter} is {wanted}, and a watcher has seen {last:?}"
                    );
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        broken = futures::future::try_join_all(watching) => broken.map(drop),
        ended = writing => ended,
    }
}

/// Watches a prefix, and checks that each counter rises by exactly one with each change. Returns
/// only if a check fails.
async fn watch(client: &Client, watcher: Watcher, seen: &Seen) -> Result<()> {
    let Watcher {
        prefix,
        batch_size,
        pause_ms_max,
    } = watcher;
    let open = || {
        client.raw().watch(WatchRequest {
            prefix: prefix.into(),
            position: String::new(),
            batch_size,
            key: None,
        })
    };
    let mut changes = open();
    loop {
        let message = match changes.next().await {
            Ok(message) => message.context("a watch has ended")?,
            Err(error) => {
                // The logs are short in some runs, and there may be no archive.
                if matches!(
                    error.reason(),
                    Some(Reason::HistoryPurged | Reason::ArchiveDamaged)
                ) {
                    seen.borrow_mut().clear();
                    changes = open();
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        let keys = message.changes.into_iter().flat_map(|change| change.keys);
        for pair in keys.filter_map(|key| key.pair) {
            let value: i64 = std::str::from_utf8(&pair.value)?.parse()?;
            let before = seen.borrow_mut().insert(pair.key.clone(), value);
            ensure!(
                before.is_none_or(|before| before + 1 == value),
                "a watcher saw {value} after {before:?} in {:?}",
                pair.key
            );
            metrics::counter!("watched_changes").increment(1);
        }
        if rand::random_ratio(1, 10) {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..=pause_ms_max))).await;
        }
    }
}
