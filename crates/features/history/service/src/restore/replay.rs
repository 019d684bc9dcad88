//! Loads all that follows the chunks of users' data: the logs, the sessions and the definitions.
//!
//! The logs' keys and pages go to the shards that have their slots now, as they are read. Sessions,
//! the progress of schedules and the catalog's definitions are collected in memory, and loaded
//! last. So each attempt reads the logs from their beginning, but only sends what is new.
//!
//! No transaction is cut in half. The logs are loaded up to just before the wanted moment, `survey`
//! reads what follows, and `cut` decides where each log ends, and which writes of committed
//! transactions must still be applied.
//!
//! Locks and commit records are not restored for the new shards to finish: their slots and shards
//! differ there, and they could bring back the names of erased users.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_archive::{ArchivedLog, base_of};
use cirrus_auth::Policy;
use cirrus_catalog as catalog;
use cirrus_catalog::backfills::{self, RestoredShard};
use cirrus_kv::tables::{self, Restore};
use cirrus_kv::{MemoryView, ShardHead, effect, restoring, revisions, schedules, sessions};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{
    Effect, LogCursor, LoggedProposal, SecurityRecord, ShardBackup, StoredAccess, StoredEncryption,
    StoredRestore, Table,
};
use cirrus_proto::v1::{ChangeAddress, Origin, SlotRange};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_routing::REQUEST_TIMEOUT;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::ClusterRestore;
use super::archive_keys::ArchiveKeys;
use super::attempt::Attempt;
use super::chunks::has_user_data;
use super::cut::{Cut, Ends, next_address, outstanding_writes};
use super::loader::{ANY_REVISION, Loader};
use super::plan::RestorePlan;
use super::protection::loses_protection;
use super::survey::{Needs, Survey};
use crate::past::excerpt::apply_copy;
use crate::transactions::ledger::Ledger;

const SHARDS_AT_ONCE: usize = 4;
/// For the sessions of one shard. It is far above their usual size, since a backup that exceeds it
/// cannot be restored.
const COLLECTED_BYTES_MAX: usize = 2 << 30;
/// How many torn transactions the origin names, and how many the layout stores in order to find
/// their users.
const TORN_IDS_SHOWN: usize = 100;
const TORN_IDS_STORED: usize = 2000;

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

/// One attempt's pass over the logs.
pub(super) struct Replay<'a> {
    pub(super) service: &'a ClusterRestore,
    pub(super) plan: &'a RestorePlan,
    pub(super) keys: &'a ArchiveKeys,
    pub(super) attempt: &'a Attempt<'a>,
}

impl<'a> Replay<'a> {
    /// Loads the rest of what the plan names. The chunks of users' data must be loaded already.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        // The archive may have grown since an earlier attempt, and would now give another cut.
        let stored_cut = self.attempt.job().cut;
        let old_shards = if stored_cut.is_empty() {
            self.load_to_new_cut().await?
        } else {
            let ends = Ends::before(&stored_cut);
            self.load_from_backup(LoadUntil::Cut(&ends)).await?
        };

        // The old cluster may have written more after the cut, and no version may be given twice.
        let mut highest_revision = self.finish_transactions(&old_shards).await?;
        for shard in &old_shards {
            highest_revision = highest_revision.max(shard.revision);
        }
        let now_ms = self.service.path.cluster.now_ms();
        let revision = revisions::above_lost_writes(highest_revision, now_ms);

