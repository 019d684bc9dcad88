//! The settings of a whole cluster, which the catalog stores: their names, ranges and defaults.
//!
//! The doc comment of each definition is its description in docs/reference/settings.md.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::internal::v1::StoredLayout;
use crate::limits::Limits;
use crate::v1::NodeState;
use crate::{CATALOG_SHARD, Failure};

/// The definition of a setting.
#[derive(Debug)]
pub struct Definition {
    /// The name that operators type.
    pub name: &'static str,
    /// The allowed values.
    pub range: RangeInclusive<u64>,
    /// The value while the setting is not set. `None`: each node chooses its own.
    pub default: Option<u64>,
    /// A description, for a table.
    pub meaning: &'static str,
}

/// Half the maximum size of a message.
const BYTES_MAX: u64 = 8 << 20;

/// Number of replicas of each data shard.
pub const REPLICATION_FACTOR: Definition = Definition {
    name: "replication_factor",
    range: 3..=7,
    default: Some(3),
    meaning: "replicas of each shard",
};
/// How long a node may be silent before it counts as dead, in seconds. Other nodes then get the
/// dead node's replicas automatically.
pub const REPLACE_AFTER_SECONDS: Definition = Definition {
    name: "replace_after_seconds",
    range: 5..=31_536_000,
    default: Some(600),
    meaning: "silence after which other nodes get a node's replicas",
};
/// Maximum number of replicas that one node receives at the same time. The same limit applies to
/// the replicas that a node sends.
pub const MOVES_MAX: Definition = Definition {
    name: "moves_max",
    range: 1..=64,
    default: Some(2),
    meaning: "replicas that each node sends, or receives, at the same time",
};
/// The rate at which each node copies data to new replicas and to followers that have fallen
/// behind, in MiB a second. Keep this rate well above the rate at which clients write.
pub const TRANSFER_MIB_PER_SECOND: Definition = Definition {
    name: "transfer_mib_per_second",
    range: 1..=65_536,
    default: Some(64),
    meaning: "rate at which each node copies data to new replicas",
};
/// More data shards than this for each node make a cluster slower: each has its own Raft messages,
/// and gets smaller batches.
pub const SHARDS_PER_NODE: usize = 8;

/// Returns a warning for somebody who asks for more shards than [`SHARDS_PER_NODE`].
pub fn too_many_shards(shards: u32, nodes: usize) -> Option<String> {
    let node_count = nodes.max(1);
    let most = node_count * SHARDS_PER_NODE;
    if shards as usize <= most {
        return None;
    }

    let nodes_text = crate::counted(node_count, "node");
    Some(format!(
        "{shards} shards are slower than {most} shards on {nodes_text}, and shards cannot be \
         merged later"
    ))
}

