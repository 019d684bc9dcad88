//! Fills excerpts, from a backup for the past and from the shards' leaders for the present, and
//! answers reads of the past.

mod chunk_filter;
pub(crate) mod excerpt;

use std::sync::Arc;

use bytes::Bytes;
use cirrus_archive::{Archive, base_of, end_of, included_by, usable_from_ms};
use cirrus_encryption::Keys;
use cirrus_kv::tables::timer_keys::RECORDS;
use cirrus_kv::{View as _, check_key, named_database};
use cirrus_proto::internal::v1::{Base, Chunk, LogCursor, LogSegment, Manifest, ReadState, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    HistoryGetRequest, HistoryGetResponse, HistoryQueryRequest, HistoryQueryResponse, Moment,
    SlotRange,
};
use cirrus_proto::{Failure, Reason, time_with_ms};
use cirrus_routing::RequestPath;
use cirrus_sql::{Databases, Request};
use cirrus_sql_evaluator::{database_id, results, statements};

use self::chunk_filter::ChunkFilter;
use self::excerpt::{Excerpt, Selection, live_value};
use crate::backup::archiver::Archivers;
use crate::changes::filter::pair_of;
use crate::log_reader::LogReader;
use crate::transactions::ledger::Ledger;
use crate::transactions::unlocks::await_unlocks;

/// A caller's clock may be this far ahead.
const FUTURE_MS_MAX: u64 = 2000;
/// Other tasks get the thread after this many pairs.
const PAIRS_PER_YIELD: usize = 1000;
/// Up to this many users of a shard are read one by one. More of them share one walk of the shard.
const SOUGHT_USERS_MAX: usize = 100;

/// A place in a shard's log, with the locks that are held there.
struct ShardReplay {
    cursor: LogCursor,
    ledger: Ledger,
}

/// Whether a backup has nothing of a slot that is after a moment.
fn precedes(manifest: &Manifest, slot: SlotRange, moment: Moment) -> bool {
    let mut ends = manifest.shards.iter().map(included_by);
    let Some(included) = ends.find(|end| end.follows(slot)) else {
        return false;
    };
    match moment.place_in(included.shard_id) {
        Some(place) => included.index < place.index,
        None => usable_from_ms(manifest) <= moment.at_ms,
    }
}

/// Reads keys, databases and users as they were at a moment.
pub struct Past {
    pub(crate) keys: Keys,
    pub(crate) path: RequestPath,
    archivers: Arc<Archivers>,
}

impl Past {
    /// Creates a reader of the past.
    pub fn new(keys: Keys, path: &RequestPath, archivers: &Arc<Archivers>) -> Arc<Self> {
        Arc::new(Past {
            keys,
            path: path.clone(),
            archivers: archivers.clone(),
        })
    }

    /// Returns a key's value at a past moment.
    ///
    /// # Errors
    /// INVALID_FIELD, HISTORY_PURGED, ARCHIVE_UNAVAILABLE, ARCHIVE_DAMAGED, NO_LEADER,
    /// DEADLINE_EXCEEDED.
    pub async fn get_past(
        &self,
        request: HistoryGetRequest,
    ) -> Result<HistoryGetResponse, Failure> {
        let key = request.key;
        let moment = self.checked_moment(request.moment)?;
        check_key(&key, &self.path.cluster.limits())?;

        let owner = routing_key(&key);
        let only = Selection {
            table: Table::Data,
            prefixes: vec![key.to_vec()],
        };
        let mut excerpt = Excerpt::of_one(owner, SlotRange::of_key(&key), moment, only);
        self.read_past(&mut excerpt).await?;

        let stored = excerpt.data(owner)?.get(Table::Data, &key)?;
        let live = live_value(stored.as_ref(), moment.at_ms)?;
        Ok(HistoryGetResponse {
            pair: live.map(|value| pair_of(key, value)),
        })
    }

