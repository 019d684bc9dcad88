//! Finds the moments that an archive can restore.
//!
//! A restore begins at the newest backup before its moment, and follows each shard's log, also into
//! the shards that were split off. This walk takes the same way, but reads only the files' names,
//! and the segments with splits.
//!
//! ```text
//! backup 1            gap            backup 2               the archive's end
//!    ├─────────────────┤ · · · · · · · · ├─────────┬────────────────┤ shard 1
//!                                           split  └────────────────┤ shard 2
//!    └──── a span ─────┘                 └───────── a span ─────────┘
//! ```

use cirrus_proto::internal::v1::{ArchiveEnd, LogCursor, LogSegment, Manifest};
use cirrus_proto::{Failure, Reason, time_with_ms};

use crate::backups::usable_from_ms;
use crate::listing::Listing;
use crate::log::continuation;
use crate::{Archive, SegmentName, end_of};

/// Moments that can all be restored, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first of them.
    pub from_ms: u64,
    /// The last of them.
    pub until_ms: u64,
}

/// What can be restored, unless the contents of a file are damaged.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restorable {
    /// From the oldest to the newest.
    pub spans: Vec<Span>,
    /// The files that are missing.
    pub damage: Vec<String>,
    /// The times for which the cluster could not archive its log.
    pub gaps: Vec<String>,
    /// Why the newest backup does not lead to the archive's end.
    pub interruption: Option<String>,
}

/// What keeps a restore from going on.
enum Obstacle {
    Gap(String),
    Damage(String),
}

/// A shard's log that the walk has yet to follow.
struct PendingLog {
    cursor: LogCursor,
    /// The last moment that needs nothing of this log, since its shard was only split off later. It
    /// is 0 for the backup's own shards.
    unneeded_until_ms: u64,
}

/// How far a shard's log was followed.
enum Followed {
    /// Past a change that is later than the next backup.
    PastNextBackup,
    /// To where no segment continues it.
    ToLastSegment,
}

struct Walk<'a> {
    archive: &'a Archive,
    listing: Listing<'a>,
    end: ArchiveEnd,
    found: Restorable,
}

impl Archive {
    /// Returns what can be restored from these backups, which must be the newest ones, in ascending
    /// order. A cluster may write meanwhile.
    pub async fn restorable(&self, manifests: &[Manifest]) -> Result<Restorable, Failure> {
        let first = self.walk(manifests).await?;
        // Damage is only reported if a second walk finds some, too: while small segments are
        // merged, a listing may show neither them nor the file that replaces them.
        if first.damage.is_empty() {
            Ok(first)
        } else {
            self.walk(manifests).await
        }
    }

    async fn walk(&self, manifests: &[Manifest]) -> Result<Restorable, Failure> {
        if manifests.is_empty() {
            return Ok(Restorable::default());
        }
        let mut walk = Walk {
            archive: self,
            listing: Listing::new(self),
            end: ArchiveEnd::default(),
            found: Restorable::default(),
        };

        // The end is read before the files are listed, so all that it names is in the listing.
        let end = self.required_end().await;
        walk.end = walk.unless_damaged(end)?.unwrap_or_default();

        // Only the newest backup's interruption is reported, so each backup begins afresh. But
        // damage to the file END interrupts all of them.
        let damage_of_end = walk.found.interruption.clone();
        for (position, manifest) in manifests.iter().enumerate() {
            walk.found.interruption.clone_from(&damage_of_end);
            walk.add_span(manifest, &manifests[position + 1..]).await?;
        }
        Ok(walk.found)
    }
}

