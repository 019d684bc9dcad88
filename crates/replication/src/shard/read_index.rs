//! Makes reads linearizable. One round of messages to a quorum serves all waiting reads of all shards.
//!
//! Source: Ongaro's dissertation, section 6.4. A leader may answer a read from its state once a quorum has confirmed, after the read
//! arrived, that it still leads. The node asks each peer about all shards with waiting reads in a single message, and the peer answers from
//! its newest votes without involving the groups:
//!
//! ```text
//! reads of shards 1, 4, 7 ─► [1 in term 3, 4 in term 9, 7 in term 3] ─► each peer ─► [1, 4, 7] ─► reads go on
//! ```
//!
//! Why votes are sufficient: a later leader needs votes from a quorum, which shares a member with the quorum that answered. That member
//! voted for the later leader only after it had confirmed this one: it stops confirming as soon as it begins to save another vote, before
//! any other node learns of that vote. Every later leader was therefore elected, and acknowledged its first write, after the read arrived.
//!
//! Why the state is new enough: a leader accepts reads only once it has applied everything up to the first entry of its term, which
//! includes everything that earlier leaders acknowledged. Its own writes are acknowledged after they are applied.
//!
//! A read that arrives during a round waits for the next one, since a round only covers reads that arrived before it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};

use crate::node::Node;
use crate::replication::groups::Groups;
use crate::shard::executor::not_leader;
use crate::transport::link::Target;
use crate::transport::links::Links;

/// Usually a round begins only after the previous one has ended, so that reads can gather in between. If a slow peer delays a round, the
/// next one begins after this time.
const ROUND_HOLDS_UP_MAX: Duration = Duration::from_millis(10);
/// Maximum number of concurrent rounds.
const ROUNDS_IN_FLIGHT: usize = 64;

type Answer = Result<(), Failure>;

/// The node's reads that wait for a round.
pub(crate) struct ReadIndex {
    /// Maximum number of waiting reads of one shard.
    bound: usize,
    waiting: Mutex<BTreeMap<u32, Vec<oneshot::Sender<Answer>>>>,
    arrived: Notify,
}

/// A shard that this node leads.
pub(crate) struct LedShard {
    pub(crate) term: u64,
    /// The id of the leader's replica.
    pub(crate) replica_id: u64,
    /// The voters' nodes, by replica id.
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// The sets of voters: usually one, but two while the membership changes. A read needs a quorum of each set.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

impl ReadIndex {
    pub(crate) fn new(bound: usize) -> Arc<Self> {
        Arc::new(ReadIndex { bound, waiting: Mutex::default(), arrived: Notify::new() })
    }

    /// Returns once a quorum has confirmed that this node led the shard after the call began.
    pub(crate) async fn barrier(&self, shard_id: u32) -> Answer {
        let (sender, receiver) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            let reads = waiting.entry(shard_id).or_default();
            if reads.len() >= self.bound {
                let text = format!("{} reads wait for the shard, which is the limit", self.bound);
                return Err(Failure::new(Reason::MailboxFull, text)
                    .with("limit", self.bound)
                    .retry_after(Duration::from_millis(20)));
            }
            reads.push(sender);
        }
        self.arrived.notify_one();
        receiver.await.map_err(|_| Failure::new(Reason::ShuttingDown, "the node is stopping"))?
    }

    /// Runs rounds until the node's groups are gone. Each round lasts at most `bound`.
    pub(crate) async fn run(self: Arc<Self>, groups: Weak<Groups>, links: Arc<Links>, bound: Duration) {
        let rounds = Arc::new(Semaphore::new(ROUNDS_IN_FLIGHT));
        let served = metrics::histogram!("cirrus_read_index_reads");
        while let Ok(permit) = rounds.clone().acquire_owned().await {
            self.arrived.notified().await;
            // Yield once, so that other ready tasks run and sockets are polled: this way, reads that arrive together share a round.
            tokio::task::yield_now().await;
            let Some(groups) = groups.upgrade() else { return };
            let waiting = std::mem::take(&mut *self.waiting.lock());
            served.record(waiting.values().map(Vec::len).sum::<usize>() as f64);
            let round = Round::begin(&groups, links.peers().own().node_id, waiting);
            let links = links.clone();
            let round = tokio::spawn(async move {
                round.run(&links, bound).await;
                drop(permit);
            });
            // A round that takes longer continues in the background.
            let _ = tokio::time::timeout(ROUND_HOLDS_UP_MAX, round).await;
        }
    }
}

