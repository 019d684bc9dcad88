//! Erases users by destroying their keys, and rotates the cluster keys.
//!
//! Once the catalog has the erasure, the users' values can no longer be opened, and count as missing. Each node then rewrites its key ring.
//! Deleting the unreadable entries afterwards only frees their space, and removes their names from the state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_engine::effect;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Effect, ReadState, RemoveErased, StoredEncryption, Table, history_request};
use cirrus_proto::v1::{
    EraseUsersRequest, EraseUsersResponse, GetSecurityStatusResponse, RotateClusterKeysRequest,
    RotateClusterKeysResponse,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::DatabaseId;
use tokio::time::Instant;

use crate::history::replicas::{REQUEST_BOUND, user_of_entry};
use crate::node::ClusterNode;

const USERS_MAX: usize = 1000;
/// Each erased user adds about 2 KB to the key ring, which must fit into one message between nodes.
const ERASED_MAX: usize = 25_000;
const DELETIONS_AT_ONCE: usize = 500;

/// Raises the generations of leaves in a record to at least these.
pub(super) fn add_erasures(record: &mut StoredEncryption, generations: impl IntoIterator<Item = (u64, u32)>) {
    for (leaf, generation) in generations {
        record.generations.entry(leaf).and_modify(|known| *known = generation.max(*known)).or_insert(generation);
    }
}

impl ClusterNode {
    /// Stores a new version of the record, with the erasures that `erase` adds, and waits for the nodes' files.
    async fn next_key_ring(&self, erase: impl Fn(&mut StoredEncryption)) -> Result<GetSecurityStatusResponse, Failure> {
        let deadline = Instant::now() + REQUEST_BOUND;
        let advance = |record: &mut StoredEncryption| {
            erase(record);
            record.version += 1;
            match record.generations.len() {
                erased if erased > ERASED_MAX => {
                    let text = format!("{erased} users would have been erased, above the limit of {ERASED_MAX}");
                    Err(Failure::new(Reason::ChangeRefused, text))
                }
                _ => Ok(record.version),
            }
        };
        let (version, index) = self.change_record(deadline, advance).await?;
        self.put_into_force(index, deadline).await?;
        let deadline = Instant::now() + REQUEST_BOUND / 2;
        let mut status = self.status_when(index, deadline, |node| node.key_ring_version >= version).await?;
        if !status.abandoned_keys.is_empty() {
            // Another node may just have destroyed them.
            self.learn_rights(Instant::now() + REQUEST_BOUND / 2).await?;
            status.abandoned_keys = self.abandoned_keys(&self.record()?);
        }
        Ok(status)
    }

    /// Takes over from a former cluster with the same key ring: repeats its erasures if this cluster began with an older copy, and lists
    /// its cluster keys.
    pub(crate) async fn inherit_key_ring(&self, theirs: &StoredEncryption) -> Result<(), Failure> {
        let (ring, generations) =
            (self.key_ring()?, || theirs.generations.iter().map(|(leaf, generation)| (*leaf, *generation)));
        if theirs.key_ring_id != ring.id() {
            return Ok(());
        }
        if generations().any(|(leaf, generation)| ring.generation(leaf) < generation) {
            tracing::warn!(
                "the key ring is older than an erasure in the archive: repeats the erasure. Destroy the copy of this key ring"
            );
            self.next_key_ring(|record| add_erasures(record, generations())).await?;
            // That did not wait for slow nodes. If this one still had the old keys, it would open the values and store them again.
            self.learn_rights(Instant::now() + REQUEST_BOUND).await?;
        }
        self.inherit_cluster_keys(theirs, Instant::now() + REQUEST_BOUND).await
    }

    fn key_ring(&self) -> Result<std::sync::Arc<cirrus_encryption::KeyRing>, Failure> {
        self.evaluators.rights().keys().ring()?.ok_or_else(|| {
            Failure::new(
                Reason::ChangeRefused,
                "this cluster does not encrypt its data, so it has no keys (docs/security.md)",
            )
        })
    }

    /// Makes every node wrap its key ring under a new cluster key.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the cluster does not encrypt; those of a catalog command.
    pub async fn rotate_cluster_keys(
        &self,
        _: RotateClusterKeysRequest,
        _: Instant,
    ) -> Result<RotateClusterKeysResponse, Failure> {
        self.key_ring()?;
        Ok(RotateClusterKeysResponse { status: Some(self.next_key_ring(|_| ()).await?) })
    }

    /// Destroys users' keys, and deletes their entries. This takes as long as reading their shards.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if the cluster does not encrypt; those of commands.
    pub async fn erase_users(&self, request: EraseUsersRequest) -> Result<EraseUsersResponse, Failure> {
        let (ring, users) = (self.key_ring()?, request.users);
        self.check_open(None)?;
        if !(1..=USERS_MAX).contains(&users.len()) {
            return Err(Failure::invalid_field("users", format!("must be 1 to {USERS_MAX}, not {}", users.len())));
        }
        for user in &users {
            DatabaseId::new(0, user.clone(), "any").check(self.sql_limits())?;
            if user.is_empty() || user.starts_with(b"{") && user.ends_with(b"}") {
                return Err(Failure::invalid_field(
                    "users",
                    format!("\"{}\" cannot be a hash tag: write it without braces", user.escape_ascii()),
                ));
            }
        }
        let leaves: BTreeSet<u64> = users.iter().map(|user| ring.leaf(user)).collect();
        let erase = |record: &mut StoredEncryption| {
            leaves.iter().for_each(|leaf| *record.generations.entry(*leaf).or_default() += 1)
        };
        let status = self.next_key_ring(erase).await?;
        let pending_nodes =
            status.nodes.into_iter().filter(|node| node.key_ring_version < status.key_ring_version).collect();
        let mut response =
            EraseUsersResponse { pending_nodes, abandoned_keys: status.abandoned_keys, ..Default::default() };
        let mut by_shard: BTreeMap<u32, Vec<Bytes>> = BTreeMap::new();
        for user in users {
            by_shard.entry(self.shard_of_user(&user)?).or_default().push(user);
        }
        for (shard_id, users) in by_shard {
            self.remove_erased(shard_id, users, &mut response).await.map_err(|failure| {
                let message = format!(
                    "the keys are destroyed, but not all names are deleted: repeat the command. {}",
                    failure.message
                );
                Failure { message, ..failure }
            })?;
        }
        Ok(response)
    }

    async fn remove_erased(
        &self,
        shard_id: u32,
        users: Vec<Bytes>,
        counts: &mut EraseUsersResponse,
    ) -> Result<(), Failure> {
        for table in [Table::Data, Table::Sql, Table::Expiry] {
            let mut next_key = Some(Bytes::new());
            while let Some(start) = next_key {
                let request = ReadState { table: table.into(), start, users: users.clone(), with_pages: true };
                let page = self
                    .ask_leader(shard_id, history_request::Kind::ReadState(request))
                    .await?
                    .page
                    .unwrap_or_default();
                let mut by_user: BTreeMap<Vec<u8>, Vec<Effect>> = BTreeMap::new();
                for pair in &page.pairs {
                    counts.keys += u64::from(table == Table::Data);
                    counts.databases +=
                        u64::from(table == Table::Sql && cirrus_sql::database_of_entry(&pair.key).is_some());
                    let user = user_of_entry(table, &pair.key, true).unwrap_or_default().into_owned();
                    by_user.entry(user).or_default().push(effect::delete(table, pair.key.clone()));
                }
                for (user, deletions) in by_user {
                    for deletions in deletions.chunks(DELETIONS_AT_ONCE) {
                        let removal = RemoveErased { user: user.clone().into(), deletions: deletions.to_vec() };
                        self.command(
                            shard_id,
                            Command::own(Kind::RemoveErased(removal)),
                            Instant::now() + REQUEST_BOUND,
                            true,
                        )
                        .await?;
                    }
                }
                next_key = page.next_key;
            }
        }
        Ok(())
    }
}
