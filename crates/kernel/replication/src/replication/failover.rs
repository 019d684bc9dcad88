//! Replaces a leader early if its process has ended.
//!
//! Silence may mean a slow network or a busy machine, so openraft waits for about a second. But if
//! a link breaks and the peer's machine then refuses a new connection, there is nothing to wait
//! for. The followers give up openraft's lease, and stand for election in turn.
//!
//! A false alarm is safe. An election begins with a pre-vote, which fails while a majority hears
//! from the leader, and `lease` protects the old leader's reads in any case. But the follower stays
//! without openraft's lease for the rest of the term, so its timeout is shorter.

use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::broadcast::error::RecvError;

use crate::raft::types::TypeConfig;
use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::transport::peers::Peers;

/// The time that a follower gets to win its election, apart from round trips. It covers the fsyncs
/// of the votes on healthy disks. On slow ones, `raft/elections.rs` makes the next follower miss
/// its turns while the election lasts.
const ELECTION_INTERVAL: Duration = Duration::from_millis(50);
/// How many turns each follower gets. After that, openraft's timeouts take over.
const ROUNDS: u32 = 4;
/// An id that no replica has.
const NO_REPLICA: u64 = 0;

/// Starts elections in the shards whose leader's process has ended, until the groups are gone.
pub(crate) async fn replace_ended_leaders(groups: Weak<Groups>, peers: Arc<Peers>) {
    let mut ended = peers.ended_processes().subscribe();
    loop {
        let node_id = match ended.recv().await {
            Ok(node_id) => node_id,
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        let Some(groups) = groups.upgrade() else {
            return;
        };
        for shard in groups.all().into_values() {
            // If the group fails, its supervisor reports that.
            tokio::spawn(stand_for_election(shard, node_id));
        }
    }
}

/// If the ended node led the shard and this replica votes, gives up the lease, and stands for
/// election whenever it is this replica's turn.
async fn stand_for_election(
    shard: Arc<Shard>,
    ended_node_id: u64,
) -> Result<(), Fatal<TypeConfig>> {
    let group = shard.group();
    let links = shard.links();
    let report = shard.report();
    let own_id = links.peers().own().node_id;
    let candidates: Vec<u64> = report
        .voters
        .into_iter()
        .filter(|id| *id != ended_node_id)
        .collect();
    let Some(position) = candidates.iter().position(|id| *id == own_id) else {
        return Ok(());
    };

    let vote = group.server_metrics().borrow_watched().vote;
    let is_same_term = vote.leader_id().term == report.term;
    if report.leader != Some(ended_node_id) || !is_same_term {
        return Ok(());
    }

    shard.sleep().forget_leader();
    // A transfer to no replica only ends openraft's lease. Its result does not matter, since
    // openraft refuses only transfers to this replica.
    let transfer = TransferLeaderRequest::new(vote, NO_REPLICA, None);
    let _ = group.handle_transfer_leader(transfer).await?;
    shard.lease().until_expired().await;

    let round_trip = candidates
        .iter()
        .filter_map(|id| links.peers().round_trip(*id))
        .max()
        .unwrap_or_default();
    // An election takes one round trip for the pre-vote, and one for the vote.
    let turn_length = ELECTION_INTERVAL + 2 * round_trip;
    // The order depends on the shard, which spreads the new leaders over the nodes.
    let turns_before = (position + shard.id() as usize) % candidates.len();
    tokio::time::sleep(turn_length * turns_before as u32).await;

    for _ in 0..ROUNDS {
        if shard.term() != report.term || shard.has_resigned() {
            break;
        }
        metrics::counter!("cirrus_early_elections_total").increment(1);
        let with_pre_vote = true;
        group.trigger().elect(with_pre_vote).await?;
        tokio::time::sleep(turn_length * candidates.len() as u32).await;
    }
    Ok(())
}