    /// Reads a database as it was at a past moment, with the schema that it had then. Returns a
    /// function that runs the query on it, and blocks its thread.
    ///
    /// # Errors
    /// Like [`Self::get_past`], and the query's own errors.
    pub async fn prepare_query(
        &self,
        request: HistoryQueryRequest,
    ) -> Result<impl FnOnce() -> Result<HistoryQueryResponse, Failure> + Send + use<>, Failure>
    {
        let id = database_id(named_database(request.database.as_ref())?);
        let moment = self.checked_moment(request.moment)?;
        id.check(self.path.cluster.sql_limits())?;
        cirrus_kv::statements(&request.statements, &self.path.cluster.limits())?;
        let statements = statements(&request.statements, false)?;

        let only = Selection {
            table: Table::Objects,
            prefixes: cirrus_sql::prefixes_of(&id).into(),
        };
        let mut excerpt = Excerpt::of_one(&id.user, SlotRange::of_user(&id.user), moment, only);
        self.read_past(&mut excerpt).await?;

        let limits = *self.path.cluster.sql_limits();
        Ok(move || {
            let found = Databases::new(limits)?.query(
                excerpt.data(&id.user)?,
                moment.at_ms,
                Request::new(&id, &statements),
            )?;
            Ok(HistoryQueryResponse {
                results: results(found),
            })
        })
    }

    /// Refuses a moment in the future, which is most likely a time in the wrong zone. One that
    /// names a change has its time from the shard, whose clock may be ahead.
    pub(crate) fn checked_moment(&self, moment: Option<Moment>) -> Result<Moment, Failure> {
        // Until a restore is complete, the history is that of its loading.
        self.path.cluster.check_not_restoring(None)?;

        let moment = moment.ok_or_else(|| {
            Failure::invalid_field(
                "moment",
                "must be set; put the time of the data that you want in moment.at_ms, in Unix \
                 milliseconds",
            )
        })?;
        let now_ms = self.path.cluster.now_ms();
        if moment.before.is_none() && moment.at_ms > now_ms + FUTURE_MS_MAX {
            let problem = format!(
                "{} is in the future; the cluster's current time is {}. Check the time zone",
                time_with_ms(moment.at_ms),
                time_with_ms(now_ms)
            );
            return Err(Failure::invalid_field("moment", problem));
        }
        Ok(moment)
    }

    /// Returns the cluster's archive.
    pub(crate) async fn archive(&self) -> Result<Archive, Failure> {
        self.path.cluster.check_knows_cluster()?;
        self.archivers.current_archive().await?.ok_or_else(|| {
            Failure::new(
                Reason::HistoryPurged,
                "the cluster has no archive, so past data is unavailable; start continuous \
                 backups with `cirrus backup create URL`",
            )
        })
    }

    /// Returns the newest backup that precedes these moments of slots, and also the time `until_ms`
    /// if any backup does. Fails with HISTORY_PURGED if none precedes the moments.
    pub(crate) async fn backup_before(
        &self,
        moments: &[(SlotRange, Moment)],
        until_ms: u64,
    ) -> Result<Manifest, Failure> {
        let archive = self.archive().await?;
        let times_ms = moments.iter().map(|(_, moment)| moment.at_ms);
        let mut until_ms = times_ms.fold(until_ms, u64::min);

        // The times only suggest a backup. If a moment names a place in the log, that decides.
        loop {
            if let Some(manifest) = archive.nearest_manifest(until_ms).await?
                && moments
                    .iter()
                    .all(|(slot, moment)| precedes(&manifest, *slot, *moment))
            {
                return Ok(manifest);
            }
            let too_late = archive.manifest_until(until_ms).await?;
            until_ms = usable_from_ms(&too_late).checked_sub(1).ok_or_else(|| {
                Failure::internal(
                    "a backup has no timestamp; check the backups with `cirrus backup verify`",
                )
            })?;
        }
    }

    pub(crate) fn log_reader(&self) -> LogReader {
        LogReader::new(&self.path, &self.archivers)
    }

    /// Waits until the logs have all writes to the wanted slots that were committed up to a time.
    pub(crate) async fn await_unlocks(
        &self,
        is_wanted: impl Fn(SlotRange) -> bool,
        until_ms: u64,
    ) -> Result<(), Failure> {
        await_unlocks(&self.path.reader, is_wanted, until_ms).await
    }

    /// Fills an excerpt from the last backup before its moments.
    pub(crate) async fn read_past(&self, excerpt: &mut Excerpt) -> Result<(), Failure> {
        let archive = self.archive().await?;
        self.await_unlocks(|slots| excerpt.has_owner_in(slots), excerpt.latest_ms())
            .await?;

        let manifest = self.backup_before(&excerpt.moments(), u64::MAX).await?;
        for shard in manifest.shards {
            let (base, cursor) = base_of(&shard);
            if excerpt.owners_in(cursor.slots).is_empty() {
                continue;
            }

            // The backup's end is checked, since the chunks may be newer than the base's start.
            self.path.reader.check_fits_log(&end_of(&shard)).await?;
            let ledger = self.read_base(excerpt, &archive, &base, &cursor).await?;
            self.replay_with(excerpt, vec![ShardReplay { cursor, ledger }])
                .await?;
        }
        Ok(())
    }

