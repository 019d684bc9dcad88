//! Asks the other nodes to confirm that this node still leads the shards with waiting reads.
//! `shard/read_index.rs` explains why that works.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{Semaphore, oneshot};

use crate::errors::{no_quorum, not_leader};
use crate::node::{Incarnation, Node};
use crate::raft::quorum::is_quorum;
use crate::replication::groups::Groups;
use crate::shard::read_index::{Answer, LedShard, ReadIndex};
use crate::transport::link::Target;
use crate::transport::links::Links;

/// Usually a round begins only after the previous one has ended, so that reads can gather in
/// between. If a slow peer delays a round, the next one begins after this time.
const ROUND_HOLDS_UP_MAX: Duration = Duration::from_millis(10);
/// Maximum number of concurrent rounds.
const ROUNDS_IN_FLIGHT: usize = 64;

/// Runs rounds until the node's groups are gone. Each round lasts at most `bound`.
pub(crate) async fn run_read_rounds(
    reads: Arc<ReadIndex>,
    groups: Weak<Groups>,
    links: Arc<Links>,
    bound: Duration,
) {
    let rounds = Arc::new(Semaphore::new(ROUNDS_IN_FLIGHT));
    let served = metrics::histogram!("cirrus_read_index_reads");
    while let Ok(permit) = rounds.clone().acquire_owned().await {
        reads.arrived().await;
        // Yield once, so that other ready tasks run and sockets are polled: this way, reads that
        // arrive together share a round.
        tokio::task::yield_now().await;
        let Some(groups) = groups.upgrade() else {
            return;
        };

        let waiting = reads.take_waiting();
        if waiting.is_empty() {
            // The previous round has served the reads that caused this wake-up.
            continue;
        }
        served.record(waiting.values().map(Vec::len).sum::<usize>() as f64);
        let round = Round::begin(&groups, links.peers().own().node_id, waiting);

        let links = links.clone();
        let task = tokio::spawn(async move {
            round.run(&links, bound).await;
            drop(permit);
        });
        // A round that takes longer continues in the background.
        let _ = tokio::time::timeout(ROUND_HOLDS_UP_MAX, task).await;
    }
}

/// The reads that one round serves, by shard.
struct Round {
    node_id: u64,
    /// The shards whose reads have not been answered yet.
    open: BTreeMap<u32, OpenShard>,
}

struct OpenShard {
    led: LedShard,
    /// The replicas that have confirmed the leader so far.
    confirmed: BTreeSet<u64>,
    reads: Vec<oneshot::Sender<Answer>>,
}

impl Round {
    /// Refuses the reads of the shards that this node does not lead. For the others, counts the
    /// confirmations of its own replicas, which may already be a quorum.
    fn begin(
        groups: &Groups,
        node_id: u64,
        waiting: BTreeMap<u32, Vec<oneshot::Sender<Answer>>>,
    ) -> Self {
        let mut round = Round {
            node_id,
            open: BTreeMap::new(),
        };
        for (shard_id, reads) in waiting {
            let Some(led) = groups.led(shard_id) else {
                answer(reads, &Err(not_leader(shard_id)));
                continue;
            };
            let open = OpenShard {
                led,
                confirmed: BTreeSet::new(),
                reads,
            };
            round.open.insert(shard_id, open);
        }

        let own_confirmations = groups.confirmed(&round.question());
        round.confirm(&own_confirmations);
        round
    }

    /// Returns the request to confirm this node's leadership of all open shards.
    fn question(&self) -> pb::ConfirmLeader {
        let leaderships = self.open.iter().map(|(shard_id, open)| pb::Leadership {
            shard_id: *shard_id,
            term: open.led.term,
            replica_id: open.led.replica_id,
            // Only shared heartbeats use this.
            last_index: 0,
        });
        pb::ConfirmLeader {
            leaderships: leaderships.collect(),
        }
    }

    /// Asks every voter. Answers a shard's reads as soon as a quorum has confirmed its leader.
    async fn run(mut self, links: &Links, bound: Duration) {
        let question = self.question();
        let mut answers = FuturesUnordered::new();
        for node in self.other_nodes().into_values() {
            let link = links.to(node);
            let body = Body::ConfirmLeader(question.clone());
            let node_id = node.node_id;
            answers.push(async move { (node_id, link.ask(Target::default(), body, bound).await) });
        }

        while !self.open.is_empty()
            && let Some((node, answered)) = answers.next().await
        {
            match answered {
                Ok(Body::ConfirmLeaderResponse(response)) => self.confirm(&response.confirmed),
                Ok(_) => tracing::warn!(
                    node,
                    "unexpected response to a read index request; this is a bug in Cirrus, please \
                     report it"
                ),
                Err(down) => tracing::debug!(node, %down, "no answer to a round of read index"),
            }
        }

        // No more answers will come for the shards that are still open.
        for (shard_id, open) in self.open {
            answer(open.reads, &Err(no_quorum(shard_id)));
        }
    }

    /// Returns the other nodes with voters of the open shards. A node that lost its data may be a
    /// member of a shard twice, with its old and its new incarnation. Both are returned.
    fn other_nodes(&self) -> BTreeMap<(u64, Incarnation), &Node> {
        let mut nodes = BTreeMap::new();
        for node in self.open.values().flat_map(|open| open.led.nodes()) {
            if node.node_id != self.node_id {
                nodes.insert((node.node_id, node.incarnation), node);
            }
        }
        nodes
    }

    /// Counts confirmations, and answers the reads of each shard that now has a quorum.
    fn confirm(&mut self, confirmations: &[pb::ConfirmedLeadership]) {
        for confirmation in confirmations {
            let Entry::Occupied(mut entry) = self.open.entry(confirmation.shard_id) else {
                continue;
            };
            let open = entry.get_mut();
            open.confirmed.insert(confirmation.replica_id);
            if is_quorum(open.led.voters(), |id| open.confirmed.contains(id)) {
                answer(entry.remove().reads, &Ok(()));
            }
        }
    }
}

fn answer(reads: Vec<oneshot::Sender<Answer>>, result: &Answer) {
    for read in reads {
        // If this fails, the reader has given up and is no longer waiting.
        let _ = read.send(result.clone());
    }
}