impl Walk<'_> {
    /// Adds a gap or a damaged file to the findings, unless it is listed already. The first
    /// obstacle after a backup is also recorded as the `interruption`.
    fn note(&mut self, obstacle: Obstacle) {
        let (known, text) = match obstacle {
            Obstacle::Gap(text) => (&mut self.found.gaps, text),
            Obstacle::Damage(text) => (&mut self.found.damage, text),
        };
        if !known.contains(&text) {
            known.push(text.clone());
        }
        self.found.interruption.get_or_insert(text);
    }

    /// Notes damage as an obstacle, and returns `None` for it. Passes other failures on.
    fn unless_damaged<T>(&mut self, outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match outcome {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                self.note(Obstacle::Damage(failure.message));
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Adds the moments for which a restore begins at this backup. `later` has the newer backups.
    async fn add_span(&mut self, manifest: &Manifest, later: &[Manifest]) -> Result<(), Failure> {
        let complete = self.listing.check_complete(manifest).await;
        if self.unless_damaged(complete)?.is_none() {
            return Ok(());
        }

        let next_backup_ms = later.iter().map(usable_from_ms).min().unwrap_or(u64::MAX);
        let logs_until_ms = self.follow_logs(manifest, later, next_backup_ms).await?;

        let from_ms = usable_from_ms(manifest);
        let archive_end_ms = self.end.reached_ms();
        if from_ms > archive_end_ms.min(next_backup_ms) {
            // A clock was wrong. The backup can still be restored by its number.
            return Ok(());
        }

        let until_ms = logs_until_ms
            .min(archive_end_ms)
            .min(next_backup_ms.saturating_sub(1));
        self.push_span(Span {
            from_ms,
            // A complete backup restores its own moment, whatever follows in the log.
            until_ms: until_ms.max(from_ms),
        });
        Ok(())
    }

    /// Appends a span, or joins it to the last one if that reaches up to it.
    fn push_span(&mut self, span: Span) {
        if let Some(last) = self.found.spans.last_mut()
            && (last.from_ms..=last.until_ms.saturating_add(1)).contains(&span.from_ms)
        {
            last.until_ms = span.until_ms;
        } else {
            self.found.spans.push(span);
        }
    }

    /// Follows the logs of all shards after a backup, and returns the last moment that all of them
    /// cover. That is `u64::MAX` if all lead past the next backup.
    async fn follow_logs(
        &mut self,
        manifest: &Manifest,
        later: &[Manifest],
        next_backup_ms: u64,
    ) -> Result<u64, Failure> {
        let mut pending = Vec::new();
        for shard in &manifest.shards {
            pending.push(PendingLog {
                cursor: end_of(shard),
                unneeded_until_ms: 0,
            });
        }

        let mut until_ms = u64::MAX;
        while let Some(mut log) = pending.pop() {
            let followed = self
                .follow(&mut log.cursor, next_backup_ms, &mut pending)
                .await;
            let reached_ms = match self.unless_damaged(followed)? {
                Some(Followed::PastNextBackup) => u64::MAX,
                Some(Followed::ToLastSegment) => self.covered_until_ms(&log.cursor, later).await?,
                // A damaged log covers no moment.
                None => 0,
            };
            until_ms = until_ms.min(reached_ms.max(log.unneeded_until_ms));
        }
        Ok(until_ms)
    }

    /// Moves a cursor as far as the segments lead, or until it has passed the next backup. Adds the
    /// shards that are split off on the way to `pending`.
    async fn follow(
        &mut self,
        cursor: &mut LogCursor,
        next_backup_ms: u64,
        pending: &mut Vec<PendingLog>,
    ) -> Result<Followed, Failure> {
        let segments = self
            .listing
            .segments_after(cursor.shard_id, cursor.index)
            .await?;
        let names: Vec<SegmentName> = continuation(&segments, cursor.index).collect();
        for name in names {
            if name.has_split {
                let segment = self.archive.read::<LogSegment>(&name.path()).await?;
                pass_splits(cursor, &segment, pending);
            }

            // If the cursor's clock was beyond the next backup's time already, that proves nothing.
            // The segment then only counts as later if it advances the clock further.
            let has_passed_next_backup = name.clock_ms > next_backup_ms.max(cursor.clock_ms);
            cursor.index = name.last_index;
            cursor.clock_ms = name.clock_ms.max(cursor.clock_ms);
            if has_passed_next_backup {
                return Ok(Followed::PastNextBackup);
            }
        }
        Ok(Followed::ToLastSegment)
    }

    /// Returns the last moment that a shard's log covers, if its segments end at this cursor. Notes
    /// an obstacle if they end too early, and returns 0 if the time of that is unknown.
    async fn covered_until_ms(
        &mut self,
        cursor: &LogCursor,
        later: &[Manifest],
    ) -> Result<u64, Failure> {
        let shard_id = cursor.shard_id;
        if let Some(before_gap) = self.end.before_gap(shard_id, cursor.index) {
            let time = time_with_ms(before_gap.until_ms);
            self.note(Obstacle::Gap(format!(
                "the archive has a gap: shard {shard_id} was not archived for a time after {time}; \
                 choose a time outside the gap (see `cirrus backup list`)"
            )));
            return Ok(before_gap.until_ms);
        }

        let recorded_end = self.end.shards.get(&shard_id).copied().unwrap_or_default();
        let segments = self.listing.segments_after(shard_id, cursor.index).await?;
        let last_listed_index = segments.last().map_or(0, |last| last.last_index);
        if cursor.index >= recorded_end.index.max(last_listed_index) {
            return Ok(recorded_end.until_ms);
        }

        let obstacle = self.explain_missing_entry(cursor, later);
        self.note(obstacle);
        Ok(0)
    }

    /// Tells whether the entry after a cursor was never archived, or its file is lost.
    fn explain_missing_entry(&self, cursor: &LogCursor, later: &[Manifest]) -> Obstacle {
        let shard_id = cursor.shard_id;
        let mut gaps = self.end.gaps.iter();
        let has_recorded_later_gap =
            gaps.any(|gap| gap.shard_id == shard_id && gap.last_index > cursor.index);

        // The file END keeps only the latest gaps, and loses them if it is damaged. A later backup
        // then still shows that the log has begun anew.
        if !has_recorded_later_gap
            && let Some(backup) = later.iter().find(|backup| resumes_after(backup, cursor))
        {
            return Obstacle::Gap(format!(
                "the archive has a gap: shard {shard_id} was not archived for a time before backup \
                 {}; choose a time outside the gap (see `cirrus backup list`)",
                backup.number
            ));
        }
        Obstacle::Damage(
            self.archive
                .missing_entry(shard_id, cursor.index + 1)
                .message,
        )
    }
}

/// Moves a cursor past those entries of a segment that it has not passed yet. Adds the shards that
/// they split off to `pending`.
fn pass_splits(cursor: &mut LogCursor, segment: &LogSegment, pending: &mut Vec<PendingLog>) {
    let after_index = cursor.index;
    for entry in &segment.entries {
        if entry.index <= after_index {
            continue;
        }
        if let Some(child) = cursor.pass(entry) {
            pending.push(PendingLog {
                cursor: child,
                unneeded_until_ms: child.clock_ms.saturating_sub(1),
            });
        }
    }
}

/// Whether a backup says that the unbroken part of the cursor's log only begins after the cursor.
fn resumes_after(manifest: &Manifest, cursor: &LogCursor) -> bool {
    let mut logs = manifest.shards.iter().filter_map(|shard| shard.log);
    logs.any(|log| {
        let is_same_shard = log.end.is_some_and(|end| end.shard_id == cursor.shard_id);
        is_same_shard && log.unbroken_after > cursor.index
    })
}
