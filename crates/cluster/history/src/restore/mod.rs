//! Fills an empty cluster from an archive, whatever the numbers of nodes and shards on either side.
//!
//! Keys and pages go to the shards that have their slots now, as they are read. Sessions, the
//! progress of schedules and the catalog's definitions are collected in memory, and loaded last.
//! While the layout names a restore, the shards refuse all other requests.
//!
//! No transaction is cut in half. The logs are loaded up to just before the wanted moment, `survey`
//! reads what follows, and `cut` decides where each log ends, and which writes of committed
//! transactions must still be applied.

mod cut;
mod erasures;
mod loader;
mod plan;
mod survey;
mod timers;
mod torn_users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cirrus_archive::{ArchivedLog, Stores, base_of};
use cirrus_auth::Policy;
use cirrus_catalog as catalog;
use cirrus_control_plane::{NO_TOKEN, RestoreLock};
use cirrus_encryption::Keys;
use cirrus_kv::tables::tag_keys::is_tag_entry;
use cirrus_kv::tables::{self, Restore, UserData, is_definition};
use cirrus_kv::{MemoryView, ShardHead, effect, restoring, revisions, schedules, sessions};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{
    Effect, LogCursor, LoggedProposal, ReadState, SecurityRecord, ShardBackup, StoredAccess,
    StoredEncryption, Table,
};
use cirrus_proto::v1::{ChangeAddress, Origin, RestoreRequest, SlotRange};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT, ReplicaReader, Router};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use self::cut::{Cut, Ends, next_address, outstanding_writes};
use self::erasures::latest_erasures;
use self::loader::{ANY_REVISION, Loader};
use self::plan::RestorePlan;
use self::survey::{Needs, Survey};
use self::torn_users::TornUsers;
use crate::past::excerpt::apply_copy;
use crate::token::new_token;
use crate::transactions::ledger::Ledger;

const SHARDS_AT_ONCE: usize = 4;
/// For the sessions of one shard. It is far above their usual size, since a backup that exceeds it
/// cannot be restored.
const COLLECTED_BYTES_MAX: usize = 2 << 30;
const TORN_IDS_MAX: usize = 100;

/// How far a restore is.
#[derive(Debug, Default)]
pub struct RestoreProgress {
    /// The size of the chunks that were read.
    pub read_bytes: AtomicU64,
    /// The size of all chunks.
    pub total_bytes: AtomicU64,
}

/// What a shard of the old cluster had besides keys and databases.
#[derive(Clone, Default)]
struct OldShard {
    cursor: LogCursor,
    /// The entries that are loaded last, and their size.
    collected: MemoryView,
    collected_bytes: usize,
    revision: u64,
    ledger: Ledger,
    /// Collected until the survey takes them.
    needs: Option<Needs>,
}

/// How far a shard's log is loaded.
#[derive(Clone, Copy)]
enum LoadUntil<'e> {
    /// As far as no cut can leave it out.
    Settled,
    Cut(&'e Ends),
}

/// Where an entry of the old cluster's state goes.
enum Destination {
    /// At once into the shard that has this slot now.
    Slot(SlotRange),
    /// Into memory, from where it is loaded last.
    Collected,
    Nowhere,
}

/// What a restore needs from the node's rights and keys.
pub trait SecurityRestore: Send + Sync {
    /// Returns what the node lacks before it can store data, such as its key ring.
    fn not_ready(&self) -> Option<String>;

    /// Whether the cluster checks rights.
    fn checks_rights(&self) -> bool;

    /// Takes over the erasures and the cluster keys of the former cluster, if that had the same key
    /// ring.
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
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    reader: Arc<ReplicaReader>,
    lock: Arc<RestoreLock>,
}