        self.load_collected(&old_shards, revision).await
    }

    async fn loader(&self) -> Result<Loader<'a>, Failure> {
        Loader::new(&self.service.path.router, self.attempt.token().await)
    }

    /// Loads what was collected in memory: the progress of schedules, the sessions, the catalog's
    /// definitions, and the rights. Makes the data shards continue above `revision`.
    async fn load_collected(&self, old_shards: &[OldShard], revision: u64) -> Result<(), Failure> {
        let ClusterRestore { security, path, .. } = self.service;
        let old_catalog = catalog_among(old_shards)?;
        let (access, _) = catalog::record::<StoredAccess>(old_catalog)?;
        // If the old cluster checked rights and this one does not, clients will retry their
        // requests without credentials. Their sessions must then become anonymous.
        let become_anonymous =
            Policy::new(access.clone())?.is_enforced() && !security.checks_rights();
        // The old cluster may have begun to check rights only after the restore's start.
        let request = self.attempt.job().request.unwrap_or_default();
        if become_anonymous && !request.without_access_control {
            return Err(loses_protection(self.plan));
        }

        let mut loader = self.loader().await?;
        for schedule in catalog::schedules(old_catalog)? {
            if let Some(progress) = schedule_progress(old_shards, &schedule.name, &schedule.key) {
                let shard_id = loader.map.shard_of(&schedule.key);
                let opened = self.keys.open_effect(&progress)?;
                loader.push(shard_id, opened).await?;
            }
        }

        let new_shards: Vec<(u32, SlotRange)> = loader.map.shards().collect();
        for (shard_id, slots) in new_shards {
            let old_sessions = sessions_for(old_shards, slots);
            for effect in merge_sessions(old_sessions, become_anonymous, self.keys)? {
                loader.push(shard_id, effect).await?;
            }
            loader.send(shard_id, revision).await?;
        }

        let old_sessions = vec![old_catalog.table(Table::Sessions)];
        let mut effects = merge_sessions(old_sessions, become_anonymous, self.keys)?;
        let now_ms = self.service.path.cluster.now_ms();
        effects.extend(definitions_in(old_catalog, self.keys, now_ms)?);
        effects.extend(self.backfills_of(old_catalog, old_shards)?);
        for effect in effects {
            loader.push(CATALOG_SHARD, effect).await?;
        }
        let catalog_index = loader.send(CATALOG_SHARD, ANY_REVISION).await?;
        path.router
            .propagate(catalog_index, Instant::now() + REQUEST_TIMEOUT)
            .await?;

        let had_access_record = access.version != 0;
        if had_access_record {
            security
                .restore_access(&access, Instant::now() + REQUEST_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Returns the effects that store the backfills that had not finished.
    fn backfills_of(
        &self,
        old_catalog: &MemoryView,
        old_shards: &[OldShard],
    ) -> Result<Vec<Effect>, Failure> {
        let mut data_shards = Vec::new();
        for shard in old_shards {
            if let Some(slots) = shard.cursor.slots {
                let state = &shard.collected;
                data_shards.push(RestoredShard { slots, state });
            }
        }
        let request = self.attempt.job().request;
        let stops = request.is_some_and(|request| request.pause_timers);
        backfills::restore(&catalog::Committed(old_catalog), &data_shards, stops)
    }

    /// Finds a cut that keeps transactions whole, stores it, and loads the logs up to there.
    /// Returns the old shards at that cut.
    async fn load_to_new_cut(&self) -> Result<Vec<OldShard>, Failure> {
        let mut settled = self.load_from_backup(LoadUntil::Settled).await?;
        let cut = find_cut(self.plan, &mut settled).await?;

        let torn_ids = cut.torn.iter().copied();
        let origin = Origin {
            at_ms: self.plan.origin.at_ms.min(cut.complete_until_ms),
            torn_transaction_count: cut.torn.len() as u64,
            torn_transaction_ids: torn_ids.clone().take(TORN_IDS_SHOWN).collect(),
            ..self.plan.origin.clone()
        };
        let store_cut = |job: &mut StoredRestore| {
            job.cut = cut.ends.first_addresses_left_out();
            job.torn_transaction_ids = torn_ids.take(TORN_IDS_STORED).collect();
            job.origin = Some(origin);
        };
        self.attempt.advance(None, store_cut).await?;

        let loading: Vec<_> = settled
            .into_iter()
            .map(|shard| self.load_logs(shard, LoadUntil::Cut(&cut.ends)))
            .collect();
        futures::stream::iter(loading)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await
    }

    /// Loads all logs from the backup on. Returns the backup's shards, and those that were split
    /// off them.
    async fn load_from_backup(&self, until: LoadUntil<'_>) -> Result<Vec<OldShard>, Failure> {
        let shards = self.plan.manifest.shards.iter();
        let loading: Vec<_> = shards.map(|shard| self.load_shard(shard, until)).collect();
        futures::stream::iter(loading)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_concat()
            .await
    }

    /// Collects what a shard's base has besides users' data, and then loads its log.
    async fn load_shard(
        &self,
        backup: &ShardBackup,
        until: LoadUntil<'_>,
    ) -> Result<Vec<OldShard>, Failure> {
        let (base, cursor) = base_of(backup);
        let needs = match until {
            LoadUntil::Settled => Some(Needs::after(self.plan.settled_ms())),
            LoadUntil::Cut(_) => None,
        };
        let mut shard = OldShard {
            cursor,
            needs,
            ..OldShard::default()
        };

        for chunk in &base.chunks {
            if !has_user_data(chunk) {
                let pairs = self.plan.archive.read_chunk(&base, chunk).await?;
                shard.collect(&pairs)?;
            }
        }
        self.load_logs(shard, until).await
    }

    /// Loads a shard's log, and those of the shards that were split off it. Returns all these
    /// shards.
    async fn load_logs(
        &self,
        first: OldShard,
        until: LoadUntil<'_>,
    ) -> Result<Vec<OldShard>, Failure> {
        let mut loader = self.loader().await?;
        let mut log = ArchivedLog::new(self.plan.archive.clone());
        let mut pending = vec![first];
        let mut loaded = Vec::new();
        while let Some(mut shard) = pending.pop() {
            let children = self
                .load_log(&mut shard, until, &mut log, &mut loader)
                .await?;
            // This must be noted before any progress of the children. Otherwise, the next attempt
            // could send this shard's older values again, and skip their newer ones.
            self.flush(&shard.cursor, &mut loader).await?;
            pending.extend(children);
            loaded.push(shard);
        }
        Ok(loaded)
    }

    /// Loads one shard's log, up to the first command that `until` leaves out. Returns the shards
    /// that were split off on the way, as they were then.
    async fn load_log(
        &self,
        shard: &mut OldShard,
        until: LoadUntil<'_>,
        log: &mut ArchivedLog,
        loader: &mut Loader<'_>,
    ) -> Result<Vec<OldShard>, Failure> {
        let plan = self.plan;
        let shard_id = shard.cursor.shard_id;
        let loaded_index = self.attempt.job().loaded_index(shard_id);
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
                        shard.collect_sessions(entry, command.address.number as usize)?;
                        return Ok(children);
                    }
                    shard.collect_command(&command)?;
                    if entry.index > loaded_index {
                        loader
                            .push_user_data(command.effects, &shard.cursor, self.keys)
                            .await?;
                    }
                }
                shard.collect_sessions(entry, command_count)?;
                if let Some(child) = shard.pass(entry)? {
                    children.push(child);
                }
            }
            shard.cursor.finish(&segment);
            self.flush(&shard.cursor, loader).await?;
        }
        Ok(children)
    }

    /// Sends all waiting effects, and notes that a shard's log is loaded up to its cursor.
    async fn flush(&self, cursor: &LogCursor, loader: &mut Loader<'_>) -> Result<(), Failure> {
        loader.flush().await?;
        self.attempt.note_progress(|job| {
            let loaded_index = job.loaded_indexes.entry(cursor.shard_id).or_default();
            *loaded_index = cursor.index.max(*loaded_index);
        });
        Ok(())
    }

    /// Applies the committed writes whose unlocks were still outstanding at the cut. Returns the
    /// highest of their versions.
    async fn finish_transactions(&self, old_shards: &[OldShard]) -> Result<u64, Failure> {
        let mut loader = self.loader().await?;
        let mut ledgers = Vec::new();
        for shard in old_shards {
            // The catalog has no slots, and no part in transactions.
            if let Some(slots) = shard.cursor.slots {
                ledgers.push((slots, &shard.ledger));
            }
        }

        let mut highest_version = 0;
        for (slot, write) in outstanding_writes(&ledgers) {
            let opened = self.keys.open_effect(write)?;
            if opened.table() == Table::Data
                && let Some(value) = restoring::value_of(&opened)?
            {
                highest_version = highest_version.max(value.version);
            }
            let shard_id = loader.shard_of(slot);
            loader.push(shard_id, opened).await?;
        }

        loader.flush().await?;
        Ok(highest_version)
    }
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
        .ok_or_else(|| {
            Failure::new(
                Reason::ArchiveDamaged,
                "the backup lacks the catalog (the cluster's metadata); run `cirrus backup \
                 verify`, and choose another backup",
            )
        })?;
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
    keys: &ArchiveKeys,
) -> Result<Vec<Effect>, Failure> {
    let mut effects = sessions::merge(tables, become_anonymous)?;
    effects.retain(|effect| {
        let reply = effect::value_after(effect).filter(|_| sessions::is_reply_key(&effect.key));
        reply.is_none_or(|stored| keys.keeps_reply(stored))
    });
    Ok(effects)
}

