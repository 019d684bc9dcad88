//! Makes reads linearizable. One round of messages to a quorum serves all waiting reads of all
//! shards.
//!
//! Source: Ongaro's dissertation, section 6.4. A leader may answer a read from its state once a
//! quorum has confirmed, after the read arrived, that it still leads. The node asks each peer about
//! all shards with waiting reads in a single message, and the peer answers from its newest votes
//! without involving the groups:
//!
//! ```text
//! reads of shards 1, 4, 7 ─► [1 in term 3, 4 in term 9, 7 in term 3] ─► each peer ─► [1, 4, 7] ─► reads go on
//! ```
//!
//! Why votes are sufficient: a later leader needs votes from a quorum, which shares a member with
//! the quorum that answered. That member voted for the later leader only after it had confirmed
//! this one: it stops confirming as soon as it begins to save another vote, before any other node
//! learns of that vote. Every later leader was therefore elected, and acknowledged its first write,
//! after the read arrived.
//!
//! Why the state is new enough: a leader accepts reads only once it has applied everything up to
//! the first entry of its term, which includes everything that earlier leaders acknowledged. Its
//! own writes are acknowledged after they are applied. But a follower may apply an entry first, and
//! show it to a watcher. So a read also waits for the highest commit index that the leader had sent
//! when the read arrived (`Shard::read_barrier`).
//!
//! A read that arrives during a round waits for the next one, since a round only covers reads that
//! arrived before it. This file has the waiting reads, and `replication/read_rounds.rs` runs the
//! rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::errors::replica_stopped;
use crate::node::Node;
use crate::raft::types::StoredMembership;

/// How long the client of a refused read should wait.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// What a waiting read is told.
pub(crate) type Answer = Result<(), Failure>;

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
    pub(crate) members: Arc<StoredMembership>,
}

impl LedShard {
    /// Returns the sets of voters: usually one, but two while the membership changes. A read needs
    /// a quorum of each set.
    pub(crate) fn voters(&self) -> &[BTreeSet<u64>] {
        self.members.membership().get_joint_config()
    }

    /// Returns the voters' nodes, some of them twice while the membership changes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.voters()
            .iter()
            .flatten()
            .filter_map(|id| self.members.membership().get_node(id))
    }
}

impl ReadIndex {
    pub(crate) fn new(bound: usize) -> Arc<Self> {
        Arc::new(ReadIndex {
            bound,
            waiting: Mutex::default(),
            arrived: Notify::new(),
        })
    }

    /// Returns once a quorum has confirmed that this node led the shard after the call began.
    pub(crate) fn barrier(&self, shard_id: u32) -> impl Future<Output = Answer> {
        self.wait_for_round(shard_id, self.bound)
    }

    /// Like [`Self::barrier`], however many reads wait. The caller must limit its own calls.
    pub(crate) fn barrier_beyond_bound(&self, shard_id: u32) -> impl Future<Output = Answer> {
        self.wait_for_round(shard_id, usize::MAX)
    }

    async fn wait_for_round(&self, shard_id: u32, bound: usize) -> Answer {
        let (sender, receiver) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            let reads = waiting.entry(shard_id).or_default();
            if reads.len() >= bound {
                let text = format!(
                    "{bound} reads are waiting for the shard, which is the limit; retry with \
                     backoff"
                );
                return Err(Failure::new(Reason::MailboxFull, text)
                    .with("limit", bound)
                    .retry_after(RETRY_DELAY));
            }
            reads.push(sender);
        }
        self.arrived.notify_one();

        receiver.await.map_err(|_closed| replica_stopped())?
    }

    /// Waits until a read has arrived since the last wait.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes the waiting reads for a round, by shard.
    pub(crate) fn take_waiting(&self) -> BTreeMap<u32, Vec<oneshot::Sender<Answer>>> {
        std::mem::take(&mut *self.waiting.lock())
    }
}
