//! Fills an empty cluster from an archive, whatever the numbers of nodes and shards on either side.
//!
//! Keys and pages go to the shards that have their slots now, as they are read. Sessions, the progress of schedules and the catalog's
//! definitions are collected in memory, and loaded last. While the layout names a restore, the shards refuse all other requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_access::Policy;
use cirrus_archive::{ArchivedLog, base_of};
use cirrus_engine::{MemoryView, ShardHead, effect, revisions, schedules, sessions};
use cirrus_evaluator::catalog::{self, CATALOG_SHARD, is_definition};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{
    Command, Effect, LogCursor, ReadState, SecurityRecord, ShardBackup, StoredAccess, Table, history_request,
};
use cirrus_proto::v1::{Origin, RestoreRequest, SlotRange};
use cirrus_proto::{Failure, Reason, time_with_ms};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::erasures::latest_erasures;
use super::excerpt::keep;
use super::loader::Loader;
use super::new_token;
use super::replicas::REQUEST_BOUND;
use super::restore_plan::RestorePlan;
use crate::node::ClusterNode;

const SHARDS_AT_ONCE: usize = 4;
/// For the sessions of one shard. It is far above their usual size, since a backup that exceeds it cannot be restored.
const COLLECTED_BYTES_MAX: usize = 2 << 30;
/// This is so long that clients report the failure instead of trying again.
const CLOSED_RETRY_DELAY: Duration = Duration::from_secs(5);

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
}

impl ClusterNode {
    /// Refuses a command or, with `None`, a read while the cluster is being restored. Refuses the commands of any other restore.
    pub(crate) fn check_open(&self, command: Option<&Command>) -> Result<(), Failure> {
        let token = self.restore_token.load(Ordering::Relaxed);
        match command.and_then(|command| command.kind.as_ref()) {
            Some(Kind::Load(load)) if token == 0 || load.restore_token != token => Err(Failure::new(
                Reason::NotReady,
                "the cluster does not expect this restore; another one may have replaced it",
            )),
            _ if token == 0 => Ok(()),
            Some(
                Kind::Load(_)
                | Kind::RegisterNode(_)
                | Kind::ChangeLayout(_)
                | Kind::ChangeBackups(_)
                | Kind::ReplaceRecord(_)
                | Kind::RequireCatalog(_),
            ) => Ok(()),
            _ => Err(Failure::new(Reason::NotReady, "the cluster is being restored").retry_after(CLOSED_RETRY_DELAY)),
        }
    }

