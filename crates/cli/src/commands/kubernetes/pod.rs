//! The pods of a StatefulSet, and the ids of their nodes.
//!
//! The pod with ordinal 3 is node 4. If that node was removed, its id cannot be used again, so the
//! pod's next node is 104, and then 204.

use crate::failure::CommandError;

/// Maximum number of pods, and the distance between the ids of one pod's nodes.
const PODS_MAX: u64 = 100;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) stateful_set: String,
    pub(super) ordinal: u64,
}

impl Pod {
    /// Reads a name such as `cirrus-3`.
    pub(super) fn named(name: &str) -> Result<Pod, CommandError> {
        Pod::parse(name).ok_or_else(|| {
            CommandError::local(format!(
                "pod: {name:?} does not end with an ordinal from -0 to -{}; use the name of a \
                 pod of the Cirrus StatefulSet",
                PODS_MAX - 1
            ))
        })
    }

    fn parse(name: &str) -> Option<Pod> {
        let (stateful_set, digits) = name.rsplit_once('-')?;
        let ordinal: u64 = digits.parse().ok()?;
        if ordinal >= PODS_MAX {
            return None;
        }
        Some(Pod {
            stateful_set: stateful_set.to_owned(),
            ordinal,
        })
    }

    /// Returns the pod that has an address such as `cirrus-3.cirrus-nodes.shop.svc:7100`.
    pub(super) fn at(address: &str) -> Option<Pod> {
        let name = address.split(['.', ':']).next()?;
        Pod::parse(name)
    }

    /// Returns the id of the pod's present or next node.
    pub(super) fn node_id(&self, removed_node_ids: &[u64]) -> u64 {
        let mut node_id = self.ordinal + 1;
        while removed_node_ids.contains(&node_id) {
            node_id += PODS_MAX;
        }
        node_id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_returns_gets_an_id_that_no_other_pod_ever_has() -> Result<(), CommandError> {
        let pod = Pod::named("my-db-3")?;
        assert_eq!(
            [&[][..], &[5, 4], &[104, 4]].map(|removed| pod.node_id(removed)),
            [4, 104, 204]
        );
        assert_eq!(Pod::at("my-db-3.my-db-nodes.shop.svc:7100"), Some(pod));
        assert!(
            Pod::at("10.0.0.3:7100").is_none()
                && Pod::named("db-100").is_err()
                && Pod::named("db").is_err()
        );
        Ok(())
    }
}