/// Returns the effects that store a catalog's definitions, and what holds back its timers. The
/// latter loses the names of the users who were erased later.
fn definitions_in(
    old_catalog: &MemoryView,
    keys: &ArchiveKeys,
    now_ms: u64,
) -> Result<Vec<Effect>, Failure> {
    let (old_record, _) = catalog::record::<StoredEncryption>(old_catalog)?;
    let ring = keys.ring();
    let is_erased = |user: &[u8]| {
        ring.as_ref().is_some_and(|ring| {
            let leaf = ring.leaf(user);
            let old_generation = old_record.generations.get(&leaf).copied();
            ring.generation(leaf) > old_generation.unwrap_or(0)
        })
    };

    let mut effects = Vec::new();
    for (key, stored) in old_catalog.table(Table::Catalog) {
        if tables::is_restored_in_catalog(key)
            && !key.starts_with(tables::BACKFILLS_PREFIX.as_bytes())
            && let Some(kept) =
                cirrus_timer_engine::controls::without_users(key, stored, &is_erased)?
        {
            effects.push(keys.open_effect(&effect::put(Table::Catalog, key.clone(), kept))?);
        }
    }

    if let Some(ring) = &ring {
        let salt = Bytes::copy_from_slice(ring.salt());
        let erasures = catalog::erasure_times::inherit(&old_record, &keys.record, salt, now_ms);
        effects.extend(erasures);
    }
    Ok(effects)
}

