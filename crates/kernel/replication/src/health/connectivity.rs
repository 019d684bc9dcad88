//! Which links between running nodes are broken, as far as this node knows. `contacts` finds that
//! out.

use std::collections::BTreeSet;

/// The links that do not work although both their nodes run. A link is written as the id of the
/// node that opens it, and that of the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connectivity {
    /// The links that are broken now.
    pub broken: BTreeSet<(u64, u64)>,
    /// The links that were broken a short time ago, and may break again.
    pub repaired: BTreeSet<(u64, u64)>,
    /// Other nodes' links to the nodes with which this one has a broken link, unless they are known
    /// to have worked since. They may be broken, too, and only not reported yet.
    pub unproven: BTreeSet<(u64, u64)>,
}

impl Connectivity {
    /// Returns the nodes with which a node has a broken link, in either direction.
    pub fn cut_off_from(&self, node_id: u64) -> BTreeSet<u64> {
        other_ends(&self.broken, node_id).collect()
    }

    /// Like [`Self::cut_off_from`], but includes the links that were repaired only recently.
    pub fn recently_cut_off_from(&self, node_id: u64) -> BTreeSet<u64> {
        other_ends(&self.broken, node_id)
            .chain(other_ends(&self.repaired, node_id))
            .collect()
    }

    /// Like [`Self::cut_off_from`], but includes the node's own links that may be broken.
    pub fn possibly_cut_off_from(&self, node_id: u64) -> BTreeSet<u64> {
        let unproven = self
            .unproven
            .iter()
            .filter(|(from, _)| *from == node_id)
            .map(|(_, to)| *to);
        other_ends(&self.broken, node_id).chain(unproven).collect()
    }

    /// Returns the running nodes to which a node cannot connect.
    pub fn unreached_by(&self, node_id: u64) -> Vec<u64> {
        self.broken
            .iter()
            .filter(|(from, _)| *from == node_id)
            .map(|(_, to)| *to)
            .collect()
    }
}

/// Returns the node at the other end of each link that begins or ends at `node_id`.
fn other_ends(links: &BTreeSet<(u64, u64)>, node_id: u64) -> impl Iterator<Item = u64> {
    links.iter().filter_map(move |&(from, to)| {
        if from == node_id {
            Some(to)
        } else if to == node_id {
            Some(from)
        } else {
            None
        }
    })
}
