//! Observes the nodes of a test cluster from outside: their health, memory, metrics, leadership and
//! replicas.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cirrus_proto::v1::{StatusResponse, VerifyResponse};

use super::TestCluster;
use crate::http::{HttpAnswer, curl, http_get, http_post, metric_sum};
use crate::replicas::verify_identical;
use crate::shards::{shard_of, shard_status};
use crate::wait::{PATIENCE, eventually, eventually_with_backoff};

impl TestCluster {
    /// Checks that all nodes have identical replicas of these shards, or of all if the list is
    /// empty.
    ///
    /// # Errors
    /// If replicas differ, or one could not be compared.
    pub async fn identical_replicas(&self, shard_ids: Vec<u32>) -> Result<Vec<VerifyResponse>> {
        // A node may be ready before all others have connected to it again.
        eventually("all nodes reach each other", async || {
            for node_id in self.awake() {
                let status = self.node(node_id)?.status().await?;
                let is_reached = |id| status.node(id).is_some_and(|node| node.reachable);
                ensure!(
                    self.awake().into_iter().all(is_reached),
                    "node {node_id}: {:?}",
                    status.nodes
                );
            }
            Ok(())
        })
        .await?;
        verify_identical(&self.client(false).await?, shard_ids, &self.node_ids()).await
    }

    /// Returns the resident memory of a node, in bytes.
    pub fn resident_bytes(&self, node_id: u64) -> Result<u64> {
        self.memory(node_id, "VmRSS:")
    }

    /// Returns the peak resident memory of a node since its start or the last reset, in bytes.
    pub fn most_resident_bytes(&self, node_id: u64) -> Result<u64> {
        self.memory(node_id, "VmHWM:")
    }

    /// Makes [`TestCluster::most_resident_bytes`] begin again at the node's present memory.
    pub fn reset_most_resident_bytes(&self, node_id: u64) -> Result<()> {
        // The manual page proc_pid_clear_refs(5) lists the values.
        std::fs::write(self.in_proc(node_id, "clear_refs")?, "5")
            .with_context(|| format!("resetting the peak memory of node {node_id}"))
    }

    /// Returns how many bytes a node has passed to `write` and similar system calls since its
    /// start. That includes some of what it sends over the network.
    ///
    /// The kernel's counter `write_bytes` is of no use here. With large folios, it grows by 256 KiB
    /// for each small record of the log, although the disk gets only the changed blocks.
    pub fn written_bytes(&self, node_id: u64) -> Result<u64> {
        let counters = std::fs::read_to_string(self.in_proc(node_id, "io")?)?;
        let bytes = counters
            .lines()
            .find_map(|line| line.strip_prefix("wchar:"))
            .context("no wchar")?;
        Ok(bytes.trim().parse()?)
    }

    /// Returns the resident memory of a node that no file backs, in bytes.
    pub fn anonymous_bytes(&self, node_id: u64) -> Result<u64> {
        self.memory(node_id, "RssAnon:")
    }

    /// Returns the number of a node's threads.
    pub fn threads(&self, node_id: u64) -> Result<usize> {
        Ok(std::fs::read_dir(self.in_proc(node_id, "task")?)?.count())
    }

    /// Returns the number of files and connections that a node has open.
    pub fn open_files(&self, node_id: u64) -> Result<usize> {
        Ok(std::fs::read_dir(self.in_proc(node_id, "fd")?)?.count())
    }

    /// Returns the processor time that all of a node's threads have used.
    pub fn cpu_time(&self, node_id: u64) -> Result<Duration> {
        Ok(cirrus_platform::cpu_clock::process_time_of(
            self.running_process_id(node_id)?,
        )?)
    }

    /// Returns the path of the kernel's information about a node's process.
    fn in_proc(&self, node_id: u64, name: &str) -> Result<String> {
        Ok(format!(
            "/proc/{}/{name}",
            self.running_process_id(node_id)?
        ))
    }

    fn running_process_id(&self, node_id: u64) -> Result<u32> {
        let process = self.of(node_id)?.process.as_ref();
        Ok(process
            .with_context(|| format!("node {node_id} does not run"))?
            .id())
    }

    fn memory(&self, node_id: u64, name: &str) -> Result<u64> {
        let status = std::fs::read_to_string(self.in_proc(node_id, "status")?)?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .with_context(|| format!("no {name}"))?;
        let kibibytes: u64 = line.trim().trim_end_matches("kB").trim().parse()?;
        Ok(kibibytes * 1024)
    }

    /// Sends an HTTP GET for a path to a node, and returns the status code and the body.
    pub async fn http_get(&self, node_id: u64, path: &str) -> Result<(u16, String)> {
        http_get(self.of(node_id)?.http, path).await
    }

    /// Sends an HTTP POST for a path to a node, and returns the status code and the body.
    pub async fn http_post(&self, node_id: u64, path: &str, body: &str) -> Result<(u16, String)> {
        http_post(self.of(node_id)?.http, path, body).await
    }

    /// Sends an HTTP request to a node with `curl`, and returns the answer.
    pub async fn curl(
        &self,
        node_id: u64,
        method: &str,
        path: &str,
        body: Option<&[u8]>,
    ) -> Result<HttpAnswer> {
        curl(self.of(node_id)?.http, method, path, body).await
    }