/// Whether an entry of the old cluster's state goes into memory, from where it is loaded last.
fn is_collected(effect: &Effect) -> Result<bool, Failure> {
    let Some(description) = tables::describe(effect.table()) else {
        let text = "the backup contains a kind of data that this version of Cirrus does not know; \
                    restore with the version that wrote the backup, or a newer version";
        return Err(Failure::new(Reason::ArchiveDamaged, text));
    };

    // The roles and accounts are not copied like definitions. They are collected because
    // `load_collected` passes them to `restore_access`. Nor is the record of erasures, from which
    // `definitions_in` learns who was erased only after the restored moment.
    let is_needed_record = effect.key == SecurityRecord::Access.key()
        || effect.key == SecurityRecord::Encryption.key();

    Ok(match description.restore {
        Restore::BySlot | Restore::Rebuilt => false,
        Restore::Merged => true,
        Restore::IntoCatalog(_) if is_needed_record => true,
        Restore::IntoDataShards(selects) | Restore::IntoCatalog(selects) => selects(&effect.key),
    })
}

impl OldShard {
    /// Collects what is loaded last, among the pairs of a chunk or the effects of a command. The
    /// values stay encrypted, since only its encryption tells which user a reply belongs to.
    fn collect(&mut self, effects: &[Effect]) -> Result<(), Failure> {
        self.ledger.apply(effects)?;
        if let Some(needs) = &mut self.needs {
            needs.add_commits(effects, None)?;
        }

        for effect in effects {
            if is_collected(effect)? {
                apply_copy(
                    &mut self.collected,
                    effect,
                    &mut self.collected_bytes,
                    COLLECTED_BYTES_MAX,
                )?;
            }
            self.note_revision(effect)?;
        }
        Ok(())
    }

    fn collect_command(&mut self, command: &LoggedCommand<'_>) -> Result<(), Failure> {
        self.collect(command.effects)?;
        match &mut self.needs {
            Some(needs) => needs.add_unlock(command, None),
            None => Ok(()),
        }
    }

    /// Collects the sessions that an entry stores behind its commands, as they were after the first
    /// `command_count` ones.
    fn collect_sessions(
        &mut self,
        entry: &LoggedProposal,
        command_count: usize,
    ) -> Result<(), Failure> {
        let Some(proposal) = &entry.proposal else {
            return Ok(());
        };
        self.collect(&sessions::effects_after(proposal, command_count)?)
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
