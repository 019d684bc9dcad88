//! Erases users by destroying their keys.
//!
//! Once the catalog has the erasure, the users' values can no longer be opened, and count as
//! missing. Each node then rewrites its key ring. Deleting the unreadable entries afterwards only
//! frees their space, and removes their names from the state. A shard that has given the users away
//! in a split has these names, too, until it has given up its leftovers. From then on, they count
//! as deleted, and like all deleted entries, they leave the files in a later compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_control_plane::SecurityRecovery;
use cirrus_gateway::Records;
use cirrus_kv::tables::{self, UserData, user_of_entry};
use cirrus_kv::{effect, erasures};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, Effect, ReadState, RemoveErased, StoredEncryption, Table, reply,
};
use cirrus_proto::v1::{EraseUsersRequest, EraseUsersResponse, SlotRange};
use cirrus_proto::{Failure, Reason, routing};
use cirrus_routing::{REQUEST_TIMEOUT, RequestPath};
use cirrus_timers::Timers;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::rotation::{KeyRings, after_change};

const USERS_MAX: usize = 1000;
const DELETIONS_AT_ONCE: usize = 500;

/// Returns the slots of a user's databases and keys. They differ only if the name has a `}`, and so
/// is a whole key instead of a hash tag.
fn slots_of(user: &[u8]) -> [SlotRange; 2] {
    [SlotRange::of_user(user), SlotRange::of_key(user)]
}

/// Serves the requests that erase users.
pub struct Erasure {
    path: RequestPath,
    records: Arc<Records>,
    key_rings: Arc<KeyRings>,
    timers: Arc<Timers>,
}

impl Erasure {
    pub(crate) fn new(
        path: &RequestPath,
        records: &Arc<Records>,
        key_rings: &Arc<KeyRings>,
        timers: &Arc<Timers>,
    ) -> Arc<Self> {
        Arc::new(Erasure {
            path: path.clone(),
            records: records.clone(),
            key_rings: key_rings.clone(),
            timers: timers.clone(),
        })
    }

    /// Destroys users' keys, and deletes their entries. This takes as long as reading their shards.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if the cluster does not encrypt; those of commands. Once the
    /// keys may have been destroyed, only OUTCOME_UNKNOWN.
    pub async fn erase_users(
        &self,
        request: EraseUsersRequest,
    ) -> Result<EraseUsersResponse, Failure> {
        let ring = self.key_rings.key_ring().map_err(with_deletion_hint)?;
        let users = request.users;
        self.path.cluster.check_not_restoring(None)?;
        self.check_users(&users).await?;

        let leaves: BTreeSet<u64> = users.iter().map(|user| ring.leaf(user)).collect();
        let erase = |record: &mut StoredEncryption| {
            for leaf in &leaves {
                *record.generations.entry(*leaf).or_default() += 1;
                record
                    .erased_at_ms
                    .insert(*leaf, self.path.cluster.now_ms());
            }
        };
        let status = self.key_rings.next_key_ring(erase).await?;

        let pending_nodes = status
            .nodes
            .into_iter()
            .filter(|node| node.key_ring_version < status.key_ring_version)
            .collect();
        let mut response = EraseUsersResponse {
            pending_nodes,
            abandoned_keys: status.abandoned_keys,
            ..Default::default()
        };
        let done = "the users' encryption keys are destroyed, but not all names of their keys and \
                    databases are deleted yet";
        self.remove_names(&users, &mut response)
            .await
            .map_err(|failure| after_change(done, failure))?;
        self.timers
            .forget_users(&users, Instant::now() + REQUEST_TIMEOUT)
            .await
            .map_err(|failure| after_change(done, failure))?;
        Ok(response)
    }

    /// Checks the number of users in a request, and that each of their names can be a user's.
    async fn check_users(&self, users: &[Bytes]) -> Result<(), Failure> {
        if !(1..=USERS_MAX).contains(&users.len()) {
            return Err(Failure::invalid_field(
                "users",
                format!("must list 1 to {USERS_MAX} users, not {}", users.len()),
            ));
        }

        for user in users {
            // A key without a hash tag is its own user, however long it is, and even if it has
            // braces, like `{}`.
            let is_in_braces = user.starts_with(b"{") && user.ends_with(b"}");
            let is_tag = is_in_braces && routing::routing_key(user) != &user[..];
            // Braces are most likely a mistake, but a database's user may have them.
            if user.is_empty() || (is_tag && !self.has_database(user).await?) {
                return Err(Failure::invalid_field(
                    "users",
                    format!(
                        "\"{}\" cannot be a hash tag: write it without braces",
                        user.escape_ascii()
                    ),
                ));
            }
        }
        Ok(())
    }

