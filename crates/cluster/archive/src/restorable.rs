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
use crate::{Archive, end_of};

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
        // While small segments are merged, a listing may show neither them nor the file that
        // replaces them.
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
        let lacks_end = walk.found.interruption.clone();
        for (position, manifest) in manifests.iter().enumerate() {
            walk.found.interruption.clone_from(&lacks_end);
            walk.add_span(manifest, &manifests[position + 1..]).await?;
        }
        Ok(walk.found)
    }
}

impl Walk<'_> {
    fn note(&mut self, obstacle: Obstacle) {
        let (known, text) = match obstacle {
            Obstacle::Gap(text) => (&mut self.found.gaps, text),
            Obstacle::Damage(text) => (&mut self.found.damage, text),
        };
        known.extend((!known.contains(&text)).then(|| text.clone()));
        self.found.interruption.get_or_insert(text);
    }

    fn unless_damaged<T>(&mut self, outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match outcome {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                self.note(Obstacle::Damage(failure.message));
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Adds the moments for which a restore begins at this backup.
    async fn add_span(&mut self, manifest: &Manifest, later: &[Manifest]) -> Result<(), Failure> {
        let complete = self.listing.check_complete(manifest).await;
        if self.unless_damaged(complete)?.is_none() {
            return Ok(());
        }
        let next_ms = later.iter().map(usable_from_ms).min().unwrap_or(u64::MAX);
        let mut until_ms = self.end.reached_ms().min(next_ms.saturating_sub(1));
        // Each cursor has the last moment that needs nothing of its shard's log.
        let mut open: Vec<(LogCursor, u64)> = manifest
            .shards
            .iter()
            .map(|shard| (end_of(shard), 0))
            .collect();
        while let Some((mut cursor, unneeded_ms)) = open.pop() {
            let followed = self.follow(&mut cursor, next_ms, &mut open).await;
            let reached_ms = match self.unless_damaged(followed)? {
                None => 0,
                Some(true) => u64::MAX,
                Some(false) => self.check_last(&cursor, later).await?,
            };
            until_ms = until_ms.min(reached_ms.max(unneeded_ms));
        }
        let from_ms = usable_from_ms(manifest);
        let span = Span {
            from_ms,
            until_ms: until_ms.max(from_ms),
        };
        match self.found.spans.last_mut() {
            // A clock was wrong. The backup can still be restored by its number.
            _ if from_ms > self.end.reached_ms().min(next_ms) => {}
            Some(last)
                if (last.from_ms..=last.until_ms.saturating_add(1)).contains(&span.from_ms) =>
            {
                last.until_ms = span.until_ms;
            }
            _ => self.found.spans.push(span),
        }
        Ok(())
    }

    /// Moves a cursor as far as the segments lead, and adds the shards that are split off to
    /// `open`. Returns true as soon as it has passed a change after `next_ms`.
    async fn follow(
        &mut self,
        cursor: &mut LogCursor,
        next_ms: u64,
        open: &mut Vec<(LogCursor, u64)>,
    ) -> Result<bool, Failure> {
        let segments = self.listing.segments(cursor.shard_id).await?;
        for name in continuation(&segments, cursor.index).collect::<Vec<_>>() {
            if name.has_split {
                let segment = self.archive.read::<LogSegment>(&name.path()).await?;
                let after_index = cursor.index;
                let entries = segment
                    .entries
                    .iter()
                    .filter(|entry| entry.index > after_index);
                let children = entries.filter_map(|entry| cursor.pass(entry));
                open.extend(children.map(|child| (child, child.clock_ms.saturating_sub(1))));
            }
            let has_passed = name.clock_ms > next_ms.max(cursor.clock_ms);
            cursor.index = name.last_index;
            cursor.clock_ms = name.clock_ms.max(cursor.clock_ms);
            if has_passed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the last moment that a shard's log covers, if its segments end at this cursor.
    async fn check_last(&mut self, cursor: &LogCursor, later: &[Manifest]) -> Result<u64, Failure> {
        let LogCursor {
            shard_id, index, ..
        } = *cursor;
        if let Some(before) = self.end.before_gap(shard_id, index) {
            let time = time_with_ms(before.until_ms);
            self.note(Obstacle::Gap(format!(
                "shard {shard_id} was not archived for a time after {time}"
            )));
            return Ok(before.until_ms);
        }
        let recorded = self.end.shards.get(&shard_id).copied().unwrap_or_default();
        let listed = self
            .listing
            .segments(shard_id)
            .await?
            .last()
            .map_or(0, |last| last.last_index);
        if index >= recorded.index.max(listed) {
            return Ok(recorded.until_ms);
        }
        // The file END keeps only the latest gaps, and loses them if it is damaged.
        let resumes = |manifest: &&Manifest| {
            let mut logs = manifest.shards.iter().filter_map(|shard| shard.log);
            logs.any(|log| {
                log.end.is_some_and(|end| end.shard_id == shard_id) && log.unbroken_after > index
            })
        };
        let is_recorded = self
            .end
            .gaps
            .iter()
            .any(|gap| gap.shard_id == shard_id && gap.last_index > index);
        self.note(match later.iter().find(resumes).filter(|_| !is_recorded) {
            Some(Manifest { number, .. }) => Obstacle::Gap(format!(
                "shard {shard_id} was not archived for a time before backup {number}"
            )),
            None => Obstacle::Damage(self.listing.missing_entry(shard_id, index + 1).message),
        });
        Ok(0)
    }
}
