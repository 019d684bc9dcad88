//! The load under which tests change a cluster: 64 clients with all kinds of operations, none of
//! which may fail.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;

use crate::checker::assert_linearizable;
use crate::cluster::TestCluster;
use crate::history::{Event, History};
use crate::shards::shard_of;
use crate::tier::size;
use crate::workload::{Access, COUNTER_LIBRARY, Mix, Running, Workload};

/// The running clients.
pub struct SteadyLoad {
    client: Client,
    keys: Vec<String>,
    running: Running,
    /// The 99th percentile of the latency before the first change.
    quiet_p99: Duration,
}

impl SteadyLoad {
    /// Starts the clients, and lets them work undisturbed for a moment.
    pub async fn start(cluster: &TestCluster) -> Result<SteadyLoad> {
        let client = cluster.client(true).await?;
        client
            .admin()
            .upload_library("counter", COUNTER_LIBRARY)
            .await?;
        let keys: Vec<String> = (0..size(64, 256))
            .map(|number| format!("key-{number}"))
            .collect();
        // The pause leaves the processors to other tests. `CIRRUS_TEST_PAUSE_MS` changes it, for
        // measurements.
        let pause = Duration::from_millis(
            std::env::var("CIRRUS_TEST_PAUSE_MS").map_or(Ok(150), |text| text.parse())?,
        );
        let running = Workload {
            clients: size(16, 64),
            keys: keys.clone(),
            mix: Mix {
                lease_get: 3,
                ..Mix::ALL
            },
            pause,
        }
        .start(Access::Client(client.clone()));
        running.wait_for_operations(size(100, 1000)).await?;
        Ok(SteadyLoad {
            client,
            keys,
            quiet_p99: p99(&running.recorder().history()),
            running,
        })
    }

    /// Makes the clients learn of new nodes now. By themselves, they may take
    /// `ClientConfig::refresh_interval_max`.
    pub async fn discover_nodes(&self) -> Result<()> {
        Ok(self.client.raw().refresh().await?)
    }

    /// Waits until every client has made some more operations, on average.
    pub async fn goes_on(&self) -> Result<()> {
        self.running.wait_for_operations(size(75, 300)).await
    }

    /// Stops the clients. Checks that no request failed and that nothing was lost. Prints times,
    /// which no test depends on.
    pub async fn check(self, cluster: &TestCluster) -> Result<()> {
        let recorder = self
            .running
            .finish(&self.keys, &cluster.node(cluster.awake()[0])?)
            .await?;
        let history = recorder.history();
        let status = cluster.status().await?;
        let mut writes: BTreeMap<u32, Vec<Duration>> = BTreeMap::new();
        for (key, events) in &history {
            writes.entry(shard_of(&status, key)?).or_default().extend(
                events
                    .iter()
                    .filter(|event| event.is_acknowledged_write())
                    .map(|event| event.ended),
            );
        }
        writes.values_mut().for_each(|times| times.sort_unstable());
        let pairs = writes.values().flat_map(|times| times.windows(2));
        let mut gaps: Vec<_> = pairs.map(|pair| (pair[1] - pair[0], pair[0])).collect();
        gaps.sort_unstable();
        let gaps: Vec<_> = gaps
            .iter()
            .rev()
            .take(8)
            .map(|(gap, at)| format!("{gap:.0?} at {at:.1?}"))
            .collect();
        let operations = recorder.counts().0;
        let p99 = p99(&history);
        let quiet = self.quiet_p99;
        eprintln!(
            "{operations} operations; p99 {p99:?}, at first {quiet:?}; longest times without a \
             write to a shard: {gaps:?}"
        );
        assert_linearizable(&history);
        ensure!(
            recorder.failures() == 0,
            "{} of {operations} operations failed",
            recorder.failures()
        );
        Ok(())
    }
}

fn p99(history: &History) -> Duration {
    let mut times: Vec<Duration> = history
        .values()
        .flatten()
        .map(|event: &Event| event.ended - event.at)
        .collect();
    times.sort_unstable();
    times
        .get(times.len() * 99 / 100)
        .copied()
        .unwrap_or_default()
}
