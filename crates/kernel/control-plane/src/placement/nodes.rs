//! Operators' requests to add, drain and remove nodes, to split shards, and to see or pause the
//! moves.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::v1::{
    AddNodeRequest, AddNodeResponse, DrainNodeRequest, DrainNodeResponse, GetPlanRequest,
    GetPlanResponse, PauseMovesRequest, PauseMovesResponse, Plan, RemoveNodeRequest,
    RemoveNodeResponse, SplitShardsRequest, SplitShardsResponse,
};
use cirrus_proto::{Failure, refused};
use cirrus_replication::Node;
use tokio::time::Instant;

use super::Placement;
use super::layout_editor::EditMode;
use crate::membership::registrar::ADDRESS_BYTES_MAX;
use crate::planning::{Departure, Draft, NodeFacts, check_zone};

/// Maximum number of ids that are reserved for nodes which have not joined. Beyond it, the lowest
/// reservation is dropped.
pub(super) const EXPECTED_NODES_MAX: usize = 64;

impl Placement {
    /// Reserves an id for the node at an address. If that node is already expected, or runs,
    /// returns its id.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if a node at that address could not reach this one, or if this
    /// one was started as a single node.
    pub async fn add_node(
        &self,
        request: AddNodeRequest,
        deadline: Instant,
    ) -> Result<AddNodeResponse, Failure> {
        let AddNodeRequest {
            address,
            zone,
            dry_run,
        } = request;
        check_address(&address).map_err(|problem| Failure::invalid_field("address", problem))?;
        check_zone(&zone).map_err(|problem| Failure::invalid_field("zone", problem))?;
        self.registrar.check_may_grow(&address).map_err(refused)?;

        let absent_ids = self.surveyor.absent_from(&address).await;
        let cluster = self.path.cluster.clone();
        self.editor
            .change_layout(EditMode::of_request(dry_run), deadline, move |draft| {
                // The expected node may join at any moment, which ends its reservation. So the
                // members must be newer than the draft.
                let mut running: Vec<Node> = cluster.members().into_values().collect();
                running.retain(|node| is_running(node, draft, &address, &absent_ids));

                let join = running.iter().map(|node| node.address.clone()).collect();
                let node_id = match running.iter().find(|node| node.address == address) {
                    Some(node) => node.node_id,
                    None => reserve_id(draft, &address),
                };
                Ok(AddNodeResponse {
                    node_id,
                    join,
                    plan: Some(plan_with_node(draft, node_id, &zone)),
                })
            })
            .await
    }

    /// Begins to move everything off a node, or cancels that.
    ///
    /// # Errors
    /// INVALID_FIELD for an unknown node; CHANGE_REFUSED, with what would be lost.
    pub async fn drain_node(
        &self,
        request: DrainNodeRequest,
        deadline: Instant,
    ) -> Result<DrainNodeResponse, Failure> {
        let DrainNodeRequest {
            node_id,
            dry_run,
            accept_fewer_replicas,
            cancel,
        } = request;
        self.editor
            .change_layout(EditMode::of_request(dry_run), deadline, move |draft| {
                if cancel {
                    draft.stay(node_id)?;
                } else {
                    draft.depart(Departure {
                        node_id,
                        accept_fewer_replicas,
                        ..Departure::default()
                    })?;
                }
                Ok(DrainNodeResponse {
                    plan: Some(draft.plan()),
                })
            })
            .await
    }

    /// Begins to remove a node.
    ///
    /// # Errors
    /// Like [`Self::drain_node`].
    pub async fn remove_node(
        &self,
        request: RemoveNodeRequest,
        deadline: Instant,
    ) -> Result<RemoveNodeResponse, Failure> {
        let RemoveNodeRequest {
            node_id,
            dry_run,
            accept_fewer_replicas,
            replacement_node_id,
        } = request;
        self.editor
            .change_layout(EditMode::of_request(dry_run), deadline, move |draft| {
                draft.depart(Departure {
                    node_id,
                    is_final: true,
                    accept_fewer_replicas,
                    replacement_node_id,
                })?;
                Ok(RemoveNodeResponse {
                    plan: Some(draft.plan()),
                })
            })
            .await
    }

    /// Plans splits, or cancels those that have not begun.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED.
    pub async fn split_shards(
        &self,
        request: SplitShardsRequest,
        deadline: Instant,
    ) -> Result<SplitShardsResponse, Failure> {
        let mode = EditMode::of_request(request.dry_run);
        self.editor
            .change_layout(mode, deadline, move |draft| {
                if request.cancel {
                    draft.cancel_splits();
                } else {
                    draft.plan_splits(request)?;
                }
                Ok(SplitShardsResponse {
                    plan: Some(draft.plan()),
                })
            })
            .await
    }