// `StoredLayout::split_mib` applies these rules.
/// The size above which a shard splits, in MiB. The shard must exceed the size both before and
/// after compression. The limit is twice this size with more than 8 shards for each node, three
/// times with more than 16, and so on. Unless you set a value, shards may grow up to 16 GiB while
/// the same nodes hold all shards. 0: no shard splits because of its size.
pub const SPLIT_MIB: Definition = Definition {
    name: "split_mib",
    range: 0..=1 << 20,
    default: Some(2048),
    meaning: "size above which a shard splits; 0: never; unset: more until data is spread",
};
/// The size up to which a shard stays whole while a split would spread no data. At the default
/// rate of transfers, such a replica is rebuilt in a little over four minutes.
const UNSPREAD_SHARD_MIB_MAX: u64 = 16 << 10;
/// So many such shards must fit on the smallest disk. Both a split and a move need free space for
/// a whole shard. A disk has that much until it is 80 % full, and the status warns of it.
const UNSPREAD_SHARDS_PER_DISK_MIN: u64 = 8;
/// The load above which a shard splits: the percentage of its time that the shard's leader spends
/// on writes, such as procedures and SQL. 0: no shard splits because of its load.
pub const SPLIT_BUSY_PERCENT: Definition = Definition {
    name: "split_busy_percent",
    range: 0..=100,
    default: Some(70),
    meaning: "load above which a shard splits; 0: never",
};
/// A busy shard splits only if one of its nodes has at least this percentage of a CPU core to
/// spare.
pub const SPLIT_IDLE_PERCENT: Definition = Definition {
    name: "split_idle_percent",
    range: 0..=100,
    default: Some(50),
    meaning: "idle share of a processor that a split for load needs",
};
// Such a split needs the feature level of transactions across shards.
/// How long added nodes may be without data before a shard splits to give them some, in seconds. If
/// there are enough such nodes for all replicas of a new shard, the split does not wait. 0: no
/// shard splits for this reason.
pub const SPLIT_SPARE_SECONDS: Definition = Definition {
    name: "split_spare_seconds",
    range: 0..=31_536_000,
    default: Some(600),
    meaning: "wait before a shard splits for a node without data; 0: never",
};
/// The rate at which each node reads its data for a backup, in MiB a second. Unless you set a
/// value, each node follows the speed of its own machine. The rate does not apply to checking the
/// files that a backup reuses.
pub const BACKUP_MIB_PER_SECOND: Definition = Definition {
    name: "backup_mib_per_second",
    range: 1..=65_536,
    default: None,
    meaning: "rate at which each node reads its data for a backup",
};
/// How often each shard's new changes are written to the archive, in milliseconds. If you lose the
/// whole cluster, you lose the changes of about this interval, so it is your recovery point
/// objective (RPO).
pub const ARCHIVE_INTERVAL_MS: Definition = Definition {
    name: "archive_interval_ms",
    range: 200..=3_600_000,
    default: Some(3000),
    meaning: "time between two writes of a shard's log to the archive",
};
/// 1: a transaction that reads the time fails with `CLOCKS_APART` while the clocks of its shards
/// are far apart. 0: the transaction runs, and may see the time go backwards.
pub const WAIT_FOR_CLOCKS: Definition = Definition {
    name: "wait_for_clocks",
    range: 0..=1,
    default: Some(1),
    meaning: "0: calls may read the time across clocks that are far apart",
};
/// Maximum length of a value, in bytes. If set, this value overrides `limits.value_bytes` in the
/// configuration of every node.
const VALUE_BYTES: Definition = Definition {
    name: "limits.value_bytes",
    range: 1024..=BYTES_MAX,
    default: None,
    meaning: "maximum length of a value",
};
// The minimum leaves room for the layout, so that the setting can always be changed back.
/// Maximum total size of the keys and values that one request writes, in bytes. If set, this value
/// overrides `limits.write_set_bytes` in the configuration of every node.
const WRITE_SET_BYTES: Definition = Definition {
    name: "limits.write_set_bytes",
    range: 1 << 20..=BYTES_MAX,
    default: None,
    meaning: "maximum size of all that one command writes",
};
/// Maximum length of a library's source, in bytes. If set, this value overrides
/// `limits.library_bytes` in the configuration of every node.
const LIBRARY_BYTES: Definition = Definition {
    name: "limits.library_bytes",
    range: 1024..=BYTES_MAX,
    default: None,
    meaning: "maximum length of a library's source",
};

/// All settings.
pub static ALL: [Definition; 14] = [
    REPLICATION_FACTOR,
    REPLACE_AFTER_SECONDS,
    MOVES_MAX,
    TRANSFER_MIB_PER_SECOND,
    SPLIT_MIB,
    SPLIT_BUSY_PERCENT,
    SPLIT_IDLE_PERCENT,
    SPLIT_SPARE_SECONDS,
    BACKUP_MIB_PER_SECOND,
    ARCHIVE_INTERVAL_MS,
    WAIT_FOR_CLOCKS,
    VALUE_BYTES,
    WRITE_SET_BYTES,
    LIBRARY_BYTES,
];

