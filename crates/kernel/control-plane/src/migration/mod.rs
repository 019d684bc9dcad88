//! Brings the data of any earlier release to the lowest feature level that this program has code
//! for, [`MIN`].
//!
//! A node links only to nodes that support that level. So it can work at that level from its start:
//! whatever it commits has a quorum of nodes that understand it. Three things are left to do, and
//! each goes on after an interruption:
//!
//! 1. [`migrate_identity`] marks the data directory, so that the earlier release refuses it.
//! 2. [`LevelMigration`] records the level in the catalog.
//! 3. [`TagIndexBackfill`] indexes the users' keys.
//!
//! Nothing else is rewritten: the readers of stored data know its earlier forms. The fixtures in
//! `tests/stored_data` hold them to that.

mod tag_index;

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::feature_level::MIN;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Replication;
pub(crate) use tag_index::TagIndexBackfill;
use tokio::time::Instant;

use crate::identity::recorded_level;
use crate::placement::layout_editor::LayoutEditor;
use crate::status::survey::Surveyor;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Turns any release's identity into the one with which a node goes on. Returns whether that has
/// raised the feature level: once it is stored, that release refuses the directory.
pub(crate) fn migrate_identity(identity: &mut NodeIdentity) -> bool {
    let is_member = !identity.cluster_id.is_empty();
    let is_below_min = is_member && recorded_level(identity) < MIN;
    if is_below_min {
        identity.feature_level = MIN;
    }
    is_below_min
}

/// The task that raises the catalog's feature level to [`MIN`], and then ends.
///
/// It runs on every node, since the catalog's leader may still have the previous release, in a
/// cluster whose upgrade to that release was never finalized.
pub(crate) struct LevelMigration {
    replication: Arc<Replication>,
    surveyor: Arc<Surveyor>,
    editor: Arc<LayoutEditor>,
}

impl LevelMigration {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(
        replication: &Arc<Replication>,
        surveyor: &Arc<Surveyor>,
        editor: &Arc<LayoutEditor>,
    ) -> Self {
        LevelMigration {
            replication: replication.clone(),
            surveyor: surveyor.clone(),
            editor: editor.clone(),
        }
    }

    /// Returns the level in this node's replica of the catalog; `None` if it has no cluster yet.
    fn stored_level(&self) -> Result<Option<u32>, Failure> {
        let Some(replica) = self.replication.shard(CATALOG_SHARD) else {
            return Ok(None);
        };
        let cluster = catalog::cluster(&replica.view())?;
        Ok(cluster.map(|cluster| cluster.feature_level))
    }
}

impl Task for LevelMigration {
    const NAME: &str = "migrating the data of an earlier version";
    const CADENCE: Cadence = Cadence::every_ms(200);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(level) = self.stored_level()? else {
            return Ok(Next::Period);
        };
        if level >= MIN {
            return Ok(Next::Done);
        }

        // A replica that replays the catalog's log passes through the levels of the past.
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        self.surveyor.catch_up(deadline).await?;
        if self.stored_level()? == Some(level) {
            self.editor.raise_feature_level(MIN, deadline).await?;
        }
        Ok(Next::Period)
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::feature_level::{MAX, UNKNOWN};
    use cirrus_proto::internal::v1::Founding;

    use super::*;

    #[test]
    fn only_a_member_below_the_lowest_level_is_marked() {
        assert!(!migrate_identity(&mut NodeIdentity::default()));
        for (recorded, founded_at, expected) in [
            (UNKNOWN, None, MIN),
            (UNKNOWN, Some(1), MIN),
            (MIN - 1, None, MIN),
            (MAX, Some(1), MAX),
            (UNKNOWN, Some(MAX), UNKNOWN),
        ] {
            let mut identity = NodeIdentity {
                cluster_id: "c".to_owned(),
                feature_level: recorded,
                founding: founded_at.map(|feature_level| Founding {
                    feature_level,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(migrate_identity(&mut identity), recorded != expected);
            assert_eq!(identity.feature_level, expected);
        }
    }
}