/// The reads that one round serves, by shard.
struct Round {
    node_id: u64,
    open: BTreeMap<u32, Open>,
}

struct Open {
    led: LedShard,
    confirmed: BTreeSet<u64>,
    reads: Vec<oneshot::Sender<Answer>>,
}

impl Round {
    fn begin(groups: &Groups, node_id: u64, waiting: BTreeMap<u32, Vec<oneshot::Sender<Answer>>>) -> Self {
        let mut round = Round { node_id, open: BTreeMap::new() };
        for (shard_id, reads) in waiting {
            match groups.led(shard_id) {
                Some(led) => {
                    round.open.insert(shard_id, Open { led, confirmed: BTreeSet::new(), reads });
                }
                None => answer(reads, &Err(not_leader(shard_id))),
            }
        }
        let own = groups.confirmed(&round.question());
        round.confirm(&own);
        round
    }

    fn question(&self) -> pb::ConfirmLeader {
        let leaderships = self.open.iter().map(|(shard_id, open)| pb::Leadership {
            shard_id: *shard_id,
            term: open.led.term,
            replica_id: open.led.replica_id,
            last_index: 0,
        });
        pb::ConfirmLeader { leaderships: leaderships.collect() }
    }

    /// Asks every voter. Answers a shard's reads as soon as a quorum has confirmed its leader.
    async fn run(mut self, links: &Links, bound: Duration) {
        let nodes = self.open.values().flat_map(|open| open.led.nodes.values());
        // A node that lost its data may be a member of a shard twice, with its old and its new incarnation. Ask both incarnations.
        let nodes: BTreeMap<_, _> = nodes.map(|node| ((node.node_id, node.incarnation), node.clone())).collect();
        let question = self.question();
        let mut answers: FuturesUnordered<_> = nodes
            .into_values()
            .filter(|node| node.node_id != self.node_id)
            .map(|node| {
                let (link, body) = (links.to(&node), Body::ConfirmLeader(question.clone()));
                async move { (node, link.ask(Target::default(), body, bound).await) }
            })
            .collect();
        while !self.open.is_empty()
            && let Some((node, answered)) = answers.next().await
        {
            match answered {
                Ok(Body::ConfirmLeaderResponse(response)) => self.confirm(&response.confirmed),
                Ok(_) => tracing::warn!(%node, "an unexpected answer to a round of read index"),
                Err(down) => tracing::debug!(%node, %down, "no answer to a round of read index"),
            }
        }
        for (shard_id, open) in self.open {
            answer(open.reads, &Err(no_quorum(shard_id)));
        }
    }

    fn confirm(&mut self, confirmed: &[pb::ConfirmedLeadership]) {
        for pb::ConfirmedLeadership { shard_id, replica_id } in confirmed {
            if let Some(open) = self.open.get_mut(shard_id) {
                open.confirmed.insert(*replica_id);
                if is_quorum(&open.led.voters, |id| open.confirmed.contains(id))
                    && let Some(open) = self.open.remove(shard_id)
                {
                    answer(open.reads, &Ok(()));
                }
            }
        }
    }
}

/// Whether more than half of every set of voters agrees.
pub(crate) fn is_quorum(voters: &[BTreeSet<u64>], agrees: impl Fn(&u64) -> bool) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.iter().filter(|id| agrees(id)).count() > set.len() / 2)
}

fn answer(reads: Vec<oneshot::Sender<Answer>>, result: &Answer) {
    for read in reads {
        // If this fails, the reader has given up and is no longer waiting.
        let _ = read.send(result.clone());
    }
}

pub(crate) fn no_quorum(shard_id: u32) -> Failure {
    Failure::new(Reason::NoLeader, format!("the leader of shard {shard_id} reaches no quorum"))
        .retry_after(Duration::from_millis(200))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half_of_every_set() {
        type Case = (&'static [&'static [u64]], &'static [u64], bool);
        let cases: [Case; 8] = [
            (&[&[1]], &[1], true),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3, 4]], &[1, 3], false),
            (&[&[1, 2, 3]], &[1, 7, 8], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[2, 3, 4], true),
            (&[], &[1], false),
        ];
        for (voters, confirmed, expected) in cases {
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            assert_eq!(is_quorum(&voters, |id| confirmed.contains(id)), expected, "{voters:?} {confirmed:?}");
        }
    }
}