impl ClusterRestore {
    /// Creates the service. A restore begins only when an operator asks for it.
    pub fn new(
        stores: Stores,
        keys: Keys,
        security: Arc<dyn SecurityRestore>,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        reader: &Arc<ReplicaReader>,
        lock: &Arc<RestoreLock>,
    ) -> Arc<Self> {
        Arc::new(ClusterRestore {
            stores,
            keys,
            security,
            cluster: cluster.clone(),
            router: router.clone(),
            reader: reader.clone(),
            lock: lock.clone(),
        })
    }

    /// Restores an archive. If that fails, or `cancelled` completes first, empties the cluster
    /// again.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the cluster is not empty; INVALID_FIELD, HISTORY_PURGED,
    /// ARCHIVE_UNAVAILABLE, ARCHIVE_DAMAGED; those of commands.
    pub async fn restore(
        &self,
        request: RestoreRequest,
        progress: &RestoreProgress,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Origin, Failure> {
        self.cluster.check_knows_cluster()?;
        // Check for the key ring first. Without it, the restore would close the cluster to clients,
        // and could then neither fill it nor open it again.
        let with_cause = |failure: Failure| Failure {
            message: self.security.not_ready().unwrap_or(failure.message),
            ..failure
        };
        self.keys.ring().map_err(with_cause)?;

        let plan = RestorePlan::new(&self.stores, &request).await?;
        let token = self.close_for_restore().await?;
        let loading = async {
            let mut origin = self.load(&plan, token, progress).await?;
            origin.timer_count = self.prepare_timers(&request, token).await?;
            Ok::<Origin, Failure>(origin)
        };
        let loaded = tokio::select! {
            loaded = loading => loaded,
            () = cancelled => Err(Failure::new(Reason::ChangeRefused, "the restore was cancelled")),
        };

        match loaded {
            Ok(origin) => {
                // An erasure would not find names in the catalog.
                let stored = Origin {
                    torn_users: Vec::new(),
                    torn_users_problem: String::new(),
                    ..origin.clone()
                };
                self.lock
                    .change_token(token, NO_TOKEN, Some(stored))
                    .await?;
                Ok(origin)
            }
            Err(failure) => Err(self.undo(token, failure).await),
        }
    }

    /// Pauses the loaded timers and messages if the request asks for that, and returns their
    /// number.
    async fn prepare_timers(&self, request: &RestoreRequest, token: u64) -> Result<u64, Failure> {
        let loader = Loader::new(&self.router, token)?;
        timers::count_and_pause(&self.reader, &self.keys, loader, request.pause_timers).await
    }

    /// Empties and opens the cluster after a failure. Returns the failure, with a sentence on
    /// whether that has worked.
    async fn undo(&self, token: u64, failure: Failure) -> Failure {
        let outcome = match self.clear(token, NO_TOKEN).await {
            Ok(()) => "The cluster is empty again".to_owned(),
            Err(clearing_failure) => format!(
                "The cluster could not be emptied ({}): repeat the restore",
                clearing_failure.message
            ),
        };
        Failure {
            message: format!("{}. {outcome}", failure.message),
            ..failure
        }
    }

    /// Makes the cluster refuse other requests, and returns the restore's token. Removes what an
    /// interrupted restore has left.
    async fn close_for_restore(&self) -> Result<u64, Failure> {
        let interrupted_token = self.lock.token().await?;
        let token = new_token();
        if interrupted_token != NO_TOKEN {
            self.clear(interrupted_token, token).await?;
            return Ok(token);
        }

        // A cluster with data must not be closed even for a moment.
        self.check_empty().await?;
        self.lock.change_token(NO_TOKEN, token, None).await?;

        // A client may have written just before it closed. It then opens again.
        if let Err(failure) = self.check_empty().await {
            self.lock.change_token(token, NO_TOKEN, None).await?;
            return Err(failure);
        }
        Ok(token)
    }

    /// Empties the cluster, and changes its restore token from one to another. In between, it uses
    /// a third one, so that no late command loads or clears something afterwards.
    async fn clear(&self, from: u64, to: u64) -> Result<(), Failure> {
        let clearing = new_token();
        self.lock.change_token(from, clearing, None).await?;
        Loader::new(&self.router, clearing)?.clear().await?;
        self.lock.change_token(clearing, to, None).await
    }

    /// Fails with CHANGE_REFUSED if the cluster has users' data or definitions.
    async fn check_empty(&self) -> Result<(), Failure> {
        let data_tables: Vec<Table> = tables::with_user_data().collect();
        for shard_id in 1..=self.router.shard_count() {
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
        let pairs = self.reader.read_state(shard_id, request).await?.pairs;

        let contents = match tables::user_data(table) {
            Some(UserData::Keys) if !pairs.is_empty() => "has keys",
            Some(UserData::Databases) if !pairs.is_empty() => "has databases",
            None if pairs.iter().any(|pair| is_definition(&pair.key)) => {
                "has or has had libraries or schemas"
            }
            Some(UserData::Keys | UserData::Databases) | None => return Ok(()),
        };
        let text = format!(
            "this cluster {contents}. Restore into a new cluster, or use `cirrus restore-user` for \
             single users"
        );
        Err(Failure::new(Reason::ChangeRefused, text))
    }

    /// Loads everything that a plan names into the closed cluster. Returns where the data is from.
    async fn load(
        &self,
        plan: &RestorePlan,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<Origin, Failure> {
        if self.keys.encrypts() {
            let erasures = latest_erasures(&plan.archive).await?;
            self.security.inherit_key_ring(&erasures).await?;
        }

        progress
            .total_bytes
            .store(chunk_bytes(plan), Ordering::Relaxed);
        let (old_shards, origin) = self.load_to_cut(plan, token, progress).await?;

        // The old cluster may have written more after the cut, and no version may be given twice.
        let mut highest_revision = self.finish_transactions(&old_shards, token).await?;
        for shard in &old_shards {
            highest_revision = highest_revision.max(shard.revision);
        }
        let revision = revisions::above_lost_writes(highest_revision, self.cluster.now_ms());

        self.load_collected(&old_shards, revision, token).await?;
        Ok(origin)
    }

    /// Loads what was collected in memory: the progress of schedules, the sessions, the catalog's
    /// definitions, and the rights. Makes the data shards continue above `revision`.
    async fn load_collected(
        &self,
        old_shards: &[OldShard],
        revision: u64,
        token: u64,
    ) -> Result<(), Failure> {
        let old_catalog = catalog_among(old_shards)?;
        let (access, _) = catalog::record::<StoredAccess>(old_catalog)?;
        // If the old cluster checked rights and this one does not, clients will retry their
        // requests without credentials. Their sessions must then become anonymous.
        let become_anonymous =
            Policy::new(access.clone())?.is_enforced() && !self.security.checks_rights();

        let mut loader = Loader::new(&self.router, token)?;
        for schedule in catalog::schedules(old_catalog)? {
            if let Some(progress) = schedule_progress(old_shards, &schedule.name, &schedule.key) {
                let shard_id = loader.map.shard_of(&schedule.key);
                loader.push(shard_id, progress).await?;
            }
        }

        let new_shards: Vec<(u32, SlotRange)> = loader.map.shards().collect();
        for (shard_id, slots) in new_shards {
            let old_sessions = sessions_for(old_shards, slots);
            for effect in merge_sessions(old_sessions, become_anonymous, &self.keys)? {
                loader.push(shard_id, effect).await?;
            }
            loader.send(shard_id, revision).await?;
        }

        let old_sessions = vec![old_catalog.table(Table::Sessions)];
        let mut effects = merge_sessions(old_sessions, become_anonymous, &self.keys)?;
        effects.extend(definitions_in(old_catalog, &self.keys)?);
        for effect in effects {
            loader.push(CATALOG_SHARD, effect).await?;
        }
        let catalog_index = loader.send(CATALOG_SHARD, ANY_REVISION).await?;
        self.router
            .propagate(catalog_index, Instant::now() + REQUEST_TIMEOUT)
            .await?;

        let had_access_record = access.version != 0;
        if had_access_record {
            self.security
                .restore_access(&access, Instant::now() + REQUEST_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Loads the bases, and the logs up to a cut that keeps transactions whole. Returns the old
    /// shards at that cut, and an origin with its time and the transactions that are torn anyway.
    async fn load_to_cut(
        &self,
        plan: &RestorePlan,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<(Vec<OldShard>, Origin), Failure> {
        let loading_settled: Vec<_> = plan
            .manifest
            .shards
            .iter()
            .map(|shard| self.load_settled(plan, shard, token, progress))
            .collect();
        let mut settled: Vec<OldShard> = futures::stream::iter(loading_settled)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await?;

        let cut = find_cut(plan, &mut settled).await?;
        let loading_to_cut: Vec<_> = settled
            .into_iter()
            .map(|shard| self.load_logs(plan, shard, token, LoadUntil::Cut(&cut.ends)))
            .collect();
        let old_shards: Vec<OldShard> = futures::stream::iter(loading_to_cut)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await?;

        let torn_users = TornUsers::find(plan, &cut.torn).await;
        let origin = Origin {
            at_ms: plan.origin.at_ms.min(cut.complete_until_ms),
            torn_transaction_count: cut.torn.len() as u64,
            torn_transaction_ids: cut.torn.iter().copied().take(TORN_IDS_MAX).collect(),
            torn_users_problem: torn_users.problem().unwrap_or_default(),
            torn_users: torn_users.users.into_iter().collect(),
            ..plan.origin.clone()
        };
        Ok((old_shards, origin))
    }

    /// Loads a shard's base from the backup, and the part of its log that is restored wherever the
    /// cut will lie. Returns that shard, and the shards that were split off it.
    async fn load_settled(
        &self,
        plan: &RestorePlan,
        backup: &ShardBackup,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<Vec<OldShard>, Failure> {
        let (base, cursor) = base_of(backup);
        let mut loader = Loader::new(&self.router, token)?;
        let mut shard = OldShard {
            cursor,
            needs: Some(Needs::after(plan.settled_ms())),
            ..OldShard::default()
        };

        for chunk in &base.chunks {
            let pairs = plan.archive.read_chunk(&base, chunk).await?;
            shard.load_effects(&pairs, &self.keys, &mut loader).await?;
            loader.flush().await?;
            progress
                .read_bytes
                .fetch_add(chunk.bytes, Ordering::Relaxed);
        }

        self.load_logs(plan, shard, token, LoadUntil::Settled).await
    }

    /// Loads a shard's log, and those of the shards that were split off it. Returns all these
    /// shards.
    async fn load_logs(
        &self,
        plan: &RestorePlan,
        first: OldShard,
        token: u64,
        until: LoadUntil<'_>,
    ) -> Result<Vec<OldShard>, Failure> {
        let mut loader = Loader::new(&self.router, token)?;
        let mut log = ArchivedLog::new(plan.archive.clone());
        let mut pending = vec![first];
        let mut loaded = Vec::new();
        while let Some(mut shard) = pending.pop() {
            let children = self
                .load_log(plan, &mut shard, until, &mut log, &mut loader)
                .await?;
            loader.flush().await?;
            pending.extend(children);
            loaded.push(shard);
        }
        Ok(loaded)
    }

    /// Loads one shard's log, up to the first command that `until` leaves out. Returns the shards
    /// that were split off on the way, as they were then.
    async fn load_log(
        &self,
        plan: &RestorePlan,
        shard: &mut OldShard,
        until: LoadUntil<'_>,
        log: &mut ArchivedLog,
        loader: &mut Loader<'_>,
    ) -> Result<Vec<OldShard>, Failure> {
        let shard_id = shard.cursor.shard_id;
        let settled = plan.wanted_commands(shard_id, plan.settled_ms());
        let includes = |address: ChangeAddress, at_ms: u64| match until {
            LoadUntil::Settled => settled.include(address, at_ms),
            LoadUntil::Cut(ends) => ends.include(address),
        };

        let mut children = Vec::new();
        while includes(next_address(&shard.cursor), shard.cursor.clock_ms) {
            let Some(segment) = plan.read(log, &shard.cursor).await? else {
                break;
            };
            for entry in &segment.entries {
                let commands: Vec<LoggedCommand<'_>> = entry.commands(shard_id).collect();
                let command_count = commands.len();
                for command in commands {
                    if !includes(command.address, command.at_ms) {
                        let loaded_count = command.address.number as usize;
                        shard
                            .load_sessions(entry, loaded_count, &self.keys, loader)
                            .await?;
                        return Ok(children);
                    }
                    shard
                        .load_effects(command.effects, &self.keys, loader)
                        .await?;
                    if let Some(needs) = &mut shard.needs {
                        needs.add_unlock(&command, None)?;
                    }
                }
                shard
                    .load_sessions(entry, command_count, &self.keys, loader)
                    .await?;
                if let Some(child) = shard.pass(entry)? {
                    children.push(child);
                }
            }
            shard.cursor.finish(&segment);
            loader.flush().await?;
        }
        Ok(children)
    }

    /// Applies the committed writes whose unlocks were still outstanding at the cut. Returns the
    /// highest of their versions.
    async fn finish_transactions(
        &self,
        old_shards: &[OldShard],
        token: u64,
    ) -> Result<u64, Failure> {
        let mut loader = Loader::new(&self.router, token)?;
        let mut ledgers = Vec::new();
        for shard in old_shards {
            // The catalog has no slots, and no part in transactions.
            if let Some(slots) = shard.cursor.slots {
                ledgers.push((slots, &shard.ledger));
            }
        }

        let mut highest_version = 0;
        for (slot, write) in outstanding_writes(&ledgers) {
            let opened = self.keys.open_effect(write).map_err(with_key_ring)?;
            if opened.table() == Table::Data
                && let Some(value) = restoring::value_of(&opened)?
            {
                highest_version = highest_version.max(value.version);
            }
            let shard_id = loader.shard_of(slot);
            loader.push(shard_id, opened.into_owned()).await?;
        }

        loader.flush().await?;
        Ok(highest_version)
    }
}

/// Returns the size of all chunks of a plan's backup.
fn chunk_bytes(plan: &RestorePlan) -> u64 {
    let bases = plan.manifest.shards.iter().flat_map(|shard| &shard.base);
    let chunks = bases.flat_map(|base| &base.chunks);
    chunks.map(|chunk| chunk.bytes).sum()
}

/// Decides where the restore ends in each shard's log, so that transactions stay whole. Reads the
/// logs beyond what the `settled` shards have loaded, and moves their `needs` into that survey.
async fn find_cut(plan: &RestorePlan, settled: &mut [OldShard]) -> Result<Cut, Failure> {
    let mut survey = Survey::default();
    for shard in settled {
        // A backup may have forced a shard to be loaded beyond the settled time.
        let backed_up = plan.backed_up(shard.cursor.shard_id);
        let backed_up_ms = backed_up.map_or(0, |included| included.clock_ms);
        let loaded_ms = plan
            .settled_ms()
            .max(backed_up_ms)
            .max(shard.cursor.clock_ms);

        let needs = shard.needs.take().unwrap_or_default();
        survey.add_loaded(&shard.cursor, loaded_ms, &shard.ledger, needs);
        survey
            .read(plan, shard.cursor, shard.ledger.clone())
            .await?;
    }
    Ok(survey.cut())
}

/// Returns what was collected of the old cluster's catalog.
fn catalog_among(old_shards: &[OldShard]) -> Result<&MemoryView, Failure> {
    let catalog = old_shards
        .iter()
        .find(|shard| shard.cursor.shard_id == CATALOG_SHARD)
        .ok_or_else(|| Failure::new(Reason::ArchiveDamaged, "the manifest lacks the catalog"))?;
    Ok(&catalog.collected)
}

/// Returns the effect that stores how far a schedule was in the old cluster, if that is known.
fn schedule_progress(old_shards: &[OldShard], name: &str, schedule_key: &[u8]) -> Option<Effect> {
    // Both halves of a split keep a schedule's progress, but only the half with its key updates it.
    let slot = SlotRange::of_key(schedule_key);
    let shard = old_shards.iter().find(|shard| shard.cursor.follows(slot))?;

    let mut entries = shard.collected.table(Table::Meta).iter();
    let (key, stored) =
        entries.find(|(key, _)| schedules::name_of_progress(key) == Some(name.as_bytes()))?;
    Some(effect::put(Table::Meta, key.clone(), stored.clone()))
}

/// Returns the tables of sessions of the old shards that had some of these slots.
fn sessions_for(old_shards: &[OldShard], slots: SlotRange) -> Vec<&BTreeMap<Bytes, Bytes>> {
    let overlaps = |old: SlotRange| old.first <= slots.last && slots.first <= old.last;
    old_shards
        .iter()
        .filter(|shard| shard.cursor.slots.is_some_and(overlaps))
        .map(|shard| shard.collected.table(Table::Sessions))
        .collect()
}

/// Returns the effects that give a new shard the sessions of these old ones.
fn merge_sessions(
    tables: Vec<&BTreeMap<Bytes, Bytes>>,
    become_anonymous: bool,
    keys: &Keys,
) -> Result<Vec<Effect>, Failure> {
    let mut effects = sessions::merge(tables, become_anonymous)?;

    // A session's unencrypted reply does not name its user, so erasing that user could not remove
    // it. An encrypting cluster therefore drops the reply. The request id is restored, and still
    // keeps the request from running twice.
    if keys.encrypts() {
        effects.retain(|effect| !is_plain_reply(effect));
    }
    Ok(effects)
}

/// Returns the effects that store a catalog's definitions, and what holds back its timers. The
/// latter loses the names of the users who were erased later.
fn definitions_in(old_catalog: &MemoryView, keys: &Keys) -> Result<Vec<Effect>, Failure> {
    let (old_record, _) = catalog::record::<StoredEncryption>(old_catalog)?;
    let ring = keys.ring()?;
    let is_erased = |user: &[u8]| {
        // The erasures of another key ring are not those of the old cluster's users.
        let own_ring = ring
            .as_ref()
            .filter(|ring| ring.id() == old_record.key_ring_id);
        own_ring.is_some_and(|ring| {
            let leaf = ring.leaf(user);
            let old_generation = old_record.generations.get(&leaf).copied();
            ring.generation(leaf) > old_generation.unwrap_or(0)
        })
    };

    let mut effects = Vec::new();
    for (key, stored) in old_catalog.table(Table::Catalog) {
        if tables::is_restored_in_catalog(key)
            && let Some(kept) = catalog::timer_controls::without_users(key, stored, &is_erased)?
        {
            effects.push(effect::put(Table::Catalog, key.clone(), kept));
        }
    }
    Ok(effects)
}

/// Tells the operator why an effect could probably not be opened.
fn with_key_ring(failure: Failure) -> Failure {
    let text = format!(
        "{}. An encrypted backup needs a cluster that was created with its latest key ring",
        failure.message
    );
    Failure::new(Reason::ChangeRefused, text)
}

/// Whether an effect stores a session's reply without sealing it.
fn is_plain_reply(effect: &Effect) -> bool {
    let is_reply = effect.table() == Table::Sessions && sessions::is_reply_key(&effect.key);
    is_reply
        && effect::value_after(effect).is_some_and(|stored| !cirrus_encryption::is_sealed(stored))
}

impl OldShard {
    /// Takes the pairs of a chunk, or the effects of a command. Hands users' data to the loader,
    /// and collects what is loaded last.
    async fn load_effects(
        &mut self,
        effects: &[Effect],
        keys: &Keys,
        loader: &mut Loader<'_>,
    ) -> Result<(), Failure> {
        self.ledger.apply(effects)?;
        if let Some(needs) = &mut self.needs {
            needs.add_commits(effects, None)?;
        }

        for effect in effects {
            let destination = self.destination_of(effect)?;
            let opened = keys.open_effect(effect).map_err(with_key_ring)?;
            match destination {
                Destination::Slot(slot) => {
                    let shard_id = loader.shard_of(slot);
                    loader.push(shard_id, opened.into_owned()).await?;
                }
                // This collects `effect`, not `opened`: a reply stays encrypted, since only its
                // encryption tells which user it belongs to.
                Destination::Collected => apply_copy(
                    &mut self.collected,
                    effect,
                    &mut self.collected_bytes,
                    COLLECTED_BYTES_MAX,
                )?,
                Destination::Nowhere => {}
            }
            self.note_revision(effect)?;
        }
        Ok(())
    }

    /// Collects the sessions that an entry stores behind its commands, as they were after the first
    /// `command_count` ones.
    async fn load_sessions(
        &mut self,
        entry: &LoggedProposal,
        command_count: usize,
        keys: &Keys,
        loader: &mut Loader<'_>,
    ) -> Result<(), Failure> {
        let Some(proposal) = &entry.proposal else {
            return Ok(());
        };
        let effects = sessions::effects_after(proposal, command_count)?;
        self.load_effects(&effects, keys, loader).await
    }

    /// Decides where the restore puts an effect from the old shard's backup or log.
    fn destination_of(&self, effect: &Effect) -> Result<Destination, Failure> {
        let Some(description) = tables::describe(effect.table()) else {
            let text = "the archive has a table that this version lacks";
            return Err(Failure::new(Reason::ArchiveDamaged, text));
        };

        // The roles and accounts are not copied like definitions. They are collected because
        // `load_collected` passes them to `restore_access`. Nor is the record of erasures, from
        // which `definitions_in` learns who was erased only after the restored moment.
        let is_needed_record = effect.key == SecurityRecord::Access.key()
            || effect.key == SecurityRecord::Encryption.key();

        Ok(match description.restore {
            // The new shards index the keys that they load.
            Restore::BySlot if is_tag_entry(effect.table(), &effect.key) => Destination::Nowhere,
            Restore::BySlot => match tables::slot_of(effect.table(), &effect.key) {
                Some(slot) if self.cursor.follows(slot) => Destination::Slot(slot),
                // After a split, a shard has leftovers in slots that are no longer its own.
                _ => Destination::Nowhere,
            },
            Restore::Rebuilt => Destination::Nowhere,
            Restore::Merged => Destination::Collected,
            Restore::IntoCatalog(_) if is_needed_record => Destination::Collected,
            Restore::IntoDataShards(selects) | Restore::IntoCatalog(selects) => {
                if selects(&effect.key) {
                    Destination::Collected
                } else {
                    Destination::Nowhere
                }
            }
        })
    }

    /// Moves past an entry whose commands are loaded. Returns the shard that it splits off, if any,
    /// which begins with a copy of everything that was collected.
    fn pass(&mut self, entry: &LoggedProposal) -> Result<Option<OldShard>, Failure> {
        // The last effect stores the head, whose revision also counts the values that were deleted
        // since.
        if let Some(proposal) = &entry.proposal
            && let Some(last_effect) = proposal.effects.last()
        {
            self.note_revision(last_effect)?;
        }

        let Some(cursor) = self.cursor.pass(entry) else {
            return Ok(None);
        };
        Ok(Some(OldShard {
            cursor,
            ..self.clone()
        }))
    }

    /// Raises the revision if an effect stores the shard's head.
    fn note_revision(&mut self, effect: &Effect) -> Result<(), Failure> {
        if let Some(head) = ShardHead::stored_by(effect)? {
            self.revision = self.revision.max(head.revision);
        }
        Ok(())
    }
}