    /// Restores an archive. If that fails, or `cancelled` completes first, empties the cluster again.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the cluster is not empty; INVALID_FIELD, HISTORY_PURGED, ARCHIVE_UNAVAILABLE, ARCHIVE_DAMAGED; those of commands.
    pub async fn restore(
        &self,
        request: RestoreRequest,
        progress: &RestoreProgress,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Origin, Failure> {
        self.check_has_history()?;
        // Without this, the cluster would be closed, and could neither be filled nor opened again.
        let with_cause =
            |failure: Failure| Failure { message: self.security_not_ready().unwrap_or(failure.message), ..failure };
        self.evaluators.rights().keys().ring().map_err(with_cause)?;
        let plan = RestorePlan::new(&self.config.stores, &request).await?;
        let token = self.close_for_restore().await?;
        let loaded = tokio::select! {
            loaded = self.load(&plan, token, progress) => loaded,
            () = cancelled => Err(Failure::new(Reason::ChangeRefused, "the restore was cancelled")),
        };
        if let Err(failure) = loaded {
            let outcome = match self.clear(token, 0).await {
                Ok(()) => "The cluster is empty again".to_owned(),
                Err(other) => format!("The cluster could not be emptied ({}): repeat the restore", other.message),
            };
            return Err(Failure { message: format!("{}. {outcome}", failure.message), ..failure });
        }
        self.change_token(token, 0, Some(plan.origin.clone())).await?;
        Ok(plan.origin)
    }

    /// Makes the cluster refuse other requests, and returns the restore's token. Removes what an interrupted restore has left.
    async fn close_for_restore(&self) -> Result<u64, Failure> {
        self.catch_up(Instant::now() + REQUEST_BOUND).await?;
        let (earlier, token) = (self.layout().restore_token(), new_token());
        if earlier == 0 {
            // A cluster with data must not be closed even for a moment. But a client may write just before it closes.
            self.check_empty().await?;
            self.change_token(0, token, None).await?;
            if let Err(failure) = self.check_empty().await {
                return self.change_token(token, 0, None).await.and(Err(failure));
            }
        } else {
            self.clear(earlier, token).await?;
        }
        Ok(token)
    }

    /// Empties the cluster between two tokens. It uses a third one, so that no late command loads or clears something afterwards.
    async fn clear(&self, from: u64, to: u64) -> Result<(), Failure> {
        let clearing = new_token();
        self.change_token(from, clearing, None).await?;
        Loader::new(self, clearing)?.clear().await?;
        self.change_token(clearing, to, None).await
    }

    /// Replaces the token in the layout, and waits until the nodes know it.
    async fn change_token(&self, from: u64, to: u64, origin: Option<Origin>) -> Result<(), Failure> {
        let deadline = Instant::now() + REQUEST_BOUND;
        self.change_layout(false, deadline, move |draft| {
            let refused = |text: &str| Err(Failure::new(Reason::ChangeRefused, text));
            if ![from, to].contains(&draft.layout.restore_token()) {
                return refused("another restore has begun");
            }
            if from == 0 && !draft.layout.planned_splits.is_empty() {
                return refused("shards are being split: wait until `cirrus cluster plan` shows no splits");
            }
            draft.events.extend(match &origin {
                Some(Origin { url, at_ms, .. }) => Some(format!("restored from {url}, up to {}", time_with_ms(*at_ms))),
                None if from == 0 => Some("a restore has begun".to_owned()),
                None => (to == 0).then(|| "the restore was undone".to_owned()),
            });
            let branch = draft.layout.branch_mut();
            (branch.restore_token, branch.origin) = (to, origin.clone().or(branch.origin.take()));
            Ok(())
        })
        .await?;
        self.await_nodes(deadline, |answer| answer.restore_token == to).await;
        Ok(())
    }

    async fn check_empty(&self) -> Result<(), Failure> {
        let of_data = (1..=self.shard_count()).flat_map(|shard_id| [(shard_id, Table::Data), (shard_id, Table::Sql)]);
        for (shard_id, table) in of_data.chain([(CATALOG_SHARD, Table::Catalog)]).collect::<Vec<_>>() {
            let request = history_request::Kind::ReadState(ReadState { table: table.into(), ..ReadState::default() });
            let pairs = self.ask_leader(shard_id, request).await?.page.unwrap_or_default().pairs;
            let what = match table {
                Table::Data if !pairs.is_empty() => "keys",
                Table::Sql if !pairs.is_empty() => "databases",
                Table::Catalog if pairs.iter().any(|pair| is_definition(&pair.key)) => {
                    "or has had libraries or schemas"
                }
                _ => continue,
            };
            let text = format!(
                "this cluster has {what}. Restore into a new cluster, or use `cirrus restore-user` for single users"
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }
        Ok(())
    }

    async fn load(&self, plan: &RestorePlan, token: u64, progress: &RestoreProgress) -> Result<(), Failure> {
        if self.evaluators.rights().keys().encrypts() {
            self.inherit_key_ring(&latest_erasures(&plan.archive).await?).await?;
        }
        let bases = plan.manifest.shards.iter().flat_map(|shard| &shard.base);
        progress
            .total_bytes
            .store(bases.flat_map(|base| &base.chunks).map(|chunk| chunk.bytes).sum(), Ordering::Relaxed);
        let loading: Vec<_> =
            plan.manifest.shards.iter().map(|shard| self.load_shard(plan, shard, token, progress)).collect();
        let collected: Vec<Collected> =
            futures::stream::iter(loading).buffer_unordered(SHARDS_AT_ONCE).try_concat().await?;
        let known_revision = collected.iter().map(|shard| shard.revision).max().unwrap_or(0);
        let revision = revisions::above_lost_writes(known_revision, self.now_ms());
        let catalog = collected.iter().find(|shard| shard.cursor.shard_id == CATALOG_SHARD);
        let catalog =
            &catalog.ok_or_else(|| Failure::new(Reason::ArchiveDamaged, "the manifest lacks the catalog"))?.data;
        let access = catalog::record::<StoredAccess>(catalog)?.0;
        let become_anonymous =
            Policy::new(access.clone())?.is_enforced() && !self.evaluators.rights().policy().is_enforced();

        let mut loader = Loader::new(self, token)?;
        for schedule in catalog::schedules(catalog)? {
            let (slot, name) = (SlotRange::of_key(&schedule.key), Some(schedule.name.as_bytes()));
            // Both halves of a split keep a schedule's progress, but only the half with its key updates it.
            let meta =
                collected.iter().find(|shard| shard.cursor.follows(slot)).map(|shard| shard.data.table(Table::Meta));
            let found = meta.and_then(|meta| meta.iter().find(|(key, _)| schedules::name_of_progress(key) == name));
            if let Some((key, stored)) = found {
                loader
                    .push(loader.map.shard_of(&schedule.key), effect::put(Table::Meta, key.clone(), stored.clone()))
                    .await?;
            }
        }
        for (shard_id, slots) in loader.map.shards().collect::<Vec<_>>() {
            let overlaps = |shard: &&Collected| {
                shard.cursor.slots.is_some_and(|old| old.first <= slots.last && slots.first <= old.last)
            };
            let tables = collected.iter().filter(overlaps).map(|shard| shard.data.table(Table::Sessions));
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
        self.fence(catalog_index, Instant::now() + REQUEST_BOUND).await?;
        match access.version {
            0 => Ok(()),
            _ => self.restore_access(&access, Instant::now() + REQUEST_BOUND).await,
        }
    }

    /// Loads a shard of the backup, and the shards that were split off it afterwards.
    async fn load_shard(
        &self,
        plan: &RestorePlan,
        shard: &ShardBackup,
        token: u64,
        progress: &RestoreProgress,
    ) -> Result<Vec<Collected>, Failure> {
        let ((base, cursor), mut loader) = (base_of(shard), Loader::new(self, token)?);
        let mut first = Collected { cursor, ..Collected::default() };
        for chunk in &base.chunks {
            first.take(&plan.archive.read_chunk(&base, chunk).await?, &mut loader).await?;
            loader.flush().await?;
            progress.read_bytes.fetch_add(chunk.bytes, Ordering::Relaxed);
        }
        let (mut open, mut done, mut log) = (vec![first], Vec::new(), ArchivedLog::new(plan.archive.clone()));
        while let Some(mut shard) = open.pop() {
            let (shard_id, includes) = (shard.cursor.shard_id, plan.includes(shard.cursor.shard_id));
            'log: while !plan.ends_at(&shard.cursor) {
                let segment = match log.read(&shard.cursor, 0).await {
                    Ok(Some(segment)) => segment,
                    Ok(None) | Err(Failure { reason: Reason::HistoryPurged, .. })
                        if plan.ends_before_gap(&shard.cursor) =>
                    {
                        break;
                    }
                    Ok(None) => {
                        plan.check_last(&shard.cursor)?;
                        break;
                    }
                    Err(failure) => return Err(with_remedy(failure)),
                };
                for entry in &segment.entries {
                    for command in entry.commands(shard_id).collect::<Vec<_>>() {
                        if !includes(&command) {
                            break 'log;
                        }
                        shard.take(command.effects, &mut loader).await?;
                    }
                    // The last effect stores the head, whose revision also counts the values that were deleted since.
                    let effects = entry.proposal.as_ref().map_or(&[][..], |proposal| &proposal.effects);
                    effects.last().map(|head| shard.note_head(head)).transpose()?;
                    if let Some(cursor) = shard.cursor.pass(entry) {
                        open.push(Collected { cursor, ..shard.clone() });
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
}

fn with_remedy(failure: Failure) -> Failure {
    let remedy = if failure.reason == Reason::HistoryPurged {
        ". Choose an earlier time, or a backup by its number"
    } else {
        ""
    };
    Failure { message: format!("{}{remedy}", failure.message), ..failure }
}

fn with_key_ring(failure: Failure) -> Failure {
    let text =
        format!("{}. An encrypted backup needs a cluster that was created with its latest key ring", failure.message);
    Failure::new(Reason::ChangeRefused, text)
}

impl Collected {
    async fn take(&mut self, effects: &[Effect], loader: &mut Loader<'_>) -> Result<(), Failure> {
        for effect in effects {
            let (slot, is_kept) = match effect.table() {
                Table::Data => (Some(SlotRange::of_key(&effect.key)), false),
                Table::Sql => (cirrus_sql::slot_of_key(&effect.key), false),
                Table::Sessions => (None, true),
                Table::Catalog => (None, is_definition(&effect.key) || effect.key == SecurityRecord::Access.key()),
                Table::Meta => (None, schedules::name_of_progress(&effect.key).is_some()),
                // The new shards build their own index.
                Table::Expiry => (None, false),
                Table::Unspecified => {
                    return Err(Failure::new(
                        Reason::ArchiveDamaged,
                        "the archive has a table that this version lacks",
                    ));
                }
            };
            let keys = loader.node.evaluators.rights().keys();
            let opened = keys.open_effect(effect).map_err(with_key_ring)?;
            // Nothing says whose a plain reply is, so no erasure would reach it. Its request id still prevents a repetition.
            let is_unerasable = keys.encrypts()
                && effect.table() == Table::Sessions
                && sessions::is_reply_key(&effect.key)
                && matches!(&effect.change, Some(Change::Put(stored)) if !cirrus_encryption::is_sealed(stored));
            if let Some(slot) = slot.filter(|slot| self.cursor.follows(*slot)) {
                loader.push(loader.map.find(slot.first).0, opened.into_owned()).await?;
            } else if is_kept && !is_unerasable {
                // A reply stays sealed, since only its seal says whose it is.
                keep(&mut self.data, effect, &mut self.bytes, COLLECTED_BYTES_MAX)?;
            }
            self.note_head(effect)?;
        }
        Ok(())
    }

    fn note_head(&mut self, effect: &Effect) -> Result<(), Failure> {
        self.revision = self.revision.max(ShardHead::stored_by(effect)?.map_or(0, |head| head.revision));
        Ok(())
    }
}