/// Returns the setting with this name.
///
/// # Errors
/// INVALID_FIELD, with the names of all settings.
pub fn find(name: &str) -> Result<&'static Definition, Failure> {
    if let Some(setting) = ALL.iter().find(|setting| setting.name == name) {
        return Ok(setting);
    }

    let all_names = ALL.each_ref().map(|setting| setting.name).join(", ");
    let shortened_name = format!("{name:.64}");
    let problem = format!("there is no setting {shortened_name:?}; the settings are {all_names}");
    Err(Failure::invalid_field("name", problem))
}

/// Checks a setting's name and value.
///
/// # Errors
/// INVALID_FIELD.
pub fn check(name: &str, value: u64) -> Result<(), Failure> {
    let setting = find(name)?;
    let range = &setting.range;
    if !range.contains(&value) {
        let problem = format!("must be {} to {}, not {value}", range.start(), range.end());
        return Err(Failure::invalid_field(setting.name, problem));
    }
    Ok(())
}

impl StoredLayout {
    /// Returns the value to which a setting was set, if it was.
    pub fn set_value(&self, name: &str) -> Option<u64> {
        let newest_settings = self.settings.last()?;
        newest_settings.values.get(name).copied()
    }

    /// Returns the current value of a setting that has a default.
    pub fn setting(&self, setting: &Definition) -> u64 {
        self.set_value(setting.name)
            .or(setting.default)
            .unwrap_or(*setting.range.start())
    }

    /// Returns the number of nodes that are not leaving. Dead nodes count, since only an operator
    /// may accept fewer replicas.
    pub fn staying_nodes(&self) -> usize {
        self.nodes
            .values()
            .filter(|node| !node.state().is_leaving())
            .count()
    }

    /// Returns the number of replicas that each data shard should have. It is 0 until a new
    /// cluster has a layout.
    pub fn replicas_wanted(&self) -> usize {
        self.staying_nodes()
            .min(self.setting(&REPLICATION_FACTOR) as usize)
    }

    /// Returns the size above which a shard splits, in MiB; 0 if none does. It grows by `split_mib`
    /// with every [`SHARDS_PER_NODE`] data shards for each node, so that more data makes larger
    /// shards rather than many. Unless `split_mib` is set, shards may be larger until the data is
    /// spread.
    pub fn split_mib(&self) -> u64 {
        // The catalog is no data shard.
        let data_shards = self.shards.len().saturating_sub(1);
        let shards_per_step = self.staying_nodes().max(1) * SHARDS_PER_NODE;
        let steps = data_shards.div_ceil(shards_per_step).max(1);
        let usual_mib = self.setting(&SPLIT_MIB) * steps as u64;

        let is_set = self.set_value(SPLIT_MIB.name).is_some();
        if is_set || self.is_data_spread() {
            return usual_mib;
        }
        usual_mib.max(self.unspread_shard_mib())
    }

    /// Whether more active nodes hold data than one shard needs. A node that has only joined does
    /// not count, since it may be about to replace another.
    fn is_data_spread(&self) -> bool {
        let data_shards = self.shards.range(CATALOG_SHARD + 1..);
        let mut holders: BTreeSet<&u64> =
            data_shards.flat_map(|(_, shard)| &shard.voters).collect();
        holders.retain(|node_id| {
            let node = self.nodes.get(*node_id);
            node.is_some_and(|node| node.state() == NodeState::Active)
        });
        holders.len() as u64 > self.setting(&REPLICATION_FACTOR)
    }

    /// Returns how large the disks and the time for a rebuild allow a shard to be, in MiB; 0 if no
    /// disk's size is known.
    fn unspread_shard_mib(&self) -> u64 {
        let staying = self
            .nodes
            .values()
            .filter(|node| !node.state().is_leaving());
        let known_mib = staying.map(|node| node.disk_mib).filter(|mib| *mib != 0);
        let smallest_disk_mib = known_mib.min().unwrap_or(0);
        (smallest_disk_mib / UNSPREAD_SHARDS_PER_DISK_MIN).min(UNSPREAD_SHARD_MIB_MAX)
    }

