//! Runs clients that write continuously while a test causes faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::task::JoinHandle;

use crate::cluster::TestCluster;
use crate::tier::size;
use crate::wait::eventually;

/// The running clients.
pub struct Writers {
    ends: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    running: Vec<JoinHandle<Result<usize>>>,
}

/// The number of writes that each client made.
pub struct Made(Vec<usize>);

impl Writers {
    /// Starts clients that call `write(client, number)` repeatedly, one write at a time. The
    /// numbers are unique: client c's nth write, counted from 0, has the number n × `clients` + c.
    pub fn start<W, F>(clients: usize, write: W) -> Writers
    where
        W: Fn(usize, usize) -> F + Clone + Send + 'static,
        F: Future<Output = Result<()>> + Send,
    {
        let ends = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let run = |client: usize| {
            let write = write.clone();
            let ends = ends.clone();
            let acknowledged = acknowledged.clone();
            tokio::spawn(async move {
                let mut made = 0;
                while !ends.load(Ordering::Relaxed) {
                    write(client, made * clients + client).await?;
                    made += 1;
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                    // Without a pause, the writers would use all processors while a test waits for
                    // an election or a restart.
                    if let Some(pause) = size(Some(Duration::from_millis(20)), None) {
                        tokio::time::sleep(pause).await;
                    }
                }
                anyhow::Ok(made)
            })
        };
        let running = (0..clients).map(run).collect();
        Writers {
            ends,
            acknowledged,
            running,
        }
    }

    /// Waits until `more` further writes have been acknowledged.
    pub async fn wait_for(&self, more: usize) -> Result<()> {
        let wanted = self.acknowledged.load(Ordering::Relaxed) + more;
        eventually("writes are made", async || {
            let made = self.acknowledged.load(Ordering::Relaxed);
            ensure!(made >= wanted, "{made} of {wanted}");
            Ok(())
        })
        .await
    }

    /// Kills the leader of each shard in turn (SIGKILL), and starts it again. Waits for `writes`
    /// writes before each kill, and again before each restart.
    pub async fn kill_leaders(
        &self,
        cluster: &mut TestCluster,
        shard_ids: &[u32],
        writes: usize,
    ) -> Result<()> {
        for &shard_id in shard_ids {
            self.wait_for(writes).await?;
            let leader = cluster.leader_of_shard(shard_id).await?;
            cluster.kill9(leader).await?;
            self.wait_for(writes).await?;
            cluster.restart(leader).await?;
        }
        Ok(())
    }

    /// Stops the clients. Fails if a write failed: with request ids and a timeout of 30 seconds,
    /// every write must succeed.
    pub async fn end(self) -> Result<Made> {
        self.ends.store(true, Ordering::Relaxed);
        let mut made = Vec::with_capacity(self.running.len());
        for client in self.running {
            made.push(client.await?.context("a write failed")?);
        }
        Ok(Made(made))
    }
}

impl Made {
    /// Returns the total number of writes.
    pub fn count(&self) -> usize {
        self.0.iter().sum()
    }

    /// Returns the numbers of the writes made by the clients for which `is_of` returns true, in
    /// ascending order.
    pub fn numbers_of(&self, is_of: impl Fn(usize) -> bool) -> Vec<i64> {
        let clients = self.0.len();
        let of = self
            .0
            .iter()
            .enumerate()
            .filter(|&(client, _)| is_of(client));
        let mut numbers: Vec<_> = of
            .flat_map(|(client, &made)| (0..made).map(move |nth| (nth * clients + client) as i64))
            .collect();
        numbers.sort_unstable();
        numbers
    }
}