    /// Applies the blocks of a base that an excerpt may need. Returns the locks in the base.
    async fn read_base(
        &self,
        excerpt: &mut Excerpt,
        archive: &Archive,
        base: &Base,
        start: &LogCursor,
    ) -> Result<Ledger, Failure> {
        let mut ledger = Ledger::default();
        let mut filter = ChunkFilter::new(base, excerpt.owners_in(start.slots));
        // Backwards, so that the tag index comes before the keys that it names.
        for chunk in base.chunks.iter().rev() {
            let is_needed = |part: &Chunk| {
                let has_data = match &excerpt.only {
                    Some(selection) => selection.may_be_in(part),
                    None => filter.may_need(part),
                };
                has_data || Ledger::may_have_locks(part)
            };
            if !is_needed(chunk) {
                continue;
            }

            let pairs = archive.read_blocks(base, chunk, is_needed).await?;
            ledger.apply(&pairs)?;
            filter.follow_index(&pairs);
            for batch in pairs.chunks(PAIRS_PER_YIELD) {
                excerpt.apply(
                    batch,
                    None,
                    start,
                    &self.keys,
                    self.path.cluster.sql_limits(),
                )?;
                tokio::task::yield_now().await;
            }
        }
        Ok(ledger)
    }

    /// Fills an excerpt of whole users, whose moments must lie after everything. Returns the
    /// cursors from which [`Self::replay`] goes on.
    pub(crate) async fn read_present(
        &self,
        excerpt: &mut Excerpt,
    ) -> Result<Vec<LogCursor>, Failure> {
        self.await_unlocks(|slots| excerpt.has_owner_in(slots), u64::MAX)
            .await?;
        let starts = self
            .path
            .reader
            .log_ends(|slots| excerpt.has_owner_in(slots))
            .await?;

        for start in &starts {
            let users = excerpt.owners_in(start.slots);
            let are_few = (2..=SOUGHT_USERS_MAX).contains(&users.len());
            if are_few
                && self
                    .path
                    .reader
                    .read_head(start.shard_id)
                    .await?
                    .has_tag_index()
            {
                for user in users {
                    self.read_present_users(excerpt, start, vec![user]).await?;
                }
            } else {
                self.read_present_users(excerpt, start, users).await?;
            }
        }

        // The pages were read at different moments. The log since `starts` makes them one state.
        self.replay(excerpt, starts).await
    }

    /// Applies the pairs of some owners in the cursor's shard.
    async fn read_present_users(
        &self,
        excerpt: &mut Excerpt,
        start: &LogCursor,
        users: Vec<Bytes>,
    ) -> Result<(), Failure> {
        let mut request = ReadState {
            users,
            with_pages: excerpt.with_pages,
            may_seek: true,
            ..ReadState::default()
        };
        let tables: Vec<Table> = cirrus_kv::tables::with_user_data().collect();
        for table in tables {
            request.set_table(table);
            self.read_present_range(excerpt, start, request.clone())
                .await?;
        }

        // A read without pages ends before them, and so before the timers.
        if !excerpt.with_pages {
            let request = ReadState {
                table: Table::Objects.into(),
                start: Bytes::from_static(&[RECORDS]),
                with_pages: true,
                ..request
            };
            self.read_present_range(excerpt, start, request).await?;
        }
        Ok(())
    }

    /// Applies the owners' pairs that have the request's `start` as their prefix, as the leader of
    /// the cursor's shard has them now.
    async fn read_present_range(
        &self,
        excerpt: &mut Excerpt,
        start: &LogCursor,
        request: ReadState,
    ) -> Result<(), Failure> {
        let mut scan = self.path.reader.scan(start.shard_id, request);
        while let Some(pairs) = scan.next_page().await? {
            if scan.slots != start.slots {
                return Err(Failure::new(
                    Reason::NotReady,
                    format!(
                        "shard {} was split during the request; retry the request",
                        start.shard_id
                    ),
                ));
            }

            let limits = self.path.cluster.sql_limits();
            excerpt.apply(&pairs, None, start, &self.keys, limits)?;
        }
        Ok(())
    }