    /// Returns the sum of a node's metric over its labels, or 0 if the node does not report the
    /// metric.
    pub async fn metric(&self, node_id: u64, name: &str) -> Result<f64> {
        let (code, text) = self.http_get(node_id, "/metrics").await?;
        ensure!(code == 200, "/metrics of node {node_id} answers {code}");
        Ok(metric_sum(&text, name))
    }

    /// Writes the key "filler" until the node's Raft log shrinks. A node purges its log
    /// periodically, so no number of writes alone guarantees a purge.
    pub async fn write_until_log_is_purged(&self, node_id: u64) -> Result<()> {
        let node = self.node(node_id)?;
        let mut longest_bytes = 0.0;
        eventually("the node has purged its log", async || {
            node.put("filler", "x").await?;
            let bytes = self.metric(node_id, "cirrus_shard_log_bytes").await?;
            longest_bytes = bytes.max(longest_bytes);
            ensure!(bytes < longest_bytes, "it has grown to {bytes} bytes");
            Ok(())
        })
        .await
    }

    /// Waits until all nodes that are running and not paused are ready, agree on every shard's
    /// leader, and vote in every shard.
    pub async fn wait_ready(&mut self) -> Result<()> {
        for node_id in self.awake() {
            self.wait_node_ready(node_id).await?;
        }
        let everyone = self.node_ids();
        let awake = self.awake();
        let cluster = &*self;
        let awake = &awake;
        eventually(
            "every shard has one leader and all nodes as voters",
            async || {
                let mut leaders: Option<Vec<u64>> = None;
                for &node_id in awake {
                    let status = cluster.node(node_id)?.status().await?;
                    ensure!(!status.shards.is_empty(), "node {node_id} knows no shards");
                    for shard in &status.shards {
                        let mut voters = shard.voters.clone();
                        voters.sort_unstable();
                        ensure!(
                            voters == everyone,
                            "node {node_id}: shard {} has voters {voters:?}",
                            shard.shard_id
                        );
                        ensure!(
                            awake.contains(&shard.leader_node_id),
                            "node {node_id}: shard {} has no leader",
                            shard.shard_id
                        );
                    }
                    let mine: Vec<u64> = status
                        .shards
                        .iter()
                        .map(|shard| shard.leader_node_id)
                        .collect();
                    ensure!(
                        leaders.get_or_insert(mine.clone()) == &mine,
                        "the nodes disagree on leaders"
                    );
                }
                Ok(())
            },
        )
        .await
    }

    pub(super) async fn wait_node_ready(&mut self, node_id: u64) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let answer = self.http_get(node_id, "/readyz").await;
            if matches!(answer, Ok((200, _))) {
                return Ok(());
            }
            ensure!(
                self.is_running(node_id)?,
                "node {node_id} ended instead of becoming ready"
            );
            if Instant::now() > deadline {
                let answer = answer.unwrap_or_else(|error| (0, format!("{error:#}")));
                bail!("node {node_id} is not ready after {PATIENCE:?}; /readyz: {answer:?}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the cluster's status, from any node that answers.
    pub async fn status(&self) -> Result<StatusResponse> {
        let mut last = anyhow!("no node is awake");
        for node_id in self.awake() {
            match self.node(node_id)?.status().await {
                Ok(status) => return Ok(status),
                Err(error) => last = anyhow!(error).context(format!("status of node {node_id}")),
            }
        }
        Err(last)
    }

    /// Returns the shard that holds a key.
    pub async fn shard_of(&self, key: &str) -> Result<u32> {
        shard_of(&self.status().await?, key)
    }

    /// Returns the leader of a key's shard, according to the leader's own status.
    pub async fn leader_of(&self, key: &str) -> Result<u64> {
        self.leader_of_shard(self.shard_of(key).await?).await
    }

    /// Returns the node whose own status says that it leads a shard. If two nodes say this, returns
    /// the node with the later term.
    pub async fn leader_of_shard(&self, shard_id: u32) -> Result<u64> {
        eventually(&format!("shard {shard_id} has a leader"), async || {
            let mut leader = None;
            for node_id in self.awake() {
                let Ok(status) = self.node(node_id)?.status().await else {
                    continue;
                };
                let shard = shard_status(&status, shard_id)?;
                if shard.role == "leader" {
                    leader = leader.max(Some((shard.term, node_id)));
                }
            }
            leader
                .map(|(_, node_id)| node_id)
                .context("no node says that it leads")
        })
        .await
    }

    /// Waits until a node other than `old` leads a shard, and returns that node.
    pub async fn next_leader_of_shard(&self, shard_id: u32, old: u64) -> Result<u64> {
        eventually(
            &format!("shard {shard_id} has another leader than node {old}"),
            async || {
                let leader = self.leader_of_shard(shard_id).await?;
                ensure!(leader != old, "node {old} leads it still");
                Ok(leader)
            },
        )
        .await
    }

    /// Waits until each shard is led by its preferred node. From then on, the leaders do not change
    /// as long as all nodes keep running.
    pub async fn wait_spread(&self) -> Result<()> {
        let nodes = self.node_ids();
        for shard_id in 0..=self.options.shards {
            let preferred = nodes[shard_id as usize % nodes.len()];
            eventually_with_backoff(
                &format!("node {preferred} leads shard {shard_id}"),
                async || {
                    let leader = self.leader_of_shard(shard_id).await?;
                    ensure!(leader == preferred, "node {leader} leads it");
                    Ok(())
                },
            )
            .await?;
        }
        Ok(())
    }
}
