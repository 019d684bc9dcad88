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

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cirrus_archive::{ArchivedLog, Stores, base_of};
use cirrus_auth::Policy;
use cirrus_catalog as catalog;
use cirrus_control_plane::RestoreLock;
use cirrus_encryption::Keys;
use cirrus_kv::tables::{self, Restore, UserData, is_definition};
use cirrus_kv::{MemoryView, ShardHead, effect, restoring, revisions, schedules, sessions};
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{
    Effect, LogCursor, ReadState, SecurityRecord, ShardBackup, StoredAccess, StoredEncryption,
    Table,
};
use cirrus_proto::v1::{ChangeAddress, Origin, RestoreRequest, SlotRange};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT, ReplicaReader, Router};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use self::cut::{next_address, unreleased_writes};
use self::erasures::latest_erasures;
use self::loader::Loader;
use self::plan::RestorePlan;
use self::survey::{Needs, Survey};
use crate::past::excerpt::keep;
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
struct Collected {
    cursor: LogCursor,
    data: MemoryView,
    bytes: usize,
    revision: u64,
    ledger: Ledger,
    /// Collected until the survey takes them.
    needs: Option<Needs>,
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
        self.cluster.check_has_history()?;
        // Without this, the cluster would be closed, and could neither be filled nor opened again.
        let with_cause = |failure: Failure| Failure {
            message: self.security.not_ready().unwrap_or(failure.message),
            ..failure
        };
        self.keys.ring().map_err(with_cause)?;
        let plan = RestorePlan::new(&self.stores, &request).await?;
        let token = self.close_for_restore().await?;
        let loading = async {
            let origin = self.load(&plan, token, progress).await?;
            let loader = Loader::new(&self.router, token)?;
            let timer_count =
                timers::count_and_pause(&self.reader, &self.keys, loader, request.pause_timers)
                    .await?;
            if timer_count > 0 {
                self.cluster
                    .check_feature_level(cirrus_proto::feature_level::TRANSACTIONS)?;
            }
            Ok(Origin {
                timer_count,
                ..origin
            })
        };
        let loaded = tokio::select! {
            loaded = loading => loaded,
            () = cancelled => Err(Failure::new(Reason::ChangeRefused, "the restore was cancelled")),
        };
        let origin = match loaded {
            Ok(origin) => origin,
            Err(failure) => {
                let outcome = match self.clear(token, 0).await {
                    Ok(()) => "The cluster is empty again".to_owned(),
                    Err(other) => format!(
                        "The cluster could not be emptied ({}): repeat the restore",
                        other.message
                    ),
                };
                return Err(Failure {
                    message: format!("{}. {outcome}", failure.message),
                    ..failure
                });
            }
        };
        self.lock
            .change_token(token, 0, Some(origin.clone()))
            .await?;
        Ok(origin)
    }

    /// Makes the cluster refuse other requests, and returns the restore's token. Removes what an
    /// interrupted restore has left.
    async fn close_for_restore(&self) -> Result<u64, Failure> {
        let earlier = self.lock.token().await?;
        let token = new_token();
        if earlier == 0 {
            // A cluster with data must not be closed even for a moment. But a client may write just
            // before it closes.
            self.check_empty().await?;
            self.lock.change_token(0, token, None).await?;
            if let Err(failure) = self.check_empty().await {
                return self
                    .lock
                    .change_token(token, 0, None)
                    .await
                    .and(Err(failure));
            }
        } else {
            self.clear(earlier, token).await?;
        }
        Ok(token)
    }

    /// Empties the cluster between two tokens. It uses a third one, so that no late command loads
    /// or clears something afterwards.
    async fn clear(&self, from: u64, to: u64) -> Result<(), Failure> {
        let clearing = new_token();
        self.lock.change_token(from, clearing, None).await?;
        Loader::new(&self.router, clearing)?.clear().await?;
        self.lock.change_token(clearing, to, None).await
    }

    async fn check_empty(&self) -> Result<(), Failure> {
        let of_data = (1..=self.router.shard_count())
            .flat_map(|shard_id| tables::with_user_data().map(move |table| (shard_id, table)));
        for (shard_id, table) in of_data
            .chain([(CATALOG_SHARD, Table::Catalog)])
            .collect::<Vec<_>>()
        {
            let request = ReadState {
                table: table.into(),
                ..ReadState::default()
            };
            let pairs = self.reader.read_state(shard_id, request).await?.pairs;
            let what = match tables::user_data(table) {
                Some(UserData::Keys) if !pairs.is_empty() => "keys",
                Some(UserData::Databases) if !pairs.is_empty() => "databases",
                None if pairs.iter().any(|pair| is_definition(&pair.key)) => {
                    "or has had libraries or schemas"
                }
                Some(UserData::Keys | UserData::Databases) | None => continue,
            };
            let text = format!(
                "this cluster has {what}. Restore into a new cluster, or use `cirrus \
                 restore-user` for single users"
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }
        Ok(())
    }

    async fn load(
        &self,
        plan: &RestorePlan,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<Origin, Failure> {
        if self.keys.encrypts() {
            self.security
                .inherit_key_ring(&latest_erasures(&plan.archive).await?)
                .await?;
        }
        let bases = plan.manifest.shards.iter().flat_map(|shard| &shard.base);
        progress.total_bytes.store(
            bases
                .flat_map(|base| &base.chunks)
                .map(|chunk| chunk.bytes)
                .sum(),
            Ordering::Relaxed,
        );
        let (collected, origin) = self.load_to_cut(plan, token, progress).await?;
        let known_revision = self.finish_transactions(&collected, token).await?;
        let known_revision = collected
            .iter()
            .map(|shard| shard.revision)
            .fold(known_revision, u64::max);
        let revision = revisions::above_lost_writes(known_revision, self.cluster.now_ms());
        let catalog = collected
            .iter()
            .find(|shard| shard.cursor.shard_id == CATALOG_SHARD);
        let catalog = &catalog
            .ok_or_else(|| Failure::new(Reason::ArchiveDamaged, "the manifest lacks the catalog"))?
            .data;
        let access = catalog::record::<StoredAccess>(catalog)?.0;
        let become_anonymous =
            Policy::new(access.clone())?.is_enforced() && !self.security.checks_rights();

        let mut loader = Loader::new(&self.router, token)?;
        for schedule in catalog::schedules(catalog)? {
            let slot = SlotRange::of_key(&schedule.key);
            let name = Some(schedule.name.as_bytes());
            // Both halves of a split keep a schedule's progress, but only the half with its key
            // updates it.
            let meta = collected
                .iter()
                .find(|shard| shard.cursor.follows(slot))
                .map(|shard| shard.data.table(Table::Meta));
            let found = meta.and_then(|meta| {
                meta.iter()
                    .find(|(key, _)| schedules::name_of_progress(key) == name)
            });
            if let Some((key, stored)) = found {
                loader
                    .push(
                        loader.map.shard_of(&schedule.key),
                        effect::put(Table::Meta, key.clone(), stored.clone()),
                    )
                    .await?;
            }
        }
        for (shard_id, slots) in loader.map.shards().collect::<Vec<_>>() {
            let overlaps = |shard: &&Collected| {
                shard
                    .cursor
                    .slots
                    .is_some_and(|old| old.first <= slots.last && slots.first <= old.last)
            };
            let tables = collected
                .iter()
                .filter(overlaps)
                .map(|shard| shard.data.table(Table::Sessions));
            let merged = sessions::merge(tables, become_anonymous)?;
            for effect in merged {
                loader.push(shard_id, effect).await?;
            }
            loader.send(shard_id, revision).await?;
        }
        let mut effects = sessions::merge([catalog.table(Table::Sessions)], become_anonymous)?;
        effects.extend(
            catalog
                .table(Table::Catalog)
                .iter()
                .filter(|(key, _)| is_definition(key))
                .map(|(key, stored)| effect::put(Table::Catalog, key.clone(), stored.clone())),
        );
        for effect in effects {
            loader.push(CATALOG_SHARD, effect).await?;
        }
        let catalog_index = loader.send(CATALOG_SHARD, 0).await?;
        self.router
            .fence(catalog_index, Instant::now() + REQUEST_TIMEOUT)
            .await?;
        if access.version != 0 {
            self.security
                .restore_access(&access, Instant::now() + REQUEST_TIMEOUT)
                .await?;
        }
        Ok(origin)
    }

    /// Loads the bases and the logs. Returns the old shards at the cut, and what the cut amounts
    /// to.
    async fn load_to_cut(
        &self,
        plan: &RestorePlan,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<(Vec<Collected>, Origin), Failure> {
        let loading: Vec<_> = plan
            .manifest
            .shards
            .iter()
            .map(|shard| self.load_settled(plan, shard, token, progress))
            .collect();
        let mut settled: Vec<Collected> = futures::stream::iter(loading)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await?;
        let mut survey = Survey::default();
        for shard in &mut settled {
            let backed_up_ms = plan
                .backed_up(shard.cursor.shard_id)
                .map_or(0, |included| included.clock_ms);
            let loaded_ms = plan
                .settled_ms()
                .max(backed_up_ms)
                .max(shard.cursor.clock_ms);
            survey.add_loaded(
                &shard.cursor,
                loaded_ms,
                &shard.ledger,
                shard.needs.take().unwrap_or_default(),
            );
            survey
                .read(plan, shard.cursor, shard.ledger.clone())
                .await?;
        }
        let cut = survey.cut();
        let to_cut = |_| |address, _| cut.ends.include(address);
        let loading: Vec<_> = settled
            .into_iter()
            .map(|shard| self.load_log(plan, shard, token, to_cut))
            .collect();
        let collected = futures::stream::iter(loading)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await?;
        let origin = Origin {
            at_ms: plan.origin.at_ms.min(cut.complete_until_ms),
            torn_transaction_count: cut.torn.len() as u64,
            torn_transaction_ids: cut.torn.iter().copied().take(TORN_IDS_MAX).collect(),
            ..plan.origin.clone()
        };
        Ok((collected, origin))
    }

    /// Loads a shard of the backup, and its log as far as no cut can leave it out.
    async fn load_settled(
        &self,
        plan: &RestorePlan,
        shard: &ShardBackup,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<Vec<Collected>, Failure> {
        let (base, cursor) = base_of(shard);
        let mut loader = Loader::new(&self.router, token)?;
        let mut first = Collected {
            cursor,
            needs: Some(Needs::after(plan.settled_ms())),
            ..Collected::default()
        };
        for chunk in &base.chunks {
            first
                .take(
                    &plan.archive.read_chunk(&base, chunk).await?,
                    &self.keys,
                    &mut loader,
                )
                .await?;
            loader.flush().await?;
            progress
                .read_bytes
                .fetch_add(chunk.bytes, Ordering::Relaxed);
        }
        self.load_log(plan, first, token, |shard_id| {
            plan.includes(shard_id, plan.settled_ms())
        })
        .await
    }

    /// Loads a shard's log, and those of the shards that were split off it. `test_for` returns a
    /// test for a shard's commands with their times. The log ends at the first one that fails it.
    async fn load_log<Includes: Fn(ChangeAddress, u64) -> bool>(
        &self,
        plan: &RestorePlan,
        first: Collected,
        token: u64,
        test_for: impl Fn(u32) -> Includes,
    ) -> Result<Vec<Collected>, Failure> {
        let mut loader = Loader::new(&self.router, token)?;
        let mut open = vec![first];
        let mut done = Vec::new();
        let mut log = ArchivedLog::new(plan.archive.clone());
        while let Some(mut shard) = open.pop() {
            let shard_id = shard.cursor.shard_id;
            let includes = test_for(shard.cursor.shard_id);
            'log: while includes(next_address(&shard.cursor), shard.cursor.clock_ms) {
                let Some(segment) = plan.read(&mut log, &shard.cursor).await? else {
                    break;
                };
                for entry in &segment.entries {
                    for command in entry.commands(shard_id).collect::<Vec<_>>() {
                        if !includes(command.address, command.at_ms) {
                            break 'log;
                        }
                        shard.take(command.effects, &self.keys, &mut loader).await?;
                        shard
                            .needs
                            .as_mut()
                            .map(|needs| needs.add_release(&command, None))
                            .transpose()?;
                    }
                    // The last effect stores the head, whose revision also counts the values that
                    // were deleted since.
                    let effects = entry
                        .proposal
                        .as_ref()
                        .map_or(&[][..], |proposal| &proposal.effects);
                    effects
                        .last()
                        .map(|head| shard.note_head(head))
                        .transpose()?;
                    if let Some(cursor) = shard.cursor.pass(entry) {
                        open.push(Collected {
                            cursor,
                            ..shard.clone()
                        });
                    }
                }
                shard.cursor.finish(&segment);
                loader.flush().await?;
            }
            loader.flush().await?;
            done.push(shard);
        }
        Ok(done)
    }

    /// Applies the writes that committed transactions had not released at the cut. Returns the
    /// highest of their versions.
    async fn finish_transactions(
        &self,
        collected: &[Collected],
        token: u64,
    ) -> Result<u64, Failure> {
        let mut loader = Loader::new(&self.router, token)?;
        let mut revision = 0;
        let shards: Vec<_> = collected
            .iter()
            .filter_map(|shard| Some((shard.cursor.slots?, &shard.ledger)))
            .collect();
        for (slot, write) in unreleased_writes(&shards) {
            let opened = self.keys.open_effect(write).map_err(with_key_ring)?;
            if opened.table() == Table::Data {
                revision =
                    revision.max(restoring::value_of(&opened)?.map_or(0, |value| value.version));
            }
            loader
                .push(loader.map.find(slot.first).0, opened.into_owned())
                .await?;
        }
        loader.flush().await.map(|()| revision)
    }
}

fn with_key_ring(failure: Failure) -> Failure {
    let text = format!(
        "{}. An encrypted backup needs a cluster that was created with its latest key ring",
        failure.message
    );
    Failure::new(Reason::ChangeRefused, text)
}

impl Collected {
    async fn take(
        &mut self,
        effects: &[Effect],
        keys: &Keys,
        loader: &mut Loader<'_>,
    ) -> Result<(), Failure> {
        self.ledger.apply(effects)?;
        self.needs
            .as_mut()
            .map(|needs| needs.add_commits(effects, None))
            .transpose()?;
        for effect in effects {
            let unknown = || {
                Failure::new(
                    Reason::ArchiveDamaged,
                    "the archive has a table that this version lacks",
                )
            };
            let (slot, is_kept) = match tables::describe(effect.table())
                .ok_or_else(unknown)?
                .restore
            {
                Restore::Rebuilt => (None, false),
                Restore::BySlot => (tables::slot_of(effect.table(), &effect.key), false),
                Restore::Merged => (None, true),
                Restore::IntoDataShards(selects) => (None, selects(&effect.key)),
                Restore::IntoCatalog(selects) => (
                    None,
                    selects(&effect.key) || effect.key == SecurityRecord::Access.key(),
                ),
            };
            let opened = keys.open_effect(effect).map_err(with_key_ring)?;
            // Nothing says whose a plain reply is, so no erasure would reach it. Its request id
            // still prevents a repetition.
            let is_unerasable = keys.encrypts()
                && effect.table() == Table::Sessions
                && sessions::is_reply_key(&effect.key)
                && matches!(&effect.change, Some(Change::Put(stored)) if !cirrus_encryption::is_sealed(stored));
            if let Some(slot) = slot.filter(|slot| self.cursor.follows(*slot)) {
                loader
                    .push(loader.map.find(slot.first).0, opened.into_owned())
                    .await?;
            } else if is_kept && !is_unerasable {
                // A reply stays sealed, since only its seal says whose it is.
                keep(&mut self.data, effect, &mut self.bytes, COLLECTED_BYTES_MAX)?;
            }
            self.note_head(effect)?;
        }
        Ok(())
    }

    fn note_head(&mut self, effect: &Effect) -> Result<(), Failure> {
        self.revision = self
            .revision
            .max(ShardHead::stored_by(effect)?.map_or(0, |head| head.revision));
        Ok(())
    }
}
