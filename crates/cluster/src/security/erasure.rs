//! Erases users by destroying their keys, and rotates the cluster keys.
//!
//! Once the catalog has the erasure, the users' values can no longer be opened, and count as missing. Each node then rewrites its key ring.
//! Deleting the unreadable entries afterwards only frees their space, and removes their names from the state. A shard that has
//! given the users away in a split has these names, too, until it has swept its leftovers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use cirrus_engine::{ShardHead, effect};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, Effect, ReadState, RemoveErased, RequireCatalog, StoredEncryption, Table, history_request, reply,
};
use cirrus_proto::v1::{
    EraseUsersRequest, EraseUsersResponse, GetSecurityStatusResponse, RotateClusterKeysRequest,
    RotateClusterKeysResponse, SlotRange,
};
use cirrus_proto::{Failure, Reason, routing};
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

/// Returns the slots of a user's databases and keys. They differ only if the name has a `}`, and so is a whole key instead of a hash tag.
fn slots_of(user: &[u8]) -> [SlotRange; 2] {
    [SlotRange::of_user(user), SlotRange::of_key(user)]
}

impl ClusterNode {
    /// Stores a new version of the record, with the erasures that `erase` adds, and waits for the nodes' files.
    async fn next_key_ring(&self, erase: impl Fn(&mut StoredEncryption)) -> Result<GetSecurityStatusResponse, Failure> {
        let deadline = Instant::now() + REQUEST_BOUND;
        let advance = |record: &mut StoredEncryption| {
            let before = record.generations.clone();
            erase(record);
            record.version += 1;
            let mut erasures: HashMap<u64, u32> = record.generations.clone().into_iter().collect();
            erasures.retain(|leaf, generation| before.get(leaf) != Some(generation));
            match record.generations.len() {
                erased if erased > ERASED_MAX => {
                    let text = format!("{erased} users would have been erased, above the limit of {ERASED_MAX}");
                    Err(Failure::new(Reason::ChangeRefused, text))
                }
                _ => Ok((record.version, erasures)),
            }
        };
        let ((version, erasures), index) = self.change_record(deadline, advance).await?;
        self.require_everywhere(RequireCatalog { catalog_index: index, erasures, ..Default::default() }, deadline)
            .await?;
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

    /// Repeats those of these erasures that the catalog lacks.
    pub(crate) async fn repeat_erasures(&self, generations: &[(u64, u32)]) -> Result<(), Failure> {
        self.learn_rights(Instant::now() + REQUEST_BOUND).await?;
        let known = self.record::<StoredEncryption>()?.generations;
        if generations.iter().any(|(leaf, generation)| known.get(leaf) < Some(generation)) {
            tracing::warn!("the catalog has lost an erasure, and repeats it: copy the key ring again");
            self.next_key_ring(|record| add_erasures(record, generations.iter().copied())).await?;
        }
        Ok(())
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
        self.remove_names(&users, &mut response).await.map_err(|failure| {
            let message = format!(
                "the keys are destroyed, but not all names are deleted: repeat the command. {}",
                failure.message
            );
            Failure { message, ..failure }
        })?;
        Ok(response)
    }

    /// Deletes the entries of erased users in every shard that may have some. A shard that is split off in the meantime may have copied
    /// entries that were not deleted yet, so this goes on until the leaders know of no further shard.
    async fn remove_names(&self, users: &[Bytes], counts: &mut EraseUsersResponse) -> Result<(), Failure> {
        let first_shard_count = self.member_of()?.first_shard_count;
        let ancestor = |slots: SlotRange| routing::shard_of_slot(slots.first as u16, first_shard_count);
        let ancestors: BTreeSet<u32> = users.iter().flat_map(|user| slots_of(user)).map(ancestor).collect();
        let mut done = BTreeSet::new();
        loop {
            let mut ends = self.log_ends(|slots| ancestors.contains(&ancestor(slots))).await?;
            ends.retain(|end| done.insert(end.shard_id));
            if ends.is_empty() {
                return Ok(());
            }
            for end in ends {
                let has_users = users.iter().flat_map(|user| slots_of(user)).any(|slot| end.follows(slot));
                if has_users || self.has_leftovers(end.shard_id).await? {
                    self.remove_erased(end.shard_id, users, counts).await?;
                }
                // The shard's copy in an archive may have names even if the shard itself had none left.
                let last = Command::own(Kind::RemoveErased(RemoveErased::default()));
                self.command(end.shard_id, last, Instant::now() + REQUEST_BOUND, true).await?;
            }
        }
    }

    /// Asks a shard's leader whether it still has data of other shards.
    async fn has_leftovers(&self, shard_id: u32) -> Result<bool, Failure> {
        let request = ReadState { table: Table::Meta.into(), start: ShardHead::KEY.into(), ..ReadState::default() };
        let page = self.ask_leader(shard_id, history_request::Kind::ReadState(request)).await?.page.unwrap_or_default();
        let head = page.pairs.first().map(ShardHead::stored_by).transpose()?.flatten();
        Ok(head.and_then(|head| head.own_slots).is_some_and(|own| own.has_leftovers))
    }

    async fn remove_erased(
        &self,
        shard_id: u32,
        users: &[Bytes],
        counts: &mut EraseUsersResponse,
    ) -> Result<(), Failure> {
        for table in [Table::Data, Table::Sql, Table::Expiry] {
            let mut next_key = Some(Bytes::new());
            while let Some(start) = next_key {
                let request = ReadState { table: table.into(), start, users: users.to_vec(), with_pages: true };
                let answer = self.ask_leader(shard_id, history_request::Kind::ReadState(request)).await?;
                let page = answer.page.unwrap_or_default();
                let mut by_user: BTreeMap<Vec<u8>, Vec<Effect>> = BTreeMap::new();
                for pair in &page.pairs {
                    let user = user_of_entry(table, &pair.key, true).unwrap_or_default().into_owned();
                    by_user.entry(user).or_default().push(effect::delete(table, pair.key.clone()));
                }
                for (user, deletions) in by_user {
                    for deletions in deletions.chunks(DELETIONS_AT_ONCE) {
                        let removal = RemoveErased { user: user.clone().into(), deletions: deletions.to_vec() };
                        let (command, deadline) =
                            (Command::own(Kind::RemoveErased(removal)), Instant::now() + REQUEST_BOUND);
                        if let Some(reply::Kind::Sweep(swept)) =
                            self.command(shard_id, command, deadline, true).await?.value.kind
                        {
                            let count = if table == Table::Data { &mut counts.keys } else { &mut counts.databases };
                            *count += u64::from(swept.removed);
                        }
                    }
                }
                next_key = page.next_key;
            }
        }
        Ok(())
    }
}
