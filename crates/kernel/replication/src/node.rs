//! The identity of a node, as its peers know it.

use std::fmt;

use bytes::Bytes;
use cirrus_proto::internal::v1 as pb;

use crate::errors::Malformed;

/// Identifies a node's data directory. It is created together with the directory, so a node that
/// lost its data gets a new incarnation.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation([u8; 16]);

impl Incarnation {
    /// Wraps 16 random bytes.
    pub fn new(bytes: [u8; 16]) -> Self {
        Incarnation(bytes)
    }

    /// Reads an incarnation from the form in which it is stored and sent.
    ///
    /// # Errors
    /// If there are not exactly 16 bytes, or all are zero.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Malformed> {
        match <[u8; 16]>::try_from(bytes) {
            Ok(array) if array != [0; 16] => Ok(Incarnation(array)),
            _ => Err(Malformed::new(
                "incarnation",
                format!("{} bytes", bytes.len()),
            )),
        }
    }

    /// Returns the form in which an incarnation is stored and sent.
    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Prints the first eight hexadecimal digits, which are enough to distinguish two incarnations.
impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .take(4)
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A node and its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// The node's id, which is never reused within a cluster.
    pub node_id: u64,
    /// Identifies the node's data directory.
    pub incarnation: Incarnation,
    /// How many times the node has started with this data directory. Only the addresses of the
    /// latest start are valid.
    pub starts: u64,
    /// The gRPC address, in the form host:port.
    pub address: String,
    /// The HTTP address, in the form host:port.
    pub http_address: String,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node_id, self.address)
    }
}

impl Node {
    /// Reads a member from a group's log. It needs no check, since the leader checked it before
    /// writing the entry.
    pub(crate) fn member(node: pb::MemberNode) -> Self {
        Node {
            node_id: node.node_id,
            incarnation: Incarnation::from_bytes(&node.incarnation).unwrap_or_default(),
            starts: node.starts,
            address: node.address,
            http_address: node.http_address,
        }
    }
}

impl TryFrom<pb::MemberNode> for Node {
    type Error = Malformed;

    fn try_from(node: pb::MemberNode) -> Result<Self, Malformed> {
        if node.node_id == 0 {
            return Err(Malformed::new("MemberNode", "node_id is missing"));
        }
        Incarnation::from_bytes(&node.incarnation)?;
        Ok(Node::member(node))
    }
}

impl From<Node> for pb::MemberNode {
    fn from(node: Node) -> Self {
        pb::MemberNode {
            address: node.address,
            http_address: node.http_address,
            node_id: node.node_id,
            incarnation: node.incarnation.to_bytes(),
            starts: node.starts,
        }
    }
}