    /// Whether a cursor is at a gap in the archive that began after a time.
    async fn is_gap_after(&self, at_ms: u64, cursor: &LogCursor) -> Result<bool, Failure> {
        let Some(archive) = self.archivers.current_archive().await? else {
            return Ok(false);
        };
        let end = archive.end().await?.unwrap_or_default();

        let before_gap = end.before_gap(cursor.shard_id, cursor.index);
        Ok(before_gap.is_some_and(|before| at_ms <= before.until_ms))
    }

    /// Applies the log after these cursors, through splits, up to all acknowledged changes. Returns
    /// the new cursors.
    pub(crate) async fn replay(
        &self,
        excerpt: &mut Excerpt,
        cursors: Vec<LogCursor>,
    ) -> Result<Vec<LogCursor>, Failure> {
        let mut shards = Vec::new();
        for cursor in cursors {
            let ledger = Ledger::default();
            shards.push(ShardReplay { cursor, ledger });
        }
        self.replay_with(excerpt, shards).await
    }

    /// Like [`Self::replay`], but stops after the excerpt's moments, once the owners' locks from
    /// before them are released.
    async fn replay_with(
        &self,
        excerpt: &mut Excerpt,
        mut pending: Vec<ShardReplay>,
    ) -> Result<Vec<LogCursor>, Failure> {
        let mut log = self.log_reader();
        let mut reached = Vec::new();
        while let Some(mut shard) = pending.pop() {
            if excerpt.owners_in(shard.cursor.slots).is_empty() {
                continue;
            }
            self.replay_shard(excerpt, &mut log, &mut shard, &mut pending)
                .await?;
            reached.push(shard.cursor);
        }
        Ok(reached)
    }

    /// Applies one shard's log, as far as the excerpt needs it. Adds the shards that are split off
    /// to `pending`.
    async fn replay_shard(
        &self,
        excerpt: &mut Excerpt,
        log: &mut LogReader,
        shard: &mut ShardReplay,
        pending: &mut Vec<ShardReplay>,
    ) -> Result<(), Failure> {
        let limits = self.path.cluster.sql_limits();
        let last_index = self.path.reader.log_end_after(&shard.cursor).await?;

        // A split may take all owners away.
        while shard.cursor.index < last_index && !excerpt.owners_in(shard.cursor.slots).is_empty() {
            let Some(segment) = self.next_segment(excerpt, log, shard).await? else {
                return Ok(());
            };

            let ShardReplay { cursor, ledger } = &mut *shard;
            for entry in &segment.entries {
                for command in entry.commands(cursor.shard_id) {
                    if excerpt.ends_before(&command) && !excerpt.awaits_unlock(ledger, cursor) {
                        return Ok(());
                    }
                    ledger.apply(command.effects)?;
                    excerpt.apply(command.effects, Some(&command), cursor, &self.keys, limits)?;
                }
                if let Some(child) = cursor.pass(entry) {
                    pending.push(ShardReplay {
                        cursor: child,
                        ledger: ledger.clone(),
                    });
                }
            }
            cursor.finish(&segment);

            let replica_is_behind = segment.last_index == segment.after_index;
            if replica_is_behind {
                self.path.reader.await_log(cursor, cursor.index + 1).await?;
            }
        }
        Ok(())
    }

    /// Returns a shard's next entries; `None` at a gap in the archive that the excerpt does not
    /// need to cross.
    async fn next_segment(
        &self,
        excerpt: &Excerpt,
        log: &mut LogReader,
        shard: &ShardReplay,
    ) -> Result<Option<LogSegment>, Failure> {
        let ShardReplay { cursor, ledger } = shard;
        let purged = match log.read(cursor, 0).await {
            Ok(segment) => return Ok(Some(segment)),
            Err(failure) if failure.is_only_purged() => failure,
            Err(failure) => return Err(failure),
        };

        // A transaction that committed before the wanted moments may have applied its writes inside
        // the gap. The excerpt would lack them, so it cannot end here.
        if excerpt.awaits_unlock(ledger, cursor) || excerpt.has_place_after(cursor) {
            return Err(purged);
        }
        if self.is_gap_after(excerpt.latest_ms(), cursor).await? {
            Ok(None)
        } else {
            Err(purged)
        }
    }
}