    /// Returns a node's limits: those that are set for the cluster, and otherwise those that the
    /// node is configured with.
    pub fn limits(&self, configured: Limits) -> Limits {
        let set_or = |setting: Definition, fallback: usize| match self.set_value(setting.name) {
            Some(value) => value as usize,
            None => fallback,
        };
        Limits {
            value_bytes: set_or(VALUE_BYTES, configured.value_bytes),
            write_set_bytes: set_or(WRITE_SET_BYTES, configured.write_set_bytes),
            library_bytes: set_or(LIBRARY_BYTES, configured.library_bytes),
            ..configured
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::v1::{NodeLayout, ShardLayout};
    use crate::v1::ClusterSettings;

    /// Returns the layout of active nodes with these disks, and of data shards with these voters.
    fn layout(disks_gib: &[u64], shards: &[[u64; 3]]) -> StoredLayout {
        let node = |disk_gib: &u64| NodeLayout {
            state: NodeState::Active.into(),
            disk_mib: *disk_gib << 10,
            ..Default::default()
        };
        let shard = |voters: &[u64; 3]| ShardLayout {
            voters: voters.to_vec(),
            ..Default::default()
        };
        StoredLayout {
            nodes: (1..).zip(disks_gib.iter().map(node)).collect(),
            shards: (1..).zip(shards.iter().map(shard)).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn shards_stay_whole_for_longer_until_further_nodes_hold_data() {
        assert_eq!(layout(&[500; 3], &[[1, 2, 3]]).split_mib(), 16 << 10);
        assert_eq!(layout(&[500; 4], &[[1, 2, 3]]).split_mib(), 16 << 10);

        let mut spread = layout(&[500; 4], &[[1, 2, 3], [2, 3, 4]]);
        assert_eq!(spread.split_mib(), 2048);
        // Node 4 only replaces node 1.
        let replaced = spread.nodes.get_mut(&1).unwrap();
        replaced.set_state(NodeState::Removing);
        assert_eq!(spread.split_mib(), 16 << 10);
    }

    #[test]
    fn a_shard_splits_while_the_smallest_disk_has_room_for_that() {
        let split_mib = |disks_gib: [u64; 3]| layout(&disks_gib, &[[1, 2, 3]]).split_mib();
        assert_eq!(split_mib([500, 40, 500]), 5 << 10);
        assert_eq!(split_mib([4; 3]), 2048);
        assert_eq!(split_mib([500, 0, 500]), 16 << 10);
        assert_eq!(split_mib([0; 3]), 2048);
    }

    #[test]
    fn a_size_that_an_operator_has_set_holds_on_three_nodes() {
        for value in [0, 2, 2048] {
            let mut layout = layout(&[500; 3], &[[1, 2, 3]]);
            layout.settings.push(ClusterSettings {
                values: [(SPLIT_MIB.name.to_owned(), value)].into(),
                ..Default::default()
            });
            assert_eq!(layout.split_mib(), value);
        }
    }

    #[test]
    fn shards_grow_larger_once_each_node_has_eight() {
        let split_mib = |data_shards: u32| {
            let shards = (0..=data_shards)
                .map(|shard_id| (shard_id, Default::default()))
                .collect();
            StoredLayout {
                shards,
                nodes: (1..=3).map(|id| (id, Default::default())).collect(),
                ..Default::default()
            }
            .split_mib()
        };
        assert_eq!(
            [1, 24, 25, 48, 49].map(split_mib),
            [2048, 2048, 4096, 4096, 6144]
        );
        assert_eq!(
            [24, 25].map(|shards| too_many_shards(shards, 3).is_some()),
            [false, true]
        );
    }
}
