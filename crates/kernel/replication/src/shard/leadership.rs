//! Follows openraft's reports about who leads a shard.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::{RecvError, WatchReceiver as _};
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;

use super::LeaderView;
use crate::raft::elections::Elections;
use crate::raft::group::Group;
use crate::raft::types::TypeConfig;
use crate::shard::mailbox::{Mailbox, Message};
use crate::transport::links::Links;

/// Notifies the executor when this replica starts or stops leading, and announces the shard's
/// leader through `leader`.
pub(super) async fn follow_leadership(
    replica_id: u64,
    group: Group,
    mailbox: Mailbox,
    links: Arc<Links>,
    elections: Arc<Elections>,
    leader: watch::Sender<LeaderView>,
) {
    let mut server = group.server_metrics();
    let mut data = group.data_metrics();
    let mut leading_term: Option<u64> = None;
    // Whether the executor has been told to lead in that term.
    let mut executor_leads = false;

    loop {
        let metrics = server.borrow_watched().clone();
        open_links(&metrics, &links);
        elections.set_voters(voter_nodes(&metrics));
        let mut view = view_of(&metrics, replica_id, links.peers().own().node_id);

        let new_leading_term = view.is_here.then_some(view.term);
        if new_leading_term != leading_term {
            if let Some(term) = leading_term {
                mailbox.tell(Message::Follow { term });
            }
            leading_term = new_leading_term;
            executor_leads = false;
        }

        // A new leader may evaluate only once it has applied everything up to the first entry of
        // its term. Otherwise it could miss effects that earlier leaders acknowledged.
        if !executor_leads && let Some(term) = leading_term {
            let last_applied = data.borrow_watched().last_applied;
            if last_applied.is_some_and(|applied| applied.leader_id.term == term) {
                mailbox.tell(Message::Lead { term });
                executor_leads = true;
            }
        }

        // Announce this leader only once its executor accepts commands.
        let is_catching_up = leading_term.is_some() && !executor_leads;
        if is_catching_up {
            view.leader = None;
            view.is_here = false;
        }
        view.send_if_changed(&leader);

        // The data metrics change with each entry, so they are only watched while they matter.
        let has_stopped = if is_catching_up {
            tokio::select! {
                changed = server.changed() => changed.is_err(),
                changed = data.changed() => changed.is_err(),
            }
        } else {
            until_roles_change(&mut server, &metrics).await.is_err()
        };
        if has_stopped {
            return;
        }
    }
}

/// Waits until the leader or the members differ from those in `known`. A follower's metrics also
/// change with each message from its leader. Fails if the group has stopped.
async fn until_roles_change(
    server: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    known: &RaftServerMetrics<TypeConfig>,
) -> Result<(), RecvError> {
    loop {
        server.changed().await?;
        let metrics = server.borrow_watched();
        let is_unchanged = metrics.vote == known.vote
            && metrics.state == known.state
            && metrics.current_leader == known.current_leader
            && Arc::ptr_eq(&metrics.membership_config, &known.membership_config);
        if !is_unchanged {
            return Ok(());
        }
    }
}

/// Opens the links to the other members in advance. If an election first had to wait for
/// connections, it would fail, and the next one would only begin after another timeout.
fn open_links(metrics: &RaftServerMetrics<TypeConfig>, links: &Links) {
    let own_node_id = links.peers().own().node_id;
    for (_, node) in metrics.membership_config.membership().nodes() {
        if node.node_id != own_node_id {
            links.to(node);
        }
    }
}

/// Returns the ids of the nodes that have a voter.
fn voter_nodes(metrics: &RaftServerMetrics<TypeConfig>) -> BTreeSet<u64> {
    let membership = metrics.membership_config.membership();
    membership
        .voter_ids()
        .filter_map(|replica_id| membership.get_node(&replica_id))
        .map(|node| node.node_id)
        .collect()
}

/// Returns who leads according to openraft, as seen by the replica `replica_id` on this node.
fn view_of(
    metrics: &RaftServerMetrics<TypeConfig>,
    replica_id: u64,
    own_node_id: u64,
) -> LeaderView {
    let is_here =
        metrics.state == ServerState::Leader && metrics.current_leader == Some(replica_id);

    let membership = metrics.membership_config.membership();
    let elected = metrics
        .current_leader
        .and_then(|id| membership.get_node(&id));
    // If the leader is an earlier replica on this node, whose data was lost, it no longer leads.
    let leader = elected.filter(|node| is_here || node.node_id != own_node_id);

    LeaderView {
        term: metrics.vote.leader_id().term,
        term_known_since: None,
        leader: leader.cloned(),
        is_here,
        is_overdue: false,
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