    /// Returns the running and the coming moves.
    ///
    /// # Errors
    /// NOT_READY.
    pub async fn get_plan(
        &self,
        _: GetPlanRequest,
        deadline: Instant,
    ) -> Result<GetPlanResponse, Failure> {
        self.editor
            .change_layout(EditMode::DryRun, deadline, |draft| {
                Ok(GetPlanResponse {
                    plan: Some(draft.plan()),
                })
            })
            .await
    }

    /// Pauses or resumes the moves.
    ///
    /// # Errors
    /// Like [`Self::get_plan`], and those of a catalog command.
    pub async fn pause_moves(
        &self,
        request: PauseMovesRequest,
        deadline: Instant,
    ) -> Result<PauseMovesResponse, Failure> {
        self.editor
            .change_layout(EditMode::Store, deadline, move |draft| {
                let should_pause = !request.resume;
                if draft.layout.paused != should_pause {
                    draft.layout.paused = should_pause;
                    let verb = if should_pause { "paused" } else { "resumed" };
                    draft.events.push(format!("moves were {verb}"));
                }
                Ok(PauseMovesResponse {})
            })
            .await
    }
}

/// Whether a member runs, and has not been removed. A node that has just joined has no links yet,
/// so one at `address` also counts, unless it was found to be absent from there.
fn is_running(node: &Node, draft: &Draft, address: &str, absent_ids: &[u64]) -> bool {
    if draft.layout.removed_node_ids.contains(&node.node_id) {
        return false;
    }
    let facts = draft.observed.nodes.get(&node.node_id);
    let is_linked = facts.is_some_and(|facts| facts.silent_for.is_none());
    let is_present = node.address == address && !absent_ids.contains(&node.node_id);
    is_linked || is_present
}

/// Returns the plan for the time when a node has joined.
fn plan_with_node(draft: &Draft, node_id: u64, zone: &str) -> Plan {
    let mut observed = draft.observed.clone();
    observed
        .nodes
        .entry(node_id)
        .or_insert_with(|| NodeFacts::fresh(zone));
    Draft::new(draft.layout.clone(), observed).plan()
}

/// Returns the id that is reserved for an address, and first reserves one if there is none.
fn reserve_id(draft: &mut Draft, address: &str) -> u64 {
    let layout = &mut draft.layout;
    for (node_id, expected_address) in &layout.expected_nodes {
        if expected_address == address {
            return *node_id;
        }
    }

    let node_id = unused_id(layout);
    if layout.expected_nodes.len() >= EXPECTED_NODES_MAX {
        layout.expected_nodes.pop_first();
    }
    layout.expected_nodes.insert(node_id, address.to_owned());
    draft
        .events
        .push(format!("node {node_id} is expected at {address}"));
    node_id
}

/// Returns an id that no present, removed or expected node has.
fn unused_id(layout: &StoredLayout) -> u64 {
    let taken: BTreeSet<u64> = layout
        .nodes
        .keys()
        .chain(&layout.removed_node_ids)
        .chain(layout.expected_nodes.keys())
        .copied()
        .collect();
    // If somebody has taken the highest possible id, begin again at the lowest.
    let mut node_id = taken
        .last()
        .and_then(|highest| highest.checked_add(1))
        .unwrap_or(1);
    while taken.contains(&node_id) {
        node_id += 1;
    }
    node_id
}

/// Checks that an address has the form `host:port`, and is no wildcard address. The host may only
/// have plain characters, since the address becomes part of a command line.
pub(crate) fn check_address(address: &str) -> Result<(), String> {
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(format!(
            "has {} bytes, the limit is {ADDRESS_BYTES_MAX}",
            address.len()
        ));
    }

    match address.rsplit_once(':') {
        Some(("0.0.0.0" | "[::]", _)) => Err(format!(
            "other nodes cannot reach {address}; use the machine's host name or IP address"
        )),
        Some((host, port)) if is_host(host) && port.parse::<NonZeroU16>().is_ok() => Ok(()),
        _ => Err(format!(
            "{address:?} does not have the form host:port, with a port from 1 to 65535"
        )),
    }
}

fn is_host(host: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte);
    !host.is_empty() && host.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planning::Observed;

    #[test]
    fn each_new_address_gets_an_id_of_its_own() {
        let mut draft = Draft::new(StoredLayout::default(), Observed::default());
        let ids: Vec<u64> = (1..=100)
            .map(|port| reserve_id(&mut draft, &format!("host:{port}")))
            .collect();
        assert_eq!(
            (ids, draft.layout.expected_nodes.len()),
            (Vec::from_iter(1..=100), EXPECTED_NODES_MAX)
        );
    }

    #[test]
    fn nodes_can_be_added_after_one_with_the_highest_id() {
        let layout = StoredLayout {
            removed_node_ids: vec![1, u64::MAX],
            ..StoredLayout::default()
        };
        assert_eq!(
            reserve_id(&mut Draft::new(layout, Observed::default()), "host:1"),
            2
        );
    }
}
