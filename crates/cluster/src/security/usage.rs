//! Measures what users have stored in the shards that this node leads, and collects the usage of all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_machine::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::v1::{GetUsageRequest, GetUsageResponse, Usage};
use tokio::time::Instant;

use crate::node::ClusterNode;

const TICK: Duration = Duration::from_secs(1);
/// A shard is measured again after this many times as long as measuring took: for quotas, and for a request.
const PAUSE_FACTORS: [u32; 2] = [200, 10];
/// The same, at least.
const PAUSES_MIN: [Duration; 2] = [Duration::from_secs(30), Duration::ZERO];
/// Number of users that are reported for each measure.
const TOP: usize = 20;

/// A shard's last measurement.
pub(super) struct Measured {
    term: u64,
    /// The version of the quotas. Writes are only counted while the user has a quota.
    version: u64,
    at: Instant,
    took: Duration,
}

/// Measures the shards while any quota needs it, until the node stops.
pub(super) async fn run(node: Arc<ClusterNode>) {
    loop {
        tokio::time::sleep(TICK).await;
        if !node.evaluators.rights().policy().has_byte_quotas() {
            continue;
        }
        if let Err(failure) = node.measure_shards(false).await {
            tracing::error!(%failure, "cannot measure what users have stored");
        }
    }
}

/// Keeps the largest, the busiest, and the most refused users.
fn top(mut users: Vec<Usage>) -> Vec<Usage> {
    let measures: [fn(&Usage) -> f64; 4] = [
        |user| user.stored_bytes as f64,
        |user| user.cpu_percent,
        |user| user.requests_per_second,
        |user| user.refused_per_second,
    ];
    let mut kept = Vec::new();
    for measure in measures {
        users.sort_by(|a, b| measure(b).total_cmp(&measure(a)));
        let count = users.iter().take(TOP).take_while(|user| measure(user) > 0.0).count();
        kept.extend(users.drain(..count));
    }
    kept
}

fn add(sums: &mut BTreeMap<Bytes, Usage>, more: &Usage) {
    let sum = sums.entry(more.user.clone()).or_insert_with(|| Usage { user: more.user.clone(), ..Usage::default() });
    sum.stored_bytes += more.stored_bytes;
    sum.requests_per_second += more.requests_per_second;
    sum.cpu_percent += more.cpu_percent;
    sum.refused_per_second += more.refused_per_second;
}

impl ClusterNode {
    async fn measure_shards(&self, is_asked: bool) -> Result<(), Failure> {
        let (mut measured, mut shards) = (self.security.measured.lock().await, self.replication.shards());
        shards.retain(|shard_id, shard| *shard_id != CATALOG_SHARD && shard.leads());
        self.evaluators.stored().retain(|shard_id| shards.contains_key(&shard_id));
        measured.retain(|shard_id, last| shards.get(shard_id).is_some_and(|shard| shard.term() == last.term));
        let version = self.evaluators.rights().policy().stored().version;
        for (shard_id, shard) in shards {
            let is_recent = |last: &Measured| {
                let soon = usize::from(is_asked || last.version != version);
                last.at.elapsed() < (last.took * PAUSE_FACTORS[soon]).max(PAUSES_MIN[soon])
            };
            if !measured.get(&shard_id).is_some_and(is_recent) {
                let (evaluators, term, began) = (self.evaluators.clone(), shard.term(), Instant::now());
                threads::spawn_blocking(move || evaluators.stored().measure(&shard))
                    .await
                    .map_err(Failure::internal)??;
                measured.insert(shard_id, Measured { term, version, at: Instant::now(), took: began.elapsed() });
            }
        }
        Ok(())
    }

    pub(super) async fn local_usage(&self, only_user: &[u8]) -> Result<Vec<Usage>, Failure> {
        self.measure_shards(true).await?;
        let (mut sums, map) = (BTreeMap::new(), self.shard_map()?);
        let is_wanted = |user: &[u8]| only_user.is_empty() || user == only_user;
        self.evaluators
            .shares()
            .usage()
            .iter()
            .filter(|usage| is_wanted(&usage.user))
            .for_each(|usage| add(&mut sums, usage));
        let mut largest = std::collections::BinaryHeap::new();
        self.evaluators.stored().visit(|shard_id, user, stored_bytes| {
            // After a split, both shards have the data for a while.
            if !is_wanted(user) || map.shard_of(&cirrus_proto::routing::key_of_user(user)) != shard_id {
                return;
            }
            match sums.get_mut(user) {
                Some(active) => active.stored_bytes = stored_bytes,
                None => largest.push(std::cmp::Reverse((stored_bytes, user.clone()))),
            }
            if largest.len() > TOP {
                largest.pop();
            }
        });
        let idle = largest.into_iter().map(|std::cmp::Reverse((stored_bytes, user))| Usage {
            user,
            stored_bytes,
            ..Usage::default()
        });
        Ok(top(sums.into_values().chain(idle).collect()))
    }

    /// Returns what one user takes, or the largest and the busiest ones.
    ///
    /// # Errors
    /// CHANGE_REFUSED at the first feature level.
    pub async fn get_usage(&self, request: GetUsageRequest, deadline: Instant) -> Result<GetUsageResponse, Failure> {
        self.check_has_history()?;
        let (mut sums, mut response) = (BTreeMap::new(), GetUsageResponse::default());
        for (node_id, answer) in self.ask_security(Question::Usage(request.clone()), deadline - TICK / 2).await {
            match answer {
                Ok(answer) => answer.usage.iter().for_each(|usage| add(&mut sums, usage)),
                Err(_) => response.unreachable_node_ids.push(node_id),
            }
        }
        response.users = top(sums.into_values().collect());
        if response.users.is_empty() && !request.user.is_empty() {
            response.users.push(Usage { user: request.user, ..Usage::default() });
        }
        let policy = self.evaluators.rights().policy();
        response.users.iter_mut().for_each(|usage| usage.quota = policy.quota(&usage.user).cloned());
        Ok(response)
    }
}
