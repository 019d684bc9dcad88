//! Follows openraft's reports about who leads a shard.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use super::LeaderView;
use crate::raft::group::Group;
use crate::shard::mailbox::{Mailbox, Message};
use crate::transport::links::Links;

/// Notifies the executor when this replica starts or stops leading, and announces the shard's
/// leader through `leader`.
pub(super) async fn follow_leadership(
    replica_id: u64,
    group: Group,
    mailbox: Mailbox,
    links: Arc<Links>,
    leader: watch::Sender<LeaderView>,
) {
    let mut server = group.server_metrics();
    let mut data = group.data_metrics();
    let mut leading: Option<u64> = None;
    let mut told = false;
    loop {
        let (now_leading, view) = {
            let metrics = server.borrow_watched();
            // Open a follower's links in advance. If an election first had to wait for connections,
            // it would fail, and the next one would only begin after another timeout.
            let own = links.peers().own().node_id;
            for (_, node) in metrics
                .membership_config
                .membership()
                .nodes()
                .filter(|(_, node)| node.node_id != own)
            {
                links.to(node);
            }
            let term = metrics.vote.leader_id().term;
            let leads =
                metrics.state == ServerState::Leader && metrics.current_leader == Some(replica_id);
            // If the leader is an earlier replica on this node, whose data was lost, it no longer
            // leads.
            let leader = metrics
                .current_leader
                .and_then(|id| {
                    metrics
                        .membership_config
                        .membership()
                        .get_node(&id)
                        .cloned()
                })
                .filter(|node| leads || node.node_id != own);
            (
                leads.then_some(term),
                LeaderView {
                    term,
                    leader,
                    is_here: leads,
                    is_overdue: false,
                },
            )
        };
        if now_leading != leading {
            if let Some(term) = leading {
                mailbox.tell(Message::Follow { term });
            }
            leading = now_leading;
            told = false;
        }
        // A new leader may evaluate only once it has applied everything up to the first entry of
        // its term. Otherwise it could miss effects that earlier leaders acknowledged.
        if let Some(term) = leading
            && !told
            && data
                .borrow_watched()
                .last_applied
                .is_some_and(|applied| applied.leader_id.term == term)
        {
            mailbox.tell(Message::Lead { term });
            told = true;
        }
        // Announce this leader only once its executor accepts commands.
        let announced = if leading.is_some() && !told {
            LeaderView {
                leader: None,
                is_here: false,
                ..view
            }
        } else {
            view
        };
        leader.send_if_modified(|current| {
            let changed = *current != announced;
            *current = announced;
            changed
        });
        let stopped = if leading.is_some() && !told {
            tokio::select! { changed = server.changed() => changed.is_err(), changed = data.changed() => changed.is_err() }
        } else {
            server.changed().await.is_err()
        };
        if stopped {
            return;
        }
    }
}

/// Keeps the other nodes informed about whether this node leads the shard, until the group has
/// stopped.
pub(super) async fn publish(
    shard_id: u32,
    mut leader: watch::Receiver<LeaderView>,
    links: Arc<Links>,
) {
    let leaders = links.peers().leaders();
    while leader.changed().await.is_ok() {
        let view = leader.borrow_and_update();
        leaders.set_own(shard_id, view.is_here.then_some(view.term));
    }
    leaders.set_own(shard_id, None);
}