    async fn has_database(&self, user: &Bytes) -> Result<bool, Failure> {
        for end in self
            .path
            .reader
            .log_ends(|slots| slots.covers(SlotRange::of_user(user)))
            .await?
        {
            let request = ReadState {
                table: Table::Objects.into(),
                start: Bytes::new(),
                users: vec![user.clone()],
                with_pages: false,
                may_seek: true,
            };
            let mut scan = self.path.reader.scan(end.shard_id, request);
            while let Some(pairs) = scan.next_page().await? {
                if !pairs.is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Deletes the entries of erased users in every shard that may have some. A shard that is split
    /// off in the meantime may have copied entries that were not deleted yet, so this goes on until
    /// the leaders know of no further shard.
    async fn remove_names(
        &self,
        users: &[Bytes],
        counts: &mut EraseUsersResponse,
    ) -> Result<(), Failure> {
        let first_shard_count = self.path.cluster.require_info()?.first_shard_count;
        let ancestor =
            |slots: SlotRange| routing::shard_of_slot(slots.first as u16, first_shard_count);
        let ancestors: BTreeSet<u32> = users
            .iter()
            .flat_map(|user| slots_of(user))
            .map(ancestor)
            .collect();

        let erased_slots = users.iter().flat_map(|user| slots_of(user));
        let erased_slots: BTreeSet<u32> = erased_slots.map(|slot| slot.first).collect();
        let conclusion = RemoveErased {
            slots: Vec::from_iter(erased_slots),
            ..RemoveErased::default()
        };

        let mut done = BTreeSet::new();
        loop {
            let mut ends = self
                .path
                .reader
                .log_ends(|slots| ancestors.contains(&ancestor(slots)))
                .await?;
            ends.retain(|end| done.insert(end.shard_id));
            if ends.is_empty() {
                return Ok(());
            }
            for end in ends {
                let has_users = users
                    .iter()
                    .flat_map(|user| slots_of(user))
                    .any(|slot| end.follows(slot));
                if has_users || self.has_leftovers(end.shard_id).await? {
                    self.remove_erased(end.shard_id, users, counts).await?;
                }
                // The shard's copy in an archive may have names even if the shard itself had none
                // left. The shard knows which slots that copy has.
                let last = Command::own(Kind::RemoveErased(conclusion.clone()));
                self.path
                    .router
                    .command(end.shard_id, last, Instant::now() + REQUEST_TIMEOUT, true)
                    .await?;
            }
        }
    }

    /// Collects the erasures that the data shards have recorded, and repeats those that the catalog
    /// has lost.
    async fn repeat_stored_erasures(&self) -> Result<(), Failure> {
        if self.path.evaluators.rights().keys().ring()?.is_none() {
            return Ok(());
        }
        let mut stored = Vec::new();
        for shard_id in 1..=self.path.router.shard_count() {
            let request = ReadState {
                table: Table::Meta.into(),
                start: Bytes::from_static(erasures::PREFIX),
                ..ReadState::default()
            };
            let mut scan = self.path.reader.scan(shard_id, request);
            while let Some(pairs) = scan.next_page().await? {
                stored.extend(pairs.iter().filter_map(erasures::stored_by));
            }
        }
        self.key_rings.repeat_erasures(&stored).await
    }

    /// Asks a shard's leader whether it still has data of other shards.
    async fn has_leftovers(&self, shard_id: u32) -> Result<bool, Failure> {
        let head = self.path.reader.read_head(shard_id).await?;
        Ok(head.own_slots.is_some_and(|slots| slots.has_leftovers))
    }

    /// Deletes entries of one erased user. Returns the number that the shard reports as removed.
    async fn delete_entries(
        &self,
        shard_id: u32,
        user: &[u8],
        deletions: &[Effect],
    ) -> Result<u64, Failure> {
        let removal = RemoveErased {
            user: user.to_vec().into(),
            deletions: deletions.to_vec(),
            slots: Vec::new(),
        };
        let command = Command::own(Kind::RemoveErased(removal));
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let executed = self
            .path
            .router
            .command(shard_id, command, deadline, true)
            .await?;
        match executed.value.reply.kind {
            Some(reply::Kind::Sweep(swept)) => Ok(u64::from(swept.removed)),
            _ => Ok(0),
        }
    }

    /// Deletes the users' entries in one shard, page by page, and adds them to `counts`.
    async fn remove_erased(
        &self,
        shard_id: u32,
        users: &[Bytes],
        counts: &mut EraseUsersResponse,
    ) -> Result<(), Failure> {
        for table in tables::erased() {
            let request = ReadState {
                table: table.into(),
                start: Bytes::new(),
                users: users.to_vec(),
                with_pages: true,
                // Erased values no longer say where the indexes by time have their names.
                may_seek: false,
            };
            let mut scan = self.path.reader.scan(shard_id, request);
            while let Some(pairs) = scan.next_page().await? {
                let mut by_user: BTreeMap<Vec<u8>, Vec<Effect>> = BTreeMap::new();
                for pair in &pairs {
                    let user = user_of_entry(table, &pair.key, true)
                        .unwrap_or_default()
                        .into_owned();
                    by_user
                        .entry(user)
                        .or_default()
                        .push(effect::delete(table, pair.key.clone()));
                }
                for (user, deletions) in by_user {
                    for deletions in deletions.chunks(DELETIONS_AT_ONCE) {
                        let removed = self.delete_entries(shard_id, &user, deletions).await?;
                        match tables::user_data(table) {
                            Some(UserData::Keys) => counts.keys += removed,
                            Some(UserData::Databases) => counts.databases += removed,
                            None => {}
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

impl SecurityRecovery for Erasure {
    fn repeat_lost_erasures(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.repeat_stored_erasures())
    }

    fn learn_rights(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(self.records.learn_rights(deadline))
    }
}

/// Points to the command that also works in a cluster that does not encrypt.
fn with_deletion_hint(mut failure: Failure) -> Failure {
    if failure.reason == Reason::ChangeRefused {
        failure.message += ". Without encryption, `cirrus delete-user` deletes a user's data, but \
                            backups and the history keep it";
    }
    failure
}
