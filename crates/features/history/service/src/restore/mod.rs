//! Fills an empty cluster from an archive, whatever the numbers of nodes and shards on either side.
//!
//! A request only stores the restore in the layout, which closes the cluster. The catalog's leader
//! does the work, and stores its progress there, so that the next leader can continue.
//!
//! | file | holds |
//! | --- | --- |
//! | `requests` | operators' requests to begin, follow and cancel a restore |
//! | `plan` | the backup with which a restore begins, and the moment at which it stops |
//! | `runner`, `attempt` | the phases of a restore, and its stored progress |
//! | `chunks` | the copies of users' data, which all nodes load |
//! | `replay` | the logs, the sessions and the definitions, which the catalog's leader loads |
//! | `survey`, `cut`, `torn_users` | where each log ends, so that no transaction is cut in half |
//! | `archive_keys`, `erasures` | the keys that open an encrypted archive |
//! | `protection` | the refusal to restore protected data into a cluster without access control |
//! | `catalog_record` | how `erasures` and `protection` read the old cluster's records |
//! | `loader`, `timers` | the commands to this cluster's shards |
//!
//! Invariants:
//! - While the layout has a restore's token, the shards refuse all requests without that token.
//! - Every change of the stored restore, apart from its progress, replaces the token. So no late
//!   command and no deposed leader can undo later work.
//! - Loading the same chunk or the same end of a log again changes nothing.

mod archive_keys;
mod attempt;
mod catalog_record;
mod chunks;
mod cut;
mod erasures;
mod loader;
mod plan;
mod protection;
mod replay;
mod requests;
mod runner;
mod survey;
mod timers;
mod torn_users;

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_archive::Stores;
use cirrus_control_plane::RestoreLock;
use cirrus_encryption::{KeyRing, Keys};
use cirrus_kv::tables::{self, UserData, is_definition};
use cirrus_proto::internal::v1::{
    ReadState, StoredAccess, StoredEncryption, Table, WrappedKeyRing,
};
use cirrus_proto::{CATALOG_SHARD, Failure, refused};
use cirrus_routing::RequestPath;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::chunks::{CHUNKS_PER_NODE, Source};

/// What a restore needs from the node's rights and keys.
pub trait SecurityRestore: Send + Sync {
    /// Returns what the node lacks before it can store data, such as its key ring.
    fn not_ready(&self) -> Option<String>;

    /// Whether the cluster checks rights.
    fn checks_rights(&self) -> bool;

    /// Decrypts a key ring from an archive, on any node that can reach its cluster key.
    fn open_key_ring<'s>(
        &'s self,
        ring: &'s WrappedKeyRing,
    ) -> BoxFuture<'s, Result<KeyRing, Failure>>;

    /// Lists the cluster keys of the former cluster, and repeats its erasures if that had the same
    /// key ring.
    fn inherit_key_ring<'s>(
        &'s self,
        theirs: &'s StoredEncryption,
    ) -> BoxFuture<'s, Result<(), Failure>>;

    /// Adds the roles and accounts of a backup.
    fn restore_access<'s>(
        &'s self,
        restored: &'s StoredAccess,
        deadline: Instant,
    ) -> BoxFuture<'s, Result<(), Failure>>;
}

/// Serves the requests that restore a whole cluster.
pub struct ClusterRestore {
    stores: Stores,
    keys: Keys,
    security: Arc<dyn SecurityRestore>,
    path: RequestPath,
    lock: Arc<RestoreLock>,
    /// The archive of the running restore, once this node has needed it.
    source: tokio::sync::Mutex<Option<Arc<Source>>>,
    chunk_permits: Semaphore,
    /// On the catalog's leader: the nodes that have failed, and until when they get no chunk.
    excluded_nodes: Mutex<BTreeMap<u64, Instant>>,
}

impl ClusterRestore {
    /// Creates the service. A restore's work is done as a job.
    pub fn new(
        stores: Stores,
        keys: Keys,
        security: Arc<dyn SecurityRestore>,
        path: &RequestPath,
        lock: &Arc<RestoreLock>,
    ) -> Arc<Self> {
        Arc::new(ClusterRestore {
            stores,
            keys,
            security,
            path: path.clone(),
            lock: lock.clone(),
            source: Default::default(),
            chunk_permits: Semaphore::new(CHUNKS_PER_NODE),
            excluded_nodes: Mutex::default(),
        })
    }

    /// Fails with CHANGE_REFUSED if the cluster has users' data or definitions.
    async fn check_empty(&self) -> Result<(), Failure> {
        let data_tables: Vec<Table> = tables::with_user_data().collect();
        for shard_id in 1..=self.path.router.shard_count() {
            for table in &data_tables {
                self.check_table_empty(shard_id, *table).await?;
            }
        }
        self.check_table_empty(CATALOG_SHARD, Table::Catalog).await
    }

    async fn check_table_empty(&self, shard_id: u32, table: Table) -> Result<(), Failure> {
        let request = ReadState {
            table: table.into(),
            ..ReadState::default()
        };
        let pairs = self.path.reader.read_state(shard_id, request).await?.pairs;

        let contents = match tables::user_data(table) {
            Some(UserData::Keys) if !pairs.is_empty() => "has keys",
            Some(UserData::Databases) if !pairs.is_empty() => "has databases",
            None if pairs.iter().any(|pair| is_definition(&pair.key)) => {
                "has or has had libraries or schemas"
            }
            Some(UserData::Keys | UserData::Databases) | None => return Ok(()),
        };
        let text = format!(
            "this cluster {contents}, but a full restore requires an empty cluster. Restore into \
             a new cluster, or use `cirrus restore-user` for single users"
        );
        Err(refused(text))
    }
}
