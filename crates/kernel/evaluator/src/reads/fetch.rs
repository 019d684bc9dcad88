//! Answers another shard's read that takes no locks.

use std::sync::Arc;

use cirrus_encryption::KeyRing;
use cirrus_kv::transactions::participant;
use cirrus_kv::{ShardHead, Transaction, View};
use cirrus_proto::internal::v1::{Fetch, Fetched, Locked, query_result};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Failure, Principal};
use cirrus_replication::{BriefView, Shard, StateView};
use cirrus_storage::{Miss, ShardState};
use tokio::time::Instant;

use super::disk::Prefetcher;
use crate::evaluators::Evaluators;
use crate::quotas::Claim;

/// A Fetch with more reads than this leaves the runtime's thread.
const BRIEF_READS_MAX: usize = 512;
/// The cluster's own reads take their turns together.
const NO_USER: &[u8] = &[];

/// How a Fetch has ended on the runtime's thread.
enum BriefFetch {
    Done(Result<Locked, Failure>),
    /// One of its keys is not in memory, so others probably are not either.
    Cold,
    /// It needs another thread.
    Long,
}

impl Evaluators {
    /// Reads what a Fetch asks for. That needs no snapshot: if the data changes meanwhile, the
    /// Validate that follows notices it.
    pub(super) async fn fetch(
        &self,
        shard: &Shard,
        fetch: &Fetch,
        deadline: Instant,
    ) -> Result<query_result::Kind, Failure> {
        // The node must know of every erasure that the shard has acknowledged.
        self.context
            .rights
            .for_read(shard, ReadConsistency::Linearizable, deadline)
            .await?;

        // Both are taken before the values are read, so that neither is newer than those.
        let ring = self.context.rights.keys().ring()?;
        let applied = shard.state().applied_log_id();

        let mut data = match self.fetch_briefly(shard, fetch) {
            BriefFetch::Done(read) => read?,
            BriefFetch::Long => self.fetch_on_pool(shard, fetch.clone(), deadline).await?,
            BriefFetch::Cold => {
                let claim = Claim::new(Principal::Cluster, NO_USER);
                let mut prefetcher = Prefetcher::new(shard, &self.context.shares, claim, deadline);
                prefetcher.prefetch(single_keys(fetch)).await?;
                self.fetch_on_pool(shard, fetch.clone(), deadline).await?
            }
        };
        add_generations(&mut data, ring);
        Ok(query_result::Kind::Fetched(Box::new(Fetched {
            data: Some(data),
            applied,
        })))
    }

    /// Tries to read on this thread.
    fn fetch_briefly(&self, shard: &Shard, fetch: &Fetch) -> BriefFetch {
        if fetch.reads.len() > BRIEF_READS_MAX {
            return BriefFetch::Long;
        }

        let view = BriefView::new(shard.state());
        let outcome = read(&view, fetch, &self.context.settings.limits);
        if !view.missed().is_empty() {
            BriefFetch::Cold
        } else if view.has_given_up() {
            BriefFetch::Long
        } else {
            BriefFetch::Done(outcome)
        }
    }

    async fn fetch_on_pool(
        &self,
        shard: &Shard,
        fetch: Fetch,
        deadline: Instant,
    ) -> Result<Locked, Failure> {
        let limits = self.context.settings.limits;
        let work = move |(): &mut (), state: &ShardState| read(&StateView(state), &fetch, &limits);
        self.pool
            .run_without_snapshot(shard, NO_USER, deadline, || Ok(()), work)
            .await
    }
}

/// Returns what a Fetch reads apart from ranges.
fn single_keys(fetch: &Fetch) -> Vec<Miss> {
    let reads = fetch.reads.iter().filter(|read| read.end.is_none());
    reads
        .map(|read| Miss::key(read.table(), &read.key))
        .collect()
}

fn read(view: &dyn View, fetch: &Fetch, limits: &Limits) -> Result<Locked, Failure> {
    let head = ShardHead::load(view)?;
    participant::fetch(fetch, &Transaction::new(view, head, limits))
}

/// Says in an answer how often each of its users was erased.
fn add_generations(data: &mut Locked, ring: Option<Arc<KeyRing>>) {
    let Some(ring) = ring else {
        return;
    };
    for user in &mut data.users {
        user.generation = ring.generation(ring.leaf(&user.name));
    }
}
