//! Chooses the one moment of a backup, although its shards become ready at different times.
//!
//! ```text
//!                      included        at_ms     end
//! shard 1  ──base──────────┼─────────────┊────────┤
//! shard 2  ─────────base────────────┼────┊──────┤
//! ```
//! The moment lies after what each shard had archived when all were ready. The backup exists only
//! once every shard is archived past it.

use cirrus_archive::end_of;
use cirrus_proto::internal::v1::{LogCursor, Manifest, ShardBackup};

/// A time that is further ahead comes from a clock that was wrong. Waiting for it could take days.
pub(super) const AHEAD_MS_MAX: u64 = 2000;

pub(super) struct Cut {
    number: u64,
    at_ms: u64,
    included: Vec<LogCursor>,
}

/// Returns the time up to which a shard is archived.
pub(super) fn until_ms(part: &ShardBackup) -> u64 {
    part.log.map_or(0, |log| log.until_ms)
}

/// Whether a shard's part can show the state at a cursor: it has the same slots, its base was
/// complete by then, and its log reaches that far.
fn can_show(part: &ShardBackup, cursor: &LogCursor) -> bool {
    let end = end_of(part);
    let copied_until_index = part.base.as_ref().map_or(u64::MAX, |base| base.last_index);
    end.slots == cursor.slots && (copied_until_index..=end.index).contains(&cursor.index)
}

impl Cut {
    /// Chooses the moment of a backup, just after all that these parts of the shards have archived.
    pub(super) fn new(number: u64, parts: &[ShardBackup], now_ms: u64) -> Cut {
        let latest_plausible_ms = parts
            .iter()
            .flat_map(|part| [until_ms(part), end_of(part).clock_ms])
            .filter(|time_ms| *time_ms <= now_ms + AHEAD_MS_MAX)
            .max()
            .unwrap_or(now_ms);

        // One millisecond later, even the shard with the latest clock must be archived once more.
        // It may have committed what another shard's base already shows.
        let at_ms = latest_plausible_ms + 1;
        Cut {
            number,
            at_ms,
            included: parts.iter().map(end_of).collect(),
        }
    }

    /// Whether these later parts can still show the moment. They cannot if a shard was split or
    /// copied again since.
    pub(super) fn fits(&self, number: u64, parts: &[ShardBackup], now_ms: u64) -> bool {
        let is_same_backup = number == self.number && parts.len() == self.included.len();
        // This node's clock may have gone back since the moment was chosen.
        let is_plausible = self.at_ms <= now_ms + AHEAD_MS_MAX + 1;
        let mut pairs = parts.iter().zip(&self.included);
        is_same_backup && is_plausible && pairs.all(|(part, included)| can_show(part, included))
    }

    /// Returns the backup, if these parts, which must fit, all reach the moment.
    pub(super) fn manifest(&self, mut shards: Vec<ShardBackup>) -> Option<Manifest> {
        if shards.iter().any(|part| until_ms(part) < self.at_ms) {
            return None;
        }
        for (part, included) in shards.iter_mut().zip(&self.included) {
            // If the shard's clock is far ahead, the times of its changes do not tell which of them
            // came before the moment.
            part.included = Some(if included.clock_ms > self.at_ms {
                end_of(part)
            } else {
                *included
            });
        }
        Some(Manifest {
            number: self.number,
            at_ms: self.at_ms,
            shards,
            ..Manifest::default()
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{ArchivedLogProgress, Base};

    use super::*;

    /// Returns the part of a shard that was copied up to entry 5.
    fn part(index: u64, clock_ms: u64, until_ms: u64) -> ShardBackup {
        let end = Some(LogCursor {
            index,
            clock_ms,
            ..Default::default()
        });
        let log = Some(ArchivedLogProgress {
            end,
            until_ms,
            ..Default::default()
        });
        ShardBackup {
            base: Some(Base {
                last_index: 5,
                ..Default::default()
            }),
            log,
            included: None,
        }
    }

    #[test]
    fn a_backup_exists_only_once_every_shard_is_archived_past_its_time() {
        let first = vec![part(6, 900, 1000), part(8, 2400, 2300)];
        let cut = Cut::new(1, &first, 2500);
        assert_eq!(cut.manifest(first), None);
        let later = vec![part(9, 2550, 2600), part(8, 2400, 2600)];
        assert!(
            cut.fits(1, &later, 2700)
                && !cut.fits(2, &later, 2700)
                && !cut.fits(1, &later[..1], 2700)
        );
        let manifest = cut.manifest(later).unwrap();
        assert_eq!(
            (manifest.at_ms, manifest.shards[0].included.unwrap().index),
            (2401, 6)
        );
    }

    #[test]
    fn a_shard_whose_clock_is_a_day_ahead_neither_delays_the_backup_nor_loses_changes() {
        let cut = Cut::new(1, &[part(6, 86_400_000, 1000), part(8, 900, 2000)], 2100);
        let manifest = cut
            .manifest(vec![part(9, 86_400_500, 2200), part(8, 900, 2200)])
            .unwrap();
        assert_eq!(
            (manifest.at_ms, manifest.shards[0].included.unwrap().index),
            (2001, 9)
        );
    }
}
